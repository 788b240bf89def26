"""Mutants of eventually consistent objects: data types, durability, anti-entropy, handoff, quorums and sessions."""

from __future__ import annotations

from typing import Final

from tests.mutation.campaign import EVENTUAL
from tests.mutation.mutant import Change, Check, Mutant

_CALLS: Final = "quorate.services.objects.eventual.call_queues"
_CATCH_UP: Final = "quorate.services.objects.eventual.repair.catch_up"
_HANDOFF: Final = "quorate.services.objects.eventual.repair.handoff"
_PULL: Final = "quorate.services.objects.eventual.repair.pull"
_QUORUMS: Final = "quorate.services.objects.eventual.quorums"
_SWEEPER: Final = "quorate.services.objects.eventual.repair.sweeper"
_TABLE: Final = "quorate.services.objects.eventual.table"
_WRITER: Final = "quorate.services.objects.eventual.writer"


def _mutant(name: str, description: str, module: str, before: str, after: str, check: Check) -> Mutant:
    return Mutant(name, description, (Change(module, before, after),), service=EVENTUAL, check=check)


MUTANTS: Final = (
    _mutant(
        "reset_removes_foreign_tally",
        "Exact counters: a reset removes another replica's tally, and with it that replica's concurrent increments",
        "quorate.crdt.entry_store",
        "if type(entry) is Tally and dot[0] != self.replica:",
        "if False:",
        check="deleted data",
    ),
    _mutant(
        "deletion_removes_foreign_tally",
        "Exact counters: deleting an object removes the tallies of replicas that may be increasing them",
        _WRITER,
        "if not isinstance(entry, Tally) or self._is_final(key, dot[0]):",
        "if True:",
        check="deleted data",
    ),
    _mutant(
        "register_trusts_wall_clock",
        "Last writer wins: a write on a slow clock loses to a write that its predecessor had beaten",
        "quorate.crdt.datatypes",
        "self._store.clock.observe(latest_timestamp)",
        "pass",
        check="register order",
    ),
    _mutant(
        "reset_tallies_are_kept",
        "Bounded metadata: the owner of a tally that was reset does not remove it",
        _SWEEPER,
        "if key in table.reset_keys and slots.is_local:",
        "if False:",
        check="liveness",
    ),
    _mutant(
        "eventual_response_before_fsync",
        "Durability: a replica acknowledges a write that a power loss can still destroy",
        _CALLS,
        "self._host.local_log.when_durable(partial(self._finish_all, batch, results))",
        "self._finish_all(batch, results)",
        check="durability",
    ),
    _mutant(
        "delta_pushed_before_fsync",
        "Unique dots: a peer receives a dot that its writer can assign again after a crash",
        _WRITER,
        "self._host.local_log.when_durable(partial(self._on_durable, slots.peers, data))",
        "self._on_durable(slots.peers, data)",
        check="durability",
    ),
    _mutant(
        "logged_write_reported_as_not_executed",
        "Rejected requests: a write that times out while it waits for the disk is reported as not executed",
        _CALLS,
        "if call.is_logged:",
        "if False:",
        check="tests/components/services/objects/eventual/test_edge_cases.py"
        "::test_write_that_times_out_in_fsync_has_an_unknown_outcome",
    ),
    _mutant(
        "snapshot_loses_extra_contexts",
        "Deleted data: after a restart, an object that was ahead of its range forgets what it has removed",
        _TABLE,
        "self.extra_contexts.update(record.extra_contexts)",
        "pass",
        check="snapshot",
    ),
    _mutant(
        "merge_forgets_extra_context",
        "Deleted data: an object that is ahead of its range accepts entries again that it has removed",
        _TABLE,
        "if not self.contexts.at(slot_at(position)).covers(delta.context):",
        "if False:",
        check="deleted data",
    ),
    _mutant(
        "replica_id_reused_after_handoff",
        "Durability: a returning replica writes under its sealed ID, so the others take the writes for removed",
        _WRITER,
        "if table.replica_id and not any(",
        "if table.replica_id or False and not any(",
        check="durability",
    ),
    _mutant(
        "handoff_ends_at_first_confirmation",
        "Durability: a former replica drops its data before all current replicas have it",
        _HANDOFF,
        "handoff.unconfirmed.remove(node)",
        "handoff.unconfirmed.clear()",
        check="handoff",
    ),
    _mutant(
        "context_adopted_without_missing_objects",
        "Durability: a pull adopts a peer's context without the objects that only the peer has, which deletes them",
        _PULL,
        "self._wanted.update(dict.fromkeys(theirs))",
        "pass",
        check="durability",
    ),
    _mutant(
        "pull_ignores_deleted_objects",
        "Deleted data: a pull keeps an object that the peer has deleted",
        _PULL,
        "if any(dot in context for dot in decode_entries(state)):",
        "if False:",
        check="deleted data",
    ),
    _mutant(
        "pull_ignores_late_deltas",
        "Deleted data: a delta that arrives during a pull adds an entry that the peer has already removed",
        _PULL,
        "if self._target is not None and any(dot in self._target.at(slot) for dot in dots):",
        "if False:",
        check="tests/components/services/objects/eventual/test_pull.py::test_late_delta_does_not_restore_a_deleted_object",
    ),
    _mutant(
        "token_satisfied_across_gap",
        "Read your writes: a replica satisfies a token with its highest dot, although it lacks earlier ones",
        _QUORUMS,
        "        return all(context.covers(part.context) for",
        """        context = type(context)({name: (0, bounds[-1]) for name, bounds in context.bounds.items()})
        return all(context.covers(part.context) for""",
        check="session",
    ),
    _mutant(
        "token_omits_extra_context",
        "Monotonic reads: the token lacks the dots by which an object is ahead of its range",
        _CALLS,
        "if queue.key in self._table.extra_contexts:",
        "if False:",
        check="tests/components/services/objects/eventual/test_edge_cases.py"
        "::test_session_token_covers_a_write_that_arrived_by_read_repair",
    ),
    _mutant(
        "session_lost_while_members_are_unreachable",
        "Sessions: a partition is reported as a loss of data",
        _QUORUMS,
        "complete_rounds + 1 if all(members.values()) else 0",
        "complete_rounds + 1",
        check="session lost",
    ),
    _mutant(
        "quorum_read_counts_one_replica_twice",
        "Overlapping quorums: a request gathers one replica too few",
        _QUORUMS,
        "votes: dict[NodeId, View | None] = {}\n        digests",
        """first = self._placement.range_of(slot)
        votes: dict[NodeId, View | None] = dict.fromkeys(first.peers[:1], first.view)
        digests""",
        check="quorum",
    ),
    _mutant(
        "quorum_write_counts_timeouts",
        "Overlapping quorums: a replica that did not respond counts toward a write's quorum",
        _QUORUMS,
        "if isinstance(response, Logged):",
        "if response := response or Logged(slots.view):",
        check="quorum",
    ),
    _mutant(
        "new_replica_counts_before_it_has_the_data",
        "Overlapping quorums: a replica that has just received slots counts toward a quorum while it is still empty",
        _QUORUMS,
        "if self._host.node_id in view.voters and history.is_settled_in(view) else None",
        "if self._host.node_id in view.voters else None",
        check="quorum",
    ),
    _mutant(
        "catch_up_copies_nothing",
        "Overlapping quorums: a replica counts in a new replica set without having pulled from the earlier one",
        _CATCH_UP,
        "for node in sources:\n",
        "for node in ():\n",
        check="quorum",
    ),
    _mutant(
        "reset_discarded_while_its_writer_runs",
        "Exact counters: a replica discards the reset tally of a writer that can still increase it",
        _SWEEPER,
        "if is_merged and dot[0] != self._table.replica_id:",
        "if is_merged:",
        check="deleted data",
    ),
    _mutant(
        "replica_refuses_writes_while_peer_is_down",
        "Availability: a replica accepts writes only while it reaches all the others",
        _CALLS,
        "if not self._writer.has_room_for(update):",
        "if not self._writer.has_room_for(update) or not all(map(self._host.is_connected, slots.peers)):",
        check="availability",
    ),
)
