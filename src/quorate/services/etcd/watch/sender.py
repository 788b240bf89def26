"""Sends encoded events to watchers within a byte budget per stream, and skips streams whose client is not reading.

Sending happens in rounds, and each batch of events starts a new round. A stream with more than `LOW_WATER_BYTES` unsent
at the start of a round gets no events in it. Any other stream gets at most `EtcdConfig.watch_round_bytes`, plus one
response.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from operator import itemgetter
from typing import Final

from quorate.net.grpc.api import ServerOptions
from quorate.net.grpc.chunked_message import ChunkedMessage, DeferredPart, Part
from quorate.services.etcd.pipeline.unsent_responses import UnsentResponses
from quorate.services.etcd.watch import responses
from quorate.services.etcd.watch.event_batch import Event
from quorate.services.etcd.watch.watcher_group import Watcher

LOW_WATER_BYTES: Final = ServerOptions().low_water_bytes
MAX_UNCHUNKED_BYTES: Final = 1 << 20
"""A larger response is sent in chunks, so that the server does not count it as output that ignores backpressure."""
_revision: Final = itemgetter(0)


def events_for_first_response(events: Sequence[Event], max_bytes: int) -> Sequence[Event]:
    """Return the leading events that belong in one response: whole revisions, up to `max_bytes`.

    A revision is never split, so one that exceeds the limit gets a response of its own.
    """
    for index, size_bytes in enumerate(accumulate(len(event) for _, event in events)):
        if size_bytes > max_bytes:
            revision = events[index][0]
            event_count = bisect_left(events, revision, key=_revision) or bisect_right(events, revision, key=_revision)
            return events[:event_count]
    return events


class EncodedWatchResponse:
    """An etcd watch response that is encoded once and sent to all watchers of a topic.

    No later response may contain an event at or before the header's revision, because etcd's `grpc-proxy` would drop
    it.
    """

    __slots__ = ("data", "encoded_events", "event_count", "events", "first_revision", "header", "size_bytes")

    def __init__(self, header: bytes, events: Sequence[Event]) -> None:
        """Encode a response. `events` must not be empty."""
        self.header = header
        self.events = events
        self.first_revision = events[0][0]
        self.encoded_events = [event for _, event in events]
        self.data = b"".join((header, *self.encoded_events))
        self.event_count = len(events)
        self.size_bytes = len(self.data)


class DeferredWatchResponse:
    """A watch response for one very large revision, whose events are encoded only as each client reads them."""

    __slots__ = ("event_count", "header", "parts", "revision", "size_bytes")

    def __init__(self, header: bytes, revision: int, parts: Sequence[DeferredPart], event_count: int) -> None:
        self.header = header
        self.revision = revision
        self.parts = parts
        self.event_count = event_count
        self.size_bytes = len(header) + sum(map(len, parts))


class WatchSender:
    """Sends responses to watchers within a byte budget per stream, and blocks watchers whose client is not reading."""

    def __init__(
        self, max_fragment_bytes: int, round_bytes: int, unsent: UnsentResponses, block: Callable[[Watcher, int], None]
    ) -> None:
        """Create a sender. It calls `block(watcher, revision)` when a watcher has to resume from `revision` later."""
        self._max_fragment_bytes = max_fragment_bytes
        self._round_bytes = round_bytes
        self._unsent = unsent
        self._block = block
        self._round = 0

    def begin_round(self) -> None:
        """Start a new round with fresh budgets, because earlier output may have been written to the sockets by now."""
        self._round += 1

    def has_capacity(self, watcher: Watcher) -> bool:
        """Return whether the watcher's stream has budget left.

        Checking first avoids copying a response that cannot be sent.
        """
        stream = watcher.stream
        if stream.send_round != self._round:
            stream.send_round = self._round
            stream.budget_bytes = self._round_bytes if stream.call.unsent_bytes() <= LOW_WATER_BYTES else 0
        return stream.budget_bytes > 0

    def send(self, watcher: Watcher, response: EncodedWatchResponse, cursor: int) -> None:
        """Send `response` to `watcher`, or block the watcher at `cursor` if its stream has no budget left."""
        stream = watcher.stream
        if watcher.start_revision > response.first_revision:
            self._send_from_start_revision(watcher, response, cursor)
        elif stream.budget_bytes <= 0 if stream.send_round == self._round else not self.has_capacity(watcher):
            self._block(watcher, cursor)
        elif watcher.allows_fragments:
            self._send_fragmented(watcher, response.header, response.encoded_events)
        elif len(response.data) > MAX_UNCHUNKED_BYTES:
            self._send_chunked(watcher, (response.data, watcher.id_field))
        else:
            # This is `_send_bytes`, inlined because it is the hot path.
            data = response.data + watcher.id_field
            watcher.has_recent_event = True
            stream.budget_bytes -= len(data)
            stream.call.send(data)

    def _send_from_start_revision(self, watcher: Watcher, response: EncodedWatchResponse, cursor: int) -> None:
        """Send only the events from the watcher's start revision on.

        A watcher's group is behind its start revision if that is in the future, or if `aligned_start` rounded it down.
        """
        encoded_events = [event for revision, event in response.events if revision >= watcher.start_revision]
        if not encoded_events:
            return
        if not self.has_capacity(watcher):
            self._block(watcher, cursor)
        elif watcher.allows_fragments:
            self._send_fragmented(watcher, response.header, encoded_events)
        else:
            self._send_bytes(watcher, b"".join((response.header, watcher.id_field, *encoded_events)))

    def send_deferred(self, watcher: Watcher, response: DeferredWatchResponse) -> None:
        """Send a large revision to a watcher whose stream has capacity."""
        if watcher.start_revision > response.revision:
            return
        header_and_id = response.header + watcher.id_field
        if watcher.allows_fragments:
            for fragment in responses.split_into_fragments(header_and_id, response.parts, self._max_fragment_bytes):
                self._send_chunked(watcher, fragment)
        else:
            self._send_chunked(watcher, (header_and_id, *response.parts))

    def _send_fragmented(self, watcher: Watcher, header: bytes, events: list[bytes]) -> None:
        """Send all fragments together.

        A client that restarted its watch after only some would see their events twice.
        """
        fragments = responses.split_into_fragments(header + watcher.id_field, events, self._max_fragment_bytes)
        if len(fragments) == 1:
            self._send_bytes(watcher, b"".join(fragments[0]))
            return
        for fragment in fragments:
            self._send_chunked(watcher, (b"".join(fragment),))

    def _send_bytes(self, watcher: Watcher, data: bytes) -> None:
        if len(data) > MAX_UNCHUNKED_BYTES:
            self._send_chunked(watcher, (data,))
            return
        watcher.has_recent_event = True
        watcher.stream.budget_bytes -= len(data)
        watcher.stream.call.send(data)

    def _send_chunked(self, watcher: Watcher, parts: Sequence[Part]) -> None:
        message = ChunkedMessage(parts)
        self._unsent.add(message)
        watcher.has_recent_event = True
        watcher.stream.budget_bytes -= message.size_bytes
        watcher.stream.call.send_chunked(message)
