"""A simulated administrator who changes the membership, transfers leadership and decides which nodes may lose data.

Changes are requested in the same way as through `POST /members`: `services.membership.safety_check` assesses them on a
running node, and they are then submitted there. The operator learns the result as a person would, from the membership
that the nodes report.

The operator also knows which failures the design guarantees to survive. At all times, in every configuration that can
still make decisions, the voters with intact data directories must form a quorum (see `can_lose_data`). The only
exception is a shard that is going to be recovered (see `begin_recovery`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from random import Random
from zlib import crc32

from msgspec.structs import replace

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.node import Node
from quorate.node.replication.group import ReplicatedGroup
from quorate.services.membership.commands import Add, Promote, Remove, UpdateAddresses
from quorate.services.membership.directory import GroupDirectory
from quorate.services.membership.safety_check import assess_change
from quorate.services.membership.store import ClusterStore, MembershipResult
from quorate.simulation.harness.cluster import LATE_SERVICE_GROUP, SERVICE_GROUP, SimulatedCluster
from quorate.simulation.invariants.observer import InvariantObserver, split_identity
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.violation import Violation
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, read_identity

MIN_VOTERS = 2
"""The operator never reduces the number of voters below this, even with a forced change."""
WRONG_PORT = 1
"""Some members are added with this peer port. They can join once the operator has corrected their address."""


@dataclass(frozen=True, slots=True)
class _PendingRemoval:
    """A member removal that the simulated operator requested and that may still be committed.

    It holds the configuration version that the removal applies to, and the resulting voters, including data nodes.
    """

    version: int
    target: Configuration


class SimulatedOperator:
    """A simulated administrator that changes members, transfers leadership and decides which nodes may lose data.

    It also checks that the nodes agree on the membership.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        observer: InvariantObserver,
        coverage: Counter[str],
        on_violation: Callable[[Violation], None],
    ) -> None:
        self.corrupted: dict[int, dict[str, None]] = {}
        """The corrupted files of each node, which the node may not have noticed yet."""
        self.is_recovering = False
        """Whether shards may lack a quorum of intact voters, so that no other node may lose its data or be removed."""
        self._directory = GroupDirectory()
        self._cluster = cluster
        self._observer = observer
        self._coverage = coverage
        self._on_violation = on_violation
        self._agreement = StateHashChecker(on_violation)
        self._random = Random(f"{cluster.simulation.seed}/operator")
        self._pending_changes: list[_PendingRemoval] = []
        self._requested_sets: list[Collection[int]] = []
        """The nodes of each replica set that was requested and may still be committed."""
        self._targets: dict[int, Configuration] = {}
        """The target configuration first seen for each membership version."""
        self._removed: dict[str, int] = {}
        """Incarnations that at least one node has reported as removed."""

    # --- observing -------------------------------------------------------------------------------------

    def serving_nodes(self) -> dict[int, Node]:
        """Return the nodes that are running and serving as members."""
        cluster = self._cluster
        return {node: cluster.nodes[node] for node in sorted(cluster.nodes) if cluster.is_serving(node)}

    def latest_members(self) -> ClusterStore | None:
        """Return the most recent membership store on any node, or None if there is none yet."""
        stores = [running.members for running in self.serving_nodes().values() if running.members.version]
        return max(
            stores,
            key=lambda store: (store.version, store.directory.version, sum(store.group_versions.values())),
            default=None,
        )

    def latest_directory(self) -> GroupDirectory:
        """Return the newest group directory that a node has had, even if that node is down by now."""
        for running in self.serving_nodes().values():
            if running.members.directory.version > self._directory.version:
                self._directory = running.members.directory
        return self._directory

    def poll(self) -> ClusterStore | None:
        """Check that all nodes agree on the membership, and return the most recent store."""
        for node, running in self.serving_nodes().items():
            store = running.members
            group = self._cluster.group(node, CLUSTER_GROUP)
            if group is not None and store.version and not group.is_installing() and not group.is_mid_entry():
                self._agreement.check_state(node, group.applied_index, crc32(store.serialize()))
                self._check_target(node, store)
                self._removed |= store.removed
        latest = self.latest_members()
        if latest is not None:
            self._pending_changes = [pending for pending in self._pending_changes if pending.version >= latest.version]
        for node in [*self.corrupted]:
            self._prune_corrupted(node)
        return latest

    def _check_target(self, node: int, store: ClusterStore) -> None:
        target = store.target_configuration()
        expected = self._targets.setdefault(target.version, target)
        if expected != target:
            text = (
                f"at version {target.version}, node {node} has the target configuration {target}, but another node "
                f"had {expected}"
            )
            self._on_violation(Violation("membership agreement", text))
        for group_id, group in self._observer.groups.items():
            if group_id not in store.group_versions or store.replica_set(group_id) is not None:
                continue
            voters = group.history.voters_by_version.get(target.version)
            if voters is not None and voters != target.voters:
                text = (
                    f"group {group_id} settled on voters {voters} at version {target.version}, but the target is "
                    f"{target.voters}"
                )
                self._on_violation(Violation("membership agreement", text))

    def is_removed(self, node: int) -> bool:
        """Return whether any node has reported the node's current incarnation as removed."""
        self.poll()
        return read_identity(self._cluster.disks[node], IDENTITY_FILE_NAME).incarnation in self._removed

    def is_expected_to_join(self, node: int) -> bool:
        """Return whether the node has been added as a member but has not joined with an incarnation yet."""
        latest = self.latest_members()
        member = latest.members.get(node) if latest is not None else None
        return member is not None and not member.incarnation

    def pick_spare(self, running: Collection[int]) -> int | None:
        """Return a random node that can be added, because it is not a member and is not running as a former one."""
        latest = self.latest_members()
        if latest is None:
            return None
        non_members = [
            node for node in self._cluster.all_node_ids if node not in latest.members and node not in latest.leaving
        ]
        candidates = [node for node in non_members if node not in running or self._state(node) == "joining"]
        return self._random.choice(candidates) if candidates else None

    def _state(self, node: int) -> str:
        running = self._cluster.nodes.get(node)
        if running is None or node in self._cluster.starting:
            return ""
        state: str = running.status().state
        return state

    # --- data loss -------------------------------------------------------------------------------------

    def can_lose_data(self, node: int) -> bool:
        """Return whether every configuration that can still decide keeps a quorum of intact voters without `node`."""
        if not {*self._cluster.service_groups, CLUSTER_GROUP} - {LATE_SERVICE_GROUP} <= self._observer.groups.keys():
            return False
        targets = self._possible_targets()
        # The nodes may place a shard on any three voters at any time, so at most one voter may be without its data.
        if self._cluster.is_sharded and any(
            target.voters.keys() - {node, *self._intact_nodes(target)} for target in targets
        ):
            return False
        return self._is_survivable(targets, without=[node])

    def begin_recovery(self, nodes: Collection[int], shard_groups: Collection[int]) -> bool:
        """Return whether all other groups survive the loss of these nodes. If so, set `is_recovering`."""
        latest = self.latest_members()
        if latest is None or latest.pending_groups() or self._pending_changes or self.corrupted:
            return False
        target = latest.target_configuration(latest.members)
        if len(self._intact_nodes(target)) < len(latest.members) or not self._is_survivable(
            [target], nodes, shard_groups
        ):
            return False
        self.is_recovering = True
        return True

    def reserve_replica_set(self, nodes: Collection[int]) -> bool:
        """Return whether a replica set would have a quorum of intact voters. If so, keep it intact until released."""
        if self.is_recovering:
            return False  # The nodes that are about to be lost are still intact.
        if not all(self._has_intact_quorum(_restrict(target, nodes), ()) for target in self._possible_targets()):
            return False
        self._requested_sets.append(nodes)
        return True

    def release_replica_set(self, nodes: Collection[int]) -> None:
        """Undo `reserve_replica_set`, because the request has been applied or rejected."""
        self.latest_directory()  # From now on, the directory accounts for the set.
        self._requested_sets.remove(nodes)

    def _possible_targets(self) -> list[Configuration]:
        latest = self.latest_members()
        targets = [pending.target for pending in self._pending_changes]
        return targets if latest is None else [*targets, latest.target_configuration(latest.members)]

    def _is_survivable(
        self, targets: list[Configuration], without: Collection[int], ignored: Collection[int] = ()
    ) -> bool:
        """Return whether every group has a quorum of intact voters now, and in each of the membership's `targets`."""
        if self.is_recovering:
            return False
        directory = self.latest_directory()
        for group_id in ignored:
            directory = directory.without(group_id)
        node_sets = [*self._requested_sets, *(replica_set.nodes for replica_set in directory.replica_sets().values())]
        node_sets.append([node for node in self._cluster.all_node_ids if node not in self._cluster.data_nodes])
        configurations = [_restrict(target, nodes) for target in targets for nodes in node_sets]
        for group_id, group in self._observer.groups.items():
            if not directory.is_dropped(group_id):
                configurations += group.active_configurations() or [NO_CONFIGURATION]
        configurations += [
            record.initial_configuration
            for group_id, record in directory.groups.items()
            if group_id not in self._observer.groups
        ]
        return all(self._has_intact_quorum(configuration, without) for configuration in configurations)

    def _has_intact_quorum(self, configuration: Configuration, without: Collection[int]) -> bool:
        intact = [node for node in self._intact_nodes(configuration) if node not in without]
        return bool(configuration.voters) and configuration.quorum().is_quorum(intact)

    def _intact_nodes(self, configuration: Configuration) -> list[int]:
        return [
            node
            for node, view in self._observer.groups[CLUSTER_GROUP].views.items()
            if node not in self.corrupted
            and split_identity(configuration.voter_incarnation(node) or "")[0] == view.incarnation
        ]

    def record_corruption(self, node: int, path: str) -> None:
        self.corrupted.setdefault(node, {})[path] = None
        self._observer.on_disk_corrupted(node)

    def record_data_loss(self, node: int) -> None:
        """Record that the node's data directory is now empty."""
        self.corrupted.pop(node, None)
        self._observer.on_data_lost(node)

    def _prune_corrupted(self, node: int) -> None:
        """Discard the corruption records of a serving node, except for snapshots that still exist.

        To start serving, the node has read its WAL and its identity file, but only one of its snapshots.
        """
        if not self._cluster.is_serving(node):
            return
        disk = self._cluster.disks[node]
        remaining = [path for path in self.corrupted[node] if path.startswith("snapshots/") and disk.exists(path)]
        if remaining:
            self.corrupted[node] = dict.fromkeys(remaining)
        else:
            del self.corrupted[node]

    # --- requests --------------------------------------------------------------------------------------

    def correct_addresses(self) -> None:
        """Update each member that has `WRONG_PORT`, as etcd's MemberUpdate does. A retry may race with its joining."""
        latest = self.latest_members()
        if latest is None:
            return
        for node, member in latest.members.items():
            if member.address.endswith(f":{WRONG_PORT}"):
                self._coverage["address updates requested"] += 1
                self.request_change(UpdateAddresses(node, "", self._cluster.peer_address(node), ""))

    def request_change(self, change: Add | Promote | Remove | UpdateAddresses, *, forced: bool = False) -> None:
        """Submit a change once through a random node. Use `latest_members` to see whether it took effect."""
        if isinstance(change, Add) and change.node in self._cluster.data_nodes:
            return  # A data node adds itself.
        running = self.serving_nodes()
        if running:
            node = self._random.choice([*running])
            self._cluster.machine(node).loop.call_soon(self._submit, running[node], change, forced)

    def _submit(self, node: Node, change: Add | Promote | Remove | UpdateAddresses, forced: bool) -> None:
        frontend, store = node.cluster_frontend, node.members
        if frontend is None or frontend.leadership.leader is None:
            return
        if isinstance(change, UpdateAddresses):
            frontend.submit(change).add_done_callback(self._on_change_result)
            return
        verdict = assess_change(store, change, node.peer_status.working_nodes(), node.peer_status.lags())
        if verdict.rejection_reason(forced) is not None:
            self._coverage["changes rejected"] += 1
            return
        change = replace(change, expected_version=store.version)
        if isinstance(change, Remove):
            voters = sorted({*verdict.after.voters, *store.data_nodes.intersection(store.shard_voters)} - {change.node})
            members = store.leaving | store.members  # Cancelling a replacement reinstates the leaving voter.
            target = Configuration.make(store.version, {voter: members[voter].incarnation for voter in voters})
            if len(verdict.after.voters) < MIN_VOTERS or not self._is_survivable([target], ()):
                return
            self._pending_changes.append(_PendingRemoval(store.version, target))
        frontend.submit(change).add_done_callback(self._on_change_result)

    def _on_change_result(self, future: asyncio.Future[MembershipResult]) -> None:
        if future.cancelled() or future.exception() is not None:
            self._coverage["changes in doubt"] += 1
        elif future.result().problem is None:
            self._coverage["changes decided"] += 1
        else:
            self._coverage["changes rejected"] += 1

    def transfer_leadership(self, group_id: int, target: int | None) -> bool:
        """Start a leadership transfer in a group. Return False if it has no leader, or `target` already leads it."""
        cluster = self._cluster
        leader = cluster.leader(group_id)
        if leader is None or target == leader:
            return False
        group, machine = cluster.group(leader, group_id), cluster.machine(leader)
        assert group is not None
        transfer = cluster.nodes[leader].leader_transfer.transfer(group, "request", "it was asked for", target)
        cluster.simulation.start(machine, transfer, "transfer").add_done_callback(self._on_transfer_done)
        return True

    def _on_transfer_done(self, task: asyncio.Task[str | None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            text = f"a leadership transfer raised {type(error).__name__}: {error}"
            self._on_violation(Violation("node failed", text).caused_by(error))
        elif task.result() is None:
            self._coverage["transfers completed"] += 1
        else:
            self._coverage["transfers aborted"] += 1

    def voters(self, group_id: int) -> list[int]:
        """Return the voters of a group's latest committed configuration.

        They are sorted by their applied index in that group or, for the cluster group, in the first service's.
        """
        if group_id not in self._observer.groups:
            return []
        voters = self._observer.groups[group_id].history.latest.voters
        compared_id = SERVICE_GROUP if group_id == CLUSTER_GROUP else group_id
        return sorted(voters, key=lambda node: self._cluster.applied_index(node, compared_id))

    # --- final checks ----------------------------------------------------------------------------------

    def unsettled_reason(self) -> str:
        """Return why the cluster has not converged on its committed membership, or "" if it has."""
        latest = self.poll()
        if latest is None:
            return "no cluster"
        if latest.pending_groups():
            return f"groups {latest.pending_groups()} have not reached version {latest.version}"
        for node, member in latest.members.items():
            if member.auto_promote or (member.replaces in latest.members and not member.voter):
                return f"node {node} has not been promoted to voter yet: {member}"
            running = self._cluster.nodes.get(node)
            if running is None or node in self._cluster.starting or not self._runs_all_services(node):
                return f"node {node} is not serving: {self._waiting_reason(node)}"
            if running.local_identity().incarnation != member.incarnation:
                return f"node {node} has a different incarnation than {member}"
            if running.members.serialize() != latest.serialize():
                return f"node {node} does not have the latest membership"
            for group in running.groups():
                if reason := _group_unsettled_reason(group, latest):
                    return f"node {node}: {reason}"
        for node in self._cluster.nodes:
            if node not in latest.members and self._state(node) == "member":
                return f"node {node} was removed but still considers itself a member"
        return ""

    def _runs_all_services(self, node: int) -> bool:
        if node in self._cluster.data_nodes:
            return self._cluster.is_serving(node)
        placed = self.latest_directory().replica_sets()
        group_ids = [CLUSTER_GROUP, *(group_id for group_id in self._cluster.service_groups if group_id not in placed)]
        return all(self._cluster.group(node, group_id) is not None for group_id in group_ids)

    def _waiting_reason(self, node: int) -> str:
        running = self._cluster.nodes.get(node)
        return str(running.status().waiting_for) if running is not None else "it is down"


def _restrict(target: Configuration, nodes: Collection[int]) -> Configuration:
    """Return the voters that a group with an explicit replica set has when the membership is `target`."""
    return Configuration.make(target.version, {node: target.voters[node] for node in nodes if node in target.voters})


def _group_unsettled_reason(group: ReplicatedGroup, latest: ClusterStore) -> str:
    configuration, target = group.replica.configuration(), latest.group_configuration(group.group_id)
    if configuration != target or group.replica.committed_config_version() != target.version:
        return f"group {group.group_id} has the configuration {configuration}, but the target is {target}"
    return ""


def members_of(store: ClusterStore | None) -> Mapping[int, object]:
    """Return the members in `store` by node ID, or an empty mapping if there is no store."""
    return store.members if store is not None else {}
