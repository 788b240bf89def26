"""Combines the statuses of all members, to find the groups and the leaders that a quorum follows."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from quorate.cli.common.admin_client import StatusResponse
from quorate.consensus.api.quorums import FlexibleQuorum, Joint, Majority, PhasedQuorum
from quorate.net.wire.admin import BackupStatus, GroupStatus, NodeStatus, QuotaStatus, RegisteredSchema
from quorate.node.config.address import Address
from quorate.node.config.protocols import CLUSTER_GROUP, quorum_sizes


@dataclass(frozen=True, slots=True)
class NodeQueryResult:
    """The result of the CLI's status query to one cluster member: its status, or the reason why the query failed."""

    node: int
    admin: Address | None
    response: StatusResponse | None
    error: str = ""
    is_unreachable: bool = False
    """The request timed out or found no route."""
    lacks_tls: bool = False
    """The node responded to the TLS handshake in plaintext."""
    is_denied: bool = False
    """The node rejected the command's credentials."""


@dataclass(frozen=True, slots=True)
class Leadership:
    """A consensus group's leader and term, which the CLI reports only if a quorum of the voters confirms them."""

    leader: int
    term: int
    ready: bool
    term_label: tuple[str, str]
    """The term in the protocol's own terminology, such as `("term", "7")`."""


