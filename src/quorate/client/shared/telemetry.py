"""OpenTelemetry spans and metrics for the client.

They are enabled if the program imports `opentelemetry` before it creates a client.

| Signal | Meaning |
| --- | --- |
| span `etcdserverpb.KV/Put` | A request to the server, as a child of the caller's span |
| span `acquire lock 'printer'` | The wait for a lock, permit or leadership |
| metric `rpc.client.call.duration` | Request duration in seconds, by method, server and error |
| metric `quorate.acquire.duration` | Wait for a lock, permit or leadership in seconds, by error |
| metric `quorate.lost` | The number of lost locks, permits and leaderships |

The names follow OpenTelemetry's semantic conventions for RPC.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

from google.protobuf.message import Message

from quorate.client.etcd.client import EtcdClient
from quorate.client.shared.config import ClientSettings

if TYPE_CHECKING:
    from opentelemetry.metrics import Histogram, Meter
    from opentelemetry.trace import SpanKind

FIRST_CONNECT_TIMEOUT_S: Final = 3.0
"""A client that has never reached a server reports an error after this time."""
_CALL_BOUNDS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
_WAIT_BOUNDS_S: Final = (*_CALL_BOUNDS_S, 30.0, 60.0, 300.0, 900.0, 3600.0)


class TelemetryObserver:
    """No-op telemetry hooks for a client's requests, lock waits and lost locks, used when OpenTelemetry is absent."""

    def observe_call(self, method: str, server: str) -> AbstractContextManager[object]:
        return nullcontext()

    def observe_acquire(self, description: str) -> AbstractContextManager[object]:
        return nullcontext()

    def record_loss(self) -> None:
        return


class OpenTelemetryObserver(TelemetryObserver):
    """Records requests, lock waits and lost locks as OpenTelemetry spans and metrics."""

    def __init__(self) -> None:
        from opentelemetry import metrics, trace

        self._tracer = trace.get_tracer("quorate")
        self._client_kind, self._internal_kind = trace.SpanKind.CLIENT, trace.SpanKind.INTERNAL
        meter = metrics.get_meter("quorate")
        self._call_duration = _create_histogram(
            meter, "rpc.client.call.duration", "Duration of calls to the server", _CALL_BOUNDS_S
        )
        self._acquire_duration = _create_histogram(
            meter, "quorate.acquire.duration", "Time spent waiting for locks, permits and leaderships", _WAIT_BOUNDS_S
        )
        self._losses = meter.create_counter("quorate.lost", "1", "Locks, permits and leaderships that were lost")

    def observe_call(self, method: str, server: str) -> AbstractContextManager[object]:
        host, _, port = server.rpartition(":")
        attributes: dict[str, str | int] = {"rpc.system.name": "grpc", "rpc.method": method, "server.address": host}
        if port:
            attributes["server.port"] = int(port)
        return self._observe(method, self._client_kind, self._call_duration, attributes)

    def observe_acquire(self, description: str) -> AbstractContextManager[object]:
        return self._observe(f"acquire {description}", self._internal_kind, self._acquire_duration, {})

    def record_loss(self) -> None:
        self._losses.add(1)

    @contextmanager
    def _observe(
        self, name: str, kind: SpanKind, histogram: Histogram, attributes: dict[str, str | int]
    ) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            with self._tracer.start_as_current_span(name, kind=kind, attributes=attributes):
                yield
        except BaseException as error:
            attributes["error.type"] = type(error).__name__
            raise
        finally:
            histogram.record(loop.time() - started_s, attributes)


def _create_histogram(meter: Meter, name: str, description: str, bounds_s: tuple[float, ...]) -> Histogram:
    """Return a histogram in seconds. OpenTelemetry's default buckets suit milliseconds: the first ones are 0 and 5."""
    try:
        return meter.create_histogram(name, "s", description, explicit_bucket_boundaries_advisory=bounds_s)
    except TypeError:  # Another library may have imported a version before 1.30, which must not break the client.
        return meter.create_histogram(name, "s", description)


class ObservedClient(EtcdClient):
    """An `EtcdClient` that reports each unary call to a telemetry observer."""

    observer: TelemetryObserver

    async def call[M: Message](self, method: str, request: Message, response_type: type[M]) -> M:
        with self.observer.observe_call(method[1:] if method[0] == "/" else f"etcdserverpb.{method}", self.member):
            return await super().call(method, request, response_type)


def make_client(settings: ClientSettings) -> tuple[EtcdClient, TelemetryObserver]:
    """Create the etcd client and its observer, with OpenTelemetry if the program has imported it."""
    connection_args = (
        settings.endpoints,
        settings.random,
        settings.timeout_s,
        settings.tls,
        settings.user,
        settings.password,
    )
    args = (*connection_args, FIRST_CONNECT_TIMEOUT_S)
    if "opentelemetry" not in sys.modules:
        return EtcdClient(*args, redirection=settings.redirection), TelemetryObserver()
    client = ObservedClient(*args, redirection=settings.redirection)
    client.observer = OpenTelemetryObserver()
    return client, client.observer
