"""Mutants of a node's replication layer: the driver's order of effects, proposals and their waiters, and snapshots."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_DRIVER: Final = "quorate.node.replication.driver"
_GROUP: Final = "quorate.node.replication.group"
_HISTORY: Final = "quorate.node.replication.history_check"
_PROPOSALS: Final = "quorate.node.replication.proposals"
_SNAPSHOTTER: Final = "quorate.node.storage.snapshotter"
_HISTORY_TESTS: Final = "tests/components/node/replication/test_history_check.py"

MUTANTS: Final = (
    Mutant(
        "stopped_group_applies_entries",
        "Entries are applied in order: a stopping node abandons one entry halfway and then applies the next",
        (
            Change(
                _GROUP,
                "if self._installing_index or self._stopped or self._awaits_format():",
                "if self._installing_index or self._awaits_format():",
            ),
        ),
        check="tests/components/node/test_graceful_shutdown.py"
        "::test_stopping_node_does_not_apply_entries_after_a_partly_applied_one",
    ),
    Mutant(
        "long_command_runs_in_one_iteration",
        "Long commands do not block heartbeats: all steps of a command run in one event loop iteration",
        (Change(_DRIVER, "                self._yielded_groups.add(group_id)\n", ""),),
        check="event loop stall",
    ),
    Mutant(
        "node_heartbeats_count_as_quorum_contact",
        "Quorum contact proves leadership: a leader that wakes from sleep counts node heartbeats as quorum contact",
        (
            Change(
                "quorate.consensus.common.base_leader",
                "            if peer in heard_ms:\n",
                "            if peer in heard_ms:\n                self.rounds.contact_ms = heard_ms[peer]\n",
            ),
        ),
        check="quorum contact",
    ),
    Mutant(
        "driver_sends_before_sync",
        "Persist before sending: messages are sent before the WAL block that they depend on is synced",
        (
            Change(
                _DRIVER,
                "block.messages.append((group_id, send))",
                "outbox.put(group_id, send, now_ms)",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "background_sync_not_awaited",
        "Persist before sending: a background fsync counts as complete when it starts",
        (
            Change(
                _DRIVER,
                """await self._wal.sync_async()
        self._record_sync_duration(block, (self._clock() - start_s) * 1000)
        if not self._halted:
            self._on_block_durable(block)
""",
                """self._on_block_durable(block)
        await self._wal.sync_async()
        self._record_sync_duration(block, (self._clock() - start_s) * 1000)
        if not self._halted:
""",
            ),
        ),
        check="durability",
    ),
    Mutant(
        "newer_tickets_reported_durable",
        "Persist before sending: records appended during an fsync are reported as durable when it completes",
        (
            Change(
                _DRIVER,
                "for group_id, ticket in block.tickets.items():",
                "for group_id, ticket in {**block.tickets, **self._next_block.tickets}.items():",
            ),
        ),
        check="durability",
    ),
    Mutant(
        "clients_served_before_log_replay",
        "Clients never see state go backward: a restarted node serves them before it has reapplied its log",
        (Change(_GROUP, "while loop.time() < deadline_s:", "while False:"),),
        check="serving before catch-up",
    ),
    Mutant(
        "apply_with_local_clock",
        "State Machine Safety: each node applies commands with its own clock, so the stores diverge",
        (
            Change(
                _GROUP,
                "results = self.store.apply(commands[start : start + max_commands], time_ms)",
                "results = self.store.apply(commands[start : start + max_commands], self._runtime.wall_ms())",
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "replicated_time_decreases",
        "Replicated time never decreases: it goes backward when a new leader's clock is behind",
        (
            Change(
                _GROUP,
                "self.time_ms = time_ms = max(self.time_ms, payload.time_ms)",
                "self.time_ms = time_ms = payload.time_ms",
            ),
        ),
        check="time order",
    ),
    Mutant(
        "reapply_after_restart",
        "Each entry is applied once: a snapshot's index is one too low, so its last entry is applied again",
        (
            Change(
                "quorate.node.replication.pinned_snapshot",
                "self.index = index\n        self.term",
                "self.index = index - 1\n        self.term",
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "old_snapshot_removed_too_early",
        "A compacted log always has a snapshot: the old snapshot is deleted before the new one is durable",
        (
            Change(
                _SNAPSHOTTER,
                "            pinned.close()\n",
                """            pinned.close()
            self._snapshots.remove_older(group.group_id, pinned.index)
