"""Describes the problems that a `ClusterView` shows, such as partitions, lagging nodes and different object code."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from functools import lru_cache

from msgspec.structs import replace

from quorate.cli.common.cluster_status.formatting import format_groups, format_nodes, format_shards
from quorate.cli.common.cluster_status.view import (
    ClusterView,
    NodeQueryResult,
    group_quorum,
    is_connected,
    is_data_node,
    shard_of,
)
from quorate.cli.common.tables import format_bytes
from quorate.common.docs_links import docs_link
from quorate.common.text import format_count
from quorate.net.wire.admin import Condition, GroupStatus, NodeStatus, QuotaStatus, Severity
from quorate.node.config.protocols import CLUSTER_GROUP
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

_ONE_SIDED_CODES = frozenset(each.code for each in (NO_LEADER, LEADER_UNREACHABLE, PEER_UNREACHABLE, ISOLATED))
"""The conditions whose cause a single node cannot see. The CLI reports what it learns by comparing the nodes."""


@lru_cache(maxsize=1)
def cluster_conditions(view: ClusterView) -> list[Condition]:
    """Return the distinct conditions that need attention, with the critical ones first."""
    if not view.statuses():
        return []
    found = [condition for status in view.statuses() for condition in status.conditions]
    found += [report_resync(member.node) for member in view.newest_status().members if member.role == "resyncing"]
    found += [report_out_of_descriptors(peer) for each in view.statuses() for peer in each.peers_out_of_descriptors]
    found = [each for each in found if each.severity is not Severity.INFO and each.code not in _ONE_SIDED_CODES]
    found.sort(key=lambda condition: condition.severity is not Severity.CRITICAL)
    return [_explain_condition(view, condition) for condition in dict.fromkeys(found)]


def critical_conditions(view: ClusterView) -> list[Condition]:
    return [condition for condition in cluster_conditions(view) if condition.severity is Severity.CRITICAL]


def _explain_condition(view: ClusterView, condition: Condition) -> Condition:
    """Add the details that only a comparison of the nodes shows."""
    if condition.code != QUOTA_REACHED.code:
        return condition
    usage = explain_quota(view, condition.subject, view.fullest_quotas()[condition.subject])
    return replace(condition, message=f"{condition.message}: {usage}")


def explain_quota(view: ClusterView, service: str, quota: QuotaStatus) -> str:
    """Describe the usage of a storage quota, the nodes that set it if the others allow more, and the remedies."""
    limits = {s.node: s.quotas[service].own_limit_bytes for s in view.statuses() if service in s.quotas}
    nodes = [node for node, limit_bytes in limits.items() if limit_bytes == quota.limit_bytes]
    source = format_nodes(nodes) if nodes else "a node that does not respond"
    origin = "" if len(nodes) == len(limits) else f", which is that of {source}"
    advice = f"; {SERVICES[service].quota_advice}" if service in SERVICES else ""
    used, limit = format_bytes(quota.used_bytes), format_bytes(quota.limit_bytes)
    return f"it uses {used} of its quota of {limit}{origin}{advice}"


def absence_warnings(view: ClusterView, exclude: Collection[int] = ()) -> list[str]:
    """Return a message for each node, except those in `exclude`, whose status this command could not get."""
    absent = [node for node in view.nodes if node.response is None and node.node not in exclude]
    return [f"node {node.node} is not responding: {node.error}" for node in absent]


def unreachable_leader_warnings(view: ClusterView, group_ids: Iterable[int] | None = None) -> list[str]:
    """Describe the groups that may have a leader which this command cannot confirm. The default is all groups."""
    names: dict[int | None, list[str]] = {}
    for group in view.group_names if group_ids is None else group_ids:
        if group in view.group_names and view.leadership(group) is None and view.may_have_leader(group):
            names.setdefault(view.reported_leader(group), []).append(view.group_names[group])
    messages = []
    for leader, groups in names.items():
        subject = f"the leader of {format_groups(groups)}"
        if leader is None:
            messages.append(f"{subject}, if there is one, is not reachable from here")
        elif leader in view.unqueried_nodes():
            messages.append(f"{subject}, node {leader}, is not reachable from here")
        else:
            messages.append(f"{subject} is node {leader}, but its quorum is not reachable from here")
    return messages


def shard_recovery_advice(view: ClusterView) -> list[str]:
    """Advise `quorate shard recover` if shards have no quorum because nodes are down or empty."""
    if not view.statuses() or not view.may_have_quorum(CLUSTER_GROUP):
        return []
    newest = view.newest_status()
    empty = {status.node for status in view.statuses() if status.state == "joining"}
    absent = {m.node for m in newest.members if m.incarnation and (m.node in empty or not m.connected)}
    shards: list[int] = []
    nodes: set[int] = set()
    for group, name in view.group_names.items():
        if (shard := shard_of(name)) is None or view.may_have_quorum(group):
            continue
        replicas = [replica for replica in view.replicas(group).values() if replica.voters]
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


def partition_warnings(view: ClusterView, exclude: Collection[int] = ()) -> list[str]:
    """Return one message for each member, except those in `exclude`, that is cut off from a confirmed leader."""
    return [message for node, message in sorted(partitioned_nodes(view).items()) if node not in exclude]


@lru_cache(maxsize=1)  # A command asks several times, and each answer compares every group with every node.
def partitioned_nodes(view: ClusterView) -> dict[int, str]:
    """Return the messages of `partition_warnings` by node."""
    statuses = {status.node: status for status in view.statuses()}
    messages: dict[int, str] = {}
    for group_id, service in view.group_names.items():
        leadership = view.leadership(group_id)
        if leadership is None or group_id == CLUSTER_GROUP:
            continue
        leader = statuses[leadership.leader]
        members = {member.node for member in leader.members if not member.leaving} - {leader.node}
        for queried in view.nodes:
            if queried.node in members and (
                symptom := _partition_symptom(queried, leader, group_id, view.broken_links)
            ):
                messages.setdefault(
                    queried.node,
                    f"node {queried.node} {symptom} node {leader.node}, the leader of {service}. "
                    "Check the node and the network between the peer ports",
                )
    return messages


def _partition_symptom(
    queried: NodeQueryResult, leader: NodeStatus, group_id: int, broken_links: Collection[frozenset[int]]
) -> str | None:
    """Return how a member is cut off from a group's leader, as the middle of a sentence, or None if it is not."""
    if queried.response is None:
        is_lost = queried.is_unreachable and not is_connected(leader, queried.node)
        return "may be down or partitioned: it responds neither to this command nor to" if is_lost else None
    status = queried.response.status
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


