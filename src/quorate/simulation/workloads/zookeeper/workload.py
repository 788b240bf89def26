"""Runs the ZooKeeper workload's clients, inspects the final state of the cluster and reports violations.

If a client's machine is killed, the client can be run again on another one, where it starts with a new session.

Example:
    ```python
    workload = ZooKeeperWorkload(servers, WorkloadOptions(seed=7), lambda: simulation.now_s)
    for number, client_machine in enumerate(machines):
        simulation.start(client_machine, workload.run_client(number))
    ...
    workload.stop()  # then wait for the clients
    simulation.run(machine, workload.inspect())
    workload.findings()
    ```
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.checking.history import Operation
from quorate.checking.models import KV
from quorate.checking.zookeeper.check import find_violations
from quorate.checking.zookeeper.operations import to_kv_operations
from quorate.checking.zookeeper.records import History, ZooKeeperViolation
from quorate.simulation.harness.workload import SimulatedWorkload, linearizability_violations, write_burst_intervals
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.zookeeper.client import (
    DIRECTORIES,
    EPHEMERALS_DIR,
    LOCK_DIRS,
    SHARED_DIR,
    FencedResource,
    SharedState,
    WorkloadClient,
    WorkloadOptions,
)
from quorate.simulation.workloads.zookeeper.connections import (
    close_during_creates,
    end_session,
    pause_client,
    reconnect_during_expiry,
    stay_idle,
    switch_server,
    use_short_session,
)
from quorate.simulation.workloads.zookeeper.containers import use_container
from quorate.simulation.workloads.zookeeper.ephemerals import mark_missing_from_listing, use_ephemeral
from quorate.simulation.workloads.zookeeper.large_requests import end_large_session, use_many_znodes
from quorate.simulation.workloads.zookeeper.locks import use_lock
from quorate.simulation.workloads.zookeeper.session import RecordedSession, Recorder, TraceCallback
from quorate.simulation.workloads.zookeeper.shared_paths import use_shared_path
from quorate.simulation.workloads.zookeeper.values import (
    create_sequential,
    pipeline_sets,
    use_key,
    use_register,
    use_watch,
    watch_without_writing,
    write_multiple_registers,
    write_short_burst,
)

Activity = Callable[[WorkloadClient, RecordedSession], Awaitable[None]]

BASE_WEIGHTS: Final[Mapping[Activity, float]] = MappingProxyType(
    {
        use_register: 8.0,
        use_key: 5.0,
        write_multiple_registers: 1.0,
        write_short_burst: 1.0,
        use_watch: 1.5,
        watch_without_writing: 0.08,
        create_sequential: 0.5,
        use_ephemeral: 1.0,
        use_container: 0.5,
        use_shared_path: 0.7,
        use_lock: 0.2,
        switch_server: 0.15,
        stay_idle: 0.03,
        pause_client: 0.03,
        end_session: 0.08,
        close_during_creates: 0.12,
        use_short_session: 0.05,
        reconnect_during_expiry: 0.02,
        use_many_znodes: 0.03,
        end_large_session: 0.015,
    }
)
"""The relative frequency of each activity, for all clients."""
ROLE_WEIGHTS: Final[Sequence[Mapping[Activity, float]]] = (
    MappingProxyType({use_register: 6.0, write_multiple_registers: 2.0}),
    MappingProxyType({use_key: 6.0, use_watch: 2.0}),
    MappingProxyType({use_lock: 4.0}),
    MappingProxyType(
        {use_ephemeral: 8.0, end_session: 0.4, close_during_creates: 1.0, stay_idle: 0.3, use_short_session: 0.6}
    ),
    MappingProxyType({use_watch: 4.0, watch_without_writing: 1.0, switch_server: 1.0}),
    MappingProxyType({write_short_burst: 3.0, create_sequential: 3.0, switch_server: 0.5}),
)
"""Additional weights for each role. Roles are assigned round-robin, so that all of them occur often."""
SETUP_TIMEOUT_S: Final = 5.0
"""If the client that creates the initial znodes has not finished after this long, another client also tries."""
SESSION_EXPIRY_TIMEOUT_S: Final = 20.0
"""The time within which abandoned sessions must expire in a healthy cluster. It is much longer than any session
timeout.
"""


class ZooKeeperWorkload:
    """A set of simulated ZooKeeper clients that run random activities and record a history for the checker.

    `now_s` returns true time. The findings are complete once all clients have ended.
    """

    def __init__(
        self,
        servers: Sequence[str],
        options: WorkloadOptions,
        now_s: Callable[[], float],
        on_trace: TraceCallback | None = None,
    ) -> None:
        self.recorder = Recorder(now_s, on_trace)
        self.shared = SharedState(servers, options, self.recorder, FencedResource(self.recorder))
        self.clients = [WorkloadClient(self.shared, number) for number in range(options.clients)]
        self._findings: list[ZooKeeperViolation] = []

    # --- running -----------------------------------------------------------------------------

    def stop(self) -> None:
        """Make each client stop after its current activity."""
        self.shared.stopping = True

    async def run_client(self, number: int) -> None:
        """Run one client until the workload stops, then close its session. Call this on the client's own machine."""
        client = self.clients[number]
        client.discard_session()
        activities, weights = self._weighted_activities(number)
        while client.should_continue():
            session = await client.ensure_session()
            if session is not None:
                if self.shared.is_set_up:
                    activity = (
                        pipeline_sets if client.is_in_write_burst() else client.random.choices(activities, weights)[0]
                    )
                    await activity(client, session)
                elif self.shared.next_setup_at_s <= self.recorder.now_s():
                    self.shared.next_setup_at_s = self.recorder.now_s() + SETUP_TIMEOUT_S
                    self.shared.is_set_up = await _create_initial_znodes(client, session)
            await client.throttle()
        if client.session is not None and not client.session.has_ended():
            await client.read_watched_paths(client.session)
            await client.session.close()
        client.discard_session()

    def is_stopping(self) -> bool:
        return self.shared.stopping

    def completed(self) -> list[int]:
        """Return the number of responses that each client has received, as a measure of progress."""
        return [client.completed_count() for client in self.clients]

    async def inspect(self) -> None:
        """Read all keys after the clients have ended, and check that all ephemeral znodes are eventually deleted."""
        client = WorkloadClient(self.shared, len(self.clients))
        session = None
        while session is None:
            session = await client.ensure_session()
        for path in [*self.shared.options.registers(), *self.shared.options.transient_keys()]:
            await session.get(path, synced=True)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + SESSION_EXPIRY_TIMEOUT_S
        remaining: list[str] = []
        while not session.has_ended():
            remaining = []
            for directory in (EPHEMERALS_DIR, SHARED_DIR, *LOCK_DIRS):
                listing = await session.children(directory, synced=True)
                remaining += [f"{directory}/{name}" for name in listing.children]
                if listing.is_ok() and directory == EPHEMERALS_DIR:
                    mark_missing_from_listing(client, listing)
            if not remaining or loop.time() > deadline_s:
                break
            await asyncio.sleep(1.0)
        for path in remaining:
            text = f"{path} still exists {SESSION_EXPIRY_TIMEOUT_S} s after all clients ended their sessions"
            self._findings.append(ZooKeeperViolation("ephemerals", text, self.recorder.now_s()))
        await session.close()

    def _weighted_activities(self, number: int) -> tuple[list[Activity], list[float]]:
        role = ROLE_WEIGHTS[(number + self.shared.options.seed) % len(ROLE_WEIGHTS)]
        weights = {activity: weight + role.get(activity, 0.0) for activity, weight in BASE_WEIGHTS.items()}
        return list(weights), list(weights.values())

    # --- results -----------------------------------------------------------------------------

    @property
    def history(self) -> History:
        return self.recorder.history

    def findings(self) -> list[ZooKeeperViolation]:
        """Return all violations of ZooKeeper's guarantees."""
        return [*self._findings, *find_violations(self.history)]

    def operations(self) -> list[Operation]:
        """Return the operations that must be linearizable under `quorate.checking.models.KV`."""
        return to_kv_operations(self.history)

    def coverage(self) -> Counter[str]:
        """Return the counts of responses by request type, and of other notable events."""
        return self.recorder.coverage


