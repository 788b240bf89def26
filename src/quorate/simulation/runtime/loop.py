"""The asyncio event loop of one simulated machine, which runs in virtual time when the scheduler tells it to.

Like asyncio's own loop, it works in iterations. Callbacks that are ready at the start of an iteration run in it, and
those that become ready meanwhile run in the next one. The scheduler decides when an iteration starts, and the machine
is busy for as long as the iteration's callbacks and operations take. Features that are not simulated (TLS, datagrams,
signals, subprocesses and file descriptors) raise `NotImplementedError`.

tests/simulation/runtime/test_*_conformance.py compare its behavior with asyncio's loop and uvloop.
"""

from __future__ import annotations

import asyncio
import contextvars
import errno
import inspect
import math
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from heapq import heappop, heappush
from typing import Any, Final, TypeVar, TypeVarTuple

from quorate.simulation.runtime.handle import Handle
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.server import SimulatedServer
from quorate.simulation.runtime.sockets import Address, SimulatedTransport, StreamProtocol

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
ITERATION_COST_S: Final = 20e-6
"""Fixed cost of an iteration, which models polling the sockets."""
CALLBACK_COST_S: Final = 4e-6
MAX_ITERATIONS_PER_STEP: Final = 100
"""Limit on consecutive iterations, so that the scheduler regains control even if code spins."""
EXECUTOR_DELAY_S = (1e-4, 1e-3)
SYN_RETRY_S = 1.0
SYN_RETRIES = 60
LOCAL_HOSTS = frozenset({None, "", "0.0.0.0", "127.0.0.1", "localhost", "::", "::1"})

ExceptionHandler = Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object]


