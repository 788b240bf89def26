"""Tests that the official Prometheus parser reads the metrics."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from itertools import pairwise

import pytest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import REGISTRY

from quorate.common.runtime.histogram import Histogram
from quorate.common.runtime.memory import READS, MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.consensus.api.replica import Leadership, Role
from quorate.net.wire.admin import NodeStatus
from quorate.node.monitoring.metrics import SERVICE_GAUGES, TRANSFER_REASONS, NodeMetrics, PrometheusExporter
from quorate.node.monitoring.stall_detector import StallCause
from quorate.services.membership.store import ClusterStore
from quorate.services.zookeeper.store.store import ZooKeeperStore
from scripts.docs.reference import node_metrics
from tests.support.node.status_documents import FORMING, group, member, router_status, status


def make_metrics() -> NodeMetrics:
    return NodeMetrics(["zookeeper", "cluster"])


class MetricsPage:
    """Renders the metrics page and parses it with the Prometheus client library."""

    def __init__(self, status_: NodeStatus | None = None, metrics: NodeMetrics | None = None, process: bool = False):
        memory = MemoryBudget()
        memory.child("etcd").for_use(READS).charge(5)
        exporter = PrometheusExporter(
            lambda: status() if status_ is None else status_,
            metrics or make_metrics(),
            Scheduler(),
            memory,
            process,
            lambda: {(gauge, gauge.labels): 1.0 for gauge in SERVICE_GAUGES},
        )
        self.text = exporter.render().decode()
        self.families = list(text_string_to_metric_families(self.text))

    def __call__(self, name: str, /, **labels: str) -> float | None:
        """Return the value of a sample, or `None` if there is no such sample."""
        values = [s.value for family in self.families for s in family.samples if (s.name, s.labels) == (name, labels)]
        assert len(values) <= 1, (name, labels, values)
        return values[0] if values else None


def test_status_values_are_exported() -> None:
    page = MetricsPage()
    assert page("quorate_build_info", version="0.1.0", protocol="raft") == 1
    assert page("quorate_wal_size_bytes") == 99
    assert page("quorate_disk_full") == 0
    assert page("quorate_event_loop_max_stall_seconds") == 0.03125
    assert page("quorate_commit_index", service="zookeeper") == 12345678901
    assert page("quorate_apply_lag_entries", service="zookeeper") == 1
    assert page("quorate_peer_lag_entries", service="zookeeper", peer="2") == 10
    assert page("quorate_peer_lag_entries", service="cluster", peer="1") == 0
    assert page("quorate_is_leader", service="cluster") == 1
    assert page("quorate_group_members", service="zookeeper", role="learner") == 1
    assert page("quorate_sessions", service="zookeeper") == 3
    assert page("quorate_connections", service="zookeeper") == 2
    assert page("quorate_requests_total", service="zookeeper") == 900
    assert page("quorate_service_value", service="zookeeper", part="store", name="znodes") == 7
    assert page("quorate_membership_pending_groups") == 1
    assert page("quorate_members_connected") == 3
    assert page("quorate_corruption_checks_total", service="zookeeper") == 21
    assert page("quorate_divergent_voters", service="zookeeper") == 0


def test_scheduler_classes_and_memory_budgets_are_exported() -> None:
    page = MetricsPage()
    assert page("quorate_scheduler_jobs", **{"class": "bulk"}) == 0
    assert page("quorate_scheduler_busy_seconds_total", **{"class": "control"}) == 0
    assert page("quorate_memory_used_bytes", listener="etcd", use="reads") == 5
    assert page("quorate_memory_limit_bytes", listener="etcd", use="reads") == 16 << 20


def test_each_member_has_one_role() -> None:
    members = [member(0), member(1, voter=False), member(2, voter=False, resyncing=True), member(3, leaving=True)]
    page = MetricsPage(status(members=members))
    for role in ("voter", "learner", "resyncing", "leaving"):
        assert page("quorate_members", role=role) == 1


def test_follower_does_not_export_peer_lag() -> None:
    page = MetricsPage(status(groups=[group(role="follower")]))
    assert page("quorate_is_leader", service="zookeeper") == 0
    assert page("quorate_peer_lag_entries", service="zookeeper", peer="2") is None


def test_metrics_are_available_before_the_cluster_forms() -> None:
    page = MetricsPage(status(**FORMING))
    assert (page("quorate_state", state="forming"), page("quorate_state", state="member")) == (1, 0)
    assert page("quorate_commit_index", service="zookeeper") is None
    assert page("quorate_elections_total", service="zookeeper", outcome="won") == 0


def test_histogram_exports_buckets_count_and_sum() -> None:
    metrics = make_metrics()
    for value_s in (0.0001, 0.00011, 0.3, 99.0):
        metrics.wal_fsync.observe(value_s)
    page = MetricsPage(metrics=metrics)
    assert page("quorate_wal_fsync_duration_seconds_bucket", le="0.0001") == 1
    assert page("quorate_wal_fsync_duration_seconds_bucket", le="0.00025") == 2
    assert page("quorate_wal_fsync_duration_seconds_bucket", le="0.5") == 3
    assert page("quorate_wal_fsync_duration_seconds_bucket", le="+Inf") == 4
    assert page("quorate_wal_fsync_duration_seconds_count") == 4
    assert page("quorate_wal_fsync_duration_seconds_sum") == pytest.approx(99.30021)
    assert page("quorate_event_loop_stalls_total") == 0


def test_histogram_bucket_bounds_are_inclusive() -> None:
    histogram = Histogram([1.0, 2.0])
    histogram.observe(1.0)
    histogram.observe(2.5)
    assert histogram.buckets() == [("1.0", 1.0), ("2.0", 1.0), ("+Inf", 2.0)]
    assert (histogram.count, histogram.sum_s) == (2, 3.5)


FOLLOWER = Leadership(Role.FOLLOWER, None, 1)
PRE_CANDIDATE = Leadership(Role.CANDIDATE, None, 1)
CANDIDATE = Leadership(Role.CANDIDATE, None, 2)
NEW_LEADER = Leadership(Role.LEADER, 0, 2)
LEADER = Leadership(Role.LEADER, 0, 2, ready=True)
FOLLOWER_OF_1 = Leadership(Role.FOLLOWER, 1, 3)


@pytest.mark.parametrize(
    ("states", "won", "lost", "changes"),
    [
        pytest.param([FOLLOWER, PRE_CANDIDATE, CANDIDATE, NEW_LEADER, LEADER], 1, 0, 1, id="elected"),
        pytest.param([FOLLOWER, NEW_LEADER, LEADER], 1, 0, 1, id="single voter"),
        pytest.param([FOLLOWER, PRE_CANDIDATE, FOLLOWER], 0, 0, 0, id="pre-vote only"),
        pytest.param([FOLLOWER, PRE_CANDIDATE, CANDIDATE, FOLLOWER_OF_1], 0, 1, 1, id="lost"),
        pytest.param(
            [FOLLOWER, CANDIDATE, Leadership(Role.CANDIDATE, None, 3), FOLLOWER_OF_1],
            0,
            2,
            1,
            id="split vote, then lost",
        ),
        pytest.param([LEADER, FOLLOWER, LEADER], 1, 0, 1, id="same leader re-elected"),
        pytest.param(
            [LEADER, FOLLOWER_OF_1, Leadership(Role.FOLLOWER, None, 4), FOLLOWER_OF_1],
            0,
            0,
            1,
            id="leader temporarily unknown",
        ),
    ],
)
def test_elections_and_leader_changes_are_counted(states: list[Leadership], won: int, lost: int, changes: int) -> None:
    metrics = make_metrics()
    for before, after in pairwise(states):
        metrics.on_leadership_changed("zookeeper", before, after)
    page = MetricsPage(metrics=metrics)
    assert page("quorate_elections_total", service="zookeeper", outcome="won") == won
    assert page("quorate_elections_total", service="zookeeper", outcome="lost") == lost
    assert page("quorate_leader_changes_total", service="zookeeper") == changes


def test_leadership_transfers_are_counted_by_reason() -> None:
    assert {stall.value for stall in StallCause} <= set(TRANSFER_REASONS)
    metrics = make_metrics()
    metrics.record_transfer("fsync")
    page = MetricsPage(metrics=metrics)
    assert (
        page("quorate_leader_transfers_total", reason="fsync"),
        page("quorate_leader_transfers_total", reason="stop"),
    ) == (1, 0)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_process_metrics_are_exported_only_if_enabled() -> None:
    resident_bytes = MetricsPage(process=True)("process_resident_memory_bytes")
    assert resident_bytes is not None and resident_bytes > 1 << 20
    assert MetricsPage()("process_resident_memory_bytes") is None


def test_store_stats_produce_no_duplicate_samples() -> None:
    """Prometheus would reject the whole page if two samples had the same name and labels."""
    groups = [group(store=ZooKeeperStore().stats()), group("cluster", store=ClusterStore().stats())]
    seen = set()
    for family in MetricsPage(status(groups=groups), process=True).families:
        for sample in family.samples:
            key = (sample.name, *sorted(sample.labels.items()))
            assert key not in seen
            seen.add(key)


def test_only_shards_export_the_shard_metrics() -> None:
    unsharded = group("objects", store={"objects": 2}, frontend={"calls": 5})
    assert (
        MetricsPage(status(groups=[unsharded]))(
            "quorate_service_value", service="objects", part="store", name="objects"
        )
        == 2
    )
    router = router_status(map_version=1, shards={"4": 100}, remaining_slots=512)
    page = MetricsPage(status(groups=[{**unsharded, "name": "objects/4"}], routers=[router]))
    assert page("quorate_shard_objects", service="objects", shard="4") == 2
    assert page("quorate_shard_calls_total", service="objects", shard="4") == 5
    assert page("quorate_reshard_remaining_slots", service="objects") == 512


def test_exporter_does_not_use_the_global_registry() -> None:
    before = {family.name for family in REGISTRY.collect()}
    MetricsPage()
    MetricsPage()
    assert {family.name for family in REGISTRY.collect()} == before


# --- documentation ---------------------------------------------------------------------------------------


def documented_metrics() -> dict[str, tuple[str, tuple[str, ...]]]:
    """Return the type and labels of each metric in the generated table of docs/reference/metrics.md, by name."""
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \| (.*) \| [^|]{10,} \|$", "".join(node_metrics()), re.MULTILINE)
    table = {name: (kind, tuple(re.findall(r"\w+", labels))) for name, kind, labels in rows}
    assert len(table) == len(rows), "a metric is documented twice"
    return table


def exported_metrics() -> dict[str, tuple[str, tuple[str, ...]]]:
    exported = {}
    counts = {"connections": 2, "requests": 900, "watches": 5, "events": 11, "in_flight": 1}
    counts |= {"client_agents": 3, "failed_client_agents": 1}
    busy_group = group(frontend={**counts, "soft_quota_violations": 3, "hard_quota_violations": 4})
    shard = {**busy_group, "service": "objects", "name": "objects/0"}
    shard["store"] = {**shard["store"], "oldest_prepared_deadline_s": 0, "slots": 1, "objects": 2, "prepared": 0}
    shard["frontend"] = {**shard["frontend"], "size_bytes": 9, "calls": 5, "moved_slots": 3}
    shard["frontend"] |= {"cross_shard_transactions": 2, "recovered_transactions": 1}
    shard["store"]["dead_letters"] = shard["frontend"]["failed_tasks"] = 1
    shard["store"]["failing_tasks"] = shard["frontend"]["overdue_tasks"] = 1
    router = router_status(map_version=1, shards={"0": 3}, remaining_slots=0)
    eventual = ["objects", "bytes", "lag_ms", "divergent_slots", "handoff_slots", "catch_up_slots"]
    eventual += ["writes", "repaired_objects", "read_repairs", "sync_bytes"]
    router["frontend"] = {f"eventual_{name}": 1 for name in eventual} | {"failed_migrations": 1}
    quotas = {"objects": {"used_bytes": 1, "limit_bytes": 2, "own_limit_bytes": 3}}
    metrics = NodeMetrics(["objects/0"])
    metrics.peer_round_trips[1] = Histogram()
    metrics.requests["objects"].operation("call").record(0)
    metrics.requests["objects"].operation("call").count_error("503", is_server_fault=True)
    tls = {"ca_expiries_s": {"peer": [1]}, "crls": {"peer": {"digest": "", "revoked": 0, "next_update_s": 1}}}
    document = status(groups=[busy_group, shard], routers=[router], quotas=quotas, **tls)
    page = MetricsPage(document, metrics, process=True)
    for family in page.families:
        assert family.samples, f"{family.name} has no sample here, so its labels cannot be compared"
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        assert family.documentation.endswith("."), family
        exported[name] = (family.type, tuple(sorted(labels)))
    return exported


def test_every_metric_is_documented_and_none_is_stale() -> None:
    assert documented_metrics() == exported_metrics()


def test_names_follow_the_conventions() -> None:
    for name, (kind, _) in exported_metrics().items():
        assert (kind == "counter") == name.endswith("_total"), name
        assert not re.search(r"_(ms|millis\w*|kb|s)(_|$)", name), name


# --- import cost -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "module", ["quorate", "quorate.cli.main", "quorate.cli.ops.status", "quorate.node.monitoring.metrics"]
)
def test_prometheus_client_is_imported_lazily(module: str) -> None:
    check = f"import sys, {module}; sys.exit('prometheus_client' in sys.modules)"
    subprocess.run([sys.executable, "-c", check], check=True, env=dict(os.environ))


@pytest.mark.parametrize("map_version", [0, 1])
def test_eventual_statistics_are_exported_once_in_base_units(map_version: int) -> None:
    stats = {"eventual_lag_ms": 2500, "eventual_sync_bytes": 7}
    router = router_status(map_version=map_version, shards={}, remaining_slots=0, frontend=stats)
    page = MetricsPage(status(routers=[router]))
    assert page("quorate_eventual_replication_lag_seconds", service="objects") == 2.5
    assert page("quorate_eventual_anti_entropy_sent_bytes_total", service="objects") == 7
    assert 'name="eventual' not in page.text
