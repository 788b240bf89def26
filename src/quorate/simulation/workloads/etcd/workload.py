"""Runs the etcd workload's clients, inspects the final state of the cluster and reports violations.

Example:
    ```python
    workload = EtcdWorkload(servers, WorkloadOptions(seed=7), lambda: simulation.now_s)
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

from quorate.checking.etcd.check import find_violations
from quorate.checking.etcd.operations import to_kv_operations
from quorate.checking.etcd.records import ALL_KEYS, EtcdViolation, History
from quorate.checking.history import Operation
from quorate.checking.models import KV
from quorate.simulation.harness.workload import SimulatedWorkload, linearizability_violations, write_burst_intervals
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.etcd.auth import enable_auth, grant_and_revoke_role
from quorate.simulation.workloads.etcd.client import FencedResource, SharedState, WorkloadClient, WorkloadOptions
from quorate.simulation.workloads.etcd.connections import disconnect_during_request, pause_client, switch_member
from quorate.simulation.workloads.etcd.invalid_requests import check_rejections
from quorate.simulation.workloads.etcd.large_requests import use_many_keys
from quorate.simulation.workloads.etcd.leases import use_lease
from quorate.simulation.workloads.etcd.locks import use_lock
from quorate.simulation.workloads.etcd.maintenance import (
    add_duplicate_member,
    check_snapshot,
    compare_hashes,
    use_lock_service,
)
from quorate.simulation.workloads.etcd.recorder import Recorder, TraceCallback
from quorate.simulation.workloads.etcd.txn_compares import compare_values
from quorate.simulation.workloads.etcd.values import (
    compact,
    pipeline_puts,
    read_past_revision,
    use_key,
    use_nested_txn,
    use_range,
    use_register,
    write_multiple_registers,
)
from quorate.simulation.workloads.etcd.watches import (
    check_watches_catch_up,
    compact_during_fan_out,
    record_all_events,
    request_progress,
    use_watch,
    wait_for_revision,
)
from quorate.wire.etcd.etcd_pb2 import (
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
)

Activity = Callable[[WorkloadClient], Awaitable[None]]

BASE_WEIGHTS: Final[Mapping[Activity, float]] = MappingProxyType(
    {
        use_register: 8.0,
        use_key: 4.0,
        use_range: 2.0,
        read_past_revision: 1.0,
        write_multiple_registers: 1.0,
        use_nested_txn: 1.0,
        compare_values: 0.7,
        compact: 0.3,
        use_watch: 1.0,
        request_progress: 0.3,
        use_lease: 0.3,
        use_lock: 0.2,
        switch_member: 0.15,
        pause_client: 0.05,
        disconnect_during_request: 0.1,
        use_many_keys: 0.04,
        compact_during_fan_out: 0.05,
        use_lock_service: 0.1,
        check_snapshot: 0.05,
        compare_hashes: 0.4,
        add_duplicate_member: 0.2,
    }
)
"""The relative frequency of each activity, for all clients."""
ROLE_WEIGHTS: Final[Sequence[Mapping[Activity, float]]] = (
    MappingProxyType({use_register: 6.0, write_multiple_registers: 2.0}),
    MappingProxyType({use_key: 6.0, use_nested_txn: 2.0}),
    MappingProxyType({use_lock: 2.0, use_lock_service: 1.5}),
    MappingProxyType({use_lease: 4.0}),
    MappingProxyType({use_watch: 4.0, request_progress: 2.0, switch_member: 1.0, pause_client: 0.5}),
    MappingProxyType({use_range: 4.0, read_past_revision: 3.0, compact: 1.0}),
)
"""Additional weights for each role. Roles are assigned round-robin, so that all of them occur often."""
AUTH_WEIGHT: Final = 0.5
"""The weight of `grant_and_revoke_role` in runs with authentication."""
LEASE_EXPIRY_TIMEOUT_S: Final = 20.0
"""The time within which abandoned leases must expire in a healthy cluster. It is much longer than any TTL."""


class EtcdWorkload:
    """A set of simulated etcd clients that run random activities and record a history for the checker.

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

    # --- running -----------------------------------------------------------------------------

    def stop(self) -> None:
        """Make each client stop after its current activity."""
        self.shared.stopping = True

    def is_stopping(self) -> bool:
        return self.shared.stopping

    async def run_client(self, number: int) -> None:
        """Run one client until the workload stops. Call this on the client's own machine."""
        client = self.clients[number]
        client.etcd.start()
        if number in self.shared.options.history_watchers:
            watcher_task = asyncio.ensure_future(record_all_events(self.shared, client.etcd))
            watcher_task.add_done_callback(_report_task_error)
        if self.shared.options.use_auth and number == min(self.shared.options.history_watchers):
            await enable_auth(client)
        activities, weights = self._weighted_activities(number)
        while client.should_continue():
            activity = pipeline_puts if client.is_in_write_burst() else client.random.choices(activities, weights)[0]
            await activity(client)
            await client.throttle()
        await check_watches_catch_up(client)
        await client.etcd.close()

    def completed(self) -> list[int]:
        """Return the number of responses that each client has received, as a measure of progress."""
        return [client.etcd.completed_count for client in self.clients]

    async def inspect(self) -> None:
        """Check the final state after all clients have ended.

        Wait for all leases to expire, read all keys, record the remaining events, and check that invalid requests are
        rejected.
        """
        client = WorkloadClient(self.shared, len(self.clients))
        client.etcd.start()
        # The clients have stopped compacting, so this watch cannot be overtaken.
        watch = client.etcd.watch(
            WatchCreateRequest(key=ALL_KEYS, range_end=ALL_KEYS, start_revision=self.shared.recorded_revision + 1)
        )
        await self._wait_for_lease_expiry(client)
        read = None
        while read is None or not isinstance(read.response, RangeResponse):
            read = await client.etcd.call(RangeRequest(key=ALL_KEYS, range_end=ALL_KEYS))
        for key in self.shared.options.registers():
            await client.etcd.call(RangeRequest(key=key), is_register=True)
        await wait_for_revision(self.shared, client.etcd, watch, read.revision)
        await check_rejections(client, read.revision)
        await client.etcd.close()

    async def _wait_for_lease_expiry(self, client: WorkloadClient) -> None:
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + LEASE_EXPIRY_TIMEOUT_S
        while True:
            leases_call = await client.etcd.call(LeaseLeasesRequest())
            keys_call = await client.etcd.call(RangeRequest(key=ALL_KEYS, range_end=ALL_KEYS))
            if isinstance(leases_call.response, LeaseLeasesResponse) and isinstance(keys_call.response, RangeResponse):
                leases = [status.ID for status in leases_call.response.leases]
                leased_keys = [item.key for item in keys_call.response.kvs if item.lease]
                if not leases and not leased_keys:
                    return
                if loop.time() > deadline_s:
                    text = (
                        f"leases {leases} and leased keys {leased_keys} still exist {LEASE_EXPIRY_TIMEOUT_S:.0f} s "
                        "after the clients stopped"
                    )
                    self.recorder.findings.append(EtcdViolation("leases", text, self.recorder.now_s(), client.name))
                    return
            await asyncio.sleep(1.0)

    def _weighted_activities(self, number: int) -> tuple[list[Activity], list[float]]:
        role = ROLE_WEIGHTS[(number + self.shared.options.seed) % len(ROLE_WEIGHTS)]
        weights = {activity: weight + role.get(activity, 0.0) for activity, weight in BASE_WEIGHTS.items()}
        if self.shared.options.use_auth:
            weights[grant_and_revoke_role] = AUTH_WEIGHT
        return list(weights), list(weights.values())

    # --- results -----------------------------------------------------------------------------

    @property
    def history(self) -> History:
        return self.recorder.history

    def findings(self) -> list[EtcdViolation]:
        """Return all violations of the etcd API's guarantees."""
        return [*self.recorder.findings, *find_violations(self.history)]

    def operations(self) -> list[Operation]:
        """Return the register operations, which must be linearizable under `quorate.checking.models.KV`."""
        return to_kv_operations(self.history)

    def coverage(self) -> Counter[str]:
        """Return the counts of responses by request type, and of other notable events."""
        return self.recorder.coverage


