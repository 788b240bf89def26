"""One call of Watch: many watches of one client.  `quorate.net.grpc.api.StreamHandler`.

Source of what is answered: etcd 3.4's `etcdserver/api/v3rpc/watch.go` and `mvcc/watcher.go`.
"""

from __future__ import annotations

from typing import Final, Protocol

from google.protobuf.message import DecodeError

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.services.etcd.watch.memory_quota import Account
from quorate.services.etcd.watch.range_index import NO_END, SINGLE
from quorate.services.etcd.watch.watcher_group import StreamState, Subject, Watch
from quorate.wire.etcd import etcd_pb2 as pb

RANGE_IS_EMPTY: Final = "mvcc: watcher range is empty"
_NOPUT: Final = pb.WatchCreateRequest.NOPUT
_NODELETE: Final = pb.WatchCreateRequest.NODELETE
ID_IS_TAKEN: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class WatchRequestHandler(Protocol):
    """Receives the decoded requests and the flow-control events of watch streams.  `Watching` implements it."""

    def why_denied(self, stream: StreamState, key: bytes, end: bytes) -> str | None:
        """Return why the stream's client may not watch this key range, or None if it may."""
        ...

    def create(
        self, stream: StreamState, watch_id: int, subject: Subject, start: int, may_split: bool, wants_progress: bool
    ) -> None: ...

    def refuse(self, stream: StreamState, reason: str) -> None: ...

    def cancel(self, watch: Watch) -> None: ...

    def request_progress(self, stream: StreamState) -> None: ...

    def resume(self, stream: StreamState) -> None: ...

    def close(self, stream: StreamState) -> None: ...


class WatchStream(StreamState):
    """Decodes and validates the requests of one Watch call, and assigns watch ids."""

    __slots__ = ("_next_id", "_watching")

    def __init__(self, watching: WatchRequestHandler, call: Call, account: Account) -> None:
        super().__init__(call, account)
        self._watching = watching
        self._next_id = 0

    # --- quorate.net.grpc.api.StreamHandler ---

    def message(self, message: bytes) -> None:
        try:
            request = pb.WatchRequest.FromString(message)
        except DecodeError as error:
            self.call.fail(Code.INTERNAL, f"grpc: failed to unmarshal the received message {error}")
            return
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif kind == "progress_request":
            self._watching.request_progress(self)
        # etcd passes over what it does not know.

    def half_closed(self) -> None:
        """Nothing: who has no more requests may still want the events."""

    def writable(self) -> None:
        self._watching.resume(self)

    def closed(self) -> None:
        self._watching.close(self)

    # --- requests ---

    def _create(self, request: pb.WatchCreateRequest) -> None:
        key = request.key or b"\0"
        end = request.range_end or SINGLE
        denied = self._watching.why_denied(self, key, end)
        if denied is not None:
            self._watching.refuse(self, denied)
            return
        if end not in (SINGLE, NO_END) and key >= end:
            self._watching.refuse(self, RANGE_IS_EMPTY)
            return
        watch_id = request.watch_id
        if watch_id == 0:
            watch_id = self._draw_id()
        elif watch_id in self.watches:
            self._watching.refuse(self, ID_IS_TAKEN)
            return
        filters = request.filters
        wants_puts, wants_deletes = (_NOPUT not in filters, _NODELETE not in filters) if filters else (True, True)
        subject = Subject(key, end, request.prev_kv, wants_puts, wants_deletes)
        self._watching.create(
            self, watch_id, subject, request.start_revision, request.fragment, request.progress_notify
        )

    def _draw_id(self) -> int:
        while self._next_id in self.watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watch = self.watches.get(watch_id)
        if watch is not None:
            self._watching.cancel(watch)
