"""Shared memory through which a node sees which call its worker is running, even if the worker hangs or crashes."""

from __future__ import annotations

import mmap
import struct
from typing import Final

EXIT_CANNOT_LOAD: Final = 78
EXIT_RESTART: Final = 75
"""The exit code with which a worker asks for a restart. The work in progress is not at fault."""
EXIT_OUT_OF_MEMORY: Final = 71
"""The exit code of a worker that has exceeded its memory limit on a system whose kernel does not enforce it."""

_LAYOUT: Final = struct.Struct("<QQQ")


class ProgressMarker:
    """Shared memory through which a node sees its worker's heartbeat and current call, even if the worker hangs."""

    def __init__(self, fd: int) -> None:
        """Map the file descriptor `fd`, which must refer to a file of `SIZE` bytes."""
        self._memory = mmap.mmap(fd, self.SIZE)
        self._heartbeats = 0
        self._work_id = 0
        self._call_index = 0

    SIZE: Final = _LAYOUT.size

    def set_current_work(self, work_id: int, call_index: int = 0) -> None:
        """Record the work item, and the call within it, for which user code is running. A work id of 0 means none."""
        self._work_id = work_id
        self._call_index = call_index
        self.heartbeat()

    def heartbeat(self) -> None:
        """Increment the heartbeat count to show that the process is making progress."""
        self._heartbeats += 1
        _LAYOUT.pack_into(self._memory, 0, self._heartbeats, self._work_id, self._call_index)

    def read(self) -> tuple[int, int, int]:
        """Return the heartbeat count, the current work id and the index of the current call."""
        heartbeats, work_id, call_index = _LAYOUT.unpack_from(self._memory, 0)
        return heartbeats, work_id, call_index
