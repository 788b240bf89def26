"""Tests for the Lock and Election services: waiting, ordering and agreement with etcd."""

from __future__ import annotations

import base64
import http.client
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from quorate.common.runtime.memory import WATCHES, MemoryBudget
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.rpc import lock_election
from quorate.services.etcd.rpc.local_client import LocalClient
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.servers import EtcdApiCluster
from tests.support.gc_checks import count_instances, gc_disabled

LOCK, UNLOCK = "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
CAMPAIGN, PROCLAIM = "/v3electionpb.Election/Campaign", "/v3electionpb.Election/Proclaim"
LEADER, OBSERVE, RESIGN = (f"/v3electionpb.Election/{name}" for name in ("Leader", "Observe", "Resign"))
GRANT, REVOKE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseRevoke"


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(2) as frontends:
        yield frontends


def error_status(call: Callable[[], Any]) -> tuple[str, str]:
    with pytest.raises(grpc.RpcError) as exc_info:
        call()
    return exc_info.value.code().name, exc_info.value.details() or ""


def grant(frontends: ClusterHarness) -> int:
    return frontends.call(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID


def lock(frontends: ClusterHarness, lease: int, node: int = 0) -> grpc.Future[pb.LockResponse]:
    return frontends.start_call(LOCK, pb.LockRequest(name=b"mutex", lease=lease), pb.LockResponse, node)


def keys(frontends: ClusterHarness, prefix: bytes = b"mutex/") -> list[bytes]:
    """Return the keys with `prefix` in creation order."""
    request = pb.RangeRequest(key=prefix, range_end=prefix + b"~", sort_target="CREATE", sort_order="ASCEND")
    response = frontends.run_on_loop(frontends.cluster.nodes[0].store.range, request)
    return [kv.key for kv in pb.RangeResponse.FromString(response.body).kvs]


def wait_for_queue_length(frontends: ClusterHarness, count: int) -> None:
    eventually(lambda: len(keys(frontends)) == count, f"the lock queue has {count} entries")


def unlock(frontends: ClusterHarness, key: bytes) -> None:
    frontends.call(UNLOCK, pb.UnlockRequest(key=key), pb.UnlockResponse)


def test_lock_is_granted_in_fifo_order_across_nodes(frontends: ClusterHarness) -> None:
    first = lock(frontends, grant(frontends)).result()
    second = lock(frontends, grant(frontends), node=1)
    wait_for_queue_length(frontends, 2)
    third = lock(frontends, grant(frontends))
    wait_for_queue_length(frontends, 3)
    assert keys(frontends)[0] == first.key and not second.done() and not third.done()
    unlock(frontends, first.key)
    acquired = second.result()
    assert acquired.header.revision > first.header.revision and not third.done()
    unlock(frontends, acquired.key)
    assert keys(frontends) == [third.result().key]


def test_lock_is_reentrant_for_same_lease(frontends: ClusterHarness) -> None:
    lease = grant(frontends)
    assert lock(frontends, lease).result().key == lock(frontends, lease).result().key == b"mutex/%x" % lease


def test_cancelled_waiter_leaves_queue(frontends: ClusterHarness) -> None:
    first = lock(frontends, grant(frontends)).result()
    second = lock(frontends, grant(frontends))
    wait_for_queue_length(frontends, 2)
    third = lock(frontends, grant(frontends))
    wait_for_queue_length(frontends, 3)
    second.cancel()
    wait_for_queue_length(frontends, 2)
    unlock(frontends, first.key)
    assert keys(frontends) == [third.result().key]


def test_cancelled_and_failed_calls_are_freed_without_gc(frontends: ClusterHarness) -> None:
    lock(frontends, grant(frontends)).result()
    with gc_disabled():
        second = lock(frontends, grant(frontends))
        wait_for_queue_length(frontends, 2)
        assert count_instances(LocalClient)
        second.cancel()
        assert "lease not found" in error_status(lock(frontends, 77).result)[1]
        eventually(lambda: not count_instances(LocalClient), "the calls are freed")


def test_lease_revocation_releases_lock_and_fails_its_waiter(frontends: ClusterHarness) -> None:
    leases = [grant(frontends) for _ in range(3)]
    lock(frontends, leases[0]).result()
    second = lock(frontends, leases[1])
    wait_for_queue_length(frontends, 2)
    third = lock(frontends, leases[2])
    wait_for_queue_length(frontends, 3)
    for lease in (leases[1], leases[0]):
        frontends.call(REVOKE, pb.LeaseRevokeRequest(ID=lease), pb.LeaseRevokeResponse)
    assert third.result().key == b"mutex/%x" % leases[2]
    assert error_status(second.result) == ("UNKNOWN", lock_election.SESSION_EXPIRED)


def campaign(frontends: ClusterHarness, value: bytes) -> grpc.Future[pb.CampaignResponse]:
    request = pb.CampaignRequest(name=b"chair", lease=grant(frontends), value=value)
    return frontends.start_call(CAMPAIGN, request, pb.CampaignResponse)


def observe(frontends: ClusterHarness) -> Iterator[pb.LeaderResponse]:
    open_stream: Any = frontends.channel(1).unary_stream(OBSERVE, response_deserializer=pb.LeaderResponse.FromString)
    responses: Iterator[pb.LeaderResponse] = open_stream(
        pb.LeaderRequest(name=b"chair").SerializeToString(), timeout=scaled(20)
    )
    return responses


def test_observer_receives_every_leader_and_proclamation(frontends: ClusterHarness) -> None:
    observed = observe(frontends)  # There is no leader yet.
    first = campaign(frontends, b"one").result().leader
    assert next(observed).kv.value == b"one"
    second = campaign(frontends, b"two")
    for value in (b"uno", b"un"):
        frontends.call(PROCLAIM, pb.ProclaimRequest(leader=first, value=value), pb.ProclaimResponse)
    assert [next(observed).kv.value, next(observed).kv.value] == [b"uno", b"un"]
    assert not second.done()
    frontends.call(RESIGN, pb.ResignRequest(leader=first), pb.ResignResponse)
    assert next(observed).kv.key == second.result().leader.key
    assert (
        error_status(lambda: frontends.call(PROCLAIM, pb.ProclaimRequest(leader=first), pb.ProclaimResponse))[1]
        == "election: not leader"
    )


def test_waiting_calls_are_charged_for_the_values_that_they_hold() -> None:
    """An Observe request is small, but holds two copies of the leader's value, which must count toward a budget."""
    memory, value = MemoryBudget(), b"x" * 100_000
    watches = memory.for_use(WATCHES)
    watches.connection_limit_bytes = 4 * len(value)  # This is enough for one call.
    with running_frontends(2, memory=memory) as frontends:
        leader = campaign(frontends, b"small").result().leader
        observers: list[Any] = [observe(frontends), observe(frontends)]
        assert [next(observer).kv.value for observer in observers] == [b"small", b"small"]
        frontends.call(PROCLAIM, pb.ProclaimRequest(leader=leader, value=value), pb.ProclaimResponse)
        outcomes = []
        for observer in observers:
            try:
                outcomes.append(str(len(next(observer).kv.value)))
            except grpc.RpcError as error:
                outcomes.append(error.details() or "")
        assert sorted(outcomes) == [str(len(value)), "etcdserver: too many requests"]
        assert "too many requests" in error_status(lambda: next(observe(frontends)))[1]
        assert "too many requests" in error_status(campaign(frontends, 2 * value).result)[1]

        # A candidate is not charged for its predecessor's values.
        second = campaign(frontends, b"small")
        eventually(lambda: len(keys(frontends, b"chair/")) == 2, "the second candidate waits")
        for observer in observers:
            observer.cancel()
        frontends.call(PROCLAIM, pb.ProclaimRequest(leader=leader, value=2 * value), pb.ProclaimResponse)
        frontends.call(RESIGN, pb.ResignRequest(leader=leader), pb.ResignResponse)
        second.result()
        eventually(lambda: not watches.used_bytes, "the memory is released")


def post(frontends: ClusterHarness, path: str, **fields: object) -> http.client.HTTPConnection:
    """Send a Lock service request through the JSON gateway."""
    connection = http.client.HTTPConnection("127.0.0.1", frontends.cluster.nodes[0].frontend.port, timeout=scaled(20))
    connection.request("POST", f"/v3/lock/{path}", json.dumps(fields))
    return connection


def test_json_lock_returns_one_response_and_is_cancelled_on_disconnect(frontends: ClusterHarness) -> None:
    name = base64.b64encode(b"mutex").decode()
    response = json.load(post(frontends, "lock", name=name).getresponse())
    assert base64.b64decode(response["key"]) == keys(frontends)[0]
    waiting = post(frontends, "lock", name=name)
    wait_for_queue_length(frontends, 2)
    waiting.close()
    wait_for_queue_length(frontends, 1)
    assert json.load(post(frontends, "unlock", key=response["key"]).getresponse()).keys() == {"header"}


# --- comparison with a real etcd ------------------------------------------------------------------


class RecordingClient:
    """A client that records each call and its outcome, with IDs masked and revisions made relative."""

    def __init__(self, peer: EtcdApiCluster) -> None:
        self._channel = grpc.insecure_channel(peer.endpoints[0])
        self._base_revision: int | None = None
        self.transcript: list[str] = []

    def invoke(self, method: str, request: Any, response_type: Any) -> Any:
        call: Any = self._channel.unary_unary(method, response_deserializer=response_type.FromString)
        name = f"{method.rpartition('/')[2]}({self._normalize(request)})"
        try:
            response = call(request.SerializeToString(), timeout=scaled(20), wait_for_ready=True)
        except grpc.RpcError as error:
            self.transcript.append(f"{name}: {error.code().name}, {error.details()}")
            return None
        if self._base_revision is None:
            self._base_revision = response.header.revision
        self.transcript.append(f"{name}: {self._normalize(response)}")
        return response

    def _normalize(self, message: Any) -> str:
        text = str(message)
        text = re.sub(r"(cluster_id|member_id|raft_term|lease|ID): \d+", r"\1: N", text)
        text = re.sub(r"/[0-9a-f]{6,16}\"", '/LEASE"', text)
        relative = lambda number: f"{number[1]}: +{int(number[2]) - (self._base_revision or 0)}"  # noqa: E731
        return re.sub(r"(revision|rev): (\d+)", relative, text)


def run_all_calls(client: RecordingClient) -> list[str]:
    lease = client.invoke(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID
    acquired = client.invoke(LOCK, pb.LockRequest(name=b"m", lease=lease), pb.LockResponse)
    client.invoke(LOCK, pb.LockRequest(name=b"m", lease=lease), pb.LockResponse)
    client.invoke(LOCK, pb.LockRequest(name=b"other"), pb.LockResponse)
    client.invoke(LOCK, pb.LockRequest(name=b"m", lease=77), pb.LockResponse)
    client.invoke(UNLOCK, pb.UnlockRequest(key=acquired.key), pb.UnlockResponse)
    client.invoke(UNLOCK, pb.UnlockRequest(key=acquired.key), pb.UnlockResponse)
    client.invoke(UNLOCK, pb.UnlockRequest(), pb.UnlockResponse)
    client.invoke(LEADER, pb.LeaderRequest(name=b"e"), pb.LeaderResponse)
    elected = client.invoke(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"1"), pb.CampaignResponse)
    client.invoke(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"1"), pb.CampaignResponse)
    client.invoke(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"2"), pb.CampaignResponse)
    client.invoke(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=77, value=b"2"), pb.CampaignResponse)
    client.invoke(LEADER, pb.LeaderRequest(name=b"e"), pb.LeaderResponse)
    client.invoke(PROCLAIM, pb.ProclaimRequest(leader=elected.leader, value=b"3"), pb.ProclaimResponse)
    client.invoke(PROCLAIM, pb.ProclaimRequest(value=b"3"), pb.ProclaimResponse)
    client.invoke(RESIGN, pb.ResignRequest(leader=elected.leader), pb.ResignResponse)
    client.invoke(RESIGN, pb.ResignRequest(leader=elected.leader), pb.ResignResponse)
    client.invoke(RESIGN, pb.ResignRequest(), pb.ResignResponse)
    client.invoke(PROCLAIM, pb.ProclaimRequest(leader=elected.leader, value=b"4"), pb.ProclaimResponse)
    return client.transcript


