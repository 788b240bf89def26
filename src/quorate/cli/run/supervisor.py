"""Supervises the node processes of a local cluster: starts them, restarts them with backoff, and stops them.

Every node holds the read end of a pipe whose write end only this process has. If this process dies for any reason, the
nodes see the pipe close and stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from quorate.cli.common.errors import EXIT_CORRUPT_DATA, EXIT_INVALID_CONFIG
from quorate.cli.run.tracebacks import FailureReader
from quorate.common.backoff import RetryDelays

STOP_GRACE_S = 10.0
"""How long nodes may take to stop before they are killed."""

INITIAL_BACKOFF_S = 0.25
MAX_BACKOFF_S = 30.0
BACKOFF_RESET_AFTER_S = 20.0
"""The backoff is reset after a node has run this long. Otherwise it doubles with each restart."""

MAX_LOG_BYTES = 16 << 20
"""A log that exceeds this size is trimmed to `RETAINED_BYTES`."""
RETAINED_BYTES = 4 << 20
LOG_TAIL_LINES = 5
LOG_CHECK_INTERVAL_S = 0.25
"""The interval between checks of the node logs for their size and for failures of user code."""


@dataclass(frozen=True, slots=True)
class NodeLaunchSpec:
    """The command line with which the supervisor starts a node of a local cluster, and the node's log file.

    The supervisor appends `--stop-with-fd FD` to `arguments`.
    """

    node: int
    arguments: tuple[str, ...]
    log: Path
    prepare: Callable[[], None] = lambda: None
    """Called before each start. May raise `OSError`, in which case the start is retried."""
    default_variables: Mapping[str, str] = field(default_factory=dict)
    """Environment variables that the node gets unless the user has set them."""


class NodeProcess:
    """Runs one node process, and restarts it with exponential backoff until it is stopped or fails permanently."""

    def __init__(self, command: NodeLaunchSpec, pipe_fd: int, restart: bool, report: Callable[[str], None]) -> None:
        self.command = command
        self.process: asyncio.subprocess.Process | None = None
        self.killed = False
        self.exit_code: int | None = None
        """The exit code of the last process that has ended."""
        self.retired = False
        """Whether the node was removed from the cluster, so that it must not be restarted."""
        self._pipe_fd = pipe_fd
        self._restart = restart
        self._report = report

    async def run(self, stopping: asyncio.Event) -> None:
        """Run and restart the node, returning once it has stopped permanently."""
        loop = asyncio.get_running_loop()
        backoff = RetryDelays(INITIAL_BACKOFF_S, MAX_BACKOFF_S, random=None)
        starts = 0
        while not stopping.is_set() and not self.retired:
            started_s = loop.time()
            try:
                process = await self._start()
            except OSError as error:  # a missing directory, full disk or process limit may be temporary
                backoff_s = backoff.next_delay_s()
                self._report(f"node {self.command.node} could not be started: {error}; retrying in {backoff_s:g} s")
                await _wait_first(stopping.wait(), timeout_s=backoff_s)
                continue
            self.process = process
            starts += 1
            if starts > 1:
                self._report(f"node {self.command.node} was restarted (process {process.pid})")
            exit_code = self.exit_code = await self._wait(process, stopping)
            self.process = None
            if stopping.is_set():
                return
            if loop.time() - started_s >= BACKOFF_RESET_AFTER_S:
                backoff.reset()
            backoff_s = backoff.next_delay_s()
            next_action = self._describe_next_action(exit_code, backoff_s)
            self._report(self._describe_exit(process.pid, exit_code, next_action))
            if not self._restart or self.retired or exit_code in (EXIT_CORRUPT_DATA, EXIT_INVALID_CONFIG):
                return
            await _wait_first(stopping.wait(), timeout_s=backoff_s)

    def kill(self) -> None:
        if self.process is not None and self.process.returncode is None:
            self.killed = True
            self.process.kill()

    async def _start(self) -> asyncio.subprocess.Process:
        self.command.prepare()
        # A separate session keeps the terminal's Ctrl-C from reaching the nodes, so only the supervisor stops them.
        with self.command.log.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *self.command.arguments,
                "--stop-with-fd",
                str(self._pipe_fd),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**self.command.default_variables, **os.environ},
                pass_fds=(self._pipe_fd,),
                start_new_session=True,
            )

    async def _wait(self, process: asyncio.subprocess.Process, stopping: asyncio.Event) -> int:
        """Return the process's exit code. Once `stopping` is set, terminate it, and kill it after `STOP_GRACE_S`."""
        exited = asyncio.ensure_future(process.wait())
        await _wait_first(exited, stopping.wait())
        if not exited.done():
            process.terminate()
            await _wait_first(exited, timeout_s=STOP_GRACE_S)
        if not exited.done():
            self._report(f"node {self.command.node} did not stop within {STOP_GRACE_S:g} s; killing it")
            self.kill()
        return await exited

    def _describe_next_action(self, exit_code: int, backoff_s: float) -> str:
        if exit_code == EXIT_CORRUPT_DATA:
            return "not restarting it because its data is corrupt (see its log)"
        if exit_code == EXIT_INVALID_CONFIG:
            return "not restarting it because its configuration is invalid"
        if self.retired:
            return "not restarting it because it was removed from the cluster"
        if not self._restart:
            return "not restarting it (--no-restart)"
        return f"restarting it in {backoff_s:g} s"

    def _describe_exit(self, pid: int, exit_code: int, next_action: str) -> str:
        cause = (
            f"was terminated by {signal.Signals(-exit_code).name}" if exit_code < 0 else f"exited with code {exit_code}"
        )
        lines = [f"node {self.command.node} (process {pid}) {cause}; {next_action}"]
        # Show the end of the log, unless the node exited cleanly or was killed on purpose.
        if exit_code not in (0, -signal.SIGKILL, -signal.SIGTERM):
            lines += [f"  {line}" for line in tail(self.command.log, LOG_TAIL_LINES)]
            lines.append(f"  (from {self.command.log})")
        return "\n".join(lines)


