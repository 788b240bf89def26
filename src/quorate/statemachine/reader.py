"""A reader that queries one node at a fixed consistency level, and tracks its session token and each result's age.

See docs/guides/read-consistency.md for the levels.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Concatenate, Final, Generic, Literal, ParamSpec, TypeAlias, TypeVar

from quorate.services.api import ConsistencyLevel, ReadInfo, ReadOptions
from quorate.statemachine.base import StateMachine
from quorate.statemachine.store import run_query

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

Consistency: TypeAlias = Literal["strong", "session", "eventual"]


class StateMachineReader(Generic[M]):
    """Queries one node's replica of a `StateMachine` at a fixed consistency level, and tracks a session token.

    Create one with `AsyncReplicated.reader`.

    Example:
        ```python
        reader = stock.reader(max_age=2.0)
        count = await reader.query(Stock.count, "apples")
        print(count, reader.age)
        ```
    """

    def __init__(
        self,
        read: Callable[[ReadOptions], Awaitable[tuple[M, ReadInfo]]],
        consistency: Consistency,
        max_age: float | None,
        token: int,
    ) -> None:
        """Initialize the reader. Raises `ValueError` for an unknown consistency level."""
        self._read: Final = read
        self._level: Final = ConsistencyLevel(consistency) if max_age is None else ConsistencyLevel.BOUNDED
        self._max_age_ms: Final = int((max_age or 0.0) * 1000)
        self.token = token
        """The session token. Pass it to a reader on another node to see at least the state that this reader has
        seen.
        """
        self.age: float | None = None
        """The maximum staleness of the last result in seconds, or `None` if it is unknown.

        The result includes every command that completed on any node at least this long before the query.
        """

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a read-only function on the node's state machine, at this reader's consistency level.

        Args:
            function: A read-only method, or any function that takes the state machine as its first argument.
            *args: Positional arguments for `function`.
            **kwargs: Keyword arguments for `function`.

        Returns:
            A deep copy of the function's result.

        Raises:
            Refused: The consistency level could not be satisfied in time.
            InvalidCommand: The function called a command.
            NodeStopped: The node is not running.
        """
        machine, read_info = await self._read(ReadOptions(self._level, self._max_age_ms, self.token))
        self.token = max(self.token, read_info.token)
        self.age = None if read_info.age_ms is None else read_info.age_ms / 1000
        return run_query(machine, function, *args, **kwargs)  # type: ignore[no-any-return]
