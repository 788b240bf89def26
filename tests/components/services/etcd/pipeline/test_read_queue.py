"""Tests for the etcd frontend's read queue and scheduler, run one event loop iteration at a time."""

from __future__ import annotations

from functools import partial

import pytest
from google.protobuf.message import Message

from quorate.common.runtime.memory import READS, RESPONSES, MemoryBudget
from quorate.common.runtime.scheduler import INLINE_SHARE_S, SHARES_S, WORK_UNIT_S, Priority
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.common.security.principal import AuthMethod, Principal
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.pipeline.large_reads import MAX_ACTIVE_PER_CONNECTION, MAX_SHORT_READ_COST, ROUND_ROBIN_WIDTH
from quorate.services.etcd.pipeline.read_queue import CLIENT_TIMEOUT_MS, VERSIONS_PER_MS
from quorate.services.etcd.store import auth_store
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from tests.support.etcd.frontend_fakes import TIMEOUT_MS, FakeUnaryCall, PipelineHarness
from tests.support.etcd.store_helpers import put

ITERATION_BUDGET = round(INLINE_SHARE_S / WORK_UNIT_S)
BULK_BUDGET = round(SHARES_S[Priority.BULK] / WORK_UNIT_S)
MAX_PENDING_BYTES = MemoryBudget().for_use(READS).limit_bytes
MAX_BUFFERED_BYTES = MemoryBudget().for_use(RESPONSES).limit_bytes // 2


def test_reads_of_one_iteration_share_one_read_index() -> None:
    harness = PipelineHarness()
    clients = [harness.read_short() for _ in range(5)]
    harness.run_iteration()
    [done] = harness.read_index_callbacks
    assert [client.responses for client in clients] == [[]] * 5
    done(True)
    assert [client.responses for client in clients] == [["revision 7"]] * 5


def test_read_arriving_after_read_index_request_waits_for_next_one() -> None:
    harness = PipelineHarness()
    early = harness.read_short()
    harness.run_iteration()
    late = harness.read_short()
    harness.read_index_callbacks[0](True)
    assert (early.responses, late.responses) == (["revision 7"], [])
    harness.run_iteration()
    harness.read_index_callbacks[1](True)
    assert late.responses == ["revision 7"]


def test_failed_read_index_is_retried_once_leader_is_known() -> None:
    harness = PipelineHarness()
    client = harness.read_short()
    harness.run_iteration()
    harness.leadership = Leadership(Role.FOLLOWER, None, 2)
    harness.read_index_callbacks[0](False)
    harness.tick(50)
    assert len(harness.read_index_callbacks) == 1
    harness.leadership = Leadership(Role.FOLLOWER, 1, 3)
    harness.reads.retry()
    assert client.responses == []
    harness.read_index_callbacks[1](True)
    assert client.responses == ["revision 7"]


def test_failed_read_index_with_known_leader_is_retried_on_next_tick() -> None:
    harness = PipelineHarness()
    client = harness.read_short()
    harness.run_iteration()
    harness.read_index_callbacks[0](False)
    assert len(harness.read_index_callbacks) == 1
    harness.tick(50)
    harness.read_index_callbacks[1](True)
    assert client.responses == ["revision 7"]


@pytest.mark.parametrize("failed", [True, False])
def test_read_times_out_without_read_index(failed: bool) -> None:
    """The read is waiting either for a leader or for a read index that never arrives."""
    harness = PipelineHarness()
    client = harness.read_short()
    harness.run_iteration()
    if failed:
        harness.leadership = Leadership(Role.FOLLOWER, None, 2)
        harness.read_index_callbacks[0](False)
    harness.tick(TIMEOUT_MS - 1)
    assert client.responses == []
    harness.tick(1)
    assert client.responses == ["etcdserver: request timed out"]
    assert harness.reads.pending_count() == 0
    if not failed:
        harness.read_index_callbacks[0](True)
        assert client.responses == ["etcdserver: request timed out"]