async def _create_initial_znodes(client: WorkloadClient, session: RecordedSession) -> bool:
    """Create the parent znodes and the registers. Return whether all of them are confirmed to exist."""
    for path in DIRECTORIES:
        await session.create(path, None)
    for path in client.shared.options.registers():
        await session.create(path, client.new_value(), is_linearizable=True)
    for path in [*DIRECTORIES, *client.shared.options.registers()]:
        if session.has_ended() or not (await session.exists(path)).is_ok():
            return False
    return True


class SimulatedZooKeeperWorkload(SimulatedWorkload):
    """Runs `ZooKeeperWorkload` on simulated client machines according to a `Plan`."""

    def __init__(self, simulation: Simulation, servers: Sequence[str], plan: Plan) -> None:
        options = WorkloadOptions(
            plan.seed,
            plan.clients,
            plan.operations_per_s,
            max_operations=plan.max_operations,
            write_bursts=write_burst_intervals(plan),
        )
        trace = simulation.trace
        on_trace = (
            None if trace is None else lambda client, kind, text: trace.note(client, simulation.now_s, kind, text)
        )
        self._workload = ZooKeeperWorkload(servers, options, lambda: simulation.now_s, on_trace)
        super().__init__(simulation, self._workload, plan)

    @property
    def history(self) -> History:
        """The history that the clients have recorded."""
        return self._workload.history

    def violations(self) -> Iterator[Violation]:
        """Yield violations of ZooKeeper's guarantees, then those of linearizability, including inconclusive checks."""
        for finding in self._workload.findings():
            client_name = "" if finding.session is None else self._workload.history.sessions[finding.session].client
            yield Violation(finding.check, finding.message, client_name, finding.at)
        yield from linearizability_violations(self._workload.operations(), KV)
