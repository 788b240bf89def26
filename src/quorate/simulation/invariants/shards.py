"""Checks the invariants that span the shards of the objects service, and counts the rare events of sharding.

Each batch of a shard's log is examined once, when the first replica applies it. A node acts on a command only after
some replica has applied it, so this order respects causality across shards.

- "slot ownership": No slot has two owners, or is released while it has locks.
- "atomic commitment": An attempt commits only while all its participants are prepared, and never after it was aborted.
  Every participant resolves it with the primary's outcome, and the primary keeps its decision until they all have.
- "shard recovery": A recovered shard keeps everything that a survivor had applied, and reuses no revision. It may lose
  its part of an attempt, or its decision. `losses` records that for the workload's checks.

`find_leftover` describes what must be gone once the faults have ended.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.services.common.shard_map import ShardId, ShardMap
from quorate.services.common.table import Table
from quorate.services.objects.store.commands import (
    Adopt,
    Attempt,
    CachedResult,
    Command,
    Commit,
    Decide,
    Drain,
    Forget,
    Prepare,
    Release,
    Resolve,
    StoredTask,
    object_slot,
)
from quorate.services.objects.store.ownership import SlotState, StateRange
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import task_slot
from quorate.simulation.invariants.losses import RecoveryLosses, differing_decisions
from quorate.simulation.runtime.violation import Violation

RECOVERIES_KEY: Final = "in-doubt transactions recovered"
OVERLAPS_KEY: Final = "slot moves overlapping a transaction"
SHARDS_RECOVERED_KEY: Final = "shards recovered"

_decode_command: Final = msgspec.msgpack.Decoder(Command).decode


@dataclass(slots=True)
class _AttemptRecord:
    """The progress of one attempt of two-phase commit on all shards."""

    prepared: set[ShardId] = field(default_factory=set)
    """The participants that hold locks for it now."""
    is_committed: bool = False
    is_aborted: bool = False
    """Whether the primary has reported an abort, or a participant has discarded its part."""
    was_in_doubt: bool = False
    """Whether the primary was asked for the outcome while a participant was prepared."""
    lost_parts: set[ShardId] = field(default_factory=set)
    """The participants whose recovery has lost their `Prepare`."""
    is_decision_lost: bool = False
    """Whether the recovery of the primary has changed the outcome."""


class _CountingStore(Protocol):
    """A replica's store, which counts the commands that it has applied."""

    applied_count: int


@dataclass(slots=True)
class _Move:
    """The slots that are draining, or that were released and are not adopted yet."""

    version: int
    slots: range
    has_overlap: bool = False
    """Whether a cross-shard transaction had locks or a decision in the slots, or was refused because of the move."""


