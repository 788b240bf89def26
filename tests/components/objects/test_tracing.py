"""Trace headers, and workers that cannot export spans. `tests/e2e/test_tracing.py` follows whole traces."""

import sys

import pytest

from quorate.objects.protocol.messages import MAX_TRACE_DEPTH, Call, CallResult, TaskSpec, TraceContext
from quorate.objects.worker.tracing import start_export, trace_call

PARENT = f"00-{1:032}-{2:016}-01"


def test_invalid_headers_are_ignored() -> None:
    for parent in ("", PARENT[:-1], PARENT + "-more", "ff" + PARENT[2:], PARENT.replace("2", "0")):
        assert TraceContext.from_headers({"traceparent": parent}) is None
    for state in ("a=" + "b" * 511, "a=é"):
        assert TraceContext.from_headers({"traceparent": PARENT, "tracestate": state}) == TraceContext(PARENT)
    assert TraceContext.from_headers({"traceparent": f"01{PARENT[2:]}-more"}) == TraceContext(PARENT)


def test_worker_without_opentelemetry_passes_the_context_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    for depth, expected in ((0, TraceContext(PARENT, "a=b", 1)), (MAX_TRACE_DEPTH, None)):
        call = Call("place", b"{}", trace=TraceContext(PARENT, "a=b", depth))
        result = trace_call("Order", "1", call, lambda: CallResult(tasks=(TaskSpec(0, "/restock", b"{}"),)))
        assert result.tasks[0].trace == expected


def test_missing_exporter_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "otlp")
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    start_export(0)
    assert "install quorate-cluster[tracing]" in caplog.text
