"""The worker as a process beside the node: started, watched, and started again."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias

from quorate.objects.protocol.messages import (
    Calls,
    CallsDone,
    Catalogue,
    FromWorker,
    Problem,
    Read,
    Run,
    RunDone,
    Stop,
    ToWorker,
)
from quorate.objects.protocol.pipe import Pipe
from quorate.objects.protocol.progress_marker import EXIT_ANEW, Mark
from quorate.runtime.log_config import LogConfig

_log = logging.getLogger(__name__)

KILLED: Final = "ProcessKilled"
FROM_OUTSIDE: Final = (-signal.SIGKILL, -signal.SIGTERM)
"""Exit codes.  An operator does that, or a system without memory."""
LOOKS_IN_LIMIT: Final = 4
LONG_S: Final = 0.04
"""For one method: whoever waits behind it should not have to."""
LOOK_S: Final = 0.02
"""While the process has something to do."""
FIRST_PAUSE_S: Final = 0.25
LONGEST_PAUSE_S: Final = 5.0
"""Between two starts of code that cannot be loaded."""


@dataclass(frozen=True)
class WorkerOptions:
    """What the user's code may take."""

    code: Path
    limit_s: float = 5.0
    """For one method, or one step of a transaction between two of its objects."""
    memory_bytes: int = 1 << 30
    log: LogConfig = field(default_factory=LogConfig)
    """As the node's."""
    node: int = 0

    @cached_property
    def source(self) -> bytes:
        """Of the code, as it was when it was needed first.  Raises OSError.

        Whoever edits the file has not yet started the nodes again.  Until then no process may have other classes than
        the others, whose fields would not fit.
        """
        return self.code.read_bytes()


class ChildProcess(Protocol):
    """One running worker process, as its supervisor sees it.  The simulator has its own implementation."""

    async def wait(self) -> int:
        """Wait until the process ends.  Return its exit code, or the negated number of the signal that killed it."""
        ...

    def kill(self) -> None:
        """Send SIGKILL, unless the process has ended."""
        ...

    def close(self) -> None:
        """Kill the process and everything that it started."""
        ...

    def read_mark(self) -> tuple[int, int, int]:
        """Return what the process last wrote to its `Mark`.  This also works after the process has ended."""
        ...

    def starved_s(self) -> float:
        """Return the total time for which the process has waited for a CPU, or 0 if the system does not report it."""
        ...


Spawn: TypeAlias = Callable[[WorkerOptions, Pipe], Awaitable[ChildProcess]]
"""Starts a worker process and connects the pipe to it.  Raises OSError."""


class _Subprocess:
    """A `ChildProcess` of the operating system."""

    def __init__(self, process: asyncio.subprocess.Process, mark: Mark) -> None:
        self._process = process
        self._mark = mark

    async def wait(self) -> int:
        return await self._process.wait()

    def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)

    def read_mark(self) -> tuple[int, int, int]:
        return self._mark.read()

    def starved_s(self) -> float:
        try:
            return int(Path(f"/proc/{self._process.pid}/schedstat").read_text().split()[1]) / 1e9
        except (OSError, ValueError, IndexError):
            return 0.0


async def spawn_subprocess(options: WorkerOptions, pipe: Pipe) -> ChildProcess:
    """Start `quorate.objects.worker.main` and connect the pipe to it.  Raises OSError."""
    here, there = socket.socketpair()
    with contextlib.ExitStack() as on_error:
        on_error.callback(here.close)
        with there, tempfile.TemporaryFile() as mark_file, tempfile.TemporaryFile() as source:
            mark_file.write(bytes(Mark.SIZE))  # writing to a sparse file would crash the worker once the disk is full
            mark_file.flush()
            mark = Mark(mark_file.fileno())
            source.write(options.source)
            source.seek(0)
            # -P: a module in the current directory must not shadow one of ours.
            command = (sys.executable, "-P", "-m", "quorate.objects.worker.main", str(options.code))
            arguments = (
                *(there.fileno(), mark_file.fileno(), options.limit_s, options.memory_bytes),
                *(options.log.level, options.log.format, options.node),
            )
            process = await asyncio.create_subprocess_exec(
                *command,
                *map(str, arguments),
                stdin=source,
                pass_fds=(there.fileno(), mark_file.fileno()),
                start_new_session=True,
            )
        child = _Subprocess(process, mark)
        on_error.callback(child.close)
        await asyncio.get_running_loop().create_connection(lambda: pipe, sock=here)
        on_error.pop_all()
    return child