def _report_task_error(task: asyncio.Task[None]) -> None:
    """Pass the task's exception, if any, to the loop's exception handler, which fails the simulation."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler({"message": "the history watcher failed", "exception": error})


HISTORY_WATCHER_COUNT = 2
"""The number of clients that watch all keys. If one is disconnected, the other keeps recording, so compaction can
continue.
"""
AUTH_SEED_MODULUS = 4


class SimulatedEtcdWorkload(SimulatedWorkload):
    """Runs `EtcdWorkload` on simulated client machines according to a `Plan`."""

    def __init__(self, simulation: Simulation, servers: Sequence[str], plan: Plan) -> None:
        numbers = list(range(plan.clients) if plan.client_numbers is None else plan.client_numbers)
        options = WorkloadOptions(
            plan.seed,
            plan.clients,
            plan.operations_per_s,
            max_operations=plan.max_operations,
            history_watchers=frozenset(numbers[:HISTORY_WATCHER_COUNT]),
            use_auth=plan.seed % AUTH_SEED_MODULUS == 1,
            write_bursts=write_burst_intervals(plan),
        )
        trace = simulation.trace
        on_trace = (
            None if trace is None else lambda client, kind, text: trace.note(client, simulation.now_s, kind, text)
        )
        self._workload = EtcdWorkload(servers, options, lambda: simulation.now_s, on_trace)
        super().__init__(simulation, self._workload, plan)

    @property
    def history(self) -> History:
        """The history that the clients have recorded."""
        return self._workload.history

    def violations(self) -> Iterator[Violation]:
        """Yield violations of etcd's API guarantees, then those of linearizability, including inconclusive checks."""
        for finding in self._workload.findings():
            yield Violation(finding.check, finding.message, finding.client, finding.at)
        yield from linearizability_violations(self._workload.operations(), KV)
