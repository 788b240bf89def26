"""Evaluates how a membership change would affect the quorum, before the change is submitted.

The store rejects changes that are invalid regardless of circumstances. Whether a change is *dangerous* depends on which
nodes are currently reachable. A replicated state machine cannot decide that, because its replicas would disagree. The
node that receives the request therefore assesses it here, describes the consequences, and rejects a dangerous change
unless it is forced. The functions in this module have no side effects.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final, TypeAlias

import msgspec

from quorate.common.text import format_count, pluralize
from quorate.net.wire.admin import QuorumSummary
from quorate.services.membership.commands import NO_NODE, Add, Drain, Member, Promote, Remove, VersionReached
from quorate.services.membership.group_registry import format_ids
from quorate.services.membership.store import ClusterStore

MAX_LAG_ENTRIES: Final = 1_000
"""The maximum lag at which a node still counts as caught up. Under full load, some entries are always in flight."""


class Transfer(msgspec.Struct, frozen=True):
    """A leadership transfer to assess like a membership change. The leader executes it, not the cluster group."""

    target: int


Change: TypeAlias = Add | Promote | Remove | Transfer
"""An `Add` with `replaces` is assessed as the complete replacement, including the final swap."""


class ChangeAssessment(msgspec.Struct, frozen=True):
    """The predicted effect of a membership change on the quorum, including whether it is invalid or dangerous."""

    before: QuorumSummary
    after: QuorumSummary
    problem: str | None
    """The reason why the change is impossible, if it is."""
    danger: str | None
    """The risk of the change, if any. A dangerous change is made only if it is forced."""
    lines: list[str]
    """The complete assessment as human-readable lines."""

    def rejection_reason(self, forced: bool) -> str | None:
        """Return the reason why the change must not be made now, or None if it may proceed."""
        if self.problem is not None or forced:
            return self.problem
        return self.danger


def assess_change(
    state: ClusterStore,
    change: Change,
    reachable: Collection[int],
    lag: Mapping[int, int | None],
    missing_replicas: Mapping[str, Sequence[int]] | None = None,
) -> ChangeAssessment:
    """Assess a membership change or a leadership transfer, without modifying `state`.

    Args:
        state: The current membership.
        change: The proposed change.
        reachable: The nodes that are reachable, including this one.
        lag: Each node's lag in entries, in the group where it is furthest behind. None or a missing key means that the
            lag is unknown.
        missing_replicas: For each service, the members that do not know it and therefore hold no replica.
    """
    before = _summarize_quorum(state.voters, _learners(state), reachable)
    shard_voters = _shard_voters(state)
    if isinstance(change, Transfer):
        before = _limit_tolerance(before, [len(nodes) for nodes in shard_voters])
        problem = _missing_quorum_problem(before) or _transfer_problem(state, change.target, reachable, lag)
        lines = [
            f"node {change.target} would become the leader; the membership would not change",
            _format_summary("members", before),
        ]
        return _build_assessment(before, before, problem, None, lines)
    new_state = ClusterStore.deserialize(state.serialize(), state.cluster_format)
    problem = _missing_quorum_problem(before) or simulate_change(new_state, change)
    lines = _describe_change(state, new_state, change) if problem is None else []
    voters, learners, reachable_after = new_state.voters, _learners(new_state), set(reachable)
    if problem is None and isinstance(change, Add) and change.replaces != NO_NODE:
        # The replacement votes only after it has caught up, so it will be reachable by then.
        reachable_after.add(change.node)
        voters = sorted({change.node, *voters} - {change.replaces})
        learners.remove(change.node)
    after = _summarize_quorum(voters, learners, reachable_after)
    for service, nodes in (missing_replicas or {}).items():
        if problem is None and _needs_missing_replica(change, after, reachable_after, nodes):
            problem = f"this change could not complete, because {_describe_missing_replicas(service, nodes)}"
        elif problem is not None and state.pending_groups():
            problem = f"{problem}; {_describe_missing_replicas(service, nodes)}"
    danger = None
    if problem is None:
        danger = _quorum_danger(before, after, reachable_after)
        danger = danger or _replica_set_danger(state, new_state, change, reachable)
        if danger is None and isinstance(change, Promote):
            danger = _promotion_danger(change.node, reachable, lag)
    future_replicas = min(
        state.sharding.replica_count, len({*voters, *(new_state.data_nodes & new_state.members.keys())})
    )
    before = _limit_tolerance(before, [len(nodes) for nodes in shard_voters])
    after = _limit_tolerance(after, [future_replicas for _ in shard_voters])
    if problem is None:
        shard_spares = [_summarize_quorum(nodes, [], reachable).spare for nodes in shard_voters]
        lines += [
            _format_summary("before", before),
            _format_summary("after", after),
            *_notes(before, after, shard_spares),
        ]
    return _build_assessment(before, after, problem, danger, lines)


def simulate_change(state: ClusterStore, change: Add | Promote | Remove) -> str | None:
    """Apply a change to a copy of the membership, after any drain that it needs. Return the reason if it is invalid."""
    shards = state.shards_to_drain(change.node) if isinstance(change, Remove) else []
    if shards and (problem := state.execute(Drain(change.node)).problem):
        return problem
    for shard in shards:
        assert state.shard_map is not None
        group = state.shard_map.groups[shard]
        replica_set = state.directory.replica_sets()[group]
        # Which nodes take the replicas makes no difference to the membership.
        state.group_registry.change_replica_set(group, {*replica_set.nodes} - {change.node})
        state.execute(VersionReached(group, 0, state.directory.replica_sets()[group].version))
    return state.execute(change).problem


def _build_assessment(
    before: QuorumSummary, after: QuorumSummary, problem: str | None, danger: str | None, lines: list[str]
) -> ChangeAssessment:
    if problem is not None:
        lines = [f"refused: {problem}"]
    elif danger is not None:
        lines = [*lines, f"DANGER: {danger}"]
    return ChangeAssessment(before, after, problem, danger, lines)


def _summarize_quorum(voters: Sequence[int], learners: Sequence[int], reachable: Collection[int]) -> QuorumSummary:
    quorum = len(voters) // 2 + 1 if voters else 0
    unreachable = [node for node in voters if node not in reachable]
    fault_tolerance = len(voters) - quorum
    return QuorumSummary(
        list(voters), list(learners), quorum, fault_tolerance, unreachable, fault_tolerance - len(unreachable)
    )


def _shard_voters(state: ClusterStore) -> list[list[int]]:
    """Return the voters of each shard. An unsharded cluster has none."""
    groups = () if state.shard_map is None else state.shard_map.groups.values()
    return [[*state.group_configuration(group).voters] for group in groups]


def _limit_tolerance(summary: QuorumSummary, replica_counts: Sequence[int]) -> QuorumSummary:
    """Lower the fault tolerance to that of the weakest shard, given the number of replicas of each."""
    tolerated = min([summary.tolerated, *(max(count - 1, 0) // 2 for count in replica_counts)])
    return msgspec.structs.replace(summary, tolerated=tolerated)


def _is_limited_by_shards(summary: QuorumSummary) -> bool:
    return summary.tolerated < len(summary.voters) - summary.quorum


def _learners(state: ClusterStore) -> list[int]:
    return sorted(node for node, member in state.core_members.items() if not member.voter)


# --- problems and dangers --------------------------------------------------------------------


def _missing_quorum_problem(before: QuorumSummary) -> str | None:
    """Return an error message if the current voters have no quorum with which to commit a change."""
    if before.spare >= 0:
        return None
    return (
        f"{_format_nodes(before.unreachable)} cannot be reached, and nothing can be committed without {before.quorum} "
        f"of {len(before.voters)} voters: bring a voter back, or see `quorate recover` if they are permanently lost"
    )


def _needs_missing_replica(
    change: Change, after: QuorumSummary, reachable: Collection[int], missing: Sequence[int]
) -> bool:
    """Return whether a group would wait forever for the nodes in `missing` to catch up, or to complete its quorum."""
    if isinstance(change, Promote) and change.node in missing:
        return True
    return 0 <= after.spare < sum(node in reachable for node in after.voters if node in missing)


def _describe_missing_replicas(service: str, nodes: Sequence[int]) -> str:
    return (
        f"the service {service} is unknown to {_format_nodes(nodes)} and has no replica there: upgrade or remove "
        f"{_format_nodes(nodes)}, or disable {service}"
    )


def _transfer_problem(
    state: ClusterStore, target: int, reachable: Collection[int], lag: Mapping[int, int | None]
) -> str | None:
    member = state.member(target)
    if member is None:
        return f"there is no node {target}; the members are {format_ids(sorted(state.members))}"
    if not member.voter:
        return f"node {target} is a learner: only a voter can lead"
    if target not in reachable:
        return f"node {target} cannot be reached"
    lag_entries = lag.get(target)
    if lag_entries is None or lag_entries > MAX_LAG_ENTRIES:
        return f"node {target} has not caught up: {_format_lag(lag_entries)}"
    return None


def _quorum_danger(before: QuorumSummary, after: QuorumSummary, reachable: Collection[int]) -> str | None:
    """Return a warning if the change would lose the quorum, or leave no tolerance for another failure."""
    reachable_voters = [node for node in after.voters if node in reachable]
    if after.spare < 0:
        return (
            f"the quorum would be lost: of the voters {format_ids(after.voters)}, only "
            f"{format_ids(reachable_voters)} can be reached, and {after.quorum} are needed. Writes, session "
            f"keep-alives and membership changes would fail until {_format_nodes(after.unreachable)} came back, and "
            "this change itself could not complete"
        )
    if after.spare == 0 and before.spare > 0:
        return (
            f"no further failure would be tolerated: the voters would be {format_ids(after.voters)}, and all "
            f"reachable ones ({format_ids(reachable_voters)}) would be needed. If one of them stopped, writes and "
            f"membership changes would fail until it came back (the voters can now spare {before.spare})"
        )
    return None


def _replica_set_danger(
    state: ClusterStore, new_state: ClusterStore, change: Add | Promote | Remove, reachable: Collection[int]
) -> str | None:
    """Return a warning if a group with an explicit replica set must commit the change, but has no quorum."""
    pending, replaced = new_state.pending_groups(), change.replaces if isinstance(change, Add) else NO_NODE
    for group, replica_set in state.directory.replica_sets().items():
        if group not in pending and replaced not in replica_set.nodes:
            continue
        summary = _summarize_quorum([*state.group_configuration(group).voters], [], reachable)
        if summary.spare < 0:
            return (
                f"group {group} has no quorum without {_format_nodes(summary.unreachable)}: this change could not "
                "complete, and would block other changes until the group has a quorum again or is dropped"
            )
    return None


def _promotion_danger(node: int, reachable: Collection[int], lag: Mapping[int, int | None]) -> str | None:
    """Return a warning if a promotion would wait for an unreachable or lagging node, and so block all other changes."""
    lag_entries = lag.get(node)
    consequence = "no other membership change could be made until then, or until the node is removed"
    if node not in reachable:
        return f"node {node} cannot be reached: its promotion would wait until it has caught up, and {consequence}"
    if lag_entries is None or lag_entries > MAX_LAG_ENTRIES:
        return (
            f"node {node} has not caught up ({_format_lag(lag_entries)}): its promotion would wait until it has, and "
            f"{consequence}"
        )
    return None


# --- human-readable descriptions -------------------------------------------------------------


def _describe_change(state: ClusterStore, new_state: ClusterStore, change: Add | Promote | Remove) -> list[str]:
    node = change.node
    if isinstance(change, Add):
        if change.replaces != NO_NODE:
            return [
                f"node {node} at {change.address} would join as a learner and receive all data",
                f"once it has caught up, it would become a voter and node {change.replaces} would leave, in a single "
                "change",
            ]
        return [f"node {node} at {change.address} would join as a learner, and would not vote until it is promoted"]
    if isinstance(change, Promote):
        return [f"node {node} would become a voter as soon as it has caught up in every group"]
    lines = [
        f"node {node} would be removed permanently: to rejoin, it must be added again with an empty data directory"
    ]
    if shards := state.shards_to_drain(node):
        lines.append(f"its {format_count(len(shards), 'replica')} of shards would first move to other nodes")
    member: Member = state.members[node]
    if member.is_data_node:
        lines[0] = f"node {node} would be removed: it is a data node, so the quorum would not change"
    elif not member.voter:
        lines[0] = f"node {node} would be removed: it is a learner, so the quorum would not change"
    elif state.is_promotion_pending(node):
        lines[0] = f"node {node} would be removed, which cancels its promotion in progress"
    lines += [
        f"node {reinstated}, which it was going to replace, would remain a voter"
        for reinstated in new_state.voters
        if reinstated in state.leaving
    ]
    return lines


def _notes(before: QuorumSummary, after: QuorumSummary, shard_spares: Sequence[int]) -> list[str]:
    notes = []
    if _is_limited_by_shards(after):
        replica_count = 2 * (len(after.voters) - after.quorum) + 1
        notes.append(
            "note: the number of replicas of each shard limits the fault tolerance; raise it with "
            f"`quorate shard reshard --replicas {replica_count}`"
        )
    elif len(after.voters) > len(before.voters) and after.tolerated == before.tolerated:
        notes.append(
            f"note: {len(after.voters)} voters tolerate no more failures than {len(before.voters)}; add one more"
        )
    if after.unreachable and after.spare >= 0:
        margin = _format_margin(max(min([after.spare, *shard_spares]), 0))
        notes.append(f"note: {_format_nodes(after.unreachable)} cannot be reached now; {margin}")
    return notes


def _format_summary(name: str, summary: QuorumSummary) -> str:
    parts = [f"voters {format_ids(summary.voters)}"]
    if summary.learners:
        parts.append(f"learners {format_ids(summary.learners)}")
    parts += [
        f"quorum {summary.quorum} of {len(summary.voters)}",
        f"tolerates {format_count(summary.tolerated, 'failure')}",
    ]
    if summary.unreachable:
        parts.append(f"not reachable: {format_ids(summary.unreachable)}")
    return f"{name}: {'; '.join(parts)}"


def _format_margin(margin: int) -> str:
    return f"{margin} more may fail" if margin else "no more may fail"


def _format_lag(lag_entries: int | None) -> str:
    return (
        "its lag is unknown" if lag_entries is None else f"it is {format_count(lag_entries, 'entry', 'entries')} behind"
    )


def _format_nodes(nodes: Sequence[int]) -> str:
    return f"{pluralize(len(nodes), 'node')} {format_ids(nodes)}"
