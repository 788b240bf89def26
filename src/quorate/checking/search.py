"""Backtracking search for a linearization of one object's operations (Wing and Gong, with Lowe's improvements).

See J. M. Wing, C. Gong, *Testing and Verifying Concurrent Objects* (1993), and G. Lowe, *Testing for Linearizability*
(2017).

An order of operations explains a history if each operation takes effect at one instant between its invocation and its
return, and the resulting states match the recorded results. The search walks through the *return points* of the
operations in time order. At each point, the returning operation must have taken effect. If it has, the search advances.
Otherwise, it chooses one of the pending operations to take effect now. This is Lowe's just-in-time linearization:
nothing has to take effect until a return requires it.

A *configuration* consists of the return point, the set of pending operations that have taken effect, and the state.
Each configuration is visited only once. The set is a bit mask whose bits are reused after a return, so a configuration
takes a few machine words regardless of the length of the history.

**Optional operations** may be omitted from the order. They are the operations with an unknown outcome, which stay
pending forever, and, during shrinking, those on which the counterexample should not depend. The latter have return
points too, where skipping the operation is one more choice. Optional operations make the search space explode, and four
rules prune it. Below, a *completion* of a configuration is a sequence of operations that leads from it to the end of
the history.

1. *Apply reads eagerly.* An operation that never changes the state takes effect as soon as it can, without branching.
   It can be moved to the front of any completion, because it does not affect the operations in between. (This is not
   true of a write that happens to write the current value, which may be needed later.) An optional operation that would
   leave the state unchanged is not tried, since omitting it uses one operation fewer.
2. *Equivalent operations are interchangeable.* Among pending operations with the same action, only the one that returns
   first is tried. In a completion that starts with another one, the two can be swapped.
3. *Prefer fewer optional operations.* If two configurations differ only in the optional operations used, and one used a
   subset of the other's, it has every completion that the other has. The other is not visited.
4. *An optional operation must affect the next one.* If the next operation would reach the same state without it, a
   configuration that is also visited reaches that state with one optional operation fewer.

The rules are sound in combination. Suppose that the search fails although some visited configuration has a completion,
and choose the completion with the fewest operations. Its first step was either taken, or replaced by an equivalent step
(1, 2), or led to a configuration that was already visited or is dominated by a visited one (3), or is available from
the configuration before the optional operation (4). In the last case, that earlier configuration was visited too. Its
completion is no longer, starts with the same step, and cannot be pruned by rule 4 indefinitely. In every case, some
visited configuration has a shorter completion, which contradicts the choice. An empty completion means that the search
succeeded.

Two more rules detect dead ends. First, if the only possible producer of a value has taken effect and an observer of
that value has not been invoked yet, the value must not change until then. Second, if appends are the only changes, a
state that is not a prefix of the next observed value cannot be completed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quorate.checking.models import IMPOSSIBLE, NO_VALUE, Action, State

PROGRESS_INTERVAL_STEPS = 1 << 16
"""Number of steps between two calls of the `progress` callback."""


@dataclass(slots=True)
class Candidate:
    """An operation for the linearizability search to order, with its time window as indexes into sorted events."""

    op_id: int
    """The caller's identifier for the operation."""
    action: Action
    invoked: int
    returned: int
    required: bool
    rank: int
    """Candidates with a lower rank are tried first. This is a heuristic that affects only the running time."""
    predecessors: tuple[int, ...] = ()
    """IDs of required candidates that must take effect before this one, even if they are concurrent with it."""


@dataclass(slots=True)
class SearchBudget:
    """The number of steps that the linearizability search may still take before it gives up undecided.

    A step is one attempt to apply one operation to one state.
    """

    steps: int
    progress: Callable[[int], None] | None = None
    """Called periodically with the number of remaining steps."""


