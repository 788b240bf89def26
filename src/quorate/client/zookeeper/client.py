"""A low-level asyncio ZooKeeper client that keeps its session and watches on failover, but never resends a request.

The client keeps one session across reconnections. When its server fails, `quorate.net.failover` chooses another, on
which the client resumes the session, authenticates again and restores its watches. Requests are pipelined, and their
replies arrive in order.

A request is never sent twice. If the connection is lost before the reply arrives, the call raises `ConnectionLoss`,
because only the caller knows whether a retry is safe. Calls that are made while disconnected are queued in order for
the next connection.

The client takes time only from the event loop and randomness only from its caller, so it also runs in the simulator.
"""

from __future__ import annotations

import asyncio
import enum
import ssl
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from quorate.client.zookeeper.connection import PendingRequest, ZooKeeperConnection
from quorate.client.zookeeper.errors import (
    ConnectionLoss,
    MultiFailed,
    NoNode,
    SessionExpired,
    ZooKeeperClientClosed,
    ZooKeeperError,
    error_for,
)
from quorate.client.zookeeper.server import Server
from quorate.client.zookeeper.watches import Watcher, WatchEvent, WatchRegistry
from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource
from quorate.common.text import get_logger
from quorate.net.failover import OUTCOME_WAIT_S, AbandonedError, Failover, Health
from quorate.net.resolver import connect_by_name
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    AUTH_XID,
    OPEN_ACL_UNSAFE,
    AclEntry,
    AuthPacket,
    Check,
    ConnectRequest,
    Create,
    Delete,
    MultiItem,
    MultiResult,
    Op,
    PathAndMode,
    PathAndWatch,
    SetACL,
    SetData,
    SetDataIfZxid,
    Stat,
    WatcherEvent,
    pack_multi,
    read_acl,
    read_multi_results,
    read_stat,
)

LOG: Final = get_logger("quorate.client.zookeeper")

_EPHEMERAL: Final = 1
_SEQUENTIAL: Final = 2
_CONTAINER: Final = 4
MIN_CONNECT_TIMEOUT_S: Final = 0.2
MAX_CONNECT_BACKOFF_S: Final = 5.0


class SessionState(enum.Enum):
    """The connection state of a ZooKeeper client's session. `EXPIRED` and `CLOSED` are final."""

    CONNECTING = "looking for a server"
    CONNECTED = "connected"
    EXPIRED = "the session has expired"
    CLOSED = "closed"


class ZooKeeperTransaction:
    """A builder for the operations that `ZooKeeperClient.multi` executes atomically and in order.

    Each method returns the builder, so calls can be chained.
    """

    def __init__(self) -> None:
        self._items: list[MultiItem] = []

    def create(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        acl: Sequence[AclEntry] = OPEN_ACL_UNSAFE,
    ) -> ZooKeeperTransaction:
        """Add an operation that creates a znode."""
        self._items.append(Create(path.encode(), data, tuple(acl), _create_flags(ephemeral, sequential)))
        return self

    def delete(self, path: str, version: int = -1) -> ZooKeeperTransaction:
        """Add an operation that deletes a znode."""
        self._items.append(Delete(path.encode(), version))
        return self

    def set(self, path: str, data: bytes, version: int = -1) -> ZooKeeperTransaction:
        """Add an operation that replaces a znode's data."""
        self._items.append(SetData(path.encode(), data, version))
        return self

    def check(self, path: str, version: int) -> ZooKeeperTransaction:
        """Add a check that a znode has the given version."""
        self._items.append(Check(path.encode(), version))
        return self


