"""The default source of randomness for request ids, which rarely needs a system call."""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Iterator
from typing import Final

BLOCK_BYTES: Final = 1024
BLOCK_LIFETIME_S: Final = 0.1


class BufferedRandom:
    """A thread-safe `RandomSource` that reads the operating system's randomness in blocks.

    `SystemRandom` makes two system calls for an average number, and each lets another thread take the GIL. A block is
    valid only in one process and for a moment, so neither a fork nor a restored snapshot of a machine repeats it.
    """

    def __init__(self) -> None:
        self._block: tuple[object, Iterator[tuple[bytes]]] = None, iter(())

    def randrange(self, start: int, stop: int) -> int:
        """Return a random integer that is at least `start` and less than `stop`, which differ by at most 2**64."""
        scope = os.getpid(), time.time() // BLOCK_LIFETIME_S
        while (block := self._block)[0] != scope or (word := next(block[1], None)) is None:
            self._block = scope, struct.iter_unpack("16s", os.urandom(BLOCK_BYTES))
        return start + int.from_bytes(word[0]) % (stop - start)  # The 64 surplus bits make the bias negligible.
