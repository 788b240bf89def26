"""A simulated cluster with several consensus groups, whose stores record every command."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.disaster_recovery import RecoveryOptions, inspect_data_dir, recover
from quorate.node.groups.catalog import HostedService
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.api import Service
from quorate.services.frontends import NoFrontend
from quorate.services.membership.commands import AnyCommand, CreateGroup, SetReplicas
from quorate.services.membership.frontend import ChangeRejectedError, OutcomeUnknownError
from quorate.services.membership.store import ClusterStore, MembershipResult
from quorate.simulation.harness.cluster import node_host
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.recovery import read_wal_contents
from tests.support.node.simulated_cluster import ZooKeeperCluster


class Journal(ClusterStore):
    """A store that keeps all of its commands. It borrows the single-chunk snapshots of its base class."""

    def __init__(self) -> None:
        super().__init__()
        self.data = b"."

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Any]:
        self.data += b"".join(commands)
        return [None] * len(commands)

    def check_commands(self, commands: Sequence[bytes]) -> None:
        pass

    def serialize(self) -> bytes:
        return self.data

    def load(self, data: bytes) -> None:
        self.data = data


class Inbox(NoFrontend):
    def __init__(self, *arguments: object) -> None:
        self.messages: list[bytes] = []

    def on_message(self, sender: int, message: bytes) -> None:
        self.messages.append(message)


JOURNAL = Service("journal", Journal, Inbox)


class MultiGroupCluster(ZooKeeperCluster):
    def __init__(self, count: int = 3, seed: int = 0, *, spares: int = 0) -> None:
        super().__init__(count, seed, spares=spares)
        self.find_service = lambda node, name: HostedService(0, JOURNAL) if name == "journal" else None
        self.start_all()
        self.wait_for(lambda: all(node.members.version for node in self.nodes.values()) or None)

    def execute(self, command: AnyCommand) -> MembershipResult:
        """Submit a command through the leader of the cluster group, and return its result."""
        leader = self.wait_for(lambda: self.leader(CLUSTER_GROUP))
        frontend = self.nodes[leader].cluster_frontend
        assert frontend is not None

        async def submit() -> MembershipResult | None:
            with contextlib.suppress(ChangeRejectedError, OutcomeUnknownError):
                return await frontend.submit(command)
            return None

        result = self.simulation.run(self.machine(leader), submit())
        assert result is not None and result.problem is None, result
        return result

    def create(self, nodes: tuple[int, ...] | None = None, protocol: str = "raft") -> int:
        group = self.execute(CreateGroup("journal", protocol, nodes, is_exclusive=False)).group
        assert group is not None
        return group

    def replica(self, node: int, group_id: int) -> ReplicatedGroup:
        return self.wait_for(lambda: self.group(node, group_id))

    def holders(self, group_id: int) -> set[int]:
        return {node for node in self.nodes if self.group(node, group_id) is not None}

    def append(self, group_id: int, data: bytes) -> None:
        leader = self.wait_for(lambda: self.leader(group_id))
        group = self.replica(leader, group_id)

        async def submit() -> None:
            group.submit([data], [None])

        self.simulation.run(self.machine(leader), submit())
        self.wait_for_data(group_id, [leader], data)

    def wait_for_data(self, group_id: int, nodes: Sequence[int], suffix: bytes) -> None:
        def has_data(node: int) -> bool:
            group = self.group(node, group_id)
            return group is not None and isinstance(group.store, Journal) and group.store.data.endswith(suffix)

        self.wait_for(lambda: all(map(has_data, nodes)) or None)

    def move(self, group_id: int, nodes: tuple[int, ...]) -> None:
        self.execute(SetReplicas(group_id, nodes))

        def has_moved() -> bool:
            replica_sets = [node.members.replica_set(group_id) for node in self.nodes.values()]
            return all(found is not None and found.nodes == nodes and not found.is_changing for found in replica_sets)

        self.wait_for(lambda: (has_moved() and self.holders(group_id) == set(nodes) & set(self.nodes)) or None)

    def take_snapshots(self, node: int) -> None:
        async def request() -> None:
            self.nodes[node].start_snapshots()
            await asyncio.sleep(0)

        self.simulation.run(self.machine(node), request())

    def recover_from(self, node: int) -> None:
        """Kill all nodes, and start a new cluster from the data directory of one."""
        for running in [*self.nodes]:
            self.kill(running)
        disk = self.disks[node]
        machine = self.simulation.boot(node_host(node), "recover")
        disk.attach(machine)
        options = RecoveryOptions("c" * 32, "d" * 32)
        self.simulation.run(machine, recover(disk, inspect_data_dir(disk), options, "test"))
        self.kill(node)
        self.start_and_wait(node)

    def stored_groups(self, node: int) -> set[int]:
        """Return the groups that have WAL records or snapshots on the node's disk."""
        disk = self.disks[node]
        return {*read_wal_contents(disk, "log").retention, *SnapshotStore(disk).groups()}
