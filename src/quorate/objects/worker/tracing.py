"""OpenTelemetry spans for the methods, transactions, activities and webhooks that a worker runs.

Nodes only carry a `TraceContext`, in calls and in stored tasks. Workers create and export the spans, so that spans of
user code become their children, and the consensus process runs no exporter. Work without a context never gets here.
A worker without OpenTelemetry passes the context on.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from msgspec.structs import replace

from quorate.common.text import split_list
from quorate.objects.model.outbound import host_of
from quorate.objects.protocol.messages import (
    MAX_TRACE_DEPTH,
    ActivityResult,
    ActivityWork,
    Call,
    CallResult,
    OutboundRequest,
    RunActivity,
    RunTransaction,
    TraceContext,
    TransactionResult,
)
from quorate.objects.protocol.request_id import key_of

if TYPE_CHECKING:
    from opentelemetry.trace import Span

_log = logging.getLogger(__name__)

EXPORT_DELAY_MS: Final = 200
"""Workers end by SIGKILL, which loses the unsent spans, so they export sooner than the SDK's default of 5 seconds."""

Respond: TypeAlias = Callable[[TransactionResult | ActivityResult], None]
R = TypeVar("R", bound=CallResult | TransactionResult | ActivityResult | None)


def start_export(node: int | str) -> None:
    """Export spans as the OTEL_* variables describe, unless the user's code has installed its own provider."""
    has_endpoint = bool(_otlp_setting("ENDPOINT"))
    exporters = os.environ.get("OTEL_TRACES_EXPORTER") or ("otlp" if has_endpoint else "none")
    if exporters == "none" or os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true":
        return
    try:
        _install_provider(split_list(exporters), node)
    except ImportError as error:
        _log.error("traces are not exported: %s; install quorate-cluster[tracing]", error)
    except Exception as error:  # OpenTelemetry's specification forbids failing the application.
        _log.error("traces are not exported: %s; check the OTEL_* variables", error)


def _otlp_setting(name: str) -> str | None:
    return os.environ.get(f"OTEL_EXPORTER_OTLP_TRACES_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}")


def _install_provider(exporters: list[str], node: int | str) -> None:
    from importlib.metadata import entry_points

    from opentelemetry import trace
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return
    defaults = Resource.create({"service.name": "quorate", "quorate.node": node})
    provider = TracerProvider(resource=defaults.merge(OTELResourceDetector().detect()))
    installed = entry_points(group="opentelemetry_traces_exporter")
    delay_ms = None if os.environ.get("OTEL_BSP_SCHEDULE_DELAY") else EXPORT_DELAY_MS
    for name in exporters:
        if name == "otlp":
            name = "otlp_proto_" + (_otlp_setting("PROTOCOL") or "http").removesuffix("/protobuf")
        if name not in installed.names:
            raise ValueError(f"the exporter {name} is not installed, only {', '.join(sorted(installed.names))}")
        # This processor exports in its own thread, and drops spans when its queue is full.
        provider.add_span_processor(BatchSpanProcessor(installed[name].load()(), schedule_delay_millis=delay_ms))
    trace.set_tracer_provider(provider)


class _WorkSpan:
    """The span of one execution, and the context for the work that it causes."""

    def __init__(self, span: Span | None, context: TraceContext | None) -> None:
        self._span = span
        self.context = context

    def annotate(self, result: R) -> R:
        """Record the result's error, and return the result with this span as the parent of its tasks or callback."""
        if result is None:
            return result
        if result.problem is not None and self._span is not None:
            from opentelemetry.trace import StatusCode

            # The message is left out, because it can contain user data.
            self._span.set_attribute("error.type", result.problem.name)
            self._span.set_status(StatusCode.ERROR, result.problem.name)
        if self.context is None:
            return result
        if isinstance(result, ActivityResult):
            return replace(result, trace=self.context)
        tasks = [replace(task, trace=self.context.as_link() if task.cron else self.context) for task in result.tasks]
        return replace(result, tasks=tuple(tasks))


@contextmanager
def _start_span(name: str, kind: str, parent: TraceContext, attributes: Mapping[str, str | int]) -> Iterator[_WorkSpan]:
    is_link = parent.depth >= MAX_TRACE_DEPTH
    depth = 1 if is_link else parent.depth + 1
    if "opentelemetry.trace" not in sys.modules:
        yield _WorkSpan(None, None if is_link else replace(parent, depth=depth))
        return
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    propagator = TraceContextTextMapPropagator()
    context, links = propagator.extract(parent.headers()), []
    if is_link:
        context, links = Context(), [trace.Link(trace.get_current_span(context).get_span_context())]
    tracer = trace.get_tracer("quorate")
    with tracer.start_as_current_span(name, context, trace.SpanKind[kind], attributes, links) as span:
        headers: dict[str, str] = {}
        propagator.inject(headers)
        yield _WorkSpan(span, TraceContext.from_headers(headers, depth))


def trace_call(class_name: str, key: str, call: Call, run: Callable[..., R], *args: object) -> R:
    """Return `run(*args)`, which executes a method call that has a trace context, from within a span."""
    assert call.trace is not None
    attributes = {"quorate.object.key": key, "quorate.request.id": key_of(call.request_id)}
    with _start_span(f"{class_name}.{call.method}", _kind_of(call), call.trace, attributes) as span:
        return span.annotate(run(*args))


async def trace_work(
    work: RunTransaction | ActivityWork, run: Callable[[Any, Respond], Awaitable[None]], respond: Respond
) -> None:
    """Await `run(work, respond)` within a span, for work that has a trace context."""
    assert work.trace is not None
    attributes: dict[str, str | int]
    if isinstance(work, RunTransaction):
        name, kind, attributes = work.transaction, _kind_of(work), {"quorate.request.id": key_of(work.request_id)}
    elif isinstance(work, RunActivity):
        name, kind = work.activity, "CONSUMER"
        attributes = {"quorate.request.id": work.task_id, "quorate.attempt": work.attempt}
    else:  # The path and the query of a webhook are often secret.
        name, kind, attributes = "POST", "CLIENT", {"http.request.method": "POST", "server.address": host_of(work.url)}
    with _start_span(name, kind, work.trace, attributes) as span:
        if isinstance(work, OutboundRequest) and span.context is not None and not _has_own_context(work):
            work = replace(work, headers=(*work.headers, *span.context.headers().items()))
        await run(work, lambda result: respond(span.annotate(result)))


def _kind_of(work: Call | RunTransaction) -> str:
    return "CONSUMER" if work.caller is None else "SERVER"


def _has_own_context(request: OutboundRequest) -> bool:
    return any(name.lower() in ("traceparent", "tracestate") for name, _ in request.headers)