class PathNode(NamedTuple):
    """A linked list of the operations that the linearizability search has ordered so far, newest first.

    Configurations share their common prefix.
    """

    parent: PathNode | None
    op_id: int
    length: int


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The outcome of a linearization search, including the furthest point that it reached."""

    found_order: bool
    """Whether a valid order was found. If not, none exists, unless `exhausted` is set."""
    exhausted: bool
    """Whether the budget ran out before the search reached a conclusion."""
    blocking_op_id: int | None
    """The operation whose return point no attempted order got past, or `None` if an order was found."""
    path: PathNode | None
    """The longest order that reaches that return point, or the complete order."""
    state: State
    """The state after `path`."""

    @property
    def order(self) -> list[int]:
        op_ids, path = [], self.path
        while path is not None:
            op_ids.append(path.op_id)
            path = path.parent
        return op_ids[::-1]


class _PendingOp(NamedTuple):
    """An invoked operation that the linearizability search may apply at a return point."""

    bit: int
    apply: Callable[[State], State]
    op_id: int
    required: bool
    read_only: bool
    """Whether the operation never changes the state."""
    prerequisites: int
    """Mask of the operations that must take effect first: its predecessors, and equivalent operations that return
    earlier.
    """


class _ReturnPoint(NamedTuple):
    """A point in the linearizability search where an operation returns, with those that may take effect then."""

    op_id: int
    event_index: int
    bit: int
    required: bool
    pending: list[_PendingOp]
    """In the order in which they are tried, with required operations first."""
    optional_mask: int
    """Mask of the pending operations that are optional."""
    carryover_mask: int
    """Mask of the operations that were also pending at the previous return point."""
    next_observed: State
    """In an append-only history, the next value observed by an operation invoked after this point. Otherwise
    `NO_VALUE`.
    """


@dataclass(slots=True)
class _Frame:
    """A frame of the linearizability search's backtracking stack: a configuration and the choices to try from it."""

    point_index: int
    done_mask: int
    state: State
    path: PathNode | None
    choices: list[tuple[_PendingOp | None, State]]
    """Pairs of an operation and the resulting state. `None` means skipping the optional operation that returns here."""
    next_choice: int = 0


def search(
    candidates: Sequence[Candidate],
    initial: State,
    budget: SearchBudget,
    held_until: Mapping[State, int],
    append_only: bool,
) -> SearchResult:
    """Search for an order that contains all required candidates and any subset of the optional ones.

    Args:
        candidates: The operations on one object.
        initial: The object's initial state.
        budget: The step limit. The steps taken are subtracted from it.
        held_until: Maps each state that can never recur to the event index until which it must persist.
        append_only: Whether appends are the only operations that change the state.
    """
    return _Search(_TimelineBuilder(candidates, append_only).build(), initial, budget, held_until).run()