def test_large_responses_are_spread_over_iterations() -> None:
    harness = PipelineHarness()
    clients = [harness.read_short(response_bytes=(ITERATION_BUDGET // 2) << 10) for _ in range(5)]
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    completed_counts = [sum(bool(client.responses) for client in clients)]
    while harness.scheduled_flushes:
        harness.run_iteration()
        completed_counts.append(sum(bool(client.responses) for client in clients))
    assert completed_counts == [2, 4, 5]
    assert harness.reads.pending_count() == 0


def test_connections_are_served_round_robin() -> None:
    """A connection with many large reads delays only itself."""
    harness = PipelineHarness()
    greedy = [harness.read_short(response_bytes=ITERATION_BUDGET << 10) for _ in range(8)]
    for client in greedy:
        client.peer = "one connection"
    other = harness.read_short()
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    while not other.responses:
        harness.run_iteration()
    assert sum(bool(client.responses) for client in greedy) == 3
    harness.tick(TIMEOUT_MS)
    assert harness.reads.pending_count() == 0 and greedy[-1].responses == ["etcdserver: request timed out"]


def test_cancelled_read_is_not_executed() -> None:
    harness = PipelineHarness()
    client = harness.read_short()
    harness.run_iteration()
    client.is_done = True
    harness.read_index_callbacks[0](True)
    assert harness.reads.completed_count == 0


def test_pending_read_bytes_are_bounded() -> None:
    harness = PipelineHarness()
    large = MAX_PENDING_BYTES // 4
    clients = [harness.read_short(size_bytes=large) for _ in range(6)]
    assert [client.responses for client in clients[:4]] == [[]] * 4
    assert clients[5].responses == [EtcdError.TOO_MANY_REQUESTS.message]
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    assert harness.read_short(size_bytes=large).responses == []


def test_read_is_deferred_until_slow_client_resumes() -> None:
    harness = PipelineHarness()
    slow, other = harness.read_short(), harness.read_short()
    slow.is_reading = False
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    assert (slow.responses, other.responses) == ([], ["revision 7"])
    harness.tick(50)
    harness.run_iteration()
    assert slow.responses == []
    assert slow.resume is not None
    slow.is_reading = True
    slow.resume(slow)
    harness.run_iteration()
    assert slow.responses == ["revision 7"]
    assert harness.reads.pending_count() == 0


def test_read_deferred_for_slow_client_times_out() -> None:
    harness = PipelineHarness()
    slow, cancelled = harness.read_short(), harness.read_short()
    slow.is_reading = cancelled.is_reading = False
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    harness.tick(CLIENT_TIMEOUT_MS - 1)
    assert slow.responses == []
    cancelled.is_done = True
    harness.tick(1)
    assert slow.responses == ["etcdserver: request timed out"]
    assert harness.reads.pending_count() == 0
    assert harness.memory.used_bytes == 0


def test_slow_clients_cannot_fill_read_queue() -> None:
    harness = PipelineHarness()
    large = MAX_PENDING_BYTES // 5
    clients = [harness.read_short(size_bytes=large) for _ in range(5)]
    for client in clients:
        client.is_reading = False
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    assert [client.responses for client in clients] == [[EtcdError.TOO_MANY_REQUESTS.message]] * 3 + [[]] * 2
    other = harness.read_short(size_bytes=large)
    harness.run_iteration()
    harness.read_index_callbacks[1](True)
    assert other.responses == ["revision 7"]


def test_long_reads_of_one_connection_cannot_fill_read_queue() -> None:
    harness = PipelineHarness()
    clients = [harness.read_long(BULK_BUDGET, size_bytes=MAX_PENDING_BYTES // 12) for _ in range(12)]
    for client in clients:
        client.peer = "one connection"
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    rejected_count = sum(client.responses == [EtcdError.TOO_MANY_REQUESTS.message] for client in clients)
    assert 6 <= rejected_count <= 12 - MAX_ACTIVE_PER_CONNECTION
    assert harness.read_short(size_bytes=MAX_PENDING_BYTES // 4).responses == []


def read_as(harness: PipelineHarness, user: str, host: str, size_bytes: int) -> FakeUnaryCall:
    client = FakeUnaryCall()
    client.peer = f"{host}:{id(client)}"
    if user:
        client.principal = Principal(user, AuthMethod.CERTIFICATE)
    harness.reads.add_linearizable(client, b"key", lambda _: Result(7, b""), size_bytes)
    return client


@pytest.mark.parametrize(("user", "host"), [("", "other"), ("", "proxy"), ("", "many"), ("eve", "many")])
def test_full_queue_evicts_reads_of_its_largest_consumer(user: str, host: str) -> None:
    harness = PipelineHarness()
    flood = [read_as(harness, user, f"{number}" if host == "many" else host, 1 << 20) for number in range(20)]
    assert flood[-1].responses == [EtcdError.TOO_MANY_REQUESTS.message]
    others = [read_as(harness, "ann", "proxy", 10_000) for _ in range(100)]
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert [client.responses for client in others] == [["revision 7"]] * 100
    assert sum(client.responses == ["revision 7"] for client in flood) >= 14
    assert harness.memory.used_bytes == harness.reads._evicted_bytes == len(harness.reads._shares) == 0


def test_slow_client_may_wait_while_a_larger_one_holds_half_of_the_queue() -> None:
    harness = PipelineHarness()
    slow = read_as(harness, "ann", "proxy", 1)
    slow.is_reading = False
    for _ in range(12):
        read_as(harness, "eve", "proxy", 1 << 20)
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    assert slow.responses == []


# --- long reads -------------------------------------------------------------------------------


def test_long_read_spans_iterations_without_blocking_short_reads() -> None:
    harness = PipelineHarness()
    long_read = harness.read_long(3 * BULK_BUDGET)
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    iterations = 0
    while not long_read.responses:
        assert harness.scheduled_flushes, "the next step must be scheduled"
        small = harness.read_short()
        harness.run_iteration()
        iterations += 1
        harness.read_index_callbacks[iterations](True)
        assert small.responses == ["revision 7"]
    assert iterations >= 3
    assert harness.reads.pending_count() == 0
    assert harness.memory.used_bytes == 0


def test_serializable_long_read_spans_iterations() -> None:
    harness = PipelineHarness()
    long_read = harness.read_long(3 * BULK_BUDGET, serializable=True)
    iterations = 0
    while not long_read.responses:
        harness.run_iteration()
        iterations += 1
    assert iterations >= 3
    assert not harness.read_index_callbacks


def test_range_of_many_keys_spans_iterations() -> None:
    harness = PipelineHarness()
    client = harness.read_range(3_000)
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    assert not client.responses and harness.scheduled_flushes
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert client.responses == ["revision 3001"]


def test_cheap_read_does_not_wait_for_expensive_reads() -> None:
    """This holds however many expensive reads there are, and the oldest of them finish before the newest."""
    harness = PipelineHarness()
    greedy = [harness.read_long(10 * MAX_SHORT_READ_COST, serializable=True) for _ in range(3 * ROUND_ROBIN_WIDTH)]
    for _ in range(3 * ROUND_ROBIN_WIDTH * MAX_SHORT_READ_COST // BULK_BUDGET * 3):
        harness.run_iteration()
    assert not any(client.responses for client in greedy)
    latest = [harness.read_long(10 * MAX_SHORT_READ_COST, serializable=True) for _ in range(10)]
    for _ in range(100):
        harness.run_iteration()
    cheap_read = harness.read_long(2 * BULK_BUDGET, serializable=True)
    for _ in range(5):
        harness.run_iteration()
    assert cheap_read.responses == ["revision 7"]
    while sum(bool(client.responses) for client in greedy) < ROUND_ROBIN_WIDTH:
        harness.run_iteration()
    assert not any(client.responses for client in latest)


@pytest.mark.integration
def test_no_new_read_starts_while_buffer_limit_is_exceeded() -> None:
    harness = PipelineHarness()
    costs = [10 * MAX_SHORT_READ_COST] * 10
    clients = [harness.read_long(cost, serializable=True, buffered_bytes=MAX_BUFFERED_BYTES // 4) for cost in costs]
    peak_bytes = 0
    while harness.scheduled_flushes:
        harness.run_iteration()
        peak_bytes = max(peak_bytes, harness.buffered_bytes())
    assert all(client.responses for client in clients)
    assert MAX_BUFFERED_BYTES < peak_bytes <= MAX_BUFFERED_BYTES * 1.5


def test_long_read_does_not_start_until_slow_client_resumes() -> None:
    harness = PipelineHarness()
    slow = harness.read_long(BULK_BUDGET)
    other = harness.read_long(BULK_BUDGET)
    slow.is_reading = False
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert (slow.responses, bool(other.responses)) == ([], True)
    slow.is_reading = True
    assert slow.resume is not None
    slow.resume(slow)
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert slow.responses


def test_deferred_read_is_denied_after_permission_is_revoked() -> None:
    harness = PipelineHarness()

    def apply_auth_change(opcode: bytes, request: Message) -> None:
        assert harness.auth_store.apply(opcode + request.SerializeToString()) is None

    for name in ("root", "ann"):
        apply_auth_change(auth_store.ADD_USER, pb.AuthUserAddRequest(name=name, hashedPassword="cm9vdA=="))
        apply_auth_change(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user=name, role="root"))
    apply_auth_change(auth_store.ENABLE, pb.AuthEnableRequest())
    first, short, cancelled = (
        harness.read_long(cost, serializable=True, principal_name="ann") for cost in (2 * BULK_BUDGET, 100, 100)
    )
    short.is_reading = cancelled.is_reading = False
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert (bool(first.responses), short.responses, cancelled.responses) == (True, [], [])
    cancelled.is_done = True
    apply_auth_change(auth_store.REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name="ann", role="root"))
    short.is_reading = True
    assert short.resume is not None
    short.resume(short)
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert short.responses == [EtcdError.PERMISSION_DENIED.message]
    harness.tick(0)
    assert not (harness.reads.pending_count() or harness.reads._scheduled)


def test_active_long_reads_per_connection_are_limited() -> None:
    harness = PipelineHarness()
    started: list[int] = []

    def steps(number: int, parts: ResponseParts) -> Steps[Result]:
        started.append(number)
        yield from [TURN_WORK] * 20
        return Result(7, b"")

    clients = [FakeUnaryCall() for _ in range(3 * MAX_ACTIVE_PER_CONNECTION)]
    for number, client in enumerate(clients):
        client.peer = "one connection"
        read = PinnedRead(partial(steps, number))
        harness.reads.complete_write(client, read)
    while harness.reads.pending_count():
        harness.run_iteration()
        assert len(set(started)) - sum(bool(client.responses) for client in clients) <= MAX_ACTIVE_PER_CONNECTION
    assert all(client.responses for client in clients)


def test_cancelled_long_read_is_abandoned() -> None:
    harness = PipelineHarness()
    cancelled, late = harness.read_long(5 * BULK_BUDGET), harness.read_long(5 * BULK_BUDGET)
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    harness.run_iteration()
    cancelled.is_done = True
    harness.tick(0)
    harness.run_iteration()
    assert harness.reads.pending_count() == 1
    harness.tick(TIMEOUT_MS)
    assert late.responses == ["etcdserver: request timed out"]
    harness.run_iteration()
    assert not harness.scheduled_flushes
    assert harness.reads.pending_count() == 0
    assert harness.memory.used_bytes == 0


def test_the_timeout_of_a_long_read_grows_with_the_store() -> None:
    harness = PipelineHarness()
    for number in range(10 * VERSIONS_PER_MS):
        put(harness.store, b"%d" % number, b"")
    client = harness.read_long(5 * BULK_BUDGET, serializable=True)
    harness.tick(TIMEOUT_MS + 9)
    assert client.responses == []
    harness.tick(1)
    assert client.responses == [EtcdError.TIMEOUT.message]


def test_shutdown_fails_deferred_and_long_reads() -> None:
    harness = PipelineHarness()
    unread, long_read = harness.read_short(), harness.read_long(5 * BULK_BUDGET)
    unread.is_reading = False
    harness.run_iteration()
    harness.read_index_callbacks[0](True)
    harness.run_iteration()
    harness.reads.stop()
    assert (unread.responses, long_read.responses) == ([EtcdError.STOPPED.message],) * 2
    assert harness.memory.used_bytes == 0


def test_shutdown_fails_reads_awaiting_read_index() -> None:
    harness = PipelineHarness()
    in_flight = harness.read_short()
    harness.run_iteration()
    new = harness.read_short()
    harness.reads.stop()
    assert (in_flight.responses, new.responses) == ([EtcdError.STOPPED.message],) * 2


def test_queued_anonymous_read_fails_if_authentication_is_enabled_before_it_runs() -> None:
    harness = PipelineHarness()
    client = harness.read_long(3 * BULK_BUDGET, serializable=True)
    for opcode, request in [
        (auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
        (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (auth_store.ENABLE, pb.AuthEnableRequest()),
    ]:
        assert harness.auth_store.apply(opcode + request.SerializeToString()) is None
    while harness.scheduled_flushes:
        harness.run_iteration()
    assert client.responses == [EtcdError.AUTH_REVISION_OLD.message]