""",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "results_matched_by_sequence_alone",
        "Clients get their own results: a batch is matched to another node's with the same sequence number",
        (Change(_PROPOSALS, "if batch.boot_id != self._boot_id or batch.origin != self._node_id:", "if False:"),),
        check="tests/components/node/replication/test_proposals.py::test_batch_from_another_boot_or_node_has_no_waiters",
    ),
    Mutant(
        "forwarded_batches_reversed",
        "FIFO client order: batches that a follower forwards together are appended in reverse order",
        (Change(_PROPOSALS, "self._forwarded.append((sender, batch))", "self._forwarded.appendleft((sender, batch))"),),
        check="node failed",
    ),
    Mutant(
        "retry_lost_proposals",
        "At-most-once execution: proposals in flight during a leader change are proposed again",
        (
            Change(
                _PROPOSALS,
                '"""The term restriction of the original submission."""',
                "commands: Sequence[bytes]",
            ),
            Change(
                _PROPOSALS,
                "_InFlightBatch(waiters, weight_bytes, first.term, charges)",
                "_InFlightBatch(waiters, weight_bytes, first.term, commands, charges)",
            ),
            Change(
                _PROPOSALS,
                """for item in in_flight.values():
            self._release(item.charges)
            self.callbacks.on_outcome_unknown(item.waiters)
        self.reject_pending(RejectReason.NO_LEADER)
""",
                """for item in reversed(in_flight.values()):
            retry = _Submission(item.commands, item.waiters, item.weight_bytes, item.term, item.charges)
            self._pending.appendleft(retry)
""",
            ),
        ),
        check="writes",
    ),
    Mutant(
        "waiters_of_lost_batches_dropped",
        "Every request gets a response or a disconnect: some requests wait forever after a leader change",
        (
            Change(
                _PROPOSALS,
                """self.abandon_in_flight()
        if leadership.role is not Role.LEADER:
""",
                "if leadership.role is not Role.LEADER:\n",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "snapshot_loses_term_of_evicted_entry",
        "Eviction changes nothing on disk: a snapshot whose last entry has been evicted is recorded with term 0",
        (
            Change(
                "quorate.consensus.common.state",
                "assert self.log.term_at(index) in (term, None), (index, term)",
                "term = self.log.term_at(index) or 0",
            ),
        ),
        check="snapshot",
    ),
    Mutant(
        "stores_compared_at_different_indexes",
        "Identical replicas are never reported as diverged: stores are hashed at different indexes",
        (
            Change(
                _GROUP,
                "if not self._holds_partial_entry() and self.applied_index == request.index:",
                "if not self._holds_partial_entry():",
            ),
        ),
        check="node failed",
    ),
    Mutant(
        "conflicting_leader_followed",
        "A survivor keeps its data: it follows a leader with another history",
        (Change("quorate.node.dispatcher", "return concerns_log and", "return False and"),),
        check=f"{_HISTORY_TESTS}::test_survivor_keeps_its_data_until_it_is_wiped",
    ),
    Mutant(
        "conflicting_snapshot_installed",
        "A survivor keeps its data: it installs a snapshot of another history",
        (
            Change(
                "quorate.node.storage.snapshot_transfers",
                "peer in history.conflicting_peers() or history.find_conflict(offer.index, header.marks)",
                "False",
            ),
        ),
        check=f"{_HISTORY_TESTS}::test_survivor_keeps_its_data_until_it_is_wiped",
    ),
    Mutant(
        "marks_lack_checksums",
        "A conflict is reported: two leaders of one term look the same",
        (Change(_HISTORY, "crc32(entry.payload)", "0"),),
        check=f"{_HISTORY_TESTS}::test_survivor_with_the_same_or_a_later_term_keeps_its_data",
    ),
    Mutant(
        "short_leader_log_accepted",
        "A conflict is reported: a leader's log may end before a committed entry",
        (Change(_HISTORY, "index = status.last_index + 1", "pass"),),
        check=f"{_HISTORY_TESTS}::test_survivor_with_the_same_or_a_later_term_keeps_its_data",
    ),
)
