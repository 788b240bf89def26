"""Runs the production objects worker in a simulated process with its own CPU time, socket and progress marker.

Everything above the operating system is production code: `WorkerPair`, the supervision in `WorkerProcess`,
`WorkerPipe`, the process's main loop `serve`, and `UserCodeExecutor`. This module replaces the process, its socket and
its shared memory.

A simulated process runs on its node's event loop but has its own CPU. Code runs instantly, and `spend` advances the
process's clock ahead of the node's. The node sees output and updates of the progress marker only when its own clock
catches up, and the process reads no input until then. To the node, the process is therefore blocked while a slow method
runs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.protocol.progress_marker import EXIT_CANNOT_LOAD, EXIT_RESTART, ProgressMarker
from quorate.objects.supervision.supervisor import SIGKILL, WorkerOptions
from quorate.objects.worker.executor import WorkerEnvironment
from quorate.objects.worker.main import serve
from quorate.objects.worker.outbound import OutboundResponse
from quorate.services.objects.workers.pool import WorkerPair
from quorate.simulation.runtime.loop import SimulatedLoop
from quorate.simulation.runtime.machine import EPOCH_MS

METHOD_TIMEOUT_S: Final = 1.0
"""The time limit for one method.  It is shorter than the default, so that it expires before a request's deadline."""

_CURRENT_PROCESS: Final[ContextVar[SimulatedProcess]] = ContextVar("simulated worker process")


@dataclass(slots=True)
class ProcessBehavior:
    """The speed and reliability of the simulated worker processes that run object methods.

    Changes also apply to running processes.
    """

    max_step_s: float = 0.0
    """The maximum random CPU time for each step of user code, in addition to what the code spends itself."""
    restart_probability: float = 0.0
    """The probability that the process exits instead of reading its input."""
    can_load: bool = True
    """If false, new processes fail to load the code."""
    has_true_time: bool = True
    """If false, user code sees the wall clock of its machine. See `SimulatedProcess.wall_ms`."""
    on_report: Callable[[Any], None] = lambda event: None
    """Receives the events that user code passes to `SimulatedProcess.report`."""


async def _respond_ok(request: OutboundRequest) -> OutboundResponse:
    return OutboundResponse(200)


def simulated_worker(
    code: UserCode,
    behavior: ProcessBehavior,
    post: Callable[[OutboundRequest], Awaitable[OutboundResponse]] = _respond_ok,
) -> WorkerPair:
    """Return a production worker whose processes are simulated.  `post` handles outbound HTTP requests."""

    async def spawn(options: WorkerOptions, pipe: WorkerPipe) -> SimulatedProcess:
        return SimulatedProcess(code, behavior, post, options.time_limit_s, pipe)

    return WorkerPair(WorkerOptions(Path("simulated.py"), METHOD_TIMEOUT_S), spawn)


def current_process() -> SimulatedProcess:
    """Return the process in which the calling method or transaction runs."""
    return _CURRENT_PROCESS.get()


class _Socket(asyncio.Transport):
    """One end of the in-memory connection between a simulated node and its objects worker process."""

    def __init__(self, write: Callable[[bytes], None], close: Callable[[], None]) -> None:
        super().__init__()
        self._write = write
        self._close = close

    def write(self, data: Any) -> None:
        self._write(bytes(data))

    def close(self) -> None:
        self._close()


