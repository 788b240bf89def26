"""Starts a worker process, enforces its time limit, and restarts it when it exits.

The supervisor polls the process's `ProgressMarker`, and kills the process if the marker stops changing. After a timeout
or a crash, the marker identifies the work item that was running. Only that item fails, and the others are sent again to
the new process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import signal
import socket
import sys
import tempfile
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, BinaryIO, Final, Protocol, TypeAlias

from quorate.common.backoff import RetryDelays
from quorate.common.runtime.log_config import FLUSH_WAIT_S, LogConfig, open_output_relay
from quorate.common.user_files import read_bytes
from quorate.objects.protocol.code_location import locate_code
from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    CallBatch,
    CancelWork,
    Catalogue,
    FromWorker,
    Problem,
    ReadObject,
    RunTransaction,
    ToWorker,
    TransactionResult,
)
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.protocol.progress_marker import EXIT_CANNOT_LOAD, EXIT_OUT_OF_MEMORY, EXIT_RESTART, ProgressMarker

_log = logging.getLogger(__name__)

START_FAILURE: Final = "a worker process cannot start"
"""This is logged after the output of a worker that has ended before it had loaded the code."""
PROCESS_KILLED: Final = "ProcessKilled"
SIGKILL: Final = 9
"""The `signal` module lacks it on Windows, where the laboratory simulates worker processes."""
EXTERNAL_KILL_CODES: Final = (-SIGKILL, -signal.SIGTERM)
"""Exit codes that indicate a kill by an operator or the out-of-memory killer, and not a fault of the running call."""
POLLS_PER_TIME_LIMIT: Final = 4
SLOW_CALL_S: Final = 0.04
"""A call that runs this long is reported as slow, so that other work need not wait behind it."""
BUSY_POLL_INTERVAL_S: Final = 0.02
"""How often the progress marker is polled while work is in flight."""
INITIAL_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 5.0
"""The maximum delay between attempts to start a worker whose code cannot be loaded."""


@dataclass(frozen=True)
class WorkerOptions:
    """The code file, resource limits and logging settings of a worker process."""

    code: Path
    time_limit_s: float = 5.0
    """The time limit for one method call, or for one step of a transaction between two awaits."""
    memory_bytes: int = 1 << 30
    """0 means no limit."""
    log: LogConfig = field(default_factory=LogConfig)
    """The same logging settings as the node's."""
    node: int = 0
    job_modules: tuple[str, ...] = ()
    """If set, the process runs jobs with the activities of these modules. `code` then only names them in the log."""

    @cached_property
    def source(self) -> bytes:
        """The content of the code file when it was first needed. Raises `OSError` if the file is unreadable.

        It is cached so that edits take effect only when the node restarts. Otherwise, a restarted worker could load
        different classes than the other workers, and their fields would not match.
        """
        return b"" if self.job_modules else read_bytes(locate_code(self.code).file)


def job_worker_options(modules: Sequence[str], log: LogConfig) -> WorkerOptions:
    """Return the options for a child of `quorate worker`. A module is a dotted name or the path of a Python file."""
    assert modules
    return WorkerOptions(Path(", ".join(modules)), memory_bytes=0, log=log, job_modules=tuple(modules))


class ChildProcess(Protocol):
    """The interface through which a supervisor awaits, kills and monitors a real or simulated worker.

    The simulator has its own implementation.
    """

    async def wait(self) -> int:
        """Wait until the process ends.  Return its exit code, or the negated number of the signal that killed it."""
        ...

    def kill(self) -> None:
        """Send SIGKILL, unless the process has ended."""
        ...

    def close(self) -> None:
        """Kill the process and everything that it started."""
        ...

    def read_progress(self) -> tuple[int, int, int]:
        """Return what the process last wrote to its `ProgressMarker`. This also works after the process has ended."""
        ...

    def cpu_wait_s(self) -> float:
        """Return the total time for which the process has waited for a CPU, or 0 if the system does not report it."""
        ...


Spawn: TypeAlias = Callable[[WorkerOptions, WorkerPipe], Awaitable[ChildProcess]]
"""Starts a worker process and connects the pipe to it.  Raises OSError."""


