"""Tests that each protocol-independent invariant fails on a minimal sequence that violates it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.consensus.api.records import (
    CompactedThrough,
    Entry,
    Record,
    RecoveredState,
    SaveEntry,
    SaveState,
    TruncateFrom,
)
from quorate.consensus.api.replica import (
    Compacted,
    Effects,
    Event,
    InstallSnapshot,
    Leadership,
    Persisted,
    ReadIndex,
    ReadIndexConfirmed,
    Role,
    SnapshotSent,
    Tick,
)
from quorate.simulation.invariants.common import GroupInvariants
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.runtime.violation import Violation


def entry(index: int, term: int = 1, payload: bytes = b"") -> Entry:
    return Entry(index, term, payload)


class FakeGroup:
    """Three nodes of one group whose replica effects are scripted by the test."""

    def __init__(self) -> None:
        self.group = GroupInvariants((0, 1, 2), clock_slack_s=0.002)
        self.ticket = 0
        for node in range(3):
            self.group.on_start(node, RecoveredState(), 0)

    def step(self, node: int, event: Event, effects: Effects, now_ms: int = 0, true_s: float = 0.0) -> None:
        self.group.on_step(node, event, effects, now_ms, true_s)

    def write(self, node: int, *records: Record, install: InstallSnapshot | None = None) -> int:
        """Write `records` on `node` without persisting them, and return the ticket."""
        self.ticket += 1
        self.step(node, Tick(), Effects(records=list(records), ticket=self.ticket, install=install))
        return self.ticket

    def persist(self, node: int) -> None:
        self.step(node, Persisted(self.ticket), Effects())

    def save(self, nodes: str, *entries: Entry) -> None:
        """Make `entries` durable on `nodes`, given as a string of digits such as "01"."""
        for node in map(int, nodes):
            self.write(node, *map(SaveEntry, entries))
            self.persist(node)

    def deliver(self, node: int, *entries: Entry) -> None:
        self.step(node, Tick(), Effects(committed=list(entries)))

    def commit(self, *entries: Entry) -> None:
        """Make `entries` durable and deliver them on all nodes."""
        self.save("012", *entries)
        for node in range(3):
            self.deliver(node, *entries)

    def lead(
        self, node: int, term: int, *, ready: bool = False, leader: int | None = None, true_s: float = 0.0
    ) -> None:
        """Make `node` the leader, or a follower of `leader` if that is given."""
        role = Role.LEADER if leader is None else Role.FOLLOWER
        leadership = Leadership(role, node if leader is None else leader, term, ready)
        self.step(node, Tick(), Effects(leadership=leadership), int(true_s * 1000), true_s)


def two_leaders(nodes: FakeGroup) -> None:
    nodes.lead(0, 1)
    nodes.lead(1, 1)


def follower_of_different_leader(nodes: FakeGroup) -> None:
    nodes.lead(0, 1)
    nodes.lead(2, 1, leader=1)


def same_term_led_after_restart(nodes: FakeGroup) -> None:
    nodes.lead(0, 1)
    nodes.group.on_start(0, RecoveredState(), 0)
    nodes.lead(0, 1)


def different_entries_in_same_term(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1, payload=b"a"))
    nodes.save("1", entry(1, payload=b"b"))


def different_preceding_entries(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1, 1), entry(2, 3))
    nodes.save("1", entry(1, 2), entry(2, 3))


def shared_entry_with_different_predecessors(nodes: FakeGroup) -> None:
    shared = entry(2, 3)
    nodes.save("0", entry(1, 1), shared)
    nodes.save("1", entry(1, 2), shared)


def gap_in_log(nodes: FakeGroup) -> None:
    nodes.save("0", entry(2))


def elected_without_a_committed_entry(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1))
    nodes.deliver(0, entry(1))
    nodes.lead(2, 2)


def elected_with_conflicting_entry(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1, 1))
    nodes.save("2", entry(1, 2))
    nodes.deliver(0, entry(1, 1))
    nodes.lead(2, 3)


def conflicting_entry_delivered(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1, 1))
    nodes.save("2", entry(1, 2))
    nodes.deliver(0, entry(1, 1))
    nodes.deliver(2, entry(1, 2))


def delivered_twice(nodes: FakeGroup) -> None:
    nodes.commit(entry(1))
    nodes.deliver(0, entry(1))


def delivered_with_gap(nodes: FakeGroup) -> None:
    nodes.save("012", entry(1), entry(2))
    nodes.deliver(0, entry(2))


def delivered_then_truncated(nodes: FakeGroup) -> None:
    nodes.commit(entry(1))
    nodes.write(0, TruncateFrom(1))


def older_snapshot_installed(nodes: FakeGroup) -> None:
    nodes.commit(entry(1), entry(2))
    nodes.write(0, CompactedThrough(1, 1), install=InstallSnapshot(1, 1))


def committed_on_a_minority(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1))
    nodes.deliver(0, entry(1))


def committed_before_quorum_persisted(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1))
    nodes.write(1, SaveEntry(entry(1)))
    nodes.deliver(0, entry(1))


def commit_learned_too_early(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1))
    nodes.group.learn_commit(0, 1)


def committed_entry_loses_quorum(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1))
    nodes.deliver(0, entry(1))
    nodes.write(1, TruncateFrom(1))


def delivered_before_locally_durable(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1))
    nodes.write(2, SaveEntry(entry(1)))
    nodes.deliver(2, entry(1))


def snapshot_of_unapplied_entries(nodes: FakeGroup) -> None:
    nodes.commit(entry(1))
    nodes.save("0", entry(2))
    nodes.step(0, Compacted(2, 1), Effects())


def compacted_beyond_applied_index(nodes: FakeGroup) -> None:
    nodes.save("012", entry(1))
    nodes.deliver(0, entry(1))
    nodes.write(1, CompactedThrough(1, 1))


def uncommitted_snapshot_installed(nodes: FakeGroup) -> None:
    nodes.write(0, CompactedThrough(1, 1), install=InstallSnapshot(1, 1))


def conflicting_snapshot_installed(nodes: FakeGroup) -> None:
    nodes.save("01", entry(1, 1))
    nodes.deliver(0, entry(1, 1))
    nodes.write(2, CompactedThrough(1, 2), install=InstallSnapshot(1, 2))


def ready_before_earlier_entries_delivered(nodes: FakeGroup) -> None:
    nodes.save("012", entry(1))
    nodes.deliver(0, entry(1))
    nodes.lead(1, 2, ready=True)


def read_index_misses_commit(nodes: FakeGroup) -> None:
    nodes.commit(entry(1))
    nodes.step(2, ReadIndex(7), Effects())
    nodes.step(2, Tick(), Effects(reads_confirmed=[ReadIndexConfirmed(7, 0)]))


def read_index_beyond_commit(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1))
    nodes.step(0, ReadIndex(7), Effects())
    nodes.step(0, Tick(), Effects(reads_confirmed=[ReadIndexConfirmed(7, 1)]))


def read_confirmed_twice(nodes: FakeGroup) -> None:
    nodes.step(0, ReadIndex(7), Effects(reads_confirmed=[ReadIndexConfirmed(7, 0)]))
    nodes.step(0, Tick(), Effects(reads_confirmed=[ReadIndexConfirmed(7, 0)]))


def read_confirmed_and_failed(nodes: FakeGroup) -> None:
    nodes.step(0, ReadIndex(7), Effects(reads_confirmed=[ReadIndexConfirmed(7, 0)]))
    nodes.step(0, Tick(), Effects(reads_failed=[7]))


def contact_after_another_election(nodes: FakeGroup) -> None:
    nodes.lead(0, 1, ready=True, true_s=1.0)
    nodes.lead(1, 2, true_s=2.0)
    nodes.step(0, Tick(), Effects(), now_ms=2003, true_s=2.003)
    nodes.group.check_contact(0, 2003)


def contact_without_leading(nodes: FakeGroup) -> None:
    nodes.group.check_contact(0, 0)


def contact_in_the_future(nodes: FakeGroup) -> None:
    nodes.lead(0, 1, ready=True)
    nodes.group.check_contact(0, 1)


def term_decreases(nodes: FakeGroup) -> None:
    nodes.lead(0, 2)
    nodes.lead(0, 1, leader=1)


def entry_lost_in_crash(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1), entry(2))
    nodes.group.on_start(0, RecoveredState(entries=(entry(1),)), 0)


def vote_lost_in_crash(nodes: FakeGroup) -> None:
    nodes.write(0, SaveState(b"term 1"))
    nodes.write(0, SaveState(b"term 2"))
    nodes.persist(0)
    nodes.group.on_start(0, RecoveredState(b"term 1"), 0)


def later_record_survives_without_earlier(nodes: FakeGroup) -> None:
    nodes.write(0, SaveState(b"term 2"))
    nodes.write(0, SaveEntry(entry(1)))
    nodes.group.on_start(0, RecoveredState(None, entries=(entry(1),)), 0)


def truncated_entries_reappear(nodes: FakeGroup) -> None:
    nodes.save("0", entry(1, 1), entry(2, 1))
    nodes.write(0, TruncateFrom(2))
    nodes.persist(0)
    nodes.group.on_start(0, RecoveredState(entries=(entry(1, 1), entry(2, 1))), 0)


def compaction_lost_in_crash(nodes: FakeGroup) -> None:
    nodes.commit(entry(1), entry(2))
    nodes.write(0, CompactedThrough(1, 1))
    nodes.persist(0)
    nodes.group.on_start(0, RecoveredState(entries=(entry(1), entry(2))), 0)


VIOLATING_SCENARIOS: dict[str, tuple[Callable[[FakeGroup], None], ...]] = {
    "election safety": (two_leaders, follower_of_different_leader, same_term_led_after_restart),
    "log matching": (
        different_entries_in_same_term,
        different_preceding_entries,
        shared_entry_with_different_predecessors,
        gap_in_log,
    ),
    "leader completeness": (elected_without_a_committed_entry, elected_with_conflicting_entry),
    "state machine safety": (
        conflicting_entry_delivered,
        delivered_twice,
        delivered_with_gap,
        delivered_then_truncated,
        older_snapshot_installed,
    ),
    "durable quorum": (
        committed_on_a_minority,
        committed_before_quorum_persisted,
        commit_learned_too_early,
        committed_entry_loses_quorum,
    ),
    "durable before applied": (delivered_before_locally_durable,),
    "snapshot": (
        snapshot_of_unapplied_entries,
        compacted_beyond_applied_index,
        uncommitted_snapshot_installed,
        conflicting_snapshot_installed,
    ),
    "ready leader": (ready_before_earlier_entries_delivered,),
    "read index": (
        read_index_misses_commit,
        read_index_beyond_commit,
        read_confirmed_twice,
        read_confirmed_and_failed,
    ),
    "quorum contact": (contact_after_another_election, contact_without_leading, contact_in_the_future),
    "term monotonicity": (term_decreases,),
    "durability": (
        entry_lost_in_crash,
        vote_lost_in_crash,
        later_record_survives_without_earlier,
        truncated_entries_reappear,
        compaction_lost_in_crash,
    ),
}


@pytest.mark.parametrize(
    ("check", "scenario"),
    [
        pytest.param(check, scenario, id=scenario.__name__)
        for check, scenarios in VIOLATING_SCENARIOS.items()
        for scenario in scenarios
    ],
)
def test_violation_is_detected_by_expected_check(check: str, scenario: Callable[[FakeGroup], None]) -> None:
    with pytest.raises(Violation) as caught:
        scenario(FakeGroup())
    assert caught.value.check == check


# --- valid behavior that must not be reported --------------------------------------------------------------


@pytest.mark.parametrize("first", ["leader", "follower that learns of its leader in the same step"])
def test_late_leader_need_not_have_entries_committed_in_later_term(first: str) -> None:
    """A late leader is possible with Paxos and three nodes.

    Node 2 wins term 2 with a delayed vote from node 1. Meanwhile, node 0 recovers its own entry from term 1 and commits
    it in term 3.
    """
    nodes = FakeGroup()
    nodes.lead(0, 1)
    nodes.save("0", entry(1, 1))
    nodes.lead(0, 3)
    nodes.save("01", entry(1, 1))
    if first == "leader":
        nodes.deliver(0, entry(1, 1))
    else:
        nodes.step(1, Tick(), Effects(committed=[entry(1, 1)], leadership=Leadership(Role.FOLLOWER, 0, 3, False)))
    nodes.lead(2, 2)
    nodes.lead(2, 2, ready=True)


def test_any_prefix_of_in_flight_records_may_survive_crash() -> None:
    saved = [entry(1), entry(2), entry(3)]
    for survived in range(4):
        nodes = FakeGroup()
        nodes.write(0, SaveState(b"term 1"))
        nodes.persist(0)
        nodes.write(0, SaveEntry(saved[0]), SaveEntry(saved[1]))
        nodes.write(0, SaveEntry(saved[2]))
        nodes.group.on_start(0, RecoveredState(b"term 1", entries=tuple(saved[:survived])), 0)
        # The recovered entries are now durable, so the next restart must recover them too.
        nodes.group.on_start(0, RecoveredState(b"term 1", entries=tuple(saved[:survived])), 0)
        if survived:
            with pytest.raises(Violation):
                nodes.group.on_start(0, RecoveredState(b"term 1", entries=tuple(saved[: survived - 1])), 0)


def test_corrupt_disk_skips_durability_check_for_one_restart() -> None:
    nodes = FakeGroup()
    nodes.save("0", entry(1), entry(2))
    nodes.group.on_disk_corrupted(0)
    nodes.group.on_start(0, RecoveredState(entries=(entry(1),)), 0)
    with pytest.raises(Violation):
        nodes.group.on_start(0, RecoveredState(), 0)


def test_entry_lost_to_corruption_does_not_count_toward_quorum() -> None:
    nodes = FakeGroup()
    nodes.save("01", entry(1))
    nodes.group.on_disk_corrupted(1)
    nodes.group.on_start(1, RecoveredState(), 0)
    with pytest.raises(Violation):
        nodes.deliver(0, entry(1))


def test_committed_entry_may_be_truncated_if_quorum_keeps_it() -> None:
    nodes = FakeGroup()
    nodes.save("012", entry(1))
    nodes.deliver(0, entry(1))
    nodes.write(2, TruncateFrom(1))
    assert nodes.group.counts.truncations == 1


def test_leader_elected_late_in_old_term_need_not_have_newer_entries() -> None:
    nodes = FakeGroup()
    nodes.save("01", entry(1, 5))
    nodes.deliver(0, entry(1, 5))
    nodes.lead(2, 4)
    nodes.lead(2, 4, ready=True)


def test_read_is_pending_until_confirmed_failed_or_node_restarts() -> None:
    nodes = FakeGroup()
    for read_id in (1, 2, 3):
        nodes.step(0, ReadIndex(read_id), Effects())
    nodes.step(0, Tick(), Effects(reads_confirmed=[ReadIndexConfirmed(1, 0)], reads_failed=[3]))
    assert nodes.group.pending_read_ids(0) == [2]
    assert nodes.group.pending_read_ids(1) == []
    nodes.group.on_start(0, RecoveredState(), 0)
    assert nodes.group.pending_read_ids(0) == []


def test_read_index_may_be_known_as_committed_only_to_leader() -> None:
    nodes = FakeGroup()
    nodes.save("12", entry(1))
    nodes.step(0, ReadIndex(1), Effects())
    nodes.step(0, Tick(), Effects(reads_confirmed=[ReadIndexConfirmed(1, 1)]))


def test_quorum_contact_is_checked_against_true_time() -> None:
    nodes = FakeGroup()
    nodes.lead(0, 1, ready=True, true_s=1.0)
    # Node 0's clock is far ahead and runs at half speed.
    nodes.step(0, Tick(), Effects(), now_ms=50_000, true_s=2.0)
    nodes.lead(1, 2, true_s=2.5)
    nodes.step(0, Tick(), Effects(), now_ms=50_250, true_s=2.501)
    nodes.group.check_contact(0, 50_000)
    nodes.group.check_contact(0, 50_250)  # at millisecond resolution, this step may precede the election
    nodes.step(0, Tick(), Effects(), now_ms=50_300, true_s=2.6)
    with pytest.raises(Violation):
        nodes.group.check_contact(0, 50_300)


def test_installed_snapshot_counts_as_the_entries_it_covers() -> None:
    nodes = FakeGroup()
    nodes.save("01", entry(1), entry(2), entry(3))
    nodes.deliver(0, entry(1), entry(2))
    nodes.write(0, CompactedThrough(2, 1))
    nodes.step(0, SnapshotSent(2, 2), Effects())
    nodes.write(2, CompactedThrough(2, 1), install=InstallSnapshot(2, 1))
    nodes.persist(2)
    nodes.save("2", entry(3))
    nodes.deliver(2, entry(3))
    nodes.lead(2, 2)
    assert nodes.group.counts.snapshots_installed == nodes.group.counts.snapshots_sent == 1


# --- log model -------------------------------------------------------------------------------------------


def test_log_model_replays_records_like_wal_recovery() -> None:
    records = LogModel(RecoveredState())
    for record in (
        SaveEntry(entry(1)),
        SaveEntry(entry(2)),
        SaveEntry(entry(4)),  # out of order, which some protocols allow
        SaveEntry(entry(3)),
        SaveState(b"x"),
        TruncateFrom(4),
        CompactedThrough(1, 1),
        CompactedThrough(0, 0),
        SaveEntry(entry(1, 2)),
    ):
        records.write(record)
    assert records.recover() == RecoveredState(b"x", CompactedThrough(1, 1), (entry(2), entry(3)))
    records.write(CompactedThrough(9, 2))
    assert records.recover() == RecoveredState(b"x", CompactedThrough(9, 2))
    records.write(SaveEntry(entry(10, 2)))
    assert [records.term_at(index) for index in (8, 9, 10, 11)] == [None, 2, 2, None]
    records.write(TruncateFrom(10))
    assert (records.entries, records.end_index) == ({}, 9)
