"""Tests for health checks, alarms and other calls that clients make automatically."""

from __future__ import annotations

import grpc
import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common.quota import StorageQuota
from tests.support.deadlines import scaled
from tests.support.etcd.frontend_cluster import running_frontends
from tests.support.etcd.servers import EtcdApiCluster

ALARM, STATUS, PUT = "/etcdserverpb.Maintenance/Alarm", "/etcdserverpb.Maintenance/Status", "/etcdserverpb.KV/Put"
CALLS = {
    "Kubernetes health check of the server": ("/grpc.health.v1.Health/Check", b""),
    "health check of one service": ("/grpc.health.v1.Health/Check", b"\x0a\x02KV"),
    "login while auth is disabled": ("/etcdserverpb.Auth/Authenticate", b"\x0a\x04root\x12\x02pw"),
}


def call_peer(peer: EtcdApiCluster, method: str, message: bytes) -> bytes | tuple[str, str | None]:
    with grpc.insecure_channel(peer.endpoints[0]) as channel:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(method)
        try:
            return call(message, timeout=scaled(10))
        except grpc.RpcError as error:
            return error.code().name, error.details()


@pytest.mark.processes
@pytest.mark.parametrize("situation", CALLS)
def test_health_and_authenticate_responses_match_etcd(
    situation: str, etcd: EtcdApiCluster, quorate: EtcdApiCluster
) -> None:
    assert call_peer(quorate, *CALLS[situation]) == call_peer(etcd, *CALLS[situation])


@pytest.mark.processes
def test_health_watch_reports_status_immediately(etcd: EtcdApiCluster, quorate: EtcdApiCluster) -> None:
    for peer in (etcd, quorate):
        with grpc.insecure_channel(peer.endpoints[0]) as channel:
            watch: grpc.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream("/grpc.health.v1.Health/Watch")
            assert next(watch(b"", timeout=scaled(10))) == b"\x08\x01", "SERVING"
            assert next(watch(b"\x0a\x02KV", timeout=scaled(10))) == b"\x08\x03", "SERVICE_UNKNOWN"
            with pytest.raises(grpc.RpcError, match="EOF"):
                next(channel.stream_stream("/grpc.health.v1.Health/Watch")(iter(()), timeout=scaled(10)))


def test_nospace_alarm_is_raised_and_puts_fail_until_space_is_freed() -> None:
    with running_frontends(quota=StorageQuota(5_000)) as frontends:
        assert not frontends.call(ALARM, b"", pb.AlarmResponse).alarms
        for key in (b"a", b"b"):
            frontends.call(PUT, pb.PutRequest(key=key, value=bytes(2_500)), pb.PutResponse)
        status = frontends.call(STATUS, b"", pb.StatusResponse)
        alarm = pb.AlarmMember(memberID=status.header.member_id, alarm=pb.NOSPACE)
        assert [*frontends.call(ALARM, b"", pb.AlarmResponse).alarms] == [alarm]
        assert not frontends.call(ALARM, pb.AlarmRequest(alarm=pb.CORRUPT), pb.AlarmResponse).alarms
        assert list(status.errors) == [f"memberID:{alarm.memberID} alarm:NOSPACE "]
        put, txn = pb.PutRequest(key=b"c"), "/etcdserverpb.KV/Txn"
        nested = pb.RequestOp(request_txn=pb.TxnRequest(failure=[pb.RequestOp(request_put=put)]))
        for path, request in (
            (PUT, put),
            (txn, pb.TxnRequest(failure=[pb.RequestOp(request_put=put)])),
            (txn, pb.TxnRequest(success=[nested])),
        ):
            with pytest.raises(grpc.RpcError, match="database space exceeded"):
                frontends.call(path, request, pb.PutResponse)
        deletion = pb.TxnRequest(success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"a"))])
        revision = frontends.call(txn, deletion, pb.TxnResponse).header.revision
        frontends.call("/etcdserverpb.KV/Compact", pb.CompactionRequest(revision=revision), pb.CompactionResponse)
        assert not frontends.call(ALARM, b"", pb.AlarmResponse).alarms
        frontends.call(PUT, put, pb.PutResponse)


@pytest.mark.integration
def test_corrupt_alarm_names_divergent_member() -> None:
    with running_frontends(size=3) as frontends:
        frontends.cluster.divergent_voters = [2]
        members = frontends.call("/etcdserverpb.Cluster/MemberList", b"", pb.MemberListResponse).members
        (divergent_id,) = [member.ID for member in members if member.name == "node-2"]
        expected = [pb.AlarmMember(memberID=divergent_id, alarm=pb.CORRUPT)]
        for alarm_type in (pb.NONE, pb.CORRUPT):
            assert frontends.call(ALARM, pb.AlarmRequest(alarm=alarm_type), pb.AlarmResponse).alarms == expected
        assert not frontends.call(ALARM, pb.AlarmRequest(alarm=pb.NOSPACE), pb.AlarmResponse).alarms
        assert list(frontends.call(STATUS, b"", pb.StatusResponse).errors) == [
            f"memberID:{divergent_id} alarm:CORRUPT "
        ]
