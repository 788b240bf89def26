"""Sends watches their events, as far as their clients read.

A call with more than LOW_WATER_BYTES unsent is sent no events; one with less gets at most
`EtcdOptions.watch_turn_bytes` more in a turn, and one response.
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
from quorate.services.etcd.watch.watcher_group import Watch

LOW_WATER_BYTES: Final = ServerOptions().low_water_bytes
LARGE_BYTES: Final = 1 << 20
"""A larger response is sent in parts, so that the server does not count it as output that ignores backpressure."""
_revision: Final = itemgetter(0)


def first_response(events: Sequence[Event], max_bytes: int) -> Sequence[Event]:
    """Return the leading events that belong in one response: whole revisions, up to `max_bytes`.

    A revision is never split, so one that exceeds the limit gets a response of its own.
    """
    for index, size_bytes in enumerate(accumulate(len(event) for _, event in events)):
        if size_bytes > max_bytes:
            revision = events[index][0]
            count = bisect_left(events, revision, key=_revision) or bisect_right(events, revision, key=_revision)
            return events[:count]
    return events


class Bulletin:
    """What the watches of a topic are sent.  No event up to the header's revision may follow: etcd's `grpc-proxy` would
    drop it."""

    __slots__ = ("count", "encoded", "events", "first_revision", "header", "response", "size_bytes")

    def __init__(self, header: bytes, events: Sequence[Event]) -> None:
        """At least one event."""
        self.header = header
        self.events = events
        self.first_revision = events[0][0]
        self.encoded = [event for _, event in events]
        self.response = b"".join((header, *self.encoded))
        self.count = len(events)
        self.size_bytes = len(self.response)


class DeferredBulletin:
    """The events of one large revision. Each watch encodes them as its client reads."""

    __slots__ = ("count", "header", "parts", "revision", "size_bytes")

    def __init__(self, header: bytes, revision: int, parts: Sequence[DeferredPart], count: int) -> None:
        self.header = header
        self.revision = revision
        self.parts = parts
        self.count = count
        """The number of events."""
        self.size_bytes = len(header) + sum(map(len, parts))


class Teller:
    def __init__(
        self, max_response_bytes: int, turn_bytes: int, unsent: UnsentResponses, wait: Callable[[Watch, int], None]
    ) -> None:
        """`wait(watch, revision)`: it has to be told of all from there on later, because its client does not read."""
        self._max_response_bytes = max_response_bytes
        self._turn_bytes = turn_bytes
        self._unsent = unsent
        self._wait = wait
        self._turn = 0

    def begin_turn(self) -> None:
        """What was sent since the last one may be on its way."""
        self._turn += 1

    def has_room(self, watch: Watch) -> bool:
        """Asked before a response is made: what cannot be sent is not copied for each watch."""
        stream = watch.stream
        if stream.turn != self._turn:
            stream.turn = self._turn
            stream.room = self._turn_bytes if stream.call.unsent_bytes() <= LOW_WATER_BYTES else 0
        return stream.room > 0

    def tell(self, watch: Watch, bulletin: Bulletin, cursor: int) -> None:
        """Or have it wait: then it was told of all before `cursor`."""
        stream = watch.stream
        if watch.start > bulletin.first_revision:
            self._tell_later_part(watch, bulletin, cursor)
        elif stream.room <= 0 if stream.turn == self._turn else not self.has_room(watch):
            self._wait(watch, cursor)
        elif watch.may_split:
            self._send_split(watch, bulletin.header, bulletin.encoded)
        elif len(bulletin.response) > LARGE_BYTES:
            self._send_in_parts(watch, (bulletin.response, watch.id_field))
        else:
            # The hot path: what `_send` does.
            response = bulletin.response + watch.id_field
            watch.was_told = True
            stream.room -= len(response)
            stream.call.send(response)

    def _tell_later_part(self, watch: Watch, bulletin: Bulletin, cursor: int) -> None:
        """To a watch that starts in the future."""
        encoded = [event for revision, event in bulletin.events if revision >= watch.start]
        if not encoded:
            return
        if not self.has_room(watch):
            self._wait(watch, cursor)
        elif watch.may_split:
            self._send_split(watch, bulletin.header, encoded)
        else:
            self._send(watch, b"".join((bulletin.header, watch.id_field, *encoded)))

    def tell_deferred(self, watch: Watch, bulletin: DeferredBulletin) -> None:
        """Send a large revision to a watch that has room for it."""
        if watch.start > bulletin.revision:
            return
        head = bulletin.header + watch.id_field
        if watch.may_split:
            for fragment in responses.fragments(head, bulletin.parts, self._max_response_bytes):
                self._send_in_parts(watch, fragment)
        else:
            self._send_in_parts(watch, (head, *bulletin.parts))

    def _send_split(self, watch: Watch, header: bytes, events: list[bytes]) -> None:
        """All or nothing: a client whose watch starts anew after a fragment would see it twice."""
        fragments = responses.fragments(header + watch.id_field, events, self._max_response_bytes)
        if len(fragments) == 1:
            self._send(watch, b"".join(fragments[0]))
            return
        for fragment in fragments:
            self._send_in_parts(watch, (b"".join(fragment),))

    def _send(self, watch: Watch, response: bytes) -> None:
        if len(response) > LARGE_BYTES:
            self._send_in_parts(watch, (response,))
            return
        watch.was_told = True
        watch.stream.room -= len(response)
        watch.stream.call.send(response)

    def _send_in_parts(self, watch: Watch, parts: Sequence[Part]) -> None:
        message = ChunkedMessage(parts)
        self._unsent.add(message)
        watch.was_told = True
        watch.stream.room -= message.size_bytes
        watch.stream.call.send_in_parts(message)
