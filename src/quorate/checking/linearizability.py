"""Checks a history for linearizability key by key, within a step limit, and shrinks a failure to a counterexample.

A history is linearizable if each operation appears to take effect at one instant between its invocation and its return
(M. Herlihy, J. Wing, *Linearizability: A Correctness Condition for Concurrent Objects*, 1990). The property is local,
so each key is checked independently. The search itself is in `search`. This module prepares its input and builds the
counterexample.

**Before the search**, observed values narrow the time windows of operations. If only one operation can have produced a
value that a completed operation observed, the producer took effect before the observer returned, and the observer took
effect after the producer was invoked. A write with an unknown outcome whose value was read thus becomes required and no
longer multiplies the possibilities. This does not apply to histories with appends, or to the initial value null. In a
queue, the order of the dequeues also constrains the order of the enqueues.

**After the search**, the counterexample is shrunk. Removing operations would be unsound: without its write, a read
would be invalid for a reason that the original history does not have. Instead, the shrinker makes an operation
optional, so that it may take effect within its time window or not at all. The remaining operations are then impossible
*regardless of what the others did*. The report also includes the producers of the observed values, so that the reader
can see where each value came from.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from quorate.checking.history import HistoryError, Operation
from quorate.checking.models import LOCK, NO_VALUE, Action, Model, State
from quorate.checking.search import Candidate, SearchBudget, SearchResult, search

DEFAULT_MAX_STEPS = 20_000_000
"""This many steps take 5 to 26 seconds and up to 1 GB of memory."""
MAX_SHRINK_STEPS = 1_000_000
"""Step limit for shrinking a counterexample. Reaching it only makes the report longer."""


class Verdict(enum.Enum):
    """Whether a history is linearizable. `UNDECIDED` means that the step limit was reached and is not a pass."""

    VALID = "valid"
    INVALID = "invalid"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The verdict of a linearizability check, with a counterexample if the history is invalid."""

    verdict: Verdict
    """Whether the history is linearizable."""
    operations: int
    """Number of operations in the history."""
    keys: int
    """Number of distinct keys in the history."""
    steps: int
    """Number of search steps taken. A step is one attempt to apply one operation to one state."""
    key: str | None = None
    """The invalid key, or the first undecided key."""
    counterexample: tuple[Operation, ...] = ()
    """A small set of operations that together cannot be linearized, in invocation order."""
    order: tuple[Operation, ...] = ()
    """A longest valid order of operations from the counterexample."""
    state: str = ""
    """Description of the state after `order`."""
    stuck: tuple[Operation, ...] = ()
    """The operations that are pending after `order` and cannot extend it."""


def check(
    operations: Iterable[Operation],
    model: Model,
    max_steps: int = DEFAULT_MAX_STEPS,
    progress: Callable[[int, int], None] | None = None,
) -> CheckResult:
    """Check whether a history is linearizable with respect to `model`.

    Args:
        operations: The history.
        model: The sequential specification, such as `MODELS["kv"]`.
        max_steps: Limits the work, and so the memory (at most about 100 bytes per step). The steps are divided among
            the keys. A given history takes the same number of steps on every machine.
        progress: Called periodically with the number of operations on finished keys and the number of steps taken.

    Returns:
        The verdict and, if the history is invalid, a counterexample.

    Raises:
        HistoryError: An operation is malformed for this model, or a process has overlapping operations.

    Example:
        ```python
        with open("history.jsonl", "rb") as file:
            result = check(read_json_lines(file), MODELS["kv"])
        assert result.verdict is Verdict.VALID
        ```
    """
    all_operations = list(operations)
    _validate_processes(all_operations)
    by_key: defaultdict[str | None, list[Operation]] = defaultdict(list)
    for operation in all_operations:
        by_key[operation.key].append(operation)
    key_histories = [(key, _KeyHistory(key_history, model)) for key, key_history in by_key.items()]
    steps = checked = 0
    undecided: list[str | None] = []
    for key_index, (key, key_history) in enumerate(key_histories):
        allowance = (max_steps - steps) // (len(key_histories) - key_index)

        def report(remaining: int, allowance: int = allowance, steps: int = steps, checked: int = checked) -> None:
            if progress is not None:
                progress(checked, steps + allowance - remaining)

        budget = SearchBudget(allowance, report)
        _, result = key_history.search(key_history.known, key_history.simplified_unknown(), budget)
        steps += allowance - budget.steps
        checked += len(key_history.operations)
        if result.exhausted:
            undecided.append(key)
        elif not result.found_order:
            return _with_counterexample(
                key_history,
                _CounterexampleShrinker(key_history).run(),
                CheckResult(Verdict.INVALID, len(all_operations), len(by_key), steps, key),
            )
    verdict = Verdict.UNDECIDED if undecided else Verdict.VALID
    return CheckResult(verdict, len(all_operations), len(by_key), steps, undecided[0] if undecided else None)


