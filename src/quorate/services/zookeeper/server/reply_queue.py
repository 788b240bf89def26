"""Encodes the replies of one ZooKeeper connection, and keeps them in order until they are written to the socket."""

from __future__ import annotations

import asyncio
from collections import deque
from struct import Struct
from typing import Final, Generic, Protocol, TypeVar

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import PING_XID, ConnectResponse
from quorate.services.zookeeper.server.handlers import ReplyParts
from quorate.services.zookeeper.store.store import ZooKeeperStore

REPLY_FRAME_HEADER: Final = Struct(">iiqi")
"""Length, xid, zxid, error."""
REPLY_HEADER_BYTES: Final = 16
LARGE_REPLY_BYTES: Final = 16 << 10
"""Replies of at least this size are passed to the transport separately, to avoid copying them."""


class QueuedWrite(Protocol):
    """The part of a `PendingWrite` that the reply queue uses."""

    xid: int
    reply: bytes | None


W = TypeVar("W", bound=QueuedWrite)


class ReplyQueue(Generic[W]):
    """The replies that a ZooKeeper connection owes its client, from the writes in flight to the unsent bytes.

    The caller schedules a flush after adding a reply. To save a call per request, the hot paths for getData, writes and
    watch events use `output` and `in_flight` directly.
    """

    __slots__ = (
        "_is_client_slow",
        "_store",
        "_unsent_baseline_bytes",
        "has_large_reply",
        "in_flight",
        "output",
        "pending_pings",
        "unsent_bytes",
    )

    def __init__(self, store: ZooKeeperStore) -> None:
        self._store = store
        self.in_flight: deque[W] = deque()
        """The unanswered writes, in request order."""
        self.pending_pings = 0
        self.output: list[bytes] = []
        self.has_large_reply = False
        """Whether `output` contains a reply of at least `LARGE_REPLY_BYTES`."""
        self._is_client_slow = False
        self.unsent_bytes = 0
        """Size of the replies that a slow client has not read yet."""
        self._unsent_baseline_bytes = 0
        """The size of the write buffer when the client last made progress."""

    def add(self, xid: int, code: int, body: bytes = b"") -> int:
        """Queue a reply with the store's current zxid, and return its size in bytes."""
        self.output.append(REPLY_FRAME_HEADER.pack(REPLY_HEADER_BYTES + len(body), xid, self._store.zxid, code))
        self.output.append(body)
        self.has_large_reply |= len(body) >= LARGE_REPLY_BYTES
        return REPLY_HEADER_BYTES + 4 + len(body)

    def add_without_zxid(self, xid: int, code: int, body: bytes = b"") -> int:
        """Queue a reply with zxid 0, and return its size in bytes.

        In setWatches, a client asks only for events after the last zxid that it saw. A connection that sends no events
        must therefore not advance that zxid. This applies after the session has moved, and during authentication, which
        precedes setWatches.
        """
        self.output.append(REPLY_FRAME_HEADER.pack(REPLY_HEADER_BYTES + len(body), xid, 0, code) + body)
        return len(self.output[-1])

    def add_connect_response(self, response: ConnectResponse) -> None:
        self.output.append(pack_buffer(response.encode()))

    def answer_pings(self) -> None:
        for _ in range(self.pending_pings):
            self.add(PING_XID, ErrorCode.OK)
        self.pending_pings = 0

    def reserve(self) -> int:
        """Return a slot for a reply that is built in steps. The queue must not be written until `fill` is called."""
        self.output.append(b"")
        return len(self.output) - 1

    def fill(self, slot: int, xid: int, zxid: int, parts: ReplyParts) -> None:
        """Put a reply in its reserved slot, ahead of any later replies and events."""
        preceding_frames, *record = parts
        size = REPLY_HEADER_BYTES + sum(map(len, record))
        header = REPLY_FRAME_HEADER.pack(size, xid, zxid, ErrorCode.OK)
        self.output[slot : slot + 1] = (preceding_frames, header, *record)
        self.has_large_reply |= size >= LARGE_REPLY_BYTES

    def reject(self, write: W, code: int, has_session_moved: bool) -> None:
        """Fail a write with `code`. If earlier writes are still in flight, the reply is held until they complete."""
        # Send zxid 0 if the session has moved (see `add_without_zxid`) or if the reply is held. The replies ahead of a
        # held one will have higher zxids, and clients remember the last zxid that they saw.
        is_held = bool(self.in_flight) and self.in_flight[0] is not write
        zxid = 0 if is_held or has_session_moved else self._store.zxid
        write.reply = REPLY_FRAME_HEADER.pack(REPLY_HEADER_BYTES, write.xid, zxid, code)
        self.release_held()

    def release_held(self) -> None:
        """Move held replies to `output`, up to the first write that is still waiting for its result."""
        in_flight = self.in_flight
        while in_flight and (reply := in_flight[0].reply) is not None:
            self.output.append(reply)
            in_flight.popleft()

    def write_to(self, transport: asyncio.Transport) -> None:
        """Write all of `output` in one call."""
        if self._is_client_slow and transport.get_write_buffer_size() < self.unsent_bytes:
            # The client is reading, only more slowly than its events arrive. The shared output budget still bounds the
            # buffer.
            self._unsent_baseline_bytes = transport.get_write_buffer_size()
        if self.has_large_reply:
            self.has_large_reply = False
            transport.writelines(self.output)
        else:
            transport.write(b"".join(self.output))
        self.output.clear()
        if self._is_client_slow:
            self.unsent_bytes = transport.get_write_buffer_size()

    def reset_unsent(self, unsent_bytes: int) -> None:
        """Record the size of the write buffer when backpressure starts, or 0 when it ends."""
        self._is_client_slow = unsent_bytes > 0
        self.unsent_bytes = self._unsent_baseline_bytes = unsent_bytes

    def unsent_growth_bytes(self) -> int:
        """Return how much the write buffer has grown since the client last made progress.

        The output limit applies to this growth, because a single reply may be larger than any limit.
        """
        return self.unsent_bytes - self._unsent_baseline_bytes
