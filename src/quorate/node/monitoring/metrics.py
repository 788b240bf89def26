"""Collects a node's metrics and exports them in the Prometheus format (`GET /metrics`).

`NodeMetrics` holds the counters that are not part of the status document, and is cheap to update. On each scrape,
`PrometheusExporter` converts these counters and the status into metric families in a private registry.
prometheus-client is imported only when an exporter is created, because the import takes as long as an entire
`quorate status` command.

Names and units follow the Prometheus conventions. docs/reference/metrics.md is generated from these definitions.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from quorate.common.runtime.histogram import Histogram
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.net.server.request_metrics import RequestMetrics
from quorate.net.wire.admin import (
    BackupStatus,
    GroupStatus,
    HealthCheck,
    NodeStatus,
    QuotaStatus,
    RouterStatus,
)
from quorate.node.monitoring.conditions import DISK_FULL, DISK_HUNG, DISK_LOW
from quorate.services.monitoring import GaugeSamples, MetricSpec
from quorate.services.registry import SERVICES

if TYPE_CHECKING:
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
    from prometheus_client.registry import Collector

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

SYNC_BOUNDS_S: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)
STALL_BOUNDS_S: Final = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4)
TRANSFER_REASONS: Final = ("fsync", "full", "loop", "code", "gc", "removal", "request", "stop", "balance", "link")
"""The first two are the values of `StallCause`. "code" means that a service could not perform its duties as leader."""
PEER_FAILURE_KINDS: Final = ("link", "snapshot")


class NodeMetrics:
    """In-memory counters and histograms since the node started, which the node's components update."""

    def __init__(self, services: Sequence[str]) -> None:
        """Initialize all counters to 0. `services` names every group, including the cluster group."""
        self.wal_fsync = Histogram(SYNC_BOUNDS_S)
        """The duration of every WAL fsync."""
        self.loop_stall = Histogram(STALL_BOUNDS_S)
        """The duration of every event loop stall of at least `STALL_THRESHOLD_MS`."""
        self.slow_syncs = 0
        self.snapshots_sent = 0
        self.member_resyncs = 0
        """The number of member resyncs that this node submitted and the cluster group accepted."""
        self.elections = {(service, outcome): 0 for service in services for outcome in ("won", "lost")}
        self.leader_changes = dict.fromkeys(services, 0)
        self.leader_transfers = dict.fromkeys(TRANSFER_REASONS, 0)
        self.peer_failures = dict.fromkeys(PEER_FAILURE_KINDS, 0)
        """Counts failed peer connections and failed snapshot transfers."""
        self.requests: defaultdict[str, RequestMetrics] = defaultdict(RequestMetrics)
        """The latency and errors of client requests, by service."""
        self.peer_round_trips: dict[NodeId, Histogram] = {}
        """The round-trip times to each current peer. The peer transport maintains this."""
        self._last_leader: dict[str, NodeId] = {}
        self._candidate_terms: dict[str, int] = {}
        """The term in which this node is campaigning, by service. A pre-vote starts no term and does not count."""

    def on_leadership_changed(self, service: str, before: Leadership, after: Leadership) -> None:
        """Update the election and leader change counters. For a shard, `service` is its `ReplicatedGroup.name`."""
        if service not in self.leader_changes:
            self.leader_changes[service] = self.elections[service, "won"] = self.elections[service, "lost"] = 0
        if after.leader is not None and after.leader != self._last_leader.get(service):
            self._last_leader[service] = after.leader
            self.leader_changes[service] += 1
        candidate_term = self._candidate_terms.pop(service, None)
        if after.role is Role.LEADER:
            if before.role is not Role.LEADER or before.term != after.term:
                self.elections[service, "won"] += 1
            return
        if candidate_term is not None and (after.role is not Role.CANDIDATE or after.term != candidate_term):
            self.elections[service, "lost"] += 1
            candidate_term = None
        if after.role is Role.CANDIDATE and after.term > before.term:
            candidate_term = after.term
        if candidate_term is not None:
            self._candidate_terms[service] = candidate_term

    def record_transfer(self, reason: str) -> None:
        """Count a completed leadership transfer. `reason` is one of `TRANSFER_REASONS`."""
        self.leader_transfers[reason] += 1


