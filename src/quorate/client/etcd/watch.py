"""Multiplexes a client's watches over one gRPC stream and resumes them after a reconnection.

The client proposes an ID for each watch. `etcd grpc-proxy` ignores it, assigns its own IDs from 0, and confirms watches
out of order. A stream therefore has only one create request in flight, until the server has accepted a proposed ID.

The stream is always read, so that one slow consumer delays no other. A watch whose buffer is full is *paused* instead:
it is cancelled on the server, and resumes from the history when its consumer has emptied the buffer.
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
MAX_BUFFERED_BYTES: Final = 8 << 20
"""A watch accepts no further events while its unread responses take this much memory."""
RESPONSE_OVERHEAD_BYTES: Final = 1024
EVENT_OVERHEAD_BYTES: Final = 128
"""Estimates of the memory that a decoded response and each of its events take, beyond their encoded size."""


class Watch:
    """An asynchronous iterator over the responses of one etcd watch, across reconnections.

    A `created` response comes first, and again after each reconnection or pause. Other responses contain either the
    events of whole revisions, or no events, which makes them progress notifications. The iteration ends after a
    `canceled` response, or when the client is closed.
    """

    def __init__(self, stream: WatchStream, request: WatchCreateRequest) -> None:
        self.request = request
        self.polls_progress = False
        """Whether the client regularly requests progress for this watch, to keep `resume_revision` recent."""
        self.next_revision = request.start_revision
        """The first revision that the watch has not yet delivered, according to the server. It is 0 until the start
        revision is known.
        """
        self.resume_revision = request.start_revision
        """The revision from which the watch resumes on a new connection.

        A response to `request_progress` does not advance it. Older versions of etcd send that response immediately,
        even to watches that are still catching up, so earlier events may still follow (etcd issue 15220).
        """
        self.created_revision = 0
        """The server's revision when it last created the watch."""
        self.is_closed = False
        self._stream = stream
        self._responses: deque[tuple[WatchResponse, int]] = deque()
        """The unread responses, each with its share of `_buffered_bytes`."""
        self._buffered_bytes = 0
        self._wakeup = asyncio.Event()
        self.received_bytes = 0
        """The encoded size of the response that is being received, with its earlier fragments."""
        self._partial_response: WatchResponse | None = None
        """The fragments received so far of a fragmented response."""
        self.was_denied = False
        """Whether the server rejected this watch's token on the previous stream. The next stream uses a new token."""

    def cancel(self) -> None:
        """Cancel the watch. Responses in flight are still delivered. A watch that was not sent ends at once."""
        self._stream.cancel(self)

    def restart_early(self) -> None:
        """Discard the unread responses, and start again one revision early. That revision's events are not delivered.

        The server then cancels the watch if the history is compacted at exactly its start revision.
        """
        if self._stream.pause(self):
            self._responses.clear()
            self._buffered_bytes = 0
            self.resume_revision = self.request.start_revision - 1

    def __aiter__(self) -> AsyncIterator[WatchResponse]:
        return self

    async def __anext__(self) -> WatchResponse:
        while not self._responses:
            if self.is_closed:
                raise StopAsyncIteration
            self._stream.resume(self)
            self._wakeup.clear()
            await self._wakeup.wait()
        response, size_bytes = self._responses.popleft()
        self._buffered_bytes -= size_bytes
        return response

    # --- called by WatchStream -------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        return self._buffered_bytes >= MAX_BUFFERED_BYTES

    def on_response(self, response: WatchResponse) -> None:
        """Reassemble fragments, advance the revisions and queue the response for the iterator."""
        if self._partial_response is not None:
            self._partial_response.events.extend(response.events)
            self._partial_response.fragment = response.fragment
            response = self._partial_response
        self._partial_response = response if response.fragment else None
        if self._partial_response is not None:
            return
        events, size_bytes, self.received_bytes = response.events, self.received_bytes, 0
        if response.canceled:
            self.is_closed = True
        elif events:
            is_early = self.resume_revision < self.request.start_revision
            self._advance_to(events[-1].kv.mod_revision + 1)
            if is_early:
                del events[: sum(event.kv.mod_revision < self.request.start_revision for event in events)]
                if not events:
                    return
        elif response.created:
            self.created_revision = response.header.revision
            if not self.next_revision:
                self._advance_to(response.header.revision + 1)
        else:
            self._advance_to(response.header.revision + 1, is_reliable=response.watch_id != NO_WATCH_ID)
            if self._responses and not (last := self._responses[-1][0]).events and not last.created:
                self._buffered_bytes -= self._responses.pop()[1]  # The new notification supersedes the unread one.
        size_bytes += RESPONSE_OVERHEAD_BYTES + len(events) * EVENT_OVERHEAD_BYTES
        self._responses.append((response, size_bytes))
        self._buffered_bytes += size_bytes
        self._wakeup.set()

    def _advance_to(self, revision: int, *, is_reliable: bool = True) -> None:
        self.next_revision = max(self.next_revision, revision)
        if is_reliable:
            self.resume_revision = max(self.resume_revision, revision)

    def connection_lost(self) -> None:
        """Discard the fragments of an incomplete response, which the next stream delivers again."""
        self._partial_response, self.received_bytes = None, 0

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
        self._paused: dict[Watch, None] = {}
        """The watches that wait for their consumer. They are in none of the other collections."""
        self._unsent: deque[Watch] = deque()
        self._creating: dict[int, Watch] = {}
        """The create requests in flight, by proposed ID."""
        self._created: dict[int, Watch] = {}
        self._rejections: list[WatchResponse] = []
        """Rejections have no ID. They are matched once the other requests in flight have been confirmed."""
        self._cancelling: dict[Watch, None] = {}
        self._accepts_ids = False
        self._wants_progress = False
        self._is_polling = False
        """Whether `poll_progress` has been called on the current stream."""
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
        self._start(watch)
        return watch

    def _start(self, watch: Watch) -> None:
        self._watches[watch] = None
        self._unsent.append(watch)
        self._send_waiting_requests()
        self._has_watches.set()

    def pause(self, watch: Watch) -> bool:
        """Cancel `watch` on the server until `resume`. Return False if it is not running there, or is about to end."""
        if (watch_id := self._watches.get(watch)) is None or watch in self._cancelling:
            return False
        del self._watches[watch], self._created[watch_id]  # The responses in flight are ignored.
        self._paused[watch] = None
        self._send_cancel(watch_id)
        watch.connection_lost()
        return True

    def resume(self, watch: Watch) -> None:
        """Create `watch` again if it is paused."""
        if watch in self._paused:
            del self._paused[watch]
            self._start(watch)

    def cancel(self, watch: Watch) -> None:
        """Ask the server to cancel `watch` as soon as its ID is known. End it immediately if it has not been sent."""
        if watch in self._paused:
            del self._paused[watch]
            watch.close()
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

    @property
    def needs_polling(self) -> bool:
        return any(watch.polls_progress for watch in self._created.values())

    def poll_progress(self) -> None:
        """Request progress for the watches with `polls_progress`, from a server whose response is reliable."""
        self._is_polling = self._stream is not None
        self.request_progress()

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
                    self._on_response(WatchResponse.FromString(message), len(message))
        except TimeoutError:
            for watch in self._creating.values():
                self._watches[watch] = self._watches.pop(watch)  # The next stream creates it last.
        finally:
            self._stream.cancel()
            self._stream = None
            self._reset()

    def _on_response(self, response: WatchResponse, size_bytes: int = 0) -> None:
        watch_id = response.watch_id
        if (watch := self._created.get(watch_id)) is not None:
            if not (watch.is_full and response.events and self.pause(watch)):
                self._deliver(watch, response, size_bytes)
        elif watch_id == NO_WATCH_ID and not response.canceled:
            self._on_progress(response)
        elif self._creating and (response.created or watch_id == NO_WATCH_ID):
            self._on_create_response(response)

    def _on_progress(self, response: WatchResponse) -> None:
        revision = response.header.revision
        for watch_id, watch in self._created.items():
            if not self._is_polling:
                watch.on_response(response)
            # In etcd, a `created` response can overtake a notification that does not cover the new watch. The revision
            # of such a notification is not above `created_revision`.
            elif watch.polls_progress and revision > watch.created_revision and revision >= watch.resume_revision:
                watch.on_response(WatchResponse(header=response.header, watch_id=watch_id))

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

    def _deliver(self, watch: Watch, response: WatchResponse, size_bytes: int = 0) -> None:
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
        watch.received_bytes += size_bytes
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
        self._accepts_ids = self._wants_progress = self._is_polling = False

    def close(self) -> None:
        self._closed = True
        for watch in [*self._paused]:
            self.cancel(watch)
        self._cancelling = dict.fromkeys(self._watches)
        self._reset()
