"""Tests for the etcd frontend's write queue, run one event loop iteration at a time, and for response headers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.node.replication.admission import BACKLOG_BYTES, WINDOW
from quorate.services.api import RejectReason
from quorate.services.etcd.common.response_header import HeaderWriter, etcd_cluster_id, etcd_member_id
from quorate.services.etcd.store.result import Result
from tests.support.etcd.frontend_fakes import TIMEOUT_MS, FakeProposal, PipelineHarness

# --- commands ---------------------------------------------------------------------------------


def test_commands_of_one_iteration_are_submitted_together_in_order() -> None:
    harness = PipelineHarness()
    clients = [harness.propose(b"%d" % number) for number in range(5)]
    assert not harness.submitted
    harness.run_iteration()
    assert [commands for commands, _ in harness.submitted] == [[b"0", b"1", b"2", b"3", b"4"]]
    harness.apply(0)
    assert [client.responses for client in clients] == [["revision 9"]] * 5


def test_error_result_is_returned_to_client() -> None:
    harness = PipelineHarness()
    client = harness.propose()
    harness.run_iteration()
    harness.writes.on_applied([Result(9, b"", EtcdError.COMPACTED)], [client])
    assert client.responses == [EtcdError.COMPACTED.message]


def test_oversized_command_is_not_submitted() -> None:
    harness = PipelineHarness()
    assert harness.propose(bytes(101)).responses == [EtcdError.REQUEST_TOO_LARGE.message]
    fits = harness.propose(bytes(100))
    harness.run_iteration()
    assert harness.submitted == [([bytes(100)], [fits])]


@pytest.mark.parametrize(
    ("reason", "error"),
    [
        (RejectReason.NO_LEADER, EtcdError.NO_LEADER),
        (RejectReason.DISK_FULL, EtcdError.NO_SPACE),
        (RejectReason.STOPPING, EtcdError.STOPPED),
        (RejectReason.OVERLOADED, EtcdError.TOO_MANY_REQUESTS),
    ],
)
def test_reject_reason_maps_to_etcd_error(reason: RejectReason, error: EtcdError) -> None:
    harness = PipelineHarness()
    client = harness.propose()
    harness.run_iteration()
    harness.writes.on_rejected([client], reason)
    assert client.responses == [error.message]


def test_unknown_outcome_after_leader_change_reports_leader_failure() -> None:
    harness = PipelineHarness()
    client = harness.propose()
    harness.run_iteration()
    harness.leadership = Leadership(Role.FOLLOWER, 2, 2)
    harness.writes.on_outcome_unknown([client])
    assert client.responses == ["etcdserver: request timed out, possibly due to previous leader failure"]


def test_unknown_outcome_under_same_leader_reports_connection_lost() -> None:
    harness = PipelineHarness()
    harness.leadership = Leadership(Role.FOLLOWER, 2, 2)
    harness.writes.on_leadership_change(harness.leadership)
    client = harness.propose()
    harness.run_iteration()
    harness.writes.on_outcome_unknown([client])
    assert client.responses == ["etcdserver: request timed out, possibly due to connection lost"]


def test_write_times_out_and_late_result_is_ignored() -> None:
    harness = PipelineHarness()
    early = harness.propose()
    harness.run_iteration()
    harness.tick(TIMEOUT_MS - 1)
    late = harness.propose()
    harness.run_iteration()
    assert early.responses == []
    harness.tick(1)
    assert (early.responses, late.responses) == (["etcdserver: request timed out"], [])
    harness.apply(0, 1)
    assert (early.responses, late.responses) == (["etcdserver: request timed out"], ["revision 9"])
    assert harness.writes.pending_count() == 0


def test_only_unapplied_commands_of_batch_time_out() -> None:
    harness = PipelineHarness()
    first, second = harness.propose(), harness.propose()
    harness.run_iteration()
    harness.writes.on_applied([Result(9, b"")], [first])
    assert harness.writes.pending_count() == 1
    harness.tick(TIMEOUT_MS)
    assert (first.responses, second.responses) == (["revision 9"], ["etcdserver: request timed out"])
    harness.writes.on_applied([Result(9, b"")], [second])
    assert harness.writes.pending_count() == 0


def test_rest_of_partly_applied_batch_can_be_lost() -> None:
    harness = PipelineHarness()
    first, second, third = (harness.propose() for _ in range(3))
    harness.run_iteration()
    harness.writes.on_applied([Result(9, b"")], [first])
    harness.writes.on_outcome_unknown([second, third])
    assert (first.responses, second.responses) == (["revision 9"], [EtcdError.TIMEOUT_CONNECTION_LOST.message])
    assert harness.writes.pending_count() == 0


def test_later_batch_can_be_rejected_while_earlier_is_in_flight() -> None:
    """The disk fills up while a batch is in flight, and the group rejects the commands it has not proposed yet."""
    harness = PipelineHarness()
    in_flight = harness.propose()
    harness.run_iteration()
    pending = harness.propose()
    harness.run_iteration()
    harness.writes.on_rejected([pending], RejectReason.DISK_FULL)
    assert harness.writes.pending_count() == 1
    harness.tick(TIMEOUT_MS)
    assert (in_flight.responses, pending.responses) == (["etcdserver: request timed out"], [EtcdError.NO_SPACE.message])


def test_internal_proposal_does_not_time_out() -> None:
    harness = PipelineHarness()
    expiry = FakeProposal()
    harness.writes.propose(b"e", expiry)
    harness.run_iteration()
    harness.tick(TIMEOUT_MS)
    assert expiry.outcomes == []
    harness.writes.on_applied([Result(9, b"")], [expiry])
    assert expiry.outcomes == [Result(9, b"")]


def test_internal_proposal_is_notified_of_failure() -> None:
    harness = PipelineHarness()
    rejected, lost = FakeProposal(), FakeProposal()
    harness.writes.on_rejected([rejected], RejectReason.NO_LEADER)
    harness.writes.on_outcome_unknown([lost])
    assert (rejected.outcomes, lost.outcomes) == ([EtcdError.NO_LEADER], [EtcdError.TIMEOUT_CONNECTION_LOST])


def test_commands_are_queued_while_group_is_overloaded() -> None:
    harness = PipelineHarness()
    harness.set_overloaded(True)
    queued, cancelled = harness.propose(b"held"), harness.propose(b"gone")
    harness.run_iteration()
    assert not harness.submitted
    cancelled.is_done = True
    harness.set_overloaded(False)
    assert harness.submitted == [([b"held"], [queued])]
    assert harness.writes.pending_count() == 1


def test_queue_is_bounded_and_regains_its_capacity() -> None:
    harness, large = PipelineHarness(max_command_bytes=1 << 20), bytes(1 << 20)
    for _ in range(2):
        harness.followers_lagging = True
        clients = [harness.propose(large) for _ in range(harness.admission.budget.limit_bytes >> 20)]
        harness.run_iteration()
        assert [client.responses for client in clients[-2:]] == [[], [EtcdError.TOO_MANY_REQUESTS.message]]
        harness.followers_lagging = False
        while harness.writes.pending_count():
            harness.run_iteration()
            harness.apply(-1)
        assert all(client.responses == ["revision 9"] for client in clients[:-1])


def test_write_burst_is_admitted_one_window_at_a_time() -> None:
    harness, command = PipelineHarness(max_command_bytes=1 << 20), bytes(BACKLOG_BYTES // 400)
    clients = [harness.propose(command) for _ in range(1_000)]
    while harness.writes.pending_count():
        harness.run_iteration()
        assert 0 < sum(len(commands) for commands, _ in harness.submitted) <= 400
        harness.apply(*range(len(harness.submitted)))
        harness.submitted.clear()
    assert [client.responses for client in clients] == [["revision 9"]] * 1_000


def test_large_commands_are_submitted_one_at_a_time_and_small_ones_overtake_them() -> None:
    harness = PipelineHarness(max_command_bytes=WINDOW)
    large = bytes(WINDOW)
    for command in (large, large, b"1"):
        harness.propose(command).peer = "one connection"
    harness.run_iteration()
    harness.propose(b"2")
    harness.run_iteration()
    assert [commands for commands, _ in harness.submitted] == [[large], [b"1"], [b"2"]]
    harness.apply(1)
    harness.run_iteration()
    assert len(harness.submitted) == 3
    harness.apply(0)
    harness.run_iteration()
    assert [commands for commands, _ in harness.submitted[3:]] == [[large]]


def test_new_command_does_not_overtake_queued_commands() -> None:
    harness = PipelineHarness(max_command_bytes=1 << 20)
    while not harness.admission.queued_bytes:
        harness.propose(bytes(30_000))
        harness.run_iteration()
    harness.apply(0)
    harness.submitted.clear()
    harness.propose(b"new")
    harness.run_iteration()
    assert [commands for commands, _ in harness.submitted] == [[bytes(30_000)], [b"new"]]


def test_shutdown_rejects_queued_commands_without_submitting_them() -> None:
    harness = PipelineHarness()
    in_flight = harness.propose()
    harness.run_iteration()
    harness.set_overloaded(True)
    queued, expiry = harness.propose(), FakeProposal()
    harness.writes.propose(b"e", expiry)
    harness.run_iteration()
    new = harness.propose()
    harness.admission.reject_queued(RejectReason.STOPPING)
    harness.writes.stop()
    late = harness.propose()
    harness.set_overloaded(False)
    assert len(harness.submitted) == 1
    assert (queued.responses, new.responses, late.responses) == ([EtcdError.STOPPED.message],) * 3
    assert (in_flight.responses, expiry.outcomes) == ([], [EtcdError.STOPPED])


def test_large_command_waits_for_lagging_followers_and_skips_cancelled_calls() -> None:
    harness = PipelineHarness(max_command_bytes=WINDOW)
    first, cancelled, second, late = [harness.propose(bytes(WINDOW)) for _ in range(4)]
    harness.run_iteration()
    cancelled.fail(EtcdError.TIMEOUT.code, "cancelled")
    harness.followers_lagging = True
    harness.apply(0)
    short = harness.propose()
    harness.run_iteration()
    assert first.responses == ["revision 9"] and harness.submitted[1:] == [([b"p"], [short])]
    harness.followers_lagging = False
    harness.run_iteration()
    assert [waiters for _, waiters in harness.submitted[2:]] == [[second]]
    harness.tick(TIMEOUT_MS)
    assert late.responses == [EtcdError.TIMEOUT.message]
    stopped = harness.propose(bytes(WINDOW))
    harness.run_iteration()
    assert len(harness.submitted) == 3 and harness.writes.pending_count() == 3
    harness.admission.reject_queued(RejectReason.STOPPING)
    assert stopped.responses == [EtcdError.STOPPED.message]


def test_each_in_flight_batch_has_its_own_deadline() -> None:
    harness = PipelineHarness()
    early = harness.propose()
    harness.run_iteration()
    harness.tick(1_000)
    late = harness.propose()
    harness.run_iteration()
    harness.tick(TIMEOUT_MS - 1_000)
    assert (early.responses, late.responses) == (["etcdserver: request timed out"], [])
    harness.tick(1_000)
    assert late.responses == ["etcdserver: request timed out"]


def test_queued_write_times_out_while_group_is_overloaded() -> None:
    harness = PipelineHarness()
    harness.set_overloaded(True)
    queued, expiry = harness.propose(), FakeProposal()
    harness.writes.propose(b"e", expiry)
    harness.run_iteration()
    harness.tick(TIMEOUT_MS)
    assert queued.responses == ["etcdserver: request timed out"]
    harness.set_overloaded(False)
    assert harness.submitted == [([b"e"], [expiry])]


# --- header -----------------------------------------------------------------------------------

uint64s = st.integers(0, (1 << 64) - 1)


@given(uint64s, uint64s, st.lists(st.tuples(st.integers(0, (1 << 63) - 1), uint64s), min_size=1))
def test_header_encoding_matches_protobuf(
    cluster: int, member: int, revisions_and_terms: list[tuple[int, int]]
) -> None:
    header = HeaderWriter(cluster, member)
    for revision, term in revisions_and_terms:
        if term != header.term:
            header.set_term(term)
        for nearby_revision in {revision, revision ^ 1, revision ^ 128}:
            expected = pb.ResponseHeader(cluster_id=cluster, member_id=member, revision=nearby_revision, raft_term=term)
            assert pb.PutResponse.FromString(header.write(nearby_revision)).header == expected


def test_member_and_cluster_ids_are_distinct_and_stable() -> None:
    ids = {etcd_member_id(cluster, node) for cluster in ("a", "b") for node in range(9)} | {etcd_cluster_id("a")}
    assert len(ids) == 19 and 0 not in ids
    assert etcd_member_id("a", 1) == 0x773232ABE9343F0E