_GROUP_LABELS: Final = ("service", "shard")
"""These come last, so that a series without a value for `shard` omits that label."""
# Maps a status field to the name and help text of its gauge. Booleans become 0 or 1.
_NODE_GAUGES: Final = MappingProxyType(
    {
        "uptime_s": ("uptime_seconds", "Time since the node started."),
        "wal_bytes": ("wal_size_bytes", "Total size of the WAL segment files."),
        "wal_segments": ("wal_segments", "Number of WAL segment files."),
        "wal_fsync_in_thread": (
            "wal_fsync_in_thread",
            "1 while WAL fsyncs run in a thread because they are slow on average.",
        ),
    }
)
_GROUP_GAUGES: Final = MappingProxyType(
    {
        "term": ("term", "Current Raft term, ZAB epoch or Paxos ballot (round * 1000000000 + node)."),
        "ready": ("leader_ready", "1 if this node is the leader and accepts writes."),
        "last_index": ("last_index", "Index of the last entry in this node's log, committed or not."),
        "commit_index": ("commit_index", "Highest log index that this node knows to be committed."),
        "applied_index": ("applied_index", "Highest log index that this node has applied."),
        "snapshot_index": ("snapshot_index", "Log index of this node's latest snapshot."),
        "snapshot_bytes": ("snapshot_size_bytes", "Size of this node's latest snapshot."),
        "queued_write_cost": ("write_cost_queued", "Cost of the writes that wait for admission, in byte equivalents."),
        "in_flight_write_cost": ("write_cost_in_flight", "Cost of the writes that were admitted and not yet applied."),
        "membership_version": (
            "group_membership_version",
            "Membership version that the group has adopted, or -1 during a reconfiguration.",
        ),
    }
)
_QUOTA_GAUGES: Final = MappingProxyType(
    {
        "used_bytes": ("quota_used_bytes", "Size of the service's data on this node, as counted against its quota."),
        "limit_bytes": (
            "quota_limit_bytes",
            "Usage at which the service rejects writes that add data: the smallest quota among the replicas.",
        ),
    }
)
_BACKUP_GAUGES: Final = MappingProxyType(
    {
        "last_success_s": (
            "backup_last_success_timestamp_seconds",
            "Unix time of the newest scheduled backup that this node has seen in the destination, or 0.",
        ),
        "interval_s": ("backup_interval_seconds", "The value of backup.interval_s."),
        "is_failing": ("backup_failing", "1 if this node's last attempt to list, save or delete backups failed."),
    }
)
SERVICE_METRICS: Final = (
    MetricSpec("connections", "connections", "Client connections to this node."),
    MetricSpec("in_flight", "requests_in_flight", "Client requests on this node that are waiting for a response."),
    MetricSpec("sessions", "sessions", "Client sessions in the whole cluster."),
    MetricSpec("watches", "watches", "Watches registered by this node's clients."),
    MetricSpec("requests", "requests", "Client requests received by this node.", is_counter=True),
    MetricSpec("events", "watch_events", "Watch events sent to this node's clients.", is_counter=True),
    *(metric for spec in SERVICES.values() for metric in spec.monitoring.metrics),
)
"""The statistics that several services share, and those that each one declares."""
SERVICE_GAUGES: Final = tuple(gauge for spec in SERVICES.values() for gauge in spec.monitoring.gauges)
_CONDITION_GAUGES: Final = MappingProxyType(
    {
        DISK_LOW.code: "1 while the disk is nearly full, and writes are still accepted.",
        DISK_FULL.code: "1 while only the reserve is left on the disk, and writes that add data are rejected.",
        DISK_HUNG.code: "1 while an fsync does not return, and the node is disconnected from its peers.",
    }
)
"""The conditions that also have a gauge of their own, which is 0 in their absence."""


