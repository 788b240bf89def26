"""Runs the clients of one simulated service, each on its own machine, and checks what they recorded.

A `SimulatedService` describes a service and supplies a `Scenario`, which is the clients' code and checks. A `Workload`
runs that scenario, whether it is built in or a user's. Clients are unaware of faults.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final, Protocol, TypeAlias

from quorate.checking.history import HistoryError, Operation
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import Model
from quorate.common.duration import Duration, to_seconds
from quorate.consensus.api.replica import NodeId
from quorate.node.config.config import StorageConfig
from quorate.services.sharded import AnyService
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.harness.history import ClientHistory, RunHistory
from quorate.simulation.harness.probe import Probe
from quorate.simulation.harness.world import World
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.machine import EPOCH_MS, Machine
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation, format_error

WRITE_BURST: Final = "write-burst"
"""Name of the only fault that the clients carry out themselves."""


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

    def __init__(self, workload: Workload, number: int, machine: Machine) -> None:
        """Create the world on the client's first machine. `_restart` replaces the machine."""
        self.number = number
        """The client's number, starting at 0. The `finish` function gets the number after the last client."""
        self.servers = workload.servers
        """The address of every node, as "host:port"."""
        self.random = Random(f"{workload.plan.seed}/own client {number}")
        """This client's source of randomness, which the seed determines."""
        self.history: ClientHistory = ClientHistory(workload.history, machine, self.progress)
        """Records this client's operations for the checks."""
        self.coverage = workload.coverage
        """Named counters of the events that the run exercised. Increment them for events that your test requires."""
        self.shared = workload.shared
        """A dict that all clients of a run share, initially empty. Use it to model external systems such as a
        database.
        """
        self._progress_count = 0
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
        return self._workload.stopping or (max_operations is not None and self._progress_count >= max_operations)

    def progress(self) -> None:
        """Report that the client has made progress. Recording a successful operation does this automatically.

        After all faults have ended, every client that is still running must make progress, or the run fails.
        """
        self._progress_count += 1

    def now_s(self) -> float:
        """Return the true time in seconds since the start of the run.

        Unlike a real clock, it is equal on all machines.
        """
        return self._machine.true_s()

    def wall_clock(self) -> float:
        """Return the Unix time in seconds according to an accurate clock."""
        return EPOCH_MS / 1000 + self._machine.true_s()

    async def block(self, duration_s: Duration) -> None:
        """Block this client's event loop for `duration_s` seconds, as a long computation would."""
        self._machine.spend(to_seconds(duration_s))
        # The other machines run in the meantime, and this task is the first to resume on this machine.
        await asyncio.sleep(0)

    def fail(self, check: str, text: str) -> None:
        """Report a violation and end the run immediately.

        Args:
            check: Short, stable name of the check that failed.
            text: Description of what was observed.
        """
        self._workload.simulation.stop(Violation(check, text, self._machine.name, self.now_s()))

    def _restart(self, machine: Machine) -> None:
        """Move the client to a new machine after it was killed."""
        self._machine = self.history._machine = machine


Client: TypeAlias = Callable[[ClientWorld], Coroutine[Any, Any, None]]
Check: TypeAlias = Callable[[Sequence[Operation]], Iterable[str]]
"""Receives all operations that succeeded or may have succeeded, and returns a message for each problem."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A simulation test: the code that clients run, and the checks that their history must pass.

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
    find_violations: Callable[[], Iterable[Violation]] = tuple
    """Checks anything that the clients recorded elsewhere than in `ClientWorld.history`."""
    unsettled_reason: Callable[[], str] = str
    """Returns why state that is replicated without consensus has not converged, or "". The run waits for it last."""
    probe: Callable[[Probe], Coroutine[Any, Any, None]] | None = None
    """Runs on each client machine of the liveness phase, after the checks above. See `harness.probe`."""
    count_finished_work: Callable[[], int] = int
    """Returns how much of a finite amount of work is done. The time limit of `finish` restarts whenever this grows."""


class CheckedStore(Protocol):
    """The interface of a store that is instrumented, so that the simulator can compare its replicas."""

    @property
    def applied_count(self) -> int:
        """Identifies the state. Stores that applied the same commands have the same count."""
        ...

    def check_state(self) -> object:
        """Report the complete state to the store's `StateHashChecker`."""
        ...


@dataclass(frozen=True, slots=True)
class SimulatedService:
    """Everything that the simulator needs in order to host a service and to test it."""

    name: str
    """The name of the service that the nodes host."""
    create: Callable[[NodeId, StateHashChecker], AnyService]
    """Returns the service for a node, whose store is a `CheckedStore` that reports to the checker."""
    describe: Callable[[bytes, bool], str]
    """Returns a short trace label for a client's traffic, given the bytes and whether the client sent them."""
    create_scenario: Callable[[Workload], Scenario]
    clients_can_restart: bool = True
    """Whether clients can be killed and restarted."""
    supports_write_burst: bool = False
    """Whether the `write-burst` fault makes some clients write without waiting for responses."""
    required_coverage: tuple[str, ...] = ()
    """Coverage counters that the clients must reach in a campaign with all faults."""
    sharded_coverage: tuple[str, ...] = ()
    """Further counters that such a campaign must reach if it has several shards."""
    create_variant: Callable[[NodeId, StateHashChecker], AnyService] | None = None
    """Like `create`, but with other settings. It takes the place of `create` if `is_variant_seed` says so."""
    storage: StorageConfig | None = None
    """The nodes' storage settings, if the workload depends on them."""
    quota_bytes: int | None = None
    """The nodes' storage quota, if the workload is meant to reach it."""


