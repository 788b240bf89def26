"""Reads the state of a process on Linux and macOS."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path


def process_state(pid: int | str) -> str:
    """Return the letter that ps(1) shows, such as "T" for stopped and "Z" for a zombie, or "gone"."""
    if not Path("/proc/self").exists():  # macOS has no /proc, and a Linux container may have no ps.
        output = subprocess.run(["ps", "-o", "state=", "-p", str(pid)], capture_output=True, text=True).stdout
        return output.strip()[:1] or "gone"
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]
    except FileNotFoundError, ProcessLookupError:
        return "gone"


def has_exited(pid: int | str) -> bool:
    return process_state(pid) in ("Z", "gone")


def resident_bytes(pid: int) -> int:
    """Return the resident set size of a process. This needs Linux."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