class PrometheusExporter:
    """Renders a node's counters and status document in the Prometheus text format."""

    def __init__(
        self,
        status: Callable[[], NodeStatus],
        metrics: NodeMetrics,
        scheduler: Scheduler,
        memory: MemoryBudget,
        include_process_metrics: bool,
        gauges: Callable[[], GaugeSamples] = dict,
    ) -> None:
        """Create an exporter.

        `include_process_metrics` adds metrics from /proc, which a simulated node does not have.
        """
        from prometheus_client import CollectorRegistry, ProcessCollector

        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(_create_collector(status, metrics, scheduler, memory, gauges))
        if include_process_metrics:
            ProcessCollector(registry=self._registry)

    def render(self) -> bytes:
        """Return the current metrics in the format given by `CONTENT_TYPE`."""
        from prometheus_client.exposition import generate_latest

        return generate_latest(self._registry)


def _create_collector(
    status: Callable[[], NodeStatus],
    metrics: NodeMetrics,
    scheduler: Scheduler,
    memory: MemoryBudget,
    gauges: Callable[[], GaugeSamples],
) -> Collector:
    from prometheus_client.registry import Collector

    class NodeCollector(Collector):
        """A Prometheus collector that builds all of the node's metric families on each scrape."""

        def collect(self) -> Iterator[Metric]:
            document = status()
            yield from _node_metrics(document)
            yield from _condition_metrics(document)
            yield from _backup_metrics(document.backup)
            yield from _quota_metrics(document.quotas)
            # The series are labeled by service and shard, so of groups with the same name only the oldest is exported.
            oldest: dict[str, GroupStatus] = {}
            for group in document.groups:
                oldest.setdefault(group.name, group)
            yield from _group_metrics([*oldest.values()])
            yield from _service_metrics([*oldest.values()], document.routers)
            yield from _service_gauges(gauges())
            yield from _slot_map_metrics([router for router in document.routers if router.map_version])
            yield from _counter_metrics(metrics)
            yield from _latency_metrics(metrics)
            yield from _flow_control_metrics(scheduler, memory)

    return NodeCollector()


def _tls_metrics(status: NodeStatus) -> Iterator[Metric]:
    from prometheus_client.metrics_core import GaugeMetricFamily

    expiry = GaugeMetricFamily(
        "quorate_certificate_expiry_timestamp_seconds",
        "Expiry of the listener's certificate, in Unix time.",
        labels=["listener"],
    )
    ca_expiry = GaugeMetricFamily(
        "quorate_ca_expiry_timestamp_seconds",
        "Expiry of a CA, in Unix time. The kind `issuer` is the first to expire of the intermediate and root CAs of "
        "the listener's certificate. `first_trusted` and `last_trusted` are the first and last of its trusted CAs.",
        labels=["listener", "kind"],
    )
    next_update = GaugeMetricFamily(
        "quorate_crl_next_update_timestamp_seconds",
        "When the listener's revocation list becomes outdated, in Unix time.",
        labels=["listener"],
    )
    failed = GaugeMetricFamily(
        "quorate_tls_reload_failed",
        "1 while the listener refuses the current content of its certificate, key, CA file or revocation list.",
        labels=["listener"],
    )
    for listener, expiry_s in status.certificate_expiry_s.items():
        expiry.add_metric([listener], expiry_s)
        if issuers_s := status.issuer_expiries_s.get(listener):
            ca_expiry.add_metric([listener, "issuer"], min(issuers_s))
        if trusted_s := status.ca_expiries_s.get(listener):
            ca_expiry.add_metric([listener, "first_trusted"], min(trusted_s))
            ca_expiry.add_metric([listener, "last_trusted"], max(trusted_s))
        crl = status.crls.get(listener)
        if crl is not None and crl.next_update_s is not None:
            next_update.add_metric([listener], crl.next_update_s)
        failed.add_metric([listener], listener in status.tls_errors or (crl is not None and bool(crl.error)))
    yield from (expiry, ca_expiry, next_update, failed)