def is_variant_seed(seed: int) -> bool:
    """Return whether the run with this seed uses `SimulatedService.create_variant`. A third of all runs do."""
    return seed % 3 == 2


class Workload:
    """Runs each client of a service's scenario on its own machine, and then `finish` on another.

    Args:
        simulation: Hosts the clients' machines.
        servers: The service's address on every node, as "host:port".
        plan: Its clients are assigned to the run's services round-robin.
        service: Supplies the scenario.
        checker: Receives the reports of the service's stores.
        position: The position of `service` among the run's services.
        service_count: The number of services in the run.
        world: The cluster and its faults, for a scenario whose checks inspect the nodes.
    """

    def __init__(
        self,
        simulation: Simulation,
        servers: Sequence[str],
        plan: Plan,
        service: SimulatedService,
        checker: StateHashChecker,
        position: int = 0,
        service_count: int = 1,
        *,
        world: World | None = None,
    ) -> None:
        self.world = world
        self.simulation = simulation
        self.servers = list(servers)
        self.plan = plan
        self.checker = checker
        self.stopping = False
        self.coverage = Counter[str]()
        self.history = RunHistory(self.coverage, self._record_trace)
        self.shared: dict[str, Any] = {}
        self.assigned_numbers = range(position, plan.clients, service_count)
        self.client_numbers = [number for number in plan.active_clients() if number in self.assigned_numbers]
        """The clients that take part. Shrinking removes some of `assigned_numbers`."""
        self._finish_number = plan.clients + position
        self._clients_can_restart = service.clients_can_restart
        self._worlds: dict[int, ClientWorld] = {}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._progress_baseline: dict[int, int] = {}
        self._finished = False
        self._scenario = service.create_scenario(self)
        self.service_name = service.name
        self.probe = self._scenario.probe

    def _record_trace(self, machine: Machine, kind: str, text: str) -> None:
        if self.simulation.trace is not None:
            self.simulation.trace.note(machine.name, machine.true_s(), kind, text)

    # --- the run -----------------------------------------------------------------------------

    def start(self) -> None:
        """Boot the client machines and start issuing operations."""
        if self.stopping:
            # Shrinking made the run so short that it ended before its clients started.
            return
        for number in self.client_numbers:
            self._start_client(number, self._scenario.client)

    def _start_client(self, number: int, client: Client) -> None:
        machine = self.simulation.boot(client_host(number), f"client-{number}")
        if self._clients_can_restart:
            machine.restart = lambda: self._start_client(number, client)
        world = self._worlds.get(number)
        if world is None:
            world = self._worlds[number] = ClientWorld(self, number, machine)
        else:
            world._restart(machine)
        task = self._running[number] = self.simulation.start(machine, client(world), "client")
        task.add_done_callback(lambda finished: self._on_client_done(number, finished))

    def _on_client_done(self, number: int, task: asyncio.Task[None]) -> None:
        del self._running[number]
        self.simulation.machines[client_host(number)].restart = None
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.simulation.stop(
                Violation("client failed", f"client-{number}: {format_error(error)}", f"client-{number}")
            )
        elif self.stopping and not self._running:
            self._finish_soon(number)

    def _finish_soon(self, last_client: int | None) -> None:
        if self._scenario.finish is None or last_client == self._finish_number:
            self._finished = True
        else:
            # Booting a machine is not allowed inside a client's loop iteration, so defer it.
            self.simulation.after(0.0, self._start_client, self._finish_number, self._scenario.finish)

    def completed(self) -> int:
        """Return the number of operations that have received a response."""
        return sum(world._progress_count for world in self._worlds.values())

    def require_progress(self) -> None:
        """Signal that the faults have ended, so that every client must now make progress."""
        self._progress_baseline = {number: self._worlds[number]._progress_count for number in self._running}

    def has_progressed(self) -> bool:
        """Return whether every running client has made progress since `require_progress` was called."""
        baseline = self._progress_baseline
        return all(self._worlds[number]._progress_count > baseline.get(number, 0) for number in self._running)

    def stop(self) -> None:
        """Stop issuing operations, and run `finish` once all clients have returned."""
        self.stopping = True
        if not self._running:
            self._finish_soon(None)

    def is_done(self) -> bool:
        return self._finished

    def count_finished_work(self) -> int:
        return self._scenario.count_finished_work()

    def unsettled_reason(self) -> str:
        return self._scenario.unsettled_reason()

    # --- checks ------------------------------------------------------------------------------

    def violations(self) -> Iterator[Violation]:
        """Check everything that was recorded. This is called once at the end of the run, and can be slow."""
        yield from self._scenario.find_violations()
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
            yield from linearizability_violations(operations, self._scenario.model)


def linearizability_violations(operations: Sequence[Operation], model: Model) -> Iterator[Violation]:
    """Yield a violation if the operations are not linearizable, or if the checker cannot decide."""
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
    # A process is named after its client, with a suffix such as "/2" or ".2".
    return Violation(check, text, re.split(r"[/.]", str(last.process))[0], _end_s(last))


def _end_s(operation: Operation) -> float:
    return operation.invoked_at if operation.returned_at is None else operation.returned_at


def _describe(operation: Operation) -> str:
    argument = "" if operation.argument is None else f" {operation.argument!r}"
    has_returned = operation.returned_at is not None
    ending = f"to {operation.returned_at:.6f} s: {operation.result!r}" if has_returned else "onward: outcome unknown"
    return f"{operation.process} {operation.f}{argument} from {operation.invoked_at:.6f} {ending}"
