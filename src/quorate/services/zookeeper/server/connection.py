"""Serves one ZooKeeper connection in request order: a read pauses parsing until the earlier writes have finished.

A connection parses a request only when it can act on it. Writes are submitted to the group as they arrive, and many can
be in flight. A read is answered immediately from the local store, unless the connection has writes in flight. In that
case, parsing pauses at the read until the last write is answered, so the read sees all earlier writes of the connection
and no later ones. Replies are therefore produced in request order.

Large replies are built in steps (see `scheduler`). Nothing is written to the socket in the meantime, so later
output stays behind them.

Each reason to pause parsing is a bit in `pause_reasons`. Bytes that arrive during a pause wait in a `RequestBuffer`,
and the socket is no longer read once its backlog exceeds `MAX_BACKLOG_BYTES`.

Replies are not written immediately. They accumulate in a `ReplyQueue`, which the scheduler flushes once per event loop
iteration. An `Authenticator` holds the identities of the client, and an `AuditTrail` logs its requests. None of these
parts refers back to the connection, so a closed connection is freed without the garbage collector.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Iterator
from functools import partial
from time import perf_counter
from typing import Final, Protocol, cast

from quorate.common.forks import release_connection_in_child
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE
from quorate.net.server.error_reporting import report_contained_error
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import PING_XID, ConnectRequest, ConnectResponse, Op, ReconfigRequest
from quorate.services.zookeeper.auth.authenticator import AUTHENTICATION_OPS, AuthenticationError, Authenticator
from quorate.services.zookeeper.config import FOUR_LETTER_COMMANDS
from quorate.services.zookeeper.server.audit import AuditedRequest, AuditTrail
from quorate.services.zookeeper.server.context import ServerContext
from quorate.services.zookeeper.server.handlers import LOCAL_HANDLERS, WRITE_OPS, ReplyParts, RequestError
from quorate.services.zookeeper.server.reply_queue import LARGE_REPLY_BYTES, REPLY_FRAME_HEADER, ReplyQueue
from quorate.services.zookeeper.server.request_buffer import (
    FRAME_HEADER,
    FRAME_HEADER_AND_PATH_LENGTH,
    FrameError,
    RequestBuffer,
)
from quorate.services.zookeeper.server.scheduler import ConnectionScheduler
from quorate.services.zookeeper.store.commands import write_prefix
from quorate.services.zookeeper.store.costs import MIN_LONG_ACL_BYTES
from quorate.services.zookeeper.store.permissions import OPEN_ACL, Permission
from quorate.services.zookeeper.store.tree import StoreBusy

MAX_BACKLOG_BYTES: Final = 64 << 10
REPLY_BUDGET_BYTES: Final = 256 << 10
"""After producing this many reply bytes in one pass, parsing pauses until they are flushed."""
QUORUM_OPS: Final = frozenset((*WRITE_OPS, Op.SYNC, Op.CHECK, Op.RECONFIG, Op.DELETE_CONTAINER))
"""The operations that a local session of read-only mode cannot pass on to the group."""
ACL_BUDGET_BYTES: Final = 16 << 10
"""After checking this many bytes of long ACLs, parsing pauses too, because an ACL that is not cached must be parsed."""


class ConnectionState(enum.Enum):
    """The lifecycle state of a ZooKeeper client connection, from the handshake until it is closed."""

    HANDSHAKE = "waiting for the connect request"
    COMMAND = "writing the output of a four-letter command"
    OPENING = "waiting for the session"
    OPEN = "serving"
    MOVED = "waiting for a request to refuse, since the session is elsewhere"
    CLOSING = "writing the last replies"
    CLOSED = "gone"


class PauseReason:
    """Bit flags for the reasons why a ZooKeeper connection has paused parsing its requests.

    They are plain integers because an operation on an `enum.Flag` costs a microsecond.
    """

    PENDING_WRITES: Final = 1
    """A read is waiting for the connection's earlier writes, or no more writes may be in flight."""
    SYNC_OR_CONNECT: Final = 2
    """A sync, or the creation or attachment of the session, is in progress."""
    BUDGET_EXHAUSTED: Final = 4
    """The connection has used up its budget for this event loop iteration."""
    BACKLOGGED: Final = 8
    """The connection's writes are waiting in the group's queue, which is long."""
    SLOW_CLIENT: Final = 16
    """The client is not reading its replies fast enough."""
    CLOSING: Final = 32
    """The session or the connection is closing. Further requests are ignored."""
    STORE_BUSY: Final = 64
    """The next request reads data that a partly applied command is changing."""
    BUILDING_REPLY: Final = 128
    """A reply is being built in steps. Nothing is flushed until it is complete."""
    RECONFIG: Final = 256
    """A reconfig is in progress. It can take longer than a client waits for a ping, so pings are still answered."""


