"""However many leases there are, are kept alive or end at once, a turn of the loop does a part of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from quorate.consensus.api.replica import Leadership, Role
from quorate.net.grpc.api import StreamHandler
from quorate.net.grpc.status import Code
from quorate.security.principal import Principal, Proof
from quorate.services.common import expiry_queue, keepalive_batches
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.lease import LeaseKeeper, keepalive, lessor
from quorate.services.etcd.lease.lessor import LeaseList
from quorate.services.etcd.lease.time_to_live import Question
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_fakes import Stage
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import callers_of

LEASES = 100


class Bench:
    """The leases of one door, to be used within a loop."""

    def __init__(self, leads: bool = True) -> None:
        self.store = Store()
        self.stage = Stage()
        self.notes: list[bytes] = []
        self.stage.tell = lambda node, note: self.notes.append(note)  # type: ignore[method-assign]
        self.stage.quorum_contact_ms = lambda: self.stage.time_ms  # type: ignore[method-assign]
        if not leads:
            self.stage.leadership = Leadership(Role.FOLLOWER, 1, 1, False)
        header = HeaderWriter(1, 2)
        self.keeper = LeaseKeeper(
            self.store,
            self.stage,
            self.stage.submissions,
            self.stage.reads,
            header,
            callers_of(self.store),
            100,
            5_000,
        )
        self.store.apply([commands.grant(lease, 60) for lease in range(1, LEASES + 1)], 0)
        self.keeper.applied()
        self.keeper.leadership_changed(self.stage.leadership)
        for done in self.stage.barriers:
            done(True)

    def keep_alive(self, *leases: int) -> tuple[RecordedCall, StreamHandler]:
        call = RecordedCall()
        call.handler = stream = self.keeper.open_keep_alive(call)
        for lease in leases:
            stream.message(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        return call, stream


class CountingList(LeaseList):
    made = 0

    def __init__(self, store: Store) -> None:
        CountingList.made += 1
        super().__init__(store)


def test_the_list_of_leases_is_written_in_pieces_and_once_for_all_who_ask(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "PIECE", 10)
    monkeypatch.setattr(lessor, "LeaseList", CountingList)

    async def run() -> None:
        bench = Bench()
        readings = [bench.keeper.list_leases(RecordedCall()) for _ in range(3)]
        assert CountingList.made == 0
        assert readings[0].step(50) == 50
        costs = 0
        while readings[1].result is None:
            costs += readings[1].step(10)
        assert costs <= 61, "half of it was there"
        assert CountingList.made == 1
        bodies = [reading.finish().body for reading in readings]
        assert len(set(bodies)) == 1
        assert [status.ID for status in pb.LeaseLeasesResponse.FromString(bodies[0]).leases] == [*range(1, LEASES + 1)]
        bench.store.apply([commands.revoke(1)], 0)
        bench.keeper.applied()
        changed = pb.LeaseLeasesResponse.FromString(bench.keeper.list_leases(RecordedCall()).finish().body)
        assert len(changed.leases) == LEASES - 1

    asyncio.run(run())


def test_answers_about_very_many_leases_or_keys_are_known_to_be_long() -> None:
    """Each holds a copy of what it lists: `long_reads` has few of them under way."""

    async def run() -> None:
        bench = Bench()
        puts = [pb.PutRequest(key=b"%d" % number, lease=1).SerializeToString() for number in range(50)]
        bench.store.apply([commands.PUT + put for put in puts], 0)
        assert bench.keeper.list_leases(RecordedCall()).expected_cost == LEASES
        costs = []
        for keys in (False, True):
            question = Question(RecordedCall(), pb.LeaseTimeToLiveRequest(ID=1, keys=keys), 0)
            costs.append(bench.keeper._remaining._result((question, 0)).expected_cost)
        assert costs == [0, 50]

    asyncio.run(run())


async def turns(count: int, measure: Callable[[], int]) -> list[int]:
    """What each turn of the loop added."""
    before, added = measure(), []
    for _ in range(count):
        await asyncio.sleep(0)
        after = measure()
        added.append(after - before)
        before = after
    return added


def test_a_new_leader_begins_the_time_of_so_many_leases_in_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "STARTED_AT_ONCE", 10)

    async def run() -> None:
        bench = Bench()
        call, _ = bench.keep_alive(1)
        await asyncio.sleep(0)
        assert bench.keeper.count() == 0
        bench.store.apply([commands.revoke(LEASES), commands.grant(7_000, 60)], 0)
        bench.keeper.applied()
        await turns(20, lambda: 0)
        assert bench.keeper.count() == LEASES
        bench.keeper.tick(bench.stage.time_ms)
        assert len(call.sent) == 1, "none was confirmed before"

    asyncio.run(run())


def test_expiries_are_proposed_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "EXPIRIES_PER_TICK", 10)
    monkeypatch.setattr(expiry_queue, "MAX_LOOKS", 15)

    async def run() -> None:
        bench = Bench()
        bench.keeper.expire(range(1, LEASES + 1))
        call, _ = bench.keep_alive(LEASES - 1)
        for _ in range(20):
            bench.stage.time_ms += 50
            bench.keeper.tick(bench.stage.time_ms)
        proposed = [command for batch, _ in bench.stage.submitted for command in batch]
        assert max(len(batch) for batch, _ in bench.stage.submitted) == 10
        # Its client was heard before the clock came to it.
        assert len(call.sent) == 1
        assert len(set(proposed)) == len(proposed) == LEASES - 1

    asyncio.run(run())


def test_so_many_keep_alives_are_answered_in_a_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "ANSWERS_AT_ONCE", 10)

    async def run() -> None:
        bench = Bench()
        calls = [bench.keep_alive(*range(1, 26))[0] for _ in range(3)]
        sent = await turns(40, lambda: sum(len(call.sent) for call in calls))
        assert max(sent) <= 10
        for call in calls:
            assert [answer.ID for answer in call.take(pb.LeaseKeepAliveResponse)] == [*range(1, 26)]

    asyncio.run(run())


def test_one_stream_can_renew_all_leases_in_one_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "MAX_UNANSWERED", 10)

    async def run() -> None:
        call, _ = Bench(leads=False).keep_alive(*range(1, LEASES + 1))
        assert call.failure is None

    asyncio.run(run())


def test_a_node_holds_so_many_unanswered_keep_alives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "MAX_UNANSWERED_OF_ALL", 10)

    async def run() -> None:
        bench = Bench(leads=False)
        first, stream = bench.keep_alive(*range(1, LEASES + 1), *range(1, 9))
        second, _ = bench.keep_alive(1, 2, 3)
        assert first.failure is None
        assert second.failure == (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        stream.closed()
        third, _ = bench.keep_alive(*range(1, 11))
        assert third.failure is None

    asyncio.run(run())


def test_a_follower_asks_once_in_a_round_trip_and_again_where_a_note_is_lost() -> None:
    async def run() -> None:
        bench = Bench(leads=False)
        calls = []
        for lease in range(1, 11):
            calls.append(bench.keep_alive(lease)[0])
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert [keepalive_batches.decode(note) for note in bench.notes] == [(1, (1,))]
        bench.keeper.told(1, keepalive_batches.encode_confirmed(1, []))
        await asyncio.sleep(0)
        assert keepalive_batches.decode(bench.notes[-1]) == (2, tuple(range(2, 11)))
        # That one is lost.
        bench.keeper.tick(bench.stage.time_ms + 50)
        assert keepalive_batches.decode(bench.notes[-1]) == (3, tuple(range(2, 11)))
        bench.keeper.told(1, keepalive_batches.encode_confirmed(3, []))
        assert [len(call.sent) for call in calls] == [1] * 10
        assert len(bench.notes) == 3

    asyncio.run(run())


def test_keep_alive_permission_is_checked_again_when_a_lagging_node_learns_of_the_lease() -> None:
    async def run() -> None:
        bench = Bench(leads=False)
        store = bench.store
        for which, request in [
            (auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
            (auth_store.ADD_USER, pb.AuthUserAddRequest(name="ann", hashedPassword="cm9vdA==")),
            (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
            (auth_store.ENABLE, pb.AuthEnableRequest()),
        ]:
            assert store.accounts.apply(which + request.SerializeToString()) is None
        call = RecordedCall()
        call.principal = Principal("ann", Proof.CERTIFICATE)
        call.handler = stream = bench.keeper.open_keep_alive(call)
        stream.message(pb.LeaseKeepAliveRequest(ID=777).SerializeToString())
        assert not call.is_over

        as_root = commands.as_user("root", store.accounts.revision)
        put = commands.PUT + pb.PutRequest(key=b"secret", lease=777).SerializeToString()
        store.apply([as_root + commands.grant(777, 60), as_root + put], 0)
        bench.stage.barriers.pop()(True)
        await asyncio.sleep(0)
        assert call.failure == EtcdError.PERMISSION_DENIED.value
        assert not bench.notes

    asyncio.run(run())
