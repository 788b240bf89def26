"""What clients ask by themselves before they do what they are told, or to learn whether a server is well."""

from __future__ import annotations

import grpc
import pytest

from quorate.services.etcd.common.config import EtcdOptions
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.frontend_cluster import serving
from tests.support.etcd.servers import Peer

ALARM, STATUS, PUT = "/etcdserverpb.Maintenance/Alarm", "/etcdserverpb.Maintenance/Status", "/etcdserverpb.KV/Put"
CALLS = {
    "Kubernetes asks whether the server lives": ("/grpc.health.v1.Health/Check", b""),
    "... and whether one of its services does": ("/grpc.health.v1.Health/Check", b"\x0a\x02KV"),
    "a client was given a user and a password": ("/etcdserverpb.Auth/Authenticate", b"\x0a\x04root\x12\x02pw"),
}


def answer(peer: Peer, method: str, message: bytes) -> bytes | tuple[str, str | None]:
    with grpc.insecure_channel(peer.endpoints[0]) as channel:
        ask: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(method)
        try:
            return ask(message, timeout=10)
        except grpc.RpcError as error:
            return error.code().name, error.details()


@pytest.mark.processes
@pytest.mark.parametrize("situation", CALLS)
def test_the_answer_is_that_of_etcd(situation: str, etcd: Peer, quorate: Peer) -> None:
    assert answer(quorate, *CALLS[situation]) == answer(etcd, *CALLS[situation])


@pytest.mark.processes
def test_who_watches_the_health_is_told_at_once(etcd: Peer, quorate: Peer) -> None:
    for peer in (etcd, quorate):
        with grpc.insecure_channel(peer.endpoints[0]) as channel:
            watch: grpc.UnaryStreamMultiCallable[bytes, bytes] = channel.unary_stream("/grpc.health.v1.Health/Watch")
            assert next(watch(b"", timeout=10)) == b"\x08\x01", "SERVING"
            assert next(watch(b"\x0a\x02KV", timeout=10)) == b"\x08\x03", "SERVICE_UNKNOWN"
            with pytest.raises(grpc.RpcError, match="EOF"):
                next(channel.stream_stream("/grpc.health.v1.Health/Watch")(iter(()), timeout=10))


def test_the_alarm_is_there_while_space_lacks() -> None:
    options = EtcdOptions(quota_bytes=8_000, max_request_bytes=4_000)
    with serving(options=options) as doors:
        assert not doors.ask(ALARM, b"", pb.AlarmResponse).alarms
        for key in (b"a", b"b"):
            doors.ask(PUT, pb.PutRequest(key=key, value=bytes(2_500)), pb.PutResponse)
        status = doors.ask(STATUS, b"", pb.StatusResponse)
        alarm = pb.AlarmMember(memberID=status.header.member_id, alarm=pb.NOSPACE)
        assert [*doors.ask(ALARM, b"", pb.AlarmResponse).alarms] == [alarm]
        assert not doors.ask(ALARM, pb.AlarmRequest(alarm=pb.CORRUPT), pb.AlarmResponse).alarms
        assert list(status.errors) == [f"memberID:{alarm.memberID} alarm:NOSPACE "]
        with pytest.raises(grpc.RpcError, match="database space exceeded"):
            doors.ask(PUT, pb.PutRequest(key=b"c", value=bytes(3_500)), pb.PutResponse)
        doors.ask(PUT, pb.PutRequest(key=b"c", value=bytes(1_900)), pb.PutResponse)
        with pytest.raises(grpc.RpcError, match="database space exceeded"):
            doors.ask("/etcdserverpb.Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=10), pb.LeaseGrantResponse)


def test_an_alarm_names_the_member_whose_data_differs() -> None:
    with serving(size=3) as doors:
        doors.cluster.differing = [2]
        members = doors.ask("/etcdserverpb.Cluster/MemberList", b"", pb.MemberListResponse).members
        (wrong,) = [member.ID for member in members if member.name == "node-2"]
        expected = [pb.AlarmMember(memberID=wrong, alarm=pb.CORRUPT)]
        for asked_for in (pb.NONE, pb.CORRUPT):
            assert doors.ask(ALARM, pb.AlarmRequest(alarm=asked_for), pb.AlarmResponse).alarms == expected
        assert not doors.ask(ALARM, pb.AlarmRequest(alarm=pb.NOSPACE), pb.AlarmResponse).alarms
        assert list(doors.ask(STATUS, b"", pb.StatusResponse).errors) == [f"memberID:{wrong} alarm:CORRUPT "]