def link_warnings(view: ClusterView) -> list[str]:
    """Return a message for each link between two working members that fails in at least one direction.

    A link between followers carries no entries, but the next election may need it.
    """
    working = {status.node for status in view.statuses() if _accepts_peers(status)}
    working |= view.running_unqueried_nodes
    links = sorted(sorted(link) for link in view.broken_links if len(link & working) == 2)
    return [f"the link between node {first} and node {second} is broken" for first, second in links]


def _accepts_peers(status: NodeStatus) -> bool:
    """Return False if the node's own state explains why it has no connections."""
    return not (status.has_condition(NOT_MEMBER.code) or status.has_condition(DISK_HUNG.code))


def lag_warnings(view: ClusterView) -> list[str]:
    """Return one message for each responding node that is behind the leader of one of its groups."""
    return [message for _, message in sorted(lagging_nodes(view).items())]


def lagging_nodes(view: ClusterView) -> dict[int, str]:
    """Return the messages of `lag_warnings` by node."""
    messages: dict[int, str] = {}
    for group_id, name in view.group_names.items():
        if (leadership := view.leadership(group_id)) is None:
            continue
        replicas = view.replicas(group_id)
        led = replicas[leadership.leader]
        for node in (status.node for status in view.statuses() if status.node in (*led.voters, *led.learners)):
            if symptom := lag_symptom(node, led) if node in replicas else "has no replica yet":
                messages.setdefault(node, f"{name}: node {node} {symptom}")
    return messages


