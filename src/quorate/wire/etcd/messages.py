"""The messages of etcd's v3 API that clients need.  Names, numbers, defaults and enums are those of its `rpc.proto`.

Enum values are plain numbers and attributes of the message that uses them, such as `Compare.EQUAL`.

Source: etcd's documentation, "API reference" (etcd.io/docs/v3.5/dev-guide/api_reference_v3/).
"""

from __future__ import annotations

from quorate.wire.etcd.protobuf import (
    MalformedMessage,
    Message,
    boolean,
    int64,
    list_of_enums,
    list_of_octets,
    list_of_text,
    message,
    messages,
    octets,
    text,
    uint64,
)


class ResponseHeader(Message):
    cluster_id: int = uint64(1)
    member_id: int = uint64(2)
    revision: int = int64(3)
    raft_term: int = uint64(4)


class KeyValue(Message):
    key: bytes = octets(1)
    create_revision: int = int64(2)
    mod_revision: int = int64(3)
    version: int = int64(4)
    value: bytes = octets(5)
    lease: int = int64(6)


class Event(Message):
    PUT = 0
    DELETE = 1

    type: int = int64(1)
    kv: KeyValue = message(2, KeyValue)
    prev_kv: KeyValue = message(3, KeyValue)


# --- KV ----------------------------------------------------------------------------------------------


class RangeRequest(Message):
    NONE = 0
    ASCEND = 1
    DESCEND = 2

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4

    key: bytes = octets(1)
    range_end: bytes = octets(2)
    limit: int = int64(3)
    revision: int = int64(4)
    sort_order: int = int64(5)
    """NONE, ASCEND or DESCEND."""
    sort_target: int = int64(6)
    """KEY, VERSION, CREATE, MOD or VALUE."""
    serializable: bool = boolean(7)
    keys_only: bool = boolean(8)
    count_only: bool = boolean(9)
    min_mod_revision: int = int64(10)
    max_mod_revision: int = int64(11)
    min_create_revision: int = int64(12)
    max_create_revision: int = int64(13)


class RangeResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    kvs: list[KeyValue] = messages(2, KeyValue)
    more: bool = boolean(3)
    count: int = int64(4)


class PutRequest(Message):
    key: bytes = octets(1)
    value: bytes = octets(2)
    lease: int = int64(3)
    prev_kv: bool = boolean(4)
    ignore_value: bool = boolean(5)
    ignore_lease: bool = boolean(6)


class PutResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    prev_kv: KeyValue = message(2, KeyValue)


class DeleteRangeRequest(Message):
    key: bytes = octets(1)
    range_end: bytes = octets(2)
    prev_kv: bool = boolean(3)


class DeleteRangeResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    deleted: int = int64(2)
    prev_kvs: list[KeyValue] = messages(3, KeyValue)


class RequestOp(Message):
    """One of its fields is set."""

    request_range: RangeRequest = message(1, RangeRequest)
    request_put: PutRequest = message(2, PutRequest)
    request_delete_range: DeleteRangeRequest = message(3, DeleteRangeRequest)
    request_txn: TxnRequest = message(4, lambda: TxnRequest)


class ResponseOp(Message):
    """One of its fields is set: the answer to the RequestOp in the same place."""

    response_range: RangeResponse = message(1, RangeResponse)
    response_put: PutResponse = message(2, PutResponse)
    response_delete_range: DeleteRangeResponse = message(3, DeleteRangeResponse)
    response_txn: TxnResponse = message(4, lambda: TxnResponse)