def _validate_processes(operations: Sequence[Operation]) -> None:
    """Raise `HistoryError` unless every process is sequential.

    An overlap means that the recorded times are unreliable.
    """
    last_by_process: dict[int | str, Operation] = {}
    for operation in sorted(operations, key=lambda op: op.invoked_at):
        if operation.returned_at is not None and operation.returned_at < operation.invoked_at:
            raise HistoryError(operation.line, f"{operation.f} returned before it was invoked")
        previous = last_by_process.get(operation.process)
        if previous is not None and (previous.returned_at is None or previous.returned_at > operation.invoked_at):
            raise HistoryError(
                operation.line,
                f"process {operation.process!r} invokes {operation.f} while its {previous.f} on line {previous.line} "
                "may still be running",
            )
        last_by_process[operation.process] = operation


class _KeyHistory:
    """The recorded operations on one key, prepared for the linearizability search.

    An operation's ID is its index in `operations`. `known` and `unknown` divide the IDs by whether the outcome is
    known. `invoked` and `returned` give each operation's indexes in the sorted sequence of all events.
    """

    def __init__(self, operations: list[Operation], model: Model) -> None:
        self.model = model
        self.operations = operations
        self.actions = [model.action(operation) for operation in operations]
        self.known = [op_id for op_id, op in enumerate(operations) if op.returned_at is not None]
        # A read-only operation with an unknown outcome constrains nothing, so it is omitted.
        self.unknown = {
            op_id: self.actions[op_id]
            for op_id, op in enumerate(operations)
            if op.returned_at is None and self.actions[op_id].mutates
        }
        self.composes = any(action.composes for action in self.actions)
        self.end_index = 2 * len(operations)
        """An event index after all events."""
        self.invoked = [0] * len(operations)
        self.returned = [self.end_index] * len(operations)
        self._predecessor: dict[int, int] = {}
        """Maps an operation to the previous one of its process, if that returned at the very time of the invocation."""
        # At equal times, invocations sort before returns, so that a tie imposes no order.
        events = [(op.invoked_at, 0, op_id) for op_id, op in enumerate(operations)]
        events += [(op.returned_at, 1, op_id) for op_id, op in enumerate(operations) if op.returned_at is not None]
        for event_index, (_, is_return, op_id) in enumerate(sorted(events)):
            (self.returned if is_return else self.invoked)[op_id] = event_index
        last_by_process: dict[int | str, int] = {}
        for op_id in sorted(range(len(operations)), key=lambda op_id: operations[op_id].invoked_at):
            previous = last_by_process.get(operations[op_id].process)
            if previous is not None and operations[previous].returned_at == operations[op_id].invoked_at:
                self._predecessor[op_id] = previous
            last_by_process[operations[op_id].process] = op_id

    def simplified_unknown(self) -> dict[int, Action]:
        """Return the actions with unknown outcomes, dropping or merging those that cannot affect the verdict.

        A write whose value no operation compares with only overwrites the previous value. If no action requires the
        state to differ from some value either, the write can be dropped, because nothing between it and the next write
        can have inspected the state. Otherwise, all such unconditional writes are equivalent.
        """
        if self.composes or self.model.fifo or self.model is LOCK:
            return self.unknown
        compared = {action.compares for action in self.actions}
        excludes = any(action.excludes for action in self.actions)
        unknown = {}
        for op_id, action in self.unknown.items():
            if action.produces is None or action.produces in compared:
                unknown[op_id] = action
            elif excludes:
                unknown[op_id] = _write_action(_OTHER_VALUE) if action.compares is NO_VALUE else action
        return unknown

    def search(
        self, required: Iterable[int], optional: Mapping[int, Action], budget: SearchBudget, *, lookahead: bool = True
    ) -> tuple[list[Candidate], SearchResult]:
        """Search for an order of all `required` operations and any of the `optional` ones.

        The required operations must have known outcomes. Disabling `lookahead` turns off pruning based on later
        observations, so that the longest order ends at a point where a reader can see the conflict.
        """
        by_id = {op_id: self._make_candidate(op_id, self.actions[op_id], True) for op_id in required}
        by_id |= {op_id: self._make_candidate(op_id, action, False) for op_id, action in optional.items()}
        for op_id, previous in self._predecessor.items():
            if op_id in by_id and previous in by_id and by_id[previous].required:
                by_id[op_id].predecessors = (previous,)
        candidates = list(by_id.values())
        held_until: dict[State, int] = {}
        append_only = lookahead and all(
            candidate.action.composes for candidate in candidates if candidate.action.mutates
        )
        if lookahead and not self.composes:
            producers = _narrow_time_windows(candidates)
            if self.model.fifo:
                _add_fifo_constraints(candidates, producers, self.end_index)
            else:
                for candidate in candidates:
                    value = candidate.action.observes
                    if candidate.required and value in producers:
                        held_until[value] = max(candidate.invoked, held_until.get(value, 0))
        return candidates, search(candidates, self.model.initial, budget, held_until, append_only)

    def _make_candidate(self, op_id: int, action: Action, required: bool) -> Candidate:
        returned = self.returned[op_id]
        return Candidate(op_id, action, self.invoked[op_id], returned, required, returned)


