"""One client connection: frames in, replies out, in order.

A connection reads frames only as long as it may act on them.  Writes go to the group as they
come, many at a time.  A read is answered from the local store at once, unless writes of the
same connection are unanswered: then parsing stops at the read and goes on when the last of
them is answered, so that the read sees exactly the writes before it and none behind it.
Replies therefore leave in the order of the requests without any queue of replies.

Long answers are made in steps (`background_work.py`); nothing is written meanwhile, so that what comes
later stays behind them.

Whatever stops the parsing is a bit in `stalled`; bytes that arrive meanwhile wait in
`backlog`, and beyond `BACKLOG_BYTES` the socket is not read.

Nothing here writes to a socket: replies gather in `out`, and the door flushes every
connection once per turn of the loop.
"""

from __future__ import annotations

import asyncio
import enum
from collections import deque
from functools import partial
from struct import Struct
from typing import Final, Protocol, cast

from quorate.net.server.error_reporting import report_contained
from quorate.runtime.steps import Steps
from quorate.security.principal import ANYBODY, OBSERVER_DENIED, principal_of
from quorate.services.api import LARGE_COMMAND_BYTES
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.handlers import FORWARDED, LOCAL, LongReply, RequestFailed
from quorate.services.zookeeper.server.scheduler import Scheduler
from quorate.services.zookeeper.store.commands import COMMAND_HEADER
from quorate.services.zookeeper.store.tree import NotYet
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import JuteError, Reader
from quorate.wire.zookeeper.protocol import PING_XID, ConnectRequest, ConnectResponse

FRAME_HEAD: Final = Struct(">iii")
"""Length, xid, operation."""
FRAME_HEAD_AND_LENGTH: Final = Struct(">iiii")
"""The same, and the length of the path with which most records begin."""
REPLY_HEAD: Final = Struct(">iiqi")
"""Length, xid, zxid, error."""
REPLY_HEADER_BYTES: Final = 16

SMALLEST_CONNECT_BYTES: Final = 28
LARGEST_CONNECT_BYTES: Final = 256
BACKLOG_BYTES: Final = 64 << 10
LARGE_BYTES: Final = 16 << 10
"""Replies of this size are not copied to be written together."""
REQUEST_CHARGE_BYTES: Final = 200
"""A reply costs as much time as so many bytes, however short it is."""
TURN_BYTES: Final = 256 << 10
"""Replies made in one go; what the client asked beyond them waits until these are written."""


class Phase(enum.Enum):
    HANDSHAKE = "waiting for the connect request"
    OPENING = "waiting for the session"
    OPEN = "serving"
    MOVED = "waiting for a request to refuse, since the session is elsewhere"
    CLOSING = "writing the last replies"
    CLOSED = "gone"


class Stall:
    """Why a connection does not parse what it has received.  Plain bits: a flag of `enum` costs a microsecond."""

    BEHIND_WRITES: Final = 1
    """A read waits for the connection's own writes, or as many requests as allowed are in flight."""
    BARRIER: Final = 2
    """A sync, or the session's creation or attachment, is under way."""
    MORE: Final = 4
    """A turn's worth of replies is made."""
    CONGESTED: Final = 8
    """The group asked doors to stop reading."""
    UNREAD: Final = 16
    """The client does not read its replies."""
    ENDING: Final = 32
    """The session is closed, or the connection is; whatever the client sends after that is not looked at."""
    CHANGING: Final = 64
    """The store is amid a command that changes what the client asks for."""
    ANSWERING: Final = 128
    """An answer is made in steps.  Nothing is written before it is there."""


_PAUSING: Final = Stall.CONGESTED | Stall.UNREAD


class Write:
    """A request that went to the group: the waiter that comes back with its result."""

    __slots__ = ("connection", "reply", "xid")

    def __init__(self, connection: Connection, xid: int) -> None:
        self.connection = connection
        self.xid = xid
        self.reply: bytes | None = None
        """Set where the outcome was known before that of an earlier write of the connection."""


