"""Queries all nodes concurrently to find the leaders that a quorum follows, and diagnoses partitions and divergence."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property

from msgspec.structs import replace

from quorate.cli.common.admin_client import (
    AccessDeniedError,
    AdminRequestError,
    DiscoveredAddress,
    Endpoints,
    NoTlsError,
    StatusResponse,
    UnreachableError,
    discover_admin_address,
    fetch_status,
)
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.tables import format_bytes
from quorate.common.docs_links import docs_link
from quorate.common.text import format_count, pluralize
from quorate.consensus.api.quorums import FlexibleQuorum, Joint, Majority, PhasedQuorum
from quorate.net.wire.admin import (
    BackupStatus,
    Condition,
    GroupStatus,
    MemberStatus,
    NodeStatus,
    QuotaStatus,
    RegisteredSchema,
    Severity,
)
from quorate.node.config.address import Address, parse_address
from quorate.node.config.protocols import CLUSTER_GROUP, quorum_sizes
from quorate.node.monitoring.conditions import (
    DISK_HUNG,
    ISOLATED,
    LEADER_UNREACHABLE,
    NO_LEADER,
    NOT_MEMBER,
    PEER_UNREACHABLE,
    QUOTA_REACHED,
    report_out_of_descriptors,
    report_resync,
)
from quorate.services.registry import SERVICES

ENDPOINT_STAGGER_S = 1.0
"""The head start of an endpoint over the next. It allows for the several connections that a client port needs."""
STATUS_TIMEOUT_S = 2.0
MAX_CONCURRENT_QUERIES = 40

MAX_LISTED = 9
"""Longer lists of nodes or similar warnings are summarized. A cluster of only core nodes is never larger."""
MAX_LISTED_SHARDS = 16

MAX_DISCOVERY_ROUNDS = 3
"""The maximum number of rounds of querying newly discovered members. One is enough unless the membership is
changing.
"""

_ONE_SIDED_CODES = frozenset(each.code for each in (NO_LEADER, LEADER_UNREACHABLE, PEER_UNREACHABLE, ISOLATED))
"""The conditions whose cause a single node cannot see. The CLI reports what it learns by comparing the nodes."""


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


@dataclass(frozen=True)
class ClusterView:
    """The statuses that the CLI collected from all members, used to find leaders, partitions and divergence."""

    nodes: tuple[NodeQueryResult, ...]

    def statuses(self) -> list[NodeStatus]:
        return [view.response.status for view in self.nodes if view.response is not None]

    def newest_status(self) -> NodeStatus:
        """Return the status of the node with the most recent membership. At least one node must have responded."""
        return max(self.statuses(), key=_membership_freshness)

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
        if all(map(_is_data_node, self.statuses())):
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

    @cached_property
    def conditions(self) -> list[Condition]:
        """The distinct conditions that need attention, with the critical ones first."""
        if not self.statuses():
            return []
        found = [condition for status in self.statuses() for condition in status.conditions]
        found += [report_resync(member.node) for member in self.newest_status().members if member.role == "resyncing"]
        found += [report_out_of_descriptors(peer) for each in self.statuses() for peer in each.peers_out_of_descriptors]
        found = [each for each in found if each.severity is not Severity.INFO and each.code not in _ONE_SIDED_CODES]
        found.sort(key=lambda condition: condition.severity is not Severity.CRITICAL)
        return [self._explain(condition) for condition in dict.fromkeys(found)]

    def _explain(self, condition: Condition) -> Condition:
        """Add the details that only a comparison of the nodes shows."""
        if condition.code != QUOTA_REACHED.code:
            return condition
        usage = self.explain_quota(condition.subject, self.fullest_quotas()[condition.subject])
        return replace(condition, message=f"{condition.message}: {usage}")

    def critical_conditions(self) -> list[Condition]:
        return [condition for condition in self.conditions if condition.severity is Severity.CRITICAL]

    def absence_warnings(self, exclude: Collection[int] = ()) -> list[str]:
        """Return a message for each node, except those in `exclude`, whose status this command could not get."""
        absent = [node for node in self.nodes if node.response is None and node.node not in exclude]
        return [f"node {node.node} is not responding: {node.error}" for node in absent]

    def link_warnings(self) -> list[str]:
        """Return a message for each link between two working members that fails in at least one direction.

        A link between followers carries no entries, but the next election may need it.
        """
        working = {status.node for status in self.statuses() if _accepts_peers(status)}
        working |= self.running_unqueried_nodes
        links = sorted(sorted(link) for link in self.broken_links if len(link & working) == 2)
        return [f"the link between node {first} and node {second} is broken" for first, second in links]

    def lag_warnings(self) -> list[str]:
        """Return one message for each responding node that is behind the leader of one of its groups."""
        return [message for _, message in sorted(self.lagging_nodes().items())]

    def lagging_nodes(self) -> dict[int, str]:
        """Return the messages of `lag_warnings` by node."""
        messages: dict[int, str] = {}
        for group_id, name in self.group_names.items():
            if (leadership := self.leadership(group_id)) is None:
                continue
            replicas = self.replicas(group_id)
            led = replicas[leadership.leader]
            for node in (status.node for status in self.statuses() if status.node in (*led.voters, *led.learners)):
                if symptom := lag_symptom(node, led) if node in replicas else "has no replica yet":
                    messages.setdefault(node, f"{name}: node {node} {symptom}")
        return messages

    def membership_change_warnings(self) -> list[str]:
        """Return a message if some group has not adopted the membership. At least one node must have responded."""
        membership = self.newest_status().membership
        if not membership.pending_groups:
            return []
        return [f"a membership change is in progress (version {membership.version}): see `quorate member list`"]

    def newest_backup(self) -> BackupStatus | None:
        """Return the report of the node that has seen the newest backup, or None if no backups are scheduled."""
        backups = [status.backup for status in self.statuses() if status.backup is not None]
        return max(backups, key=lambda backup: backup.last_success_s, default=None)

    def backup_warnings(self) -> list[str]:
        """Return a message for each core node that lacks the backup schedule of the other nodes."""
        if all(status.backup is None for status in self.statuses()):
            return []
        return [
            f"node {status.node} has no [backup] section: no backups are saved while it leads the cluster group"
            for status in self.statuses()
            if status.backup is None and not _is_data_node(status)
        ]

    def dead_letter_warnings(self) -> list[str]:
        """Return a message if tasks have failed permanently."""
        if not (count := self.dead_letter_count()):
            return []
        return [f"{format_count(count, 'task has', 'tasks have')} failed: see `quorate task list --state failed`"]

    def outbound_warnings(self) -> list[str]:
        """Return a message if a restore or a recovery has paused outbound requests."""
        if (pending := self.paused_outbound_requests()) is None:
            return []
        return [
            f"outbound requests are PAUSED after a restore or recovery ({pending:,} pending): "
            "unless this is a rehearsal, run `quorate task resume-outbound`"
        ]

    def fullest_quotas(self) -> dict[str, QuotaStatus]:
        """Return the storage quota of each service on the node that has used the largest part of it."""
        quotas = [item for status in self.statuses() for item in status.quotas.items()]
        return dict(sorted(quotas, key=lambda item: (item[0], item[1].used_bytes / item[1].limit_bytes)))

    def explain_quota(self, service: str, quota: QuotaStatus) -> str:
        """Describe the usage of a storage quota, the nodes that set it if the others allow more, and the remedies."""
        limits = {s.node: s.quotas[service].own_limit_bytes for s in self.statuses() if service in s.quotas}
        nodes = [node for node, limit_bytes in limits.items() if limit_bytes == quota.limit_bytes]
        source = format_nodes(nodes) if nodes else "a node that does not respond"
        origin = "" if len(nodes) == len(limits) else f", which is that of {source}"
        advice = f"; {SERVICES[service].quota_advice}" if service in SERVICES else ""
        used, limit = format_bytes(quota.used_bytes), format_bytes(quota.limit_bytes)
        return f"it uses {used} of its quota of {limit}{origin}{advice}"

    def partition_warnings(self, exclude: Collection[int] = ()) -> list[str]:
        """Return one message for each member, except those in `exclude`, that is cut off from a confirmed leader."""
        return [message for node, message in sorted(self.partitioned_nodes.items()) if node not in exclude]

    @cached_property
    def partitioned_nodes(self) -> dict[int, str]:
        """The messages of `partition_warnings` by node."""
        statuses = {status.node: status for status in self.statuses()}
        messages: dict[int, str] = {}
        for group_id, service in self.group_names.items():
            leadership = self.leadership(group_id)
            if leadership is None or group_id == CLUSTER_GROUP:
                continue
            leader = statuses[leadership.leader]
            members = {member.node for member in leader.members if not member.leaving} - {leader.node}
            for view in self.nodes:
                if view.node in members and (symptom := _partition_symptom(view, leader, group_id, self.broken_links)):
                    messages.setdefault(
                        view.node,
                        f"node {view.node} {symptom} node {leader.node}, the leader of {service}. "
                        "Check the node and the network between the peer ports",
                    )
        return messages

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

    def describe_rollout(self) -> str | None:
        """Return which nodes run which schema, or None if the cluster has only ever had one schema."""
        registered = self.registered_schemas()
        running = [each for each in reversed(registered) if each.nodes]
        if len(registered) < 2 or not running:
            return None
        newest, *older = running
        progress = f"{len(newest.nodes)} of {len(self.nodes)} nodes run schema {newest.number}"
        if not older:
            return f"object code: {progress}"
        rest = "; ".join(f"schema {each.number} is still on {format_nodes(each.nodes)}" for each in older)
        return f"object code: rollout in progress, {progress}; {rest}"

    def code_mismatch_warnings(self) -> list[str]:
        """Return a message for each node whose object classes differ from those of a reference node.

        During a rollout, that node has the newest schema. Otherwise it is the leader, or with shards has the most
        common code.
        """
        hashes = {status.node: found for status in self.statuses() if (found := status.code_hash()) is not None}
        superseded = [s.node for s in self.statuses() for router in s.routers if router.schemas.superseded]
        reported = {*self.refusals(), *superseded}  # These have conditions of their own.
        hashes = {node: found for node, found in hashes.items() if node not in reported}
        running = [each.nodes for each in self.registered_schemas() if each.nodes]
        reference = next((node for node in running[-1] if hashes.get(node)), None) if len(running) > 1 else None
        if reference is not None:
            source = f"node {reference}"
        elif self.shard_leaders():
            counts = Counter(filter(None, hashes.values()))
            reference = max(hashes, key=lambda node: counts[hashes[node]], default=None)
            source = f"node {reference}"
        else:
            groups = [(s.node, group) for s in self.statuses() for group in s.groups if "code_hash" in group.frontend]
            reference = next((node for node, group in groups if group.leader == node), None)
            source = f"the leader, node {reference}"
        if reference not in hashes:
            return []
        return [
            f"node {node} is running different code from {source}: restart it with the same file"
            for node, code_hash in hashes.items()
            if code_hash not in (0, hashes[reference])
        ]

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

    def unreachable_leader_warnings(self, group_ids: Iterable[int] | None = None) -> list[str]:
        """Describe the groups that may have a leader which this command cannot confirm. The default is all groups."""
        names: dict[int | None, list[str]] = {}
        for group in self.group_names if group_ids is None else group_ids:
            if group in self.group_names and self.leadership(group) is None and self.may_have_leader(group):
                names.setdefault(self.reported_leader(group), []).append(self.group_names[group])
        messages = []
        for leader, groups in names.items():
            subject = f"the leader of {format_groups(groups)}"
            if leader is None:
                messages.append(f"{subject}, if there is one, is not reachable from here")
            elif leader in self.unqueried_nodes():
                messages.append(f"{subject}, node {leader}, is not reachable from here")
            else:
                messages.append(f"{subject} is node {leader}, but its quorum is not reachable from here")
        return messages

    def shard_recovery_advice(self) -> list[str]:
        """Advise `quorate shard recover` if shards have no quorum because nodes are down or empty."""
        if not self.statuses() or not self.may_have_quorum(CLUSTER_GROUP):
            return []
        newest = self.newest_status()
        empty = {status.node for status in self.statuses() if status.state == "joining"}
        absent = {m.node for m in newest.members if m.incarnation and (m.node in empty or not m.connected)}
        shards: list[int] = []
        nodes: set[int] = set()
        for group, name in self.group_names.items():
            if (shard := shard_of(name)) is None or self.may_have_quorum(group):
                continue
            replicas = [replica for replica in self.replicas(group).values() if replica.voters]
            latest = max(replicas, key=lambda replica: (replica.term, replica.last_index), default=None)
            voters = absent if latest is None else {*latest.voters, *latest.old_voters}
            if voters & absent and (latest is None or not group_quorum(latest).phase_1.is_quorum(voters - absent)):
                shards.append(shard)
                nodes |= voters & absent
        if not shards:
            return []
        return [
            f"{format_shards(shards)} cannot elect a leader without the data of {format_nodes(sorted(nodes))}: if it "
            f"is lost for good, run `quorate shard recover {' '.join(map(str, sorted(nodes)))} --dry-run` (see "
            f"{docs_link('operations/shard-recovery.md')})"
        ]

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


def format_shards(shards: Iterable[int]) -> str:
    """Format a nonempty set of shards, as in "shard 3" or "shards 1, 4"."""
    ids = sorted(shards)
    return f"{pluralize(len(ids), 'shard')} {_format_ids(ids, MAX_LISTED_SHARDS)}"


def format_groups(names: Collection[str]) -> str:
    """Join the names of groups. Many shards are given by their numbers."""
    shards = [shard for name in names if (shard := shard_of(name)) is not None]
    if len(shards) <= MAX_LISTED_SHARDS:
        return ", ".join(names)
    return ", ".join([*(name for name in names if shard_of(name) is None), format_shards(shards)])


def format_nodes(nodes: Sequence[int]) -> str:
    """Format a nonempty list of nodes, as in "node 3" or "nodes 1, 4"."""
    return f"{pluralize(len(nodes), 'node')} {_format_ids(nodes, MAX_LISTED)}"


def _format_ids(ids: Sequence[int], max_listed: int) -> str:
    """Join IDs with commas. In a long list, consecutive IDs become a range, as in "0-6, 8-99"."""
    runs: list[list[int]] = []
    for each in ids:
        if len(ids) > max_listed and runs and runs[-1][-1] == each - 1:
            runs[-1][1:] = [each]
        else:
            runs.append([each])
    return ", ".join("-".join(map(str, run)) for run in runs)


def format_expiry(expiry_s: float, now_s: float) -> str:
    """Format a certificate's expiry time as the end of a sentence."""
    verb = "expires" if expiry_s > now_s else "expired"
    return f"{verb} on {datetime.fromtimestamp(expiry_s, UTC):%Y-%m-%d at %H:%M} UTC"


