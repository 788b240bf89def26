"""A simulated administrator who creates and drops groups and moves their replicas, and checks what the nodes do.

The consensus invariants apply to these groups as to any other. In particular, a deleted replica that returns to a node
under its former identity has lost its votes, and so violates "durability". This module adds the following checks:

- "group ID reuse": No two requests create a group with the same ID, and a dropped ID never reappears in the directory.
- "group writes": A write is ordered after every write to its group that was acknowledged before it was submitted.
- "liveness": After the faults, each group accepts a write through every node that should hold a replica, and the other
  nodes have stopped theirs and deleted its data (see `GroupOperator.unsettled_reason`).
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from random import Random

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import HostedService
from quorate.node.sharding.local_log import local_group_of
from quorate.services.api import Service
from quorate.services.membership.commands import CreateGroup, DropGroup, SetReplicas
from quorate.services.membership.directory import FIRST_CREATED_GROUP, GroupDirectory, GroupRecord
from quorate.services.membership.store import MembershipResult
from quorate.simulation.harness.cluster import LATE_SERVICE_GROUP, SimulatedCluster
from quorate.simulation.harness.operator import SimulatedOperator
from quorate.simulation.harness.scratch_service import COMMAND, SCRATCH_SERVICE, ScratchFrontend, ScratchStore
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.recovery import read_wal_contents

ENABLE_RETRY_INTERVAL_S = 0.5


class GroupOperator:
    """Changes the group directory of a simulated cluster, writes to the groups that it created, and checks them."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        operator: SimulatedOperator,
        coverage: Counter[str],
        on_violation: Callable[[Violation], None],
    ) -> None:
        self._cluster = cluster
        self._operator = operator
        self._coverage = coverage
        self._on_violation = on_violation
        self._random = Random(f"{cluster.simulation.seed}/group operator")
        self._directory = GroupDirectory()
        """The directory as of the last `poll`."""
        self._created_ids: set[int] = set()
        """The IDs in the results of `CreateGroup`."""
        self._dropped_ids: set[int] = set()
        self._replica_ids: dict[tuple[int, int], int] = {}
        """The last replica ID that the directory had for each (group, node)."""
        self._checkers: dict[int, StateHashChecker] = defaultdict(lambda: StateHashChecker(on_violation))
        self._write_count = 0
        self._acknowledged: Counter[int] = Counter()
        """The position of each group's last acknowledged write."""
        self._verified: set[tuple[int, int]] = set()
        """Each (group, node) through which a final write has succeeded."""
        cluster.find_service = self._find_service

    def _find_service(self, node: int, name: str) -> HostedService:
        assert name == SCRATCH_SERVICE, name
        create_store = partial(ScratchStore, node, self._checkers.__getitem__)
        return HostedService(0, Service(name, create_store, lambda store, group, _: ScratchFrontend(store, group)))

    def records(self) -> list[GroupRecord]:
        """Return the records of the created groups that still exist."""
        self.poll()
        return self._directory.groups_of(SCRATCH_SERVICE)

    def is_service_missing(self) -> bool:
        """Return whether the cluster was formed without one of its services, which has not been enabled yet."""
        directory = self._operator.latest_directory()
        return LATE_SERVICE_GROUP in self._cluster.service_groups and LATE_SERVICE_GROUP not in directory.groups

    # --- requests --------------------------------------------------------------------------------------

    def enable_service(self, name: str, protocol: str) -> None:
        """Request the group of the missing service until it exists, even after the faults have ended."""
        if self.is_service_missing():
            self.request(CreateGroup(name, protocol))
            self._cluster.simulation.after(ENABLE_RETRY_INTERVAL_S, self.enable_service, name, protocol)
        else:
            self._coverage["services enabled"] += 1

    def request(self, command: CreateGroup | DropGroup | SetReplicas) -> None:
        """Submit a command once through a random node, unless its replica set might not survive the injected faults."""
        nodes = None if isinstance(command, DropGroup) else command.nodes
        running = [*self._operator.serving_nodes().items()]
        if not running or (nodes is not None and not self._operator.reserve_replica_set(nodes)):
            return
        node, instance = self._random.choice(running)

        def submit() -> None:
            assert instance.cluster_frontend is not None
            instance.cluster_frontend.submit(command).add_done_callback(on_result)

        def on_result(future: asyncio.Future[MembershipResult]) -> None:
            if future.cancelled() or future.exception() is not None:
                self._coverage["group changes in doubt"] += 1
                return
            if nodes is not None:
                self._operator.release_replica_set(nodes)
            if (group_id := future.result().group) is not None:
                if group_id in self._created_ids:
                    self._on_violation(Violation("group ID reuse", f"two requests created group {group_id}"))
                self._created_ids.add(group_id)

        self._cluster.machine(node).loop.call_soon(submit)

    def write(self, group_id: int) -> None:
        """Submit a write through a random node that runs a replica of the group."""
        nodes = [node for node in sorted(self._cluster.nodes) if self._frontend(node, group_id) is not None]
        if nodes:
            self._write(self._random.choice(nodes), group_id, lambda: None)

    def _write(self, node: int, group_id: int, on_success: Callable[[], None]) -> None:
        frontend, previous = self._frontend(node, group_id), self._acknowledged[group_id]
        assert frontend is not None

        def on_applied(position: int) -> None:
            if position <= previous:
                text = f"a write to group {group_id} got position {position} after {previous} had been acknowledged"
                self._on_violation(Violation("group writes", text))
            self._acknowledged[group_id] = max(self._acknowledged[group_id], position)
            self._coverage["writes to created groups"] += 1
            on_success()

        self._write_count += 1
        command = COMMAND.pack(group_id, self._write_count)
        self._cluster.machine(node).loop.call_soon(frontend.submit, command, on_applied)

    def _frontend(self, node: int, group_id: int) -> ScratchFrontend | None:
        group = self._cluster.group(node, group_id)
        return group.frontend if group is not None and isinstance(group.frontend, ScratchFrontend) else None

    # --- checks ----------------------------------------------------------------------------------------

    def poll(self) -> None:
        """Count and check the changes in the directory since the last call."""
        previous, self._directory = self._directory, self._operator.latest_directory()
        if previous is self._directory:
            return
        for group_id in previous.groups.keys() - self._directory.groups.keys():
            self._dropped_ids.add(group_id)
            self._coverage["groups dropped"] += 1
        for record in self._directory.groups_of(SCRATCH_SERVICE):
            if record.group in self._dropped_ids:
                self._on_violation(Violation("group ID reuse", f"group {record.group} exists after it was dropped"))
            old = previous.groups.get(record.group)
            self._coverage["groups created"] += old is None
            replica_ids = {} if record.replica_set is None else record.replica_set.replica_ids
            for node, replica_id in replica_ids.items():
                self._coverage["replicas returned"] += (
                    self._replica_ids.get((record.group, node), replica_id) != replica_id
                )
                self._replica_ids[record.group, node] = replica_id
            if old is not None and old.replica_set is not None:
                self._coverage["replicas removed"] += len(old.replica_set.replica_ids.keys() - replica_ids.keys())

    def unsettled_reason(self) -> str:
        """Return why the created groups are not in their final state, or "" if they are.

        Call it repeatedly after the faults have ended. It submits the final writes that have not succeeded yet.
        """
        latest = self._operator.latest_members()
        self.poll()
        if latest is None:
            return "no cluster"
        if self.is_service_missing():
            return "a service has not been enabled"
        reasons = [self._replica_reason(node, record) for record in self.records() for node in latest.members]
        if self._directory.next_group > FIRST_CREATED_GROUP:
            reasons += map(self._leftover_reason, latest.members)
        for record in self.records():
            frontends = [self._frontend(node, record.group) for node in latest.members]
            if len({frontend.store.applied_count for frontend in frontends if frontend is not None}) > 1:
                reasons.append(f"the replicas of group {record.group} have not converged")
        return next(filter(None, reasons), "")

    def _is_placed(self, node: int, record: GroupRecord) -> bool:
        if record.replica_set is None:
            return record.group == CLUSTER_GROUP or node not in self._cluster.data_nodes
        return record.replica_id(node) is not None

    def _replica_reason(self, node: int, record: GroupRecord) -> str:
        if record.replica_set is not None and record.replica_set.is_changing:
            return f"group {record.group} has not reached {record.replica_set}"
        if not self._is_placed(node, record):
            return ""
        if self._frontend(node, record.group) is None:
            return f"node {node} has not started its replica of group {record.group}"
        if (record.group, node) not in self._verified:
            self._write(node, record.group, partial(self._verified.add, (record.group, node)))
            return f"group {record.group} has not accepted a write through node {node}"
        return ""

    def _leftover_reason(self, node: int) -> str:
        """Return what a node still has of a group of which it must hold no replica."""
        if not self._cluster.is_serving(node):
            return f"node {node} is not serving"
        disk = self._cluster.disks[node]
        placed = {group for group, record in self._directory.groups.items() if self._is_placed(node, record)}
        placed |= {local_group_of(group) for group in self._directory.groups}
        for remains, group_ids in (
            ("running replicas", {group.group_id for group in self._cluster.nodes[node].groups()}),
            ("snapshots", SnapshotStore(disk).groups()),
            ("WAL records", set(read_wal_contents(disk, "log").retention)),
        ):
            if group_ids - placed:
                return f"node {node} still has {remains} of groups {sorted(group_ids - placed)}"
        return ""
