"""A harness for testing watches on a real store, without a server or a cluster.

`WatchHarness` applies batches, and each `WatchClient` reads only when the test says so. Watches catch up over several
event loop iterations, so tests control the number of iterations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from quorate.common.runtime.memory import WATCHES, MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.config import ETCD_REQUEST_BYTES, EtcdConfig
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.watch import WatchManager
from quorate.services.etcd.watch.range_index import NO_END, SINGLE_KEY
from quorate.services.etcd.watch.stream import WatchStream
from tests.support.deadlines import scaled
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import make_authenticator

SETTLE_ITERATIONS = 300


class CountingStore(EtcdStore):
    """A store that counts the reads made on behalf of watches."""

    def __init__(self) -> None:
        super().__init__()
        self.versions_read = 0
        self.previous_version_lookups = 0

    def changes_since(self, from_revision: int) -> Iterator[KeyVersion]:
        for version in super().changes_since(from_revision):
            self.versions_read += 1
            yield version

    def version_before(self, version: KeyVersion) -> KeyVersion | None:
        self.previous_version_lookups += 1
        return super().version_before(version)


def put(key: bytes, value: bytes = b"", **fields: Any) -> bytes:
    return commands.PUT + pb.PutRequest(key=key, value=value, **fields).SerializeToString()


def delete(key: bytes, range_end: bytes = b"") -> bytes:
    return commands.DELETE_RANGE + pb.DeleteRangeRequest(key=key, range_end=range_end).SerializeToString()


def puts_in_one_txn(*pairs: tuple[bytes, bytes]) -> bytes:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=value)) for key, value in pairs]
    return commands.TXN + pb.TxnRequest(success=puts).SerializeToString()


def compact(revision: int) -> bytes:
    return commands.COMPACT + pb.CompactionRequest(revision=revision).SerializeToString()


def create_request(key: bytes, **fields: Any) -> pb.WatchRequest:
    return pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, **fields))


class WatchClient:
    """The client side of one Watch call."""

    def __init__(self, harness: WatchHarness, peer: str) -> None:
        self._harness = harness
        self.call = RecordedCall()
        self.call.peer = peer
        self.stream: WatchStream = harness.manager.open(self.call)
        self.call.handler = self.stream

    def create(self, key: bytes = b"", **fields: Any) -> None:
        self._send(create_request(key, **fields))

    def cancel(self, watch_id: int) -> None:
        self._send(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id)))

    def request_progress(self) -> None:
        self._send(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    def _send(self, request: pb.WatchRequest) -> None:
        self._harness.call_in_loop(lambda: self.stream.on_message(request.SerializeToString()))

    def close(self) -> None:
        self._harness.call_in_loop(self.stream.on_close)

    def read(self) -> None:
        """Read everything that has been sent."""
        self._harness.call_in_loop(self.call.read_all)

    def responses(self, iterations: int = SETTLE_ITERATIONS) -> list[pb.WatchResponse]:
        """Run the event loop and return the responses received since the previous call."""
        self._harness.run_iterations(iterations)
        return self.call.take(pb.WatchResponse)

    def events(self) -> list[tuple[int, bytes, bytes]]:
        """Return (revision, key, value) for each event received since the previous call.

        A deletion has the value b"-".
        """
        return [event for response in self.responses() for event in events_of(response)]


def events_of(response: pb.WatchResponse) -> list[tuple[int, bytes, bytes]]:
    return [
        (event.kv.mod_revision, event.kv.key, b"-" if event.type == pb.Event.DELETE else event.kv.value)
        for event in response.events
    ]


class WatchHarness:
    """A store and a `WatchManager` on an event loop that runs only on demand."""

    def __init__(self, max_request_bytes: int = ETCD_REQUEST_BYTES, **options: Any) -> None:
        self._loop = asyncio.new_event_loop()
        self.errors: list[dict[str, Any]] = []
        self._loop.set_exception_handler(lambda _, context: self.errors.append(context))
        self.store = CountingStore()
        memory = MemoryBudget()
        self.memory = memory.for_use(WATCHES)
        self.manager = WatchManager(
            self.store,
            HeaderWriter(1, 2),
            make_authenticator(self.store),
            EtcdConfig(**options),
            max_request_bytes,
            Scheduler(lambda: 0.0),
            memory,
            StorageQuota(),
        )

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        self._loop.run_until_complete(asyncio.wait_for(work, scaled(5)))

    def call_in_loop(self, action: Callable[[], object]) -> None:
        """Call `action` inside the event loop, without running additional iterations."""

        async def work() -> None:
            action()

        self._loop.run_until_complete(work())

    def run_iterations(self, count: int, measure: Callable[[], int] | None = None) -> list[int]:
        """Run `count` iterations and return how much each increased `measure` (by default, versions read)."""
        deltas: list[int] = []

        async def work() -> None:
            latest = sample()
            for _ in range(count):
                await asyncio.sleep(0)
                latest, previous = sample(), latest
                deltas.append(latest - previous)

        sample = measure or (lambda: self.store.versions_read)
        self._loop.run_until_complete(work())
        return deltas

    def open(self, peer: str = "test") -> WatchClient:
        return WatchClient(self, peer)

    def apply(self, *batch: bytes) -> Sequence[Result]:
        results: list[Result] = []

        def apply() -> None:
            while len(results) < len(batch):
                applied = self.store.apply(batch[len(results) :], 0)
                results.extend(applied)
                if applied:
                    self.manager.on_applied()

        self.call_in_loop(apply)
        return results

    def restore_from(self, other: WatchHarness) -> None:
        """Replace the store's contents with a snapshot of another replica."""
        loader = self.store.restore()
        snapshot = other.store.snapshot()
        for chunk in snapshot:
            loader.feed(chunk)
        snapshot.close()

        def finish() -> None:
            loader.finish()
            self.manager.on_restored()

        self.call_in_loop(finish)

    def close(self) -> None:
        self._loop.close()
        assert not self.errors, self.errors


@contextmanager
def watch_harness(**options: Any) -> Iterator[WatchHarness]:
    harness = WatchHarness(**options)
    try:
        yield harness
    finally:
        harness.close()


def contains(bounds: tuple[bytes, bytes], key: bytes) -> bool:
    start, end = bounds
    return key == start if end == SINGLE_KEY else start <= key and (end == NO_END or key < end)
