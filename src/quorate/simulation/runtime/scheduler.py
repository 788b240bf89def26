"""The deterministic discrete-event scheduler that drives all machines of a simulation.

Everything that happens is an event in one queue: an event loop iteration, the arrival of bytes, the end of a disk
operation or a fault. Events are ordered by true time, and simultaneous events by the order in which they were
scheduled. All randomness comes from generators that are derived from the seed, so the same seed produces the same run,
byte for byte. `Simulation.digest` returns a short hash with which to verify this.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import math
from collections.abc import Callable, Coroutine
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from quorate.simulation.runtime.loop import SimulatedLoop
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.network import Network

if TYPE_CHECKING:
    from quorate.simulation.tracing.trace import Trace

T = TypeVar("T")
DIGEST_BATCH_SIZE = 1024
"""Number of records that are hashed together. Hashing them one by one would cost more than simulating them."""


class UnhandledError(Exception):
    """Code on a simulated machine raised an exception that was not handled. `__cause__` is that exception."""


class DeadlockError(Exception):
    """The caller is waiting for the simulation, but no events are left to run."""


class Simulation:
    """A simulated world of machines and a network, driven by one event queue in virtual time.

    `now_s` is the true time in seconds since the start. Each machine also has its own clocks.

    Example:
        ```python
        simulation = Simulation(seed=7)
        server = simulation.boot("10.0.0.1")
        client = simulation.boot("10.0.1.1")
        simulation.start(server, serve())
        response = simulation.run(client, request("10.0.0.1"))
        ```
    """

    def __init__(self, seed: int | str = 0) -> None:
        self.seed = seed
        self.random = Random(f"{seed}/scheduler")
        self.now_s = 0.0
        self.trace: Trace | None = None
        """If set, events are recorded here. Tracing never changes the run."""
        self.machines: dict[str, Machine] = {}
        """Running machines by host."""
        self.powered_hosts: dict[str, None] = {}
        """Hosts that have power, whether or not a process runs on them."""
        self.network = Network(self)
        self.on_unhandled: Callable[[Machine, dict[str, Any]], None] | None = None
        """If set, it is called for unhandled exceptions, and the run does not end with `UnhandledError`."""
        self._event_queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._horizon_s = math.inf
        self._current_loop: SimulatedLoop | None = None
        self._dead_machines: list[Machine] = []
        self._error: Exception | None = None
        self._hash = hashlib.blake2b(digest_size=16)
        self._digest_buffer: list[tuple[object, ...]] = []

    # --- machines ----------------------------------------------------------------------------

    def boot(self, host: str, name: str = "") -> Machine:
        """Start a machine on `host`. A host that was killed earlier gets a new loop and empty memory."""
        assert host not in self.machines, f"{host} is already running"
        machine = Machine(self, host, name or host, SimulatedLoop)
        self.machines[host] = machine
        self.powered_hosts[host] = None
        self.network.on_booted(host)
        return machine

    def kill(self, host: str, *, power_loss: bool = False) -> None:
        """Kill everything on `host` as SIGKILL does. None of its code runs again, not even `finally` blocks.

        Its peers see their connections reset. After a power loss, they notice nothing until they send data and the host
        is up again.
        """
        machine = self.machines.pop(host)
        machine.alive = False
        machine.loop.close_unstarted_tasks()
        if power_loss:
            self.power_off(host)
        self.network.on_killed(machine, silent=power_loss)
        # Keep its suspended tasks alive until the whole simulation is collected, because collecting them runs their
        # `finally` blocks.
        self._dead_machines.append(machine)

    def power_off(self, host: str) -> None:
        """Make connection attempts to `host` time out. With power, its kernel would refuse them."""
        self.powered_hosts.pop(host, None)

    # --- time --------------------------------------------------------------------------------

    def at(self, when_s: float, callback: Callable[..., None], *args: Any) -> None:
        """Schedule `callback` at the true time `when_s`. It runs outside of all machines and takes no time."""
        self._sequence += 1
        heapq.heappush(self._event_queue, (when_s, self._sequence, callback, args))

    def after(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        """Schedule `callback` like `at`, `delay_s` seconds from now."""
        self.at(self.now_s + delay_s, callback, *args)

    def step(self) -> None:
        """Run the next event.

        Raises:
            DeadlockError: No events are left.
            UnhandledError: Code on a machine raised an exception that was not handled.
            Exception: Any error that was passed to `stop` or raised by a callback of `at`.
        """
        try:
            self._step()
        finally:
            self.leave()

    def _step(self) -> None:
        if not self._event_queue:
            raise DeadlockError(f"at {self.now_s:.6f} s: no events are left to run")
        when_s, _, callback, args = heapq.heappop(self._event_queue)
        if when_s > self.now_s:
            self.now_s = when_s
        callback(*args)
        if self._error is not None:
            self._raise_error()

    def _raise_error(self) -> None:
        error, self._error = self._error, None
        assert error is not None
        raise error

    def step_while(self, condition: Callable[[], bool]) -> None:
        """Run events while `condition` returns true. Raises the same exceptions as `step`."""
        step = self._step
        try:
            while condition():
                step()
        finally:
            self.leave()

    def run_until(self, when_s: float) -> None:
        """Run all events up to the true time `when_s`, and advance the clock to it."""
        event_queue, pop = self._event_queue, heapq.heappop
        self._horizon_s = when_s
        try:
            while event_queue and event_queue[0][0] <= when_s:
                # `_step` is inlined, because nearly all events of a run pass through this loop.
                event_s, _, callback, args = pop(event_queue)
                if event_s > self.now_s:
                    self.now_s = event_s
                callback(*args)
                if self._error is not None:
                    self._raise_error()
        finally:
            self._horizon_s = math.inf
            self.leave()
        self.now_s = max(self.now_s, when_s)

    def enter(self, loop: SimulatedLoop) -> None:
        """Make `loop` asyncio's running loop.

        It remains the running loop until another one is entered, because changing it costs a system call.
        """
        if self._current_loop is not loop:
            asyncio._set_running_loop(loop)
            self._current_loop = loop

    def leave(self) -> None:
        """Clear asyncio's running loop, because stepping has stopped or code runs outside of all machines."""
        if self._current_loop is not None:
            asyncio._set_running_loop(None)
            self._current_loop = None

    def running_machine(self) -> Machine | None:
        """Return the machine that is executing a loop iteration, if any."""
        return (
            self._current_loop.machine if self._current_loop is not None and self._current_loop.is_running() else None
        )

    def is_next(self, when_s: float) -> bool:
        """Return whether an event at `when_s` would run next, before any other event and before stepping stops."""
        return (
            when_s <= self._horizon_s
            and self._error is None
            and (not self._event_queue or when_s < self._event_queue[0][0])
        )

    def start(self, machine: Machine, coroutine: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Start a task on `machine` from outside of that machine."""
        return machine.loop.create_task(coroutine, name=name)

    def run(self, machine: Machine, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the simulation until `coroutine` finishes on `machine`, and return its result."""
        task = self.start(machine, coroutine)
        self.step_while(lambda: not task.done())
        return task.result()

    # --- digest and errors -----------------------------------------------------------------------------

    def add_to_digest(self, *values: object) -> None:
        """Add an event to the digest. The values must be numbers, bytes or text."""
        self._digest_buffer.append(values)
        if len(self._digest_buffer) >= DIGEST_BATCH_SIZE:
            self._flush_digest()

    def digest(self) -> str:
        """Return a hash of the run so far. Identical runs have the same digest."""
        self._flush_digest()
        return self._hash.hexdigest()

    def _flush_digest(self) -> None:
        self._hash.update(msgspec.msgpack.encode(self._digest_buffer))
        self._digest_buffer.clear()

    def report_unhandled(self, machine: Machine, context: dict[str, Any]) -> None:
        """Report an exception that reached the default exception handler of a machine's loop."""
        if self.on_unhandled is not None:
            self.on_unhandled(machine, context)
            return
        error = UnhandledError(f"{machine.name} at {self.now_s:.6f} s: {context.get('message')}")
        error.__cause__ = context.get("exception")
        self.stop(error)

    def stop(self, error: Exception) -> None:
        """Stop after the current event, and raise `error` from the call that is stepping. The first error wins."""
        if self._error is None:
            self._error = error
