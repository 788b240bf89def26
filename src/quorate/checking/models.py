"""Sequential specifications for the linearizability checker: register, key-value store, queue and lock.

A model converts each operation into an *action*, a partial function over states. `apply(state)` returns the next state,
or `IMPOSSIBLE` if the operation cannot have produced its recorded result in that state. For example, a read of 3 is
possible only in state 3 and leaves it unchanged. Arguments, results and unknown outcomes are thus handled once, in
`Model.action`, and the search does not deal with them. Porcupine is the source of the idea of models as plain
functions.

States are small and hashable. `freeze` makes JSON values hashable and, unlike Python's `==`, distinguishes `true` from
1.

An action does not have to model the case that an operation with an unknown outcome had no effect, because the search
may omit such an operation. The action therefore returns `IMPOSSIBLE` in that case.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TypeAlias

from quorate.checking.history import HistoryError, JsonValue, Operation, format_value

State: TypeAlias = Hashable


class _ImpossibleState:
    """The type of the `IMPOSSIBLE` sentinel, which an action returns for a state in which it cannot be applied."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "IMPOSSIBLE"


IMPOSSIBLE = _ImpossibleState()
"""The result of `Action.apply` for a state in which the action cannot be applied."""
NO_VALUE = IMPOSSIBLE
"""Indicates that an action produces or observes no value. `None` cannot be used, because an absent key reads as
null.
"""


@dataclass(frozen=True, slots=True)
class Action:
    """An operation as a state transition function, with hints that let the linearizability search prune."""

    apply: Callable[[Hashable], Hashable]
    """Returns the next state, or `IMPOSSIBLE` if the operation cannot have its result in the given state."""
    identity: Hashable
    """Actions with equal identities compute the same function and are interchangeable."""
    produces: Hashable = NO_VALUE
    """The value that this action makes visible to other operations."""
    observes: Hashable = NO_VALUE
    """The value that must be present for this action to apply."""
    compares: Hashable = NO_VALUE
    """The value that this action compares the state with, whether or not they match."""
    mutates: bool = True
    """False if the action never changes the state, as with a read."""
    excludes: bool = False
    """Whether the action requires the state to differ from some value, as a failed compare-and-set does."""
    composes: bool = False
    """Whether the action builds on the previous value (append), so that an observed value may have several
    producers.
    """


@dataclass(frozen=True, slots=True)
class Model:
    """The sequential specification of a data type, such as a queue, against which linearizability is checked.

    Each key is a separate object that starts in the state `initial`.

    Example:
        ```python
        result = check(operations, MODELS["queue"])
        ```
    """

    name: str
    """Identifies the model in messages."""
    initial: Hashable
    """The state of a key before its first operation."""
    actions: Mapping[str, Callable[[Operation], Action]]
    """Maps each operation name to a function that builds its action, or raises `HistoryError` for a malformed argument
    or result.
    """
    describe_state: Callable[[Hashable], str]
    """Describes a state for a report."""
    needs_key: bool = False
    """Whether an operation without a key is malformed."""
    fifo: bool = False
    """Whether values are observed in the order in which they were produced, each at most once."""

    def action(self, operation: Operation) -> Action:
        """Return the action for `operation`.

        Raises:
            HistoryError: The model has no such operation, or its key, argument or result is malformed.
        """
        make_action = self.actions.get(operation.f)
        if make_action is None:
            raise HistoryError(
                operation.line,
                f"{format_value(operation.f)} is not an operation of the {self.name} model; expected one of: "
                f"{', '.join(self.actions)}",
            )
        if self.needs_key and operation.key is None:
            raise HistoryError(operation.line, f"{operation.f} needs a key")
        action = make_action(operation)
        outcome = "unknown" if operation.returned_at is None else ("known", freeze(operation.result))
        return replace(action, identity=(operation.f, freeze(operation.argument), outcome, action.identity))


def freeze(value: JsonValue) -> State:
    """Convert a JSON value to a hashable value with JSON's notion of equality."""
    if isinstance(value, bool):
        return ("boolean", value)
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, Mapping):
        return ("object", tuple(sorted((name, freeze(item)) for name, item in value.items())))
    return ("array", tuple(map(freeze, value)))


def thaw(state: State) -> object:
    """Convert the result of `freeze` back to a JSON value."""
    if not isinstance(state, tuple):
        return state
    kind, content = state
    if kind == "object":
        return {name: thaw(item) for name, item in content}
    return [thaw(item) for item in content] if kind == "array" else content


# --- Register and key-value store: the state is one value, initially null -------------------------------


def _read(operation: Operation) -> Action:
    _require_no_argument(operation)
    observed = freeze(operation.result)
    return Action(
        lambda state: state if state == observed else IMPOSSIBLE, None, NO_VALUE, observed, observed, mutates=False
    )


def _write(operation: Operation) -> Action:
    _require_no_result(operation)
    written = freeze(operation.argument)
    return Action(lambda _: written, None, produces=written)


def _put(operation: Operation) -> Action:
    if operation.argument is None:
        raise _argument_error(operation, "must not be null, which denotes an absent key (use delete instead)")
    return _write(operation)