def lag_symptom(node: int, led: GroupStatus) -> str | None:
    """Return the end of a sentence if a node's replica is behind according to the leader's, or otherwise None."""
    return None if node == led.leader or node in led.caught_up else "has not caught up with the leader"


def membership_change_warnings(view: ClusterView) -> list[str]:
    """Return a message if some group has not adopted the membership. At least one node must have responded."""
    membership = view.newest_status().membership
    if not membership.pending_groups:
        return []
    return [f"a membership change is in progress (version {membership.version}): see `quorate member list`"]


def backup_warnings(view: ClusterView) -> list[str]:
    """Return a message for each core node that lacks the backup schedule of the other nodes."""
    if all(status.backup is None for status in view.statuses()):
        return []
    return [
        f"node {status.node} has no [backup] section: no backups are saved while it leads the cluster group"
        for status in view.statuses()
        if status.backup is None and not is_data_node(status)
    ]


def dead_letter_warnings(view: ClusterView) -> list[str]:
    """Return a message if tasks have failed permanently."""
    if not (count := view.dead_letter_count()):
        return []
    return [f"{format_count(count, 'task has', 'tasks have')} failed: see `quorate task list --state failed`"]


def outbound_warnings(view: ClusterView) -> list[str]:
    """Return a message if a restore or a recovery has paused outbound requests."""
    if (pending := view.paused_outbound_requests()) is None:
        return []
    return [
        f"outbound requests are PAUSED after a restore or recovery ({pending:,} pending): "
        "unless this is a rehearsal, run `quorate task resume-outbound`"
    ]


def describe_rollout(view: ClusterView) -> str | None:
    """Return which nodes run which schema, or None if the cluster has only ever had one schema."""
    registered = view.registered_schemas()
    running = [each for each in reversed(registered) if each.nodes]
    if len(registered) < 2 or not running:
        return None
    newest, *older = running
    progress = f"{len(newest.nodes)} of {len(view.nodes)} nodes run schema {newest.number}"
    if not older:
        return f"object code: {progress}"
    rest = "; ".join(f"schema {each.number} is still on {format_nodes(each.nodes)}" for each in older)
    return f"object code: rollout in progress, {progress}; {rest}"


def code_mismatch_warnings(view: ClusterView) -> list[str]:
    """Return a message for each node whose object classes differ from those of a reference node.

    During a rollout, that node has the newest schema. Otherwise it is the leader, or with shards has the most
    common code.
    """
    hashes = {status.node: found for status in view.statuses() if (found := status.code_hash()) is not None}
    superseded = [s.node for s in view.statuses() for router in s.routers if router.schemas.superseded]
    reported = {*view.refusals(), *superseded}  # These have conditions of their own.
    hashes = {node: found for node, found in hashes.items() if node not in reported}
    running = [each.nodes for each in view.registered_schemas() if each.nodes]
    reference = next((node for node in running[-1] if hashes.get(node)), None) if len(running) > 1 else None
    if reference is not None:
        source = f"node {reference}"
    elif view.shard_leaders():
        counts = Counter(filter(None, hashes.values()))
        reference = max(hashes, key=lambda node: counts[hashes[node]], default=None)
        source = f"node {reference}"
    else:
        groups = [(s.node, group) for s in view.statuses() for group in s.groups if "code_hash" in group.frontend]
        reference = next((node for node, group in groups if group.leader == node), None)
        source = f"the leader, node {reference}"
    if reference not in hashes:
        return []
    return [
        f"node {node} is running different code from {source}: restart it with the same file"
        for node, code_hash in hashes.items()
        if code_hash not in (0, hashes[reference])
    ]