class _DelayedProgressMarker(ProgressMarker):
    """A progress marker whose updates become visible at the simulated time at which the process made them."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        super().__init__(-1)  # anonymous memory
        self._clock_s = clock_s
        self._updates: deque[tuple[float, tuple[int, int, int]]] = deque()
        self._visible = self.read()

    def heartbeat(self) -> None:
        super().heartbeat()
        self._updates.append((self._clock_s(), self.read()))

    def read_at(self, time_s: float) -> tuple[int, int, int]:
        while self._updates and self._updates[0][0] <= time_s:
            _, self._visible = self._updates.popleft()
        return self._visible


class SimulatedProcess:
    """A simulated worker process. It implements `ChildProcess` for the node and `WorkerSystem` for the worker's main
    loop.
    """

    def __init__(
        self,
        code: UserCode,
        behavior: ProcessBehavior,
        post: Callable[[OutboundRequest], Awaitable[OutboundResponse]],
        timeout_s: float,
        node_pipe: WorkerPipe,
    ) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        self.random: Final = Random(loop.machine.simulation.random.getrandbits(64))
        """The source of nondeterminism for user code."""
        self.code: Final = code
        self._loop: Final = loop
        self._behavior: Final = behavior
        self._node_pipe: Final = node_pipe
        self._process_pipe: WorkerPipe | None = None
        self._input = bytearray()
        self._busy_until_s = 0.0
        self._marker: Final = _DelayedProgressMarker(self._clock_s)
        self._exit_code: int | None = None
        self._ended: Final = asyncio.Event()
        self._context: Final = copy_context()
        self._context.run(_CURRENT_PROCESS.set, self)
        self._last_progress = self._marker.read()
        node_pipe.connection_made(_Socket(self._receive, self.kill))
        self._main_task: asyncio.Task[None] | None = None
        if behavior.can_load:
            environment = WorkerEnvironment(self.wall_ms, self.random.getrandbits, post, self._on_work, self._clock_s)
            self._main_task = loop.create_task(serve(code, environment, self._marker, timeout_s, self))
        else:
            self.exit(EXIT_CANNOT_LOAD)

    # --- for user code -----------------------------------------------------------------------

    def spend(self, duration_s: float) -> None:
        """Block the process for this long, as `time.sleep` would."""
        self._busy_until_s = self._clock_s() + duration_s

    def report(self, event: Any) -> None:
        """Tell the checker about an event, even if the result of the call never reaches the node."""
        self._behavior.on_report(event)

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds, which is the true time unless the `ProcessBehavior` says otherwise.

        The clocks of simulated machines differ by many minutes.  A task that was dated by one of them might not become
        due under the next leader before the run ends.
        """
        if not self._behavior.has_true_time:
            return self._loop.machine.wall_ms()
        return EPOCH_MS + int((self._loop.machine.true_s() + self._clock_s() - self._loop.time()) * 1000)

    def _clock_s(self) -> float:
        return max(self._loop.time(), self._busy_until_s)

    def _on_work(self, work: int, call: int) -> None:
        self._marker.set_current_work(work, call)
        if work:
            self.spend(self.random.uniform(0.0, self._behavior.max_step_s))

    # --- quorate.objects.worker.main.WorkerSystem ------------------------------------------------

    async def connect(self, pipe: WorkerPipe) -> None:
        self._process_pipe = pipe
        pipe.connection_made(_Socket(self._send, lambda: pipe.connection_lost(None)))

    def exit(self, code: int) -> None:
        """End the process.  The calling code continues, but nothing that it does reaches the node."""
        self._loop.call_at(self._clock_s(), self._terminate, code)
        self.spend(METHOD_TIMEOUT_S)

    def fail(self, error: BaseException) -> None:
        raise error  # a bug in the executor, which must fail the simulation

    def exit_if_forked(self) -> None:
        """Do nothing: simulated code cannot fork."""

    def has_memory(self) -> bool:
        return True

    # --- quorate.objects.supervision.supervisor.ChildProcess --------------------------------

    async def wait(self) -> int:
        await self._ended.wait()
        assert self._exit_code is not None
        return self._exit_code

    def kill(self) -> None:
        self._terminate(-SIGKILL)

    def close(self) -> None:
        self.kill()

    def read_progress(self) -> tuple[int, int, int]:
        if self._exit_code is None:
            self._last_progress = self._marker.read_at(self._loop.time())
        return self._last_progress

    def cpu_wait_s(self) -> float:
        return 0.0

    def _terminate(self, code: int) -> None:
        if self._exit_code is None:
            self.read_progress()
            self._exit_code = code
            self._ended.set()
            self._node_pipe.connection_lost(None)
            if self._main_task is not None:
                self._main_task.cancel()

    # --- the socket --------------------------------------------------------------------------

    def _receive(self, data: bytes) -> None:
        if not self._input:
            self._loop.call_at(self._clock_s(), self._read_input, context=self._context)
        self._input += data

    def _read_input(self) -> None:
        if self._exit_code is not None:
            return
        if self._busy_until_s > self._loop.time():
            self._loop.call_at(self._busy_until_s, self._read_input, context=self._context)
        elif self.random.random() < self._behavior.restart_probability:
            self.exit(EXIT_RESTART)
        else:
            assert self._process_pipe is not None, "the node sent data before it received the worker's catalog"
            data, self._input = bytes(self._input), bytearray()
            self._process_pipe.data_received(data)

    def _send(self, data: bytes) -> None:
        self._loop.call_at(self._clock_s(), self._deliver, data)

    def _deliver(self, data: bytes) -> None:
        if self._exit_code is None:
            self._node_pipe.data_received(data)
