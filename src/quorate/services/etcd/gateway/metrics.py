"""Prometheus metrics under etcd's names, so that existing etcd dashboards and alerts keep working.

The metrics are those used by etcd's own dashboard and alerting rules (etcd-io/etcd, `contrib/mixin`). Backend commits
are omitted because Quorate has none, and so is peer traffic. The node's native metrics (docs/reference/metrics.md) are
more detailed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from quorate.consensus.api.replica import Role
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.grpc.status import Code
from quorate.services.api import Group, NodeMetricsView
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH
from quorate.services.etcd.pipeline.write_queue import WriteQueue
from quorate.services.etcd.store.store import EtcdStore

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric
    from prometheus_client.registry import CollectorRegistry

SERVICE: Final = "etcd"


class EtcdMetrics:
    """Collects and renders the etcd-compatible Prometheus metrics of one node."""

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        write_queue: WriteQueue,
        header: HeaderWriter,
        node_metrics: NodeMetricsView | None,
        version: str,
        quota: StorageQuota,
    ) -> None:
        self._store = store
        self._group = group
        self._write_queue = write_queue
        self._header = header
        self._node_metrics = node_metrics
        self._version = version
        self._quota = quota
        self.server: GrpcServer
        """Assigned after construction, because the server serves these metrics and so is created later."""
        self._registry: CollectorRegistry | None = None

    def render(self) -> bytes:
        """Return the current metrics in the Prometheus text format."""
        # Imported on first use because the import is slow. Most nodes have already loaded it for their native metrics.
        from prometheus_client import CollectorRegistry, ProcessCollector
        from prometheus_client.exposition import generate_latest
        from prometheus_client.registry import Collector

        if self._registry is None:
            collect = self._collect

            class FrontendCollector(Collector):
                """Adapts `EtcdMetrics` to the collector interface of `prometheus_client`."""

                def collect(self) -> Iterator[Metric]:
                    return collect()

            self._registry = CollectorRegistry(auto_describe=False)
            self._registry.register(FrontendCollector())
            ProcessCollector(registry=self._registry)
        return generate_latest(self._registry)

    def _collect(self) -> Iterator[Metric]:
        from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

        status, leadership, store = self._group.describe(), self._group.leadership, self._store
        gauges = {
            "server_has_leader": ("Whether a leader is known.", leadership.leader is not None),
            "server_is_leader": ("Whether this member is the leader.", leadership.role is Role.LEADER),
            "server_is_learner": ("Whether this member is a learner.", self._group.node_id in status.learners),
            "server_proposals_pending": ("Number of writes waiting for a response.", self._write_queue.pending_count()),
            "server_quota_backend_bytes": ("Storage quota in bytes.", self._quota.limit_bytes),
            "mvcc_db_total_size_in_bytes": (
                "Size of the data in bytes, including its history.",
                store.size_bytes,
            ),
            "mvcc_db_total_size_in_use_in_bytes": (
                "Size of the data in use, in bytes. Always equals the total size.",
                store.size_bytes,
            ),
            "debugging_mvcc_keys_total": ("Number of live keys.", store.stats()["keys"]),
            "debugging_mvcc_current_revision": ("Current revision of the store.", store.revision),
            "debugging_mvcc_compact_revision": ("Revision of the last compaction.", store.compacted_revision),
        }
        for name, (help_text, value) in gauges.items():
            yield GaugeMetricFamily(f"etcd_{name}", help_text, float(value))
        counters = self.server.counters
        counts = {
            "server_proposals_committed_total": ("Committed entries.", status.commit_index),
            "server_proposals_applied_total": ("Applied entries.", status.applied_index),
            "server_proposals_failed_total": (
                "Number of writes that failed or whose outcome is unknown.",
                self._write_queue.failed_count,
            ),
            "network_client_grpc_received_bytes_total": ("Bytes received from gRPC clients.", counters.received_bytes),
            "network_client_grpc_sent_bytes_total": ("Bytes sent to gRPC clients.", counters.sent_bytes),
        }
        for name, (help_text, value) in counts.items():
            yield CounterMetricFamily(f"etcd_{name}", help_text, float(value))
        labels = {
            "server_id": f"{self._header.member_id:x}",
            "server_version": self._version,
            "cluster_version": self._version.rpartition(".")[0],
        }
        for label, label_value in labels.items():
            info = GaugeMetricFamily(f"etcd_{label}", "Always 1. The label holds the current value.", labels=[label])
            info.add_metric([label_value], 1.0)
            yield info
        if self._node_metrics is not None:
            changes = float(self._node_metrics.leader_changes[SERVICE])
            yield CounterMetricFamily(
                "etcd_server_leader_changes_seen_total", "Number of leader changes seen.", changes
            )
            fsyncs, help_text = self._node_metrics.wal_fsync, "Duration of WAL fsync calls in seconds."
            yield HistogramMetricFamily(
                "etcd_disk_wal_fsync_duration_seconds", help_text, buckets=fsyncs.buckets(), sum_value=fsyncs.sum_s
            )
        yield from self._collect_grpc()

    def _collect_grpc(self) -> Iterator[Metric]:
        from prometheus_client.metrics_core import CounterMetricFamily, HistogramMetricFamily

        names = ["grpc_type", "grpc_service", "grpc_method"]
        started = CounterMetricFamily("grpc_server_started_total", "Number of RPCs started.", labels=names)
        handled = CounterMetricFamily(
            "grpc_server_handled_total", "Number of RPCs completed.", labels=[*names, "grpc_code"]
        )
        durations = HistogramMetricFamily("grpc_server_handling_seconds", "Latency of unary RPCs.", labels=names)
        counters = self.server.counters
        for path, count in counters.streams_opened.items():
            labels = ["server_stream" if path == RANGE_STREAM_PATH else "bidi_stream", *path.split("/")[1:]]
            started.add_metric(labels, count)
            if path != RANGE_STREAM_PATH:
                handled.add_metric([*labels, "OK"], counters.streams_ended.get(path, 0))
        for path, operation in self.server.operations.items():
            if (operation.is_long_running and path != RANGE_STREAM_PATH) or not (count := operation.latency.count):
                continue
            labels = ["server_stream" if operation.is_long_running else "unary", *path.split("/")[1:]]
            if not operation.is_long_running:
                started.add_metric(labels, count)
            durations.add_metric(labels, operation.latency.buckets(), operation.latency.sum_s)
            counts = Counter({Code.OK: count - sum(operation.errors.values())})
            for (code_name, _), error_count in operation.errors.items():
                counts[Code[code_name]] += error_count
            for code, code_count in counts.items():
                handled.add_metric([*labels, _go_code_name(code)], code_count)
        yield from (started, handled, durations)


def _go_code_name(code: Code) -> str:
    """Return the name of a status code as grpc-go spells it."""
    if code is Code.OK:
        return "OK"
    return "Canceled" if code is Code.CANCELLED else "".join(word.capitalize() for word in code.name.split("_"))
