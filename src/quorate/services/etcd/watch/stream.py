"""Decodes and validates the create, cancel and progress requests of one Watch call, and assigns watch IDs.

One call can carry many watchers of one client.

The responses follow `etcdserver/api/v3rpc/watch.go` and `mvcc/watcher.go` in etcd 3.4.
"""

from __future__ import annotations

from typing import Final, Protocol

from google.protobuf.message import DecodeError

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.watch.range_index import NO_END, SINGLE_KEY
from quorate.services.etcd.watch.watcher_group import Watcher, WatchFilter, WatchStreamState

RANGE_IS_EMPTY: Final = "mvcc: watcher range is empty"
MAX_FILTERS: Final = 1_000
"""There are only two kinds, but a request has room for a million repetitions, which would take 100 ms to search."""
_NOPUT: Final = pb.WatchCreateRequest.NOPUT
_NODELETE: Final = pb.WatchCreateRequest.NODELETE
DUPLICATE_WATCH_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"


class WatchRequestHandler(Protocol):
    """Receives the decoded requests and flow-control events of watch streams. `WatchManager` implements it."""

    def denial_reason(self, stream: WatchStreamState, key: bytes, end: bytes) -> str | None:
        """Return why the stream's client may not watch this key range, or None if it may."""
        ...

    def create(
        self,
        stream: WatchStreamState,
        watch_id: int,
        watch_filter: WatchFilter,
        start_revision: int,
        allows_fragments: bool,
        wants_progress: bool,
    ) -> None: ...

    def reject(self, stream: WatchStreamState, reason: str) -> None: ...

    def cancel(self, watcher: Watcher) -> None: ...

    def request_progress(self, stream: WatchStreamState) -> None: ...

    def resume(self, stream: WatchStreamState) -> None: ...

    def close(self, stream: WatchStreamState) -> None: ...


class WatchStream(WatchStreamState):
    """Decodes and validates the requests of one Watch call, and assigns watch IDs."""

    __slots__ = ("_manager", "_next_id")

    def __init__(self, manager: WatchRequestHandler, call: Call) -> None:
        super().__init__(call)
        self._manager = manager
        self._next_id = 0

    # --- quorate.net.grpc.api.StreamHandler ---

    def on_message(self, message: bytes) -> None:
        try:
            request = pb.WatchRequest.FromString(message)
        except DecodeError as error:
            self.call.fail(Code.INTERNAL, f"grpc: failed to unmarshal the received message {error}")
            return
        request_type = request.WhichOneof("request_union")
        if request_type == "create_request":
            self._create(request.create_request)
        elif request_type == "cancel_request":
            self._cancel(request.cancel_request.watch_id)
        elif request_type == "progress_request":
            self._manager.request_progress(self)
        # Like etcd, ignore unknown request types.

    def on_half_close(self) -> None:
        """Keep the stream open, because a client that has no more requests may still want its events."""

    def on_writable(self) -> None:
        self._manager.resume(self)

    def on_close(self) -> None:
        self._manager.close(self)

    # --- requests ---

    def _create(self, request: pb.WatchCreateRequest) -> None:
        key = request.key or b"\0"
        end = request.range_end or SINGLE_KEY
        reason = self._manager.denial_reason(self, key, end)
        if reason is not None:
            self._manager.reject(self, reason)
            return
        if end not in (SINGLE_KEY, NO_END) and key >= end:
            self._manager.reject(self, RANGE_IS_EMPTY)
            return
        watch_id = request.watch_id
        if watch_id == 0:
            watch_id = self._allocate_id()
        elif watch_id in self.watchers:
            self._manager.reject(self, DUPLICATE_WATCH_ID)
            return
        filters = request.filters
        if len(filters) > MAX_FILTERS:
            self._manager.reject(self, f"quorate: a watch has at most {MAX_FILTERS} filters, not {len(filters)}")
            return
        wants_puts, wants_deletes = (_NOPUT not in filters, _NODELETE not in filters) if filters else (True, True)
        watch_filter = WatchFilter(key, end, request.prev_kv, wants_puts, wants_deletes)
        self._manager.create(
            self, watch_id, watch_filter, request.start_revision, request.fragment, request.progress_notify
        )

    def _allocate_id(self) -> int:
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def _cancel(self, watch_id: int) -> None:
        watcher = self.watchers.get(watch_id)
        if watcher is not None:
            self._manager.cancel(watcher)
