"""The figures that dashboards and alerts for etcd show, under etcd's names.

They are those of etcd's own dashboard and rules (etcd-io/etcd, `contrib/mixin`).  Missing are backend commits, because
there are none here, and traffic between peers.  The node's own metrics (docs/operations.md) tell more.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from quorate.consensus.api.replica import Role
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code
from quorate.services.api import Group, NodeFigures
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.write_queue import Submissions
from quorate.services.etcd.store.store import Store

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric
    from prometheus_client.registry import CollectorRegistry

SERVICE: Final = "etcd"


class EtcdMetrics:
    """Of one door."""

    def __init__(
        self,
        store: Store,
        group: Group,
        submissions: Submissions,
        header: HeaderWriter,
        figures: NodeFigures | None,
        version: str,
        quota_bytes: int,
    ) -> None:
        self._store = store
        self._group = group
        self._submissions = submissions
        self._header = header
        self._figures = figures
        self._version = version
        self._quota_bytes = quota_bytes
        self.server: GrpcServer
        """Set once it is made: it shows this page."""
        self._registry: CollectorRegistry | None = None

    def render(self) -> bytes:
        # Importing takes long, and most nodes have done so for metrics of their own.
        from prometheus_client import CollectorRegistry, ProcessCollector
        from prometheus_client.exposition import generate_latest
        from prometheus_client.registry import Collector

        if self._registry is None:
            collect = self._collect

            class OfDoor(Collector):
                def collect(self) -> Iterator[Metric]:
                    return collect()

            self._registry = CollectorRegistry(auto_describe=False)
            self._registry.register(OfDoor())
            ProcessCollector(registry=self._registry)
        return generate_latest(self._registry)

    def _collect(self) -> Iterator[Metric]:
        from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

        described, leadership, store = self._group.describe(), self._group.leadership, self._store
        gauges = {
            "server_has_leader": ("Whether a leader is known.", leadership.leader is not None),
            "server_is_leader": ("Whether this member leads.", leadership.role is Role.LEADER),
            "server_is_learner": ("Whether this member is a learner.", self._group.node_id in described["learners"]),
            "server_proposals_pending": ("Writes that are not answered yet.", self._submissions.outstanding()),
            "server_quota_backend_bytes": ("How large the data may become.", self._quota_bytes),
            "mvcc_db_total_size_in_bytes": ("Size of the data, as the quota counts it.", store.size_bytes),
            "mvcc_db_total_size_in_use_in_bytes": ("The same: nothing is kept unused.", store.size_bytes),
            "debugging_mvcc_keys_total": ("Keys.", store.summary()["keys"]),
            "debugging_mvcc_current_revision": ("The revision of the data.", store.revision),
            "debugging_mvcc_compact_revision": ("The last one that was compacted.", store.compacted_revision),
        }
        for name, (text, value) in gauges.items():
            yield GaugeMetricFamily(f"etcd_{name}", text, float(value))
        counters = self.server.counters
        counts = {
            "server_proposals_committed_total": ("Committed entries.", described["commit_index"]),
            "server_proposals_applied_total": ("Applied entries.", described["applied_index"]),
            "server_proposals_failed_total": ("Writes that were not done, or maybe not.", self._submissions.failed),
            "network_client_grpc_received_bytes_total": ("Bytes from clients of gRPC.", counters.received_bytes),
            "network_client_grpc_sent_bytes_total": ("Bytes to clients of gRPC.", counters.sent_bytes),
        }
        for name, (text, value) in counts.items():
            yield CounterMetricFamily(f"etcd_{name}", text, float(value))
        labels = {
            "server_id": f"{self._header.member_id:x}",
            "server_version": self._version,
            "cluster_version": self._version.rpartition(".")[0],
        }
        for label, known in labels.items():
            info = GaugeMetricFamily(f"etcd_{label}", "1 for the one that it is.", labels=[label])
            info.add_metric([known], 1.0)
            yield info
        if self._figures is not None:
            changes = float(self._figures.leader_changes[SERVICE])
            yield CounterMetricFamily("etcd_server_leader_changes_seen_total", "Changes of the leader.", changes)
            syncs, text = self._figures.log_sync, "How long syncs of the log took."
            yield HistogramMetricFamily(
                "etcd_disk_wal_fsync_duration_seconds", text, buckets=syncs.buckets(), sum_value=syncs.sum_s
            )
        yield from self._calls()

    def _calls(self) -> Iterator[Metric]:
        from prometheus_client.metrics_core import CounterMetricFamily

        counters = self.server.counters
        kinds = ["grpc_type", "grpc_service"]
        started = CounterMetricFamily("grpc_server_started_total", "Calls that began.", labels=kinds)
        handled = CounterMetricFamily(
            "grpc_server_handled_total", "Calls that ended.", labels=[*kinds, "grpc_method", "grpc_code"]
        )
        unary = counters.calls - sum(counters.streams_opened.values())
        started.add_metric(["unary", ""], unary)
        for path, count in counters.streams_opened.items():
            _, service, method = path.split("/")
            started.add_metric(["bidi_stream", service], count)
            handled.add_metric(["bidi_stream", service, method, "OK"], counters.streams_ended.get(path, 0))
        handled.add_metric(["unary", "", "", "OK"], unary - sum(counters.calls_failed.values()))
        for code, count in counters.calls_failed.items():
            handled.add_metric(["unary", "", "", _name_of(code)], count)
        yield started
        yield handled


def _name_of(code: Code) -> str:
    """As Go's library says it."""
    return "Canceled" if code is Code.CANCELLED else "".join(word.capitalize() for word in code.name.split("_"))