def lag_symptom(node: int, led: GroupStatus) -> str | None:
    """Return the end of a sentence if a node's replica is behind according to the leader's, or otherwise None."""
    return None if node == led.leader or node in led.caught_up else "has not caught up with the leader"


def _accepts_peers(status: NodeStatus) -> bool:
    """Return False if the node's own state explains why it has no connections."""
    return not (status.has_condition(NOT_MEMBER.code) or status.has_condition(DISK_HUNG.code))


def _partition_symptom(
    view: NodeQueryResult, leader: NodeStatus, group_id: int, broken_links: Collection[frozenset[int]]
) -> str | None:
    """Return how a member is cut off from a group's leader, as the middle of a sentence, or None if it is not."""
    if view.response is None:
        is_lost = view.is_unreachable and not is_connected(leader, view.node)
        return "may be down or partitioned: it responds neither to this command nor to" if is_lost else None
    status = view.response.status
    if not _accepts_peers(status):
        return None
    if frozenset((leader.node, status.node)) in broken_links:
        return "is partitioned: it has no connection to"
    # A replica that is being added to a shard or removed from it may not know the leader.
    led = next(group for group in leader.groups if group.group == group_id)
    if shard_of(led.name) is not None and status.node not in led.voters:
        return None
    if status.node in led.conflicting_peers:
        return None
    # A connection through a network that silently drops packets stays open for a while.
    if any(group.group == group_id and group.leader != leader.node for group in status.groups):
        return "may be partitioned or busy: it does not follow"
    return None


