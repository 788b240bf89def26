"""Runs a user's client code as the workload of a simulation, and checks the recorded history."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, TypeAlias

from quorate.checking.history import HistoryError, Operation
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import Model
from quorate.consensus.api.replica import NodeId
from quorate.services.api import Service
from quorate.simulation.harness.api import ObservedService
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.harness.history import ClientHistory, RunHistory
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.machine import EPOCH_MS, Machine
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation, format_error


class ClientWorld:
    """A simulated client's interface to the run: server addresses, randomness, time and history.

    To keep the run deterministic, a client must take all randomness and time from this object or from its event loop.

    Example:
        ```python
        async def client(world: ClientWorld) -> None:
            while not world.stopping:
                await do_some_work(world.servers, world.random)
                world.progress()
        ```
    """

    def __init__(self, workload: ScenarioWorkload, number: int, machine: Machine) -> None:
        """Create the world on the client's first machine. `restart` replaces the machine."""
        self.number = number
        """The client's number, starting at 0. `Scenario.finish` gets the number after the last client."""
        self.servers = workload.servers
        """The address of every node, as "host:port"."""
        self.random = Random(f"{workload.plan.seed}/own client {number}")
        self.history = ClientHistory(workload.history, machine, self.progress)
        self.coverage = workload.coverage
        """Named counters of the events that the run exercised. Increment them for events that your test requires."""
        self.shared = workload.shared
        """A dict that all clients of a run share, initially empty. Use it to model external systems such as a
        database.
        """
        self.progress_count = 0
        """Number of times that the client has made progress."""
        self._workload = workload
        self._machine = machine

    @property
    def name(self) -> str:
        """The client's name in traces and diagrams."""
        return self._machine.name

    @property
    def stopping(self) -> bool:
        """Whether the client should finish its work and return."""
        max_operations = self._workload.plan.max_operations
        return self._workload.stopping or (max_operations is not None and self.progress_count >= max_operations)

    def progress(self) -> None:
        """Report that the client has made progress. Recording a successful operation does this automatically.

        After all faults have ended, every client that is still running must make progress, or the run fails.
        """
        self.progress_count += 1

    def now_s(self) -> float:
        """Return the true time in seconds since the start of the run.

        Unlike a real clock, it is equal on all machines.
        """
        return self._machine.true_s()

    def wall_clock(self) -> float:
        """Return the Unix time in seconds according to an accurate clock."""
        return EPOCH_MS / 1000 + self._machine.true_s()

    async def block(self, duration_s: float) -> None:
        """Block this client's event loop for `duration_s` seconds, as a long computation would."""
        self._machine.spend(duration_s)
        # The other machines run in the meantime, and this task is the first to resume on this machine.
        await asyncio.sleep(0)

    def fail(self, check: str, text: str) -> None:
        """Report a violation and end the run immediately.

        Args:
            check: Short, stable name of the check that failed.
            text: Description of what was observed.
        """
        self._workload.report_violation(Violation(check, text, self._machine.name, self.now_s()))

    def restart(self, machine: Machine) -> None:
        """Move the client to a new machine after it was killed."""
        self._machine = self.history.machine = machine


Client: TypeAlias = Callable[[ClientWorld], Coroutine[Any, Any, None]]
Check: TypeAlias = Callable[[Sequence[Operation]], Iterable[str]]
"""Receives all operations that succeeded or may have succeeded, and returns a message for each problem."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A user's simulation test: the code that clients run, and the checks that their history must pass.

    Example:
        ```python
        scenario = Scenario(client=increment_until_stopped, finish=read_final_value)
        ```
    """

    client: Client
    """The coroutine function that each client runs. It should return once `world.stopping` is true."""
    finish: Client | None = None
    """Runs once, on its own, after all faults have ended and all clients have returned."""
    model: Model | None = None
    """If set, the recorded operations must be linearizable with respect to this model."""
    check: Check | None = None


class ScenarioUnderTest:
    """Combines a `Scenario` and an observed service into the `ServiceUnderTest` of one run."""

    clients_can_restart = True

    def __init__(self, scenario: Scenario, observed: ObservedService) -> None:
        """`observed` is the service to which the clients connect."""
        self.name = observed.name
        self._scenario = scenario
        self._observed = observed

    def service(self, node: NodeId, checker: StateHashChecker) -> Service:
        return self._observed.service(node, checker)

    def check_state(self, store: object) -> None:
        self._observed.check_state(store)

    def state_version(self, store: object) -> int:
        return self._observed.state_version(store)

    def describe(self, data: bytes, from_client: bool) -> str:
        return self._observed.describe(data, from_client)

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> ScenarioWorkload:
        return ScenarioWorkload(simulation, servers, plan, self._scenario)


