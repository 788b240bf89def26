"""Tests for the log limiter and the server statistics that the ZooKeeper frontend uses."""

from __future__ import annotations

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.log_throttle import LogLimiter
from quorate.net.server import request_metrics
from quorate.net.server.request_metrics import RequestMetrics
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import Op, PathAndWatch
from quorate.services.zookeeper.server.stats import ServerStats
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

needs_patchable_clock = pytest.mark.skipif(
    "QUORATE_COMPILED" in os.environ, reason="constants of compiled modules cannot be patched"
)
REQUESTS = st.tuples(
    st.sampled_from([Op.EXISTS, Op.SET_DATA, 999]),
    st.sampled_from([ErrorCode.OK, ErrorCode.NO_NODE, ErrorCode.QUOTA_EXCEEDED]),
    st.sampled_from([0.0, -1 / 512, -4.0]),
)


def test_limiter_allows_first_lines_of_an_interval_and_counts_the_rest() -> None:
    limiter = LogLimiter(interval_ms=1_000, max_lines=2)
    assert [limiter.allow("a", 0) for _ in range(5)] == [0, 0, None, None, None]
    assert limiter.allow("b", 10) == 0
    assert limiter.allow("a", 999) is None
    assert limiter.allow("a", 1_000) == 4
    assert limiter.allow("a", 1_001) == 0


def summarize(metrics: RequestMetrics) -> dict[str, object]:
    return {op.name: (op.latency.buckets(), op.latency.sum_s, op.errors) for op in metrics.used_operations()}


@needs_patchable_clock
@given(st.lists(st.lists(st.tuples(REQUESTS, st.integers(1, 3)))))
def test_batches_equal_requests_recorded_one_at_a_time(passes: list[list[tuple[tuple[int, int, float], int]]]) -> None:
    batched_metrics, simple_metrics = RequestMetrics(), RequestMetrics()
    batched, simple = ServerStats(batched_metrics), ServerStats(simple_metrics)
    with pytest.MonkeyPatch.context() as patch:
        for number, requests in enumerate(passes):
            patch.setattr(request_metrics, "_clock_s", lambda now_s=number / 256: now_s)
            for request, repetitions in requests:
                for _ in range(repetitions):
                    batched.add_to_batch(*request)
                    simple.record(*request)
            batched.end_batch()
            assert summarize(batched_metrics) == summarize(simple_metrics)
            assert batched.latency_ms() == simple.latency_ms()


@needs_patchable_clock
def test_reset_clears_the_reported_latency_but_not_the_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_metrics, "_clock_s", lambda: 1.0)
    metrics = RequestMetrics()
    stats = ServerStats(metrics)
    stats.record(Op.GET_DATA, 0, 0.875, 3)
    stats.record(Op.SET_DATA, 0, 0.375)
    assert stats.latency_ms() == (125, 250, 625)
    stats.reset()
    assert stats.latency_ms() == (0, 0, 0)
    stats.record(Op.GET_DATA, 0, 0.75)
    assert stats.latency_ms() == (250, 250, 250)
    assert metrics.operation("getData").latency.count == 4


def test_pipelined_requests_are_counted_by_the_time_of_their_replies() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            metrics = cluster.nodes[1].frontend.config.request_metrics
            raw.cork()
            for xid, path in enumerate([b"/a", b"/b", b"/a", b"/a", b"/c"]):
                raw.send_create(xid, path)
            raw.uncork()
            for _ in range(5):
                await raw.reply()
            create = metrics.operation("create")
            assert (create.latency.count, create.errors) == (5, {("NODE_EXISTS", False): 2})
            raw.cork()
            for xid, path in enumerate([b"/a", b"/b", b"/x", b"/y", b"/c"]):
                raw.send_get(2 * xid, path)
                raw.send(2 * xid + 1, Op.EXISTS, PathAndWatch(path, False).encode())
            raw.uncork()
            for _ in range(10):
                await raw.reply()
            for read in (metrics.operation("getData"), metrics.operation("exists")):
                assert (read.latency.count, read.errors) == (5, {("NO_NODE", False): 2})

    on_simulated_loop(work)
