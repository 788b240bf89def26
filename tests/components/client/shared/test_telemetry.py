"""Tests for the client's OpenTelemetry spans and metrics, using the real SDK."""

from __future__ import annotations

import subprocess
import sys

import pytest

import quorate

PROGRAM = """
import sys
import time
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

spans, reader = InMemorySpanExporter(), InMemoryMetricReader()
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(spans))
trace.set_tracer_provider(provider)
metrics.set_meter_provider(MeterProvider([reader]))

import quorate

started_s = time.monotonic()
with quorate.Client(sys.argv[1]) as client:
    with trace.get_tracer("app").start_as_current_span("print"), client.lock("printer"):
        client.put("page", 1)
        try:
            client.lock("printer").acquire(timeout=0)
        except quorate.NotAcquired:
            pass
found = {span.name: span for span in spans.get_finished_spans()}
put, root = found["etcdserverpb.KV/Put"], found["print"]
assert put.parent.span_id == root.context.span_id, "a call belongs to its caller's span"
assert put.attributes["server.port"] == int(sys.argv[1].split(":")[1])
assert found["acquire lock 'printer'"].parent.span_id == root.context.span_id
points = {
    metric.name: [point.attributes.get("error.type") for point in metric.data.data_points]
    for resource in reader.get_metrics_data().resource_metrics
    for scope in resource.scope_metrics
    for metric in scope.metrics
}
assert set(points["quorate.acquire.duration"]) == {None, "NotAcquired"}, points
assert "rpc.client.call.duration" in points
[scope] = [each for each in reader.get_metrics_data().resource_metrics[0].scope_metrics if each.scope.name == "quorate"]
bounds = {metric.name: metric.data.data_points[0].explicit_bounds for metric in scope.metrics if metric.unit == "s"}
assert len(bounds) == 2 and all({0.001, 0.01, 0.1, 1, 10} <= {*each} for each in bounds.values()), bounds
durations = [(each.min, each.max) for m in scope.metrics if m.unit == "s" for each in m.data.data_points]
assert all(0 <= least <= most <= time.monotonic() - started_s for least, most in durations), durations
assert any(most % 1 for _, most in durations), durations
"""


@pytest.mark.integration
def test_calls_and_waiting_are_traced_and_measured() -> None:
    pytest.importorskip("opentelemetry.sdk", reason="NOT TESTED WITH OPENTELEMETRY: opentelemetry-sdk is not installed")
    with quorate.Server() as server:
        result = subprocess.run([sys.executable, "-c", PROGRAM, server.address], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
