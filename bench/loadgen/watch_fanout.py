"""Measures watch fan-out: the delivery latency and event rate for many watchers of one key.

The client reads raw connections through one `epoll` instance. Instead of decoding the responses, it counts a marker
that every written value contains.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import statistics
import time
from typing import Self

import msgspec

from harness.cluster import BenchmarkError
from harness.etcd_cluster import PUT, WATCH
from harness.raw_http2 import RawGrpcConnection
from quorate.net.wire.etcd import etcd_pb2 as pb

KEY = b"watched"
MARKER = b"<seen-by-all-of-them>"
ROUNDS = 200
PUTS_IN_FLIGHT = 8
CONNECTIONS = 100
WAIT_TIMEOUT_S = 30.0


class FanOutResult(msgspec.Struct, frozen=True):
    """The event rate and delivery latency of a watch fan-out measurement.

    The rate is measured with `PUTS_IN_FLIGHT` concurrent puts, and the latency with one put at a time.
    """

    watchers: int
    events_per_second: float
    all_notified_p50_us: float = msgspec.field(name="all_told_p50_us")
    """The time from just before a put is sent until the last watcher has received its event."""
    all_notified_p99_us: float = msgspec.field(name="all_told_p99_us")


class WatcherSet:
    """A context manager that holds many watches of one key, spread over `CONNECTIONS` connections, and a writer."""

    def __init__(self, endpoint: str, count: int) -> None:
        self.count = count
        self._selector = selectors.DefaultSelector()
        self._value = MARKER + os.urandom(100 - len(MARKER))
        self._stack = contextlib.ExitStack()
        self._writer = RawGrpcConnection(endpoint, PUT)
        self._stack.callback(self._writer.socket.close)
        watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=KEY)).SerializeToString()
        for _ in range(CONNECTIONS):
            connection = RawGrpcConnection(endpoint, WATCH)
            self._stack.callback(connection.socket.close)
            self._selector.register(connection.socket, selectors.EVENT_READ, connection)
            connection.request(*[watch] * (count // CONNECTIONS), end_stream=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def put(self) -> None:
        self._writer.request(pb.PutRequest(key=KEY, value=self._value).SerializeToString())

    def read_events(self, timeout_seconds: float) -> int | None:
        """Wait for data and return the number of events in it, or None on timeout."""
        ready = self._selector.select(timeout_seconds)
        return sum(key.data.read_events(MARKER) for key, _ in ready) if ready else None

    def wait_for(self, events: int) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while events > 0:
            events -= self.read_events(1.0) or 0
            if time.monotonic() > deadline:
                raise BenchmarkError(f"{events} events were not delivered within {WAIT_TIMEOUT_S:g} s")

    def wait_until_established(self) -> None:
        """Repeat a put until every watcher receives its event, which shows that all watches exist."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        notified = 0
        while notified != self.count:
            self.put()
            notified = 0
            # Read until no more data arrives, because watch creation responses contain no events.
            while (events := self.read_events(0.5)) is not None:
                notified += events
            if time.monotonic() > deadline:
                raise BenchmarkError(f"only {notified} of {self.count} watchers were notified of a put")


def measure(endpoint: str, watchers: int, seconds: float) -> FanOutResult:
    """Measure delivery latency and then the event rate. Raise `BenchmarkError` if events are missing."""
    with WatcherSet(endpoint, watchers) as watcher_set:
        watcher_set.wait_until_established()
        latencies_us = []
        for _ in range(ROUNDS):
            started = time.perf_counter()
            watcher_set.put()
            watcher_set.wait_for(watchers)
            latencies_us.append((time.perf_counter() - started) * 1e6)
        events = puts = 0
        started = time.perf_counter()
        while time.perf_counter() - started < seconds:
            # Estimate the puts in flight from the undelivered events, so that watchers never fall far behind.
            while puts * watchers - events < PUTS_IN_FLIGHT * watchers:
                watcher_set.put()
                puts += 1
            events += watcher_set.read_events(1.0) or 0
        elapsed_s = time.perf_counter() - started
        watcher_set.wait_for(puts * watchers - events)
    latencies_us.sort()
    return FanOutResult(watchers, events / elapsed_s, statistics.median(latencies_us), latencies_us[ROUNDS * 99 // 100])
