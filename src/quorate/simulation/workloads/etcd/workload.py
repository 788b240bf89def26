"""Runs the etcd workload's clients, inspects the final state of the cluster and reports violations."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.checking.etcd.check import find_violations
from quorate.checking.etcd.operations import to_kv_operations
from quorate.checking.etcd.records import ALL_KEYS, History
from quorate.checking.models import KV
from quorate.net.wire.etcd.etcd_pb2 import (
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
)
from quorate.simulation.harness.probe import Probe
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload, linearizability_violations
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.activities import Recorder
from quorate.simulation.workloads.etcd.auth import ROOT, enable_auth, grant_and_revoke_role
from quorate.simulation.workloads.etcd.client import REGISTERS, SharedState, WorkloadClient
from quorate.simulation.workloads.etcd.connections import disconnect_during_request, pause_client, switch_member
from quorate.simulation.workloads.etcd.large_requests import use_many_keys
from quorate.simulation.workloads.etcd.leases import use_lease
from quorate.simulation.workloads.etcd.locks import use_lock
from quorate.simulation.workloads.etcd.maintenance import (
    add_duplicate_member,
    check_snapshot,
    compare_hashes,
    use_lock_service,
)
from quorate.simulation.workloads.etcd.range_streams import use_range_stream
from quorate.simulation.workloads.etcd.values import (
    check_rejections,
    compact,
    compare_values,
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
from quorate.simulation.workloads.key_probes import probe_etcd

Activity = Callable[[WorkloadClient], Awaitable[None]]

BASE_WEIGHTS: Final[Mapping[Activity, float]] = MappingProxyType(
    {
        use_register: 8.0,
        use_key: 4.0,
        use_range: 2.0,
        use_range_stream: 0.4,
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
"""Additional weights for each role."""
AUTH_WEIGHT: Final = 0.5
"""The weight of `grant_and_revoke_role` in runs with authentication."""
LEASE_EXPIRY_TIMEOUT_S: Final = 20.0
"""The time within which abandoned leases must expire in a healthy cluster. It is much longer than any TTL."""
HISTORY_WATCHER_COUNT: Final = 2
"""The number of clients that watch all keys. If one is disconnected, the other keeps recording, so compaction can
continue.
"""
AUTH_SEED_MODULUS: Final = 4


class EtcdClients:
    """A set of simulated etcd clients that run random activities and record a history for the checker."""

    def __init__(self, workload: Workload) -> None:
        self.recorder = Recorder(workload, History())
        self.shared = SharedState(workload, self.recorder, use_auth=workload.plan.seed % AUTH_SEED_MODULUS == 1)
        self._history_watchers = workload.client_numbers[:HISTORY_WATCHER_COUNT]

    def scenario(self) -> Scenario:
        return Scenario(self.run_client, self.inspect, find_violations=self.violations, probe=self.run_probe)

    async def run_probe(self, probe: Probe) -> None:
        await probe_etcd(probe, ROOT if self.shared.auth_enabled else "")

    async def run_client(self, world: ClientWorld) -> None:
        """Run one client until the workload stops."""
        client = WorkloadClient(self.shared, world)
        client.etcd.start()
        if world.number in self._history_watchers:
            watcher_task = asyncio.ensure_future(record_all_events(self.shared, client.etcd))
            watcher_task.add_done_callback(_report_task_error)
        if self.shared.use_auth and world.number == min(self._history_watchers):
            await enable_auth(client)
        weights = client.activity_weights(BASE_WEIGHTS, ROLE_WEIGHTS)
        if self.shared.use_auth:
            weights[grant_and_revoke_role] = AUTH_WEIGHT
        while client.should_continue():
            activity = pipeline_puts if client.is_in_write_burst() else client.choose(weights)
            await activity(client)
            await client.throttle()
        await check_watches_catch_up(client)
        await client.etcd.close()

    async def inspect(self, world: ClientWorld) -> None:
        """Check the final state after all clients have ended.

        Wait for all leases to expire, read all keys, record the remaining events, and check that invalid requests are
        rejected.
        """
        client = WorkloadClient(self.shared, world)
        client.etcd.start()
        # The clients have stopped compacting, so this watch cannot be overtaken.
        watch = client.etcd.watch(
            WatchCreateRequest(key=ALL_KEYS, range_end=ALL_KEYS, start_revision=self.shared.recorded_revision + 1)
        )
        await self._wait_for_lease_expiry(client)
        read = None
        while read is None or not isinstance(read.response, RangeResponse):
            read = await client.etcd.call(RangeRequest(key=ALL_KEYS, range_end=ALL_KEYS))
        for key in REGISTERS:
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
                    self.recorder.report_violation("leases", text, client.name)
                    return
            await asyncio.sleep(1.0)

    def violations(self) -> Iterator[Violation]:
        """Yield violations of etcd's API guarantees, then those of the registers' linearizability."""
        yield from self.recorder.violations
        for finding in find_violations(self.recorder.history):
            yield Violation(finding.check, finding.message, finding.client, finding.at)
        yield from linearizability_violations(to_kv_operations(self.recorder.history), KV)


def _report_task_error(task: asyncio.Task[None]) -> None:
    """Pass the task's exception, if any, to the loop's exception handler, which fails the simulation."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler({"message": "the history watcher failed", "exception": error})
