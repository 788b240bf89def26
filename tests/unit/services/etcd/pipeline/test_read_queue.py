"""How reads of the door wait for their barrier and are answered, one turn of the loop at a time."""

from __future__ import annotations

from functools import partial

import pytest
from google.protobuf.message import Message

from quorate.consensus.api.replica import Leadership, Role
from quorate.runtime.steps import Steps
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.pipeline.read_queue import (
    ANSWERS_COST,
    CLIENT_TIMEOUT_MS,
    MAX_WAITING_BYTES,
    VERSIONS_PER_MS,
)
from quorate.services.etcd.pipeline.read_scheduler import HELD_BYTES, NEW_COST, OF_A_CONNECTION, TAKE_TURNS, TURN_COST
from quorate.services.etcd.store import auth_store
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.result import Result
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_fakes import TIMEOUT_MS, Client, Stage
from tests.support.etcd.store_helpers import put


def test_one_barrier_for_all_reads_of_a_turn() -> None:
    stage = Stage()
    clients = [stage.read_short() for _ in range(5)]
    stage.turn()
    [done] = stage.barriers
    assert [client.told for client in clients] == [[]] * 5
    done(True)
    assert [client.told for client in clients] == [["revision 7"]] * 5


def test_a_read_that_came_after_the_barrier_was_asked_for_gets_the_next_one() -> None:
    stage = Stage()
    early = stage.read_short()
    stage.turn()
    late = stage.read_short()
    stage.barriers[0](True)
    assert (early.told, late.told) == (["revision 7"], [])
    stage.turn()
    stage.barriers[1](True)
    assert late.told == ["revision 7"]


def test_a_failed_barrier_is_asked_for_again_when_there_is_a_leader() -> None:
    stage = Stage()
    client = stage.read_short()
    stage.turn()
    stage.leadership = Leadership(Role.FOLLOWER, None, 2)
    stage.barriers[0](False)
    stage.tick(50)
    assert len(stage.barriers) == 1
    stage.leadership = Leadership(Role.FOLLOWER, 1, 3)
    stage.reads.retry()
    assert client.told == []
    stage.barriers[1](True)
    assert client.told == ["revision 7"]


def test_a_barrier_that_failed_under_a_leader_is_asked_for_again_with_the_next_tick() -> None:
    stage = Stage()
    client = stage.read_short()
    stage.turn()
    stage.barriers[0](False)
    assert len(stage.barriers) == 1
    stage.tick(50)
    stage.barriers[1](True)
    assert client.told == ["revision 7"]


@pytest.mark.parametrize("failed", [True, False])
def test_a_read_waits_only_so_long(failed: bool) -> None:
    """For a leader, or for a barrier that nobody answers."""
    stage = Stage()
    client = stage.read_short()
    stage.turn()
    if failed:
        stage.leadership = Leadership(Role.FOLLOWER, None, 2)
        stage.barriers[0](False)
    stage.tick(TIMEOUT_MS - 1)
    assert client.told == []
    stage.tick(1)
    assert client.told == ["etcdserver: request timed out"]
    assert stage.reads.outstanding() == 0
    if not failed:
        stage.barriers[0](True)
        assert client.told == ["etcdserver: request timed out"]