@dataclass(frozen=True, eq=False)  # Hashed by identity, so that a diagnosis can be cached.
class ClusterView:
    """The statuses that the CLI collected from all members, with the leaders and quorums that they show."""

    nodes: tuple[NodeQueryResult, ...]

    def statuses(self) -> list[NodeStatus]:
        return [view.response.status for view in self.nodes if view.response is not None]

    def newest_status(self) -> NodeStatus:
        """Return the status of the node with the most recent membership. At least one node must have responded."""
        return max(self.statuses(), key=membership_freshness)

    def group_ids(self) -> list[int]:
        """Return the IDs of all groups that any node reports, with the cluster group last.

        A dropped group is omitted even if a lagging node still runs it. A shard is included even if no node that holds
        it has responded.
        """
        return [*self.group_names]

    @cached_property
    def group_names(self) -> dict[int, str]:
        """The name of each group in `group_ids`: that of its service, or for example `objects/3` for a shard."""
        statuses = self.statuses()
        names = {group.group: group.service for status in statuses for group in status.groups}
        for status in statuses:
            names |= {group.group: group.name for group in status.groups if shard_of(group.name) is not None}
            for router in status.routers:
                if router.map_version:
                    names |= {group: f"{router.service}/{shard}" for shard, group in router.shards.items()}
        group_ids = {group for group in names if not any(status.directory.is_dropped(group) for status in statuses)}
        return {group: names[group] for group in sorted(group_ids, key=lambda group: (group == CLUSTER_GROUP, group))}

    def leaders(self) -> dict[str, Leadership | None]:
        """Return the leader of each client-facing group by name. The result is empty while the cluster is forming."""
        return {name: self.leadership(group) for group, name in self.group_names.items() if group != CLUSTER_GROUP}

    def services(self) -> list[str]:
        """Return the names of the client-facing services."""
        return [*dict.fromkeys(service_of(name) for group, name in self.group_names.items() if group != CLUSTER_GROUP)]

    def shard_leaders(self) -> dict[str, dict[int, Leadership | None]]:
        """Return the leader of each shard, for each service that is sharded."""
        leaders: dict[str, dict[int, Leadership | None]] = {}
        for name, leadership in self.leaders().items():
            if (shard := shard_of(name)) is not None:
                leaders.setdefault(service_of(name), {})[shard] = leadership
        return leaders

    def all_services_have_leader(self) -> bool:
        """Return whether every service has a leader that a quorum follows. The leaders may not be ready yet."""
        if all(map(is_data_node, self.statuses())):
            return False  # No core node responds, and data nodes do not report the unsharded services.
        leaders = self.leaders()
        return bool(leaders) and None not in leaders.values()

    def replicas(self, group_id: int) -> dict[int, GroupStatus]:
        """Return the status of a group on each node that reports it."""
        return self._replicas.get(group_id, {})

    @cached_property
    def _replicas(self) -> dict[int, dict[int, GroupStatus]]:
        replicas: dict[int, dict[int, GroupStatus]] = {}
        for status in self.statuses():
            for group in status.groups:
                replicas.setdefault(group.group, {})[status.node] = group
        return replicas

    @cached_property
    def broken_links(self) -> set[frozenset[int]]:
        """The pairs of nodes of which at least one reports that it is not connected to the other."""
        return {frozenset((s.node, m.node)) for s in self.statuses() for m in s.members if not m.connected}

    def newest_backup(self) -> BackupStatus | None:
        """Return the report of the node that has seen the newest backup, or None if no backups are scheduled."""
        backups = [status.backup for status in self.statuses() if status.backup is not None]
        return max(backups, key=lambda backup: backup.last_success_s, default=None)

    def fullest_quotas(self) -> dict[str, QuotaStatus]:
        """Return the storage quota of each service on the node that has used the largest part of it."""
        quotas = [item for status in self.statuses() for item in status.quotas.items()]
        return dict(sorted(quotas, key=lambda item: (item[0], item[1].used_bytes / item[1].limit_bytes)))

    def paused_outbound_requests(self) -> int | None:
        """Return the number of pending outbound requests if a restore has paused them, otherwise None."""
        groups = [group for status in self.statuses() for group in status.groups if "outbound_paused" in group.store]
        newest = {group.group: group for group in sorted(groups, key=lambda group: group.applied_index)}
        paused = [int(group.store["outbound_requests"]) for group in newest.values() if group.store["outbound_paused"]]
        return sum(paused) if paused else None

    def dead_letter_count(self) -> int:
        """Return the number of tasks that have failed permanently, according to the newest replica of each shard."""
        groups = [group for status in self.statuses() for group in status.groups if "dead_letters" in group.store]
        newest = {group.group: group for group in sorted(groups, key=lambda group: group.applied_index)}
        return sum(int(group.store["dead_letters"]) for group in newest.values())

    def registered_schemas(self) -> tuple[RegisteredSchema, ...]:
        """Return the schemas of the object code, according to the node that knows the most recent changes."""
        reports = [router.schemas for status in self.statuses() for router in status.routers]
        return max(reports, key=lambda report: report.version).registered if reports else ()

    def refusals(self) -> dict[int, str]:
        """Return the reason for each node whose object code is refused."""
        return {
            s.node: router.schemas.refusal for s in self.statuses() for router in s.routers if router.schemas.refusal
        }

    def leadership(self, group_id: int) -> Leadership | None:
        """Return the leadership of a group, or `None` if no leader is followed by a quorum.

        A node's claim to be the leader is not enough, because a partitioned leader may not have stepped down yet. Only
        voters count toward the quorum.
        """
        groups = self.replicas(group_id).items()
        for leader, leader_group in groups:
            if leader_group.role != "leader" or not leader_group.voters:
                continue
            followers = [node for node, g in groups if g.leader == leader and g.term == leader_group.term]
            if group_quorum(leader_group).phase_2.is_quorum(followers):
                return Leadership(leader, leader_group.term, leader_group.ready, leader_group.term_name_and_value())
        return None

    def is_quorum_unknown(self) -> bool:
        """Return whether a quorum is unconfirmed only because this command could not query nodes that may be running.

        This happens on the minority side of a partition, behind `kubectl port-forward`, and while TLS is enabled node
        by node.
        """
        return bool(self.leaders()) and not self.all_services_have_leader() and not self.groups_without_quorum()

    def groups_without_quorum(self) -> list[str]:
        """Return the names of the client-facing groups whose lack of a quorum the responses show."""
        return [
            name
            for group, name in self.group_names.items()
            if group != CLUSTER_GROUP and not self.may_have_leader(group)
        ]

    def may_have_leader(self, group_id: int) -> bool:
        """Return False only if the responses show that the group has no leader, as opposed to none within reach."""
        return self.may_have_quorum(group_id) or self._is_cut_off_from(group_id)

    def _is_cut_off_from(self, group_id: int) -> bool:
        """Return whether the responding nodes may be on the minority side of a partition.

        A refused connection shows that a node is down. Silence does not, unless the cluster group's quorum agrees.
        """
        replicas = [replica for replica in self.replicas(group_id).values() if replica.voters]
        silent = {node.node for node in self.nodes if node.is_unreachable}
        if any(replica.reported_leader in self.unqueried_nodes() for replica in replicas):
            return True
        if not silent or self.may_have_quorum(CLUSTER_GROUP):
            return False
        return not replicas or any(group_quorum(replica).phase_2.is_quorum(silent) for replica in replicas)

    def reported_leader(self, group_id: int) -> int | None:
        """Return the leader that the most recent replica has heard of, whether or not a quorum confirms it."""
        replicas = sorted(self.replicas(group_id).values(), key=lambda replica: -replica.term)
        return next(
            (node for each in replicas for node in (each.leader, each.reported_leader) if node is not None), None
        )

    def unqueried_nodes(self) -> list[int]:
        """Return the nodes whose status this command could not get."""
        return [view.node for view in self.nodes if view.response is None]

    @cached_property
    def running_unqueried_nodes(self) -> set[int]:
        """The unqueried nodes that are known to run, because they rejected the query or a peer is connected to them."""
        connected = {member.node for status in self.statuses() for member in status.members if member.connected}
        rejecting = {view.node for view in self.nodes if view.lacks_tls or view.is_denied}
        return (connected | rejecting).intersection(self.unqueried_nodes())

    def may_have_quorum(self, group_id: int) -> bool:
        """Return whether a reported leader has a quorum, or would have one if the unqueried nodes follow it too.

        An unqueried node counts only if it is known to be running.
        """
        if self.leadership(group_id) is not None:
            return True
        unqueried, running = self.unqueried_nodes(), [*self.running_unqueried_nodes]
        groups = self.replicas(group_id)
        if not groups:  # a shard that only unqueried nodes hold
            return bool(running)
        for group in groups.values():
            followers = [node for node, g in groups.items() if (g.leader, g.term) == (group.leader, group.term)]
            # An unqueried leader may be connected to nodes that its followers cannot reach.
            possible = followers + (unqueried if group.leader in running else running)
            is_possible = running and group.voters and group.leader in possible
            if is_possible and group_quorum(group).phase_2.is_quorum(possible):
                return True
        return False

    def voters(self) -> tuple[int, ...]:
        """Return the voters of the first group on all members, according to its most up-to-date replica.

        The result is empty while the cluster is forming.
        """
        first = next((group for group, name in self.group_names.items() if shard_of(name) is None), None)
        groups = [group for status in self.statuses() for group in status.groups if group.group == first]
        return max(groups, key=lambda group: (group.term, group.commit_index)).voters if groups else ()

    def highest_commit_indexes(self) -> dict[int, int]:
        """Return the highest commit index that any node reports for each group."""
        highest: dict[int, int] = {}
        for status in self.statuses():
            for group in status.groups:
                highest[group.group] = max(highest.get(group.group, 0), group.commit_index)
        return highest