class ShardInvariants:
    """Follows the logs of all shards, and checks slot ownership and two-phase commit across them."""

    def __init__(self, coverage: Counter[str], on_violation: Callable[[Violation], None]) -> None:
        self.on_command: list[Callable[[NodeId, ShardId, Command], None]] = []
        """Callbacks for when the first replica has applied a command successfully."""
        self.latest_time_ms = 0
        """The latest timestamp in any shard's log."""
        self.losses: Final = RecoveryLosses()
        self.replicas: Final[dict[ShardId, dict[NodeId, _CountingStore]]] = defaultdict(dict)
        """The store of each node's latest replica of each shard, unless a fault has destroyed it for a recovery."""
        self.holders: Callable[[ShardId], Collection[NodeId]] = lambda shard: ()
        """Returns the nodes on which the directory has a replica of a shard."""
        self.now_s: Callable[[], float] = lambda: 0.0
        self._latest_stores: dict[ShardId, ObjectsStore] = {}
        """The store that was the first to apply each shard's latest batch."""
        self._coverage = coverage
        self._on_violation = on_violation
        self._applied_counts: Counter[ShardId] = Counter()
        self._ranges: dict[ShardId, tuple[StateRange, ...]] = {}
        self._attempts: dict[bytes, _AttemptRecord] = defaultdict(_AttemptRecord)
        self._move: _Move | None = None

    def on_applied(
        self,
        node: NodeId,
        store: ObjectsStore,
        applied_count: int,
        commands: Sequence[bytes],
        results: Sequence[ApplyResult],
    ) -> None:
        """Examine a batch that a replica has just applied, unless another replica was first."""
        shard = store.shard
        if applied_count <= self._applied_counts[shard]:
            return
        self._applied_counts[shard], self._latest_stores[shard] = applied_count, store
        self.latest_time_ms = max(self.latest_time_ms, store.clock_ms)
        may_change_ownership = shard not in self._ranges
        for data, result in zip(commands, results, strict=True):
            command = _decode_command(data)
            may_change_ownership |= not isinstance(command, Commit | Prepare | Resolve | Decide | Forget)
            if isinstance(result, Aborted):
                self._on_aborted(command, result)
                continue
            self._on_success(shard, command)
            if isinstance(command, Drain | Release | Adopt):
                self._on_move_step(store, command)
            for listener in tuple(self.on_command):
                listener(node, shard, command)
        if may_change_ownership:
            self._check_ownership(store)

    # --- shard recovery ----------------------------------------------------------------------

    def before_epoch(self, kept: ObjectsStore, applied_count: int, first_index: int) -> None:
        """Examine the store from which a recovered shard will continue. A crash may make the node start again."""
        shard, latest = kept.shard, self._latest_stores.get(kept.shard, ObjectsStore(kept.shard))
        for node, replica in self.replicas[shard].items():
            if node in self.holders(shard) and applied_count < replica.applied_count < first_index:
                text = f"shard {shard} kept {applied_count} commands, but node {node} had {replica.applied_count}"
                self._on_violation(Violation("shard recovery", text))
        others = [store for store in self._latest_stores.values() if store is not latest]
        has_losses = self.losses.record(latest, kept, others, self.now_s())
        for attempt_id in differing_decisions(latest, kept):
            self._attempts[attempt_id].is_decision_lost = True
        for attempt in latest.prepared:
            if attempt.id not in kept.prepared:
                self._attempts[attempt.id].prepared.discard(shard)
                self._attempts[attempt.id].lost_parts.add(shard)
        if first_index not in (first_indexes := self.losses.first_indexes.setdefault(shard, [])):
            first_indexes.append(first_index)
            self._coverage[SHARDS_RECOVERED_KEY] += 1
            self._coverage["shards recovered with lost writes"] += has_losses
            self._coverage["shards recovered with missed slot moves"] += kept.held_slots() != latest.held_slots()
        # Replicas of the previous epoch may still apply entries, which no longer matter.
        self._applied_counts[shard] = first_index

    def after_epoch_start(self, store: ObjectsStore) -> None:
        """Check the first state of a recovered shard."""
        self._check_ownership(store)
        used = self._latest_stores.get(store.shard, ObjectsStore(store.shard)).revision
        rows = [store.objects.get(key) for key in store.objects.keys(b"", None, len(store.objects))]
        lowest = min([store.revision, *(row[0] for row in rows if row is not None)])
        if lowest <= used:
            text = f"shard {store.shard} continues with revision {lowest}, but revisions up to {used} were used"
            self._on_violation(Violation("shard recovery", text))

    # --- two-phase commit --------------------------------------------------------------------

    def _on_success(self, shard: ShardId, command: Command) -> None:
        match command:
            case Prepare(attempt):
                record = self._attempts[attempt.id]
                if record.is_committed and shard not in record.prepared:
                    self._fail(attempt.id, f"was prepared on shard {shard} after it had committed")
                record.prepared.add(shard)
            case Commit(attempt=Attempt() as attempt):
                self._on_commit(shard, attempt, command.participants)
            case Resolve(attempt_id, is_committed):
                self._on_resolve(shard, attempt_id, is_committed)
            case Decide(attempt):
                self._on_decide(attempt)
            case Forget(attempt_ids):
                for attempt_id in attempt_ids:
                    record = self._attempts[attempt_id]
                    if record.is_committed and record.prepared:
                        self._fail(attempt_id, f"was forgotten while shards {sorted(record.prepared)} were prepared")

    def _on_aborted(self, command: Command, result: Aborted) -> None:
        if isinstance(command, Decide) and result.reason is AbortReason.ATTEMPT_ABORTED:
            record = self._on_decide(command.attempt)
            if record.is_committed and record.prepared:
                self._fail(command.attempt.id, "has committed, but its primary reported an abort")
            record.is_aborted = True
        is_two_phase = isinstance(command, Prepare | Decide) or (isinstance(command, Commit) and command.attempt)
        if is_two_phase and self._move is not None and result.slot is not None and result.slot in self._move.slots:
            self._move.has_overlap = True
        self._coverage["lock conflicts"] += result.reason is AbortReason.LOCKED
        self._coverage["commands for moved slots"] += result.reason is AbortReason.WRONG_SHARD
        self._coverage["late commits"] += isinstance(command, Commit) and result.reason is AbortReason.ATTEMPT_ABORTED

    def _on_commit(self, primary: ShardId, attempt: Attempt, participants: Sequence[ShardId]) -> None:
        record = self._attempts[attempt.id]
        if record.is_committed:
            return
        if record.is_aborted:
            self._fail(attempt.id, f"committed on shard {primary} after it was aborted")
        elif record.prepared | record.lost_parts != set(participants):
            self._fail(attempt.id, f"committed with participants {participants}, but {record.prepared} were prepared")
        record.is_committed = True
        self._coverage["cross-shard commits"] += 1
        self._coverage["commits on five shards"] += len({primary, *participants}) >= 5

    def _on_decide(self, attempt: Attempt) -> _AttemptRecord:
        record = self._attempts[attempt.id]
        record.was_in_doubt |= bool(record.prepared)
        return record

    def _on_resolve(self, shard: ShardId, attempt_id: bytes, is_committed: bool) -> None:
        record = self._attempts[attempt_id]
        if shard not in record.prepared:
            return
        if is_committed != record.is_committed:
            action, outcome = ("applied", "not committed") if is_committed else ("discarded", "committed")
            self._fail(attempt_id, f"was {action} on shard {shard}, but its primary has {outcome} it")
        record.prepared.remove(shard)
        record.is_aborted |= not is_committed
        if record.was_in_doubt and not record.prepared:
            record.was_in_doubt = False
            self._coverage[RECOVERIES_KEY] += 1
            self._coverage["in-doubt transactions committed"] += is_committed

    def _fail(self, attempt_id: bytes, text: str) -> None:
        if not self._attempts[attempt_id].is_decision_lost:
            self._on_violation(Violation("atomic commitment", f"attempt {attempt_id.hex()} {text}"))

    # --- ownership ---------------------------------------------------------------------------

    def _check_ownership(self, store: ObjectsStore) -> None:
        shard, ranges = store.shard, store.ownership.ranges()
        if self._ranges.get(shard) == ranges:
            return
        self._ranges[shard] = ranges
        for other, other_ranges in self._ranges.items():
            if other == shard:
                continue
            for start, end, _ in other_ranges:
                if store.ownership.count(start, end, SlotState.NOT_OWNED) != end - start:
                    text = f"shard {other} owns slots {start} to {end - 1}, and shard {shard} owns some of them too"
                    self._on_violation(Violation("slot ownership", text))

    def _on_move_step(self, store: ObjectsStore, command: Drain | Release | Adopt) -> None:
        version, slots, current = command.move.version, range(command.move.start, command.move.end), self._move
        if isinstance(command, Release) and store.prepared.touches(slots.start, slots.stop):
            self._on_violation(Violation("slot ownership", f"{command.move} released slots that have locks"))
        if not isinstance(command, Adopt):
            decided = (decision.attempt.primary_slot for decision in store.decisions.committed(len(store.decisions)))
            has_overlap = store.prepared.touches(slots.start, slots.stop) or any(slot in slots for slot in decided)
            had_overlap = current is not None and current.version == version and current.has_overlap
            self._move = _Move(version, slots, has_overlap or had_overlap)
        elif command.source is not None and current is not None and current.version == version:
            self._move = None
            self._coverage["slot moves"] += 1
            self._coverage[OVERLAPS_KEY] += current.has_overlap


