"""Multiplexes a client's watches over one gRPC stream and resumes them after a reconnection.

The client proposes an ID for each watch. `etcd grpc-proxy` ignores it, assigns its own IDs from 0, and confirms watches
out of order. A stream therefore has only one create request in flight, until the server has accepted a proposed ID.
"""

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
CREATE_TIMEOUT_S: Final = 5.0
"""How long one create request may delay the others. The proxy never responds if its server rejects a watch."""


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
        """Cancel the watch. Responses in flight are still delivered. A watch that was not sent ends at once."""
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
        self._watches: dict[Watch, int | None] = {}
        """The open watches, each with the ID that the server has confirmed on the current stream."""
        self._unsent: deque[Watch] = deque()
        self._creating: dict[int, Watch] = {}
        """The create requests in flight, by proposed ID."""
        self._created: dict[int, Watch] = {}
        self._rejections: list[WatchResponse] = []
        """Rejections have no ID. They are matched once the other requests in flight have been confirmed."""
        self._cancelling: dict[Watch, None] = {}
        self._accepts_ids = False
        self._wants_progress = False
        self._create_timeout: asyncio.Timeout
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
        self._watches[watch] = None
        self._unsent.append(watch)
        self._send_waiting_requests()
        self._has_watches.set()
        return watch

    def cancel(self, watch: Watch) -> None:
        """Ask the server to cancel `watch` as soon as its ID is known. End it immediately if it has not been sent."""
        if watch not in self._watches or watch in self._cancelling:
            return
        if (watch_id := self._watches[watch]) is not None:
            self._send_cancel(watch_id)
        elif watch in self._unsent:
            self._unsent.remove(watch)
            del self._watches[watch]
            watch.close()
            return
        self._cancelling[watch] = None

    def request_progress(self) -> None:
        """Request a progress notification for all watches, which the server sends once they have caught up."""
        self._wants_progress = self._stream is not None
        self._send_waiting_requests()

    def _send_waiting_requests(self) -> None:
        if self._stream is None or self._rejections:
            return
        while self._unsent and (self._accepts_ids or not self._creating):
            self._last_watch_id += 1  # This stays ahead of the proxy's counter, so the two never match by chance.
            watch = self._creating[self._last_watch_id] = self._unsent.popleft()
            request = copying.replace(watch.request, watch_id=self._last_watch_id, start_revision=watch.resume_revision)
            self._stream.send(WatchRequest(create_request=request).SerializeToString())
        if self._unsent and self._create_timeout.when() is None:
            self._create_timeout.reschedule(asyncio.get_running_loop().time() + CREATE_TIMEOUT_S)
        if self._wants_progress and not self._unsent:
            self._wants_progress = False
            self._stream.send(WatchRequest(progress_request=WatchProgressRequest()).SerializeToString())

    def _send_cancel(self, watch_id: int) -> None:
        assert self._stream is not None
        self._stream.send(WatchRequest(cancel_request=WatchCancelRequest(watch_id=watch_id)).SerializeToString())

    async def wait_for_watch(self) -> None:
        """Wait until at least one watch is open."""
        while not self._watches:
            self._has_watches.clear()
            await self._has_watches.wait()

    async def serve(self, channel: Channel) -> None:
        """Open the stream once there is a watch, and run it until it ends. Raises `GrpcError`."""
        await self._has_watches.wait()
        self._lacks_token = self._authenticator is not None and self._authenticator.lacks_token(channel)
        self._stream = channel.stream(PATH, REQUIRE_LEADER)
        try:
            async with asyncio.timeout(None) as self._create_timeout:
                self._send_waiting_requests()
                async for message in self._stream:
                    self._on_response(WatchResponse.FromString(message))
        except TimeoutError:
            for watch in self._creating.values():
                self._watches[watch] = self._watches.pop(watch)  # The next stream creates it last.
        finally:
            self._stream.cancel()
            self._stream = None
            self._reset()

    def _on_response(self, response: WatchResponse) -> None:
        watch_id = response.watch_id
        if (watch := self._created.get(watch_id)) is not None:
            self._deliver(watch, response)
        elif watch_id == NO_WATCH_ID and not response.canceled:
            for watch in self._created.values():
                watch.on_response(response)
        elif self._creating and (response.created or watch_id == NO_WATCH_ID):
            self._on_create_response(response)

    def _on_create_response(self, response: WatchResponse) -> None:
        self._create_timeout.reschedule(None)
        if (watch_id := response.watch_id) == NO_WATCH_ID:
            self._rejections.append(response)
        else:
            self._accepts_ids = watch_id in self._creating
            watch = self._creating.pop(watch_id if self._accepts_ids else next(iter(self._creating)))
            self._watches[watch], self._created[watch_id] = watch_id, watch
            if watch in self._cancelling:
                self._send_cancel(watch_id)
            self._deliver(watch, response)
        if len(self._rejections) == len(self._creating):
            for watch, rejection in zip(self._creating.values(), self._rejections, strict=True):
                self._deliver(watch, rejection)
            self._creating.clear()
            self._rejections.clear()
        self._send_waiting_requests()

    def _deliver(self, watch: Watch, response: WatchResponse) -> None:
        is_final = self._authenticator is None or (watch.was_denied and not self._lacks_token)
        if may_be_token_error(response.cancel_reason) and not is_final:
            watch.was_denied = not self._lacks_token
            raise GrpcError(*EtcdError.INVALID_TOKEN.value)
        watch.was_denied = False
        if response.canceled:
            if response.compact_revision:
                # Otherwise, the proxy keeps the ended watch, and attaches later watches of the same keys to it.
                self.cancel(watch)
            del self._watches[watch]
            self._created.pop(response.watch_id, None)
            self._cancelling.pop(watch, None)
        watch.on_response(response)

    def _reset(self) -> None:
        """Forget the state of a stream, and end the watches that were being cancelled."""
        for watch in self._cancelling:
            del self._watches[watch]
            watch.close()
        for watch in self._watches:
            self._watches[watch] = None
            watch.connection_lost()
        self._unsent = deque(self._watches)
        self._creating, self._created, self._cancelling, self._rejections = {}, {}, {}, []
        self._accepts_ids = self._wants_progress = False

    def close(self) -> None:
        self._closed = True
        self._cancelling = dict.fromkeys(self._watches)
        self._reset()
