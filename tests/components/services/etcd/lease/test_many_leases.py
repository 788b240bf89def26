"""Tests that listing, renewing and expiring many leases takes bounded work per event loop iteration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.common.security.principal import AuthMethod, Principal
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.grpc.api import StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.common import expiry, expiry_queue, keepalive_batches
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.lease import Lessor, keepalive, lessor
from quorate.services.etcd.lease.lessor import LeaseListEncoder
from quorate.services.etcd.lease.time_to_live import TtlQuery
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.frontend_fakes import PipelineHarness
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import make_authenticator

LEASE_COUNT = 100


class LessorHarness:
    """The `Lessor` of one frontend with a fake pipeline. It needs a running event loop."""

    def __init__(self, is_leader: bool = True) -> None:
        self.store = EtcdStore()
        self.pipeline = PipelineHarness()
        self.peer_messages: list[bytes] = []
        self.pipeline.send_message = lambda node, message: self.peer_messages.append(message)  # type: ignore[method-assign]
        self.pipeline.quorum_contact_ms = lambda: self.pipeline.time_ms  # type: ignore[method-assign]
        if not is_leader:
            self.pipeline.leadership = Leadership(Role.FOLLOWER, 1, 1, False)
        header = HeaderWriter(1, 2)
        self.lessor = Lessor(
            self.store,
            self.pipeline,
            self.pipeline.writes,
            self.pipeline.reads,
            header,
            make_authenticator(self.store),
            100,
            5_000,
            Scheduler(),
        )
        self.store.apply([commands.grant(lease, 60) for lease in range(1, LEASE_COUNT + 1)], 0)
        self.lessor.on_applied()
        self.lessor.expiry.on_leadership_change(self.pipeline.leadership)
        for done in self.pipeline.read_index_callbacks:
            done(True)

    def keep_alive(self, *leases: int) -> tuple[RecordedCall, StreamHandler]:
        call = RecordedCall()
        call.handler = stream = self.lessor.open_keep_alive(call)
        for lease in leases:
            stream.on_message(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())
        return call, stream


class CountingEncoder(LeaseListEncoder):
    """A `LeaseListEncoder` that counts its instances."""

    instance_count = 0

    def __init__(self, store: EtcdStore) -> None:
        CountingEncoder.instance_count += 1
        super().__init__(store)


def test_lease_list_is_encoded_incrementally_and_shared_by_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "TURN_WORK", 10)
    monkeypatch.setattr(lessor, "LeaseListEncoder", CountingEncoder)

    async def run() -> None:
        harness = LessorHarness()
        reads = [harness.lessor._read_lease_list(RecordedCall()) for _ in range(3)]
        assert CountingEncoder.instance_count == 0
        assert reads[0].step(50) == 50
        costs = 0
        while reads[1].result is None:
            costs += reads[1].step(10)
        assert costs <= 61, "the first read has already encoded half of the list"
        assert CountingEncoder.instance_count == 1
        bodies = [read.finish().body for read in reads]
        assert len(set(bodies)) == 1
        assert [status.ID for status in pb.LeaseLeasesResponse.FromString(bodies[0]).leases] == [
            *range(1, LEASE_COUNT + 1)
        ]
        harness.store.apply([commands.revoke(1)], 0)
        harness.lessor.on_applied()
        changed = pb.LeaseLeasesResponse.FromString(harness.lessor._read_lease_list(RecordedCall()).finish().body)
        assert len(changed.leases) == LEASE_COUNT - 1

    asyncio.run(run())


def test_expected_read_cost_reflects_number_of_leases_or_keys() -> None:
    """Each such read holds a copy of the items that it lists, so the read scheduler runs only a few at a time."""

    async def run() -> None:
        harness = LessorHarness()
        puts = [pb.PutRequest(key=b"%d" % number, lease=1).SerializeToString() for number in range(50)]
        harness.store.apply([commands.PUT + put for put in puts], 0)
        assert harness.lessor._read_lease_list(RecordedCall()).expected_cost == LEASE_COUNT
        costs = []
        for keys in (False, True):
            query = TtlQuery(RecordedCall(), pb.LeaseTimeToLiveRequest(ID=1, keys=keys), 0)
            costs.append(harness.lessor._ttl_handler._start_read((query, 0)).expected_cost)
        assert costs == [0, 50]

    asyncio.run(run())


async def growth_per_iteration(count: int, measure: Callable[[], int]) -> list[int]:
    """Run `count` event loop iterations and return how much `measure()` grew in each."""
    before, added = measure(), []
    for _ in range(count):
        await asyncio.sleep(0)
        after = measure()
        added.append(after - before)
        before = after
    return added


def test_new_leader_initializes_lease_deadlines_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "TURN_WORK", 10)

    async def run() -> None:
        harness = LessorHarness()
        call, _ = harness.keep_alive(1)
        harness.lessor.tick(harness.pipeline.time_ms)
        assert (harness.lessor.expiry.tracked_count(), call.sent) == (0, [])
        harness.store.apply([commands.revoke(LEASE_COUNT), commands.grant(7_000, 60)], 0)
        harness.lessor.on_applied()
        await growth_per_iteration(20, lambda: 0)
        assert harness.lessor.expiry.tracked_count() == LEASE_COUNT
        harness.lessor.tick(harness.pipeline.time_ms)
        assert len(call.sent) == 1, "the keep-alive is confirmed once the deadlines are initialized"

    asyncio.run(run())


def test_expiries_are_proposed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lessor, "MAX_EXPIRIES_PER_TICK", 10)
    monkeypatch.setattr(expiry_queue, "MAX_POPS_PER_CALL", 15)

    async def run() -> None:
        harness = LessorHarness()
        harness.lessor.expiry.expire(range(1, LEASE_COUNT + 1))
        call, _ = harness.keep_alive(LEASE_COUNT - 1)
        for _ in range(20):
            harness.pipeline.time_ms += 50
            harness.lessor.tick(harness.pipeline.time_ms)
        proposed = [command for batch, _ in harness.pipeline.submitted for command in batch]
        assert max(len(batch) for batch, _ in harness.pipeline.submitted) == 10
        # The keep-alive arrived before the expiry check reached that lease.
        assert len(call.sent) == 1
        assert len(set(proposed)) == len(proposed) == LEASE_COUNT - 1

    asyncio.run(run())


def test_keep_alive_responses_per_iteration_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "STEP_ITEMS", 10)

    async def run() -> None:
        harness = LessorHarness()
        calls = [harness.keep_alive(*range(1, 26))[0] for _ in range(3)]
        sent = await growth_per_iteration(40, lambda: sum(len(call.sent) for call in calls))
        assert max(sent) <= 10
        for call in calls:
            assert [response.ID for response in call.take(pb.LeaseKeepAliveResponse)] == [*range(1, 26)]

    asyncio.run(run())


def test_one_stream_can_renew_all_leases_in_one_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "MAX_PENDING_PER_STREAM", 10)

    async def run() -> None:
        call, _ = LessorHarness(is_leader=False).keep_alive(*range(1, LEASE_COUNT + 1))
        assert call.failure is None

    asyncio.run(run())


def test_pending_keep_alives_per_node_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keepalive, "MAX_PENDING_PER_NODE", 10)

    async def run() -> None:
        harness = LessorHarness(is_leader=False)
        first, stream = harness.keep_alive(*range(1, LEASE_COUNT + 1), *range(1, 9))
        second, _ = harness.keep_alive(1, 2, 3)
        assert first.failure is None
        assert second.failure == (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        stream.on_close()
        third, _ = harness.keep_alive(*range(1, 11))
        assert third.failure is None

    asyncio.run(run())


def test_follower_sends_one_batch_per_round_trip_and_resends_on_loss() -> None:
    async def run() -> None:
        harness = LessorHarness(is_leader=False)
        calls = []
        for lease in range(1, 11):
            calls.append(harness.keep_alive(lease)[0])
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        assert [keepalive_batches.decode(message) for message in harness.peer_messages] == [(1, (1,))]
        harness.lessor.on_message(1, keepalive_batches.encode_confirmation(1, []))
        await asyncio.sleep(0)
        assert keepalive_batches.decode(harness.peer_messages[-1]) == (2, tuple(range(2, 11)))
        # That batch is lost, so the next tick resends it.
        harness.lessor.tick(harness.pipeline.time_ms + 50)
        assert keepalive_batches.decode(harness.peer_messages[-1]) == (3, tuple(range(2, 11)))
        harness.lessor.on_message(1, keepalive_batches.encode_confirmation(3, []))
        assert [len(call.sent) for call in calls] == [1] * 10
        assert len(harness.peer_messages) == 3

    asyncio.run(run())


def test_keep_alive_permission_is_rechecked_when_lagging_node_applies_grant() -> None:
    async def run() -> None:
        harness = LessorHarness(is_leader=False)
        store = harness.store
        for opcode, request in [
            (auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
            (auth_store.ADD_USER, pb.AuthUserAddRequest(name="ann", hashedPassword="cm9vdA==")),
            (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
            (auth_store.ENABLE, pb.AuthEnableRequest()),
        ]:
            assert store.auth_store.apply(opcode + request.SerializeToString()) is None
        call = RecordedCall()
        call.principal = Principal("ann", AuthMethod.CERTIFICATE)
        call.handler = stream = harness.lessor.open_keep_alive(call)
        stream.on_message(pb.LeaseKeepAliveRequest(ID=777).SerializeToString())
        assert not call.is_done

        as_root = commands.encode_user_prefix("root", store.auth_store.revision)
        put = commands.PUT + pb.PutRequest(key=b"secret", lease=777).SerializeToString()
        store.apply([as_root + commands.grant(777, 60), as_root + put], 0)
        harness.pipeline.read_index_callbacks.pop()(True)
        await asyncio.sleep(0)
        assert call.failure == EtcdError.PERMISSION_DENIED.value
        assert not harness.peer_messages

    asyncio.run(run())