class PendingWrite:
    """A ZooKeeper client's write that was submitted to the consensus group and is waiting for its result."""

    __slots__ = ("audited", "command", "connection", "op", "received_s", "reply", "xid")

    def __init__(self, connection: Connection, xid: int, op: int, command: bytes) -> None:
        self.connection = connection
        self.xid = xid
        self.op = op
        self.received_s = connection.received_s
        self.command = command
        """The submitted command, from which the audit log describes a denial."""
        self.reply: bytes | None = None
        """The encoded reply, if the write was rejected while an earlier write of the connection was still in flight."""
        self.audited: AuditedRequest | None = None
        """Set while the audit log waits for the write's outcome."""

    def audit_outcome(self, code: int | None, body: bytes = b"") -> None:
        """Record the outcome in the audit log, at most once. `code` is `None` if the outcome is unknown."""
        if self.audited is not None and self.connection.audit is not None:
            self.connection.audit.record_outcome(self.audited, code, body)
            self.audited = None


class ConnectionHost(Protocol):
    """The callbacks through which a ZooKeeper connection reports lifecycle and other rare events to its frontend."""

    def connection_made(self, connection: Connection) -> None:
        """Register a new connection."""

    def connection_lost(self, connection: Connection) -> None:
        """Release the resources of a closed connection."""

    def connection_closing(self, connection: Connection) -> None:
        """Start the timeout after which a closing connection is aborted."""

    def open_session(self, connection: Connection, request: ConnectRequest) -> None:
        """Create or attach the session named in a connect request."""

    def start_reconfig(self, connection: Connection, xid: int, request: ReconfigRequest) -> None:
        """Start a reconfig request, which ends with `Connection.finish_reconfig` or by closing the connection."""

    def run_four_letter_command(self, request: bytes) -> Iterator[bytes] | None:
        """Return the chunks of a four-letter command's output, or None if its argument has not arrived yet."""


