"""A low-level asyncio etcd v3 client that fails over, resumes watches and never resends a write that may have run.

The client is connected to one member at a time. It fails over to the next member when the connection is lost, or when
the member stops responding or reports that it is unavailable. Watches resume automatically without losing events. A
call that is made while disconnected waits for a connection until its timeout expires.

A request is retried only if it was definitely not executed, for example because the member had no leader, or if it is
sent through `read`. Otherwise a lost response raises `OutcomeUnknown`, because only the caller knows whether a retry is
safe.

The client takes time only from the event loop and randomness only from its caller, so it also runs in the simulator.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from quorate.client.etcd.auth import Authenticator, is_token_error
from quorate.client.etcd.errors import (
    EtcdClientClosed,
    EtcdClientError,
    NotExecuted,
    OutcomeUnknown,
    Unavailable,
    error_for,
    not_executed_error,
    should_fail_over,
)
from quorate.client.etcd.watch import REQUIRE_LEADER, Watch, WatchStream
from quorate.net.grpc.client.channel import Channel, ClientStream
from quorate.net.grpc.status import GrpcError, NotSentError
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)

if TYPE_CHECKING:
    import ssl

    from quorate.common.runtime.random_source import RandomSource

M = TypeVar("M", bound=Message)
Q = TypeVar("Q")
R = TypeVar("R")
LOG: Final = logging.getLogger("quorate.client.etcd")

CONNECT_TIMEOUT_S: Final = 2.0
DRAIN_TIMEOUT_S: Final = 1.0
"""How long in-flight calls may take to finish on a connection that the client is leaving."""
RETRY_DELAY_MS: Final = 100
"""Delay between passes over the members, and before a stream is reopened. Jitter of up to the same length is added."""
ELECTION_WAIT_S: Final = 0.5
"""How long a call retries on a member without a leader before it tries the next member.  Most elections are over by
then, so they do not make every client reconnect."""
NO_LEADER_DELAY_S: Final = 0.05
READ_RETRY_DELAY_S: Final = 0.02
"""Keeps the client from flooding a server that fails every read at once."""
RETRY_BUDGET_RATIO: Final = 0.9
"""Retries stop after this fraction of the timeout. A later retry could time out and make a known outcome unknown."""
NOT_TRIED: Final = "no connection has been attempted yet"

KEEP_ALIVE_PATH: Final = "/etcdserverpb.Lease/LeaseKeepAlive"


class KeepAliveStream:
    """Sends all of an etcd client's lease keep-alives on one gRPC stream, and matches responses to their callers."""

    def __init__(self) -> None:
        self._pending: dict[int, deque[asyncio.Future[LeaseKeepAliveResponse]]] = {}
        """Pending keep-alives by lease ID. The server responds to those of one lease in order."""
        self._stream: ClientStream | None = None
        self._has_requests = asyncio.Event()

    async def send(self, lease: int) -> LeaseKeepAliveResponse:
        """Send one keep-alive and return the response, whose TTL is 0 if the lease does not exist.

        Raises:
            OutcomeUnknown: The stream ended before the response arrived.
        """
        future: asyncio.Future[LeaseKeepAliveResponse] = asyncio.get_running_loop().create_future()
        self._pending.setdefault(lease, deque()).append(future)
        self._has_requests.set()
        self._send(lease)
        # A cancelled future stays in the queue, so that its response is not given to the next caller.
        return await future

    def _send(self, lease: int) -> None:
        if self._stream is not None:
            self._stream.send(LeaseKeepAliveRequest(ID=lease).SerializeToString())

    async def serve(self, channel: Channel) -> None:
        """Open the stream once there is a keep-alive to send, and run it until it ends. Raises `GrpcError`."""
        await self._has_requests.wait()
        self._stream = channel.stream(KEEP_ALIVE_PATH, REQUIRE_LEADER)
        try:
            for lease, futures in self._pending.items():
                for _ in futures:
                    self._send(lease)
            async for message in self._stream:
                self._on_response(LeaseKeepAliveResponse.FromString(message))
        finally:
            self._stream.cancel()
            self._stream = None
            for lease in list(self._pending):
                self._fail_pending(lease)
            # Nothing is resent. The callers were notified that their keep-alives may have been lost.
            self._has_requests.clear()

    def _on_response(self, response: LeaseKeepAliveResponse) -> None:
        futures = self._pending.get(response.ID)
        if not futures:
            return
        future = futures.popleft()
        if not futures:
            del self._pending[response.ID]
        if not future.done():
            future.set_result(response)

    def _fail_pending(self, lease: int) -> None:
        for future in self._pending.pop(lease, ()):
            if not future.done():
                future.set_exception(OutcomeUnknown(f"keep-alive of lease {lease:x}: the connection was lost"))