def test_many_bytes_are_read_in_several_turns() -> None:
    stage = Stage()
    clients = [stage.read_short(answer_bytes=(ANSWERS_COST // 2) << 10) for _ in range(5)]
    stage.turn()
    stage.barriers[0](True)
    answered = [sum(bool(client.told) for client in clients)]
    while stage.turns:
        stage.turn()
        answered.append(sum(bool(client.told) for client in clients))
    assert answered == [2, 4, 5]
    assert stage.reads.outstanding() == 0


def test_connections_take_turns() -> None:
    """Who asks for much waits for its own, and others do not."""
    stage = Stage()
    greedy = [stage.read_short(answer_bytes=ANSWERS_COST << 10) for _ in range(8)]
    for client in greedy:
        client.peer = "one connection"
    other = stage.read_short()
    stage.turn()
    stage.barriers[0](True)
    while not other.told:
        stage.turn()
    assert sum(bool(client.told) for client in greedy) == 3
    stage.tick(TIMEOUT_MS)
    assert stage.reads.outstanding() == 0 and greedy[-1].told == ["etcdserver: request timed out"]


def test_reads_whose_client_is_gone_are_not_read() -> None:
    stage = Stage()
    client = stage.read_short()
    stage.turn()
    client.is_over = True
    stage.barriers[0](True)
    assert stage.reads.count == 0


def test_what_waits_to_be_read_is_bounded() -> None:
    stage = Stage()
    large = MAX_WAITING_BYTES // 4
    clients = [stage.read_short(size_bytes=large) for _ in range(6)]
    assert [client.told for client in clients[:4]] == [[]] * 4
    assert clients[5].told == [EtcdError.TOO_MANY_REQUESTS.message]
    stage.turn()
    stage.barriers[0](True)
    assert stage.read_short(size_bytes=large).told == []


def test_reads_of_a_client_that_does_not_read_wait_until_it_does() -> None:
    stage = Stage()
    slow, other = stage.read_short(), stage.read_short()
    slow.reads = False
    stage.turn()
    stage.barriers[0](True)
    assert (slow.told, other.told) == ([], ["revision 7"])
    stage.tick(50)
    stage.turn()
    assert slow.told == []
    assert slow.resume is not None
    slow.reads = True
    slow.resume(slow)
    stage.turn()
    assert slow.told == ["revision 7"]
    assert stage.reads.outstanding() == 0


def test_a_read_waits_only_so_long_for_its_client_to_read() -> None:
    stage = Stage()
    slow, gone = stage.read_short(), stage.read_short()
    slow.reads = gone.reads = False
    stage.turn()
    stage.barriers[0](True)
    stage.tick(CLIENT_TIMEOUT_MS - 1)
    assert slow.told == []
    gone.is_over = True
    stage.tick(1)
    assert slow.told == ["etcdserver: request timed out"]
    assert stage.reads.outstanding() == 0
    assert stage.reads._waiting_bytes == 0


def test_clients_that_do_not_read_leave_room_for_others() -> None:
    stage = Stage()
    large = MAX_WAITING_BYTES // 5
    clients = [stage.read_short(size_bytes=large) for _ in range(5)]
    for client in clients:
        client.reads = False
    stage.turn()
    stage.barriers[0](True)
    assert [client.told for client in clients] == [[EtcdError.TOO_MANY_REQUESTS.message]] * 3 + [[]] * 2
    other = stage.read_short(size_bytes=large)
    stage.turn()
    stage.barriers[1](True)
    assert other.told == ["revision 7"]


def test_long_reads_of_one_connection_leave_room_for_others() -> None:
    stage = Stage()
    clients = [stage.read_long(TURN_COST, size_bytes=MAX_WAITING_BYTES // 12) for _ in range(12)]
    for client in clients:
        client.peer = "one connection"
    stage.turn()
    stage.barriers[0](True)
    refused = sum(client.told == [EtcdError.TOO_MANY_REQUESTS.message] for client in clients)
    assert 6 <= refused <= 12 - OF_A_CONNECTION
    assert stage.read_short(size_bytes=MAX_WAITING_BYTES // 4).told == []


# --- long reads -------------------------------------------------------------------------------


def test_a_long_read_takes_several_turns_and_others_are_answered_meanwhile() -> None:
    stage = Stage()
    long = stage.read_long(3 * TURN_COST)
    stage.turn()
    stage.barriers[0](True)
    turns = 0
    while not long.told:
        assert stage.turns, "the next piece is due"
        small = stage.read_short()
        stage.turn()
        turns += 1
        stage.barriers[turns](True)
        assert small.told == ["revision 7"]
    assert turns >= 3
    assert stage.reads.outstanding() == 0
    assert stage.reads._waiting_bytes == 0


def test_a_long_read_that_needs_no_barrier_takes_several_turns() -> None:
    stage = Stage()
    long = stage.read_long(3 * TURN_COST, serializable=True)
    turns = 0
    while not long.told:
        stage.turn()
        turns += 1
    assert turns >= 3
    assert not stage.barriers


def test_a_range_of_many_keys_takes_several_turns() -> None:
    stage = Stage()
    client = stage.read_range(3_000)
    stage.turn()
    stage.barriers[0](True)
    assert not client.told and stage.turns
    while stage.turns:
        stage.turn()
    assert client.told == ["revision 3001"]


def test_who_wants_little_does_not_wait_for_who_wants_much() -> None:
    """However many of them there are; and those at the front end before the others have cost more than a start."""
    stage = Stage()
    greedy = [stage.read_long(10 * NEW_COST, serializable=True) for _ in range(3 * TAKE_TURNS)]
    for _ in range(3 * TAKE_TURNS * NEW_COST // TURN_COST * 3):
        stage.turn()
    assert not any(client.told for client in greedy)
    latest = [stage.read_long(10 * NEW_COST, serializable=True) for _ in range(10)]
    for _ in range(100):
        stage.turn()
    modest = stage.read_long(2 * TURN_COST, serializable=True)
    for _ in range(5):
        stage.turn()
    assert modest.told == ["revision 7"]
    while sum(bool(client.told) for client in greedy) < TAKE_TURNS:
        stage.turn()
    assert not any(client.told for client in latest)


def test_while_much_is_half_made_no_new_answer_is_begun() -> None:
    stage = Stage()
    costs = [10 * NEW_COST] * 10
    clients = [stage.read_long(cost, serializable=True, held_bytes=HELD_BYTES // 4) for cost in costs]
    most = 0
    while stage.turns:
        stage.turn()
        most = max(most, stage.held_bytes())
    assert all(client.told for client in clients)
    assert HELD_BYTES < most <= HELD_BYTES * 1.5


def test_a_long_read_whose_client_does_not_read_is_not_begun() -> None:
    stage = Stage()
    slow = stage.read_long(TURN_COST)
    other = stage.read_long(TURN_COST)
    slow.reads = False
    stage.turn()
    stage.barriers[0](True)
    while stage.turns:
        stage.turn()
    assert (slow.told, bool(other.told)) == ([], True)
    slow.reads = True
    assert slow.resume is not None
    slow.resume(slow)
    while stage.turns:
        stage.turn()
    assert slow.told


def test_who_loses_a_right_while_a_read_waits_for_its_client_reads_nothing() -> None:
    stage = Stage()

    def change(which: bytes, request: Message) -> None:
        assert stage.accounts.apply(which + request.SerializeToString()) is None

    for name in ("root", "ann"):
        change(auth_store.ADD_USER, pb.AuthUserAddRequest(name=name, hashedPassword="cm9vdA=="))
        change(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role="root"))
    change(auth_store.ENABLE, pb.AuthEnableRequest())
    first, short, gone = (stage.read_long(cost, serializable=True, who="ann") for cost in (2 * TURN_COST, 100, 100))
    short.reads = gone.reads = False
    while stage.turns:
        stage.turn()
    assert (bool(first.told), short.told, gone.told) == (True, [], [])
    gone.is_over = True
    change(auth_store.REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name="ann", role="root"))
    short.reads = True
    assert short.resume is not None
    short.resume(short)
    while stage.turns:
        stage.turn()
    assert short.told == [EtcdError.PERMISSION_DENIED.message]
    stage.tick(0)
    assert not (stage.reads.outstanding() or stage.reads._begun)


def test_few_long_reads_of_a_connection_are_under_way() -> None:
    stage = Stage()
    begun: list[int] = []

    def steps(number: int, parts: Parts) -> Steps[Result]:
        begun.append(number)
        yield from [PIECE] * 20
        return Result(7, b"")

    clients = [Client() for _ in range(3 * OF_A_CONNECTION)]
    for number, client in enumerate(clients):
        client.peer = "one connection"
        reading = Reading(partial(steps, number))
        stage.reads.complete(client, reading)
    while stage.reads.outstanding():
        stage.reads.submit()
        assert len(set(begun)) - sum(bool(client.told) for client in clients) <= OF_A_CONNECTION
    assert all(client.told for client in clients)


def test_a_long_read_whose_client_is_gone_is_given_up() -> None:
    stage = Stage()
    gone, late = stage.read_long(5 * TURN_COST), stage.read_long(5 * TURN_COST)
    stage.turn()
    stage.barriers[0](True)
    stage.turn()
    gone.is_over = True
    stage.tick(0)
    stage.turn()
    assert stage.reads.outstanding() == 1
    stage.tick(TIMEOUT_MS)
    assert late.told == ["etcdserver: request timed out"]
    stage.turn()
    assert not stage.turns
    assert stage.reads.outstanding() == 0
    assert stage.reads._waiting_bytes == 0


def test_the_timeout_of_a_long_read_grows_with_the_store() -> None:
    stage = Stage()
    for number in range(10 * VERSIONS_PER_MS):
        put(stage.store, b"%d" % number, b"")
    client = stage.read_long(5 * TURN_COST, serializable=True)
    stage.tick(TIMEOUT_MS + 9)
    assert client.told == []
    stage.tick(1)
    assert client.told == [EtcdError.TIMEOUT.message]


def test_a_node_that_stops_says_so_to_all_that_are_yet_to_be_answered() -> None:
    stage = Stage()
    unread, long = stage.read_short(), stage.read_long(5 * TURN_COST)
    unread.reads = False
    stage.turn()
    stage.barriers[0](True)
    stage.turn()
    stage.reads.stop()
    assert (unread.told, long.told) == ([EtcdError.STOPPED.message],) * 2


def test_a_node_that_stops_says_so() -> None:
    stage = Stage()
    asked = stage.read_short()
    stage.turn()
    new = stage.read_short()
    stage.reads.stop()
    assert (asked.told, new.told) == ([EtcdError.STOPPED.message],) * 2


def test_queued_anonymous_read_fails_if_authentication_is_enabled_before_it_runs() -> None:
    stage = Stage()
    client = stage.read_long(3 * TURN_COST, serializable=True)
    for which, request in [
        (auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
        (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (auth_store.ENABLE, pb.AuthEnableRequest()),
    ]:
        assert stage.accounts.apply(which + request.SerializeToString()) is None
    while stage.turns:
        stage.turn()
    assert client.told == [EtcdError.AUTH_REVISION_OLD.message]