_OTHER_VALUE = ("some other value",)
"""A state that differs from every frozen value."""


def _write_action(value: State) -> Action:
    return Action(lambda _: value, ("producing", value), value)


def _narrow_time_windows(candidates: Collection[Candidate]) -> dict[State, Candidate]:
    """Narrow the candidates' time windows using observed values.

    Return the values that have a unique producer, mapped to it.
    """
    producer_counts = Counter(candidate.action.produces for candidate in candidates)
    unique_producers = {
        candidate.action.produces: candidate
        for candidate in candidates
        if candidate.action.produces not in (NO_VALUE, None) and producer_counts[candidate.action.produces] == 1
    }
    for observer in candidates:
        producer = unique_producers.get(observer.action.observes) if observer.required else None
        # If the value was observed before its producer was invoked, leave the violation for the search to find.
        if producer is not None and producer is not observer and producer.invoked <= observer.returned:
            producer.required = True
            producer.returned = min(producer.returned, observer.returned)
            observer.invoked = max(observer.invoked, producer.invoked)
    return unique_producers


def _add_fifo_constraints(candidates: Collection[Candidate], producers: dict[State, Candidate], end_index: int) -> None:
    """Order concurrent enqueues by the dequeues of their values, if those dequeues do not overlap.

    Otherwise the search would guess the order of two enqueues and discover a wrong guess only at the dequeues, after
    backtracking through all the choices in between.
    """
    dequeues: dict[State, list[Candidate]] = {}
    for candidate in candidates:
        if candidate.action.observes not in (NO_VALUE, None):
            dequeues.setdefault(candidate.action.observes, []).append(candidate)
    # A dequeue with an unknown outcome may have removed any value.
    has_unknown_dequeue = any(
        candidate.action.produces is candidate.action.observes is NO_VALUE for candidate in candidates
    )
    active: list[tuple[Candidate, Candidate | None]] = []
    for value, enqueue in sorted(producers.items(), key=lambda item: item[1].invoked):
        matching = dequeues.get(value, [])
        if len(matching) > 1 or (matching and not matching[0].required) or (has_unknown_dequeue and not matching):
            continue
        dequeue = matching[0] if matching else None
        enqueue.rank = dequeue.returned if dequeue else end_index
        active = [pair for pair in active if pair[0].returned > enqueue.invoked]
        for other, other_dequeue in active:
            if other_dequeue and other_dequeue.returned < (dequeue.invoked if dequeue else end_index):
                enqueue.predecessors += (other.op_id,)
            elif dequeue and dequeue.returned < (other_dequeue.invoked if other_dequeue else end_index):
                other.predecessors += (enqueue.op_id,)
        active.append((enqueue, dequeue))


