"""Writes that are large: few are under way together, so that those of others come in between.

A connection stops parsing behind such a write until it is answered: so its own order holds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from typing import TYPE_CHECKING, Final

from quorate.services.interface import LARGE_COMMAND_BYTES, Group

if TYPE_CHECKING:
    from quorate.services.zookeeper.connection import Connection, Write
    from quorate.services.zookeeper.waiters import Waiter

TOGETHER_BYTES: Final = 512 << 10
"""At most so many bytes go together, or one larger write.  The next waits until all nodes have applied them."""
MULTI_WEIGHT: Final = 8
"""Small multis wait here while the `pipeline` is full.  Each of their bytes counts so many times."""


class LargeWrites:
    """Those of one door."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._waiting: deque[tuple[bytes, Write]] = deque()
        self._under_way: list[Write] = []

    def __bool__(self) -> bool:
        """Whether some wait."""
        return bool(self._waiting)

    def add(self, command: bytes, write: Write) -> None:
        """`take` brings it."""
        self._waiting.append((command, write))

    def take(self, commands: list[bytes], waiters: list[Waiter]) -> None:
        """Add those that may go now.  If its client has gone while it waited, a write is not done."""
        if any(map(_is_awaited, self._under_way)) or not self._group.is_followed():
            return
        self._under_way.clear()
        size_bytes = 0
        while self._waiting:
            command, write = self._waiting[0]
            if _is_awaited(write):
                size_bytes += len(command) * (1 if len(command) >= LARGE_COMMAND_BYTES else MULTI_WEIGHT)
                if self._under_way and size_bytes > TOGETHER_BYTES:
                    return
                commands.append(command)
                waiters.append(write)
                self._under_way.append(write)
            self._waiting.popleft()

    def drop(self, connections: Container[Connection]) -> None:
        """An earlier write of theirs was lost."""
        self._waiting = deque(item for item in self._waiting if item[1].connection not in connections)


def _is_awaited(write: Write) -> bool:
    return write in write.connection.in_flight