def service_of(group_name: str) -> str:
    return group_name.partition("/")[0]


def shard_of(group_name: str) -> int | None:
    """Return the shard ID in a name such as `objects/3`, or None if the group is a whole service."""
    shard = group_name.partition("/")[2]
    return int(shard) if shard.isdecimal() else None


def group_quorum(group: GroupStatus) -> PhasedQuorum:
    """Return the quorum system that a group uses to elect and to commit. The group must have voters."""
    voters = tuple(sorted(set(group.voters)))
    if (sizes := quorum_sizes(group.protocol)) is not None:
        return FlexibleQuorum(voters, *sizes)
    majority = Majority(voters)
    return Joint(Majority(tuple(sorted(set(group.old_voters)))), majority) if group.old_voters else majority


def is_connected(status: NodeStatus, peer: int) -> bool:
    """Return False if the node reports that its connection to a peer is down."""
    return all(member.connected for member in status.members if member.node == peer)


def is_data_node(status: NodeStatus) -> bool:
    return any(member.node == status.node and member.data_node for member in status.members)


def membership_freshness(status: NodeStatus) -> tuple[bool, int]:
    """Return a sort key for how recent a node's membership is. A node that knows only its configuration sorts first."""
    version = status.membership.version
    return status.state == "member" and version > 0, version