class _Subprocess:
    """A `ChildProcess` backed by a real operating system process."""

    def __init__(
        self, process: asyncio.subprocess.Process, marker: ProgressMarker, stop_pipe: BinaryIO, relay: threading.Thread
    ) -> None:
        self._relay = relay
        self._process = process
        self._marker = marker
        self._stop_pipe = stop_pipe
        """The worker ends when this is closed, which also happens if the node is killed."""

    async def wait(self) -> int:
        exit_code = await self._process.wait()
        # The last output must reach the log before the parent reports a failure, or exits.
        if exit_code == EXIT_CANNOT_LOAD or self._stop_pipe.closed:
            await asyncio.to_thread(self._relay.join, FLUSH_WAIT_S)
        return exit_code

    def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()

    def close(self) -> None:
        self._stop_pipe.close()
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left.
            os.killpg(self._process.pid, SIGKILL)

    def read_progress(self) -> tuple[int, int, int]:
        return self._marker.read()

    def cpu_wait_s(self) -> float:
        try:
            return int(Path(f"/proc/{self._process.pid}/schedstat").read_text().split()[1]) / 1e9
        except OSError, ValueError, IndexError:
            return 0.0


async def spawn_subprocess(options: WorkerOptions, pipe: WorkerPipe) -> ChildProcess:
    """Start `quorate.objects.worker.main` and connect the pipe to it.  Raises OSError."""
    node_socket, worker_socket = socket.socketpair()
    with contextlib.ExitStack() as on_error:
        on_error.callback(node_socket.close)
        with worker_socket, contextlib.ExitStack() as inherited:
            stop_fd, write_fd = os.pipe()
            inherited.callback(os.close, stop_fd)
            stop_pipe = on_error.enter_context(os.fdopen(write_fd, "wb", 0))
            relay_key = secrets.token_hex(16)
            output_fd, relay = open_output_relay(relay_key)
            inherited.callback(os.close, output_fd)
            marker_file = inherited.enter_context(tempfile.TemporaryFile())
            source_file = inherited.enter_context(tempfile.TemporaryFile())
            marker_file.write(
                bytes(ProgressMarker.SIZE)
            )  # writing to a sparse file would crash the worker once the disk is full
            marker_file.flush()
            marker = ProgressMarker(marker_file.fileno())
            source_file.write(options.source)
            source_file.seek(0)
            # -P: a module in the current directory must not shadow one of ours.
            command = (sys.executable, "-P", "-m", "quorate.objects.worker.main", str(options.code))
            arguments = (
                worker_socket.fileno(),
                marker_file.fileno(),
                stop_fd,
                options.time_limit_s,
                options.memory_bytes,
                options.log.level,
                options.log.format,
                options.node,
                relay_key,
                *options.job_modules,
            )
            process = await asyncio.create_subprocess_exec(
                *command,
                *map(str, arguments),
                stdin=source_file,
                stdout=output_fd,
                stderr=output_fd,
                pass_fds=(worker_socket.fileno(), marker_file.fileno(), stop_fd),
                start_new_session=True,
            )
        child = _Subprocess(process, marker, stop_pipe, relay)
        on_error.callback(child.close)
        try:
            await asyncio.get_running_loop().create_connection(lambda: pipe, sock=node_socket)
        except asyncio.CancelledError:
            child.close()
            await child.wait()
            raise
        on_error.pop_all()
    return child


