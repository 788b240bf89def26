"""What a process with user code is at, where its node can read it even if the code never lets go."""

from __future__ import annotations

import mmap
import struct
from typing import Final

EXIT_ANEW: Final = 75
"""The process ended without any fault of the work that it was at: it only has to start again."""

_CONTENT: Final = struct.Struct("<QQQ")


class Mark:
    """Some bytes of memory that two processes share."""

    def __init__(self, file: int) -> None:
        """`file`: a descriptor of a file of `Mark.SIZE` bytes."""
        self._memory = mmap.mmap(file, self.SIZE)
        self._beats = 0
        self._work = 0
        self._call = 0

    SIZE: Final = _CONTENT.size

    def at_work(self, work: int, call: int = 0) -> None:
        """User code runs for this piece of work now, for the call of that number in it; 0: it does not."""
        self._work = work
        self._call = call
        self.beat()

    def beat(self) -> None:
        """The process goes on."""
        self._beats += 1
        _CONTENT.pack_into(self._memory, 0, self._beats, self._work, self._call)

    def read(self) -> tuple[int, int, int]:
        """(number that grows while the process goes on, work, which of its calls)"""
        beats, work, call = _CONTENT.unpack_from(self._memory, 0)
        return beats, work, call