class SimulatedLoop(asyncio.AbstractEventLoop):
    """An asyncio event loop that runs in virtual time on one simulated machine.

    `Simulation.boot` creates one for each machine.
    """

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.is_simulated = True
        """Tells `quorate.net.resolver` to leave host names to this loop, instead of starting a thread."""
        self._simulation = machine.simulation
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._timer_count = 0
        self._next_iteration_s = math.inf
        """Time of the next iteration. Iterations that were scheduled for any other time are stale."""
        self._queued_iterations_s: set[float] = set()
        """Times for which the scheduler's queue holds an iteration. A stale one is reused if its time is due again."""
        self._in_iteration = False
        self._stopping = self._closed = False
        self._exception_handler: ExceptionHandler | None = None
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """Tasks that have not finished."""

    # --- iterations ------------------------------------------------------------------------------------

    def schedule_iteration(self) -> None:
        """Schedule the next iteration for the time at which it is due, unless one is scheduled by then."""
        machine = self.machine
        if self._in_iteration or not machine.alive:
            return
        # This runs after every iteration, so it uses comparisons instead of the much slower `max`.
        due_s = self._simulation.now_s
        if not self._ready:
            if not self._timers:
                return
            timer_s = machine.to_true_s(self._timers[0][0])
            due_s = timer_s if timer_s > due_s else due_s
        due_s = machine.busy_until_s if machine.busy_until_s > due_s else due_s
        due_s = machine.paused_until_s if machine.paused_until_s > due_s else due_s
        if due_s < self._next_iteration_s:
            self._next_iteration_s = due_s
            if due_s not in self._queued_iterations_s:
                self._queued_iterations_s.add(due_s)
                self._simulation.at(due_s, self._on_iteration_due, due_s)

    def wake(self, read: Handle) -> None:
        """Run `read` for a socket that has become readable, immediately if the machine is idle.

        Only the scheduler may call this method, not code that runs on a machine.
        """
        machine, now_s = self.machine, self._simulation.now_s
        self._ready.append(read)
        if machine.busy_until_s <= now_s and machine.paused_until_s <= now_s:
            self._iterate()
        else:
            self.schedule_iteration()

    def _on_iteration_due(self, due_s: float) -> None:
        self._queued_iterations_s.remove(due_s)
        if due_s == self._next_iteration_s:
            self._next_iteration_s = math.inf
            if self.machine.paused_until_s <= due_s:
                self._iterate()

    def _iterate(self) -> None:
        """Run one iteration (the timers that are due, and the callbacks that are ready), and those that follow it."""
        machine, simulation, ready, timers = self.machine, self._simulation, self._ready, self._timers
        handle: Handle | None
        if not machine.alive or self._closed:
            return
        self._next_iteration_s = math.inf
        self._in_iteration = True
        simulation.enter(self)
        iterations = 0
        try:
            while True:
                # Charge the fixed cost first. Because of rounding, a timer may not be due until this time has passed.
                machine.spent_s = ITERATION_COST_S
                if timers:
                    now_s = machine.local_s()
                    while timers and timers[0][0] <= now_s:
                        ready.append(heappop(timers)[2])
                count = len(ready)
                while count and machine.alive:
                    count -= 1
                    handle = ready.popleft()
                    if handle.is_cancelled:
                        continue
                    machine.spent_s += CALLBACK_COST_S
                    try:
                        if handle.args:
                            handle.context.run(handle.callback, *handle.args)
                        else:
                            handle.context.run(handle.callback)
                    except SystemExit, KeyboardInterrupt:
                        raise
                    except BaseException as error:
                        self._report_callback_error(handle, error)
                # The traceback of an earlier callback's exception can keep this frame alive, and with it the last task.
                handle = None
                machine.busy_until_s = due_s = simulation.now_s + machine.spent_s
                machine.spent_s = 0.0
                if machine.is_blocked_forever:
                    machine.busy_until_s, machine.alive = math.inf, True
                    break
                # Most iterations leave work for the next one. If no other event comes first, run it directly instead
                # of passing it through the scheduler's queue.
                iterations += 1
                if not ready or iterations > MAX_ITERATIONS_PER_STEP or not machine.alive or self._stopping:
                    break
                if not simulation.is_next(due_s):
                    break
                simulation.now_s = due_s
        finally:
            self._in_iteration = False
        self.schedule_iteration()

    def _report_callback_error(self, handle: Handle, error: BaseException) -> None:
        # Prefer the name, because the `repr` of a compiled method differs and contains an address.
        message = f"Exception in callback {getattr(handle.callback, '__qualname__', handle.callback)}"
        self.call_exception_handler({"message": message, "exception": error, "handle": handle})

    def run_forever(self) -> None:
        """Run the whole simulation until `stop` is called on this loop."""
        self._check_closed()
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("Cannot run the event loop while another loop is running")
        if self._stopping:
            # Like asyncio, run one iteration if `stop` was called before the loop started.
            self._stopping = False
            self.call_soon(self.stop)
        try:
            self._simulation.step_while(lambda: not self._stopping)
        finally:
            self._stopping = False

    def run_until_complete(self, future: Any) -> Any:
        """Run the whole simulation until the future or coroutine is done, and return its result."""
        self._check_closed()
        future = asyncio.ensure_future(future, loop=self)
        future.add_done_callback(self._stop_when_done)
        try:
            self.run_forever()
        finally:
            future.remove_done_callback(self._stop_when_done)
        if not future.done():
            raise RuntimeError("Event loop stopped before Future completed.")
        return future.result()

    def _stop_when_done(self, _future: asyncio.Future[Any]) -> None:
        self.stop()

    def stop(self) -> None:
        self._stopping = True

    def is_running(self) -> bool:
        return self._in_iteration

    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        if self._in_iteration:
            raise RuntimeError("Cannot close a running event loop")
        self._closed = True
        self._ready.clear()
        self._timers.clear()

    def _check_closed(self) -> None:
        if self._closed:
            raise RuntimeError("Event loop is closed")

    async def shutdown_asyncgens(self) -> None:
        """Do nothing, because this loop does not track asynchronous generators."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:  # noqa: ASYNC109 (asyncio's signature)
        """Do nothing, because this loop has no threads."""

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:
        """Do nothing, because this loop has no debug mode."""

    # --- callbacks ---------------------------------------------------------------------------

    def time(self) -> float:
        return self.machine.local_s()

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        handle = Handle(callback, args, contextvars.copy_context() if context is None else context)
        self.add_ready(handle)
        return handle

    def add_ready(self, handle: Handle) -> None:
        """Run `handle` in the next iteration."""
        # The code of a dead machine may still be unwinding its stack. Nothing that it schedules will run.
        if self.machine.alive:
            if self._closed:
                self._check_closed()
            self._ready.append(handle)
            if not self._in_iteration:
                self.schedule_iteration()

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        return self._add_timer(self.machine.local_s() + delay, callback, args, context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: contextvars.Context | None = None
    ) -> Any:
        return self._add_timer(when, callback, args, context)

    def _add_timer(
        self, when: float, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> Handle:
        """Add a timer to the heap. If it is cancelled, it is skipped when it becomes due."""
        handle = Handle(callback, args, contextvars.copy_context() if context is None else context, when)
        if self.machine.alive:
            self._check_closed()
            self._timer_count += 1
            heappush(self._timers, (when, self._timer_count, handle))
            if not self._in_iteration:
                self.schedule_iteration()
        return handle

    # --- errors ------------------------------------------------------------------------------

    def set_exception_handler(self, handler: ExceptionHandler | None) -> None:
        self._exception_handler = handler

    def get_exception_handler(self) -> ExceptionHandler | None:
        return self._exception_handler

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self._simulation.report_unhandled(self.machine, context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.machine.alive:
            return
        if self._exception_handler is None:
            self.default_exception_handler(context)
        else:
            self._exception_handler(self, context)

    # --- futures, tasks, executor ------------------------------------------------------------

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: contextvars.Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        if eager_start:
            raise NotImplementedError("the simulator does not support eager tasks")
        task: asyncio.Task[T] = asyncio.Task(
            coro,  # type: ignore[arg-type, unused-ignore]  # Newer typesheds reject generators.
            loop=self,
            name=None if name is None else str(name),
            context=context,
        )
        # Killed machines leave unfinished tasks behind. This is expected, so suppress the warning.
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        # asyncio's own loops hold tasks weakly, so the garbage collector can destroy an unreferenced task at any time.
        # A strong reference keeps the run deterministic.
        self.tasks[task] = None
        task.add_done_callback(self._discard_task)
        if not self.machine.alive:
            _close_if_unstarted(coro)
        return task

    def close_unstarted_tasks(self) -> None:
        """Close the coroutines that a killed machine will never start. This runs none of their code."""
        for task in self.tasks:
            _close_if_unstarted(task.get_coro())

    def _discard_task(self, task: asyncio.Task[Any]) -> None:
        self.tasks.pop(task, None)

    def set_task_factory(self, factory: Any) -> None:
        if factory is not None:
            raise NotImplementedError("task factories are not simulated")

    def get_task_factory(self) -> None:
        return None

    def run_in_executor(self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run `func` in a later iteration, after a random delay that is determined by the seed."""
        future: asyncio.Future[T] = self.create_future()

        def run() -> None:
            if future.cancelled():
                return
            # In a real executor thread, `func` would not see a running loop.
            asyncio._set_running_loop(None)
            try:
                result = func(*args)
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)
            finally:
                asyncio._set_running_loop(self)

        self.call_later(self._simulation.random.uniform(*EXECUTOR_DELAY_S), run)
        return future

    # --- connections -------------------------------------------------------------------------

    def _resolve(self, host: str | None) -> str:
        return self.machine.host if host in LOCAL_HOSTS else str(host)

    def _next_port(self) -> int:
        self.machine.next_port += 1
        return self.machine.next_port

    async def create_server(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: Any = None,
        port: int | None = None,
        *,
        start_serving: bool = True,
        **options: Any,
    ) -> Any:
        """Create a server on an address of this machine. Socket options are accepted and ignored."""
        _reject_unsupported(options)
        if not isinstance(host, str | None):
            raise NotImplementedError("a server on several addresses is not simulated")
        address = (self._resolve(host), port or self._next_port())
        if address[0] != self.machine.host:
            raise OSError(errno.EADDRNOTAVAIL, f"{address[0]} is not an address of {self.machine.host}")
        server = SimulatedServer(self.machine, address, protocol_factory)
        if start_serving:
            await server.start_serving()
        return server

    async def create_connection(
        self, protocol_factory: Callable[[], StreamProtocol], host: Any = None, port: Any = None, **options: Any
    ) -> tuple[Any, Any]:
        """Open a connection to a simulated server.

        Raises `ConnectionRefusedError` if no server is listening, and `TimeoutError` if the host is unreachable for a
        minute.
        """
        _reject_unsupported(options)
        network = self._simulation.network
        address: Address = (self._resolve(host), int(port))
        for _ in range(SYN_RETRIES):
            await asyncio.sleep(network.sample_delay_s(self.machine.host, address[0]))
            if (
                network.is_open_both_ways(self.machine.host, address[0])
                and address[0] in self._simulation.powered_hosts
            ):
                break
            await asyncio.sleep(SYN_RETRY_S)
        else:
            raise TimeoutError(errno.ETIMEDOUT, f"connect to {address}: timed out")
        server = network.listeners.get(address)
        if server is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, f"connect to {address}: refused")
        local_address = (self.machine.host, self._next_port())
        transport = SimulatedTransport(self.machine, contextvars.copy_context(), local_address, address)
        transport.peer = SimulatedTransport(server.machine, server.context.copy(), address, local_address)
        transport.peer.peer = transport
        transport.peer.open_soon(server.protocol_factory)
        protocol = protocol_factory()
        transport.open_soon(lambda: protocol)
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            transport.abort()
            raise
        return transport, protocol


def _reject_unsupported(options: dict[str, Any]) -> None:
    for name in ("ssl", "sock"):
        if options.get(name) is not None:
            raise NotImplementedError(f"{name} is not simulated")


def _close_if_unstarted(coroutine: object) -> None:
    """Prevent the warning that a coroutine was never awaited, which Python would issue at some later collection."""
    if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        coroutine.close()