class ScenarioWorkload:
    """A `Workload` that runs each client of a scenario on its own machine, and then `finish` on another."""

    def __init__(self, simulation: Simulation, servers: Sequence[str], plan: Plan, scenario: Scenario) -> None:
        self.servers = list(servers)
        self.plan = plan
        self.stopping = False
        self.coverage = Counter[str]()
        self.history = RunHistory(self.coverage, self._record_trace)
        self.shared: dict[str, Any] = {}
        self._simulation = simulation
        self._scenario = scenario
        self._client_numbers = range(plan.clients) if plan.client_numbers is None else plan.client_numbers
        self._worlds: dict[int, ClientWorld] = {}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._progress_baseline: dict[int, int] = {}
        self._finished = False

    def _record_trace(self, machine: Machine, kind: str, text: str) -> None:
        if self._simulation.trace is not None:
            self._simulation.trace.note(machine.name, machine.true_s(), kind, text)

    # --- the run -----------------------------------------------------------------------------

    def start(self) -> None:
        if self.stopping:
            # Shrinking made the run so short that it ended before its clients started.
            return
        for number in self._client_numbers:
            self._start_client(number, self._scenario.client)

    def _start_client(self, number: int, client: Client) -> None:
        machine = self._simulation.boot(client_host(number), f"client-{number}")
        machine.restart = lambda: self._start_client(number, client)
        world = self._worlds.get(number)
        if world is None:
            world = self._worlds[number] = ClientWorld(self, number, machine)
        else:
            world.restart(machine)
        task = self._running[number] = self._simulation.start(machine, client(world), "client")
        task.add_done_callback(lambda finished: self._on_client_done(number, finished))

    def _on_client_done(self, number: int, task: asyncio.Task[None]) -> None:
        del self._running[number]
        self._simulation.machines[client_host(number)].restart = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._simulation.stop(
                Violation("client failed", f"client-{number}: {format_error(error)}", f"client-{number}")
            )
        elif self.stopping and not self._running:
            self._finish_soon(number)

    def report_violation(self, violation: Violation) -> None:
        self._simulation.stop(violation)

    def _finish_soon(self, last_client: int | None) -> None:
        if self._scenario.finish is None or last_client == self.plan.clients:
            self._finished = True
        else:
            # Booting a machine is not allowed inside a client's loop iteration, so defer it.
            self._simulation.after(0.0, self._start_client, self.plan.clients, self._scenario.finish)

    def completed(self) -> int:
        return sum(world.progress_count for world in self._worlds.values())

    def require_progress(self) -> None:
        self._progress_baseline = {number: self._worlds[number].progress_count for number in self._running}

    def has_progressed(self) -> bool:
        baseline = self._progress_baseline
        return all(self._worlds[number].progress_count > baseline.get(number, 0) for number in self._running)

    def stop(self) -> None:
        self.stopping = True
        if not self._running:
            self._finish_soon(None)

    def is_done(self) -> bool:
        return self._finished

    # --- checks ------------------------------------------------------------------------------

    def violations(self) -> Iterator[Violation]:
        operations = self.history.all_operations()
        if self._scenario.check is not None:
            try:
                messages = self._scenario.check(operations)
                # Treat a single string as one message, not as a sequence of characters.
                for text in [messages] if isinstance(messages, str) else messages:
                    yield _make_violation("user check", text, operations)
            except Exception as error:
                yield Violation("user check", format_error(error))
        if self._scenario.model is not None:
            yield from self._check_linearizability(operations, self._scenario.model)

    def _check_linearizability(self, operations: Sequence[Operation], model: Model) -> Iterator[Violation]:
        try:
            result = check(operations, model)
        except HistoryError as error:
            yield Violation("history", f"operation {error.line}: {error.reason}")
            return
        if result.verdict is not Verdict.VALID:
            key = "" if result.key is None else f", key {result.key},"
            counterexample = "\n".join(map(_describe, result.counterexample)) or "the checker reached its step limit"
            text = f"{result.verdict.value} as a {model.name}{key}: {counterexample}"
            yield _make_violation("linearizability", text, result.counterexample)


def _make_violation(check: str, text: str, operations: Sequence[Operation]) -> Violation:
    """Create a violation that is located at the last of `operations`."""
    if not operations:
        return Violation(check, text)
    last = max(operations, key=_end_s)
    return Violation(check, text, str(last.process).partition("/")[0], _end_s(last))


def _end_s(operation: Operation) -> float:
    return operation.invoked_at if operation.returned_at is None else operation.returned_at


def _describe(operation: Operation) -> str:
    argument = "" if operation.argument is None else f" {operation.argument!r}"
    has_returned = operation.returned_at is not None
    ending = f"to {operation.returned_at:.6f} s: {operation.result!r}" if has_returned else "onward: outcome unknown"
    return f"{operation.process} {operation.f}{argument} from {operation.invoked_at:.6f} {ending}"
