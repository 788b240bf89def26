"""Multiplexes a client's watches over one gRPC stream and resumes them after a reconnection."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from typing import Final

from quorate.client.etcd.auth import Authenticator, may_be_token_error
from quorate.client.etcd.errors import EtcdClientClosed
from quorate.net.grpc.client.channel import Channel, ClientStream
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)

PATH: Final = "/etcdserverpb.Watch/Watch"
REQUIRE_LEADER: Final = (("hasleader", "true"),)
"""Makes a member without a leader reject the request instead of holding it, so that the client can try another."""
NO_WATCH_ID: Final = -1
"""The watch ID of a response that concerns all watches (progress) or none (a rejected create request)."""


class Watch:
    """An asynchronous iterator over the responses of one etcd watch, across reconnections.

    Each connection starts with a `created` response. Later responses contain either the events of whole revisions, or
    no events, which makes them progress notifications. The iteration ends after a `canceled` response, or when the
    client is closed.
    """

    def __init__(self, stream: WatchStream, request: WatchCreateRequest) -> None:
        self.request = request
        self.next_revision = request.start_revision
        """The first revision that the watch has not yet delivered, according to the server. It is 0 until the start
        revision is known.
        """
        self.resume_revision = request.start_revision
        """The revision from which the watch resumes on a new connection.

        A response to `request_progress` does not advance it. etcd 3.4, and 3.5 before 3.5.8, sends that response
        immediately, even to watches that are still catching up, so earlier events may still follow (etcd issue 15220).
        """
        self.is_closed = False
        self._stream = stream
        self._responses: deque[WatchResponse] = deque()
        self._wakeup = asyncio.Event()
        self._partial_response: WatchResponse | None = None
        """The fragments received so far of a fragmented response."""
        self.was_denied = False
        """Whether the server rejected this watch's token on the previous stream. The next stream uses a new token."""

    def cancel(self) -> None:
        """Cancel the watch. Responses in flight are still delivered. While disconnected, the watch ends immediately."""
        self._stream.cancel(self)

    def __aiter__(self) -> AsyncIterator[WatchResponse]:
        return self

    async def __anext__(self) -> WatchResponse:
        while not self._responses:
            if self.is_closed:
                raise StopAsyncIteration
            self._wakeup.clear()
            await self._wakeup.wait()
        return self._responses.popleft()

    # --- called by WatchStream -------------------------------------------------------------------------

    def on_response(self, response: WatchResponse) -> None:
        """Reassemble fragments, advance the revisions and queue the response for the iterator."""
        if self._partial_response is not None:
            self._partial_response.events.extend(response.events)
            self._partial_response.fragment = response.fragment
            response = self._partial_response
        self._partial_response = response if response.fragment else None
        if self._partial_response is not None:
            return
        if response.canceled:
            self.is_closed = True
        elif response.events:
            self._advance_to(response.events[-1].kv.mod_revision + 1)
        elif not response.created or not self.next_revision:
            # This is a progress notification, or the creation of a watch that starts after the current revision.
            self._advance_to(response.header.revision + 1, is_reliable=response.watch_id != NO_WATCH_ID)
        self._responses.append(response)
        self._wakeup.set()

    def _advance_to(self, revision: int, *, is_reliable: bool = True) -> None:
        self.next_revision = max(self.next_revision, revision)
        if is_reliable:
            self.resume_revision = max(self.resume_revision, revision)

    def connection_lost(self) -> None:
        """Discard the fragments of an incomplete response, which the next stream delivers again."""
        self._partial_response = None

    def close(self) -> None:
        self.is_closed = True
        self._wakeup.set()