def is_connected(status: NodeStatus, peer: int) -> bool:
    """Return False if the node reports that its connection to a peer is down."""
    return all(member.connected for member in status.members if member.node == peer)


def term_heading(term_names: Iterable[str]) -> str:
    """Return the heading for a column of terms, made of each protocol's name for them."""
    return "/".join(dict.fromkeys(term_names)) or "term"


def group_quorum(group: GroupStatus) -> PhasedQuorum:
    """Return the quorum system that a group uses to elect and to commit. The group must have voters."""
    voters = tuple(sorted(set(group.voters)))
    if (sizes := quorum_sizes(group.protocol)) is not None:
        return FlexibleQuorum(voters, *sizes)
    majority = Majority(voters)
    return Joint(Majority(tuple(sorted(set(group.old_voters)))), majority) if group.old_voters else majority


async def query_members(
    admins: Mapping[int, Address | None], credentials: Credentials, cluster: str, cluster_id: str | None = None
) -> ClusterView:
    """Query all members concurrently, waiting at most `STATUS_TIMEOUT_S` seconds for each."""

    # Parsing the other responses counts toward a query's timeout, and TLS handshakes do too.
    slots = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def query(node: int, admin: Address | None) -> NodeQueryResult:
        if admin is None:
            return NodeQueryResult(node, None, None, "its admin address is not known yet")
        try:
            async with slots:
                response = await fetch_status(admin, credentials, STATUS_TIMEOUT_S)
            admin_addresses(response.status)
        except AdminRequestError as error:
            return NodeQueryResult(
                node,
                admin,
                None,
                str(error),
                is_unreachable=isinstance(error, UnreachableError),
                lacks_tls=isinstance(error, NoTlsError),
                is_denied=isinstance(error, AccessDeniedError),
            )
        status = response.status
        if (status.cluster, status.node) != (cluster, node):
            return NodeQueryResult(
                node, admin, None, f"the address belongs to node {status.node} of cluster {status.cluster}"
            )
        if not _is_same_cluster(status, cluster, cluster_id):
            assert status.cluster_id is not None
            other_cluster = f"another cluster named {cluster} (id {status.cluster_id[:8]})"
            return NodeQueryResult(node, admin, None, f"the address belongs to node {node} of {other_cluster}")
        return NodeQueryResult(node, admin, response)

    return ClusterView(tuple(await asyncio.gather(*(query(*member) for member in sorted(admins.items())))))


