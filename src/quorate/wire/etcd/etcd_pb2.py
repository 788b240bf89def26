"""The messages of etcd.proto.  Written by scripts/generate-protobuf.sh: do not edit.

Works with every protobuf library since 3.20.  The pool is a private one: an application may have loaded messages of the
same names, or another etcd.proto.
"""

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

_pool = descriptor_pool.DescriptorPool()
DESCRIPTOR = _pool.AddSerializedFile(
    b'\n\netcd.proto\x12\x0cquorate.etcd"\\\n\x0eResponseHe'
    b'ader\x12\x12\n\ncluster_id\x18\x01 \x01(\x04\x12\x11\n\tmember_id\x18\x02 '
    b'\x01(\x04\x12\x10\n\x08revision\x18\x03 \x01(\x03\x12\x11\n\traft_term\x18\x04 \x01(\x04'
    b'"u\n\x08KeyValue\x12\x0b\n\x03key\x18\x01 \x01(\x0c\x12\x17\n\x0fcreate_revi'
    b'sion\x18\x02 \x01(\x03\x12\x14\n\x0cmod_revision\x18\x03 \x01(\x03\x12\x0f\n\x07vers'
    b'ion\x18\x04 \x01(\x03\x12\r\n\x05value\x18\x05 \x01(\x0c\x12\r\n\x05lease\x18\x06 \x01(\x03"'
    b'\xa3\x01\n\x05Event\x12+\n\x04type\x18\x01 \x01(\x0e2\x1d.quorate.etcd.E'
    b'vent.EventType\x12"\n\x02kv\x18\x02 \x01(\x0b2\x16.quorate.etc'
    b"d.KeyValue\x12'\n\x07prev_kv\x18\x03 \x01(\x0b2\x16.quorate.et"
    b'cd.KeyValue" \n\tEventType\x12\x07\n\x03PUT\x10\x00\x12\n\n\x06DEL'
    b'ETE\x10\x01"\xe4\x03\n\x0cRangeRequest\x12\x0b\n\x03key\x18\x01 \x01(\x0c\x12\x11\n\tr'
    b'ange_end\x18\x02 \x01(\x0c\x12\r\n\x05limit\x18\x03 \x01(\x03\x12\x10\n\x08revisio'
    b'n\x18\x04 \x01(\x03\x128\n\nsort_order\x18\x05 \x01(\x0e2$.quorate.et'
    b'cd.RangeRequest.SortOrder\x12:\n\x0bsort_target'
    b'\x18\x06 \x01(\x0e2%.quorate.etcd.RangeRequest.SortT'
    b'arget\x12\x14\n\x0cserializable\x18\x07 \x01(\x08\x12\x11\n\tkeys_only'
    b'\x18\x08 \x01(\x08\x12\x12\n\ncount_only\x18\t \x01(\x08\x12\x18\n\x10min_mod_re'
    b'vision\x18\n \x01(\x03\x12\x18\n\x10max_mod_revision\x18\x0b \x01(\x03\x12\x1b'
    b'\n\x13min_create_revision\x18\x0c \x01(\x03\x12\x1b\n\x13max_creat'
    b'e_revision\x18\r \x01(\x03".\n\tSortOrder\x12\x08\n\x04NONE\x10\x00\x12'
    b'\n\n\x06ASCEND\x10\x01\x12\x0b\n\x07DESCEND\x10\x02"B\n\nSortTarget\x12\x07'
    b'\n\x03KEY\x10\x00\x12\x0b\n\x07VERSION\x10\x01\x12\n\n\x06CREATE\x10\x02\x12\x07\n\x03MOD\x10'
    b'\x03\x12\t\n\x05VALUE\x10\x04"\x7f\n\rRangeResponse\x12,\n\x06header\x18'
    b'\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader\x12#\n\x03k'
    b'vs\x18\x02 \x03(\x0b2\x16.quorate.etcd.KeyValue\x12\x0c\n\x04more'
    b'\x18\x03 \x01(\x08\x12\r\n\x05count\x18\x04 \x01(\x03"t\n\nPutRequest\x12\x0b\n\x03k'
    b'ey\x18\x01 \x01(\x0c\x12\r\n\x05value\x18\x02 \x01(\x0c\x12\r\n\x05lease\x18\x03 \x01(\x03\x12\x0f'
    b'\n\x07prev_kv\x18\x04 \x01(\x08\x12\x14\n\x0cignore_value\x18\x05 \x01(\x08\x12\x14\n'
    b'\x0cignore_lease\x18\x06 \x01(\x08"d\n\x0bPutResponse\x12,\n\x06he'
    b'ader\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader'
    b"\x12'\n\x07prev_kv\x18\x02 \x01(\x0b2\x16.quorate.etcd.KeyValu"
    b'e"E\n\x12DeleteRangeRequest\x12\x0b\n\x03key\x18\x01 \x01(\x0c\x12\x11\n\t'
    b'range_end\x18\x02 \x01(\x0c\x12\x0f\n\x07prev_kv\x18\x03 \x01(\x08"~\n\x13Dele'
    b'teRangeResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorat'
    b'e.etcd.ResponseHeader\x12\x0f\n\x07deleted\x18\x02 \x01(\x03\x12('
    b'\n\x08prev_kvs\x18\x03 \x03(\x0b2\x16.quorate.etcd.KeyValue'
    b'"\xef\x01\n\tRequestOp\x123\n\rrequest_range\x18\x01 \x01(\x0b2\x1a.'
    b'quorate.etcd.RangeRequestH\x00\x12/\n\x0brequest_p'
    b'ut\x18\x02 \x01(\x0b2\x18.quorate.etcd.PutRequestH\x00\x12@\n\x14'
    b'request_delete_range\x18\x03 \x01(\x0b2 .quorate.etc'
    b'd.DeleteRangeRequestH\x00\x12/\n\x0brequest_txn\x18\x04 '
    b'\x01(\x0b2\x18.quorate.etcd.TxnRequestH\x00B\t\n\x07reque'
    b'st"\xf9\x01\n\nResponseOp\x125\n\x0eresponse_range\x18\x01 \x01('
    b'\x0b2\x1b.quorate.etcd.RangeResponseH\x00\x121\n\x0cresp'
    b'onse_put\x18\x02 \x01(\x0b2\x19.quorate.etcd.PutRespons'
    b'eH\x00\x12B\n\x15response_delete_range\x18\x03 \x01(\x0b2!.quo'
    b'rate.etcd.DeleteRangeResponseH\x00\x121\n\x0crespo'
    b'nse_txn\x18\x04 \x01(\x0b2\x19.quorate.etcd.TxnResponse'
    b'H\x00B\n\n\x08response"\x96\x03\n\x07Compare\x123\n\x06result\x18\x01 \x01'
    b'(\x0e2#.quorate.etcd.Compare.CompareResult\x12'
    b'3\n\x06target\x18\x02 \x01(\x0e2#.quorate.etcd.Compare.C'
    b'ompareTarget\x12\x0b\n\x03key\x18\x03 \x01(\x0c\x12\x11\n\x07version\x18\x04 \x01'
    b'(\x03H\x00\x12\x19\n\x0fcreate_revision\x18\x05 \x01(\x03H\x00\x12\x16\n\x0cmod_r'
    b'evision\x18\x06 \x01(\x03H\x00\x12\x0f\n\x05value\x18\x07 \x01(\x0cH\x00\x12\x0f\n\x05leas'
    b'e\x18\x08 \x01(\x03H\x00\x12\x11\n\trange_end\x18@ \x01(\x0c"@\n\rCompareR'
    b'esult\x12\t\n\x05EQUAL\x10\x00\x12\x0b\n\x07GREATER\x10\x01\x12\x08\n\x04LESS\x10\x02\x12'
    b'\r\n\tNOT_EQUAL\x10\x03"G\n\rCompareTarget\x12\x0b\n\x07VERSI'
    b'ON\x10\x00\x12\n\n\x06CREATE\x10\x01\x12\x07\n\x03MOD\x10\x02\x12\t\n\x05VALUE\x10\x03\x12\t\n\x05'
    b'LEASE\x10\x04B\x0e\n\x0ctarget_union"\x88\x01\n\nTxnRequest\x12&'
    b'\n\x07compare\x18\x01 \x03(\x0b2\x15.quorate.etcd.Compare\x12('
    b'\n\x07success\x18\x02 \x03(\x0b2\x17.quorate.etcd.RequestOp'
    b'\x12(\n\x07failure\x18\x03 \x03(\x0b2\x17.quorate.etcd.Request'
    b'Op"{\n\x0bTxnResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quor'
    b'ate.etcd.ResponseHeader\x12\x11\n\tsucceeded\x18\x02 \x01'
    b'(\x08\x12+\n\tresponses\x18\x03 \x03(\x0b2\x18.quorate.etcd.Res'
    b'ponseOp"7\n\x11CompactionRequest\x12\x10\n\x08revision'
    b'\x18\x01 \x01(\x03\x12\x10\n\x08physical\x18\x02 \x01(\x08"B\n\x12CompactionRe'
    b'sponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Re'
    b'sponseHeader"\xd7\x01\n\x0cWatchRequest\x12:\n\x0ecreate_'
    b'request\x18\x01 \x01(\x0b2 .quorate.etcd.WatchCreate'
    b'RequestH\x00\x12:\n\x0ecancel_request\x18\x02 \x01(\x0b2 .quor'
    b'ate.etcd.WatchCancelRequestH\x00\x12>\n\x10progres'
    b's_request\x18\x03 \x01(\x0b2".quorate.etcd.WatchProg'
    b'ressRequestH\x00B\x0f\n\rrequest_union"\xff\x01\n\x12Watch'
    b'CreateRequest\x12\x0b\n\x03key\x18\x01 \x01(\x0c\x12\x11\n\trange_end\x18'
    b'\x02 \x01(\x0c\x12\x16\n\x0estart_revision\x18\x03 \x01(\x03\x12\x17\n\x0fprogres'
    b's_notify\x18\x04 \x01(\x08\x12<\n\x07filters\x18\x05 \x03(\x0e2+.quorat'
    b'e.etcd.WatchCreateRequest.FilterType\x12\x0f\n\x07'
    b'prev_kv\x18\x06 \x01(\x08\x12\x10\n\x08watch_id\x18\x07 \x01(\x03\x12\x10\n\x08fragm'
    b'ent\x18\x08 \x01(\x08"%\n\nFilterType\x12\t\n\x05NOPUT\x10\x00\x12\x0c\n\x08NO'
    b'DELETE\x10\x01"&\n\x12WatchCancelRequest\x12\x10\n\x08watch_'
    b'id\x18\x01 \x01(\x03"\x16\n\x14WatchProgressRequest"\xda\x01\n\rWat'
    b'chResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etc'
    b'd.ResponseHeader\x12\x10\n\x08watch_id\x18\x02 \x01(\x03\x12\x0f\n\x07cr'
    b'eated\x18\x03 \x01(\x08\x12\x10\n\x08canceled\x18\x04 \x01(\x08\x12\x18\n\x10compact'
    b'_revision\x18\x05 \x01(\x03\x12\x15\n\rcancel_reason\x18\x06 \x01(\t\x12\x10'
    b'\n\x08fragment\x18\x07 \x01(\x08\x12#\n\x06events\x18\x0b \x03(\x0b2\x13.quora'
    b'te.etcd.Event",\n\x11LeaseGrantRequest\x12\x0b\n\x03TT'
    b'L\x18\x01 \x01(\x03\x12\n\n\x02ID\x18\x02 \x01(\x03"j\n\x12LeaseGrantRespons'
    b'e\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Respons'
    b'eHeader\x12\n\n\x02ID\x18\x02 \x01(\x03\x12\x0b\n\x03TTL\x18\x03 \x01(\x03\x12\r\n\x05erro'
    b'r\x18\x04 \x01(\t" \n\x12LeaseRevokeRequest\x12\n\n\x02ID\x18\x01 \x01('
    b'\x03"C\n\x13LeaseRevokeResponse\x12,\n\x06header\x18\x01 \x01(\x0b'
    b'2\x1c.quorate.etcd.ResponseHeader"#\n\x15LeaseK'
    b'eepAliveRequest\x12\n\n\x02ID\x18\x01 \x01(\x03"_\n\x16LeaseKeep'
    b'AliveResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.'
    b'etcd.ResponseHeader\x12\n\n\x02ID\x18\x02 \x01(\x03\x12\x0b\n\x03TTL\x18\x03'
    b' \x01(\x03"2\n\x16LeaseTimeToLiveRequest\x12\n\n\x02ID\x18\x01 \x01'
    b'(\x03\x12\x0c\n\x04keys\x18\x02 \x01(\x08"\x82\x01\n\x17LeaseTimeToLiveResp'
    b'onse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Resp'
    b'onseHeader\x12\n\n\x02ID\x18\x02 \x01(\x03\x12\x0b\n\x03TTL\x18\x03 \x01(\x03\x12\x12\n\ng'
    b'rantedTTL\x18\x04 \x01(\x03\x12\x0c\n\x04keys\x18\x05 \x03(\x0c"<\n\x0bStoredL'
    b'ease\x12\n\n\x02ID\x18\x01 \x01(\x03\x12\x0b\n\x03TTL\x18\x02 \x01(\x03\x12\x14\n\x0cRemaini'
    b'ngTTL\x18\x03 \x01(\x03"\x14\n\x12LeaseLeasesRequest"\x19\n\x0bLea'
    b'seStatus\x12\n\n\x02ID\x18\x01 \x01(\x03"n\n\x13LeaseLeasesRespo'
    b'nse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Respo'
    b'nseHeader\x12)\n\x06leases\x18\x02 \x03(\x0b2\x19.quorate.etcd'
    b'.LeaseStatus"[\n\x06Member\x12\n\n\x02ID\x18\x01 \x01(\x04\x12\x0c\n\x04na'
    b'me\x18\x02 \x01(\t\x12\x10\n\x08peerURLs\x18\x03 \x03(\t\x12\x12\n\nclientURLs'
    b'\x18\x04 \x03(\t\x12\x11\n\tisLearner\x18\x05 \x01(\x08"7\n\x10MemberAddRe'
    b'quest\x12\x10\n\x08peerURLs\x18\x01 \x03(\t\x12\x11\n\tisLearner\x18\x02 \x01'
    b'(\x08"\x8e\x01\n\x11MemberAddResponse\x12,\n\x06header\x18\x01 \x01(\x0b'
    b'2\x1c.quorate.etcd.ResponseHeader\x12$\n\x06member'
    b'\x18\x02 \x01(\x0b2\x14.quorate.etcd.Member\x12%\n\x07members\x18'
    b'\x03 \x03(\x0b2\x14.quorate.etcd.Member"!\n\x13MemberRem'
    b'oveRequest\x12\n\n\x02ID\x18\x01 \x01(\x04"k\n\x14MemberRemoveRe'
    b'sponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Re'
    b'sponseHeader\x12%\n\x07members\x18\x02 \x03(\x0b2\x14.quorate.'
    b'etcd.Member"3\n\x13MemberUpdateRequest\x12\n\n\x02ID'
    b'\x18\x01 \x01(\x04\x12\x10\n\x08peerURLs\x18\x02 \x03(\t"k\n\x14MemberUpdate'
    b'Response\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.'
    b'ResponseHeader\x12%\n\x07members\x18\x02 \x03(\x0b2\x14.quorat'
    b'e.etcd.Member""\n\x14MemberPromoteRequest\x12\n\n'
    b'\x02ID\x18\x01 \x01(\x04"l\n\x15MemberPromoteResponse\x12,\n\x06he'
    b'ader\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader'
    b'\x12%\n\x07members\x18\x02 \x03(\x0b2\x14.quorate.etcd.Member"'
    b')\n\x11MemberListRequest\x12\x14\n\x0clinearizable\x18\x01 \x01'
    b'(\x08"i\n\x12MemberListResponse\x12,\n\x06header\x18\x01 \x01(\x0b'
    b'2\x1c.quorate.etcd.ResponseHeader\x12%\n\x07member'
    b's\x18\x02 \x03(\x0b2\x14.quorate.etcd.Member"\x13\n\x11Defragm'
    b'entRequest"B\n\x12DefragmentResponse\x12,\n\x06head'
    b'er\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader"%'
    b'\n\x11MoveLeaderRequest\x12\x10\n\x08targetID\x18\x01 \x01(\x04"B\n'
    b'\x12MoveLeaderResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.qu'
    b'orate.etcd.ResponseHeader"\r\n\x0bHashRequest'
    b'"J\n\x0cHashResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quora'
    b'te.etcd.ResponseHeader\x12\x0c\n\x04hash\x18\x02 \x01(\r"!\n\r'
    b'HashKVRequest\x12\x10\n\x08revision\x18\x01 \x01(\x03"}\n\x0eHashK'
    b'VResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd'
    b'.ResponseHeader\x12\x0c\n\x04hash\x18\x02 \x01(\r\x12\x18\n\x10compact'
    b'_revision\x18\x03 \x01(\x03\x12\x15\n\rhash_revision\x18\x04 \x01(\x03"\x11'
    b'\n\x0fSnapshotRequest"x\n\x10SnapshotResponse\x12,\n'
    b'\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHea'
    b'der\x12\x17\n\x0fremaining_bytes\x18\x02 \x01(\x04\x12\x0c\n\x04blob\x18\x03 \x01'
    b'(\x0c\x12\x0f\n\x07version\x18\x04 \x01(\t"\x9c\x01\n\x10DowngradeRequest'
    b'\x12>\n\x06action\x18\x01 \x01(\x0e2..quorate.etcd.Downgrad'
    b'eRequest.DowngradeAction\x12\x0f\n\x07version\x18\x02 \x01('
    b'\t"7\n\x0fDowngradeAction\x12\x0c\n\x08VALIDATE\x10\x00\x12\n\n\x06EN'
    b'ABLE\x10\x01\x12\n\n\x06CANCEL\x10\x02"R\n\x11DowngradeResponse\x12'
    b',\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseH'
    b'eader\x12\x0f\n\x07version\x18\x02 \x01(\t"\x0f\n\rStatusRequest"'
    b'\xc7\x02\n\x0eStatusResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quo'
    b'rate.etcd.ResponseHeader\x12\x0f\n\x07version\x18\x02 \x01('
    b'\t\x12\x0e\n\x06dbSize\x18\x03 \x01(\x03\x12\x0e\n\x06leader\x18\x04 \x01(\x04\x12\x11\n\traf'
    b'tIndex\x18\x05 \x01(\x04\x12\x10\n\x08raftTerm\x18\x06 \x01(\x04\x12\x18\n\x10raftAp'
    b'pliedIndex\x18\x07 \x01(\x04\x12\x0e\n\x06errors\x18\x08 \x03(\t\x12\x13\n\x0bdbSi'
    b'zeInUse\x18\t \x01(\x03\x12\x11\n\tisLearner\x18\n \x01(\x08\x12\x16\n\x0estor'
    b'ageVersion\x18\x0b \x01(\t\x12\x13\n\x0bdbSizeQuota\x18\x0c \x01(\x03\x122\n'
    b'\rdowngradeInfo\x18\r \x01(\x0b2\x1b.quorate.etcd.Down'
    b'gradeInfo"7\n\rDowngradeInfo\x12\x0f\n\x07enabled\x18\x01 '
    b'\x01(\x08\x12\x15\n\rtargetVersion\x18\x02 \x01(\t"\xb6\x01\n\x0cAlarmRequ'
    b'est\x126\n\x06action\x18\x01 \x01(\x0e2&.quorate.etcd.Alarm'
    b'Request.AlarmAction\x12\x10\n\x08memberID\x18\x02 \x01(\x04\x12&\n'
    b'\x05alarm\x18\x03 \x01(\x0e2\x17.quorate.etcd.AlarmType"4\n'
    b'\x0bAlarmAction\x12\x07\n\x03GET\x10\x00\x12\x0c\n\x08ACTIVATE\x10\x01\x12\x0e\n\nD'
    b'EACTIVATE\x10\x02"G\n\x0bAlarmMember\x12\x10\n\x08memberID\x18\x01'
    b' \x01(\x04\x12&\n\x05alarm\x18\x02 \x01(\x0e2\x17.quorate.etcd.Alarm'
    b'Type"h\n\rAlarmResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.'
    b'quorate.etcd.ResponseHeader\x12)\n\x06alarms\x18\x02 '
    b'\x03(\x0b2\x19.quorate.etcd.AlarmMember"*\n\x0bLockRe'
    b'quest\x12\x0c\n\x04name\x18\x01 \x01(\x0c\x12\r\n\x05lease\x18\x02 \x01(\x03"I\n\x0cLo'
    b'ckResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etc'
    b'd.ResponseHeader\x12\x0b\n\x03key\x18\x02 \x01(\x0c"\x1c\n\rUnlockR'
    b'equest\x12\x0b\n\x03key\x18\x01 \x01(\x0c">\n\x0eUnlockResponse\x12,\n'
    b'\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHea'
    b'der"=\n\x0fCampaignRequest\x12\x0c\n\x04name\x18\x01 \x01(\x0c\x12\r\n\x05'
    b'lease\x18\x02 \x01(\x03\x12\r\n\x05value\x18\x03 \x01(\x0c"i\n\x10CampaignRe'
    b'sponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Re'
    b"sponseHeader\x12'\n\x06leader\x18\x02 \x01(\x0b2\x17.quorate.e"
    b'tcd.LeaderKey"B\n\tLeaderKey\x12\x0c\n\x04name\x18\x01 \x01(\x0c'
    b'\x12\x0b\n\x03key\x18\x02 \x01(\x0c\x12\x0b\n\x03rev\x18\x03 \x01(\x03\x12\r\n\x05lease\x18\x04 \x01('
    b'\x03"\x1d\n\rLeaderRequest\x12\x0c\n\x04name\x18\x01 \x01(\x0c"b\n\x0eLead'
    b'erResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etc'
    b'd.ResponseHeader\x12"\n\x02kv\x18\x02 \x01(\x0b2\x16.quorate.e'
    b'tcd.KeyValue"8\n\rResignRequest\x12\'\n\x06leader\x18'
    b'\x01 \x01(\x0b2\x17.quorate.etcd.LeaderKey">\n\x0eResign'
    b'Response\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.'
    b'ResponseHeader"I\n\x0fProclaimRequest\x12\'\n\x06lea'
    b'der\x18\x01 \x01(\x0b2\x17.quorate.etcd.LeaderKey\x12\r\n\x05va'
    b'lue\x18\x02 \x01(\x0c"@\n\x10ProclaimResponse\x12,\n\x06header\x18'
    b'\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader"\x89\x01\n\n'
    b'Permission\x12/\n\x08permType\x18\x01 \x01(\x0e2\x1d.quorate.e'
    b'tcd.Permission.Type\x12\x0b\n\x03key\x18\x02 \x01(\x0c\x12\x11\n\trang'
    b'e_end\x18\x03 \x01(\x0c"*\n\x04Type\x12\x08\n\x04READ\x10\x00\x12\t\n\x05WRITE\x10\x01'
    b'\x12\r\n\tREADWRITE\x10\x02"%\n\x0eUserAddOptions\x12\x13\n\x0bno_'
    b'password\x18\x01 \x01(\x08"j\n\nStoredUser\x12\x0c\n\x04name\x18\x01 \x01'
    b'(\x0c\x12\x10\n\x08password\x18\x02 \x01(\x0c\x12\r\n\x05roles\x18\x03 \x03(\t\x12-\n\x07o'
    b'ptions\x18\x04 \x01(\x0b2\x1c.quorate.etcd.UserAddOptio'
    b'ns"K\n\nStoredRole\x12\x0c\n\x04name\x18\x01 \x01(\x0c\x12/\n\rkeyPer'
    b'mission\x18\x02 \x03(\x0b2\x18.quorate.etcd.Permission"'
    b'\x13\n\x11AuthEnableRequest"B\n\x12AuthEnableRespon'
    b'se\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Respon'
    b'seHeader"\x14\n\x12AuthDisableRequest"C\n\x13AuthDi'
    b'sableResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.'
    b'etcd.ResponseHeader"\x13\n\x11AuthStatusRequest'
    b'"i\n\x12AuthStatusResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c'
    b'.quorate.etcd.ResponseHeader\x12\x0f\n\x07enabled\x18'
    b'\x02 \x01(\x08\x12\x14\n\x0cauthRevision\x18\x03 \x01(\x04"5\n\x13Authentic'
    b'ateRequest\x12\x0c\n\x04name\x18\x01 \x01(\t\x12\x10\n\x08password\x18\x02 \x01'
    b'(\t"S\n\x14AuthenticateResponse\x12,\n\x06header\x18\x01 \x01'
    b'(\x0b2\x1c.quorate.etcd.ResponseHeader\x12\r\n\x05toke'
    b'n\x18\x02 \x01(\t"{\n\x12AuthUserAddRequest\x12\x0c\n\x04name\x18\x01 '
    b'\x01(\t\x12\x10\n\x08password\x18\x02 \x01(\t\x12-\n\x07options\x18\x03 \x01(\x0b2\x1c'
    b'.quorate.etcd.UserAddOptions\x12\x16\n\x0ehashedPa'
    b'ssword\x18\x04 \x01(\t"C\n\x13AuthUserAddResponse\x12,\n\x06h'
    b'eader\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeade'
    b'r""\n\x12AuthUserGetRequest\x12\x0c\n\x04name\x18\x01 \x01(\t"R\n'
    b'\x13AuthUserGetResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.q'
    b'uorate.etcd.ResponseHeader\x12\r\n\x05roles\x18\x02 \x03('
    b'\t"\x15\n\x13AuthUserListRequest"S\n\x14AuthUserList'
    b'Response\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.'
    b'ResponseHeader\x12\r\n\x05users\x18\x02 \x03(\t"%\n\x15AuthUse'
    b'rDeleteRequest\x12\x0c\n\x04name\x18\x01 \x01(\t"F\n\x16AuthUser'
    b'DeleteResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate'
    b'.etcd.ResponseHeader"W\n\x1dAuthUserChangePa'
    b'sswordRequest\x12\x0c\n\x04name\x18\x01 \x01(\t\x12\x10\n\x08password\x18'
    b'\x02 \x01(\t\x12\x16\n\x0ehashedPassword\x18\x03 \x01(\t"N\n\x1eAuthUse'
    b'rChangePasswordResponse\x12,\n\x06header\x18\x01 \x01(\x0b2'
    b'\x1c.quorate.etcd.ResponseHeader"6\n\x18AuthUse'
    b'rGrantRoleRequest\x12\x0c\n\x04user\x18\x01 \x01(\t\x12\x0c\n\x04role\x18'
    b'\x02 \x01(\t"I\n\x19AuthUserGrantRoleResponse\x12,\n\x06he'
    b'ader\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader'
    b'"7\n\x19AuthUserRevokeRoleRequest\x12\x0c\n\x04name\x18\x01 '
    b'\x01(\t\x12\x0c\n\x04role\x18\x02 \x01(\t"J\n\x1aAuthUserRevokeRoleR'
    b'esponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.R'
    b'esponseHeader""\n\x12AuthRoleAddRequest\x12\x0c\n\x04n'
    b'ame\x18\x01 \x01(\t"C\n\x13AuthRoleAddResponse\x12,\n\x06head'
    b'er\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader""'
    b'\n\x12AuthRoleGetRequest\x12\x0c\n\x04role\x18\x01 \x01(\t"k\n\x13Au'
    b'thRoleGetResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quor'
    b'ate.etcd.ResponseHeader\x12&\n\x04perm\x18\x02 \x03(\x0b2\x18.'
    b'quorate.etcd.Permission"\x15\n\x13AuthRoleListR'
    b'equest"S\n\x14AuthRoleListResponse\x12,\n\x06header'
    b'\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHeader\x12\r\n\x05'
    b'roles\x18\x02 \x03(\t"%\n\x15AuthRoleDeleteRequest\x12\x0c\n\x04'
    b'role\x18\x01 \x01(\t"F\n\x16AuthRoleDeleteResponse\x12,\n\x06'
    b'header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.ResponseHead'
    b'er"V\n\x1eAuthRoleGrantPermissionRequest\x12\x0c\n\x04'
    b'name\x18\x01 \x01(\t\x12&\n\x04perm\x18\x02 \x01(\x0b2\x18.quorate.etcd.'
    b'Permission"O\n\x1fAuthRoleGrantPermissionRes'
    b'ponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.Res'
    b'ponseHeader"O\n\x1fAuthRoleRevokePermissionR'
    b'equest\x12\x0c\n\x04role\x18\x01 \x01(\t\x12\x0b\n\x03key\x18\x02 \x01(\x0c\x12\x11\n\tran'
    b'ge_end\x18\x03 \x01(\x0c"P\n AuthRoleRevokePermission'
    b'Response\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.quorate.etcd.'
    b'ResponseHeader"%\n\x12HealthCheckRequest\x12\x0f\n\x07'
    b'service\x18\x01 \x01(\t"\xa7\x01\n\x13HealthCheckResponse\x12?\n'
    b'\x06status\x18\x01 \x01(\x0e2/.quorate.etcd.HealthCheck'
    b'Response.ServingStatus"O\n\rServingStatus\x12'
    b'\x0b\n\x07UNKNOWN\x10\x00\x12\x0b\n\x07SERVING\x10\x01\x12\x0f\n\x0bNOT_SERVING'
    b'\x10\x02\x12\x13\n\x0fSERVICE_UNKNOWN\x10\x03*/\n\tAlarmType\x12\x08\n\x04'
    b'NONE\x10\x00\x12\x0b\n\x07NOSPACE\x10\x01\x12\x0b\n\x07CORRUPT\x10\x02b\x06proto3'
)
if hasattr(message_factory, "GetMessageClass"):
    _class_of = message_factory.GetMessageClass
