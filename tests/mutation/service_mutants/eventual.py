"""Mutants of eventually consistent objects: data types, durability, anti-entropy, handoff, quorums and sessions."""

from __future__ import annotations

from typing import Final

from tests.mutation.campaign import EVENTUAL
from tests.mutation.mutant import Change, Mutant

_CALLS: Final = "quorate.services.objects.eventual.call_queues"
_COORDINATOR: Final = "quorate.services.objects.eventual.coordinator"
_HANDOFF: Final = "quorate.services.objects.eventual.repair.handoff"
_PULL: Final = "quorate.services.objects.eventual.repair.pull"
_QUORUMS: Final = "quorate.services.objects.eventual.quorums"
_TABLE: Final = "quorate.services.objects.eventual.table"
_WRITER: Final = "quorate.services.objects.eventual.writer"


def _mutant(name: str, description: str, module: str, before: str, after: str) -> Mutant:
    return Mutant(name, description, (Change(module, before, after),), service=EVENTUAL)


MUTANTS: Final = (
    _mutant(
        "reset_removes_foreign_tally",
        "Exact counters: a reset removes another replica's tally, and with it that replica's concurrent increments",
        "quorate.crdt.entry_store",
        "if type(entry) is Tally and dot[0] != self.replica:",
        "if False:",
    ),
    _mutant(
        "deletion_removes_foreign_tally",
        "Exact counters: deleting an object removes the tallies of replicas that may be increasing them",
        _WRITER,
        "if not isinstance(entry, Tally) or self._is_final(key, dot[0]):",
        "if True:",
    ),
    _mutant(
        "register_trusts_wall_clock",
        "Last writer wins: a write on a slow clock loses to a write that its predecessor had beaten",
        "quorate.crdt.datatypes",
        "self._store.clock.observe(latest_timestamp)",
        "pass",
    ),
    _mutant(
        "reset_tallies_are_kept",
        "Bounded metadata: the owner of a tally that was reset does not remove it",
        _COORDINATOR,
        "if key in table.reset_keys and slots.is_local and",
        "if False and",
    ),
    _mutant(
        "eventual_response_before_fsync",
        "Durability: a replica acknowledges a write that a power loss can still destroy",
        _CALLS,
        "self._host.local_log.when_durable(partial(self._finish_all, batch, results))",
        "self._finish_all(batch, results)",
    ),
    _mutant(
        "delta_pushed_before_fsync",
        "Unique dots: a peer receives a dot that its writer can assign again after a crash",
        _WRITER,
        "self._host.local_log.when_durable(partial(self._on_durable, slots.peers, data))",
        "self._on_durable(slots.peers, data)",
    ),
    _mutant(
        "logged_write_reported_as_not_executed",
        "Rejected requests: a write that times out while it waits for the disk is reported as not executed",
        _CALLS,
        "if call.is_logged:",
        "if False:",
    ),
    _mutant(
        "snapshot_loses_extra_contexts",
        "Deleted data: after a restart, an object that was ahead of its range forgets what it has removed",
        _TABLE,
        "self.extra_contexts.update(record.extra_contexts)",
        "pass",
    ),
    _mutant(
        "merge_forgets_extra_context",
        "Deleted data: an object that is ahead of its range accepts entries again that it has removed",
        _TABLE,
        "if not self.contexts.at(slot_at(position)).covers(delta.context):",
        "if False:",
    ),
    _mutant(
        "replica_id_reused_after_handoff",
        "Durability: a returning replica writes under its sealed ID, so the others take the writes for removed",
        _WRITER,
        "if table.replica_id and not any(",
        "if table.replica_id or False and not any(",
    ),
    _mutant(
        "handoff_ends_at_first_confirmation",
        "Durability: a former replica drops its data before all current replicas have it",
        _HANDOFF,
        "handoff.unconfirmed.remove(node)",
        "handoff.unconfirmed.clear()",
    ),
    _mutant(
        "context_adopted_without_missing_objects",
        "Durability: a pull adopts a peer's context without the objects that only the peer has, which deletes them",
        _PULL,
        "self._wanted.update(dict.fromkeys(theirs))",
        "pass",
    ),
    _mutant(
        "pull_ignores_deleted_objects",
        "Deleted data: a pull keeps an object that the peer has deleted",
        _PULL,
        "if any(dot in context for dot in decode_entries(state)):",
        "if False:",
    ),
    _mutant(
        "pull_ignores_late_deltas",
        "Deleted data: a delta that arrives during a pull adds an entry that the peer has already removed",
        _PULL,
        "if self._target is not None and any(dot in self._target.at(slot) for dot in dots):",
        "if False:",
    ),
    _mutant(
        "token_satisfied_across_gap",
        "Read your writes: a replica satisfies a token with its highest dot, although it lacks earlier ones",
        _QUORUMS,
        "        return all(context.covers(part.context) for",
        """        context = type(context)({name: (0, bounds[-1]) for name, bounds in context.bounds.items()})
        return all(context.covers(part.context) for""",
    ),
    _mutant(
        "token_omits_extra_context",
        "Monotonic reads: the token lacks the dots by which an object is ahead of its range",
        _CALLS,
        "if queue.key in self._table.extra_contexts:",
        "if False:",
    ),
    _mutant(
        "session_lost_while_members_are_unreachable",
        "Sessions: a partition is reported as a loss of data",
        _QUORUMS,
        "complete_rounds + 1 if all(members.values()) else 0",
        "complete_rounds + 1",
    ),
    _mutant(
        "quorum_read_counts_one_replica_twice",
        "Overlapping quorums: a request gathers one replica too few",
        _QUORUMS,
        "needed = options.replicas.count(slots.replica_count)\n",
        "needed = max(1, options.replicas.count(slots.replica_count) - 1)\n",
    ),
    _mutant(
        "quorum_write_counts_timeouts",
        "Overlapping quorums: a replica that did not respond counts toward a write's quorum",
        _QUORUMS,
        "if isinstance(response, Logged):",
        "if True:",
    ),
    _mutant(
        "replica_refuses_writes_while_peer_is_down",
        "Availability: a replica accepts writes only while it reaches all the others",
        _CALLS,
        "if self._host.local_log.is_full():",
        "if self._host.local_log.is_full() or not all(map(self._host.is_connected, slots.peers)):",
    ),
)
