"""The clients of the liveness phase, which call a service at a low rate and measure their stalls.

A *stall* is the gap between two successes of a client that calls continuously. A workload supplies the calls as
`Scenario.probe`, and makes them through the production client with its default settings:

```python
async def run_probe(probe: Probe) -> None:
    async with AsyncClient(probe.next_servers(), random=probe.random) as client:
        await asyncio.gather(
            probe.repeat("reads", lambda: client.get(probe.name)),
            probe.repeat("writes", lambda: client.put(probe.name, "value")),
        )
```
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from quorate.errors import OutcomeUnknown, Refused
from quorate.simulation.runtime.machine import EPOCH_MS, Machine
from quorate.simulation.runtime.violation import Violation

SHORT_DEADLINE_S: Final = 0.9
"""A deadline that allows for a read across zones, but ends before any timeout of a client."""


@dataclass(slots=True)
class Call:
    """One kind of call that a probe repeats, and how long it has been waiting for a success."""

    name: str
    extra_s: float
    """How much longer than a single request this call may stall."""
    waiting_since_s: float | None = None
    """The true time of the first attempt since the last success, or None during the pause after a success."""
    successes: int = 0
    last_error: str = ""


class Probe:
    """One client machine of the liveness phase. It reaches at least one node of the healthy core.

    Args:
        machine: Runs the client.
        servers: The service's address on every member, as "host:port".
        pause_s: Returns the current average pause between a success and the next call.
    """

    def __init__(self, machine: Machine, servers: Sequence[str], pause_s: Callable[[], float]) -> None:
        self.machine = machine
        self.name = machine.name
        """Unique in the run, and usable as a key."""
        self._servers = deque(servers)
        self.random = Random(f"{machine.simulation.seed}/{self.name}")
        self._servers.rotate(self.random.randrange(len(servers)))
        self.calls: list[Call] = []
        self.stopping = False
        self.is_running = True
        self.must_keep_sessions = True
        """Whether losing a session or a lock is a violation. It is not if a stall may outlast a lease."""
        self.uses_deadlines = True
        """False while a slow node leads. It keeps that role, so no other node can respond within a short deadline."""
        self._pause_s = pause_s
        self._woken: asyncio.Future[None] = machine.loop.create_future()

    def next_servers(self) -> list[str]:
        """Return the addresses for a new client. Each list starts with another node, so that every node has clients."""
        self._servers.rotate()
        return [*self._servers]

    def wake(self) -> None:
        """End the current pauses. The phase calls this from outside the machine."""
        woken, self._woken = self._woken, self.machine.loop.create_future()
        self.machine.loop.call_soon(woken.set_result, None)

    def wall_clock(self) -> float:
        """Return the Unix time in seconds according to an accurate clock."""
        return EPOCH_MS / 1000 + self.machine.true_s()

    async def repeat(
        self,
        name: str,
        operation: Callable[[], Awaitable[object]],
        *,
        deadline_s: float | None = None,
        extra_s: float = 0.0,
        errors: tuple[type[Exception], ...] = (),
    ) -> None:
        """Call `operation` until the phase ends, with a pause after each success. The phase checks the stalls.

        Args:
            name: Describes the calls in reports, such as "reads".
            operation: Succeeds by returning. `Refused`, `OutcomeUnknown` and `TimeoutError` are failures.
            deadline_s: Cancels each call after this time.
            extra_s: Extends the allowed stall, for an operation that has several steps or waits for a timeout.
            errors: Further exceptions that are failures. Any other exception is a violation.
        """
        call = Call(name, extra_s)
        self.calls.append(call)
        failures: tuple[type[Exception], ...] = (Refused, OutcomeUnknown, TimeoutError, *errors)
        while not self.stopping:
            if call.waiting_since_s is None:
                call.waiting_since_s = self.machine.true_s()
            try:
                async with asyncio.timeout(deadline_s if self.uses_deadlines else None):
                    await operation()
            except failures as error:
                call.last_error = repr(error)
                await asyncio.sleep(0.05)
            else:
                call.waiting_since_s, call.last_error = None, ""
                call.successes += 1
                await asyncio.wait([self._woken], timeout=self._pause_s() * self.random.uniform(0.5, 1.5))
        call.waiting_since_s = None

    def fail(self, check: str, text: str) -> None:
        """Report a violation and end the run immediately."""
        self.machine.simulation.stop(Violation(check, text, self.name, self.machine.true_s()))