class WorkerProcess:
    """Supervises one process that runs user code, and restarts it after a crash or timeout."""

    def __init__(
        self,
        options: WorkerOptions,
        on_slow_call: Callable[[int, int, float], None] = lambda work_id, call_index, elapsed_s: None,
        spawn: Spawn = spawn_subprocess,
    ) -> None:
        """Create the supervisor without starting the process.

        `on_slow_call` is called repeatedly while a slow call runs. It receives the work id, the index of the call in
        its batch, and the elapsed seconds, excluding time spent waiting for a CPU.
        """
        self._options = options
        self._on_slow_call = on_slow_call
        self._spawn = spawn
        self._on_message: Callable[[FromWorker], None] = lambda message: None
        self._pipe: WorkerPipe | None = None
        self._supervisor_task: asyncio.Task[None] | None = None
        self._process: ChildProcess | None = None
        self._restart_requested = False
        self.is_stuck = False
        """Whether the process is currently running a slow call."""
        self._in_flight: dict[int, CallBatch | RunTransaction] = {}
        self._work_arrived: asyncio.Future[None] | None = None
        """Created while no work is in flight. It wakes up the polling loop when work is sent."""
        self._suspects: frozenset[str] = frozenset()
        """The request ids that were in flight the last time the process ended without a known culprit."""
        self._has_loaded = False
        self.is_failing = False
        """Whether the last attempt to start the process and load the code has failed."""
        self.on_exit: Callable[[str], None] = lambda reason: None
        """Called whenever the process has ended or could not start, unless `stop` has ended it."""

    async def start(self, on_message: Callable[[FromWorker], None]) -> None:
        self.start_nowait(on_message)

    def start_nowait(self, on_message: Callable[[FromWorker], None]) -> None:
        """Do the same as `start`, from synchronous code."""
        self._on_message = on_message
        self._supervisor_task = asyncio.create_task(self._restart_loop())

    def send(self, message: ToWorker) -> None:
        """Send a message, or drop it while the process is starting. Its `Catalogue` makes the node resend all work."""
        if self._pipe is None or not self._has_loaded:
            return
        if isinstance(message, CallBatch) or isinstance(message, RunTransaction):  # noqa: SIM101, a union is made each time
            self._in_flight[message.work_id] = message
            if self._work_arrived is not None:
                self._work_arrived.set_result(None)
                self._work_arrived = None
        elif isinstance(message, CancelWork):
            self._in_flight.pop(message.work_id, None)
        self._pipe.send(message)

    def stop_nowait(self) -> asyncio.Task[None] | None:
        """Kill the process in the next iteration of the event loop. Return a task that ends after the process has."""
        if self._supervisor_task is not None and not self._supervisor_task.cancelling():
            self._supervisor_task.cancel()
        return self._supervisor_task

    async def stop(self) -> None:
        """Kill the process, and wait until it has ended."""
        if (task := self.stop_nowait()) is not None:
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

    def restart(self) -> None:
        """Kill and restart the process without failing any work item."""
        if self._process is not None:
            self._restart_requested = True
            self._process.kill()

    def _on_pipe_message(self, message: FromWorker) -> None:
        if isinstance(message, Catalogue):
            self._has_loaded, self.is_failing = True, False
        elif not isinstance(message, ReadObject):
            self._in_flight.pop(message.work_id, None)
        self._on_message(message)

    async def _restart_loop(self) -> None:
        backoff = RetryDelays(INITIAL_BACKOFF_S, MAX_BACKOFF_S, random=None)
        while True:
            work_id = 0
            try:
                problem, work_id = await self._run_once()
            except OSError as error:
                # The system is temporarily out of processes, memory or file descriptors.
                self._has_loaded = False
                problem = Problem("failed", type(error).__name__, f"cannot start a worker process: {error}")
            self.is_failing |= not self._has_loaded and problem is not None
            self.on_exit("the worker process was restarted" if problem is None else problem.message)
            if self._has_loaded:
                backoff.reset()
                if problem is not None:
                    self._fail_culprit(0 if problem.name == PROCESS_KILLED else work_id, problem)
            elif problem is not None:
                _log.error("%s for %s: %s", START_FAILURE, self._options.code, problem.message)
                await backoff.sleep()

    async def _run_once(self) -> tuple[Problem | None, int]:
        """Run one process until it ends.  Return the failure, if it failed, and the work that it was executing."""
        self._has_loaded = self._restart_requested = self.is_stuck = False
        self._in_flight.clear()
        # The `Catalogue` can arrive before `spawn` returns, and the schemas that answer it must not be dropped.
        pipe = self._pipe = WorkerPipe(FromWorker, self._on_pipe_message, lambda: None)
        process = self._process = await self._spawn(self._options, pipe)
        try:
            return await self._supervise(process), process.read_progress()[1]
        except asyncio.CancelledError:
            process.close()
            await process.wait()
            raise
        finally:
            self._pipe = self._process = None
            pipe.close()
            process.close()

    async def _supervise(self, process: ChildProcess) -> Problem | None:
        """Wait until the process ends, and kill it at the time limit.  Return None if no call is at fault."""
        time_limit_s = self._options.time_limit_s
        exited = asyncio.ensure_future(process.wait())
        if not await self._monitor(exited, process):
            _log.warning("user code ran for %g s without returning; killing the worker process", time_limit_s)
            process.kill()
            await exited
            return Problem("too_long", "TooLong", f"the call ran for more than {time_limit_s:g} s and was stopped")
        exit_code = await exited
        if exit_code == EXIT_RESTART or self._restart_requested:
            return None
        if exit_code == EXIT_OUT_OF_MEMORY:
            message = "the worker process needed more memory than objects.max_memory_bytes allows"
            _log.warning("%s", message)
            return Problem("failed", "MemoryError", message)
        if not self._has_loaded:
            message = f"the worker process exited while loading the code ({_describe_exit(exit_code)})"
            if not self._options.job_modules:
                # Native libraries report a failed allocation in many ways, or just crash, so always mention the limit.
                limit_mib = self._options.memory_bytes >> 20
                message += f", with a limit of {limit_mib} MiB (objects.max_memory_bytes); see the node's log"
            return Problem("failed", "ProcessEnded", message)
        _log.warning("a worker process ended unexpectedly (%s)", _describe_exit(exit_code))
        name = PROCESS_KILLED if exit_code in EXTERNAL_KILL_CODES else "ProcessEnded"
        return Problem("failed", name, f"the worker process exited during the call ({_describe_exit(exit_code)})")

    async def _monitor(self, exited: asyncio.Future[int], process: ChildProcess) -> bool:
        """Poll the process. Return True when it exits, or False if it makes no progress within the time limit."""
        loop = asyncio.get_running_loop()
        last_progress, stalled_s, initial_cpu_wait_s = process.read_progress(), 0.0, 0.0
        while not exited.done():
            previous_poll_s = loop.time()
            await self._wait_for_next_poll(exited)
            # A late poll counts only in part. If the whole machine was paused, the process could not run either.
            stalled_s += min(loop.time() - previous_poll_s, self._options.time_limit_s / POLLS_PER_TIME_LIMIT)
            progress = process.read_progress()
            _, work_id, call_index = progress
            if progress != last_progress or not self._has_loaded:
                last_progress, stalled_s, self.is_stuck = progress, 0.0, False
                initial_cpu_wait_s = process.cpu_wait_s() if work_id else 0.0
            elif stalled_s >= self._options.time_limit_s:
                return False
            elif work_id and (elapsed_s := stalled_s - process.cpu_wait_s() + initial_cpu_wait_s) >= SLOW_CALL_S:
                self.is_stuck = True
                self._on_slow_call(work_id, call_index, elapsed_s)
        return True

    async def _wait_for_next_poll(self, exited: asyncio.Future[int]) -> None:
        """Sleep until the next poll is due, the process exits, or an idle process receives work."""
        interval_s = self._options.time_limit_s / POLLS_PER_TIME_LIMIT
        wakeups: list[asyncio.Future[Any]] = [exited]
        if self._in_flight:
            interval_s = min(interval_s, BUSY_POLL_INTERVAL_S)
        else:
            self._work_arrived = asyncio.get_running_loop().create_future()
            wakeups.append(self._work_arrived)
        await asyncio.wait(wakeups, timeout=interval_s, return_when=asyncio.FIRST_COMPLETED)

    def _fail_culprit(self, work_id: int, problem: Problem) -> None:
        """Fail the work item that ended the process. The node resends all other work that was in flight."""
        suspects, self._suspects = self._suspects, frozenset()
        if work_id not in self._in_flight:
            work_id = self._guess_culprit(suspects, problem)
        message = self._in_flight.get(work_id)
        if isinstance(message, CallBatch):
            self._on_message(BatchResult(work_id, (), problem=problem))
        elif isinstance(message, RunTransaction):
            self._on_message(TransactionResult(work_id, problem=problem))

    def _guess_culprit(self, suspects: frozenset[str], problem: Problem) -> int:
        """Guess which work item ended the process when the marker does not identify it. Return 0 to fail none yet."""
        request_ids = {work_id: _request_id_of(message) for work_id, message in self._in_flight.items()}
        self._suspects = frozenset(request_ids.values())
        for work_id, request_id in request_ids.items():
            if request_id and request_id in suspects:
                return work_id  # it was also in flight during the previous crash
        if problem.name == PROCESS_KILLED:
            return 0
        # The cause may be an asyncio task that a transaction started. The oldest transaction is as good a guess as any.
        return next((work_id for work_id, message in self._in_flight.items() if isinstance(message, RunTransaction)), 0)


def _request_id_of(message: CallBatch | RunTransaction) -> str:
    first = message if isinstance(message, RunTransaction) else message.calls[0]
    return first.request_id if isinstance(first, RunTransaction | Call) else ""


def _describe_exit(exit_code: int) -> str:
    names = {SIGKILL: "SIGKILL"} | {each.value: each.name for each in signal.Signals}
    return names.get(-exit_code, f"exit code {exit_code}")
