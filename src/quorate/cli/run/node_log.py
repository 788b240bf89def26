"""The file that takes a node's output: its last lines, and a bound on its length.

The node holds the file open all the time, so that even an interpreter that breaks can write to it.  A log that is too
long is therefore shortened in its place, not renamed; being open for appending, it goes on at its new end.
"""

from __future__ import annotations

import os
from pathlib import Path

LIMIT_BYTES = 16 << 20
"""A longer log is shortened."""
KEPT_BYTES = 4 << 20


def tail(log: Path, lines: int) -> list[str]:
    """The last lines, whatever is in them."""
    return _end(log, 200 * lines).decode("utf-8", "replace").splitlines()[-lines:]


def shorten(log: Path) -> None:
    """Of a log longer than LIMIT_BYTES keep the end only.  On a full disk this makes room, and needs none before.

    Of what is written meanwhile, a line may be lost, and others stand before what was kept.  Raises OSError.
    """
    if log.stat().st_size <= LIMIT_BYTES:
        return
    kept = _end(log, KEPT_BYTES)
    os.truncate(log, 0)
    with log.open("ab") as file:
        file.write(kept[kept.find(b"\n") + 1 :])


def _end(log: Path, size: int) -> bytes:
    with log.open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - size))
        return file.read(size)
