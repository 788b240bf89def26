"""Reads the last lines of a supervised node's log file, and limits the file's size.

The node keeps the file open as its stdout and stderr, so that even a crashing interpreter can write to it. An oversized
log is therefore truncated in place instead of rotated. The file is open in append mode, so the node continues at the
new end.
"""

from __future__ import annotations

import os
from pathlib import Path

MAX_LOG_BYTES = 16 << 20
"""A log that exceeds this size is trimmed to `RETAINED_BYTES`."""
RETAINED_BYTES = 4 << 20


def tail(log: Path, line_count: int) -> list[str]:
    """Return the last lines of a log, replacing any invalid UTF-8."""
    return _read_last_bytes(log, 200 * line_count).decode("utf-8", "replace").splitlines()[-line_count:]


def trim_log(log: Path) -> None:
    """Keep only the end of a log that exceeds `MAX_LOG_BYTES`. This needs no free space, so it works on a full disk.

    Lines that are written concurrently may be lost, or may appear before the retained lines.

    Raises:
        OSError: The file cannot be read or written.
    """
    if log.stat().st_size <= MAX_LOG_BYTES:
        return
    retained = _read_last_bytes(log, RETAINED_BYTES)
    os.truncate(log, 0)
    with log.open("ab") as file:
        file.write(retained[retained.find(b"\n") + 1 :])


def _read_last_bytes(log: Path, size: int) -> bytes:
    with log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - size))
        return file.read(size)