async def refresh_view(view: ClusterView, credentials: Credentials) -> ClusterView:
    """Query the members again, without waiting once more for the silent ones. At least one must have responded."""
    status = view.newest_status()
    admins = {node.node: node.admin for node in view.nodes if not node.is_unreachable}
    fresh = await query_members(admins, credentials, status.cluster, status.cluster_id)
    results = {node.node: node for node in (*view.nodes, *fresh.nodes)}
    return ClusterView(tuple(results.values()))


async def query_cluster(endpoints: Endpoints) -> ClusterView:
    """Query all members of the cluster that the first responding endpoint belongs to.

    An endpoint can be an admin listener or a client port. The member list comes from the node with the most recent
    membership, among the endpoints and the members that they report. The first node may not be reliable, because a
    resyncing node knows only the members in its configuration. Nodes given as endpoints are always included, even if
    they are not members.

    Raises:
        AdminRequestError: No endpoint responded.
    """
    admin, first = await query_first_endpoint(endpoints)
    cluster_id = first.cluster_id
    credentials, seed_addresses = endpoints.credentials, endpoints.addresses
    # The user's own addresses need no confirmation, which a node cannot give before it has joined.
    configured: dict[Address | None, Address] = {address: address for address in seed_addresses}
    admins = {node: configured.get(each, each) for node, each in admin_addresses(first).items()} | {first.node: admin}
    remaining = Endpoints(tuple(address for address in seed_addresses if address not in admins.values()), credentials)
    view, others = await asyncio.gather(
        query_members(admins, credentials, first.cluster, cluster_id), _query_other_endpoints(remaining, first)
    )
    responding_seeds = {node.node: node.admin for node in view.nodes if node.response and node.admin in seed_addresses}
    seed_admins = {**others, **responding_seeds, first.node: admin}
    for _ in range(MAX_DISCOVERY_ROUNDS):
        # Query again if there are new members, or endpoints that are not in the view yet.
        newest = view.newest_status() if view.statuses() else first
        newest_admin = {node.node: node.admin for node in view.nodes if node.node == newest.node}
        reported_admins = {node: address or admins.get(node) for node, address in admin_addresses(newest).items()}
        next_admins = {**reported_admins, **newest_admin, **seed_admins}
        newest_id = newest.cluster_id or cluster_id
        if (next_admins, newest_id) == (admins, cluster_id):
            break
        admins, cluster_id = next_admins, newest_id
        view = await query_members(admins, credentials, first.cluster, cluster_id)
    return view


