"""Declares the conditions and metrics of the etcd service."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.net.wire.admin import Condition, NodeStatus, Severity
from quorate.services.monitoring import ConditionType, GaugeSpec, ServiceMonitoring

ALARM_RAISED: Final = ConditionType(
    "alarm_raised",
    Severity.CRITICAL,
    (),
    "A client has raised an etcd alarm, so etcd rejects requests.",
    "find out why the alarm was raised, and disarm it",
)
USERS_NOT_ENABLED: Final = ConditionType(
    "users_not_enabled",
    Severity.WARNING,
    (),
    "The cluster requires etcd users, but authentication is off, so etcd serves only operators.",
    'run `quorate auth enable`, or add "etcd.user" to optional_credentials on every member',
)
QUEUE_JOBS: Final = GaugeSpec("queue_jobs", "Jobs by state (waiting, delayed, in_flight, dead).", ("queue", "state"))
QUEUE_AGE: Final = GaugeSpec("queue_oldest_age_seconds", "Time since the oldest waiting job became ready.", ("queue",))
QUEUE_UNATTENDED: Final = GaugeSpec(
    "queue_unattended_seconds", "Time for which this node has seen jobs wait with no worker for their kind.", ("queue",)
)
QUEUE_SCAN_AGE: Final = GaugeSpec("queue_scan_age_seconds", "Time since the node measured the other queue metrics.")


def _find_conditions(status: NodeStatus) -> Iterator[Condition]:
    for group in status.groups:
        if group.frontend.get("raised_alarms"):
            cause = "a client raised an alarm (etcdctl alarm list, etcdctl alarm disarm)"
            yield ALARM_RAISED.report(f"{group.name} is rejecting requests: {cause}", group.name)
        if group.frontend.get("awaits_users"):
            yield USERS_NOT_ENABLED.report(
                f"{group.name} serves only operators until `quorate auth enable`", group.name
            )


ETCD_MONITORING: Final = ServiceMonitoring(
    gauges=(QUEUE_JOBS, QUEUE_AGE, QUEUE_UNATTENDED, QUEUE_SCAN_AGE),
    condition_types=(ALARM_RAISED, USERS_NOT_ENABLED),
    find_conditions=_find_conditions,
)
