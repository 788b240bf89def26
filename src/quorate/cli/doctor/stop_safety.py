"""Decides whether every consensus group keeps a quorum if one node stops.

`services.membership.safety_check` asks a similar question about a membership change, from one node's view of who is
reachable. That is not enough here, because a node that has just restarted is reachable long before it is of use to a
quorum. This module therefore counts a voter only on positive evidence from both the voter and its group's leader.

    group     has a ready leader that a quorum follows
    voter     responds, is healthy, has caught up, and is connected to the other voters that count
    quorum    can both elect a leader and commit, which are different quorums in Flexible Paxos
    future    the voters after a replica move, a resync or a replacement have a quorum too, because these proceed
              without an operator

Whatever is unknown counts against stopping. So does a membership change that some group has not finished.

Eventually consistent objects need no quorum, so a node must also stay while no other replica has its writes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from quorate.cli.common.cluster_status.diagnosis import lag_symptom, membership_change_warnings
from quorate.cli.common.cluster_status.formatting import format_groups, format_nodes
from quorate.cli.common.cluster_status.view import group_quorum, is_connected, shard_of
from quorate.cli.doctor.survey import Survey
from quorate.consensus.api.quorums import Majority
from quorate.net.wire.admin import GroupStatus, HealthCheck, NodeStatus
from quorate.node.config.protocols import CLUSTER_GROUP


def reasons_not_to_stop(survey: Survey, node: int) -> list[str]:
    """Return why it is not safe to stop `node` now. The result is empty only if it is safe."""
    view = survey.view
    if not view.statuses():
        return [survey.error]
    newest = view.newest_status()
    if newest.state != "member" or not newest.membership.version:
        return ["no node that responds knows the membership: wait until the cluster has formed"]
    members = [member.node for member in newest.members]
    if node not in members:
        return [f"there is no node {node}: the cluster has {format_nodes(members)}"]
    reasons = [*membership_change_warnings(view), *_only_copy_reasons(survey, node)]
    if view.shard_leaders() and survey.shards is None:
        cause = survey.error or "the cluster group has no confirmed leader"
        reasons.append(f"it is unknown whether replicas are moving: {cause}")
    # A group must be checked even if none of its replicas has responded.
    shards = survey.shards.shards if survey.shards is not None else ()
    expected = [CLUSTER_GROUP, *newest.directory.groups, *(shard.group for shard in shards)]
    names = view.group_names | {group: view.group_names.get(group, f"group {group}") for group in expected}
    affected: dict[str, list[str]] = {}
    for group, name in names.items():
        if problem := _group_problem(survey, group, node):
            affected.setdefault(problem, []).append(name)
    return reasons + [f"{format_groups(groups)}: {problem}" for problem, groups in affected.items()]


def _only_copy_reasons(survey: Survey, node: int) -> Iterator[str]:
    """Yield a reason if writes to eventually consistent objects would be unavailable without the node."""
    stats = next((status.eventual() for status in survey.view.statuses() if status.node == node), None)
    if stats is None:
        return
    if count := stats.unreplicated_slots + stats.handoff_slots:
        yield (
            f"node {node} may hold the only copy of writes to eventually consistent objects in {count:,} slots: "
            "wait until another replica has them"
        )


def _group_problem(survey: Survey, group_id: int, stopped: int) -> str | None:
    """Return why a group may be unavailable without the node `stopped`, or None if it keeps a quorum."""
    view = survey.view
    leadership = view.leadership(group_id)
    if leadership is None and view.may_have_leader(group_id):
        return "no ready leader with a confirmed quorum, because the leader or its quorum is not reachable from here"
    if leadership is None or not leadership.ready:
        return "no ready leader with a confirmed quorum; start or reconnect the missing voters, or try again"
    leader, led = leadership.leader, view.replicas(group_id)[leadership.leader]
    future = _future_voters(survey, led)
    candidates = sorted({leader, *led.voters, *led.old_voters, *future} - {stopped})
    faults = {node: fault for node in candidates if (fault := _replica_fault(survey, node, leader, led))}
    if leader in faults:
        return f"the leader, node {leader}, {faults[leader]}"
    faults |= _connection_faults(survey, [node for node in candidates if node not in faults], leader)
    healthy = [node for node in candidates if node not in faults]
    quorum = group_quorum(led)
    if not (quorum.phase_1.is_quorum(healthy) and quorum.phase_2.is_quorum(healthy)):
        voters, kind = sorted({*led.voters, *led.old_voters}), "voters"
    elif future != set(led.voters) and not (future and Majority(tuple(future)).is_quorum(healthy)):
        voters, kind = sorted(future), "future voters"
    else:
        return None
    details = "".join(f"; node {node} {faults[node]}" for node in voters if node in faults)
    remaining = [node for node in voters if node in healthy]
    return (
        f"{format_nodes(remaining) if remaining else 'no node'} would remain of the {kind} "
        f"{', '.join(map(str, voters))}, which is not a quorum{details}"
    )


def _future_voters(survey: Survey, led: GroupStatus) -> set[int]:
    """Return a group's voters once the changes that need no operator have finished."""
    members = [member for member in survey.view.newest_status().members if not member.leaving]
    successors = {member.replaces: member.node for member in members if member.replaces is not None}
    voters = {successors.get(member.node, member.node) for member in members if member.voter or member.resyncing}
    data_nodes = {member.node for member in members if member.data_node}
    if shard_of(led.name) is None:
        return voters - data_nodes
    voters |= data_nodes
    shards = survey.shards.shards if survey.shards is not None else ()
    replicas = next((shard.replicas for shard in shards if shard.group == led.group), (*led.voters, *led.learners))
    return voters & {successors.get(node, node) for node in replicas}


