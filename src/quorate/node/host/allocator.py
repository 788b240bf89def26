"""Controls when glibc's allocator returns memory to the kernel, because doing so slows down or stalls a node.

Only `quorate node` does this, because it affects the whole process. Other allocators are left as they are.
"""

from __future__ import annotations

import logging
import mmap
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from quorate.node.host.memory_limit import read_anonymous_bytes

_log = logging.getLogger(__name__)

HEAP_BUFFER_BYTES: Final = 4 << 20
"""Buffers up to this size, such as log entries and pages of keys, should reuse memory that is already mapped."""
TRIM_GROWTH: Final = 1.1


class HeapTrimmer:
    """Returns the free pages of glibc's heap to the kernel whenever the process has grown by `TRIM_GROWTH`.

    A trim is slow only if the heap has many free pages, and a process that can reuse those does not grow. It cannot
    reuse them if small values replace large ones, because Python keeps objects of up to 512 bytes in its own arenas.
    """

    def __init__(self) -> None:
        self._trimmed_bytes = read_anonymous_bytes()

    def trim_if_grown(self) -> None:
        if read_anonymous_bytes() > TRIM_GROWTH * self._trimmed_bytes:
            self.trim()

    def trim(self) -> None:
        with suppress(ImportError, AttributeError):  # Python may be built without ctypes, or not on glibc.
            import ctypes

            ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))
        self._trimmed_bytes = read_anonymous_bytes()


def tune_allocator() -> None:
    """Make the process keep freed memory for reuse. Call this once, at startup."""
    # Faulting pages in again takes a third of the CPU time of listing 500 keys. After a mapped block is freed, glibc
    # serves smaller ones from its heap, and keeps up to twice that size free (`M_MMAP_THRESHOLD` in mallopt(3)).
    bytes(HEAP_BUFFER_BYTES)


def disable_protobuf_trim() -> None:
    """Apply the setting `disable_protobuf_trim`, and log whether that succeeded.

    A failure does not stop the node, which is only slower without the patch.

    protobuf has no setting for its calls of `malloc_trim`. A high `MALLOC_TRIM_THRESHOLD_` does not shorten them, and
    fewer messages would only make them rarer. jemalloc avoids them, but is a system library that must be preloaded.
    """
    try:
        problem = "" if _redirect_malloc_trim() else "this version of protobuf has no pointer to malloc_trim"
    except ImportError as error:
        problem = f"it needs ctypes and protobuf's extension module: {error}"
    except AttributeError:
        problem = "the C library has no malloc_trim"
    except OSError as error:
        problem = f"cannot patch the memory of this process: {error}"
    if problem:
        _log.warning("disable_protobuf_trim has no effect: %s", problem)
    else:
        _log.info("disable_protobuf_trim: protobuf no longer calls malloc_trim")


def _redirect_malloc_trim() -> bool:
    """Make protobuf's extension module call a no-op instead of `malloc_trim`, and return whether it was patched.

    The module calls `malloc_trim` after freeing 10,000 blocks, which is every few thousand etcd transactions, and has
    no setting for it. Each call visits every large free block of the whole process. After a compaction of 1.5 million
    keys, it blocks the event loop for 80 ms about once per second, which moves the leadership. HAProxy intercepts
    these calls from its libraries too.

    The module calls through a pointer in its global offset table, which the dynamic linker fills in at import. This
    function replaces that pointer with the address of `labs`, which also takes one word and has no side effects. It
    uses /proc/self/mem, so a system that forbids the write causes an `OSError` and not a crash.
    """
    import ctypes

    from google._upb import _message

    libc = ctypes.CDLL(None)
    original, replacement = (bytes(ctypes.cast(each, ctypes.c_void_p)) for each in (libc.malloc_trim, libc.labs))
    is_patched = False
    with open("/proc/self/mem", "r+b", buffering=0) as memory:
        for page in _data_pages(Path(_message.__file__)):
            memory.seek(page)
            offset = memory.read(mmap.PAGESIZE).find(original)
            if offset >= 0 and offset % len(original) == 0:
                memory.seek(page + offset)
                memory.write(replacement)
                is_patched = True
    return is_patched


def _data_pages(library: Path) -> Iterator[int]:
    """Yield the address of each readable, private and non-executable page of a loaded library."""
    path = bytes(library.resolve())
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        addresses, permissions, *_ = line.split()
        if line.endswith(path) and permissions in (b"r--p", b"rw-p"):
            start, end = (int(address, 16) for address in addresses.split(b"-"))
            yield from range(start, end, mmap.PAGESIZE)