def find_leftover(store: ObjectsStore, shard_map: ShardMap) -> str:
    """Return what a replica still has of a transaction or slot move, or "" if it has only what the map gives it."""
    expected = tuple((r.start, r.end, SlotState.OWNED) for r in shard_map.ranges if r.shard == store.shard)
    if store.ownership.ranges() != expected:
        return f"owns the slots {store.ownership.ranges()} instead of {expected}"
    if store.ownership.released is not None:
        return f"has not finished {store.ownership.released}"
    if store.prepared or store.locks:
        return f"has {len(store.prepared)} prepared transactions, or their locks"
    if store.decisions.committed(1):
        return "has a commit decision"
    for name, slot in _row_slots(store):
        if slot is not None and not store.ownership.owns(slot):
            return f"has not purged {name} in slot {slot}"
    return ""


def _row_slots(store: ObjectsStore) -> Iterator[tuple[str, int | None]]:
    """Yield a description and the slot of every object, cached result and task."""
    for key, _ in _rows(store.objects):
        yield "an object", object_slot(key)
    for _, data in _rows(store.results.rows):
        yield "a result", msgspec.msgpack.decode(data, type=CachedResult).slot
    for _, data in _rows(store.tasks.rows):
        yield "a task", task_slot(msgspec.msgpack.decode(data, type=StoredTask))


def _rows(table: Table) -> list[tuple[bytes, bytes]]:
    return [(key, row[1]) for key in table.keys(b"", None, len(table)) if (row := table.get(key))]
