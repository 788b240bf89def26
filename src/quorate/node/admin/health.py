"""The liveness, readiness and health checks, as pure functions of a node's conditions.

There are three checks because each failure calls for a different reaction:

    livez    Is the process working?        If not, a supervisor restarts it.
    readyz   Can it serve clients now?      If not, a load balancer routes around it.
    health   Is everything in order?        If not, an operator investigates.

A node without a quorum still counts as live, because restarting it would not help.
Eventually consistent objects need no leader at all, so their traffic has its own readiness check, `readyz_eventual`.
`node.monitoring.conditions` decides which problem fails which check.
"""

from __future__ import annotations

from typing import Any, TypeAlias

import msgspec

from quorate.net.wire.admin import HealthCheck, NodeStatus

CheckResult: TypeAlias = tuple[bool, dict[str, Any]]
"""Whether the check passed, and the JSON response body with the details."""


def livez(status: NodeStatus) -> CheckResult:
    """Check that the node has not failed. Getting any response also proves that the event loop is running."""
    reasons = [condition.message for condition in status.failing(HealthCheck.LIVE)]
    return not reasons, {"live": not reasons, "reasons": reasons}


def readyz(status: NodeStatus) -> CheckResult:
    """Check that the node has caught up, and that every service can serve both reads and writes."""
    reasons = [condition.message for condition in status.failing(HealthCheck.READY)]
    return not reasons, {"ready": not reasons, "reasons": reasons}


def readyz_eventual(status: NodeStatus) -> CheckResult:
    """Check that the node can serve eventually consistent objects, which it also can without a quorum."""
    subjects = {"", *(router.service for router in status.routers)}
    reasons = [each.message for each in status.failing(HealthCheck.READY_EVENTUAL) if each.subject in subjects]
    if status.eventual() is None:
        reasons.append("this node has loaded no eventually consistent classes")
    return not reasons, {"ready": not reasons, "reasons": reasons}


def health(status: NodeStatus) -> CheckResult:
    """Check that the node is a member with a working disk, and every group has a leader and consistent data."""
    is_healthy = not status.failing(HealthCheck.HEALTH)
    problems = {condition.subject: condition.message for condition in status.failing(HealthCheck.SERVICE)}
    return is_healthy, {
        "healthy": is_healthy,
        "conditions": msgspec.to_builtins(status.conditions),
        "state": status.state,
        "waiting_for": status.waiting_for,
        "leaderless": [group.name for group in status.groups if group.leader is None],
        "divergent_voters": {group.name: group.divergent_voters for group in status.groups if group.divergent_voters},
        "disk_full": status.disk_full,
        "disk_hung": status.disk_hung,
        "failure": status.failure,
        **({"service_problems": problems} if problems else {}),
    }
