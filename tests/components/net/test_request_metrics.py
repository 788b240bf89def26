"""Tests how requests are named and classified in the request metrics."""

from __future__ import annotations

from time import perf_counter

from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.histogram import LATENCY_BOUNDS_S, Histogram
from quorate.net.server.request_metrics import MIN_PATIENCE_S, RequestMetrics


def test_abandoned_request_is_the_fault_of_the_server_only_if_the_client_has_waited() -> None:
    metrics = RequestMetrics()
    put, watch = metrics.operation("put"), metrics.operation("watch", is_long_running=True)
    for operation in (put, watch):
        operation.count_abandoned("CANCELLED", perf_counter() + 3600)
        operation.count_abandoned("CANCELLED", perf_counter() - MIN_PATIENCE_S)
    assert put.errors == {("CANCELLED", False): 1, ("CANCELLED", True): 1}
    assert watch.errors == {}


def test_only_operations_with_requests_are_exported() -> None:
    metrics = RequestMetrics()
    metrics.operation("unused")
    metrics.operation("get").record(perf_counter(), 3)
    assert [(operation.name, operation.latency.count) for operation in metrics.used_operations()] == [("get", 3)]


@given(st.lists(st.tuples(st.sampled_from(LATENCY_BOUNDS_S) | st.floats(0, 20), st.integers(1, 5))))
def test_each_bucket_counts_the_values_up_to_its_bound(observations: list[tuple[float, int]]) -> None:
    histogram = Histogram()
    for value_s, count in observations:
        histogram.observe(value_s, count)
    for bound, total in histogram.buckets():
        assert total == sum(count for value_s, count in observations if value_s <= float(bound))