class WatchStream:
    """Multiplexes all watches of an etcd client over one gRPC stream, and resumes them after a reconnection."""

    def __init__(self, authenticator: Authenticator | None = None) -> None:
        self._authenticator = authenticator
        self._lacks_token = False
        """Whether the stream was opened after an incomplete login. Its auth errors then do not end a watch."""
        self._watches_by_id: dict[int, Watch] = {}
        """The open watches. A watch keeps its ID on every stream."""
        self._created: dict[int, None] = {}
        """IDs of the watches that the server has confirmed on the current stream."""
        self._cancelling: dict[int, None] = {}
        self._last_watch_id = 0
        self._stream: ClientStream | None = None
        self._has_watches = asyncio.Event()
        self._closed = False

    def add(self, request: WatchCreateRequest) -> Watch:
        """Create a watch. Raises `EtcdClientClosed` if the client is closed."""
        if self._closed:
            raise EtcdClientClosed("the client is closed")
        # Copy the request. This also converts a message of the `protobuf` package to our own class.
        watch = Watch(self, WatchCreateRequest.FromString(request.SerializeToString()))
        self._last_watch_id += 1
        self._watches_by_id[self._last_watch_id] = watch
        self._send_create(self._last_watch_id, watch)
        self._has_watches.set()
        return watch

    def _send_create(self, watch_id: int, watch: Watch) -> None:
        if self._stream is not None:
            request = copying.replace(watch.request, watch_id=watch_id, start_revision=watch.resume_revision)
            self._stream.send(WatchRequest(create_request=request).SerializeToString())

    def cancel(self, watch: Watch) -> None:
        """Ask the server to cancel `watch`, or end it immediately if there is no stream."""
        watch_id = next((watch_id for watch_id, other in self._watches_by_id.items() if other is watch), None)
        if watch_id is None:
            return
        if self._stream is None:
            del self._watches_by_id[watch_id]
            watch.close()
        else:
            self._cancelling[watch_id] = None
            request = WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id))
            self._stream.send(request.SerializeToString())

    def request_progress(self) -> None:
        """Request a progress notification for all watches, which the server sends once they have caught up."""
        if self._stream is not None:
            self._stream.send(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())

    async def wait_for_watch(self) -> None:
        """Wait until at least one watch is open."""
        while not self._watches_by_id:
            self._has_watches.clear()
            await self._has_watches.wait()

    async def serve(self, channel: Channel) -> None:
        """Open the stream once there is a watch, and run it until it ends. Raises `GrpcError`."""
        await self._has_watches.wait()
        self._lacks_token = self._authenticator is not None and self._authenticator.lacks_token(channel)
        self._stream = channel.stream(PATH, REQUIRE_LEADER)
        try:
            for watch_id, watch in self._watches_by_id.items():
                self._send_create(watch_id, watch)
            async for message in self._stream:
                self._on_response(WatchResponse.FromString(message))
        finally:
            self._stream.cancel()
            self._stream = None
            self._created.clear()
            for watch_id in self._cancelling:
                self._watches_by_id.pop(watch_id).close()
            self._cancelling.clear()
            for watch in self._watches_by_id.values():
                watch.connection_lost()

    def _on_response(self, response: WatchResponse) -> None:
        watch_id = response.watch_id
        if watch_id == NO_WATCH_ID and not response.canceled:
            for created_id in self._created:
                self._watches_by_id[created_id].on_response(response)
            return
        if watch_id == NO_WATCH_ID:
            # A create request was rejected. The server responds in order, so it was the oldest unconfirmed one.
            watch_id = next(
                (pending_id for pending_id in self._watches_by_id if pending_id not in self._created), NO_WATCH_ID
            )
        watch = self._watches_by_id.get(watch_id)
        if watch is None:
            return
        is_final = self._authenticator is None or (watch.was_denied and not self._lacks_token)
        if may_be_token_error(response.cancel_reason) and not is_final:
            watch.was_denied = not self._lacks_token
            raise GrpcError(*EtcdError.INVALID_TOKEN.value)
        watch.was_denied = False
        if response.canceled:
            del self._watches_by_id[watch_id]
            self._created.pop(watch_id, None)
            self._cancelling.pop(watch_id, None)
        elif response.created:
            self._created[watch_id] = None
        watch.on_response(response)

    def close(self) -> None:
        self._closed = True
        for watch in self._watches_by_id.values():
            watch.close()
        self._watches_by_id.clear()
        self._created.clear()
