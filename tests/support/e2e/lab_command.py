"""Runs `quorate lab` on a free port, as a user would."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lab_command() -> Iterator[str]:
    """Start the laboratory's server, and yield its URL."""
    command = [sys.executable, "-m", "quorate", "lab", "--port", "0", "--no-browser"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            yield server.stdout.readline().split()[-1]
        finally:
            server.terminate()