def _replica_fault(survey: Survey, node: int, leader: int, led: GroupStatus) -> str | None:
    """Return why a node's replica of a group cannot be counted on, as the end of a sentence, or None if it can."""
    view = survey.view
    status = next((status for status in view.statuses() if status.node == node), None)
    if status is None:
        return "is not responding"
    for condition in status.failing(HealthCheck.QUORUM):
        if condition.subject in ("", led.service, led.name):
            return condition.message.removeprefix(f"node {node} ")
    if fault := _node_fault(survey, status):
        return fault
    replicas = view.replicas(led.group)
    replica = replicas.get(node)
    if replica is None:
        return "has no replica yet"
    if (replica.leader, replica.term) != (leader, led.term):
        return "does not follow the leader"
    if any(node in other.divergent_voters for other in replicas.values()):
        return "has diverged from the other replicas"
    return lag_symptom(node, led)


def _node_fault(survey: Survey, status: NodeStatus) -> str | None:
    """Return a fault that the node's own conditions may not show."""
    report = survey.reports[status.node]
    if any(member.node == status.node and member.resyncing for member in survey.view.newest_status().members):
        return "is resyncing"
    if report.diagnostics is None:
        return f"did not report on its disk ({report.error})"
    return report.diagnostics.disk_error and f"cannot write to its disk ({report.diagnostics.disk_error})"


def _connection_faults(survey: Survey, nodes: Collection[int], leader: int) -> dict[int, str]:
    """Return a fault for both ends of each broken connection among `nodes`, but not for the leader.

    Connections between followers matter too, because they carry the next election.
    """
    return {
        node: f"has no connection to node {peer}" for node, peer in _broken_connections(survey, nodes) if node != leader
    }


def _broken_connections(survey: Survey, nodes: Collection[int]) -> Iterator[tuple[int, int]]:
    for status in survey.view.statuses():
        if status.node not in nodes:
            continue
        diagnostics = survey.reports[status.node].diagnostics
        live_peers = None if diagnostics is None else diagnostics.live_peers
        for peer in nodes:
            # A connection through a network that silently drops packets stays open for a while.
            is_silent = live_peers is not None and peer not in live_peers
            if peer != status.node and (is_silent or not is_connected(status, peer)):
                yield from ((status.node, peer), (peer, status.node))