def _compare_and_set(operation: Operation) -> Action:
    pair = operation.argument
    if isinstance(pair, str) or not isinstance(pair, Sequence) or len(pair) != 2:
        raise _argument_error(operation, "must be an [old, new] pair")
    old, new = map(freeze, pair)
    if operation.returned_at is None:
        # Writing the same value again has no effect, so the search can omit the operation instead.
        return Action(lambda state: new if state == old != new else IMPOSSIBLE, None, new, compares=old)
    if operation.result is False:
        return Action(
            lambda state: IMPOSSIBLE if state == old else state, None, compares=old, mutates=False, excludes=True
        )
    _require_no_result(operation)
    return Action(lambda state: new if state == old else IMPOSSIBLE, None, new, old, old, mutates=old != new)


def _append(operation: Operation) -> Action:
    _require_no_result(operation)
    suffix = operation.argument
    if not isinstance(suffix, str):
        raise _argument_error(operation, "must be a string")

    def apply(state: State) -> State:
        if state is None:
            return suffix
        return state + suffix if isinstance(state, str) else IMPOSSIBLE

    return Action(apply, None, produces=suffix, composes=True)


def _delete(operation: Operation) -> Action:
    _require_no_argument(operation)
    if operation.returned_at is None or operation.result is True:
        return Action(lambda state: IMPOSSIBLE if state is None else None, None, produces=None, excludes=True)
    if operation.result is False:
        return Action(lambda state: None if state is None else IMPOSSIBLE, None, observes=None, mutates=False)
    _require_no_result(operation)
    return Action(lambda _: None, None, produces=None)


def _format_value(state: State) -> str:
    return f"the value is {format_value(thaw(state))}"


# --- Queue: the state is a tuple of frozen values, head first ------------------------------------------


def _enqueue(operation: Operation) -> Action:
    _require_no_result(operation)
    value = freeze(operation.argument)
    if value is None:
        raise _argument_error(operation, "must not be null, which denotes an empty queue")

    def apply(state: State) -> State:
        assert isinstance(state, tuple)
        return (*state, value)

    return Action(apply, None, produces=value)


def _dequeue(operation: Operation) -> Action:
    _require_no_argument(operation)
    if operation.returned_at is None:
        return Action(_drop_head, None)
    observed = freeze(operation.result)
    if observed is None:
        return Action(lambda state: IMPOSSIBLE if state else state, None, observes=None, mutates=False)

    def apply(state: State) -> State:
        assert isinstance(state, tuple)
        return state[1:] if state and state[0] == observed else IMPOSSIBLE

    return Action(apply, None, observes=observed)


def _drop_head(state: State) -> State:
    assert isinstance(state, tuple)
    return state[1:] if state else IMPOSSIBLE


def _format_queue(state: State) -> str:
    assert isinstance(state, tuple)
    return f"the queue holds {format_value([thaw(value) for value in state])}" if state else "the queue is empty"


# --- Lock: the state is the holder, or None if the lock is free ----------------------------------------


def _acquire(operation: Operation) -> Action:
    _require_no_argument(operation)
    if operation.returned_at is not None and operation.result is False:
        return Action(lambda state: IMPOSSIBLE if state is None else state, None, mutates=False)
    owner = (operation.process,)  # Any other result, such as a fencing token, means success.
    return Action(lambda state: owner if state is None else IMPOSSIBLE, owner)


def _release(operation: Operation) -> Action:
    _require_no_argument(operation)
    owner = (operation.process,)
    if operation.returned_at is not None and operation.result is False:
        return Action(lambda state: IMPOSSIBLE if state == owner else state, owner, mutates=False)
    if operation.returned_at is not None:
        _require_no_result(operation)
    return Action(lambda state: None if state == owner else IMPOSSIBLE, owner)


def _format_lock(state: State) -> str:
    if state is None:
        return "the lock is free"
    assert isinstance(state, tuple)
    return f"process {state[0]} holds the lock"


# --- Validation of arguments and results ---------------------------------------------------------------


def _argument_error(operation: Operation, expected: str) -> HistoryError:
    return HistoryError(
        operation.line, f"the argument of {operation.f} is {format_value(operation.argument)}; it {expected}"
    )


def _require_no_argument(operation: Operation) -> None:
    if operation.argument is not None:
        raise _argument_error(operation, "must be null (use --independent for a history of [key value] pairs)")


def _require_no_result(operation: Operation) -> None:
    """Raise `HistoryError` unless the result is unknown, null, true, or a copy of the argument."""
    result = operation.result
    if operation.returned_at is None or result is None or result is True:
        return
    if freeze(result) != freeze(operation.argument):
        raise HistoryError(
            operation.line,
            f"the result of {operation.f} {format_value(operation.argument)} is {format_value(result)}; a successful "
            "operation must return null, true or its argument",
        )


REGISTER = Model(
    "register",
    None,
    MappingProxyType({"read": _read, "write": _write, "cas": _compare_and_set}),
    _format_value,
)
KV = Model(
    "kv",
    None,
    MappingProxyType({"get": _read, "put": _put, "append": _append, "delete": _delete, "cas": _compare_and_set}),
    _format_value,
    needs_key=True,
)
QUEUE = Model("queue", (), MappingProxyType({"enqueue": _enqueue, "dequeue": _dequeue}), _format_queue, fifo=True)
LOCK = Model("lock", None, MappingProxyType({"acquire": _acquire, "release": _release}), _format_lock)

MODELS = MappingProxyType({model.name: model for model in (REGISTER, KV, QUEUE, LOCK)})
"""The models that `quorate check-history --model` accepts, by name."""
