"""What a door does in steps (`costs.py`), between which the loop turns: long answers, and tidying up.

A long answer is of the moment in which it was asked for.  Whatever else its connection is to be sent waits behind it.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from quorate.runtime.steps import Steps
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.jute import pack_strings

SHARE: Final = 500
"""Of one piece of work, before the next one's turn comes: a millisecond, if 1 is a path that is looked up."""
WORK_IN_TURN: Final = 1500
NAMES_AT_ONCE: Final = 1_000
"""Packed in one step."""
LISTS_KEPT: Final = 8


class LongWork:
    """All of one door's, a share of each in turn."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: deque[Steps[None]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def begin(self, steps: Steps[None]) -> None:
        """Do the first step now, and what it leaves in later turns."""
        if next(steps, None) is not None:
            self._waiting.append(steps)

    def advance(self) -> None:
        room = WORK_IN_TURN
        while self._waiting and room > 0:
            steps = self._waiting.popleft()
            share = SHARE
            for work in steps:
                share -= work
                if share <= 0:
                    self._waiting.append(steps)
                    break
            room -= SHARE - share


class _ChildList:
    """The names of a znode's children, being packed."""

    __slots__ = ("_left", "_parts", "packed")

    def __init__(self, znode: Znode) -> None:
        self._left = [*znode.children]
        self._parts = [len(self._left).to_bytes(4, "big")]
        self.packed: bytes | None = None

    def pack_more(self) -> None:
        self._parts.append(pack_strings(self._left[-NAMES_AT_ONCE:])[4:])
        del self._left[-NAMES_AT_ONCE:]
        if not self._left:
            self.packed = b"".join(self._parts)
            self._parts.clear()


class ChildLists:
    """Long lists of children are packed once for all who ask, until a child comes or goes."""

    __slots__ = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[tuple[bytes, bytes], _ChildList] = {}
        """By the znode's path and pzxid, the latest last."""

    def pack(self, path: bytes, znode: Znode) -> Steps[bytes]:
        """The record of a getChildren reply, as of this call.  What is returned is the same object for all."""
        key = path, znode.stat[-8:]
        listed = self._lists.pop(key, None) or _ChildList(znode)
        self._lists[key] = listed
        if len(self._lists) > LISTS_KEPT:
            del self._lists[next(iter(self._lists))]
        return _packing(listed)


def _packing(listed: _ChildList) -> Steps[bytes]:
    while listed.packed is None:
        listed.pack_more()
        yield NAMES_AT_ONCE // 6
    return listed.packed