async def _query_other_endpoints(endpoints: Endpoints, first: NodeStatus) -> dict[int, Address | None]:
    """Return the admin address of each endpoint that responds in time and is in the same cluster, by node ID.

    If two endpoints claim the same ID, the one with the more recent membership wins.
    """

    async def query(endpoint: Address) -> tuple[Address, NodeStatus] | None:
        try:
            async with asyncio.timeout(STATUS_TIMEOUT_S):
                return await _query_endpoint(endpoint, endpoints.credentials)
        except AdminRequestError, TimeoutError:
            return None

    responses = [
        response for response in await asyncio.gather(*map(query, endpoints.addresses)) if response is not None
    ]
    responses = [
        (admin, status) for admin, status in responses if _is_same_cluster(status, first.cluster, first.cluster_id)
    ]
    return {
        status.node: admin
        for admin, status in sorted(responses, key=lambda response: _membership_freshness(response[1]))
    }


def _is_same_cluster(status: NodeStatus, cluster: str, cluster_id: str | None) -> bool:
    """Return whether a node may belong to the cluster. A forming or joining node has no cluster ID to compare."""
    return status.cluster == cluster and not (cluster_id and status.cluster_id and status.cluster_id != cluster_id)


def _membership_freshness(status: NodeStatus) -> tuple[bool, int]:
    """Return a sort key for how recent a node's membership is. A node that knows only its configuration sorts first."""
    version = status.membership.version
    return status.state == "member" and version > 0, version