def _node_metrics(status: NodeStatus) -> Iterator[Metric]:
    from prometheus_client.metrics_core import GaugeMetricFamily, InfoMetricFamily

    info = {"version": status.version, "protocol": status.protocol}
    yield InfoMetricFamily("quorate_build", "Version of Quorate, and the consensus protocols that it runs.", info)
    cluster = GaugeMetricFamily(
        "quorate_cluster_info",
        "ID of the node's cluster, and whether a recovery or restore on this node created it.",
        labels=["id", "recovered"],
    )
    if status.cluster_id:
        cluster.add_metric([status.cluster_id, str(status.recovered).lower()], 1)
    yield cluster
    for key, (name, help_text) in _NODE_GAUGES.items():
        yield GaugeMetricFamily(f"quorate_{name}", help_text, float(getattr(status, key)))
    longest_s = status.event_loop_max_stall_ms / 1000
    yield GaugeMetricFamily("quorate_event_loop_max_stall_seconds", "Longest event loop stall.", longest_s)
    yield from _tls_metrics(status)
    states = GaugeMetricFamily(
        "quorate_state", "1 for the state that the node is in, 0 for the others.", None, ["state"]
    )
    for state in ("forming", "joining", "member"):
        states.add_metric([state], float(status.state == state))
    yield states

    roles = dict.fromkeys(("voter", "learner", "data", "resyncing", "leaving"), 0)
    for member in status.members:
        roles[member.role] += 1
    members = GaugeMetricFamily("quorate_members", "Number of cluster members by role.", None, ["role"])
    for role, count in roles.items():
        members.add_metric([role], float(count))
    yield members
    connected = sum(member.connected for member in status.members)
    yield GaugeMetricFamily("quorate_members_connected", "Members connected to this node, itself included.", connected)
    membership = status.membership
    yield GaugeMetricFamily("quorate_membership_version", "Number of committed membership changes.", membership.version)
    yield GaugeMetricFamily(
        "quorate_membership_pending_groups",
        "Groups that have not adopted the latest membership change yet.",
        len(membership.pending_groups),
    )


def _condition_metrics(status: NodeStatus) -> Iterator[Metric]:
    from prometheus_client.metrics_core import GaugeMetricFamily

    conditions = GaugeMetricFamily(
        "quorate_condition", "1 for each condition that the node reports now.", labels=["code", "severity", "subject"]
    )
    for labels in dict.fromkeys((each.code, each.severity.value, each.subject) for each in status.conditions):
        conditions.add_metric(labels, 1)
    yield conditions
    yield GaugeMetricFamily("quorate_ready", "1 if the node passes /readyz.", not status.failing(HealthCheck.READY))
    for code, help_text in _CONDITION_GAUGES.items():
        yield GaugeMetricFamily(f"quorate_{code}", help_text, status.has_condition(code))
    failing = GaugeMetricFamily(
        "quorate_service_failing",
        "1 if the node cannot serve the service, because its listener or its worker processes cannot start.",
        labels=["service"],
    )
    services = [condition.subject for condition in status.failing(HealthCheck.SERVICE)]
    for service in dict.fromkeys([*status.services(), *services]):
        failing.add_metric([service], service in services)
    yield failing


def _backup_metrics(backup: BackupStatus | None) -> Iterator[Metric]:
    """Yield families that have no samples unless backups are scheduled, so that their alerts stay silent."""
    counters = {"failures": ("backup_failures", "Failed attempts to list, save or delete scheduled backups.")}
    for key, family in _statistic_families(_BACKUP_GAUGES, counters, ()).items():
        if backup is not None:
            family.add_metric([], float(backup.problem is not None if key == "is_failing" else getattr(backup, key)))
        yield family


