"""Declares the conditions and metrics of the objects service."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.common.text import format_count
from quorate.net.wire.admin import Condition, HealthCheck, NodeStatus, SchemaStatus, Severity
from quorate.objects.protocol.task_info import FAILING_ATTEMPTS, OVERDUE_AFTER_S
from quorate.services.monitoring import ConditionType, MetricSpec, ServiceMonitoring

# Failed readiness is the signal that stops a rollout.
_NEED_CODE: Final = (HealthCheck.READY, HealthCheck.READY_EVENTUAL, HealthCheck.QUORUM)

CODE_REFUSED: Final = ConditionType(
    "code_refused",
    Severity.CRITICAL,
    (*_NEED_CODE, HealthCheck.HEALTH, HealthCheck.SERVICE),
    "The node's object code cannot read the stored data.",
    "change the code as the reason says, or restart the node with its previous code",
)
CODE_PENDING: Final = ConditionType(
    "code_pending",
    Severity.WARNING,
    _NEED_CODE,
    "New object code has not been checked against the stored data yet.",
    "start the other nodes",
)
CODE_NOT_LOADED: Final = ConditionType(
    "code_not_loaded",
    Severity.WARNING,
    _NEED_CODE,
    "No worker process has loaded the object code. A node whose listener is already open stays ready.",
    "if this persists, check the node's log",
)
WORKERS_FAILING: Final = ConditionType(
    "workers_failing",
    Severity.CRITICAL,
    (HealthCheck.HEALTH, HealthCheck.SERVICE),
    "The worker processes cannot start or load the object code.",
    "fix the error in the node's log, then restart it if needed",
)
MIGRATION_FAILED: Final = ConditionType(
    "migration_failed",
    Severity.WARNING,
    (),
    "The node could not migrate a stored object, so the requests for that object fail.",
    "list the objects with `quorate schema check FILE --migrate`, then fix `__upgrade__` or use `quorate object edit`",
)
CODE_SUPERSEDED: Final = ConditionType(
    "code_superseded",
    Severity.WARNING,
    (),
    "The node has started with a release that is outdated or was rolled back, so other nodes run its requests.",
    "restart the node with the current code; to return to its release, run `quorate schema rollback NUMBER`",
)
ROLLBACK_INCOMPLETE: Final = ConditionType(
    "rollback_incomplete",
    Severity.WARNING,
    (),
    "No member runs the last registered schema, so requests that need it fail.",
    "deploy the code of the rollback, and make sure that every shard has a leader; to cancel the rollback, run "
    "`quorate schema rollback NUMBER` with the schema that the nodes run",
)
NEWER_DATA: Final = ConditionType(
    "newer_data",
    Severity.CRITICAL,
    (),
    "Some objects or tasks need code that was rolled back. Only the requests for them fail.",
    "deploy the newer code again, or cancel those tasks and delete those objects, which "
    "`quorate schema check FILE --migrate` names",
)
ACCESS_UNCONFIRMED: Final = ConditionType(
    "access_unconfirmed",
    Severity.WARNING,
    (),
    "After a rollback or the removal of a member, access rules are in force that the running code does not declare.",
    "if clients may have this access, run `quorate schema confirm-access`",
)
TASKS_FAILING: Final = ConditionType(
    "tasks_failing",
    Severity.WARNING,
    (),
    f"Pending tasks have failed at least {FAILING_ATTEMPTS} times. The leaders of their shards report them.",
    "find their objects and errors with `quorate task list --state failing`",
)
TASKS_OVERDUE: Final = ConditionType(
    "tasks_overdue",
    Severity.WARNING,
    (),
    f"Tasks have not started {OVERDUE_AFTER_S} seconds after they were due. The leaders of their shards report them.",
    "run `quorate task list --state overdue`, then check the activity's `concurrency` and the other warnings",
)


def _find_task_conditions(status: NodeStatus, service: str) -> Iterator[Condition]:
    led = [group for group in status.groups if group.service == service and group.leader == status.node]
    if count := sum(int(group.store.get("failing_tasks", 0)) for group in led):
        subject = format_count(count, "task keeps", "tasks keep")
        yield TASKS_FAILING.report(f"{subject} failing on node {status.node}", service)
    if count := sum(int(group.frontend.get("overdue_tasks", 0)) for group in led):
        subject = format_count(count, "task is", "tasks are")
        yield TASKS_OVERDUE.report(f"{subject} overdue on node {status.node}", service)


def _find_release_conditions(node: int, service: str, schemas: SchemaStatus) -> Iterator[Condition]:
    if schemas.superseded is not None:
        message = f"node {node} hands on all requests: its code has schema {schemas.superseded}, which is superseded"
        yield CODE_SUPERSEDED.report(message, service)
    if schemas.is_code_awaited or schemas.is_rollback_due:
        message = f"a rollback is incomplete: no member runs schema {len(schemas.registered)}"
        yield ROLLBACK_INCOMPLETE.report(message, service)
    if schemas.stranded:
        message = f"stored data needs newer code that no member runs: {', '.join(schemas.stranded)}"
        yield NEWER_DATA.report(message, service)
    if schemas.held_rules:
        rules = ", ".join(f"{name} ({operation})" for name, operation in schemas.held_rules)
        yield ACCESS_UNCONFIRMED.report(f"the access rules of another release still apply: {rules}", service)


def _find_conditions(status: NodeStatus) -> Iterator[Condition]:
    for router in status.routers:
        service, stats = router.service, router.frontend
        yield from _find_release_conditions(status.node, service, router.schemas)
        yield from _find_task_conditions(status, service)
        prefix = f"node {status.node} cannot serve {service}"
        if (refusal := router.schemas.refusal) is not None:
            cause = f"its code is refused as incompatible with the stored data:\n{refusal}"
            yield CODE_REFUSED.report(f"{prefix}: {cause}", service)
            continue
        if names := router.schemas.unreadable:
            others = " and others" if stats.get("failed_migrations", 0) > len(names) else ""
            yield MIGRATION_FAILED.report(f"node {status.node} cannot migrate {', '.join(names)}{others}", service)
        if stats.get("workers_failing"):
            cause = "its worker processes cannot start or load the object code"
            yield WORKERS_FAILING.report(f"{prefix}: {cause}", service)
        if router.schemas.is_pending:
            cause = "the object code awaits its check against the stored data, which needs a quorum"
            yield CODE_PENDING.report(f"{prefix} yet: {cause}", service)
        elif stats.get("code_hash") == 0:
            message = f"{prefix} yet: the object code is not loaded"
            yield CODE_NOT_LOADED.report(message, service, stays_ready=router.serving)


_METRICS: Final = (
    MetricSpec("dead_letters", "dead_letters", "Tasks that failed permanently and were not retried or cancelled."),
    MetricSpec("failing_tasks", "failing_tasks", f"Pending tasks that have failed at least {FAILING_ATTEMPTS} times."),
    MetricSpec(
        "overdue_tasks", "overdue_tasks", f"Tasks that have not started {OVERDUE_AFTER_S} s after they were due."
    ),
    MetricSpec(
        "oldest_prepared_deadline_s",
        "prepared_deadline_timestamp_seconds",
        "Earliest deadline of the shard's prepared transactions in Unix time, or 0 if there are none.",
    ),
    MetricSpec(
        "failed_tasks", "failed_tasks", "Tasks that failed permanently while this node was the leader.", is_counter=True
    ),
    MetricSpec(
        "failed_migrations",
        "failed_migrations",
        "Objects that this node could not migrate, and that are not repaired yet. It counts up to 100.",
    ),
    MetricSpec("slots", "shard_slots", "Slots that the shard owns.", is_per_shard=True),
    MetricSpec("objects", "shard_objects", "Objects in the shard.", is_per_shard=True),
    MetricSpec("size_bytes", "shard_size_bytes", "Size of the shard's data.", is_per_shard=True),
    MetricSpec(
        "prepared",
        "shard_prepared_transactions",
        "Cross-shard transactions that hold locks in the shard.",
        is_per_shard=True,
    ),
    MetricSpec(
        "calls", "shard_calls", "Calls that this node executed for the shard.", is_per_shard=True, is_counter=True
    ),
    MetricSpec(
        "cross_shard_transactions",
        "shard_cross_shard_transactions",
        "Cross-shard transactions that this node committed as their coordinator.",
        is_per_shard=True,
        is_counter=True,
    ),
    MetricSpec(
        "recovered_transactions",
        "shard_recovered_transactions",
        "Prepared transactions whose outcome this node had to request from their primary shard.",
        is_per_shard=True,
        is_counter=True,
    ),
    MetricSpec(
        "moved_slots",
        "shard_moved_slots",
        "Slots that this node moved out of the shard.",
        is_per_shard=True,
        is_counter=True,
    ),
    MetricSpec("eventual_objects", "eventual_objects", "Eventually consistent objects on this node."),
    MetricSpec("eventual_bytes", "eventual_size_bytes", "Size of the eventually consistent objects on this node."),
    MetricSpec(
        "eventual_lag_ms",
        "eventual_replication_lag_seconds",
        "Age of this node's oldest eventually consistent write that some replica has not confirmed, or 0.",
    ),
    MetricSpec(
        "eventual_divergent_slots",
        "eventual_divergent_slots",
        "Slots in which this node and another replica are known or presumed to differ, beyond replication delay.",
    ),
    MetricSpec(
        "eventual_catch_up_slots",
        "eventual_catch_up_slots",
        "Slots for which this node does not count toward quorums yet, because their replicas have changed.",
    ),
    MetricSpec(
        "eventual_handoff_slots",
        "eventual_handoff_slots",
        "Slots that this node no longer replicates, and keeps until their current replicas have its data.",
    ),
    MetricSpec(
        "eventual_writes",
        "eventual_writes",
        "Writes to eventually consistent objects that this node executed.",
        is_counter=True,
    ),
    MetricSpec(
        "eventual_repaired_objects",
        "eventual_repaired_objects",
        "Objects that anti-entropy repaired on this node.",
        is_counter=True,
    ),
    MetricSpec(
        "eventual_read_repairs",
        "eventual_read_repairs",
        "Repairs of stale replicas that this node's requests made.",
        is_counter=True,
    ),
    MetricSpec(
        "eventual_sync_bytes",
        "eventual_anti_entropy_sent_bytes",
        "Bytes that this node sent for anti-entropy.",
        is_counter=True,
    ),
)

OBJECTS_MONITORING: Final = ServiceMonitoring(
    _METRICS,
    (
        CODE_REFUSED,
        CODE_PENDING,
        CODE_NOT_LOADED,
        CODE_SUPERSEDED,
        ROLLBACK_INCOMPLETE,
        NEWER_DATA,
        ACCESS_UNCONFIRMED,
        WORKERS_FAILING,
        MIGRATION_FAILED,
        TASKS_FAILING,
        TASKS_OVERDUE,
    ),
    _find_conditions,
)