class _Connection:
    """The etcd client's gRPC channel to one cluster member, with the state that is needed to close it gracefully."""

    def __init__(self, channel: Channel, member: str) -> None:
        self.channel = channel
        self.member = member
        self.dropped = asyncio.Event()
        """Set when the connection must no longer be used for new calls."""
        self.should_abort = False
        """Whether in-flight calls are aborted instead of being allowed to finish."""
        self.in_flight = 0
        """The number of unary calls in flight."""
        self.should_drain = False
        """Set if the member has no leader but still responds, so that in-flight calls receive their own rejections."""

    async def unary(self, path: str, message: bytes, timeout_s: float, metadata: Sequence[tuple[str, str]]) -> bytes:
        self.in_flight += 1
        try:
            return await self.channel.unary(path, message, timeout_s, metadata)
        finally:
            self.in_flight -= 1

    async def drain(self) -> None:
        """Wait briefly for the calls in flight.  Closing the connection would make their outcome unknown."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + DRAIN_TIMEOUT_S
        while self.in_flight and loop.time() < deadline_s:  # noqa: ASYNC110 (an event would cost every call)
            await asyncio.sleep(NO_LEADER_DELAY_S / 10)


class EtcdClient:
    """An asyncio client for the etcd v3 gRPC API, with failover between members and resumable watches.

    Requests and responses are etcd's protobuf messages, defined in `quorate.net.wire.etcd.etcd_pb2`. A call that fails
    raises `NotExecuted`, which carries etcd's error if a member rejected the request, or `OutcomeUnknown`.

    Example:
        ```python
        async with EtcdClient(["127.0.0.1:2379"], Random()) as client:
            await client.put(PutRequest(key=b"greeting", value=b"hello"))
            result = await client.range(RangeRequest(key=b"greeting"))
            request = WatchCreateRequest(key=b"greeting", start_revision=result.header.revision + 1)
            async for response in client.watch(request):
                print(response.events)
        ```
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        random: RandomSource,
        timeout_s: float = 7.0,
        tls: ssl.SSLContext | None = None,
        user: str = "",
        password: str = "",
        first_connect_timeout_s: float = inf,
        *,
        find_leader: bool = True,
    ) -> None:
        """Create a client without connecting yet.

        Args:
            endpoints: The `"host:port"` of one or more members.
            random: Chooses the first member and the retry jitter.
            timeout_s: Seconds that a call may take.
            tls: The TLS context. Its ALPN protocols are changed to HTTP/2 only.
            user: The name of an etcd user, or empty for no authentication.
            password: The user's password.
            first_connect_timeout_s: Seconds that a call waits if the client has never been connected. A short value
                reports a wrong address quickly.
            find_leader: If false, a member without a leader may hold a request, and its rejection is not retried.

        Raises:
            ValueError: `endpoints` is empty or contains an invalid address.
        """
        if not endpoints:
            raise ValueError("endpoints: expected at least one host:port")
        self._members = [_parse_endpoint(endpoint) for endpoint in endpoints]
        self._random = random
        self._timeout_s = timeout_s
        self._first_connect_timeout_s = first_connect_timeout_s
        self._find_leader = find_leader
        self._election_wait_s = min(ELECTION_WAIT_S, timeout_s / (2 * len(self._members)))
        self._tls = tls
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
        self._authenticator = Authenticator(user, password) if user else None
        self.connections = 0
        """The number of connections made so far. Callers compare it with an earlier value to detect a reconnection."""
        self.member = ""
        """The `host:port` of the most recent connection."""
        self._watches = WatchStream(self._authenticator)
        self._keep_alives = KeepAliveStream()
        self._connection: _Connection | None = None
        self._disconnect_reason = NOT_TRIED
        self._connection_ready = asyncio.Event()
        """Set while the client is connected, and when it is closed."""
        self._may_connect = asyncio.Event()
        self._may_connect.set()
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected, so that a call can be sent immediately."""
        return self._connection is not None

    def connection_error(self) -> str:
        """Return why no server is connected, or "" if one is connected or the first attempt is still running."""
        return "" if self._connection is not None or self._disconnect_reason == NOT_TRIED else self._disconnect_reason

    # --- lifecycle -------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start connecting in the background. This is optional, because the first call also starts it."""
        if self._task is None and not self._closed:
            self._task = asyncio.get_running_loop().create_task(self._run())
            self._task.add_done_callback(_report_crash)

    async def close(self) -> None:
        """Close the connection and end all watches. In-flight calls raise `OutcomeUnknown`."""
        self._closed = True
        if self._connection is not None:
            self._connection.should_abort = True
        self._watches.close()
        self._connection_ready.set()  # wake the calls that are waiting for a connection
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def __aenter__(self) -> EtcdClient:
        self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def drop_connection(self) -> None:
        """Abort the current connection and fail over to the next member."""
        if self._connection is not None:
            self._connection.should_abort = True
            self._fail_over(self._connection, "the caller dropped the connection")

    def has_received_since(self, since_s: float) -> bool:
        """Return whether any data has arrived from the current member after the loop time `since_s`."""
        return self._connection is not None and self._connection.channel.last_received_s > since_s

    def suspend(self) -> None:
        """Abort the connection and stay disconnected until `resume`, to imitate a paused process. New calls wait."""
        self._may_connect.clear()
        self.drop_connection()

    def resume(self) -> None:
        """Allow the client to reconnect after `suspend`."""
        self._may_connect.set()

    # --- keys --------------------------------------------------------------------------------

    def range(self, request: RangeRequest) -> Coroutine[Any, Any, RangeResponse]:
        """Read a key or a range of keys."""
        return self.call("KV/Range", request, RangeResponse)

    def put(self, request: PutRequest) -> Coroutine[Any, Any, PutResponse]:
        """Write a key."""
        return self.call("KV/Put", request, PutResponse)

    def delete_range(self, request: DeleteRangeRequest) -> Coroutine[Any, Any, DeleteRangeResponse]:
        """Delete a key or a range of keys."""
        return self.call("KV/DeleteRange", request, DeleteRangeResponse)

    def txn(self, request: TxnRequest) -> Coroutine[Any, Any, TxnResponse]:
        """Execute a transaction."""
        return self.call("KV/Txn", request, TxnResponse)

    async def read(self, send: Callable[[Q], Coroutine[Any, Any, R]], request: Q) -> R:
        """Return the result of `send(request)`, retrying if the response is lost. The request must be read-only.

        Raises:
            Unavailable: No response arrived within the timeout.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        while True:
            try:
                return await send(request)
            except OutcomeUnknown as error:
                if not error.is_transient:
                    raise
                if loop.time() >= deadline_s:
                    # A read has no effect, so there is no outcome to be unsure about.
                    raise Unavailable(str(error), error.error) from error
            await asyncio.sleep(READ_RETRY_DELAY_S)

    def compact(self, request: CompactionRequest) -> Coroutine[Any, Any, CompactionResponse]:
        """Discard the history before a revision."""
        return self.call("KV/Compact", request, CompactionResponse)

    # --- watches -----------------------------------------------------------------------------

    def watch(self, request: WatchCreateRequest) -> Watch:
        """Create a watch, which starts as soon as the client is connected. The client assigns `watch_id` itself."""
        self.start()
        return self._watches.add(request)

    def request_progress(self) -> None:
        """Request a progress notification for all watches, once they have caught up.

        Does nothing while disconnected.
        """
        self._watches.request_progress()

    # --- leases ------------------------------------------------------------------------------

    def lease_grant(self, request: LeaseGrantRequest) -> Coroutine[Any, Any, LeaseGrantResponse]:
        """Create a lease. If the request has no ID, the server chooses one."""
        return self.call("Lease/LeaseGrant", request, LeaseGrantResponse)

    def lease_revoke(self, request: LeaseRevokeRequest) -> Coroutine[Any, Any, LeaseRevokeResponse]:
        """Revoke a lease and delete its keys."""
        return self.call("Lease/LeaseRevoke", request, LeaseRevokeResponse)

    def lease_time_to_live(self, request: LeaseTimeToLiveRequest) -> Coroutine[Any, Any, LeaseTimeToLiveResponse]:
        """Return a lease's remaining TTL, which is -1 if the lease does not exist."""
        return self.call("Lease/LeaseTimeToLive", request, LeaseTimeToLiveResponse)

    def lease_leases(self, request: LeaseLeasesRequest) -> Coroutine[Any, Any, LeaseLeasesResponse]:
        """List all leases."""
        return self.call("Lease/LeaseLeases", request, LeaseLeasesResponse)

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        """Renew a lease once.

        Returns:
            The response. The lease lasts for its TTL, counted from the start of this call. A TTL of 0 means that the
            lease does not exist.

        Raises:
            OutcomeUnknown: No response arrived.
        """
        self.start()
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._keep_alives.send(lease)
        except TimeoutError:
            self._fail_over_current("a keep-alive timed out")
            raise OutcomeUnknown(f"keep-alive of lease {lease:x}: no response within {self._timeout_s:g} s") from None

    # --- requests ----------------------------------------------------------------------------

    async def call(self, method: str, request: Message, response_type: type[M]) -> M:
        """Call any unary method of the etcd API.

        Args:
            method: The service and method, for example `"Auth/UserList"`.
            request: The request message.
            response_type: The class of the response message.

        Raises:
            NotExecuted: The request was not executed.
            OutcomeUnknown: The request may have been executed.
        """
        message = request.SerializeToString()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        # Calls that do not have to wait all use the same timeout, so their headers are identical and can be cached.
        remaining_s = self._timeout_s
        metadata = REQUIRE_LEADER if self._find_leader and _needs_leader(method, request) else ()
        retry_deadline_s = deadline_s - (1 - RETRY_BUDGET_RATIO) * self._timeout_s
        leaderless_connection: _Connection | None = None
        fail_over_at_s = inf
        while True:
            connection = self._connection
            if connection is None:
                connection = await self._wait_for_connection(
                    method, deadline_s if leaderless_connection is None else retry_deadline_s
                )
                remaining_s = max(deadline_s - loop.time(), 0.0)
            sent_metadata = connection.channel.metadata if self._authenticator else ()
            try:
                return response_type.FromString(
                    await connection.unary(f"/etcdserverpb.{method}", message, remaining_s, metadata)
                )
            except NotSentError as error:
                # A retry is safe, because no server has processed the request.
                if loop.time() >= deadline_s:
                    raise error_for(error, method) from error
                if connection.channel.is_connected:
                    await asyncio.sleep(self._retry_delay_s())
                else:
                    self._fail_over(connection, error.message)
                remaining_s = max(deadline_s - loop.time(), 0.0)
            except GrpcError as error:
                if self._authenticator is not None and is_token_error(error):
                    await self._renew_token(self._authenticator, connection, sent_metadata, method, deadline_s)
                    remaining_s = max(deadline_s - loop.time(), 0.0)
                    continue
                if metadata and _is_no_leader(error):
                    if connection is not leaderless_connection:
                        leaderless_connection, fail_over_at_s = connection, loop.time() + self._election_wait_s
                    await self._wait_for_leader(connection, min(fail_over_at_s, retry_deadline_s))
                    if loop.time() >= retry_deadline_s:
                        raise error_for(error, method) from error
                    remaining_s = deadline_s - loop.time()
                    continue
                if should_fail_over(error):
                    self._fail_over(connection, error.message)
                if error.message.startswith(f"grpc: received message larger than max ({len(message)} vs. "):
                    # The size matches the request, so the server rejected it. This client reports an oversized response
                    # with the same words.
                    raise NotExecuted(f"{method}: {error.message}", EtcdError.REQUEST_TOO_LARGE) from error
                raise error_for(error, method) from error
            except DecodeError as error:
                raise OutcomeUnknown(f"{method}: {error}") from error

    async def _wait_for_leader(self, connection: _Connection, fail_over_at_s: float) -> None:
        """Pause before a retry on a member that has no leader, and fail over once `fail_over_at_s` has passed."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(min(NO_LEADER_DELAY_S, max(fail_over_at_s - loop.time(), 0.0)))
        if loop.time() >= fail_over_at_s:
            connection.should_drain = True
            self._fail_over(connection, f"{connection.member} has no leader")

    async def _renew_token(
        self,
        authenticator: Authenticator,
        connection: _Connection,
        rejected_metadata: tuple[tuple[str, str], ...],
        operation: str,
        deadline_s: float,
    ) -> None:
        """Log in again. A failure raises `NotExecuted`, because the call that needed the token was rejected."""
        loop = asyncio.get_running_loop()
        try:
            await authenticator.log_in(connection.channel, rejected_metadata, max(deadline_s - loop.time(), 0.0))
        except GrpcError as error:
            if should_fail_over(error):
                self._fail_over(connection, error.message)
                if self._find_leader and _is_no_leader(error) and loop.time() < deadline_s:
                    return  # the call is retried on the next member
            raise not_executed_error(
                f"{operation}: cannot obtain an auth token: {error.message}", error_for(error, operation).error
            ) from error

    async def _wait_for_connection(self, operation: str, deadline_s: float) -> _Connection:
        """Return the connection as soon as there is one. Raises `Unavailable` at the deadline."""
        self.start()
        if not self.connections:
            deadline_s = min(deadline_s, asyncio.get_running_loop().time() + self._first_connect_timeout_s)
        try:
            async with asyncio.timeout_at(deadline_s):
                while self._connection is None and not self._closed:
                    await self._connection_ready.wait()
        except TimeoutError:
            if not self.connections and self._first_connect_timeout_s < inf:
                raise Unavailable(
                    f"no server is reachable: {self._disconnect_reason}. Check the address and that the cluster is "
                    "running. `quorate up` starts one on this machine"
                ) from None
            raise Unavailable(
                f"{operation}: no connection within {self._timeout_s:g} s: {self._disconnect_reason}"
            ) from None
        if self._closed or self._connection is None:
            raise EtcdClientClosed(f"{operation}: the client is closed")
        return self._connection

    def _fail_over_current(self, reason: str) -> None:
        if self._connection is not None:
            self._fail_over(self._connection, reason)

    def _fail_over(self, connection: _Connection, reason: str) -> None:
        """Stop using `connection`, which makes the connection loop move on to the next member."""
        if not connection.dropped.is_set():
            LOG.info("disconnecting from %s: %s", connection.member, reason)
            self._disconnect_reason = reason
            connection.dropped.set()
            if self._connection is connection:
                self._connection = None
                self._connection_ready.clear()

    # --- connections -------------------------------------------------------------------------

    async def _run(self) -> None:
        """Connect to the members in round-robin order until the client is closed."""
        members = _rotate_randomly(self._members, self._random)
        while True:
            for host, port in members:
                await self._may_connect.wait()
                await self._run_connection(host, port)
            await asyncio.sleep(self._retry_delay_s())

    def _retry_delay_s(self) -> float:
        return (RETRY_DELAY_MS + self._random.randrange(0, RETRY_DELAY_MS)) / 1000

    async def _run_connection(self, host: str, port: int) -> None:
        """Connect to one member, and serve watches and keep-alives until the connection is dropped."""
        channel = Channel(host, port, self._tls)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await channel.connect()
        except (NotSentError, TimeoutError) as error:
            self._disconnect_reason = str(error) or f"{host}:{port} did not respond"
            LOG.info("cannot connect to %s:%d: %s", host, port, error)
            return
        await self._log_in(channel)
        if not self._may_connect.is_set():
            await channel.close()
            return
        connection = _Connection(channel, f"{host}:{port}")
        self.connections += 1
        self.member = connection.member
        self._connection = connection
        self._connection_ready.set()
        channel.add_shutdown_callback(lambda: self._fail_over(connection, "the connection was closed"))
        streams = [
            asyncio.ensure_future(self._maintain_stream(connection, serve))
            for serve in (self._watches.serve, self._keep_alives.serve)
        ]
        try:
            await connection.dropped.wait()
            if connection.should_drain:
                await connection.drain()
        finally:
            self._fail_over(connection, "the client was closed")
            for stream in streams:
                stream.cancel()
            await asyncio.gather(*streams, return_exceptions=True)
            await channel.close(0.0 if connection.should_abort else DRAIN_TIMEOUT_S)

    async def _log_in(self, channel: Channel) -> None:
        """Log in if the client has credentials. A failure is only logged, because the first call will report it."""
        if self._authenticator is not None:
            try:
                await self._authenticator.log_in(channel, channel.metadata, CONNECT_TIMEOUT_S)
            except GrpcError as error:
                LOG.info("cannot obtain an auth token: %s", error)

    async def _maintain_stream(self, connection: _Connection, serve: Callable[[Channel], Awaitable[None]]) -> None:
        """Run a stream and reopen it whenever it ends, or fail over if the member is unhealthy."""
        while True:
            try:
                await serve(connection.channel)
            except GrpcError as error:
                if should_fail_over(error):
                    connection.should_drain |= self._find_leader and _is_no_leader(error)
                    self._fail_over(connection, error.message)
                    return
                LOG.info("a stream to %s ended: %s", connection.member, error)
                if is_token_error(error):
                    await self._log_in(connection.channel)
            await asyncio.sleep(self._retry_delay_s())


def _needs_leader(method: str, request: Message) -> bool:
    """Return whether a member without a leader cannot serve this request."""
    if isinstance(request, RangeRequest):
        return not request.serializable
    return method.startswith(("KV/", "Lease/", "Auth/"))


def _is_no_leader(error: GrpcError) -> bool:
    return (error.code, error.message) == EtcdError.NO_LEADER.value


def _report_crash(task: asyncio.Task[None]) -> None:
    """Report a crash of the connection loop immediately. The loop should only ever end by cancellation."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler({"message": "the etcd client failed", "exception": error, "task": task})


def _parse_endpoint(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"endpoint {endpoint!r}: expected host:port")
    return host.strip("[]"), int(port)


def _rotate_randomly(members: Sequence[tuple[str, int]], random: RandomSource) -> list[tuple[str, int]]:
    """Rotate the list by a random offset, so that clients spread over the members."""
    start = random.randrange(0, len(members))
    return [*members[start:], *members[:start]]


__all__ = ["EtcdClient", "EtcdClientClosed", "EtcdClientError", "NotExecuted", "OutcomeUnknown", "Watch"]