def _quota_metrics(quotas: Mapping[str, QuotaStatus]) -> Iterator[Metric]:
    for key, family in _statistic_families(_QUOTA_GAUGES, {}, ["service"]).items():
        for service, quota in quotas.items():
            family.add_metric([service], getattr(quota, key))
        yield family


def _flow_control_metrics(scheduler: Scheduler, memory: MemoryBudget) -> Iterator[Metric]:
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily

    labels = ["class"]
    jobs = GaugeMetricFamily("quorate_scheduler_jobs", "Unfinished jobs of the scheduler class.", labels=labels)
    busy = CounterMetricFamily("quorate_scheduler_busy_seconds", "Time spent on jobs of the class.", labels=labels)
    for priority, queue in zip(Priority, scheduler.queues, strict=True):
        jobs.add_metric([priority.name.lower()], queue.job_count)
        busy.add_metric([priority.name.lower()], queue.busy_s)
    labels = ["listener", "use"]
    used = GaugeMetricFamily("quorate_memory_used_bytes", "Memory held for the listener's clients.", labels=labels)
    limit = GaugeMetricFamily("quorate_memory_limit_bytes", "The use's share of limits.memory_bytes.", labels=labels)
    for listener, listener_budget in memory.children.items():
        for use, budget in listener_budget.children.items():
            used.add_metric([listener, use], budget.used_bytes)
            limit.add_metric([listener, use], budget.limit_bytes)
    yield from (jobs, busy, used, limit)


def _label_values(name: str) -> list[str]:
    """Return the values of `_GROUP_LABELS` for a group's name, such as `objects/3`. Only a shard has the second."""
    return name.split("/")


def _group_metrics(groups: Sequence[GroupStatus]) -> Iterator[Metric]:
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily

    def family(name: str, help_text: str, *labels: str) -> GaugeMetricFamily:
        return GaugeMetricFamily(f"quorate_{name}", help_text, labels=[*labels, *_GROUP_LABELS])

    has_leader = family("has_leader", "1 if this node knows a leader of the group.")
    is_leader = family("is_leader", "1 if this node is the leader of the group.")
    lag = family("apply_lag_entries", "Entries that the node knows to be committed and has not applied.")
    peer_lag = family(
        "peer_lag_entries",
        "Entries in the leader's log that the peer has not persisted. Reported only by the leader.",
        "peer",
    )
    group_members = family("group_members", "Number of group members by role.", "role")
    divergent = family("divergent_voters", "Voters whose data differs from the majority's. In a tie, all voters count.")
    corruption_checks = CounterMetricFamily(
        "quorate_corruption_checks",
        "Data ranges whose checksums this node has compared with other voters.",
        labels=_GROUP_LABELS,
    )
    history_losses = CounterMetricFamily(
        "quorate_history_losses",
        "Times that this node has seen a voter return with fewer entries than it had acknowledged.",
        labels=_GROUP_LABELS,
    )
    gauges = {key: family(name, help_text) for key, (name, help_text) in _GROUP_GAUGES.items()}
    for group in groups:
        labels = _label_values(group.name)
        has_leader.add_metric(labels, float(group.leader is not None))
        is_leader.add_metric(labels, float(group.role == "leader"))
        lag.add_metric(labels, max(0, group.commit_index - group.applied_index))
        if group.role == "leader":
            for peer, index in group.match_indexes.items():
                peer_lag.add_metric([str(peer), *labels], max(0, group.last_index - index))
        divergent.add_metric(labels, float(len(group.divergent_voters)))
        history_losses.add_metric(labels, group.history_losses)
        corruption_checks.add_metric(labels, group.corruption_checks)
        for role, nodes in (("voter", group.voters), ("learner", group.learners), ("old_voter", group.old_voters)):
            group_members.add_metric([role, *labels], len(nodes))
        for key, gauge in gauges.items():
            gauge.add_metric(labels, float(getattr(group, key)))
    yield from (has_leader, is_leader, lag, peer_lag, group_members, divergent, corruption_checks, history_losses)
    yield from gauges.values()


