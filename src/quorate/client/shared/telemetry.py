"""Spans and metrics by OpenTelemetry, for programs that have imported it before they make their client.

| | |
| --- | --- |
| span `etcdserverpb.KV/Put` | a call to the server, within the caller's span |
| span `acquire lock 'printer'` | waiting for a lock, a permit or a leadership |
| metric `rpc.client.call.duration` | seconds of each call, by method, server and error |
| metric `quorate.acquire.duration` | seconds until it was acquired, by error |
| metric `quorate.lost` | how often something that was held was lost |

Source: OpenTelemetry's semantic conventions for RPC.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Final, TypeVar

from quorate.client.etcd.client import EtcdClient
from quorate.client.shared.config import Settings
from quorate.wire.etcd.protobuf import Message

if TYPE_CHECKING:
    from opentelemetry.metrics import Histogram
    from opentelemetry.trace import SpanKind

M = TypeVar("M", bound=Message)
FIRST_LIMIT_S: Final = 3.0
"""A program that finds no cluster at all says so after this time."""


class Observer:
    """Where OpenTelemetry is not imported: it tells nobody."""

    def call(self, method: str, server: str) -> AbstractContextManager[object]:
        return nullcontext()

    def acquire(self, what: str) -> AbstractContextManager[object]:
        return nullcontext()

    def lost(self) -> None:
        return


class OpenTelemetryObserver(Observer):
    def __init__(self) -> None:
        from opentelemetry import metrics, trace

        self._tracer = trace.get_tracer("quorate")
        self._client, self._internal = trace.SpanKind.CLIENT, trace.SpanKind.INTERNAL
        meter = metrics.get_meter("quorate")
        self._calls = meter.create_histogram("rpc.client.call.duration", "s", "Duration of calls to the server")
        self._acquisitions = meter.create_histogram("quorate.acquire.duration", "s", "Waiting for what others hold")
        self._losses = meter.create_counter("quorate.lost", "1", "Locks, permits and leaderships that were lost")

    def call(self, method: str, server: str) -> AbstractContextManager[object]:
        host, _, port = server.rpartition(":")
        attributes: dict[str, str | int] = {"rpc.system.name": "grpc", "rpc.method": method, "server.address": host}
        if port:
            attributes["server.port"] = int(port)
        return self._observed(method, self._client, self._calls, attributes)

    def acquire(self, what: str) -> AbstractContextManager[object]:
        return self._observed(f"acquire {what}", self._internal, self._acquisitions, {})

    def lost(self) -> None:
        self._losses.add(1)

    @contextmanager
    def _observed(
        self, name: str, kind: SpanKind, histogram: Histogram, attributes: dict[str, str | int]
    ) -> Iterator[None]:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            with self._tracer.start_as_current_span(name, kind=kind, attributes=attributes):
                yield
        except BaseException as error:
            attributes["error.type"] = type(error).__name__
            raise
        finally:
            histogram.record(loop.time() - began_s, attributes)


class ObservedClient(EtcdClient):
    """Tells `observer` of each call."""

    observer: Observer

    async def call(self, method: str, request: Message, kind: type[M]) -> M:
        with self.observer.call(f"etcdserverpb.{method}", self.member):
            return await super().call(method, request, kind)


def make_client(settings: Settings) -> tuple[EtcdClient, Observer]:
    """The connection of a client, and who is told of what it does."""
    to = (settings.endpoints, settings.random, settings.timeout_s, settings.tls, settings.user, settings.password)
    how = (*to, FIRST_LIMIT_S)
    if "opentelemetry" not in sys.modules:
        return EtcdClient(*how), Observer()
    client = ObservedClient(*how)
    client.observer = OpenTelemetryObserver()
    return client, client.observer