class WorkerProcess:
    """`quorate.objects.protocol.worker_api.Worker`."""

    def __init__(
        self,
        options: WorkerOptions,
        is_long: Callable[[int, int, float], None] = lambda work, call, ran_s: None,
        spawn: Spawn = spawn_subprocess,
    ) -> None:
        """`is_long` is told what the process is at for long, again and again: a piece of work, the number of the call
        in it, and how long it has run, without the time for which it had no processor."""
        self._options = options
        self._is_long = is_long
        self._spawn = spawn
        self._heard: Callable[[FromWorker], None] = lambda message: None
        self._pipe: Pipe | None = None
        self._running: asyncio.Task[None] | None = None
        self._process: ChildProcess | None = None
        self._is_given_up = False
        self.is_stuck = False
        """At one method, for long."""
        self._under_way: dict[int, Calls | Run] = {}
        self._idle: asyncio.Future[None] | None = None
        """Set while nothing was under way, until something is."""
        self._suspects: frozenset[str] = frozenset()
        """Requests that were under way when the process ended last, and nobody knew why."""
        self._has_loaded = False

    async def start(self, heard: Callable[[FromWorker], None]) -> None:
        self.begin(heard)

    def begin(self, heard: Callable[[FromWorker], None]) -> None:
        """`start`, for whoever cannot wait."""
        self._heard = heard
        self._running = asyncio.create_task(self._keep_running())

    def send(self, message: ToWorker) -> None:
        """While the process starts, nothing is sent: its first message has the node send all again."""
        if self._pipe is None or not self._has_loaded:
            return
        if isinstance(message, Calls) or isinstance(message, Run):  # noqa: SIM101, a union is made each time
            self._under_way[message.work] = message
            if self._idle is not None:
                self._idle.set_result(None)
                self._idle = None
        elif isinstance(message, Stop):
            self._under_way.pop(message.work, None)
        self._pipe.send(message)

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._running

    def start_anew(self) -> None:
        """End the process, whatever it is at.  Nobody is blamed."""
        if self._process is not None:
            self._is_given_up = True
            self._process.kill()

    def _take(self, message: FromWorker) -> None:
        if isinstance(message, Catalogue):
            self._has_loaded = True
        elif not isinstance(message, Read):
            self._under_way.pop(message.work, None)
        self._heard(message)

    async def _keep_running(self) -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            work = 0
            try:
                why, work = await self._run()
            except OSError as error:
                # No process, memory or file is to be had, for now.
                self._has_loaded = False
                why = Problem("failed", type(error).__name__, f"no process can be started: {error}")
            if self._has_loaded:
                pause_s = FIRST_PAUSE_S
                if why is not None:
                    self._blame(0 if why.name == KILLED else work, why)
            elif why is not None:
                _log.error("the code %s cannot be served: %s; see above", self._options.code, why.message)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _run(self) -> tuple[Problem | None, int]:
        """Run one process until it ends.  Return the failure, if it failed, and the work that it was executing."""
        self._has_loaded = self._is_given_up = self.is_stuck = False
        self._under_way.clear()
        pipe = Pipe(FromWorker, self._take, lambda: None)
        process = await self._spawn(self._options, pipe)
        self._pipe, self._process = pipe, process
        try:
            return await self._supervise(process), process.read_mark()[1]
        finally:
            self._pipe = self._process = None
            pipe.close()
            process.close()

    async def _supervise(self, process: ChildProcess) -> Problem | None:
        """Wait until the process ends, and kill it at the time limit.  Return None if no call is at fault."""
        limit_s = self._options.limit_s
        ended = asyncio.ensure_future(process.wait())
        if not await self._watch(ended, process):
            _log.warning("the user's code did not let go for %g s: it is stopped", limit_s)
            process.kill()
            await ended
            return Problem("too_long", "TooLong", f"it took longer than {limit_s:g} s, and was stopped")
        code = await ended
        if code == EXIT_ANEW or self._is_given_up:
            return None
        name = KILLED if code in FROM_OUTSIDE else "ProcessEnded"
        return Problem("failed", name, f"it ended the process that it ran in ({_how(code)})")

    async def _watch(self, ended: asyncio.Future[int], process: ChildProcess) -> bool:
        """Until the process has ended: True.  False where it does not go on any more."""
        loop = asyncio.get_running_loop()
        last, since_s, starved_s = process.read_mark(), loop.time(), 0.0
        while not ended.done():
            await self._pause(ended)
            now = process.read_mark()
            _, work, call = now
            if now != last or not self._has_loaded:
                last, since_s, self.is_stuck = now, loop.time(), False
                starved_s = process.starved_s() if work else 0.0
            elif loop.time() - since_s >= self._options.limit_s:
                return False
            elif work and (ran_s := loop.time() - since_s - process.starved_s() + starved_s) >= LONG_S:
                self.is_stuck = True
                self._is_long(work, call, ran_s)
        return True

    async def _pause(self, ended: asyncio.Future[int]) -> None:
        """Until it is time to look at the process again."""
        pause_s = self._options.limit_s / LOOKS_IN_LIMIT
        until: list[asyncio.Future[Any]] = [ended]
        if self._under_way:
            pause_s = min(pause_s, LOOK_S)
        else:
            self._idle = asyncio.get_running_loop().create_future()
            until.append(self._idle)
        await asyncio.wait(until, timeout=pause_s, return_when=asyncio.FIRST_COMPLETED)

    def _blame(self, work: int, why: Problem) -> None:
        """Tell of what the code was at.  Whatever else was under way is sent again by the node."""
        suspects, self._suspects = self._suspects, frozenset()
        if work not in self._under_way:
            work = self._guess(suspects, why)
        message = self._under_way.get(work)
        if isinstance(message, Calls):
            self._heard(CallsDone(work, (), problem=why))
        elif isinstance(message, Run):
            self._heard(RunDone(work, problem=why))

    def _guess(self, suspects: frozenset[str], why: Problem) -> int:
        """What it was at, where the mark does not say.  0: nobody shall be blamed yet."""
        requests = {work: _request_of(message) for work, message in self._under_way.items()}
        self._suspects = frozenset(requests.values())
        for work, request in requests.items():
            if request and request in suspects:
                return work  # it was there both times
        if why.name == KILLED:
            return 0
        # A task that a transaction has started: the oldest one is as good a guess as any.
        return next((work for work, message in self._under_way.items() if isinstance(message, Run)), 0)


def _request_of(message: Calls | Run) -> str:
    return message.request if isinstance(message, Run) else message.calls[0].request


def _how(code: int) -> str:
    return signal.Signals(-code).name if code < 0 else f"exit code {code}"