def _statistic_families(
    gauges: Mapping[str, tuple[str, str]], counters: Mapping[str, tuple[str, str]], labels: Sequence[str]
) -> dict[str, CounterMetricFamily | GaugeMetricFamily]:
    """Return an empty metric family for each statistic, by its key in the status."""
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily

    families: dict[str, CounterMetricFamily | GaugeMetricFamily] = {
        key: GaugeMetricFamily(f"quorate_{name}", help_text, labels=labels) for key, (name, help_text) in gauges.items()
    }
    for key, (name, help_text) in counters.items():
        families[key] = CounterMetricFamily(f"quorate_{name}", help_text, labels=labels)
    return families


def _service_metrics(groups: Sequence[GroupStatus], routers: Sequence[RouterStatus]) -> Iterator[Metric]:
    from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily

    # Each source has its label values, its part and a copy of its statistics, from which the declared ones are removed.
    sources = [(_label_values(group.name), "store", {**group.store}) for group in groups]
    sources += [(_label_values(group.name), "frontend", {**group.frontend}) for group in groups]
    # The only group of an unsharded service already includes its router's statistics.
    names = {group.name for group in groups}
    sources += [
        ([router.service], "frontend", {**router.frontend}) for router in routers if router.service not in names
    ]
    for metric in SERVICE_METRICS:
        family_type = CounterMetricFamily if metric.is_counter else GaugeMetricFamily
        family = family_type(f"quorate_{metric.name}", metric.help_text, labels=_GROUP_LABELS)
        for labels, _, statistics in sources:
            if metric.key in statistics and (len(labels) == len(_GROUP_LABELS) or not metric.is_per_shard):
                family.add_metric(labels, statistics.pop(metric.key) / (1000 if metric.key.endswith("_ms") else 1))
        yield family
    service_values = GaugeMetricFamily(
        "quorate_service_value",
        "Further statistics about the replicated data (store) and this node's clients (frontend).",
        labels=["part", "name", *_GROUP_LABELS],
    )
    for labels, part, statistics in sources:
        for key, value in statistics.items():
            service_values.add_metric([part, key, *labels], float(value))
    yield service_values


def _service_gauges(samples: GaugeSamples) -> Iterator[Metric]:
    from prometheus_client.metrics_core import GaugeMetricFamily

    families = {
        each: GaugeMetricFamily(f"quorate_{each.name}", each.help_text, labels=each.labels) for each in SERVICE_GAUGES
    }
    for (gauge, labels), value in samples.items():
        families[gauge].add_metric(labels, value)
    yield from families.values()


def _slot_map_metrics(routers: Sequence[RouterStatus]) -> Iterator[Metric]:
    from prometheus_client.metrics_core import GaugeMetricFamily

    # Every shard is listed, so that an alert can name one whose replicas are all down and export nothing.
    known = GaugeMetricFamily("quorate_shard_known", "1 for each shard in this node's slot map.", labels=_GROUP_LABELS)
    remaining = GaugeMetricFamily(
        "quorate_reshard_remaining_slots", "Slots that a reshard has yet to move, or 0.", labels=["service"]
    )
    for router in routers:
        remaining.add_metric([router.service], router.remaining_slots)
        for shard in router.shards:
            known.add_metric([router.service, shard], 1)
    yield from (known, remaining)


