"""Defines `StateMachine` and the `@command` decorator, with which users write a class to replicate."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final, cast

from quorate.errors import InvalidCommand
from quorate.values.schema import wraps_with_hints

_COMMAND_ATTRIBUTE: Final = "_quorate_command"
_IN_QUERY_ATTRIBUTE: Final = "_quorate_being_read"
"""This attribute is set on a state machine while a query runs."""


class StateMachine:
    """The base class for a user-defined class whose state is replicated on every node of a cluster.

    Only methods decorated with `@command` may change the state. They must be deterministic, which means that they read
    nothing but the state, their arguments and `now_ms`. All other methods must be read-only.

    The annotations in the class body declare the state that snapshots contain. Alternatively, the class can define
    `snapshot(self) -> bytes` and `restore(self, data: bytes) -> None`. `restore` is called on a new instance.

    Example:
        ```python
        class Stock(quorate.StateMachine):
            items: dict[str, int]

            def __init__(self) -> None:
                self.items = {}

            @quorate.command
            def add(self, item: str, count: int) -> int:
                self.items[item] = self.items.get(item, 0) + count
                return self.items[item]

            def count(self, item: str) -> int:
                return self.items.get(item, 0)
        ```
    """

    now_ms: int = 0
    """The leader's timestamp of the current command, or of the last one during a query, in Unix milliseconds.

    It never decreases and is the same on every node. Quorate sets it, and it is not part of the declared state.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        """Make every method that overrides a command a command too, even without the decorator."""
        super().__init_subclass__(**kwargs)
        for name, method in find_commands(cls).items():
            if not is_command(method):
                setattr(cls, name, command(method))


def command[F: Callable[..., Any]](method: F) -> F:
    """Mark a method of a `StateMachine` as a command, which may change the state.

    Every node runs the same commands in the same order, so the method must be deterministic. Its parameters need type
    annotations. To report an error to the caller, raise `CommandError`. Changes that the method made before raising are
    not rolled back. Any other exception stops the node.

    Args:
        method: The method to decorate.

    Returns:
        A wrapper that raises `InvalidCommand` if it is called from a query.

    Raises:
        TypeError: The method is a coroutine function or a generator function.

    Example:
        ```python
        class Counter(quorate.StateMachine):
            value: int = 0

            @quorate.command
            def increment(self, amount: int = 1) -> int:
                self.value += amount
                return self.value
        ```
    """
    if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
        raise TypeError(
            f"{method.__qualname__} cannot be a command: a command must finish before it returns, so it cannot be "
            "`async` or a generator"
        )

    @wraps_with_hints(method)
    def wrapper(machine: Any, *args: Any, **kwargs: Any) -> Any:
        if _IN_QUERY_ATTRIBUTE in vars(machine):
            raise InvalidCommand(
                f"{method.__qualname__} is a command, so use submit(): calling it from a query would change the state "
                "of this node only"
            )
        return method(machine, *args, **kwargs)

    setattr(wrapper, _COMMAND_ATTRIBUTE, True)
    return cast("F", wrapper)


def is_command(method: Callable[..., Any]) -> bool:
    return hasattr(method, _COMMAND_ATTRIBUTE)


def call_read_only(machine: StateMachine, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call `function` on `machine` and return its result. Any command that it calls raises `InvalidCommand`."""
    vars(machine)[_IN_QUERY_ATTRIBUTE] = True
    try:
        return function(machine, *args, **kwargs)
    finally:
        vars(machine).pop(_IN_QUERY_ATTRIBUTE, None)


def find_commands(machine_type: type[StateMachine]) -> dict[str, Callable[..., Any]]:
    """Return the commands of a class by name, including inherited ones, each resolved to its most derived override."""
    names = sorted(
        {
            name
            for base in machine_type.__mro__
            for name, attribute in vars(base).items()
            if hasattr(attribute, _COMMAND_ATTRIBUTE)
        }
    )
    return {name: getattr(machine_type, name) for name in names}