else:  # before 4.22
    _class_of = message_factory.MessageFactory(_pool).GetPrototype

AlarmType = EnumTypeWrapper(DESCRIPTOR.enum_types_by_name["AlarmType"])
NONE = 0
NOSPACE = 1
CORRUPT = 2
ResponseHeader = _class_of(DESCRIPTOR.message_types_by_name["ResponseHeader"])
KeyValue = _class_of(DESCRIPTOR.message_types_by_name["KeyValue"])
Event = _class_of(DESCRIPTOR.message_types_by_name["Event"])
RangeRequest = _class_of(DESCRIPTOR.message_types_by_name["RangeRequest"])
RangeResponse = _class_of(DESCRIPTOR.message_types_by_name["RangeResponse"])
PutRequest = _class_of(DESCRIPTOR.message_types_by_name["PutRequest"])
PutResponse = _class_of(DESCRIPTOR.message_types_by_name["PutResponse"])
DeleteRangeRequest = _class_of(DESCRIPTOR.message_types_by_name["DeleteRangeRequest"])
DeleteRangeResponse = _class_of(DESCRIPTOR.message_types_by_name["DeleteRangeResponse"])
RequestOp = _class_of(DESCRIPTOR.message_types_by_name["RequestOp"])
ResponseOp = _class_of(DESCRIPTOR.message_types_by_name["ResponseOp"])
Compare = _class_of(DESCRIPTOR.message_types_by_name["Compare"])
TxnRequest = _class_of(DESCRIPTOR.message_types_by_name["TxnRequest"])
TxnResponse = _class_of(DESCRIPTOR.message_types_by_name["TxnResponse"])
CompactionRequest = _class_of(DESCRIPTOR.message_types_by_name["CompactionRequest"])
CompactionResponse = _class_of(DESCRIPTOR.message_types_by_name["CompactionResponse"])
WatchRequest = _class_of(DESCRIPTOR.message_types_by_name["WatchRequest"])
WatchCreateRequest = _class_of(DESCRIPTOR.message_types_by_name["WatchCreateRequest"])
WatchCancelRequest = _class_of(DESCRIPTOR.message_types_by_name["WatchCancelRequest"])
WatchProgressRequest = _class_of(DESCRIPTOR.message_types_by_name["WatchProgressRequest"])
WatchResponse = _class_of(DESCRIPTOR.message_types_by_name["WatchResponse"])
LeaseGrantRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaseGrantRequest"])
LeaseGrantResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaseGrantResponse"])
LeaseRevokeRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaseRevokeRequest"])
LeaseRevokeResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaseRevokeResponse"])
LeaseKeepAliveRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaseKeepAliveRequest"])
LeaseKeepAliveResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaseKeepAliveResponse"])
LeaseTimeToLiveRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaseTimeToLiveRequest"])
LeaseTimeToLiveResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaseTimeToLiveResponse"])
StoredLease = _class_of(DESCRIPTOR.message_types_by_name["StoredLease"])
LeaseLeasesRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaseLeasesRequest"])
LeaseStatus = _class_of(DESCRIPTOR.message_types_by_name["LeaseStatus"])
LeaseLeasesResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaseLeasesResponse"])
Member = _class_of(DESCRIPTOR.message_types_by_name["Member"])
MemberAddRequest = _class_of(DESCRIPTOR.message_types_by_name["MemberAddRequest"])
MemberAddResponse = _class_of(DESCRIPTOR.message_types_by_name["MemberAddResponse"])
MemberRemoveRequest = _class_of(DESCRIPTOR.message_types_by_name["MemberRemoveRequest"])
MemberRemoveResponse = _class_of(DESCRIPTOR.message_types_by_name["MemberRemoveResponse"])
MemberUpdateRequest = _class_of(DESCRIPTOR.message_types_by_name["MemberUpdateRequest"])
MemberUpdateResponse = _class_of(DESCRIPTOR.message_types_by_name["MemberUpdateResponse"])
MemberPromoteRequest = _class_of(DESCRIPTOR.message_types_by_name["MemberPromoteRequest"])
MemberPromoteResponse = _class_of(DESCRIPTOR.message_types_by_name["MemberPromoteResponse"])
MemberListRequest = _class_of(DESCRIPTOR.message_types_by_name["MemberListRequest"])
MemberListResponse = _class_of(DESCRIPTOR.message_types_by_name["MemberListResponse"])
DefragmentRequest = _class_of(DESCRIPTOR.message_types_by_name["DefragmentRequest"])
DefragmentResponse = _class_of(DESCRIPTOR.message_types_by_name["DefragmentResponse"])
MoveLeaderRequest = _class_of(DESCRIPTOR.message_types_by_name["MoveLeaderRequest"])
MoveLeaderResponse = _class_of(DESCRIPTOR.message_types_by_name["MoveLeaderResponse"])
HashRequest = _class_of(DESCRIPTOR.message_types_by_name["HashRequest"])
HashResponse = _class_of(DESCRIPTOR.message_types_by_name["HashResponse"])
HashKVRequest = _class_of(DESCRIPTOR.message_types_by_name["HashKVRequest"])
HashKVResponse = _class_of(DESCRIPTOR.message_types_by_name["HashKVResponse"])
SnapshotRequest = _class_of(DESCRIPTOR.message_types_by_name["SnapshotRequest"])
SnapshotResponse = _class_of(DESCRIPTOR.message_types_by_name["SnapshotResponse"])
DowngradeRequest = _class_of(DESCRIPTOR.message_types_by_name["DowngradeRequest"])
DowngradeResponse = _class_of(DESCRIPTOR.message_types_by_name["DowngradeResponse"])
StatusRequest = _class_of(DESCRIPTOR.message_types_by_name["StatusRequest"])
StatusResponse = _class_of(DESCRIPTOR.message_types_by_name["StatusResponse"])
DowngradeInfo = _class_of(DESCRIPTOR.message_types_by_name["DowngradeInfo"])
AlarmRequest = _class_of(DESCRIPTOR.message_types_by_name["AlarmRequest"])
AlarmMember = _class_of(DESCRIPTOR.message_types_by_name["AlarmMember"])
AlarmResponse = _class_of(DESCRIPTOR.message_types_by_name["AlarmResponse"])
LockRequest = _class_of(DESCRIPTOR.message_types_by_name["LockRequest"])
LockResponse = _class_of(DESCRIPTOR.message_types_by_name["LockResponse"])
UnlockRequest = _class_of(DESCRIPTOR.message_types_by_name["UnlockRequest"])
UnlockResponse = _class_of(DESCRIPTOR.message_types_by_name["UnlockResponse"])
CampaignRequest = _class_of(DESCRIPTOR.message_types_by_name["CampaignRequest"])
CampaignResponse = _class_of(DESCRIPTOR.message_types_by_name["CampaignResponse"])
LeaderKey = _class_of(DESCRIPTOR.message_types_by_name["LeaderKey"])
LeaderRequest = _class_of(DESCRIPTOR.message_types_by_name["LeaderRequest"])
LeaderResponse = _class_of(DESCRIPTOR.message_types_by_name["LeaderResponse"])
ResignRequest = _class_of(DESCRIPTOR.message_types_by_name["ResignRequest"])
ResignResponse = _class_of(DESCRIPTOR.message_types_by_name["ResignResponse"])
ProclaimRequest = _class_of(DESCRIPTOR.message_types_by_name["ProclaimRequest"])
ProclaimResponse = _class_of(DESCRIPTOR.message_types_by_name["ProclaimResponse"])
Permission = _class_of(DESCRIPTOR.message_types_by_name["Permission"])
UserAddOptions = _class_of(DESCRIPTOR.message_types_by_name["UserAddOptions"])
StoredUser = _class_of(DESCRIPTOR.message_types_by_name["StoredUser"])
StoredRole = _class_of(DESCRIPTOR.message_types_by_name["StoredRole"])
AuthEnableRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthEnableRequest"])
AuthEnableResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthEnableResponse"])
AuthDisableRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthDisableRequest"])
AuthDisableResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthDisableResponse"])
AuthStatusRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthStatusRequest"])
AuthStatusResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthStatusResponse"])
AuthenticateRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthenticateRequest"])
AuthenticateResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthenticateResponse"])
AuthUserAddRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserAddRequest"])
AuthUserAddResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserAddResponse"])
AuthUserGetRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserGetRequest"])
AuthUserGetResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserGetResponse"])
AuthUserListRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserListRequest"])
AuthUserListResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserListResponse"])
AuthUserDeleteRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserDeleteRequest"])
AuthUserDeleteResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserDeleteResponse"])
AuthUserChangePasswordRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserChangePasswordRequest"])
AuthUserChangePasswordResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserChangePasswordResponse"])
AuthUserGrantRoleRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserGrantRoleRequest"])
AuthUserGrantRoleResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserGrantRoleResponse"])
AuthUserRevokeRoleRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthUserRevokeRoleRequest"])
AuthUserRevokeRoleResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthUserRevokeRoleResponse"])
AuthRoleAddRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleAddRequest"])
AuthRoleAddResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleAddResponse"])
AuthRoleGetRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleGetRequest"])
AuthRoleGetResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleGetResponse"])
AuthRoleListRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleListRequest"])
AuthRoleListResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleListResponse"])
AuthRoleDeleteRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleDeleteRequest"])
AuthRoleDeleteResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleDeleteResponse"])
AuthRoleGrantPermissionRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleGrantPermissionRequest"])
AuthRoleGrantPermissionResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleGrantPermissionResponse"])
AuthRoleRevokePermissionRequest = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleRevokePermissionRequest"])
AuthRoleRevokePermissionResponse = _class_of(DESCRIPTOR.message_types_by_name["AuthRoleRevokePermissionResponse"])
HealthCheckRequest = _class_of(DESCRIPTOR.message_types_by_name["HealthCheckRequest"])
HealthCheckResponse = _class_of(DESCRIPTOR.message_types_by_name["HealthCheckResponse"])
