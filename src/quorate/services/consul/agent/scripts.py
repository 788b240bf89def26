"""Runs the program of a script check once.

The process is polled instead of using asyncio's subprocesses. Those reap it in the background, and its ID may be reused
before its process group is killed. Here, the group is killed in the same step of the event loop that reaps the process.
Polling also bounds the time that a program with endless output costs the agent.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from contextlib import suppress
from typing import Final

from quorate.services.common.go_durations import format_duration
from quorate.services.consul.agent.probes import LOCAL_ERRORS, MAX_OUTPUT_BYTES, Outcome
from quorate.services.consul.store.catalog_rows import CRITICAL, PASSING, WARNING, CheckDefinition

DEFAULT_TIMEOUT_NS: Final = 30 * 10**9
POLL_INTERVAL_S: Final = 0.02
READ_BYTES: Final = 1 << 20
"""The largest capacity of a pipe, so one read empties it."""
MAX_KEPT_BYTES: Final = 64 << 10
"""The limit for `OutputMaxSize`. A result that is too large for a command could not change the check's status."""
_SECRET_PREFIXES: Final = ("CONSUL_HTTP_TOKEN", "CONSUL_HTTP_AUTH", "QUORATE_")
"""The environment variables that may hold the agent's credentials."""


async def run_script(definition: CheckDefinition) -> Outcome | None:
    """Return the outcome of one run, or None if this host lacks the resources. The process group is always killed."""
    try:
        process = _start(definition.args)
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno in LOCAL_ERRORS:
            return None
        return Outcome(CRITICAL, f"exec: {error}"[:MAX_OUTPUT_BYTES])
    assert process.stdout is not None
    try:
        return await _wait(process, process.stdout.fileno(), definition)
    finally:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)
        process.stdout.close()
        _reap(process)


def _start(args: tuple[str, ...]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        args,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={name: value for name, value in os.environ.items() if not name.startswith(_SECRET_PREFIXES)},
        start_new_session=True,
    )


async def _wait(process: subprocess.Popen[bytes], pipe: int, definition: CheckDefinition) -> Outcome:
    """Collect the end of a process's output until it exits or times out."""
    loop, timeout_ns = asyncio.get_running_loop(), definition.timeout_ns or DEFAULT_TIMEOUT_NS
    deadline_s = loop.time() + timeout_ns / 1e9
    limit_bytes = min(definition.output_max_bytes or MAX_OUTPUT_BYTES, MAX_KEPT_BYTES)
    os.set_blocking(pipe, False)
    tail, total_bytes, exit_code = b"", 0, None
    while exit_code is None and loop.time() < deadline_s:
        await asyncio.sleep(POLL_INTERVAL_S)
        exit_code = process.poll()
        with suppress(BlockingIOError):
            data = os.read(pipe, READ_BYTES)
            tail, total_bytes = (tail + data)[-limit_bytes:], total_bytes + len(data)
    output = tail.decode(errors="replace")
    if total_bytes > limit_bytes:
        output = f"Captured {limit_bytes} of {total_bytes} bytes\n...\n{output}"
    if exit_code is None:
        message = f"Timed out ({format_duration(timeout_ns)}) running check"
        return Outcome(CRITICAL, f"{message}\n\n{output}" if output else message)
    return Outcome({0: PASSING, 1: WARNING}.get(exit_code, CRITICAL), output)


def _reap(process: subprocess.Popen[bytes]) -> None:
    """Reap a killed process group in the background. As process 1 of a container, the agent inherits its orphans."""
    with suppress(ChildProcessError):
        while process.poll() is not None and os.waitpid(-process.pid, os.WNOHANG)[0]:
            pass
        asyncio.get_running_loop().call_later(POLL_INTERVAL_S, _reap, process)