class _CounterexampleShrinker:
    """Shrinks a counterexample by making operations optional for as long as the history stays non-linearizable."""

    def __init__(self, key_history: _KeyHistory) -> None:
        self._key_history = key_history
        self._budget = SearchBudget(MAX_SHRINK_STEPS)
        self._in_scope: list[int] = []
        """The operations invoked before the return point that no order gets past."""

    def run(self) -> list[int]:
        """Return the IDs of a small set of operations that suffices to show the violation."""
        key_history = self._key_history
        by_return = sorted(key_history.known, key=lambda op_id: key_history.returned[op_id])
        # Binary search for the shortest impossible prefix, in order of return time.
        low, high = 0, len(by_return)
        while low < high:
            middle = (low + high) // 2
            self._limit_scope(by_return[middle])
            if self._is_impossible(by_return[: middle + 1]):
                high = middle
            else:
                low = middle + 1
        if high == len(by_return):
            return key_history.known
        self._limit_scope(by_return[high])
        required = sorted(by_return[: high + 1])
        blocking = {by_return[high]}
        for removable in (
            {op_id for op_id in required if key_history.actions[op_id].excludes},
            {op_id for op_id in required if not key_history.actions[op_id].mutates},
        ):
            required = self._try_remove(required, removable - blocking)
        if key_history.model.fifo:
            # Removing both the enqueue and the dequeue of an item leaves a well-formed queue history.
            items: dict[State, set[int]] = {}
            for op_id in required:
                action = key_history.actions[op_id]
                value = action.observes if action.produces is NO_VALUE else action.produces
                items.setdefault(value, set()).add(op_id)
            required = self._reduce(required, list(items.values()))
        # Appends that contributed to an observed value are reported anyway, so do not try to remove them.
        return self._reduce(
            required,
            [{op_id} for op_id in required if not (key_history.composes and key_history.actions[op_id].mutates)],
        )

    def _reduce(self, required: list[int], groups: list[set[int]]) -> list[int]:
        """Remove as many of the groups from `required` as possible, trying large chunks first."""
        chunk_size = (len(groups) + 1) // 2
        while chunk_size:
            start = 0
            while start < len(groups):
                reduced = self._try_remove(required, set().union(*groups[start : start + chunk_size]))
                if len(reduced) == len(required):
                    start += chunk_size
                else:
                    del groups[start : start + chunk_size]
                required = reduced
            chunk_size = min(chunk_size, len(groups)) // 2
        return required

    def _limit_scope(self, last_op_id: int) -> None:
        invoked, returned = self._key_history.invoked, self._key_history.returned
        self._in_scope = [op_id for op_id, event_index in enumerate(invoked) if event_index < returned[last_op_id]]

    def _try_remove(self, required: list[int], removable: set[int]) -> list[int]:
        reduced = [op_id for op_id in required if op_id not in removable]
        return reduced if len(reduced) < len(required) and self._is_impossible(reduced) else required

    def _is_impossible(self, required: list[int]) -> bool:
        """Return whether the search proves that `required` cannot be ordered. Running out of steps counts as false."""
        # Do not let one attempt consume the whole budget.
        budget = SearchBudget(min(self._budget.steps, MAX_SHRINK_STEPS // 50))
        allowed = budget.steps
        candidates, result = self._key_history.search(required, self._optional_actions(required), budget)
        self._budget.steps -= allowed - budget.steps + len(candidates)
        return not result.found_order and not result.exhausted

    def _optional_actions(self, required: list[int]) -> dict[int, Action]:
        """Return the other actions that may take effect, relaxed to keep the search short.

        A value that `required` does not mention matters only by differing from the values that it does mention. Unless
        the history has appends, all such values are therefore merged into one, or dropped if no action requires the
        state to differ from some value. A compare-and-set is relaxed to an unconditional write.

        These relaxations only admit more orders, so a history that is impossible with them is also impossible without
        them.
        """
        key_history = self._key_history
        required_ids = set(required)
        others = {
            op_id: key_history.actions[op_id]
            for op_id in self._in_scope
            if op_id not in required_ids and key_history.actions[op_id].mutates
        }
        actions = [key_history.actions[op_id] for op_id in required]
        values = {value for action in actions for value in (action.produces, action.observes)} - {NO_VALUE}
        if key_history.composes or key_history.model is LOCK:
            return others
        if key_history.model.fifo:
            # An item that no required operation enqueued or dequeued can be treated as if it had never been in the
            # queue.
            return {
                op_id: action
                for op_id, action in others.items()
                if action.produces in values or action.observes in values or op_id in key_history.unknown
            }
        excludes = any(action.excludes for action in actions)
        return {
            op_id: _write_action(action.produces if action.produces in values else _OTHER_VALUE)
            for op_id, action in others.items()
            if excludes or action.produces in values
        }


def _with_counterexample(key_history: _KeyHistory, required: list[int], summary: CheckResult) -> CheckResult:
    """Return `summary` extended with the counterexample and its longest valid order."""
    reported = sorted(
        {*required, *_find_producers(key_history, required)}, key=lambda op_id: key_history.invoked[op_id]
    )
    unknown = {op_id: key_history.actions[op_id] for op_id in reported if op_id in key_history.unknown}
    known = [op_id for op_id in reported if op_id not in unknown]
    candidates, result = key_history.search(known, unknown, SearchBudget(MAX_SHRINK_STEPS), lookahead=False)
    return CheckResult(
        verdict=summary.verdict,
        operations=summary.operations,
        keys=summary.keys,
        steps=summary.steps,
        key=summary.key,
        counterexample=tuple(key_history.operations[op_id] for op_id in reported),
        order=tuple(key_history.operations[op_id] for op_id in result.order),
        state=key_history.model.describe_state(result.state),
        stuck=tuple(key_history.operations[op_id] for op_id in _stuck_operations(candidates, result)),
    )


def _find_producers(key_history: _KeyHistory, required: list[int]) -> list[int]:
    """Return the last possible producer of each value that `required` observes, or all of them if there are appends."""
    producers = []
    for observer in required:
        observed = key_history.actions[observer].observes
        if observed in (NO_VALUE, None):
            continue
        possible = [
            op_id
            for op_id, action in enumerate(key_history.actions)
            if op_id != observer
            and _may_produce(action, observed)
            and key_history.invoked[op_id] < key_history.returned[observer]
        ]
        if key_history.composes:
            producers += possible
        elif possible and not set(possible) & set(required):
            producers.append(max(possible, key=lambda op_id: key_history.invoked[op_id]))
    return producers


def _may_produce(action: Action, observed: State) -> bool:
    if action.composes and isinstance(observed, str) and isinstance(action.produces, str):
        return action.produces in observed
    return action.produces == observed


def _stuck_operations(candidates: Sequence[Candidate], result: SearchResult) -> list[int]:
    """Return the required operations that are pending where the longest order ends and are not part of it."""
    blocking_return = next(
        (candidate.returned for candidate in candidates if candidate.op_id == result.blocking_op_id), -1
    )
    ordered = set(result.order)
    return [
        candidate.op_id
        for candidate in candidates
        if candidate.required and candidate.invoked < blocking_return and candidate.op_id not in ordered
    ]