class ConnectionHost(Protocol):
    """The callbacks through which a connection reports events to the frontend. Ordinary requests need none of them."""

    def connection_made(self, connection: Connection) -> None:
        """Register a new connection."""

    def connection_lost(self, connection: Connection) -> None:
        """Release the resources of a closed connection."""

    def leaving(self, connection: Connection) -> None:
        """Abort this connection unless it closes by itself soon."""

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        """Create or attach the session that a connect request asks for."""

    def defer_large_write(self, command: bytes, write: Write) -> None:
        """Queue a write behind the large writes that are in flight."""

    def answer_word(self, word: bytes) -> bytes | None:
        """Return the response to a four-letter command, or None if `word` is not one."""


class Connection(asyncio.Protocol):
    """See the module.  The door owns all of them and is the only caller besides the transport."""

    __slots__ = (
        "backlog",
        "context",
        "generation",
        "has_large",
        "held_bytes",
        "host",
        "identities",
        "in_flight",
        "needed_bytes",
        "out",
        "peer",
        "phase",
        "pings",
        "prefix",
        "principal",
        "queued",
        "reading",
        "received",
        "scheduler",
        "session",
        "stalled",
        "timeout_ms",
        "transport",
        "unread_bytes",
        "unsent_bytes",
        "waits",
    )

    transport: asyncio.Transport

    def __init__(self, context: ServerContext[Connection], scheduler: Scheduler, host: ConnectionHost) -> None:
        self.context = context
        self.scheduler = scheduler
        self.host = host
        self.phase = Phase.HANDSHAKE
        self.peer = ""
        self.principal = ANYBODY
        self.session = 0
        self.generation = 0
        self.timeout_ms = 0
        self.prefix = b""
        """Session and generation, as every command of this connection begins."""
        self.in_flight: deque[Write] = deque()
        self.backlog = bytearray()
        self.needed_bytes = 0
        """Parsing makes no sense before the backlog has so many bytes."""
        self.stalled = 0
        self.reading = True
        self.waits = False
        """For its turn (`quorate.net.server.input_scheduler`)."""
        self.out: list[bytes] = []
        self.has_large = False
        """Some of `out` is LARGE_BYTES or more."""
        self.queued = False
        """The door will flush it in this turn."""
        self.unread_bytes = 0
        """What was unsent when the client last read something; a single reply may be larger than any limit."""
        self.unsent_bytes = 0
        """Replies that it does not read now ..."""
        self.held_bytes = 0
        """... and what it has brought, if that is much: both are counted in `context.unsent`."""
        self.pings = 0
        self.received = 0
        self.identities: dict[tuple[bytes, bytes], None] = {}
        """(scheme, user) of each auth packet."""

    # --- the transport's side ------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.principal = principal_of(transport)
        peer = transport.get_extra_info("peername")
        self.peer = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) and len(peer) >= 2 else str(peer)
        self.host.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.phase is not Phase.CLOSED:
            self.phase = Phase.CLOSED
            self.in_flight.clear()
            self.backlog.clear()
            self.out.clear()
            self.context.turns.forget(self)
            self.host.connection_lost(self)

    def eof_received(self) -> bool:
        return self.context.turns.close_soon(self.transport)

    def pause_writing(self) -> None:
        self.unread_bytes = self.transport.get_write_buffer_size()
        self._account(self.unread_bytes, self.held_bytes)
        self.stall(Stall.UNREAD)

    def fall_behind(self) -> None:
        """See `net.server.output_budget`."""
        self.fail("unsent", "is the slowest one, and too much is held for all of them")

    def resume_writing(self) -> None:
        self._account(0, self.held_bytes)
        self.unstall(Stall.UNREAD)

    def _account(self, unsent_bytes: int, held_bytes: int) -> None:
        self.unsent_bytes, self.held_bytes = unsent_bytes, held_bytes
        self.context.unsent.note(self, unsent_bytes + held_bytes)

    def data_received(self, data: bytes) -> None:
        if self.context.turns.admit(self, data):
            self.serve(data)

    def serve(self, data: bytes) -> None:
        if self.session:
            self.context.touches.heard[self.session] = None
        backlog = self.backlog
        if backlog or self.stalled:
            backlog += data
            if len(backlog) > BACKLOG_BYTES:
                self._account(self.unsent_bytes, len(backlog))
            if self.stalled or len(backlog) < self.needed_bytes:
                self.adjust_reading()
                return
            data = bytes(backlog)
            backlog.clear()
            if self.held_bytes:
                self._account(self.unsent_bytes, 0)
        self._parse(data)

    # --- parsing -------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        if self.phase is Phase.OPEN:
            at = self._serve(data)
        elif self.phase is Phase.HANDSHAKE:
            at = self._shake_hands(data)
        elif self.phase is Phase.MOVED:
            at = self._refuse(data)
        else:
            return
        if at < len(data) and self.is_served():
            self.backlog[:0] = data[at:] if at else data
        if self.stalled:
            self.adjust_reading()

    def is_served(self) -> bool:
        """False once the connection is being closed."""
        return self.phase is not Phase.CLOSING and self.phase is not Phase.CLOSED

    def _shake_hands(self, data: bytes) -> int:
        self.needed_bytes = 4
        if len(data) < 4:
            return 0
        word = data[:4]
        if (answer := self.host.answer_word(word)) is not None:
            self.out.append(answer)
            self.close()
            return 4
        if self.principal.is_observer:
            if (audit := self.context.config.audit) is not None:
                audit.refuse("zookeeper", self.principal, self.peer, "connect", OBSERVER_DENIED)
            self.fail("observer", f"may not open a session: {OBSERVER_DENIED}")
            return 0
        length = int.from_bytes(word, "big", signed=True)
        if not SMALLEST_CONNECT_BYTES <= length <= LARGEST_CONNECT_BYTES:
            if all(32 <= byte < 127 or byte in b"\r\n\t" for byte in word):
                self.fail("text", f"opens with {word!r}: neither a connect request nor a four-letter word of ours")
            else:
                self.fail("handshake", f"opens with a frame of {length} bytes, which cannot be a connect request")
            return 0
        self.needed_bytes = 4 + length
        if len(data) < 4 + length:
            return 0
        try:
            request = ConnectRequest.decode(Reader(data[4 : 4 + length]))
        except JuteError as error:
            self.fail("handshake", f"sent a connect request that cannot be decoded: {error}")
            return 0
        self.needed_bytes = 0
        self.phase = Phase.OPENING
        self.stalled |= Stall.BARRIER
        self.host.open_session(self, request)
        return 4 + length

    def _serve(self, data: bytes) -> int:
        """Act on the requests in `data`; returns where it stopped.  The hot path: getData and writes stay inline."""
        context = self.context
        find = context.store.tree.read
        zxid = context.store.zxid
        in_flight, pipeline = self.in_flight, context.pipeline
        push = self.out.append
        max_frame_bytes = context.config.max_frame_bytes
        head_of = FRAME_HEAD.unpack_from
        head_and_length_of = FRAME_HEAD_AND_LENGTH.unpack_from
        size = len(data)
        at = made_bytes = count = 0
        self.needed_bytes = 0
        while True:
            if size - at >= 16:
                length, xid, op, path_bytes = head_and_length_of(data, at)
            elif size - at >= 12:
                length, xid, op = head_of(data, at)
                path_bytes = -1
            else:
                self._expect_more(data, at)
                break
            end = at + 4 + length
            if end > size or length < 8 or length > max_frame_bytes:
                self._expect_more(data, at)
                break
            if op == 4 and not in_flight and path_bytes == length - 13:
                try:
                    znode = find(data[at + 16 : end - 1])
                except NotYet:
                    self._wait_for_change()
                    break
                if znode is None:
                    push(REPLY_HEAD.pack(16, xid, zxid, -101))
                    made_bytes += 20
                else:
                    if data[end - 1] and not context.watches.watch_data(data[at + 16 : end - 1], self):
                        self.reply(xid, ErrorCode.THROTTLED_OP)
                    else:
                        content = znode.data_buffer
                        reply_bytes = 84 + len(content)
                        push(REPLY_HEAD.pack(reply_bytes, xid, zxid, 0))
                        push(content)
                        push(znode.stat)
                        made_bytes += reply_bytes
            elif op in FORWARDED:
                pending = len(in_flight)
                if pending >= pipeline.min_in_flight and not pipeline.has_room(pending, pipeline.commands):
                    self.stalled |= Stall.BEHIND_WRITES
                    break
                write = Write(self, xid)
                in_flight.append(write)
                pipeline.commands.append(self.prefix + data[at + 8 : end])
                pipeline.waiters.append(write)
                if op == -11 or length >= LARGE_COMMAND_BYTES or (op == 14 and not pipeline.reserve_multi(length)):
                    self._stop_behind(write, op)
            elif op == 11:
                # Also in front of unanswered writes: a ping's reply has no place in the order of the others.
                self._ping()
            elif in_flight:
                self.stalled |= Stall.BEHIND_WRITES
                break
            else:
                made_bytes += self._answer(xid, op, data[at + 12 : end])
                if self.stalled & Stall.CHANGING:
                    break
            count += 1
            at = end
            if self.stalled:
                break
            if made_bytes > TURN_BYTES:
                self.stalled |= Stall.MORE
                break
        self.has_large |= made_bytes > count * LARGE_BYTES
        self.scheduler.made_bytes += made_bytes + count * REQUEST_CHARGE_BYTES
        self.received += count
        context.counters.requests += count
        if not self.queued:
            self.scheduler.schedule(self)
        return at

    def _stop_behind(self, write: Write, op: int) -> None:
        """The newest write ends the session, or has to wait among the large ones."""
        if op == -11:
            self.stalled |= Stall.ENDING
            return
        self.stalled |= Stall.BEHIND_WRITES
        command = self.context.pipeline.commands.pop()
        self.context.pipeline.waiters.pop()
        self.host.defer_large_write(command, write)
        self._account(self.unsent_bytes, len(command))

    def _ping(self) -> None:
        self.pings += 1
        self.context.touches.ping(self.session)
        if self.pings > self.context.config.max_requests_in_flight:
            self.stalled |= Stall.ENDING
            self.fail("pings", f"sent {self.pings} pings and waited for no answer")

    def _expect_more(self, data: bytes, at: int) -> None:
        """A frame is not whole, or is none: say how many bytes it needs, or close."""
        if len(data) - at < 4:
            self.needed_bytes = 4
            return
        length = int.from_bytes(data[at : at + 4], "big", signed=True)
        if length < 8:
            self.fail("frame", f"sent a frame of {length} bytes: a request has at least 8")
        elif length > self.context.config.max_frame_bytes:
            self.fail("frame", f"sent a frame of {length} bytes: the limit is {self.context.config.max_frame_bytes}")
        else:
            self.needed_bytes = 4 + length

    def _answer(self, xid: int, op: int, record: bytes) -> int:
        """A request off the hot path, with no write of this connection in flight.  Returns the bytes of its reply."""
        handler = LOCAL.get(op)
        if handler is None:
            self.context.log_once("operation", "%s asked for operation %d, which is not supported", self.peer, op)
            return self.reply(xid, ErrorCode.UNIMPLEMENTED)
        try:
            body = handler(self, xid, Reader(record))
        except RequestFailed as failure:
            return self.reply(xid, failure.code)
        except NotYet:
            self._wait_for_change()
            return 0
        except JuteError as error:
            self.context.log_once("record", "%s sent a record of operation %d that is none: %s", self.peer, op, error)
            return self.reply(xid, ErrorCode.MARSHALLING_ERROR)
        if isinstance(body, bytes):
            return self.reply(xid, ErrorCode.OK, body)
        if body is not None:
            self.stalled |= Stall.ANSWERING
            place = len(self.out)
            self.out.append(b"")
            self.scheduler.begin(self._answer_in_steps(xid, self.context.store.zxid, place, body))
            if not self.stalled & Stall.ANSWERING:
                # There at once: others have asked for the same.
                return sum(map(len, self.out[place:]))
        return 0

    def _answer_in_steps(self, xid: int, zxid: int, place: int, steps: Steps[LongReply]) -> Steps[None]:
        """The reply goes to its place in `out`: what came after that, events also, the client gets behind it."""
        try:
            while self.is_served():
                yield next(steps)
        except StopIteration as end:
            if self.is_served():
                ahead, *record = end.value
                size = REPLY_HEADER_BYTES + sum(map(len, record))
                self.out[place : place + 1] = (ahead, REPLY_HEAD.pack(size, xid, zxid, ErrorCode.OK), *record)
                self.has_large |= size >= LARGE_BYTES
        self.unstall(Stall.ANSWERING)
        self.scheduler.schedule(self)

    def _refuse(self, data: bytes) -> int:
        """The session has moved to another connection: say so to the next request, in its turn, and close."""
        if self.in_flight:
            self.stalled |= Stall.BEHIND_WRITES
            return 0
        if len(data) < 12:
            self.needed_bytes = 12
            return 0
        self._say_moved(FRAME_HEAD.unpack_from(data)[1])
        return len(data)

    def _say_moved(self, xid: int) -> None:
        """Close with SESSION_MOVED, and no zxid in the header.

        A client asks its next server only for events after the last zxid that it was shown (setWatches).  This
        connection no longer sends any, so it must not show one.
        """
        self.out.append(REPLY_HEAD.pack(REPLY_HEADER_BYTES, xid, 0, ErrorCode.SESSION_MOVED))
        self.scheduler.schedule(self)
        self.close()

    # --- replies -------------------------------------------------------------------------

    def reply(self, xid: int, code: int, body: bytes = b"") -> int:
        """Queue a reply that shows the store as it is now.  Returns its size in bytes."""
        self.out.append(REPLY_HEAD.pack(REPLY_HEADER_BYTES + len(body), xid, self.context.store.zxid, code))
        self.out.append(body)
        self.has_large |= len(body) >= LARGE_BYTES
        self.scheduler.schedule(self)
        return REPLY_HEADER_BYTES + 4 + len(body)

    def reply_pings(self) -> None:
        """The leader vouches for the session."""
        for _ in range(self.pings):
            self.reply(PING_XID, ErrorCode.OK)
        self.pings = 0

    def sync(self, xid: int, body: bytes) -> None:
        """Nothing behind a sync is looked at before the group's barrier is passed."""
        self.stalled |= Stall.BARRIER
        self.context.group.barrier(partial(self._finish_sync, xid, body))

    def _finish_sync(self, xid: int, body: bytes, passed: bool) -> None:
        if self.phase is Phase.MOVED:
            self._say_moved(xid)
        elif self.phase is Phase.OPEN and passed:
            self.reply(xid, ErrorCode.OK, body)
            self.unstall(Stall.BARRIER)
        elif self.phase is Phase.OPEN:
            self.fail("sync", "asked for a sync, which no leader answered")

    def finish_out_of_turn(self, write: Write, code: int) -> None:
        """A write was refused.  Earlier writes may still be unanswered; then its reply waits for theirs."""
        # A connection that gets no events any more shows no zxid either (`_say_moved`).  Nor does a reply that
        # waits: the replies before it will show a higher one, and clients remember the last that they were shown.
        waits = bool(self.in_flight) and self.in_flight[0] is not write
        zxid = 0 if waits or self.phase is Phase.MOVED else self.context.store.zxid
        write.reply = REPLY_HEAD.pack(REPLY_HEADER_BYTES, write.xid, zxid, code)
        self.finish_ready()

    def finish_ready(self) -> None:
        """Move the replies that waited for an earlier one, as far as they may go now."""
        in_flight = self.in_flight
        while in_flight and (reply := in_flight[0].reply) is not None:
            self.out.append(reply)
            in_flight.popleft()
        if not in_flight:
            self.unstall(Stall.BEHIND_WRITES)
        self.scheduler.schedule(self)

    # --- the session -----------------------------------------------------------------------

    def open(self, session: int, generation: int, timeout_ms: int, password: bytes, with_flag: bool) -> None:
        """The session is created, or attached here: greet the client and serve what it has sent meanwhile."""
        self.session = session
        self.generation = generation
        self.timeout_ms = timeout_ms
        self.prefix = COMMAND_HEADER.pack(session, generation, 0)[:16]
        self.phase = Phase.OPEN
        self._greet(ConnectResponse(timeout_ms, session, password, False if with_flag else None))
        self.unstall(Stall.BARRIER)

    def reject(self, with_flag: bool) -> None:
        """There is no such session (any more): timeout 0 tells the client that it has expired."""
        self._greet(ConnectResponse(0, 0, bytes(16), False if with_flag else None))
        self.close()

    def _greet(self, response: ConnectResponse) -> None:
        frame = response.encode()
        self.out += (len(frame).to_bytes(4, "big"), frame)
        self.scheduler.schedule(self)

    def moved(self) -> None:
        """The session was attached through another connection: writes under way get their results, no more."""
        if self.phase is Phase.OPEN:
            self.phase = Phase.MOVED
            self.session = 0
            self.host.leaving(self)

    # --- stalling ----------------------------------------------------------------------------

    def stall(self, why: int) -> None:
        self.stalled |= why
        self.adjust_reading()

    def unstall(self, why: int) -> None:
        """The door will go on parsing in this turn, once all changes that were applied are delivered."""
        if self.stalled & why:
            self.stalled &= ~why
            if not self.stalled:
                self.scheduler.resumable.append(self)
                self.scheduler.schedule(self)

    def _wait_for_change(self) -> None:
        self.stalled |= Stall.CHANGING
        self.scheduler.after_change.append(self._read_on)

    def _read_on(self) -> None:
        self.stalled &= ~Stall.CHANGING
        self.resume()

    def resume(self) -> None:
        """Go on with what arrived meanwhile."""
        if self.stalled or self.phase is Phase.CLOSED:
            return
        if self.held_bytes:
            self._account(self.unsent_bytes, 0)
        if len(self.backlog) >= max(self.needed_bytes, 1):
            size = max(self.needed_bytes, BACKLOG_BYTES)
            data = bytes(self.backlog[:size])
            del self.backlog[:size]
            try:
                self._parse(data)
            except Exception as error:
                self.abort()
                report_contained(error)
                return
            if len(self.backlog) >= max(self.needed_bytes, 1) and not self.stalled and self.is_served():
                # Others have their turn first.
                self.stalled |= Stall.MORE
                self.scheduler.schedule(self)
        self.adjust_reading()

    def adjust_reading(self) -> None:
        """Stop reading the socket while nothing may be parsed and enough is waiting; start again after that."""
        stalled = self.stalled
        want = not (self.waits or stalled & _PAUSING or (stalled and len(self.backlog) > BACKLOG_BYTES))
        if want is not self.reading and self.phase is not Phase.CLOSED and not self.transport.is_closing():
            self.reading = want
            if want:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    # --- leaving -----------------------------------------------------------------------------

    def flush(self) -> None:
        """Write all replies in one go.  Called by the door at the end of a turn."""
        self.queued = False
        if self.stalled & Stall.ANSWERING:
            return
        out = self.out
        if self.phase is Phase.CLOSED:
            # Not all of its watches are forgotten yet (`Watches.forget`).
            out.clear()
        if out:
            transport = self.transport
            if self.stalled & Stall.UNREAD and transport.get_write_buffer_size() < self.unsent_bytes:
                # The client is reading, only slower than its events arrive. `context.unsent` still bounds the backlog.
                self.unread_bytes = transport.get_write_buffer_size()
            if self.has_large:
                self.has_large = False
                transport.writelines(out)
            else:
                transport.write(b"".join(out))
            out.clear()
            if self.stalled & Stall.UNREAD:
                unread_bytes = transport.get_write_buffer_size()
                self._account(unread_bytes, self.held_bytes)
                if unread_bytes - self.unread_bytes > self.context.config.max_unread_bytes:
                    self.fail("unread", f"has not read {unread_bytes} bytes of replies")
        if self.phase is Phase.CLOSING:
            self.transport.close()
        elif self.stalled & Stall.MORE:
            self.unstall(Stall.MORE)

    def close(self) -> None:
        """Close once the replies made so far are written."""
        if self.is_served():
            self.phase = Phase.CLOSING
            self.host.leaving(self)
            self.scheduler.schedule(self)

    def fail(self, kind: str, what: str) -> None:
        """The client did what it must not, or cannot be served: log it and close at once, replies or not."""
        if self.phase is not Phase.CLOSED:
            self.context.log_once(kind, "closing %s: it %s", self.peer, what)
            self.abort()

    def abort(self) -> None:
        """Close at once, without what has not been written."""
        self.out.clear()
        if self.phase is not Phase.CLOSED:
            self.phase = Phase.CLOSING
            self.transport.abort()
