"""Finds out why a worker cannot load the user's code: in a temporary process beforehand, or from a node's log."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import sys
import tempfile
from pathlib import Path
from subprocess import DEVNULL
from typing import Final

from quorate.common.text import INDENT
from quorate.objects.supervision.supervisor import START_FAILURE

LOAD_TIMEOUT_S: Final = 7.0
"""This is less than the time for which the node that enables a service waits for the other members."""
MAX_OUTPUT_BYTES: Final = 500
MAX_REASON_LINES: Final = 15
_DETAIL: Final = re.compile(r'^$|^Traceback |^  File |^    | INFO |"level": "info"')
"""Matches routine messages, and the frames of a traceback. The worker's error message already has the location."""


async def find_code_problem(code: Path) -> str | None:
    """Return why a worker could not load the file, or None.

    A file that is still loading after `LOAD_TIMEOUT_S` passes, because it may only have slow imports.
    """
    command = (sys.executable, "-P", "-m", "quorate.objects.worker.main", str(code))
    try:
        # A pipe would stay open for as long as any process that the code has started.
        with tempfile.TemporaryFile() as output:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=DEVNULL, stdout=DEVNULL, stderr=output, start_new_session=True
            )
            try:
                exit_code = await asyncio.wait_for(process.wait(), LOAD_TIMEOUT_S)
            except TimeoutError:
                return None
            finally:
                with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left.
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
            # The reason comes last, after anything that the code has printed.
            output.seek(max(0, output.seek(0, os.SEEK_END) - MAX_OUTPUT_BYTES))
            reason = " ".join(output.read().decode(errors="replace").split())
    except OSError as error:
        return f"objects.code cannot be checked: {error}"
    return f"objects.code cannot be loaded: {reason or f'{code} exited with code {exit_code}'}" if exit_code else None


def find_start_failure(log: Path) -> str:
    """Return the lines of a node's log that explain the last `START_FAILURE`, with indentation."""
    try:
        lines = log.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError as error:
        return f"  its log cannot be read: {error}"
    lines = [line.removeprefix(INDENT) for line in lines]
    lines = [line for line in lines if not _DETAIL.search(line)]
    end = max((number for number, line in enumerate(lines, 1) if START_FAILURE in line), default=len(lines))
    return "\n".join(f"  {line}" for line in lines[:end][-MAX_REASON_LINES:])