class ZooKeeperClient:
    """An asyncio client that holds one ZooKeeper session and resumes it after a lost connection.

    Every request can raise `ConnectionLoss`, `SessionExpired`, `ZooKeeperClientClosed` or `NoAuth`, in addition to the
    errors that its docstring lists. A `version` of -1 matches any version. A watch callback is called once, on the
    event loop, with a `WatchEvent`.

    Args:
        hosts: The `"host:port"` of one or more servers.
        random: Chooses the order of the servers and the retry jitter.
        timeout_ms: The requested session timeout. The server may grant a different one.
        tls: The TLS context, or `None` for plaintext.
        credentials: `"user:password"` for the `digest` scheme, or `None` to stay anonymous. A server accepts any
            password, so a wrong one shows only as `NoAuth`.

    Example:
        ```python
        async with ZooKeeperClient(["127.0.0.1:2181"], Random()) as client:
            await client.create("/greeting", b"hello")
            data, stat = await client.get("/greeting")
        ```
    """

    def __init__(
        self,
        hosts: Sequence[str],
        random: RandomSource,
        timeout_ms: int = 10_000,
        tls: ssl.SSLContext | None = None,
        credentials: str | None = None,
    ) -> None:
        if not hosts:
            raise ValueError("hosts: expected at least one host:port")
        servers = [Server(host, tls, self._needs_probes) for host in hosts]
        self._failover: Failover[Server] = Failover(servers, random, LOG)
        """Chooses the server, and describes the servers that were tried."""
        self._random = random
        self._tls = tls
        self._credentials = [] if credentials is None else [credentials]
        self._requested_timeout_ms = timeout_ms
        self.timeout_ms = self._requested_timeout_ms
        """The session timeout that the server has granted, or the requested one before the first connection."""
        self.session_id = 0
        """The ID of the session, or 0 before the first connection."""
        self.password = bytes(16)
        """The secret with which the client resumes its session."""
        self.last_zxid = 0
        """The highest zxid that this client has seen."""
        self.state = SessionState.CONNECTING
        """The state of the session."""
        self._confirmed_at_s: float | None = None
        """Loop time at which the last acknowledged ping or handshake was sent. The session lasts one timeout from
        then. Other replies prove nothing, because a follower sends them before it reports the activity to the leader.
        """
        self.server = ""
        """The `host:port` of the most recent connection."""
        self.accepts_read_only = False
        """Set this to let later connections use a server without a quorum, which serves only possibly stale reads."""
        self.is_read_only = False
        """Whether the most recent connection is to such a server."""
        self._connections = 0
        """The number of connections that this session has had."""
        self._messages_received = 0
        """The number of replies and events received on all connections. Inside a watch callback, it is the sequence
        number of that callback's event.
        """
        self.reply_zxid = 0
        """The zxid of the reply that the running task received last. Read it before the next `await`."""
        self._reply_sequence = 0
        """The `_messages_received` count of the same reply."""
        self._unmatched_events = 0
        """The number of events that matched no registered watch."""
        self._broken_connections = 0
        """The number of connections that were aborted because the server violated the protocol."""
        self._watches = WatchRegistry()
        self._unsent: deque[PendingRequest] = deque()
        self._xid = 0
        self._connection: ZooKeeperConnection | None = None
        self._task: asyncio.Task[None] | None = None
        self._move_task: asyncio.Task[None] | None = None
        self._may_connect = asyncio.Event()
        self._may_connect.set()
        self._state_changed = asyncio.Event()
        """Set, and replaced, whenever `state` changes."""

    # --- lifecycle ------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Connect and wait for a session. This retries indefinitely, so use `asyncio.timeout` to limit it."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run())
            self._task.add_done_callback(self._on_run_done)
        await self.wait_for(SessionState.CONNECTED)

    async def wait_for(self, *states: SessionState) -> SessionState:
        """Wait until the client is in one of `states`, and return that state.

        Raises:
            SessionExpired: The session expired first.
            ZooKeeperClientClosed: The client was closed first.
        """
        while self.state not in states:
            if self.state is SessionState.EXPIRED:
                raise SessionExpired(f"session 0x{self.session_id:x}")
            if self.state is SessionState.CLOSED:
                raise ZooKeeperClientClosed("the client is closed")
            await self._state_changed.wait()
        return self.state

    async def close(self) -> bool:
        """Close the session, which deletes its ephemeral znodes. While disconnected, leave the session to expire.

        Returns:
            Whether the server confirmed that the session was closed.
        """
        confirmed = False
        if self._connection is not None and self.state is SessionState.CONNECTED:
            try:
                async with asyncio.timeout(self.timeout_ms / 3000):
                    await self._call(Op.CLOSE_SESSION, b"", "close")
                confirmed = True
            except (ZooKeeperError, TimeoutError) as error:
                LOG.info("session 0x%x was not closed cleanly: %s", self.session_id, error)
        self.abandon()
        if self._task is not None:
            await asyncio.wait([self._task])
        return confirmed

    def abandon(self) -> None:
        """Stop the client immediately without notifying the server. The session remains until it expires."""
        self._terminate(SessionState.CLOSED, ZooKeeperClientClosed("the client was closed"))
        if self._connection is not None:
            self._connection.abort("the client was closed")
        for task in (self._move_task, self._task):
            if task is not None:
                task.cancel()

    async def __aenter__(self) -> ZooKeeperClient:
        await self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def drop_connection(self) -> None:
        """Abort the connection. The client resumes its session on the next server."""
        if self._connection is not None:
            self._connection.abort("the caller dropped the connection")

    def suspend(self) -> None:
        """Abort the connection and stay disconnected until `resume`, to imitate a paused process.

        New calls wait. The session expires if the pause is longer than its timeout.
        """
        self._may_connect.clear()
        self.drop_connection()

    def resume(self) -> None:
        """Allow the client to reconnect after `suspend`."""
        self._may_connect.set()

    def unique_name(self) -> str:
        """Return 32 random hexadecimal digits, by which a caller can recognize a sequential znode as its own."""
        return f"{self._random.randrange(0, 1 << 128):032x}"

    def add_credentials(self, credentials: str) -> None:
        """Add a `digest` identity, given as `"user:password"`, for all requests that have not been sent yet."""
        self._credentials.append(credentials)
        if self._connection is not None:
            self._authenticate(self._connection, credentials)

    # --- calls ------------------------------------------------------------------------------

    async def create(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        acl: Sequence[AclEntry] = OPEN_ACL_UNSAFE,
    ) -> str:
        """Create a znode.

        Args:
            path: The path of the new znode.
            data: Its initial data.
            ephemeral: Delete the znode when the session ends.
            sequential: Append an increasing sequence number to the path.
            acl: Its access control list.

        Returns:
            The path of the new znode, including any sequence number.

        Raises:
            NodeExists: The znode already exists.
            NoNode: The parent does not exist.
            NoChildrenForEphemerals: The parent is ephemeral.
            InvalidACL: The ACL is invalid.
        """
        record = Create(path.encode(), data, tuple(acl), _create_flags(ephemeral, sequential)).encode()
        body = await self._call(Op.CREATE, record, f"create {path}")
        return JuteReader(body).string("path").decode()

    async def create2(
        self,
        path: str,
        data: bytes = b"",
        *,
        ephemeral: bool = False,
        sequential: bool = False,
        acl: Sequence[AclEntry] = OPEN_ACL_UNSAFE,
    ) -> tuple[str, Stat]:
        """Create a znode like `create`, and return both its path and its stat."""
        record = Create(path.encode(), data, tuple(acl), _create_flags(ephemeral, sequential)).encode()
        reader = JuteReader(await self._call(Op.CREATE2, record, f"create2 {path}"))
        return reader.string("path").decode(), read_stat(reader)

    async def create_container(
        self, path: str, data: bytes = b"", *, acl: Sequence[AclEntry] = OPEN_ACL_UNSAFE
    ) -> Stat:
        """Create a container znode, which the server deletes some time after its last child, and return its stat.

        Raises:
            NodeExists: The znode already exists.
            NoNode: The parent does not exist.
        """
        record = Create(path.encode(), data, tuple(acl), _CONTAINER).encode()
        reader = JuteReader(await self._call(Op.CREATE_CONTAINER, record, f"create_container {path}"))
        reader.string("path")
        return read_stat(reader)

    async def delete(self, path: str, version: int = -1) -> None:
        """Delete a znode.

        Raises:
            NoNode: The znode does not exist.
            BadVersion: Its version is not `version`.
            NotEmpty: It has children.
        """
        await self._call(Op.DELETE, Delete(path.encode(), version).encode(), f"delete {path}")

    async def set(self, path: str, data: bytes, version: int = -1) -> Stat:
        """Replace a znode's data and return its new stat.

        Raises:
            NoNode: The znode does not exist.
            BadVersion: Its version is not `version`.
        """
        body = await self._call(Op.SET_DATA, SetData(path.encode(), data, version).encode(), f"set {path}")
        return read_stat(JuteReader(body))

    async def set_if_zxid(self, path: str, data: bytes, mzxid: int) -> Stat:
        """Replace a znode's data if it was last modified at `mzxid`, and return its new stat.

        Raises:
            BadVersion: The znode has changed or does not exist.
            Unimplemented: The server is Apache ZooKeeper, which lacks this operation.
        """
        record = SetDataIfZxid(path.encode(), data, mzxid).encode()
        return read_stat(JuteReader(await self._call(Op.SET_DATA_IF_ZXID, record, f"set {path}")))

    async def exists(self, path: str, watch: Watcher | None = None) -> Stat | None:
        """Return a znode's stat, or `None` if it does not exist.

        `watch` fires on creation, deletion or a data change.
        """
        try:
            body = await self._read(Op.EXISTS, path, watch)
        except NoNode:
            return None
        return read_stat(JuteReader(body))

    async def get(self, path: str, watch: Watcher | None = None) -> tuple[bytes, Stat]:
        """Return a znode's data and stat. Null data is returned as empty bytes.

        Raises:
            NoNode: The znode does not exist.
        """
        reader = JuteReader(await self._read(Op.GET_DATA, path, watch))
        return reader.buffer("data") or b"", read_stat(reader)

    async def get_children(self, path: str, watch: Watcher | None = None) -> list[str]:
        """Return the names of a znode's children, in no particular order.

        Raises:
            NoNode: The znode does not exist.
        """
        reader = JuteReader(await self._read(Op.GET_CHILDREN, path, watch))
        return [name.decode() for name in reader.strings("children")]

    async def get_children2(self, path: str, watch: Watcher | None = None) -> tuple[list[str], Stat]:
        """Return the names of a znode's children like `get_children`, together with the znode's stat."""
        reader = JuteReader(await self._read(Op.GET_CHILDREN2, path, watch))
        names = [name.decode() for name in reader.strings("children")]
        return names, read_stat(reader)

    async def sync(self, path: str = "/") -> None:
        """Wait until the server has caught up, so that later reads see every write committed before this call."""
        await self._call(Op.SYNC, pack_buffer(path.encode()), f"sync {path}")

    async def multi(self, transaction: ZooKeeperTransaction) -> list[MultiResult]:
        """Execute a transaction atomically, and return one result for each operation.

        Raises:
            MultiFailed: An operation failed, so none was applied.
        """
        body = await self._call(Op.MULTI, pack_multi(tuple(transaction._items)), "multi")
        results = read_multi_results(JuteReader(body))
        if any(result.error for result in results):
            raise MultiFailed(results)
        return results

    async def get_acl(self, path: str) -> tuple[tuple[AclEntry, ...], Stat]:
        """Return a znode's ACL and stat.

        Raises:
            NoNode: The znode does not exist.
        """
        reader = JuteReader(await self._call(Op.GET_ACL, pack_buffer(path.encode()), f"get_acl {path}"))
        return read_acl(reader), read_stat(reader)

    async def set_acl(self, path: str, acl: Sequence[AclEntry], version: int = -1) -> Stat:
        """Replace a znode's ACL and return its new stat.

        Raises:
            NoNode: The znode does not exist.
            BadVersion: The version of its ACL is not `version`.
            InvalidACL: The ACL is invalid.
        """
        record = SetACL(path.encode(), tuple(acl), version).encode()
        return read_stat(JuteReader(await self._call(Op.SET_ACL, record, f"set_acl {path}")))

    async def add_watch(self, path: str, watch: Watcher, *, recursive: bool = False) -> None:
        """Call `watch` for every change of a znode until the session ends, except for changes while disconnected.

        A recursive watch also covers all descendants, and gets no events for changed lists of children.
        """
        record = PathAndMode(path.encode(), int(recursive)).encode()
        on_done = self._watches.make_persistent_registrar(path, watch, recursive)
        await self._call(Op.ADD_WATCH, record, f"add_watch {path}", on_done)

    async def request(self, op: Op, record: bytes) -> bytes:
        """Send an encoded request record, and return the record of its reply."""
        return await self._call(op, record, op.name.lower())

    # --- requests -------------------------------------------------------------------------------

    async def _read(self, op: Op, path: str, watch: Watcher | None) -> bytes:
        record = PathAndWatch(path.encode(), watch is not None).encode()
        on_done: Callable[[int], None] | None = None
        if watch is not None:
            on_done = self._watches.make_registrar(op, path, watch)
        return await self._call(op, record, f"{op.name.lower()} {path}", on_done)

    async def _call(self, op: Op, record: bytes, operation: str, on_done: Callable[[int], None] | None = None) -> bytes:
        """Send a request and return the body of its reply. `on_done(code)` runs before any later event is delivered."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[int, int, int, bytes]] = loop.create_future()
        server, started_s = self._failover.current, loop.time()

        def on_reply(code: int, zxid: int, body: bytes) -> None:
            self._messages_received += 1
            if on_done is not None:
                on_done(code)
            if not future.done():
                future.set_result((code, zxid, self._messages_received, body))

        def on_loss(error: Exception) -> None:
            if not future.done():
                future.set_exception(error)

        self._send(PendingRequest(op, record, on_reply, on_loss))
        try:
            # The caller resumes without another task running first, so concurrent calls cannot overwrite these fields.
            code, self.reply_zxid, self._reply_sequence, body = await future
        except asyncio.CancelledError:
            if server is not None:
                self._failover.report_unserved(server, started_s)
            raise
        if server is not None:
            server.on_served()
        if code:
            if code == ErrorCode.SYSTEM_ERROR and (self._move_task is None or self._move_task.done()):
                self._move_task = loop.create_task(self._leave_full_server())
            raise error_for(code, operation)
        return body

    def _send(self, request: PendingRequest) -> None:
        if self.state is SessionState.EXPIRED:
            request.on_loss(SessionExpired(f"session 0x{self.session_id:x}"))
        elif self.state is SessionState.CLOSED:
            request.on_loss(ZooKeeperClientClosed("the client is closed"))
        elif self.state is SessionState.CONNECTED and self._connection is not None:
            self._connection.send(request, self._next_xid())
        else:
            self._unsent.append(request)

    def _next_xid(self) -> int:
        self._xid = self._xid % (2**31 - 1) + 1
        return self._xid

    # --- connections ----------------------------------------------------------------------------

    async def _run(self) -> None:
        """Connect and reconnect until the session ends."""
        self._failover.set_nodes(_shuffled(self._failover.nodes, self._random))
        loop = asyncio.get_running_loop()
        backoff = RetryDelays(0.02, 0.2, self._random)
        disconnected_at_s = loop.time()
        while self._is_connecting():
            await self._may_connect.wait()
            server = await self._failover.choose()
            if server is None or not self._may_connect.is_set():
                continue
            connection = await self._connect(server, self._connect_timeout_s(loop.time() - disconnected_at_s))
            if connection is not None and self._may_connect.is_set():
                await self._serve(server, connection)
                disconnected_at_s = loop.time()
                backoff.reset()
            elif connection is not None:
                connection.abort("the client was suspended while connecting")
            await backoff.sleep()

    def _needs_probes(self, server: Server) -> bool:
        """Return false for the only server while it works, and for the connected one while the client is idle."""
        if server.connection is None and (server.attempts or server.health is Health.FAILED):
            return True
        is_idle = server.connection is not None and server.connection.is_idle and self._watches.is_empty
        return not is_idle and len(self._failover.nodes) > 1

    def _is_connecting(self) -> bool:
        # With an inline comparison, mypy would assume that the state cannot change across an `await`.
        return self.state is SessionState.CONNECTING

    def _on_run_done(self, task: asyncio.Task[None]) -> None:
        """Report a crash of the connection loop, and fail the waiting calls so that they do not hang."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self._terminate(SessionState.CLOSED, ZooKeeperClientClosed(f"the client failed: {error!r}"))
            task.get_loop().call_exception_handler({"message": "ZooKeeper client failed", "exception": error})

    def _connect_timeout_s(self, disconnected_s: float) -> float:
        """Return the time allowed for one handshake with a server that passes its probes.

        As in ZooKeeper's own client, it is short enough to try every host before the session expires. After that it
        grows, because a cluster that needs longer to commit a session would otherwise be unreachable forever.
        """
        backoff_s = min(disconnected_s / len(self._failover.nodes), MAX_CONNECT_BACKOFF_S)
        return max(self.timeout_ms / 1000 / len(self._failover.nodes), backoff_s, MIN_CONNECT_TIMEOUT_S)

    async def _connect(self, server: Server, timeout_s: float) -> ZooKeeperConnection | None:
        """Connect and complete the handshake, or return `None` on failure. An expired session terminates the client."""
        loop = asyncio.get_running_loop()
        connect = ConnectRequest(
            self.last_zxid, self._requested_timeout_ms, self.session_id, self.password, self.accepts_read_only
        )
        connection = ZooKeeperConnection(
            loop, connect, self._on_event, self._on_zxid, self._on_session_confirmed, self._on_lost
        )
        started_s = loop.time()
        try:
            with self._failover.attempt(server, can_repeat=True, needs_leader=not self.accepts_read_only):
                async with asyncio.timeout(timeout_s):
                    dial = partial(loop.create_connection, lambda: connection)
                    await connect_by_name(dial, server.address, self._tls)
                    response = await connection.handshake
        except (OSError, UnicodeError, ConnectionLoss) as error:  # a host name such as "a..b" raises UnicodeError
            connection.abort("the session handshake did not complete")
            if server.health is Health.HEALTHY or self.accepts_read_only:
                self._failover.report_failure(server, str(error) or "no response to the handshake")
            return None
        except asyncio.CancelledError:
            connection.abort("the client was closed")
            raise
        if response.session_id == 0 or response.timeout_ms <= 0:
            connection.abort("the session has expired")
            self._terminate(SessionState.EXPIRED, SessionExpired(f"session 0x{self.session_id:x}"))
            return None
        self._on_session_confirmed(started_s)  # A handshake restarts the session's timeout, as a ping does.
        self.session_id = response.session_id
        self.password = response.password
        self.timeout_ms = response.timeout_ms
        self.server = server.name
        self.is_read_only = bool(response.read_only)
        return connection

    async def _serve(self, server: Server, connection: ZooKeeperConnection) -> None:
        """Authenticate, restore the watches, send the queued requests, and use the connection until it is lost."""
        if connection.lost.done():
            return
        self._connection = server.connection = connection
        self._connections += 1
        # Identities belong to the connection, not the session. They come first, because restoring a watch can trigger
        # an event, which needs the read permission.
        for credentials in self._credentials:
            self._authenticate(connection, credentials)
        for op, record in self._watches.encode_set_watches(self.last_zxid):
            connection.send_watches(PendingRequest(op, record, lambda code, zxid, body: None, lambda error: None))
        self._set_state(SessionState.CONNECTED)
        while self._unsent:
            connection.send(self._unsent.popleft(), self._next_xid())
        while not connection.lost.done():
            reason = ""
            try:
                with self._failover.attempt(
                    server, can_repeat=True, needs_leader=not self.is_read_only, is_stream=True
                ):
                    await self._ping_until_lost(connection)
            except AbandonedError as error:
                reason = f"{server.name}: {error}"
            if reason:  # mypyc leaks the exception if its handler awaits.
                await self._leave(connection, reason)
        if self._is_connecting():
            self._failover.report_failure(server, connection.lost.result())

    async def _leave(self, connection: ZooKeeperConnection, reason: str) -> None:
        """Queue new requests for the next server, and abort the connection once its writes have had their time."""
        loop = asyncio.get_running_loop()
        if self.state is SessionState.CONNECTED:
            self._set_state(SessionState.CONNECTING)
        if (write := connection.oldest_write) is not None:
            # Later writes get less time, because all new requests wait. Half of the session timeout is left to move.
            received_s = connection.last_received_s
            deadline_s = min(max(write.sent_s, received_s) + OUTCOME_WAIT_S, received_s + self.timeout_ms / 2000)
            while connection.oldest_write is not None and loop.time() < deadline_s:
                await asyncio.wait([connection.lost], timeout=0.05)
        connection.abort(reason)
        await connection.lost

    async def _leave_full_server(self) -> None:
        """Move the session to a server that may have space. Resending the refused write would reorder requests."""
        server, connection = self._failover.current, self._connection
        if server is None or connection is None or not await self._failover.leave_full_node(server):
            return
        if connection is self._connection and self.state is SessionState.CONNECTED:
            self._set_state(SessionState.CONNECTING)
            loop = asyncio.get_running_loop()
            deadline_s = loop.time() + min(OUTCOME_WAIT_S, self.timeout_ms / 4000)
            while not (connection.is_idle or connection.lost.done()) and loop.time() < deadline_s:
                await asyncio.wait([connection.lost], timeout=0.05)
            connection.abort("the server cannot store writes")

    def _authenticate(self, connection: ZooKeeperConnection, credentials: str) -> None:
        packet = AuthPacket(b"digest", credentials.encode(errors="surrogateescape")).encode()
        connection.send(PendingRequest(Op.AUTH, packet, self._on_auth_reply, lambda error: None), AUTH_XID)

    def _on_auth_reply(self, code: int, zxid: int, body: bytes) -> None:
        """Stop the client if the server rejects the scheme, because every reconnection would fail in the same way."""
        if code and code != ErrorCode.SESSION_MOVED:
            self._terminate(SessionState.CLOSED, error_for(code, "digest authentication"))
            self.drop_connection()

    async def _ping_until_lost(self, connection: ZooKeeperConnection) -> None:
        """Keep the connection alive until it is lost.

        Send a ping every third of the session timeout, even between requests, because only pings advance
        `_confirmed_at_s`. Abort after two thirds without any data from the server.
        """
        loop = asyncio.get_running_loop()
        ping_interval_s = self.timeout_ms / 3000
        while not connection.lost.done():
            now = loop.time()
            if now - connection.last_received_s >= 2 * ping_interval_s:
                connection.abort(f"the server was silent for {2 * ping_interval_s:.3f} s")
                await asyncio.wait([connection.lost])
                return
            if now - connection.last_ping_s >= ping_interval_s:
                connection.ping()
            wait_s = (
                min(connection.last_ping_s + ping_interval_s, connection.last_received_s + 2 * ping_interval_s) - now
            )
            await asyncio.wait([connection.lost], timeout=max(wait_s, 0.001))

    def _on_lost(self, connection: ZooKeeperConnection) -> None:
        """Mark the client as disconnected.

        This runs before in-flight requests fail, so retries wait for a new connection.
        """
        self._broken_connections += connection.is_broken
        if connection is self._connection:
            self._connection = None
            for server in self._failover.nodes:
                server.connection = None
            if self.state is SessionState.CONNECTED:
                self._set_state(SessionState.CONNECTING)

    def _on_zxid(self, zxid: int) -> None:
        self.last_zxid = max(self.last_zxid, zxid)

    def _on_session_confirmed(self, sent_at_s: float) -> None:
        self._confirmed_at_s = sent_at_s

    def _on_event(self, event: WatcherEvent) -> None:
        self._messages_received += 1
        path = event.path.decode()
        watchers = self._watches.pop_triggered(event.event_type, path)
        if not watchers:
            self._unmatched_events += 1
        for watcher in watchers:
            self._call_watcher(watcher, WatchEvent(event.event_type, path))

    def _call_watcher(self, watcher: Watcher, event: WatchEvent) -> None:
        """Call a watch callback.

        Its exception is only logged, because the replies after the event must still be read.
        """
        try:
            watcher(event)
        except Exception:
            LOG.exception("the watch callback for %s raised an exception", event.path)

    def _set_state(self, state: SessionState) -> None:
        self.state = state
        changed, self._state_changed = self._state_changed, asyncio.Event()
        changed.set()

    def _terminate(self, state: SessionState, error: ZooKeeperError) -> None:
        """Enter a final state, fail the queued requests and notify all watches that the session has ended."""
        if self.state in (SessionState.EXPIRED, SessionState.CLOSED):
            return
        self._set_state(state)
        self._failover.close()
        while self._unsent:
            self._unsent.popleft().on_loss(error)
        for watcher, path in self._watches.drain():
            self._call_watcher(watcher, WatchEvent(WatchEvent.SESSION_ENDED, path))


def _create_flags(ephemeral: bool, sequential: bool) -> int:
    return (_EPHEMERAL if ephemeral else 0) | (_SEQUENTIAL if sequential else 0)


def _shuffled(hosts: Iterable[Server], random: RandomSource) -> list[Server]:
    """Return the hosts in random order, so that clients spread over the servers."""
    remaining = list(hosts)
    return [remaining.pop(random.randrange(0, len(remaining))) for _ in range(len(remaining))]
