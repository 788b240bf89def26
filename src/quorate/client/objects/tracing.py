"""OpenTelemetry spans and W3C trace headers for the objects clients, if the program uses OpenTelemetry."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, cast


def traced[F: Callable[..., Coroutine[Any, Any, Any]]](send: F) -> F:
    """Decorate `send(self, method, path, ...)`, so that a request and all its retries are one client span."""

    async def send_in_span(self: object, method: str, path: str, *args: Any, **kwargs: Any) -> Any:
        from opentelemetry import trace

        name = f"{method} {_route_of(path)}"
        with trace.get_tracer("quorate").start_as_current_span(name, kind=trace.SpanKind.CLIENT):
            return await send(self, method, path, *args, **kwargs)

    @functools.wraps(send)
    def wrapper(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return (send_in_span if _has_provider() else send)(*args, **kwargs)

    return cast(F, wrapper)


def with_trace_headers(headers: Mapping[str, str]) -> Mapping[str, str]:
    """Return the headers together with the `traceparent` and `tracestate` of the current span, if there is one."""
    if "opentelemetry.trace" not in sys.modules:
        return headers
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    extended = dict(headers)
    TraceContextTextMapPropagator().inject(extended)
    return extended


def _has_provider() -> bool:
    """Return whether tracing is configured. Many libraries import OpenTelemetry without that."""
    if "opentelemetry.trace" not in sys.modules:
        return False
    from opentelemetry import trace

    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


def _route_of(path: str) -> str:
    """Return the path without its query, object key or task id, so that the number of span names stays small."""
    parts = path.partition("?")[0].split("/")
    key_index = 3 if parts[1] == "-" else 2
    return "/".join("{key}" if index == key_index else part for index, part in enumerate(parts))
