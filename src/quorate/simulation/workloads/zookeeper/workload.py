"""Runs the ZooKeeper workload's clients, inspects the final state of the cluster and reports violations."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.checking.models import KV
from quorate.checking.zookeeper.check import find_violations
from quorate.checking.zookeeper.operations import to_kv_operations
from quorate.checking.zookeeper.records import History
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload, linearizability_violations
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.activities import Recorder
from quorate.simulation.workloads.key_probes import probe_zookeeper
from quorate.simulation.workloads.zookeeper.client import (
    DIRECTORIES,
    EPHEMERALS_DIR,
    LOCK_DIRS,
    REGISTERS,
    SHARED_DIR,
    TRANSIENT_KEYS,
    SharedState,
    WorkloadClient,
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
from quorate.simulation.workloads.zookeeper.ephemerals import (
    mark_missing_from_listing,
    use_container,
    use_ephemeral,
    use_shared_path,
)
from quorate.simulation.workloads.zookeeper.large_requests import end_large_session, use_many_znodes
from quorate.simulation.workloads.zookeeper.locks import use_lock
from quorate.simulation.workloads.zookeeper.modeled.command_log import CommandLog
from quorate.simulation.workloads.zookeeper.modeled_activities import (
    QUOTA,
    add_persistent_watch,
    authenticate_behind_requests,
    create_modeled_subtree,
    probe_read_only_mode,
    use_protected_siblings,
    use_protected_znode,
    use_quota,
    use_ttl_node,
    wait_for_ttl_nodes,
)
from quorate.simulation.workloads.zookeeper.session import RecordedSession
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
        use_protected_znode: 3.5,
        use_protected_siblings: 0.4,
        authenticate_behind_requests: 0.08,
        add_persistent_watch: 0.3,
        use_ttl_node: 0.9,
        use_quota: 0.7,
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
"""Additional weights for each role."""
SETUP_TIMEOUT_S: Final = 5.0
"""If the client that creates the initial znodes has not finished after this long, another client also tries."""
SESSION_EXPIRY_TIMEOUT_S: Final = 20.0
"""The time within which abandoned sessions must expire in a healthy cluster. It is much longer than any session
timeout.
"""


class ZooKeeperClients:
    """A set of simulated ZooKeeper clients that run random activities and record a history for the checker."""

    def __init__(self, workload: Workload) -> None:
        self.recorder = Recorder(workload, History(quota=QUOTA))
        workload.checker.on_applied = CommandLog(self.recorder).on_applied
        workload.checker.on_serving = lambda: self.recorder.history.server_starts.append(self.recorder.now_s())
        self.shared = SharedState(workload, self.recorder)

    def scenario(self) -> Scenario:
        return Scenario(self.run_client, self.inspect, find_violations=self.violations, probe=probe_zookeeper)

    async def run_client(self, world: ClientWorld) -> None:
        """Run one client until the workload stops, then close its session."""
        client = WorkloadClient(self.shared, world)
        weights = client.activity_weights(BASE_WEIGHTS, ROLE_WEIGHTS)
        is_first = world.number == self.shared.workload.client_numbers[0]
        probes = asyncio.ensure_future(probe_read_only_mode(client)) if is_first else None
        while client.should_continue():
            session = await client.ensure_session()
            if session is not None:
                if self.shared.is_set_up:
                    activity = pipeline_sets if client.is_in_write_burst() else client.choose(weights)
                    await activity(client, session)
                elif self.shared.next_setup_at_s <= self.recorder.now_s():
                    self.shared.next_setup_at_s = self.recorder.now_s() + SETUP_TIMEOUT_S
                    self.shared.is_set_up = await _create_initial_znodes(client, session)
            await client.throttle()
        if client.session is not None and not client.session.has_ended():
            await client.read_watched_paths(client.session)
            await client.session.close()
        if probes is not None:
            await probes

    async def inspect(self, world: ClientWorld) -> None:
        """Read all keys after the clients have ended, and check that ephemeral and TTL nodes are deleted."""
        client = WorkloadClient(self.shared, world)
        session = None
        while session is None:
            session = await client.ensure_session()
        started_at_s = self.recorder.now_s()
        for path in [*REGISTERS, *TRANSIENT_KEYS]:
            await session.get(path, synced=True)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + SESSION_EXPIRY_TIMEOUT_S
        remaining: list[str]
        while True:
            remaining, unlisted = [], []
            for directory in (EPHEMERALS_DIR, SHARED_DIR, *LOCK_DIRS):
                listing = await session.children(directory, synced=True)
                remaining += [f"{directory}/{name}" for name in listing.children]
                if not listing.is_ok():
                    unlisted.append(directory)
                elif directory == EPHEMERALS_DIR:
                    mark_missing_from_listing(client, listing)
            if not (remaining or unlisted) or loop.time() > deadline_s:
                break
            await asyncio.sleep(1.0)
            if session.has_ended():
                session = await client.ensure_session() or session
        for directory in unlisted:
            text = f"{directory} could not be listed for {SESSION_EXPIRY_TIMEOUT_S} s after the faults had ended"
            self.recorder.report_violation("ephemerals", text)
        for path in remaining:
            text = f"{path} still exists {SESSION_EXPIRY_TIMEOUT_S} s after all clients ended their sessions"
            self.recorder.report_violation("ephemerals", text)
        await wait_for_ttl_nodes(client, session, started_at_s)
        await session.close()

    def violations(self) -> Iterator[Violation]:
        """Yield violations of ZooKeeper's guarantees, then those of linearizability."""
        history = self.recorder.history
        yield from self.recorder.violations
        for finding in find_violations(history):
            client_name = "" if finding.session is None else history.sessions[finding.session].client
            yield Violation(finding.check, finding.message, client_name, finding.at)
        yield from linearizability_violations(to_kv_operations(history), KV)


async def _create_initial_znodes(client: WorkloadClient, session: RecordedSession) -> bool:
    """Create the parent znodes and the registers. Return whether all of them are confirmed to exist."""
    for path in DIRECTORIES:
        await session.create(path, None)
    for path in REGISTERS:
        await session.create(path, client.new_text(), is_linearizable=True)
    for path in [*DIRECTORIES, *REGISTERS]:
        if session.has_ended() or not (await session.exists(path)).is_ok():
            return False
    return await create_modeled_subtree(session)
