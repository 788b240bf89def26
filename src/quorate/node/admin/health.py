"""The liveness, readiness and health checks, as pure functions of a node's status document.

There are three checks because each failure calls for a different reaction:

    livez    Is the process working?        If not, a supervisor restarts it.
    readyz   Can it serve clients now?      If not, a load balancer routes around it.
    health   Is everything in order?        If not, an operator investigates.

A node without a quorum still counts as live, because restarting it would not help. A node of a sharded service
stays ready while a shard has no leader, because every other node would fail the same requests, and only those.
Eventually consistent objects need no leader at all, so their traffic has its own readiness check, `readyz_eventual`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from quorate.net.wire.admin import GroupStatus, NodeStatus

MAX_LAG_ENTRIES: Final = 10_000
"""A node with more committed but unapplied entries than this is not ready, because reads would have to wait."""
CLUSTER_SERVICE: Final = "cluster"
"""The name of the cluster group. Readiness ignores it, because only membership changes need its leader."""

CheckResult: TypeAlias = tuple[bool, dict[str, Any]]
"""Whether the check passed, and the JSON response body with the details."""


def livez(status: NodeStatus) -> CheckResult:
    """Check that the node has not failed. Getting any response also proves that the event loop is running."""
    failure = status.failure
    return failure is None, {"live": failure is None, "reasons": [] if failure is None else [failure]}


def readyz(status: NodeStatus) -> CheckResult:
    """Check that every service can serve both reads and writes."""
    reasons = _not_ready_reasons(status)
    return not reasons, {"ready": not reasons, "reasons": reasons}


def readyz_eventual(status: NodeStatus) -> CheckResult:
    """Check that the node can serve eventually consistent objects, which it also can without a quorum."""
    reasons = _node_reasons(status)
    routers = [router for router in status.routers if "eventual_objects" in router.frontend]
    if not routers:
        reasons.append("this node has loaded no eventually consistent classes")
    reasons += _schema_reasons(status)
    for router in routers:
        if not router.serving or not router.frontend["code_hash"]:
            reasons.append(f"{router.service}: {_closed_reason(router.frontend)}")
    return not reasons, {"ready": not reasons, "reasons": reasons}


def _node_reasons(status: NodeStatus) -> list[str]:
    """Return the reasons why the node is not ready that do not depend on a service."""
    reasons = []
    if status.failure is not None:
        reasons.append(f"the node has failed: {status.failure}")
    if status.exclusion is not None:
        reasons.append(status.exclusion)
    if status.state != "member":
        waiting = f": {status.waiting_for}" if status.waiting_for else ""
        reasons.append(f"the node is {status.state}{waiting}")
    if any(member.node == status.node and member.resyncing for member in status.members):
        reasons.append("the node lost its data and is resyncing from its peers")
    if status.disk_full:
        reasons.append("the disk is full: writes are rejected")
    if status.disk_hung:
        reasons.append("the disk is hung: an fsync does not return")
    return reasons


def _schema_reasons(status: NodeStatus) -> list[str]:
    """Return why the node does not run its object code. This is the signal that stops a rollout."""
    pending = "the object code awaits its check against the stored data, which needs a quorum"
    return [
        f"{router.service}: {reason}"
        for router in status.routers
        if (reason := pending if router.schemas.is_pending else router.describe_refusal())
    ]


def _not_ready_reasons(status: NodeStatus) -> list[str]:
    reasons = _node_reasons(status) + _schema_reasons(status)
    sharded = {router.service: router for router in status.routers if router.map_version}
    if [group.service for group in status.groups] == [CLUSTER_SERVICE] and not sharded:
        if any(member.node == status.node and member.data_node for member in status.members):
            reasons.append("this data node has just joined, or the cluster is not sharded: see `quorate shard reshard`")
        else:
            reasons.append("no service runs on this node: it has just joined, or none is enabled")
    # A load balancer must keep using the other services. `health` reports those that cannot be served.
    ignored = {CLUSTER_SERVICE, *status.service_problems}
    for service, router in sharded.items():
        if service not in ignored and not router.serving:
            reasons.append(f"{service}: {_closed_reason(router.frontend)}")
    for group in status.groups:
        if group.service in ignored:
            continue
        if group.service not in sharded:
            reasons += [f"{group.service}: {reason}" for reason in _unavailable_reasons(group)]
        if status.node in group.divergent_voters:
            reasons.append(f"{group.name}: this node's data differs from that of other voters")
    return reasons


def _unavailable_reasons(group: GroupStatus) -> Iterator[str]:
    if group.leader is None:
        yield "no leader is known"
    elif group.role == "leader" and not group.ready:
        yield "this node is the leader but is not ready yet"
    elif not group.serving:
        yield _closed_reason(group.frontend)
    if (lag := group.commit_index - group.applied_index) > MAX_LAG_ENTRIES:
        yield f"{lag} committed entries are not applied yet"


def _closed_reason(frontend: Mapping[str, int]) -> str:
    if frontend.get("code_hash") == 0:
        return "the object code is not loaded; if this persists, check the node's log"
    return "still applying the entries that were committed before startup"


def health(status: NodeStatus) -> CheckResult:
    """Check that the node is a member with a working disk, and every group has a leader and consistent data."""
    leaderless = [group.name for group in status.groups if group.leader is None]
    divergent = {group.name: group.divergent_voters for group in status.groups if group.divergent_voters}
    is_data_healthy = not leaderless and not divergent and not status.disk_full and not status.disk_hung
    problems = status.failing_services()
    healthy = is_data_healthy and not problems and status.state == "member" and status.failure is None
    return healthy, {
        "healthy": healthy,
        "state": status.state,
        "waiting_for": status.waiting_for,
        "leaderless": leaderless,
        "divergent_voters": divergent,
        "disk_full": status.disk_full,
        "disk_hung": status.disk_hung,
        "failure": status.failure,
        **({"service_problems": problems} if problems else {}),
    }
