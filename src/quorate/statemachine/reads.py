"""Queries that may be a little old, and say how old (docs/consistency.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Concatenate, Final, Generic, Literal, ParamSpec, TypeAlias, TypeVar

from quorate.services.api import Freshness, Level, Reading
from quorate.statemachine.base import StateMachine
from quorate.statemachine.store import ask

M = TypeVar("M", bound=StateMachine)
R = TypeVar("R")
P = ParamSpec("P")

Consistency: TypeAlias = Literal["strong", "session", "eventual"]


class StateMachineReader(Generic[M]):
    """One reader's queries on one node: `AsyncReplicated.reader` makes it."""

    def __init__(
        self,
        read: Callable[[Freshness], Awaitable[tuple[M, Reading]]],
        consistency: Consistency,
        max_age: float | None,
        token: int,
    ) -> None:
        """Raises ValueError for a level that does not exist."""
        self._read: Final = read
        self._level: Final = Level(consistency) if max_age is None else Level.BOUNDED
        self._max_age_ms: Final = int((max_age or 0.0) * 1000)
        self.token = token
        """Give it to the reader's next node: it answers only with all that this one has shown."""
        self.age: float | None = None
        """Seconds: the last answer has all that was done anywhere so long before it was asked for.  None: unknown."""

    async def query(self, function: Callable[Concatenate[M, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Ask the node's machine.  Raises what `AsyncReplicated.query` raises."""
        machine, reading = await self._read(Freshness(self._level, self._max_age_ms, self.token))
        self.token = max(self.token, reading.token)
        self.age = None if reading.age_ms is None else reading.age_ms / 1000
        return ask(machine, function, *args, **kwargs)  # type: ignore[no-any-return]
