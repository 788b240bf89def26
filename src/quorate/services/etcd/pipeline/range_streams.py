"""Serves etcd 3.7's RangeStream, which returns the result of a Range in many small messages.

The read queue obtains the read index and checks the permissions, as for any read. The stream then stays at one
revision, and encodes each message only when the client is ready for it. It does not pin that revision, because a client
that stops reading would then prevent compaction. As in etcd, a compaction that passes the revision ends the stream.

Source: `RangeStream` in etcd's `server/etcdserver/v3_server.go`.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Final

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest
from quorate.net.wire.etcd.fast_encode import bytes_field
from quorate.services.etcd.auth.authenticator import Authenticator, StreamAuthenticator
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.range import revision_error
from quorate.services.etcd.mvcc.range_stream import selection_bytes, stream_range
from quorate.services.etcd.pipeline import validation
from quorate.services.etcd.pipeline.async_handlers import LOW_WATER_BYTES
from quorate.services.etcd.pipeline.decode import decode
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store.store import EtcdStore

RANGE_STREAM_PATH: Final = "/etcdserverpb.KV/RangeStream"
STREAM_OVERHEAD_BYTES: Final = 16 << 10
"""The memory of one stream's generators and its batches of references."""


@dataclass(slots=True)
class RangeStreams:
    """Opens the RangeStream calls of one node, and holds what they share."""

    store: EtcdStore
    read_queue: ReadQueue
    header: HeaderWriter
    authenticator: Authenticator
    scheduler: Scheduler
    budget: MemoryBudget
    senders: dict[Call, _Sender] = field(default_factory=dict)
    """The streams that have left the read queue and have not ended."""
    _checked_state: tuple[int, int] = (0, 0)

    def open(self, call: Call) -> StreamHandler:
        return _Handler(self, call)

    def tick(self) -> None:
        """End the streams that may not continue. One that waits for its client would keep compacted values alive."""
        state = self.store.compacted_revision, self.store.auth_store.change_count
        if state != self._checked_state:
            self._checked_state = state
            if self.senders:
                self.scheduler.start(self._check_all(), Priority.BACKGROUND)

    def _check_all(self) -> Steps[None]:
        for sender in list(self.senders.values()):
            sender.check()
            yield 10

    def on_restored(self) -> None:
        """End all streams, because they would keep the replaced keyspace in memory."""
        for call in list(self.senders):
            call.fail(*EtcdError.TIMEOUT.value)


class _Handler:
    """The `StreamHandler` of one RangeStream call, which passes its request through the read queue to a `_Sender`."""

    def __init__(self, streams: RangeStreams, call: Call) -> None:
        self._streams = streams
        self._call = call
        self._peer = call.peer
        self._has_request = False
        self._reserved_bytes = 0

    def on_message(self, message: bytes) -> None:
        call, queue = self._call, self._streams.read_queue
        if self._has_request:
            call.fail(Code.INTERNAL, "cardinality violation: this method has one request")
            return
        self._has_request = True
        request = decode(RangeRequest, call, message)
        if request is None:
            return
        error = EtcdError.CORRUPT if self._streams.store.is_halted else validation.check_range(request)
        if error is not None:
            call.fail(*error.value)
            return
        enqueue = queue.add_serializable if request.serializable else queue.add_linearizable
        enqueue(call, request, self._start, len(message))

    def _start(self, request: RangeRequest) -> None:
        streams, store = self._streams, self._streams.store
        if (error := revision_error(request.revision, store.revision, store.compacted_revision)) is not None:
            raise EtcdRequestError(error)
        revision = request.revision if request.revision > 0 else store.revision
        view = store.view_at(revision)
        size_bytes = STREAM_OVERHEAD_BYTES + 3 * request.ByteSize() + selection_bytes(view, request)
        if not streams.budget.reserve(self._peer, size_bytes):
            raise EtcdRequestError(EtcdError.TOO_MANY_REQUESTS)
        self._reserved_bytes = size_bytes
        streams.read_queue.completed_count += 1
        streams.senders[self._call] = _Sender(streams, self._call, request, revision, stream_range(view, request))
        self.on_writable()

    def on_half_close(self) -> None:
        if not self._has_request:
            self._call.fail(Code.UNKNOWN, "EOF")

    def on_writable(self) -> None:
        if (sender := self._streams.senders.get(self._call)) is not None:
            sender.resume()

    def on_close(self) -> None:
        if self._streams.senders.pop(self._call, None) is not None:
            self._streams.budget.release(self._peer, self._reserved_bytes)


class _Sender:
    """Sends the messages of one RangeStream call as fast as its client reads them."""

    def __init__(
        self,
        streams: RangeStreams,
        call: Call,
        request: RangeRequest,
        revision: int,
        steps: Generator[int | bytes, None, bytes],
    ) -> None:
        self._streams = streams
        self._call = call
        self._request = request
        self._revision = revision
        self._header_revision = streams.store.revision
        self._steps = steps
        self._caller = StreamAuthenticator(streams.authenticator, call)
        self._is_running = False

    def check(self) -> None:
        """Fail the call if its user may no longer read the range, or if its revision was compacted."""
        if self._call.is_done:
            return
        try:
            if (permissions := self._caller.permissions_if_enabled()) is not None:
                permissions.check_read(self._request.key, self._request.range_end)
            if self._revision < self._streams.store.compacted_revision:
                raise EtcdRequestError(EtcdError.COMPACTED)
        except EtcdRequestError as rejection:
            self._call.fail(*rejection.error.value)

    def resume(self) -> None:
        if not self._is_running:
            self._is_running = True
            self._streams.scheduler.spawn(self._send_while_writable(), Priority.BULK, self._call.peer)

    def _send_while_writable(self) -> Steps[None]:
        while True:
            self.check()
            if self._call.is_done or self._call.unsent_bytes() > LOW_WATER_BYTES:
                self._is_running = False
                return
            yield self._step()

    def _step(self) -> int:
        """Read on or send one message, and return the cost."""
        try:
            item = next(self._steps)
        except StopIteration as stop:
            self._call.send(bytes_field(1, self._streams.header.write(self._header_revision) + stop.value))
            self._call.finish()
            return TURN_WORK
        if isinstance(item, int):
            return item
        self._call.send(bytes_field(1, item))
        return TURN_WORK