async def query_first_endpoint(endpoints: Endpoints, *, prefers_leader: bool = False) -> tuple[Address, NodeStatus]:
    """Return the admin address and status of the first endpoint that responds, or raise `AdminRequestError`.

    The queries are staggered and overlap, so a silent endpoint costs little time. With `prefers_leader`, a node that
    knows no leader is returned only if no other endpoint knows one.
    """
    untried = [*dict.fromkeys(endpoints.addresses)]
    errors = dict.fromkeys(untried, "")
    queries: dict[asyncio.Task[tuple[Address, NodeStatus]], Address] = {}
    leaderless: tuple[Address, NodeStatus] | None = None
    try:
        while untried or (queries and leaderless is None):
            if untried:
                endpoint = untried.pop(0)
                queries[asyncio.create_task(_query_endpoint(endpoint, endpoints.credentials))] = endpoint
            await asyncio.wait(queries, timeout=ENDPOINT_STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
            for query in [query for query in queries if query.done()]:
                endpoint = queries.pop(query)
                try:
                    admin, status = query.result()
                    admin_addresses(status)
                except AdminRequestError as error:
                    errors[endpoint] = f"{endpoint}: {error}"
                    if isinstance(error, AccessDeniedError) and leaderless is None:
                        raise AccessDeniedError(errors[endpoint]) from error
                else:
                    if status.leader is not None or not prefers_leader:
                        return admin, status
                    leaderless = leaderless or (admin, status)
    finally:
        for query in queries:
            query.cancel()
        await asyncio.gather(*queries, return_exceptions=True)
    if leaderless is None:
        raise AdminRequestError("; ".join(errors.values()))
    return leaderless


def admin_addresses(status: NodeStatus) -> dict[int, Address | None]:
    """Return the admin address of each member that a node reports, or `None` where it is unknown.

    Raises:
        AdminRequestError: The node reported an invalid address.
    """
    try:
        return {member.node: admin_address(member, status.cluster_id) for member in status.members}
    except ValueError as error:
        raise AdminRequestError(f"the node reported an invalid member address: {error}") from error


def admin_address(member: MemberStatus, cluster_id: str | None) -> Address | None:
    """Return a member's admin address, if known. Raise `ValueError` if it has an invalid address."""
    return DiscoveredAddress.parse(member.admin, parse_address(member.peer), cluster_id) if member.admin else None


async def _query_endpoint(endpoint: Address, credentials: Credentials) -> tuple[Address, NodeStatus]:
    """Return the admin address and status of the node at `endpoint`, which may be a client port."""
    try:
        return endpoint, (await fetch_status(endpoint, credentials, STATUS_TIMEOUT_S)).status
    except AdminRequestError as error:
        # A client port rejects the request at once, so silence would only repeat for each protocol.
        if str(error) == "connection refused" or isinstance(error, AccessDeniedError | UnreachableError):
            raise
        try:
            admin = await discover_admin_address(endpoint, credentials, STATUS_TIMEOUT_S)
        except AdminRequestError as discovery_error:
            raise AdminRequestError(str(error)) from discovery_error
        return admin, (await fetch_status(admin, credentials, STATUS_TIMEOUT_S)).status


def _is_data_node(status: NodeStatus) -> bool:
    return any(member.node == status.node and member.data_node for member in status.members)