class Compare(Message):
    """`target` says which one of `version`, `create_revision`, `mod_revision`, `value` and `lease` is set."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4

    result: int = int64(1)
    """EQUAL, GREATER, LESS or NOT_EQUAL."""
    target: int = int64(2)
    """VERSION, CREATE, MOD, VALUE or LEASE."""
    key: bytes = octets(3)
    version: int = int64(4, in_oneof=True)
    create_revision: int = int64(5, in_oneof=True)
    mod_revision: int = int64(6, in_oneof=True)
    value: bytes = octets(7, in_oneof=True)
    lease: int = int64(8, in_oneof=True)
    range_end: bytes = octets(64)


class TxnRequest(Message):
    compare: list[Compare] = messages(1, Compare)
    success: list[RequestOp] = messages(2, RequestOp)
    failure: list[RequestOp] = messages(3, RequestOp)


class TxnResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    succeeded: bool = boolean(2)
    responses: list[ResponseOp] = messages(3, ResponseOp)


class CompactionRequest(Message):
    revision: int = int64(1)
    physical: bool = boolean(2)


class CompactionResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)


# --- Watch -------------------------------------------------------------------------------------------


class WatchCreateRequest(Message):
    NOPUT = 0
    NODELETE = 1

    key: bytes = octets(1)
    range_end: bytes = octets(2)
    start_revision: int = int64(3)
    progress_notify: bool = boolean(4)
    filters: list[int] = list_of_enums(5)
    """NOPUT and NODELETE: which events are left out."""
    prev_kv: bool = boolean(6)
    watch_id: int = int64(7)
    fragment: bool = boolean(8)


class WatchCancelRequest(Message):
    watch_id: int = int64(1)


class WatchProgressRequest(Message):
    pass


class WatchRequest(Message):
    """One of its fields is set."""

    create_request: WatchCreateRequest = message(1, WatchCreateRequest)
    cancel_request: WatchCancelRequest = message(2, WatchCancelRequest)
    progress_request: WatchProgressRequest = message(3, WatchProgressRequest)


class WatchResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    watch_id: int = int64(2)
    created: bool = boolean(3)
    canceled: bool = boolean(4)
    compact_revision: int = int64(5)
    cancel_reason: str = text(6)
    fragment: bool = boolean(7)
    events: list[Event] = messages(11, Event)


# --- Lease -------------------------------------------------------------------------------------------


class LeaseGrantRequest(Message):
    TTL: int = int64(1)
    ID: int = int64(2)


class LeaseGrantResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)
    error: str = text(4)


class LeaseRevokeRequest(Message):
    ID: int = int64(1)


class LeaseRevokeResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)


class LeaseKeepAliveRequest(Message):
    ID: int = int64(1)


class LeaseKeepAliveResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)


class LeaseTimeToLiveRequest(Message):
    ID: int = int64(1)
    keys: bool = boolean(2)


class LeaseTimeToLiveResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    ID: int = int64(2)
    TTL: int = int64(3)
    grantedTTL: int = int64(4)
    keys: list[bytes] = list_of_octets(5)


class LeaseLeasesRequest(Message):
    pass


class LeaseStatus(Message):
    ID: int = int64(1)


class LeaseLeasesResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    leases: list[LeaseStatus] = messages(2, LeaseStatus)


# --- Cluster, Maintenance, Auth ----------------------------------------------------------------------


class Member(Message):
    ID: int = uint64(1)
    name: str = text(2)
    peerURLs: list[str] = list_of_text(3)
    clientURLs: list[str] = list_of_text(4)
    isLearner: bool = boolean(5)


class MemberListRequest(Message):
    linearizable: bool = boolean(1)


class MemberListResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    members: list[Member] = messages(2, Member)


class StatusRequest(Message):
    pass


class DowngradeInfo(Message):
    enabled: bool = boolean(1)
    targetVersion: str = text(2)


class StatusResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    version: str = text(2)
    dbSize: int = int64(3)
    leader: int = uint64(4)
    raftIndex: int = uint64(5)
    raftTerm: int = uint64(6)
    raftAppliedIndex: int = uint64(7)
    errors: list[str] = list_of_text(8)
    dbSizeInUse: int = int64(9)
    isLearner: bool = boolean(10)
    storageVersion: str = text(11)
    dbSizeQuota: int = int64(12)
    downgradeInfo: DowngradeInfo = message(13, DowngradeInfo)


class AuthenticateRequest(Message):
    name: str = text(1)
    password: str = text(2)


class AuthenticateResponse(Message):
    header: ResponseHeader = message(1, ResponseHeader)
    token: str = text(2)


__all__ = [
    "AuthenticateRequest",
    "AuthenticateResponse",
    "CompactionRequest",
    "CompactionResponse",
    "Compare",
    "DeleteRangeRequest",
    "DeleteRangeResponse",
    "DowngradeInfo",
    "Event",
    "KeyValue",
    "LeaseGrantRequest",
    "LeaseGrantResponse",
    "LeaseKeepAliveRequest",
    "LeaseKeepAliveResponse",
    "LeaseLeasesRequest",
    "LeaseLeasesResponse",
    "LeaseRevokeRequest",
    "LeaseRevokeResponse",
    "LeaseStatus",
    "LeaseTimeToLiveRequest",
    "LeaseTimeToLiveResponse",
    "MalformedMessage",
    "Member",
    "MemberListRequest",
    "MemberListResponse",
    "PutRequest",
    "PutResponse",
    "RangeRequest",
    "RangeResponse",
    "RequestOp",
    "ResponseHeader",
    "ResponseOp",
    "StatusRequest",
    "StatusResponse",
    "TxnRequest",
    "TxnResponse",
    "WatchCancelRequest",
    "WatchCreateRequest",
    "WatchProgressRequest",
    "WatchRequest",
    "WatchResponse",
]