@pytest.mark.integration
@pytest.mark.processes
def test_lock_and_election_responses_match_etcd(etcd: EtcdApiCluster, quorate: EtcdApiCluster) -> None:
    assert run_all_calls(RecordingClient(quorate)) == run_all_calls(RecordingClient(etcd))


def succeeds_with_recreated_key(peer: EtcdApiCluster, method: str) -> bool:
    """Return whether a waiting call succeeds although its key was deleted and then created behind another waiter."""
    client, name = RecordingClient(peer), method.encode()
    lease = client.invoke(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID
    holder, key = client.invoke(LOCK, pb.LockRequest(name=name), pb.LockResponse).key, b"%b/%x" % (name, lease)
    request = (pb.LockRequest if method == LOCK else pb.CampaignRequest)(name=name, lease=lease)
    with grpc.insecure_channel(peer.endpoints[0]) as channel:
        stub: Any = channel.unary_unary(method)
        call = stub.future(request.SerializeToString(), timeout=scaled(20))
        read = pb.RangeRequest(key=key)
        eventually(lambda: client.invoke(lock_election.RANGE_PATH, read, pb.RangeResponse).count, "the call waits")
        client.invoke(UNLOCK, pb.UnlockRequest(key=key), pb.UnlockResponse)
        for each in name + b"/other", key:
            client.invoke("/etcdserverpb.KV/Put", pb.PutRequest(key=each, lease=lease), pb.PutResponse)
        client.invoke(UNLOCK, pb.UnlockRequest(key=holder), pb.UnlockResponse)
        return call.exception() is None


@pytest.mark.integration
@pytest.mark.processes
def test_only_etcd_grants_a_recreated_key_out_of_turn(etcd: EtcdApiCluster, quorate: EtcdApiCluster) -> None:
    for method in LOCK, CAMPAIGN:
        assert succeeds_with_recreated_key(etcd, method)
        assert not succeeds_with_recreated_key(quorate, method)