class _TimelineBuilder:
    """Precomputes the pending operations at each return point of the linearizability search.

    It assigns each operation a bit, and reuses bits after a return.
    """

    def __init__(self, candidates: Sequence[Candidate], append_only: bool) -> None:
        self._candidates = candidates
        self._by_id = {candidate.op_id: candidate for candidate in candidates}
        # An operation with an ordering constraint is not interchangeable with equivalent operations.
        self._constrained = {
            op_id
            for candidate in candidates
            if candidate.predecessors
            for op_id in (candidate.op_id, *candidate.predecessors)
        }
        class_ids: dict[Hashable, int] = {}
        self._equivalence_classes = {
            candidate.op_id: class_ids.setdefault((candidate.action.identity, candidate.required), len(class_ids))
            for candidate in candidates
        }
        self._bits: dict[int, int] = {}
        """Maps the ID of each pending operation to its bit."""
        self._observers: list[Candidate] = []
        """In an append-only history, the required operations that observe a value, latest invocation first."""
        if append_only:
            observers = (
                candidate
                for candidate in candidates
                if candidate.required and candidate.action.observes is not NO_VALUE
            )
            self._observers = sorted(observers, key=lambda candidate: candidate.invoked, reverse=True)

    def build(self) -> list[_ReturnPoint]:
        points = []
        bits = self._bits
        not_invoked = sorted(self._candidates, key=lambda candidate: candidate.invoked, reverse=True)
        free_bits: list[int] = []
        bit_count = 0
        last_required_return = max(
            (candidate.returned for candidate in self._candidates if candidate.required), default=-1
        )
        # Optional operations that return after all required ones need no return point.
        returning_candidates = (
            candidate for candidate in self._candidates if candidate.returned <= last_required_return
        )
        for returning in sorted(returning_candidates, key=lambda candidate: (candidate.returned, candidate.op_id)):
            event_index = returning.returned
            finished = [op_id for op_id in bits if self._by_id[op_id].returned < event_index]
            free_bits += [bits.pop(op_id) for op_id in finished]
            carryover_mask = sum(bits.values())
            while not_invoked and not_invoked[-1].invoked < event_index:
                invoked = not_invoked.pop()
                if not free_bits:
                    free_bits.append(1 << bit_count)
                    bit_count += 1
                bits[invoked.op_id] = free_bits.pop()
            points.append(self._make_point(returning, carryover_mask))
        return points

    def _make_point(self, returning: Candidate, carryover_mask: int) -> _ReturnPoint:
        bits, by_id = self._bits, self._by_id
        pending: list[tuple[Candidate, _PendingOp]] = []
        optional_mask = 0
        class_masks: dict[int, int] = {}
        """Maps each equivalence class to the mask of its members that return earlier."""
        for candidate in sorted(
            map(by_id.__getitem__, bits), key=lambda candidate: (candidate.returned, candidate.op_id)
        ):
            bit = bits[candidate.op_id]
            if not candidate.required:
                optional_mask |= bit
            prerequisites = 0
            if candidate.op_id not in self._constrained:
                class_id = self._equivalence_classes[candidate.op_id]
                prerequisites = class_masks.get(class_id, 0)
                class_masks[class_id] = prerequisites | bit
            predecessors = [by_id[op_id] for op_id in candidate.predecessors]
            if all(other.op_id in bits or other.returned < returning.returned for other in predecessors):
                prerequisites |= sum(bits.get(other.op_id, 0) for other in predecessors)
                read_only = not candidate.action.mutates
                pending.append(
                    (
                        candidate,
                        _PendingOp(
                            bit, candidate.action.apply, candidate.op_id, candidate.required, read_only, prerequisites
                        ),
                    )
                )
        pending.sort(key=lambda pair: (not pair[0].required, pair[0].rank))
        pending_ops = [pending_op for _, pending_op in pending]
        while self._observers and self._observers[-1].invoked < returning.returned:
            self._observers.pop()
        next_observed = self._observers[-1].action.observes if self._observers else NO_VALUE
        bit = bits[returning.op_id]
        return _ReturnPoint(
            returning.op_id,
            returning.returned,
            bit,
            returning.required,
            pending_ops,
            optional_mask,
            carryover_mask,
            next_observed,
        )


