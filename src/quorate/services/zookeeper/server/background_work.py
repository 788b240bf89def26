"""Runs the frontend's long tasks, such as large replies and watch cleanup, in steps between other requests.

A large reply reflects the state at the time of the request. Later output on the same connection waits behind it.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from quorate.runtime.steps import Steps
from quorate.services.zookeeper.store.znode import Znode
from quorate.wire.zookeeper.jute import pack_strings

WORK_PER_TASK: Final = 500
"""Work units that one task gets before the next task runs. One unit is a path lookup, so this is about 1 ms."""
WORK_PER_ITERATION: Final = 1500
NAME_BATCH_SIZE: Final = 1_000
"""Number of child names that are encoded in one step."""
MAX_CACHED_LISTS: Final = 8


class BackgroundTasks:
    """Runs the ZooKeeper frontend's long tasks in steps, round-robin, within a budget per event loop iteration."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: deque[Steps[None]] = deque()

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, steps: Steps[None]) -> None:
        """Run the first step now, and queue the task if it has not finished."""
        if next(steps, None) is not None:
            self._tasks.append(steps)

    def advance(self) -> None:
        """Run queued tasks until the budget of this iteration is used up."""
        budget = WORK_PER_ITERATION
        while self._tasks and budget > 0:
            steps = self._tasks.popleft()
            task_budget = WORK_PER_TASK
            for work in steps:
                task_budget -= work
                if task_budget <= 0:
                    self._tasks.append(steps)
                    break
            budget -= WORK_PER_TASK - task_budget


class _ChildListEncoder:
    """Incrementally encodes the names of a znode's children for a getChildren reply."""

    __slots__ = ("_parts", "_remaining", "packed")

    def __init__(self, znode: Znode) -> None:
        self._remaining = [*znode.children]
        self._parts = [len(self._remaining).to_bytes(4, "big")]
        self.packed: bytes | None = None

    def pack_next_batch(self) -> None:
        self._parts.append(pack_strings(self._remaining[-NAME_BATCH_SIZE:])[4:])
        del self._remaining[-NAME_BATCH_SIZE:]
        if not self._remaining:
            self.packed = b"".join(self._parts)
            self._parts.clear()


class ChildListCache:
    """Caches the encoded child lists of large znodes, so that all readers share one until the children change."""

    __slots__ = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[tuple[bytes, bytes], _ChildListEncoder] = {}
        """Keyed by the znode's path and pzxid, least recently used first."""

    def pack(self, path: bytes, znode: Znode) -> Steps[bytes]:
        """Encode the znode's current children for a getChildren reply. All callers get the same `bytes` object."""
        key = path, znode.stat[-8:]
        child_list = self._lists.pop(key, None) or _ChildListEncoder(znode)
        self._lists[key] = child_list
        if len(self._lists) > MAX_CACHED_LISTS:
            del self._lists[next(iter(self._lists))]
        return _pack_in_steps(child_list)


def _pack_in_steps(child_list: _ChildListEncoder) -> Steps[bytes]:
    while child_list.packed is None:
        child_list.pack_next_batch()
        yield NAME_BATCH_SIZE // 6
    return child_list.packed
