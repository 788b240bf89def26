"""Commits on their way to the log.  Large ones go one after another, so that small ones come in between.

A group commits what its door submits in the order of submission.  If eight clients wrote a megabyte each, everybody
else's next write would wait for all eight.  A commit is large by its weight: its bytes, and the rows that it changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from quorate.services.api import Group, Refused
from quorate.services.objects.store.store import Result

SMALL_BYTES: Final = 16 << 10
"""Such commits never wait here."""
ROW_BYTES: Final = 512
"""Writing an object or adding a task takes a store about as long as so many bytes."""
MAX_UNDER_WAY_BYTES: Final = 512 << 10
"""Of larger ones, unless a single one is larger."""
MAX_WAITING_BYTES: Final = 8 << 20
"""Then the door takes no more calls for a while."""


class Waiter(Protocol):
    """Who submitted a command, and hears of it once."""

    def applied(self, result: Result) -> None: ...

    def refused(self, why: Refused) -> None: ...

    def lost(self) -> None: ...


class _Large(NamedTuple):
    """Waits for a large commit in the place of whoever submitted it."""

    submissions: Submissions
    command: bytes
    waiter: Waiter
    generation: int | None
    weight_bytes: int

    def applied(self, result: Result) -> None:
        self.submissions.ended(self)
        self.waiter.applied(result)

    def refused(self, why: Refused) -> None:
        self.submissions.ended(self)
        self.waiter.refused(why)

    def lost(self) -> None:
        self.submissions.ended(self)
        self.waiter.lost()


class Submissions:
    """Of one node."""

    def __init__(self, group: Group, relieved: Callable[[], None]) -> None:
        """`relieved` is called when `is_congested` becomes false."""
        self._group: Final = group
        self._relieved: Final = relieved
        self._waiting: deque[_Large] = deque()
        self._waiting_bytes = 0
        self._under_way_bytes = 0

    def submit(
        self, command: bytes, waiter: Waiter, generation: int | None = None, *, rows: int = 0, follows: bool = False
    ) -> None:
        """As `Group.submit`.  `rows`: how many objects and tasks the command writes.

        `follows`: the command rests on an earlier one, and must not overtake it.
        """
        weight_bytes = len(command) + rows * ROW_BYTES
        if weight_bytes <= SMALL_BYTES and not (follows and self._waiting):
            self._group.submit([command], [waiter], generation)
            return
        self._waiting.append(_Large(self, command, waiter, generation, weight_bytes))
        self._waiting_bytes += len(command)
        self._go_on()

    def is_congested(self) -> bool:
        return self._waiting_bytes > MAX_WAITING_BYTES

    def ended(self, large: _Large) -> None:
        self._under_way_bytes -= large.weight_bytes
        self.resume()

    def resume(self) -> None:
        """A large commit has ended here, or the other nodes have applied it."""
        was_congested = self.is_congested()
        self._go_on()
        if was_congested and not self.is_congested():
            self._relieved()

    def _go_on(self) -> None:
        while self._waiting and self._group.is_followed():
            large = self._waiting[0]
            if self._under_way_bytes and self._under_way_bytes + large.weight_bytes > MAX_UNDER_WAY_BYTES:
                return
            del self._waiting[0]
            self._waiting_bytes -= len(large.command)
            self._under_way_bytes += large.weight_bytes
            self._group.submit([large.command], [large], large.generation)