class _Search:
    """One depth-first search for a linearization of an object's operations. Call `run` only once."""

    def __init__(
        self, points: list[_ReturnPoint], initial: State, budget: SearchBudget, held_until: Mapping[State, int]
    ) -> None:
        self._points = points
        self._held_until = held_until
        self._budget = budget
        self._seen: dict[tuple[int, int, State], tuple[int, ...]] = {}
        """Maps (return point, mask of applied required operations, state) to the minimal masks of optional operations
        used.
        """
        self._frames: list[_Frame] = []
        self._furthest = _Frame(-1, 0, initial, None, [])

    def run(self) -> SearchResult:
        budget = self._budget
        next_report = budget.steps - PROGRESS_INTERVAL_STEPS
        start = self._furthest
        found_order = self._enter(0, 0, start.state, None, IMPOSSIBLE)
        while self._frames and not found_order and budget.steps > 0:
            if budget.steps <= next_report and budget.progress is not None:
                budget.progress(budget.steps)
                next_report = budget.steps - PROGRESS_INTERVAL_STEPS
            frame = self._frames[-1]
            if frame.next_choice == len(frame.choices):
                self._frames.pop()
                continue
            operation, state = frame.choices[frame.next_choice]
            frame.next_choice += 1
            if operation is None:
                found_order = self._skip_optional(frame)
                continue
            path = PathNode(frame.path, operation.op_id, frame.path.length + 1 if frame.path else 1)
            state_without_optional = IMPOSSIBLE if operation.required else frame.state
            found_order = self._enter(
                frame.point_index, frame.done_mask | operation.bit, state, path, state_without_optional
            )
        furthest = self._furthest
        exhausted = not found_order and bool(self._frames)
        blocking_op_id = None if found_order or furthest.point_index < 0 else self._points[furthest.point_index].op_id
        return SearchResult(found_order, exhausted, blocking_op_id, furthest.path, furthest.state)

    def _enter(
        self, point_index: int, done_mask: int, state: State, path: PathNode | None, state_without_optional: State
    ) -> bool:
        """Enter a configuration and advance to the first return point that blocks. Return whether the end was reached.

        `state_without_optional` is the state before the optional operation that led here (for rule 4), or `IMPOSSIBLE`
        if there was no such operation.
        """
        points = self._points
        while True:
            while point_index < len(points) and done_mask & points[point_index].bit:
                point_index += 1
                if point_index < len(points):
                    done_mask &= points[point_index].carryover_mask
            if point_index == len(points):
                self._furthest = _Frame(point_index, done_mask, state, path, [])
                return True
            choices: list[tuple[_PendingOp | None, State]] = []
            applied_read = False
            pending = points[point_index].pending
            next_observed = points[point_index].next_observed
            must_keep_state = self._held_until.get(state, 0) > points[point_index].event_index
            self._budget.steps -= len(pending)
            for operation in pending:
                bit, apply, op_id, required, read_only, prerequisites = operation
                if done_mask & bit or done_mask & prerequisites != prerequisites:
                    continue
                next_state = apply(state)
                if next_state is IMPOSSIBLE:
                    continue
                if read_only:
                    done_mask |= bit
                    path = PathNode(path, op_id, path.length + 1 if path else 1)
                    applied_read = True
                elif (
                    not must_keep_state
                    and (required or next_state != state)
                    and (next_observed is NO_VALUE or _is_prefix(next_state, next_observed))
                    and (state_without_optional is IMPOSSIBLE or apply(state_without_optional) != next_state)
                ):
                    choices.append((operation, next_state))
            if not applied_read:
                break
            # The read may have unblocked other operations or this return point, so loop again. It may also be the
            # reason that the optional operation was needed, so rule 4 no longer applies.
            state_without_optional = IMPOSSIBLE
        if not points[point_index].required:
            choices.append((None, state))
        self._push_if_new(_Frame(point_index, done_mask, state, path, choices))
        return False

    def _skip_optional(self, frame: _Frame) -> bool:
        """Advance past this return point by marking its optional operation as done without applying it."""
        return self._enter(
            frame.point_index,
            frame.done_mask | self._points[frame.point_index].bit,
            frame.state,
            frame.path,
            IMPOSSIBLE,
        )

    def _push_if_new(self, frame: _Frame) -> None:
        """Push `frame` onto the search stack, unless it was already visited or is dominated (rule 3)."""
        optional_mask = self._points[frame.point_index].optional_mask
        key = (frame.point_index, frame.done_mask & ~optional_mask, frame.state)
        used = frame.done_mask & optional_mask
        seen = self._seen.get(key, ())
        if any(other & used == other for other in seen):
            return
        self._seen[key] = (*(other for other in seen if used & other != used), used)
        self._frames.append(frame)
        furthest = self._furthest
        length = frame.path.length if frame.path else 0
        if frame.point_index > furthest.point_index or (
            frame.point_index == furthest.point_index and length > (furthest.path.length if furthest.path else 0)
        ):
            self._furthest = frame


def _is_prefix(state: State, next_observed: State) -> bool:
    return state is None or (
        isinstance(state, str) and isinstance(next_observed, str) and next_observed.startswith(state)
    )
