"""Which containers may go: the leader's door looks for those that have been empty for a while.

ZooKeeper looks at all of them once a minute.  A container that lost its last child a moment
before is deleted then, and a program that restarts finds the parent of its znode gone.  Here a
container must have been empty for a whole round, and a round is a little work in each tick.

Source: `ContainerManager` of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from quorate.services.zookeeper.store.store import Store

ROUND_MS: Final = 30_000
"""A round takes so long, or longer where there are very many containers."""
LOOKED_AT_MOST: Final = 200
"""Containers in one tick.  So many may also be deleted in one, and no more."""


class ContainerRounds:
    """Goes round all containers, again and again."""

    __slots__ = ("_empty_since", "_left", "_next_ms", "_round_began", "round_ms")

    def __init__(self) -> None:
        self.round_ms = ROUND_MS
        """A simulated cluster, which does not live long, has shorter ones."""
        self._next_ms = 0
        self._left: Iterator[bytes] = iter(())
        """Paths that this round has not come to."""
        self._round_began = 0
        self._empty_since = 0
        """The zxids at which this round and the one before began."""

    def find_spent(self, store: Store, now_ms: int) -> list[bytes]:
        """Look at a few containers; those of them that may be deleted."""
        paths = [*islice(self._left, LOOKED_AT_MOST)]
        if not paths and now_ms >= self._next_ms:
            self._next_ms = now_ms + self.round_ms
            self._empty_since, self._round_began = self._round_began, store.zxid
            self._left = iter([*store.tree.containers])
        emptied_at = store.tree.emptied_at
        return [path for path in paths if (zxid := emptied_at(path)) is not None and zxid <= self._empty_since]
