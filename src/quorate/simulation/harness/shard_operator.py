"""A simulated administrator who reshards the objects service, moves replicas, drains nodes and saves backups.

Requests go through the production `ShardOperations` of a random node, as those of `quorate shard` do. The nodes then
carry them out on their own, even after the faults have ended.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Final, NamedTuple

from quorate.net.http1.messages import StreamingResponse
from quorate.node.sharding.operations import ShardOperations
from quorate.node.storage.snapshotter import SnapshotError
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.common.shard_map import ShardId, ShardMap
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.store.store import ObjectsStore
from quorate.simulation.harness.cluster import SimulatedCluster
from quorate.simulation.harness.group_operator import GroupOperator
from quorate.simulation.harness.operator import SimulatedOperator
from quorate.simulation.invariants.shards import ShardInvariants, find_leftover
from quorate.simulation.runtime.machine import EPOCH_MS
from quorate.simulation.runtime.violation import Violation, format_error

RETRY_INTERVAL_S: Final = 0.3


class SavedBackup(NamedTuple):
    """A backup that a node has streamed during a simulated run."""

    started_s: float
    data: bytes


class ShardOperator:
    """Changes the shards of a simulated cluster and their placement, and knows when they have settled."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        operator: SimulatedOperator,
        groups: GroupOperator,
        coverage: Counter[str],
        on_violation: Callable[[Violation], None],
    ) -> None:
        self.invariants: Final = ShardInvariants(coverage, on_violation)
        self.backups: Final[list[SavedBackup]] = []
        self.invariants.now_s = lambda: cluster.simulation.now_s
        self.invariants.holders = self._holders
        self._cluster = cluster
        self._operator = operator
        self._groups = groups
        self._coverage = coverage
        self._on_violation = on_violation
        self._random = Random(f"{cluster.simulation.seed}/shard operator")
        self._shard_map: ShardMap | None = None
        self._replica_ids: dict[tuple[ShardId, int], int] = {}
        """The last replica ID that the directory had for each (shard, node)."""
        self._latest_wall_ms = 0
        """The latest time that any node's clock has shown. A reboot can set that clock back."""

    def shard_map(self) -> ShardMap | None:
        """Return the newest slot map that a node has had, or None before the first reshard."""
        if not self._cluster.is_sharded:
            return self._shard_map
        for running in self._operator.serving_nodes().values():
            found = running.members.shard_map
            if found is not None and (self._shard_map is None or _age(found) > _age(self._shard_map)):
                self._coverage["shards dropped"] += len(self.groups().keys() - found.groups.keys())
                self._shard_map = found
        return self._shard_map

    def groups(self) -> dict[ShardId, int]:
        """Return the group ID of each shard as of the last `shard_map`. It is empty before the first reshard."""
        return {} if self._shard_map is None else self._shard_map.groups

    def placement(self) -> dict[ShardId, tuple[int, ...]]:
        """Return the nodes on which each shard should run."""
        sets = self._operator.latest_directory().replica_sets()
        return {shard: sets[group].nodes for shard, group in self.groups().items() if group in sets}

    def poll(self) -> None:
        """Update the map, and count the replicas that have moved since the last call."""
        for node in self._cluster.nodes:
            self._latest_wall_ms = max(self._latest_wall_ms, self._cluster.machine(node).wall_ms())
        self.shard_map()
        replica_sets = self._operator.latest_directory().replica_sets()
        for shard, group in self.groups().items():
            if group not in replica_sets:
                continue
            for node, replica_id in replica_sets[group].replica_ids.items():
                previous = self._replica_ids.get((shard, node))
                self._coverage["shard replicas moved"] += previous != replica_id and replica_id > 0
                self._coverage["shard replicas returned"] += previous not in (None, replica_id)
                self._replica_ids[shard, node] = replica_id

    # --- requests ----------------------------------------------------------------------------

    def start_sharding(self, shard_count: int) -> None:
        """Request the first reshard until it has started, even after the faults have ended."""
        if self.shard_map() is None:
            self.request(lambda operations: operations.reshard(shard_count))
            self._cluster.simulation.after(RETRY_INTERVAL_S, self.start_sharding, shard_count)

    def request(
        self, operation: Callable[[ShardOperations], Awaitable[object]], on_success: Callable[[], None] = lambda: None
    ) -> None:
        """Run an operation once on a random node. It may be rejected."""
        running = [*self._operator.serving_nodes().items()]
        if not running or self._groups.is_service_missing():
            return
        node, instance = self._random.choice(running)

        async def run() -> None:
            try:
                await operation(instance.shard_operations)
            except ClusterChangeError:
                self._coverage["shard operations rejected"] += 1
            else:
                on_success()

        self._cluster.simulation.start(self._cluster.machine(node), run(), "shard").add_done_callback(self._on_done)

    def _holders(self, shard: ShardId) -> list[int]:
        """Return the nodes with a replica of a shard, except a replaced one that a recovery was told to give up."""
        latest = self._operator.latest_members()
        replica_set = self._operator.latest_directory().replica_sets()[self.groups()[shard]]
        return [n for n in replica_set.replica_ids if latest is None or n in latest.members or n in latest.leaving]

    def save_backup(self, on_success: Callable[[], None]) -> None:
        """Request a backup from a random node, as `quorate snapshot save` does. It may fail."""
        running = [*self._operator.serving_nodes().items()]
        if not running:
            return
        node, instance = self._random.choice(running)
        machine = self._cluster.machine(node)

        async def download() -> None:
            started_s, response = machine.true_s(), await instance.operations.backup(None)
            if isinstance(response, StreamingResponse):
                try:
                    with suppress(SnapshotError):
                        self.backups.append(SavedBackup(started_s, b"".join([part async for part in response.chunks])))
                        on_success()
                finally:
                    response.on_close()

        self._cluster.simulation.start(machine, download(), "backup").add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            text = f"a shard operation raised {format_error(error)}"
            self._on_violation(Violation("node failed", text).caused_by(error))

    # --- final checks ------------------------------------------------------------------------

    def synchronize_clocks(self, min_time_ms: int = 0) -> None:
        """Advance the wall clock of every node to the latest time from which a task may have been dated.

        User code dates a task by the true time, and a leader postpones it by its own clock. Simulated clocks differ by
        many minutes, and under a leader whose clock is behind, the task would wait that long.
        """
        machines = [self._cluster.machine(node) for node in self._cluster.nodes]
        latest_ms = max(self.invariants.latest_time_ms, self._latest_wall_ms, min_time_ms)
        for machine in machines:
            latest_ms = max(latest_ms, machine.wall_ms(), EPOCH_MS + int(machine.true_s() * 1000))
        for machine in machines:
            machine.wall_offset_ms += latest_ms - machine.wall_ms()

    def unsettled_reason(self) -> str:
        """Return why the shards are not in their final state, or "" if they are."""
        if not self._cluster.is_sharded:
            return ""
        shard_map, directory = self.shard_map(), self._operator.latest_directory()
        if shard_map is None:
            return "the first reshard has not started"
        latest = self._operator.latest_members()
        if latest is not None and latest.sharding.active_recovery is not None:
            return f"{latest.sharding.active_recovery} has not finished"
        if (move := shard_map.next_move()) is not None:
            return f"the reshard has not finished {move}"
        for shard, slot_count in shard_map.slot_counts().items():
            record = directory.groups.get(shard_map.groups[shard])
            if not slot_count or record is None:
                return f"shard {shard} has not been dropped"
            if record.replica_set is None or record.replica_set.is_changing:
                return f"shard {shard} has not reached {record.replica_set}"
            for node in record.replica_set.nodes:
                group = self._cluster.group(node, record.group)
                if group is None:
                    return f"node {node} has not started its replica of shard {shard}"
                assert isinstance(group.store, ObjectsStore)
                if leftover := find_leftover(group.store, shard_map):
                    return f"shard {shard} on node {node} {leftover}"
        return ""


def resume_activities(cluster: SimulatedCluster, random: Random) -> None:
    """Ask a random node to resume the outbound requests and activities that a restore or a recovery has paused."""

    def request() -> None:
        node = random.choice(cluster.all_node_ids)
        if node in cluster.nodes and node not in cluster.starting:
            for hosted in cluster.nodes[node].routers():
                assert isinstance(hosted.router, ObjectsRouter)
                cluster.simulation.start(cluster.machine(node), hosted.router.enable_outbound(), "resume")

    cluster.simulation.after(0.0, request)  # The caller may be running on another machine.


def _age(shard_map: ShardMap) -> tuple[int, int]:
    """Return a key by which newer maps sort later. Dropping a shard need not change the version."""
    return shard_map.version, -len(shard_map.groups)