def _counter_metrics(metrics: NodeMetrics) -> Iterator[Metric]:
    from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily

    elections = CounterMetricFamily(
        "quorate_elections",
        "Elections in which this node was a candidate, by outcome (won, lost).",
        labels=["outcome", *_GROUP_LABELS],
    )
    for (service, outcome), count in metrics.elections.items():
        elections.add_metric([outcome, *_label_values(service)], count)
    yield elections
    changes = CounterMetricFamily("quorate_leader_changes", "Leader changes seen by this node.", labels=_GROUP_LABELS)
    for service, count in metrics.leader_changes.items():
        changes.add_metric(_label_values(service), count)
    yield changes
    transfers = CounterMetricFamily(
        "quorate_leader_transfers", "Leadership transfers from this node, by reason.", labels=["reason"]
    )
    for reason, count in metrics.leader_transfers.items():
        transfers.add_metric([reason], count)
    yield transfers
    failures = CounterMetricFamily(
        "quorate_peer_failures",
        "Failed peer connections and failed snapshot transfers, by kind.",
        labels=["kind"],
    )
    for kind, count in metrics.peer_failures.items():
        failures.add_metric([kind], count)
    yield failures
    stall, sync = metrics.loop_stall, metrics.wal_fsync
    for name, help_text, count in (
        ("event_loop_stalls", "Event loop stalls of at least 50 ms.", stall.count),
        (
            "wal_slow_fsyncs",
            "WAL fsyncs that took at least a quarter of the election timeout.",
            metrics.slow_syncs,
        ),
        ("snapshots_sent", "Snapshots successfully sent to peers.", metrics.snapshots_sent),
        (
            "member_resyncs",
            "Resyncs of members that lost their data, started by this node as leader of the cluster group.",
            metrics.member_resyncs,
        ),
    ):
        yield CounterMetricFamily(f"quorate_{name}", help_text, count)
    for name, help_text, histogram in (
        (
            "event_loop_stall_duration_seconds",
            "Duration of event loop stalls of at least 50 ms.",
            stall,
        ),
        ("wal_fsync_duration_seconds", "Duration of WAL fsyncs.", sync),
    ):
        yield HistogramMetricFamily(f"quorate_{name}", help_text, histogram.buckets(), histogram.sum_s)


def _latency_metrics(metrics: NodeMetrics) -> Iterator[Metric]:
    from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily

    durations = HistogramMetricFamily(
        "quorate_request_duration_seconds",
        "Time from receiving a client request to its response, including requests that fail.",
        labels=["service", "operation", "long_running"],
    )
    errors = CounterMetricFamily(
        "quorate_request_errors",
        "Client requests that failed, by the API's error code and by who is at fault (client, server).",
        labels=["service", "operation", "code", "fault"],
    )
    # Prometheus cannot see the errors with which a series first appears, and a short outage may have no others.
    server_faults = CounterMetricFamily(
        "quorate_request_server_faults",
        "Client requests that failed through the server's fault. Unlike the errors by code, this series starts at 0.",
        labels=["service"],
    )
    for service, requests in metrics.requests.items():
        for operation in requests.used_operations():
            labels = [service, operation.name, str(operation.is_long_running).lower()]
            durations.add_metric(labels, operation.latency.buckets(), operation.latency.sum_s)
        # An operation can have a long-running form too, and the two share their error series.
        counts: Counter[tuple[str, ...]] = Counter()
        for operation in requests.used_operations():
            for (code, is_server_fault), count in operation.errors.items():
                counts[service, operation.name, code, "server" if is_server_fault else "client"] += count
        for error_labels, count in counts.items():
            errors.add_metric(error_labels, count)
        server_faults.add_metric([service], sum(count for key, count in counts.items() if key[-1] == "server"))
    round_trips = HistogramMetricFamily(
        "quorate_peer_round_trip_seconds",
        "Round-trip time to the peer, including queued messages and both event loops. It is measured every second.",
        labels=["peer"],
    )
    for peer, histogram in metrics.peer_round_trips.items():
        round_trips.add_metric([str(peer)], histogram.buckets(), histogram.sum_s)
    yield from (durations, errors, server_faults, round_trips)