class Supervisor:
    """Runs and restarts all node processes of a local cluster, and stops them together."""

    def __init__(self, commands: Sequence[NodeLaunchSpec], restart: bool, report: Callable[[str], None]) -> None:
        self._read_end, self._write_end = os.pipe()
        self.nodes = tuple(NodeProcess(command, self._read_end, restart, report) for command in commands)
        self._report = report
        self._stopping = asyncio.Event()
        self._failures = {command.log: FailureReader(command.node, command.log) for command in commands}

    async def run(self) -> bool:
        """Run until every node has stopped permanently.

        Return whether `stop` was called and no node had to be killed.
        """
        log_task = asyncio.create_task(self._follow_logs())
        try:
            await asyncio.gather(*(node.run(self._stopping) for node in self.nodes))
        finally:
            log_task.cancel()
            self._check_logs()
            os.close(self._write_end)
            os.close(self._read_end)
        return self._stopping.is_set() and not any(node.killed for node in self.nodes)

    async def _follow_logs(self) -> None:
        while True:
            await asyncio.sleep(LOG_CHECK_INTERVAL_S)
            self._check_logs()

    def _check_logs(self) -> None:
        for log, failures in self._failures.items():
            with contextlib.suppress(OSError):  # the file may not exist yet
                for failure in failures.read():
                    self._report(failure)
                trim_log(log)

    @property
    def is_stopping(self) -> bool:
        """Whether `stop` has been called."""
        return self._stopping.is_set()

    def stop(self) -> None:
        """Ask all nodes to stop. A second call kills them."""
        if self._stopping.is_set():
            for node in self.nodes:
                node.kill()
        self._stopping.set()

    def retire(self, node: int) -> None:
        """Stop restarting a node that was removed from the cluster. The node exits on its own."""
        process = next(process for process in self.nodes if process.command.node == node)
        if not process.retired:
            process.retired = True
            self._report(f"node {node} was removed from the cluster; it will exit and will not be restarted")

    def process_id(self, node: int) -> int | None:
        """Return the node's PID, or `None` if it is not running."""
        process = next(process.process for process in self.nodes if process.command.node == node)
        return process.pid if process is not None else None


async def _wait_first(
    *awaitables: asyncio.Future[int] | Coroutine[None, None, object], timeout_s: float | None = None
) -> None:
    """Wait until one awaitable is done or the timeout expires. Then cancel the coroutines, but not the futures."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    for task, awaitable in zip(tasks, awaitables, strict=True):
        if task is not awaitable:
            task.cancel()


def tail(log: Path, line_count: int) -> list[str]:
    """Return the last lines of a log, replacing any invalid UTF-8."""
    return _read_last_bytes(log, 200 * line_count).decode("utf-8", "replace").splitlines()[-line_count:]


def trim_log(log: Path) -> None:
    """Keep only the end of a log that exceeds `MAX_LOG_BYTES`. This needs no free space, so it works on a full disk.

    The node keeps the file open as its stdout and stderr, so that even a crashing interpreter can write to it. The log
    is therefore truncated in place instead of rotated. It is open in append mode, so the node continues at the new end.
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
