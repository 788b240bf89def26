"""Detects that the peer of a TCP connection is receiving a large request, although it sends nothing back."""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from typing import Final

LARGE_UPLOAD_BYTES: Final = 8 << 10
"""On a slow link, this much data noticeably delays a probe that is sent after it."""


class UploadProgress:
    """Samples the send queue of one connection. The queue shrinks when the peer's kernel acknowledges data."""

    def __init__(self) -> None:
        self._queued_bytes = 0
        self._progress_s = 0.0

    def sample(self, transport: asyncio.WriteTransport | None) -> float:
        """Return the loop time of the latest sample that found a long queue shorter than before, or 0."""
        if transport is not None and not transport.is_closing():
            previous, self._queued_bytes = self._queued_bytes, _queued_bytes(transport)
            if previous >= LARGE_UPLOAD_BYTES and self._queued_bytes < previous:
                self._progress_s = asyncio.get_running_loop().time()
        return self._progress_s


def _queued_bytes(transport: asyncio.WriteTransport) -> int:
    queued = transport.get_write_buffer_size()
    if sys.platform == "linux":
        import fcntl
        import termios

        # The kernel buffers megabytes. A simulated transport has no file descriptor.
        with suppress(OSError, AttributeError, ValueError):
            unacknowledged = fcntl.ioctl(transport.get_extra_info("socket").fileno(), termios.TIOCOUTQ, bytes(4))
            queued += int.from_bytes(unacknowledged, sys.byteorder)
    return queued
