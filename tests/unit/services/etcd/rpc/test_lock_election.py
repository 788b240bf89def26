"""Lock and Election: what waits, who is next, and the same answers as etcd's."""

from __future__ import annotations

import base64
import http.client
import json
import re
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import pytest

from quorate.services.etcd.rpc import lock_election
from quorate.services.etcd.rpc.local_client import InnerClient
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.e2e.cluster import eventually
from tests.support.etcd.frontend_cluster import Doors, serving
from tests.support.etcd.servers import Peer
from tests.support.gc_checks import alive, without_collector

LOCK, UNLOCK = "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"
CAMPAIGN, PROCLAIM = "/v3electionpb.Election/Campaign", "/v3electionpb.Election/Proclaim"
LEADER, OBSERVE, RESIGN = (f"/v3electionpb.Election/{name}" for name in ("Leader", "Observe", "Resign"))
GRANT, REVOKE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseRevoke"


@pytest.fixture
def doors() -> Iterator[Doors]:
    with serving(2) as doors:
        yield doors


def said(ask: Callable[[], Any]) -> tuple[str, str]:
    with pytest.raises(grpc.RpcError) as refusal:
        ask()
    return refusal.value.code().name, refusal.value.details() or ""


def grant(doors: Doors) -> int:
    return doors.ask(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID


def lock(doors: Doors, lease: int, node: int = 0) -> grpc.Future[pb.LockResponse]:
    return doors.begin(LOCK, pb.LockRequest(name=b"mutex", lease=lease), pb.LockResponse, node)


def keys(doors: Doors, prefix: bytes = b"mutex/") -> list[bytes]:
    """In the order in which they were made."""
    request = pb.RangeRequest(key=prefix, range_end=prefix + b"~", sort_target="CREATE", sort_order="ASCEND")
    answer = doors.pull(doors.cluster.nodes[0].store.range, request)
    return [kv.key for kv in pb.RangeResponse.FromString(answer.body).kvs]


def wait_in_line(doors: Doors, count: int) -> None:
    eventually(lambda: len(keys(doors)) == count, f"{count} are in the line")


def unlock(doors: Doors, key: bytes) -> None:
    doors.ask(UNLOCK, pb.UnlockRequest(key=key), pb.UnlockResponse)


def test_a_lock_goes_from_one_to_the_next_at_every_node(doors: Doors) -> None:
    first = lock(doors, grant(doors)).result()
    second = lock(doors, grant(doors), node=1)
    wait_in_line(doors, 2)
    third = lock(doors, grant(doors))
    wait_in_line(doors, 3)
    assert keys(doors)[0] == first.key and not second.done() and not third.done()
    unlock(doors, first.key)
    held = second.result()
    assert held.header.revision > first.header.revision and not third.done()
    unlock(doors, held.key)
    assert keys(doors) == [third.result().key]


def test_who_has_the_lock_gets_it_again_under_its_lease(doors: Doors) -> None:
    lease = grant(doors)
    assert lock(doors, lease).result().key == lock(doors, lease).result().key == b"mutex/%x" % lease


def test_who_goes_away_while_it_waits_leaves_its_place(doors: Doors) -> None:
    first = lock(doors, grant(doors)).result()
    second = lock(doors, grant(doors))
    wait_in_line(doors, 2)
    third = lock(doors, grant(doors))
    wait_in_line(doors, 3)
    second.cancel()
    wait_in_line(doors, 2)
    unlock(doors, first.key)
    assert keys(doors) == [third.result().key]


def test_calls_that_were_cancelled_or_failed_are_freed_at_once(doors: Doors) -> None:
    lock(doors, grant(doors)).result()
    with without_collector():
        second = lock(doors, grant(doors))
        wait_in_line(doors, 2)
        assert alive(InnerClient)
        second.cancel()
        assert "lease not found" in said(lock(doors, 77).result)[1]
        eventually(lambda: not alive(InnerClient), "the calls are freed")


def test_the_end_of_a_lease_gives_the_lock_to_the_next_and_fails_who_waits_under_it(doors: Doors) -> None:
    leases = [grant(doors) for _ in range(3)]
    lock(doors, leases[0]).result()
    second = lock(doors, leases[1])
    wait_in_line(doors, 2)
    third = lock(doors, leases[2])
    wait_in_line(doors, 3)
    for lease in (leases[1], leases[0]):
        doors.ask(REVOKE, pb.LeaseRevokeRequest(ID=lease), pb.LeaseRevokeResponse)
    assert third.result().key == b"mutex/%x" % leases[2]
    assert said(second.result) == ("UNKNOWN", lock_election.SESSION_EXPIRED)


def campaign(doors: Doors, value: bytes) -> grpc.Future[pb.CampaignResponse]:
    request = pb.CampaignRequest(name=b"chair", lease=grant(doors), value=value)
    return doors.begin(CAMPAIGN, request, pb.CampaignResponse)


def observe(doors: Doors) -> Iterator[pb.LeaderResponse]:
    listen: Any = doors.channel(1).unary_stream(OBSERVE, response_deserializer=pb.LeaderResponse.FromString)
    answers: Iterator[pb.LeaderResponse] = listen(pb.LeaderRequest(name=b"chair").SerializeToString(), timeout=20)
    return answers


def test_an_observer_hears_every_leader_and_all_that_it_says(doors: Doors) -> None:
    heard = observe(doors)  # There is no leader yet.
    first = campaign(doors, b"one").result().leader
    assert next(heard).kv.value == b"one"
    second = campaign(doors, b"two")
    for value in (b"uno", b"un"):
        doors.ask(PROCLAIM, pb.ProclaimRequest(leader=first, value=value), pb.ProclaimResponse)
    assert [next(heard).kv.value, next(heard).kv.value] == [b"uno", b"un"]
    assert not second.done()
    doors.ask(RESIGN, pb.ResignRequest(leader=first), pb.ResignResponse)
    assert next(heard).kv.key == second.result().leader.key
    assert (
        said(lambda: doors.ask(PROCLAIM, pb.ProclaimRequest(leader=first), pb.ProclaimResponse))[1]
        == "election: not leader"
    )


def post(doors: Doors, path: str, **fields: object) -> http.client.HTTPConnection:
    """By the JSON gateway."""
    connection = http.client.HTTPConnection("127.0.0.1", doors.cluster.nodes[0].door.port, timeout=20)
    connection.request("POST", f"/v3/lock/{path}", json.dumps(fields))
    return connection


def test_a_lock_by_json_is_one_answer_and_given_up_with_the_connection(doors: Doors) -> None:
    name = base64.b64encode(b"mutex").decode()
    answer = json.load(post(doors, "lock", name=name).getresponse())
    assert base64.b64decode(answer["key"]) == keys(doors)[0]
    waiting = post(doors, "lock", name=name)
    wait_in_line(doors, 2)
    waiting.close()
    wait_in_line(doors, 1)
    assert json.load(post(doors, "unlock", key=answer["key"]).getresponse()).keys() == {"header"}


# --- beside a real etcd ---------------------------------------------------------------------------


class Caller:
    """Makes calls and notes what came of them, apart from ids."""

    def __init__(self, peer: Peer) -> None:
        self._channel = grpc.insecure_channel(peer.endpoints[0])
        self._base: int | None = None
        self.noted: list[str] = []

    def ask(self, method: str, request: Any, kind: Any) -> Any:
        call: Any = self._channel.unary_unary(method, response_deserializer=kind.FromString)
        name = f"{method.rpartition('/')[2]}({self._meaning(request)})"
        try:
            answer = call(request.SerializeToString(), timeout=20, wait_for_ready=True)
        except grpc.RpcError as error:
            self.noted.append(f"{name}: {error.code().name}, {error.details()}")
            return None
        if self._base is None:
            self._base = answer.header.revision
        self.noted.append(f"{name}: {self._meaning(answer)}")
        return answer

    def _meaning(self, message: Any) -> str:
        text = str(message)
        text = re.sub(r"(cluster_id|member_id|raft_term|lease|ID): \d+", r"\1: N", text)
        text = re.sub(r"/[0-9a-f]{6,16}\"", '/LEASE"', text)
        relative = lambda number: f"{number[1]}: +{int(number[2]) - (self._base or 0)}"  # noqa: E731
        return re.sub(r"(revision|rev): (\d+)", relative, text)


def calls_of_every_kind(caller: Caller) -> list[str]:
    lease = caller.ask(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID
    held = caller.ask(LOCK, pb.LockRequest(name=b"m", lease=lease), pb.LockResponse)
    caller.ask(LOCK, pb.LockRequest(name=b"m", lease=lease), pb.LockResponse)
    caller.ask(LOCK, pb.LockRequest(name=b"other"), pb.LockResponse)
    caller.ask(LOCK, pb.LockRequest(name=b"m", lease=77), pb.LockResponse)
    caller.ask(UNLOCK, pb.UnlockRequest(key=held.key), pb.UnlockResponse)
    caller.ask(UNLOCK, pb.UnlockRequest(key=held.key), pb.UnlockResponse)
    caller.ask(UNLOCK, pb.UnlockRequest(), pb.UnlockResponse)
    caller.ask(LEADER, pb.LeaderRequest(name=b"e"), pb.LeaderResponse)
    won = caller.ask(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"1"), pb.CampaignResponse)
    caller.ask(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"1"), pb.CampaignResponse)
    caller.ask(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=lease, value=b"2"), pb.CampaignResponse)
    caller.ask(CAMPAIGN, pb.CampaignRequest(name=b"e", lease=77, value=b"2"), pb.CampaignResponse)
    caller.ask(LEADER, pb.LeaderRequest(name=b"e"), pb.LeaderResponse)
    caller.ask(PROCLAIM, pb.ProclaimRequest(leader=won.leader, value=b"3"), pb.ProclaimResponse)
    caller.ask(PROCLAIM, pb.ProclaimRequest(value=b"3"), pb.ProclaimResponse)
    caller.ask(RESIGN, pb.ResignRequest(leader=won.leader), pb.ResignResponse)
    caller.ask(RESIGN, pb.ResignRequest(leader=won.leader), pb.ResignResponse)
    caller.ask(RESIGN, pb.ResignRequest(), pb.ResignResponse)
    caller.ask(PROCLAIM, pb.ProclaimRequest(leader=won.leader, value=b"4"), pb.ProclaimResponse)
    return caller.noted


@pytest.mark.processes
def test_every_answer_is_etcds(etcd: Peer, quorate: Peer) -> None:
    assert calls_of_every_kind(Caller(quorate)) == calls_of_every_kind(Caller(etcd))