class Connection(asyncio.Protocol):
    """The server side of one ZooKeeper connection, which pipelines writes and pauses parsing to keep replies in order.

    The frontend owns all connections. See the module docstring for the ordering rules.
    """

    __slots__ = (
        "audit",
        "authenticator",
        "checked_acl_bytes",
        "command_prefix",
        "context",
        "epoch",
        "established_ms",
        "has_queued_input",
        "held_input_bytes",
        "host",
        "is_console",
        "is_flush_scheduled",
        "is_reading",
        "local_session",
        "pause_reasons",
        "peer",
        "pending_request",
        "received_s",
        "replies",
        "request_count",
        "request_count_at_reset",
        "requests",
        "scheduler",
        "session",
        "state",
        "timeout_ms",
        "transport",
    )

    transport: asyncio.Transport

    def __init__(
        self, context: ServerContext[Connection], scheduler: ConnectionScheduler, host: ConnectionHost
    ) -> None:
        self.audit: AuditTrail | None = None
        """`None` without an audit log, and for the console, whose requests the admin API logs."""
        self.is_console = False
        """Set by the frontend if this is the console's in-process connection."""
        self.context = context
        self.scheduler = scheduler
        self.host = host
        self.state = ConnectionState.HANDSHAKE
        self.established_ms = context.group.wall_ms()
        self.peer = ""
        self.session = 0
        self.local_session = 0
        """The id that the client was given in read-only mode. If it is set, `session` stays 0."""
        self.epoch = 0
        self.timeout_ms = 0
        self.command_prefix = b""
        """The encoded session id, epoch and identities, which start every command of this connection."""
        self.requests = RequestBuffer()
        self.replies: ReplyQueue[PendingWrite] = ReplyQueue(context.store)
        self.pause_reasons = 0
        self.is_reading = True
        self.has_queued_input = False
        """Whether the connection is queued in the input scheduler (`quorate.net.server.input_scheduler`)."""
        self.is_flush_scheduled = False
        """Whether the connection is in the scheduler's flush queue."""
        self.held_input_bytes = 0
        """Size of a large backlog. This and the unsent replies count against the shared output budget."""
        self.received_s = 0.0
        """The value of `perf_counter` when the socket was last read. Request latencies are measured from it."""
        self.pending_request: tuple[int, float] | None = None
        """The operation and the `received_s` of the request for which parsing is paused, such as a sync."""
        self.request_count = 0
        self.request_count_at_reset = 0
        """The requests that had been answered at the last `crst` command."""
        self.checked_acl_bytes = 0
        """The size of the long ACLs that were checked since parsing last paused because of them."""
        self.authenticator = Authenticator(context.auth_policy)
        """Its identities change only while no write is in flight."""

    # --- transport callbacks -----------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        release_connection_in_child(transport)
        peer = transport.get_extra_info("peername")
        self.peer = f"{peer[0]}:{peer[1]}" if isinstance(peer, tuple) and len(peer) >= 2 else str(peer)
        try:
            self.authenticator.identify(transport)
        except AuthenticationError as error:
            self.context.log_throttled("x509", "%s gets no x509 identity: %s", self.peer, error)
        if (sink := self.context.config.audit) is not None and not self.is_console:
            self.audit = AuditTrail(sink, self.authenticator, self.peer)
        self.host.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if self.state is not ConnectionState.CLOSED:
            self._record_unanswered()
            self.state = ConnectionState.CLOSED
            for write in self.replies.in_flight:
                write.audit_outcome(None)
            self.replies.in_flight.clear()
            self.requests.backlog.clear()
            self.replies.output.clear()
            self.context.input_scheduler.remove(self)
            self.host.connection_lost(self)

    def eof_received(self) -> bool:
        if self.state is ConnectionState.COMMAND:
            return True  # netcat closes its side as soon as it has sent the command.
        return self.context.input_scheduler.close_soon(self.transport)

    def pause_writing(self) -> None:
        self.replies.reset_unsent(self.transport.get_write_buffer_size())
        self._update_budget(self.held_input_bytes)
        self.pause(PauseReason.SLOW_CLIENT)

    def on_budget_exceeded(self) -> None:
        """Abort the connection because the shared buffer limit is exceeded (see `quorate.common.runtime.memory`)."""
        self.fail("unsent", "is the slowest client, and the total buffer limit for all clients is exceeded")

    def is_idle(self) -> bool:
        """Return False, because a client that loses its connection may lose its session."""
        return False

    def evict(self) -> None:
        self.fail("evicted", "belongs to the client with the most connections or watches, and another one needs room")

    def resume_writing(self) -> None:
        self.replies.reset_unsent(0)
        self._update_budget(self.held_input_bytes)
        self.unpause(PauseReason.SLOW_CLIENT)

    def _update_budget(self, held_input_bytes: int) -> None:
        self.held_input_bytes = held_input_bytes
        self.context.output_budget.update(self, self.replies.unsent_bytes + held_input_bytes)

    def data_received(self, data: bytes) -> None:
        self.received_s = perf_counter()
        if self.context.input_scheduler.admit(self, data):
            self.process_input(data)

    def process_input(self, data: bytes) -> None:
        """Parse received bytes, or add them to the backlog while parsing is paused or a frame is incomplete."""
        if self.session and self.authenticator.is_admitted:
            self.context.keepalives.active[self.session] = None
        self.requests.bytes_since_read_index += len(data)
        backlog = self.requests.backlog
        if backlog or self.pause_reasons:
            backlog += data
            self._answer_pings_during_reconfig()
            if len(backlog) > MAX_BACKLOG_BYTES:
                self._update_budget(len(backlog))
            if self.pause_reasons or len(backlog) < self.requests.needed_bytes:
                self.update_reading()
                return
            data = bytes(backlog)
            backlog.clear()
            if self.held_input_bytes:
                self._update_budget(0)
        self._parse(data)

    # --- parsing -------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        if self.state is ConnectionState.OPEN:
            offset = self._parse_requests(data) if self.authenticator.is_admitted else self._parse_credentials(data)
        elif self.state is ConnectionState.HANDSHAKE:
            offset = self._parse_handshake(data)
        elif self.state is ConnectionState.MOVED:
            offset = self._reject_next_request(data)
        else:
            return
        if offset < len(data) and self.is_active():
            self.requests.backlog[:0] = data[offset:] if offset else data
        if self.pause_reasons:
            self._answer_pings_during_reconfig()
            self.update_reading()

    def _answer_pings_during_reconfig(self) -> None:
        if self.pause_reasons & PauseReason.RECONFIG and self.state is ConnectionState.OPEN:
            for _ in range(self.requests.take_pings()):
                if self.is_active():
                    self._ping()
                    self.scheduler.schedule(self)

    def is_active(self) -> bool:
        """Return whether the connection is neither closing nor closed."""
        return self.state is not ConnectionState.CLOSING and self.state is not ConnectionState.CLOSED

    def _parse_handshake(self, data: bytes) -> int:
        """Handle a connect request or a four-letter command, and return the number of bytes consumed."""
        self.requests.needed_bytes = 4
        if len(data) < 4:
            return 0
        if data[:4].decode("latin-1") in FOUR_LETTER_COMMANDS:
            if (chunks := self.host.run_four_letter_command(data)) is None:
                return 0
            self.state = ConnectionState.COMMAND
            self.scheduler.start_task(self._write_command_output(chunks))
            return len(data)
        if self.authenticator.principal.is_observer:
            if self.audit is not None:
                self.audit.record_denial("connect", OBSERVER_DENIED_MESSAGE)
            self.fail("observer", f"may not open a session: {OBSERVER_DENIED_MESSAGE}")
            return 0
        try:
            request, size = self.requests.read_connect_request(data)
        except FrameError as error:
            self.fail(error.kind, error.reason)
            return 0
        if request is not None:
            self.state = ConnectionState.OPENING
            self.pause_reasons |= PauseReason.SYNC_OR_CONNECT
            self._start_request(Op.CREATE_SESSION)
            self.host.open_session(self, request)
        return size

    def _write_command_output(self, chunks: Iterator[bytes]) -> Steps[None]:
        """Send one chunk per step, and then close the connection. Unread output counts against the output budget."""
        for number, chunk in enumerate(chunks):
            if number:
                yield TURN_WORK
            if not self.is_active():
                return
            self.replies.output.append(chunk)
            self.scheduler.schedule(self)
        self.close()

    def _parse_credentials(self, data: bytes) -> int:
        """Handle the requests of a client that must authenticate first, and return the number of bytes consumed.

        As in ZooKeeper, any other request ends the connection, even a ping, and these requests are no keep-alives.
        """
        max_frame_bytes = self.context.config.limits.request_limit_bytes()
        offset = self.requests.needed_bytes = 0
        while not self.pause_reasons:
            if self.authenticator.is_admitted:
                return offset + self._parse_requests(data[offset:])
            length, xid, op = FRAME_HEADER.unpack_from(data, offset) if len(data) - offset >= 12 else (0, 0, 0)
            end = offset + 4 + length
            if end > len(data) or not 8 <= length <= max_frame_bytes:
                if problem := self.requests.expect_frame(data, offset, max_frame_bytes):
                    self.fail("frame", problem)
                break
            if op in AUTHENTICATION_OPS:
                self._authenticate(xid, op, data[offset + 12 : end])
            else:
                reason = "the client sent a request without satisfying zookeeper.require_authentication"
                self._refuse(xid, op, ErrorCode.SESSION_CLOSED_REQUIRE_SASL_AUTH, b"", reason)
            offset = end
        return offset

    def _parse_requests(self, data: bytes) -> int:
        """Handle the requests in `data`, and return the offset of the first unprocessed byte.

        This is the hot path, so getData and writes are handled inline, with literal operation codes: 4 is getData, 11
        is ping, 14 is multi and -11 is closeSession.
        """
        context = self.context
        read_znode, zxid = context.store.tree.read, context.store.zxid
        in_flight = self.replies.in_flight
        inline_read_op = 4 if self.audit is None or not self.audit.sink.logs_reads else None  # See `_handle_local`.
        append_output = self.replies.output.append
        max_frame_bytes = context.config.limits.request_limit_bytes()
        unpack_header_and_length = FRAME_HEADER_AND_PATH_LENGTH.unpack_from
        size, readable_acl = len(data), OPEN_ACL  # The last ACL that allowed a read needs no second check.
        offset = produced_bytes = count = hits = misses = self.requests.needed_bytes = 0
        while True:
            if size - offset >= 16:
                length, xid, op, path_bytes = unpack_header_and_length(data, offset)
            elif size - offset >= 12:
                length, xid, op = FRAME_HEADER.unpack_from(data, offset)
                path_bytes = -1
            else:
                length = 0  # The header is incomplete.
            end = offset + 4 + length
            if end > size or length < 8 or length > max_frame_bytes:
                if problem := self.requests.expect_frame(data, offset, max_frame_bytes):
                    self.fail("frame", problem)
                break
            if op == inline_read_op and not in_flight and path_bytes == length - 13:
                try:
                    znode = read_znode(data[offset + 16 : end - 1])
                except StoreBusy:
                    self._wait_for_store()
                    break
                if znode is None:
                    append_output(REPLY_FRAME_HEADER.pack(16, xid, zxid, -101))
                    produced_bytes += 20
                    misses += 1
                elif znode.acl != readable_acl and not self.has_permission(znode.acl, Permission.READ):
                    produced_bytes += self._handle_local(xid, op, data[offset + 12 : end])
                elif data[end - 1] and not context.watches.watch_data(data[offset + 16 : end - 1], self):
                    self.replies.add(xid, ErrorCode.THROTTLED_OP)
                    self._record(op, ErrorCode.THROTTLED_OP)
                else:
                    readable_acl = znode.acl
                    reply_bytes = 84 + len(znode.data_buffer)
                    append_output(REPLY_FRAME_HEADER.pack(reply_bytes, xid, zxid, 0))
                    append_output(znode.data_buffer)
                    append_output(znode.stat)
                    produced_bytes += reply_bytes
                    hits += 1
            elif op in WRITE_OPS and not self.local_session:
                if len(in_flight) >= context.min_in_flight and not context.has_write_capacity(len(in_flight)):
                    self.pause_reasons |= PauseReason.PENDING_WRITES
                    break
                write = PendingWrite(self, xid, op, self.command_prefix + data[offset + 8 : end])
                if self.audit is not None:
                    write.audited = self.audit.describe(op, data[offset + 12 : end])
                in_flight.append(write)
                context.commands.append(write.command)
                context.waiters.append(write)
                if op == 14:
                    context.has_multi = True
                elif op == -11:
                    self.pause_reasons |= PauseReason.CLOSING
            elif op == 11:
                # A ping may overtake writes in flight, because its reply is not ordered with the other replies.
                self._ping()
            elif in_flight:
                self.pause_reasons |= PauseReason.PENDING_WRITES
                break
            else:
                self.requests.following_bytes = size - end
                produced_bytes += self._handle_local(xid, op, data[offset + 12 : end])
                if self.pause_reasons & PauseReason.STORE_BUSY:
                    break
            count += 1
            offset = end
            if self.pause_reasons:
                break
            if produced_bytes > REPLY_BUDGET_BYTES:
                self.pause_reasons |= PauseReason.BUDGET_EXHAUSTED
                break
        self._end_pass(count, hits, misses, produced_bytes)
        return offset

    def _end_pass(self, count: int, hits: int, misses: int, produced_bytes: int) -> None:
        """Count the parsed requests and schedule a flush. Inline reads cost too little to be recorded one at a time."""
        self.replies.has_large_reply |= produced_bytes > count * LARGE_REPLY_BYTES
        self.scheduler.schedule(self)
        self.request_count += count
        self.context.counters.end_pass(count, hits, misses, self.received_s)

    def _ping(self) -> None:
        if self.local_session:
            self.replies.add(PING_XID, ErrorCode.OK)
            return
        self.replies.pending_pings += 1
        self.context.keepalives.record_ping(self.session)
        if self.replies.pending_pings > self.context.config.limits.max_requests_in_flight:
            self.pause_reasons |= PauseReason.CLOSING
            self.fail("pings", f"has {self.replies.pending_pings} unanswered pings, which is too many")

    def _handle_local(self, xid: int, op: int, record: bytes) -> int:
        """Run the handler of a local request while no write is in flight.

        Return the size of the reply, or 0 if deferred.
        """
        if op in AUTHENTICATION_OPS:
            return self._authenticate(xid, op, record)
        if self.local_session and op in QUORUM_OPS:
            return self._handle_read_only(xid, op, record)
        code = ErrorCode.OK
        try:
            if (handler := LOCAL_HANDLERS.get(op)) is None:
                self.context.log_throttled("operation", "%s requested unsupported operation %d", self.peer, op)
                raise RequestError(ErrorCode.UNIMPLEMENTED)
            body = handler(self, xid, JuteReader(record))
        except RequestError as failure:
            code, body = failure.code, b""
        except StoreBusy:
            self._wait_for_store()
            return 0
        except JuteError as error:
            self.context.log_throttled(
                "record", "%s sent a malformed record for operation %d: %s", self.peer, op, error
            )
            code, body = ErrorCode.MARSHALLING_ERROR, b""
        if self.audit is not None:
            self.audit.record_request(op, record, code)
        if isinstance(body, bytes):
            self.context.counters.add_to_batch(op, code, self.received_s)
            return self.replies.add(xid, code, body)
        if body is not None:
            self.pause_reasons |= PauseReason.BUILDING_REPLY
            slot = self.replies.reserve()
            self._start_request(op)
            self.scheduler.start_task(self._reply_in_steps(xid, self.context.store.zxid, slot, body))
            if not self.pause_reasons & PauseReason.BUILDING_REPLY:
                # The reply was completed in the first step, for example from a cached child list.
                return sum(map(len, self.replies.output[slot:]))
        return 0

    def _handle_read_only(self, xid: int, op: int, record: bytes) -> int:
        """Close a local session on request, or reject an operation that needs a quorum. Return the reply's size."""
        code = ErrorCode.NOT_READ_ONLY
        if op == Op.CLOSE_SESSION:
            code = ErrorCode.OK
            self.pause_reasons |= PauseReason.CLOSING
            self.close()
        if self.audit is not None:
            self.audit.record_request(op, record, code)
        self._record(op, code)
        return self.replies.add(xid, code)

    def _reply_in_steps(self, xid: int, zxid: int, slot: int, steps: Steps[ReplyParts]) -> Steps[None]:
        """Build a reply and put it in its reserved slot."""
        try:
            while self.is_active():
                yield next(steps)
        except StopIteration as stop:
            if self.is_active():
                self.replies.fill(slot, xid, zxid, stop.value)
                self._finish_request(ErrorCode.OK)
        self.unpause(PauseReason.BUILDING_REPLY)
        self.scheduler.schedule(self)

    def _reject_next_request(self, data: bytes) -> int:
        """Wait for the writes in flight of a moved session, fail the next request with SESSION_MOVED and close."""
        if self.replies.in_flight:
            self.pause_reasons |= PauseReason.PENDING_WRITES
            return 0
        if len(data) < 12:
            self.requests.needed_bytes = 12
            return 0
        length, xid, op = FRAME_HEADER.unpack_from(data)
        if self.audit is not None:
            self.audit.record_request(op, data[12 : 4 + length], ErrorCode.SESSION_MOVED)
        self.replies.add_without_zxid(xid, ErrorCode.SESSION_MOVED)
        self._record(op, ErrorCode.SESSION_MOVED)
        self.close()
        return len(data)

    # --- authentication and authorization ------------------------------------------------

    def has_permission(self, acl: bytes, permission: int) -> bool:
        """Return whether the current request may proceed, which needs one of the bits in `permission` from `acl`."""
        if acl == OPEN_ACL:
            return True
        if len(acl) >= MIN_LONG_ACL_BYTES:
            self.checked_acl_bytes += len(acl)
            if self.checked_acl_bytes > ACL_BUDGET_BYTES:
                self.checked_acl_bytes = 0
                self.pause_reasons |= PauseReason.BUDGET_EXHAUSTED
        return self.authenticator.identities.allows(acl, permission)

    def _authenticate(self, xid: int, op: int, record: bytes) -> int:
        """Handle an auth packet or a SASL token, and return the size of the reply."""
        try:
            body = self.authenticator.handle_request(op, record)
        except AuthenticationError as error:
            # The Java client reads a token from every reply during a SASL exchange, even from an error.
            self._refuse(xid, op, error.code, pack_buffer(None) if op == Op.SASL else b"", str(error))
            return 0
        self.command_prefix = write_prefix(self.session, self.epoch, self.authenticator.identities)
        self.context.config.connections.identify(self.peer, self.authenticator.principal.verified_name)
        self.scheduler.schedule(self)
        self._record(op, ErrorCode.OK)
        return self.replies.add_without_zxid(xid, ErrorCode.OK, body)

    def _refuse(self, xid: int, op: int, code: int, body: bytes, reason: str) -> None:
        """Report a failed authentication and close the connection, ignoring any requests that follow."""
        self.context.log_throttled("auth", "closing %s: authentication failed: %s", self.peer, reason)
        if self.audit is not None:
            self.audit.record_denial("authenticate", reason)
        self.replies.add_without_zxid(xid, code, body)
        self._record(op, code)
        self.pause_reasons |= PauseReason.CLOSING
        self.close()

    # --- replies -------------------------------------------------------------------------

    def sync(self, xid: int, body: bytes) -> bytes | None:
        """Reply to a sync once this node has reached the read index. Parsing is paused until then.

        Return the reply instead if the previous sync's read index covers this one too. Otherwise, the threads that
        share a session would wait for each other's round trips.
        """
        if self.requests.arrived_before_read_index():
            return body
        self.requests.bytes_since_read_index = 0
        self.pause_reasons |= PauseReason.SYNC_OR_CONNECT
        self._start_request(Op.SYNC)
        self.context.group.read_index(partial(self._finish_sync, xid, body))
        return None

    def _finish_sync(self, xid: int, body: bytes, is_confirmed: bool) -> None:
        if self.state is ConnectionState.MOVED:
            self.replies.add_without_zxid(xid, ErrorCode.SESSION_MOVED)
            self._finish_request(ErrorCode.SESSION_MOVED)
            self.close()
        elif self.state is ConnectionState.OPEN and is_confirmed:
            self.replies.add(xid, ErrorCode.OK, body)
            self._finish_request(ErrorCode.OK)
            self.scheduler.schedule(self)
            self.unpause(PauseReason.SYNC_OR_CONNECT)
        elif self.state is ConnectionState.OPEN:
            self.fail("sync", "requested a sync, but no leader confirmed the read index")

    def reconfig(self, xid: int, request: ReconfigRequest) -> None:
        """Start a reconfig. Later requests are not parsed until it has finished."""
        self.pause_reasons |= PauseReason.RECONFIG
        self._start_request(Op.RECONFIG)
        self.host.start_reconfig(self, xid, request)

    def finish_reconfig(self, xid: int, code: int, body: bytes) -> None:
        if self.state is ConnectionState.OPEN:
            self.replies.add(xid, code, body)
            self._finish_request(code)
            self.scheduler.schedule(self)
            self.unpause(PauseReason.RECONFIG)
        else:
            # The session may have moved after the change began, and SESSION_MOVED would claim that nothing changed.
            self.close()

    def reject_write(self, write: PendingWrite, code: int) -> None:
        """Fail a write with `code`. If earlier writes are still in flight, the reply is held until they complete."""
        write.audit_outcome(code)
        if self.state is not ConnectionState.CLOSED:
            self.context.counters.record(write.op, code, write.received_s)
        self.replies.reject(write, code, self.state is ConnectionState.MOVED)
        if not self.replies.in_flight:
            self.unpause(PauseReason.PENDING_WRITES)
        self.scheduler.schedule(self)

    # --- session -------------------------------------------------------------------------------------

    def open(self, session: int, epoch: int, timeout_ms: int, password: bytes, has_read_only_flag: bool) -> None:
        """Bind the connection to its new or attached session, send the connect response and resume parsing."""
        self.session = session
        self.epoch = epoch
        self.command_prefix = write_prefix(session, epoch, self.authenticator.identities)
        self._start_serving(ConnectResponse(timeout_ms, session, password, False if has_read_only_flag else None))

    def open_read_only(self, local_session: int, timeout_ms: int, password: bytes) -> None:
        """Bind the connection to a local session, send the connect response and resume parsing."""
        self.local_session = local_session
        self._start_serving(ConnectResponse(timeout_ms, local_session, password, True))

    def _start_serving(self, response: ConnectResponse) -> None:
        self.state, self.timeout_ms = ConnectionState.OPEN, response.timeout_ms
        self.replies.add_connect_response(response)
        self._finish_request(ErrorCode.OK)
        self.scheduler.schedule(self)
        self.unpause(PauseReason.SYNC_OR_CONNECT)

    def reject_session(self, has_read_only_flag: bool) -> None:
        """Send a connect response with timeout 0, which tells the client that its session has expired, and close."""
        self.replies.add_connect_response(ConnectResponse(0, 0, bytes(16), False if has_read_only_flag else None))
        self._finish_request(ErrorCode.SESSION_EXPIRED)
        self.close()

    def on_session_moved(self) -> None:
        """Stop serving requests because another connection has attached the session.

        Writes in flight still get replies.
        """
        if self.state is ConnectionState.OPEN:
            self.state = ConnectionState.MOVED
            self.session = 0
            self.host.connection_closing(self)

    # --- metrics ---------------------------------------------------------------------------------------

    def _record(self, op: int, code: int) -> None:
        """Record a request that was answered as soon as it was parsed."""
        self.context.counters.record(op, code, self.received_s)

    def _start_request(self, op: int) -> None:
        self.pending_request = (op, self.received_s)

    def _finish_request(self, code: int) -> None:
        if self.pending_request is not None:
            (op, received_s), self.pending_request = self.pending_request, None
            self.context.counters.record(op, code, received_s)

    def _record_unanswered(self) -> None:
        """Record the requests of a lost connection. A server without a leader fails requests by disconnecting."""
        counters = self.context.counters
        counters.end_batch()  # An exception may have ended the connection in the middle of a pass.
        requests = [(write.op, write.received_s) for write in self.replies.in_flight if write.reply is None]
        if self.pending_request is not None:
            requests.append(self.pending_request)
            self.pending_request = None
        for op, received_s in requests:
            if self.state is ConnectionState.CLOSING:
                counters.record(op, ErrorCode.CONNECTION_LOSS, received_s)
            else:
                counters.record_abandoned(op, received_s)

    # --- pausing ---------------------------------------------------------------------------------------

    def pause(self, reason: int) -> None:
        self.pause_reasons |= reason
        self.update_reading()

    def unpause(self, reason: int) -> None:
        """Clear a pause reason.

        If none remains, the scheduler resumes parsing after all applied changes are delivered.
        """
        if self.pause_reasons & reason:
            self.pause_reasons &= ~reason
            if not self.pause_reasons:
                self.scheduler.resumable.append(self)
                self.scheduler.schedule(self)

    def end_backlog(self) -> None:
        self.unpause(PauseReason.BACKLOGGED)

    def _wait_for_store(self) -> None:
        self.pause_reasons |= PauseReason.STORE_BUSY
        self.scheduler.store_waiters.append(self._on_store_ready)

    def _on_store_ready(self) -> None:
        self.pause_reasons &= ~PauseReason.STORE_BUSY
        self.resume()

    def resume(self) -> None:
        """Parse the requests that were buffered during the pause."""
        if self.pause_reasons or self.state is ConnectionState.CLOSED:
            return
        if self.held_input_bytes:
            self._update_budget(0)
        if self.requests.is_ready():
            try:
                self._parse(self.requests.take(MAX_BACKLOG_BYTES))
            except Exception as error:
                self.abort()
                report_contained_error(error)
                return
            if self.requests.is_ready() and not self.pause_reasons and self.is_active():
                # Let other connections run first.
                self.pause_reasons |= PauseReason.BUDGET_EXHAUSTED
                self.scheduler.schedule(self)
        self.update_reading()

    def update_reading(self) -> None:
        """Pause reading from the socket under backpressure or while the backlog is full, and resume it otherwise."""
        pause_reasons = self.pause_reasons
        should_read = not (
            self.has_queued_input
            or pause_reasons & PauseReason.SLOW_CLIENT
            or (pause_reasons and len(self.requests.backlog) > MAX_BACKLOG_BYTES)
        )
        if (
            should_read is not self.is_reading
            and self.state is not ConnectionState.CLOSED
            and not self.transport.is_closing()
        ):
            self.is_reading = should_read
            if should_read:
                self.transport.resume_reading()
            else:
                self.transport.pause_reading()

    # --- flushing and closing --------------------------------------------------------------------------

    def flush(self) -> None:
        """Write all queued output in one call. The scheduler calls this at the end of an event loop iteration."""
        self.is_flush_scheduled = False
        if self.pause_reasons & PauseReason.BUILDING_REPLY:
            return
        replies = self.replies
        if self.state is ConnectionState.CLOSED:
            # Watches are removed incrementally, so a closed connection may still receive events.
            replies.output.clear()
        if replies.output:
            replies.write_to(self.transport)
            if self.pause_reasons & PauseReason.SLOW_CLIENT:
                self._update_budget(self.held_input_bytes)
                if replies.unsent_growth_bytes() > self.context.config.limits.max_output_buffer_bytes:
                    self.fail("unread", f"has not read {replies.unsent_bytes} bytes of replies")
        if self.state is ConnectionState.CLOSING:
            self.transport.close()
        elif self.pause_reasons & PauseReason.BUDGET_EXHAUSTED:
            self.unpause(PauseReason.BUDGET_EXHAUSTED)

    def close(self) -> None:
        """Close the connection after the queued replies are written."""
        if self.is_active():
            self.state = ConnectionState.CLOSING
            self.host.connection_closing(self)
            self.scheduler.schedule(self)

    def fail(self, kind: str, reason: str) -> None:
        """Log a protocol violation or another reason why the client cannot be served, and abort the connection.

        Args:
            kind: The category by which the log message is rate-limited.
            reason: A phrase that follows "it" in the log message, such as "sent an invalid frame".
        """
        if self.state is not ConnectionState.CLOSED:
            self.context.log_throttled(kind, "closing %s: it %s", self.peer, reason)
            self.abort()

    def abort(self) -> None:
        """Close the connection immediately, discarding unwritten output."""
        self.replies.output.clear()
        if self.state is not ConnectionState.CLOSED:
            self.state = ConnectionState.CLOSING
            self.transport.abort()
