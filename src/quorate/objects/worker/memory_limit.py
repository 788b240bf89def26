"""Enforces `objects.max_memory_bytes` in a worker process.

On Linux, `RLIMIT_DATA` makes an excessive allocation raise `MemoryError`. macOS refuses or ignores that limit, so the
worker measures its peak resident memory instead, and exits if that is too high. Either way, the running call fails.
"""

from __future__ import annotations

import mmap
import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from quorate.common.platforms import IS_POSIX
from quorate.objects.protocol.progress_marker import EXIT_OUT_OF_MEMORY

if IS_POSIX:
    import resource

CHECK_INTERVAL_S: Final = 0.1
THREAD_COUNT_VARIABLES: Final = ("OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "OMP_NUM_THREADS")


def limit_library_threads() -> None:
    """Give numerical libraries one thread unless the user has chosen a number, as Dask does in its workers.

    `RLIMIT_DATA` counts memory that is only reserved. NumPy and SciPy each reserve a stack and a buffer for every CPU
    when they are imported, which exceeds the default limit on a machine with 16 CPUs.
    """
    for name in THREAD_COUNT_VARIABLES:
        os.environ[name] = os.environ.get(name) or "1"


class MemoryLimit:
    """Limits the memory of this process from construction on, unless the limit is 0."""

    def __init__(self, limit_bytes: int) -> None:
        _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
        self._limit_bytes = limit_bytes if hard_limit == resource.RLIM_INFINITY else min(limit_bytes, hard_limit)
        if limit_bytes:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_DATA, (self._limit_bytes, self._limit_bytes))
        self.is_enforced_by_kernel: Final = not limit_bytes or not _can_reserve(self._limit_bytes)
        if not self.is_enforced_by_kernel:
            threading.Thread(target=self._check_forever, name="memory-limit", daemon=True).start()

    def has_headroom(self) -> bool:
        """Return whether a quarter of the limit can still be allocated."""
        try:
            bytes(self._limit_bytes // 4)  # cheap, because the pages are never touched
        except MemoryError:
            return False
        return True

    def exit_if_exceeded(self) -> None:
        """End the process if it has ever used more than a limit that the kernel does not enforce."""
        if not self.is_enforced_by_kernel and _peak_resident_bytes() > self._limit_bytes:
            os._exit(EXIT_OUT_OF_MEMORY)

    def _check_forever(self) -> None:
        while True:
            time.sleep(CHECK_INTERVAL_S)
            self.exit_if_exceeded()


def _can_reserve(size_bytes: int) -> bool:
    try:
        mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE).close()
    except OSError, OverflowError:
        return False
    return True


def _peak_resident_bytes() -> int:
    with suppress(OSError, IndexError):  # On Linux, `ru_maxrss` starts at the value of the node's process.
        return int(Path("/proc/self/status").read_bytes().partition(b"VmHWM:")[2].split()[0]) << 10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
