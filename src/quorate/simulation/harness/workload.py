"""The base class of the built-in workloads, which boots a machine per client and then inspects the final state.

Each client runs on its own machine. After all of them have finished, one more client inspects the final state.
`quorate.simulation.harness.api.Workload` defines the interface.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from quorate.checking.history import Operation
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import Model
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation

WRITE_BURST: Final = "write-burst"
"""Name of the only fault that the clients carry out themselves."""


class WorkloadClients(Protocol):
    """The interface through which `SimulatedWorkload` runs a service's numbered clients and its final inspection."""

    async def run_client(self, number: int) -> None:
        """Run one client on its own machine until it is stopped."""
        ...

    async def inspect(self) -> None:
        """Inspect the final state after all clients have finished."""
        ...

    def stop(self) -> None:
        """Make each client return as soon as its current activity is finished."""
        ...

    def is_stopping(self) -> bool: ...

    def completed(self) -> list[int]:
        """Return the number of responses that each client has received, as a measure of progress."""
        ...

    def coverage(self) -> Counter[str]:
        """Return counts of the operations and events that the clients exercised."""
        ...


class SimulatedWorkload(ABC):
    """Base class for the simulator's built-in workloads, which boots client machines and tracks their progress.

    A subclass for each service checks the recorded results in `violations`.
    """

    def __init__(self, simulation: Simulation, clients: WorkloadClients, plan: Plan) -> None:
        self._simulation = simulation
        self._clients = clients
        self._client_numbers = range(plan.clients) if plan.client_numbers is None else plan.client_numbers
        self._inspector_number = plan.clients
        self._running: dict[int, asyncio.Task[None]] = {}
        self._completed_baseline: list[int] = []
        self._done = False

    @property
    def coverage(self) -> Counter[str]:
        """Counts of the operations and events that the clients exercised."""
        return self._clients.coverage()

    def start(self) -> None:
        """Boot the client machines and start issuing operations."""
        for number in self._client_numbers:
            machine = self._simulation.boot(client_host(number), f"client-{number}")
            task = self._simulation.start(machine, self._clients.run_client(number), "client")
            self._running[number] = task
            task.add_done_callback(lambda done, number=number: self._on_client_done(number, done))  # type: ignore[misc]

    def _on_client_done(self, number: int, task: asyncio.Task[None]) -> None:
        del self._running[number]
        self._report_task_error(task)
        if not self._running and self._clients.is_stopping():
            self._inspect_soon()

    def _report_task_error(self, task: asyncio.Task[None]) -> None:
        """Report a client's exception to the simulation, because it indicates a bug."""
        error = None if task.cancelled() else task.exception()
        if error is not None:
            task.get_loop().call_exception_handler({"message": "the workload failed", "exception": error})

    def completed(self) -> int:
        """Return the number of operations that have received a response."""
        return sum(self._clients.completed())

    def require_progress(self) -> None:
        """Require every client to make progress from now on."""
        self._completed_baseline = self._clients.completed()

    def has_progressed(self) -> bool:
        """Return whether every running client has made progress since `require_progress` was called."""
        completed = self._clients.completed()
        return all(completed[number] > self._completed_baseline[number] for number in self._running)

    def stop(self) -> None:
        """Stop issuing operations, and inspect the final state once all clients have finished."""
        self._clients.stop()
        if not self._running:
            self._inspect_soon()

    def _inspect_soon(self) -> None:
        # Booting a machine is not allowed inside a client's loop iteration, so defer it.
        self._simulation.after(0.0, self._inspect)

    def _inspect(self) -> None:
        machine = self._simulation.boot(client_host(self._inspector_number), f"client-{self._inspector_number}")
        task = self._simulation.start(machine, self._clients.inspect(), "inspector")
        task.add_done_callback(self._on_inspection_done)

    def _on_inspection_done(self, task: asyncio.Task[None]) -> None:
        self._report_task_error(task)
        self._done = True

    def is_done(self) -> bool:
        """Return whether the final inspection has finished."""
        return self._done

    @abstractmethod
    def violations(self) -> Iterable[Violation]:
        """Return the violations of the service's guarantees in the recorded results."""


def write_burst_intervals(plan: Plan) -> tuple[tuple[float, float], ...]:
    """Return the (start, end) times during which clients write without waiting for responses."""
    return tuple(
        (injection.at_s, injection.at_s + injection.for_s)
        for injection in plan.injections
        if injection.fault == WRITE_BURST
    )


def linearizability_violations(operations: list[Operation], model: Model) -> Iterator[Violation]:
    """Yield a violation if the operations are not linearizable, or if the checker cannot decide."""
    check_result = check(operations, model)
    if check_result.verdict is not Verdict.VALID:
        counterexample = "; ".join(_format_operation(operation) for operation in check_result.counterexample)
        yield Violation(
            "linearizability",
            f"{check_result.verdict.value}: key {check_result.key}: {counterexample or 'step limit reached'}",
        )


def _format_operation(operation: Operation) -> str:
    """Format one operation of a counterexample as a single line."""
    returned = "" if operation.returned_at is None else f"{operation.returned_at:.6f}"
    result = "unknown" if operation.returned_at is None else repr(operation.result)
    return (
        f"{operation.process} {operation.f} {operation.argument!r} = {result} [{operation.invoked_at:.6f}, {returned}]"
    )
