"""A low-level asyncio etcd v3 client that fails over, resumes watches and never resends a write that may have run.

The client uses one member at a time, which `quorate.net.failover` chooses. Watches resume automatically without losing
events. A call that is made while no member responds waits for one until its timeout expires.

A request is retried only if it was definitely not executed, for example because the member had no leader, or if it is
sent through `read`. Otherwise a lost response raises `OutcomeUnknown`, because only the caller knows whether a retry is
safe.

The client takes time only from the event loop and randomness only from its caller, so it also runs in the simulator.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from quorate.client.etcd.auth import Authenticator, is_token_error
from quorate.client.etcd.errors import (
    EtcdClientClosed,
    EtcdClientError,
    NotExecuted,
    OutcomeUnknown,
    Rejected,
    Unavailable,
    error_for,
    is_learner_rejection,
    is_member_failure,
    is_no_leader,
    is_no_space,
    is_outage,
    not_executed_error,
)
from quorate.client.etcd.member import Member
from quorate.client.etcd.server_traits import ServerTraits, read_traits
from quorate.client.etcd.watch import REQUIRE_LEADER, Watch, WatchStream
from quorate.common.backoff import RetryDelays
from quorate.common.text import get_logger
from quorate.net.failover import AbandonedError, Failover, Health
from quorate.net.grpc.client.channel import Channel, ClientStream
from quorate.net.grpc.status import GrpcError, NotSentError
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    AuthUserGetRequest,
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
from quorate.net.wire.etcd.extensions import CERTIFICATE_USER_PATH

if TYPE_CHECKING:
    import ssl

    from quorate.client.concurrency.redirection import Redirection
    from quorate.common.runtime.random_source import RandomSource

LOG: Final = get_logger("quorate.client.etcd")

LOGIN_TIMEOUT_S: Final = 2.0
STABLE_CONNECTION_S: Final = 1.0
"""The client backs off after a connection that has lasted for less than this."""
WATCH_CHECK_INTERVAL_S: Final = 5.0
"""The client stops probing at most this long after its last watch has ended."""
PROGRESS_INTERVAL_S: Final = 1.0
"""How often the client requests progress for the watches with `polls_progress`."""
TRAITS_TIMEOUT_S: Final = 1.0
RETRY_BUDGET_RATIO: Final = 0.9
"""Retries stop after this fraction of the timeout. A later retry could time out and make a known outcome unknown."""
_REPEAT_DEADLINE_S: Final[ContextVar[float | None]] = ContextVar("repeat_deadline_s", default=None)
"""Passes the deadline of `EtcdClient.send_repeatable` to `EtcdClient.call`, through methods such as `txn`."""

_LIMIT_S: Final = ContextVar("limit_s", default=inf)
"""The loop time at which the calls inside `limit_calls` end."""

KEEP_ALIVE_PATH: Final = "/etcdserverpb.Lease/LeaseKeepAlive"


@contextmanager
def limit_calls(timeout_s: float) -> Iterator[None]:
    """End this task's calls within a total time. Unlike a cancellation, this tells if a request was executed."""
    token = _LIMIT_S.set(asyncio.get_running_loop().time() + timeout_s)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes a coroutine in an unrelated context.
            _LIMIT_S.reset(token)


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


class _Connection(NamedTuple):
    """A channel on which the client has logged in, and its member."""

    member: Member
    channel: Channel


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
        redirection: Redirection | None = None,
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
                reports a wrong address quickly. The call waits longer until every address has been tried.
            find_leader: If false, a member without a leader may hold a request, and its rejection is not retried.
            redirection: Decides when a test forbids new requests and watches. Leases are still renewed then.

        Raises:
            ValueError: `endpoints` is empty or contains an invalid address.
        """
        if not endpoints:
            raise ValueError("endpoints: expected at least one host:port")
        members = [Member(endpoint, tls) for endpoint in endpoints]
        first = random.randrange(0, len(members))  # Clients spread over the members.
        self.failover: Final = Failover(members[first:] + members[:first], random, LOG)
        """Chooses the member, and describes the members that were tried."""
        self._random = random
        self._timeout_s = timeout_s
        self._first_connect_timeout_s = first_connect_timeout_s
        self._find_leader = find_leader
        self._redirection = redirection
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
        self._user = user
        self._has_tls = tls is not None
        self._authenticator = Authenticator(user, password) if user else None
        self.connections = 0
        """The number of connections made so far. Callers compare it with an earlier value to detect a reconnection."""
        self.member = ""
        """The `host:port` of the most recent connection."""
        self._watches = WatchStream(self._authenticator)
        self._keep_alives = KeepAliveStream()
        self._connection: _Connection | None = None
        self._traits: tuple[Channel, ServerTraits] | None = None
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

    def backoff(self) -> RetryDelays:
        """Return the delays for a loop that repeats a request of this client."""
        return RetryDelays(0.02, 0.2, self._random)

    # --- lifecycle -------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start connecting in the background. This is optional, because the first call also starts it."""
        # At a shutdown, `asyncio.run` cancels all tasks, but their cleanup still has to return jobs and release locks.
        if (self._task is None or self._task.cancelling()) and not self._closed:
            self._task = asyncio.get_running_loop().create_task(self._run())
            self._task.add_done_callback(_report_crash)

    async def close(self) -> None:
        """Close the connection and end all watches. In-flight calls raise `OutcomeUnknown`."""
        self._closed = True
        self._watches.close()
        self._set_connection(None)
        if self._task is not None:
            self._task.cancel()
            tasks = [self._task, *self.failover.close()]
            for member in self.failover.nodes:
                member.on_unused()
            await asyncio.wait(tasks)

    async def __aenter__(self) -> EtcdClient:
        self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def drop_connection(self) -> None:
        """Abort the current connection and fail over to the next member."""
        if (connection := self._connection) is not None:
            self._report_failure(connection, "the caller dropped the connection")
            connection.channel.abort()

    def leave_member(self, reason: str, unless_active_since_s: float = inf) -> None:
        """Look for another member now, for a caller that cannot wait for the probes. Writes in flight continue.

        This does nothing during an election, or if the member has sent data after the given loop time.
        """
        if (connection := self._connection) is not None:
            member = connection.member
            if member.health is Health.HEALTHY and member.last_received_s <= unless_active_since_s:
                self._report_failure(connection, reason)

    def suspend(self) -> None:
        """Abort the connection and stay disconnected until `resume`, to imitate a paused process. New calls wait."""
        self._may_connect.clear()
        self.drop_connection()

    def resume(self) -> None:
        """Allow the client to reconnect after `suspend`."""
        self._may_connect.set()

    async def current_user(self, deadline_s: float) -> str:
        """Return the client's user name, or an empty string if it has none. Raises like `send_repeatable`.

        The name in a certificate comes from the server, because an `SSLContext` does not reveal its own certificate.
        """
        if self._user or not self._has_tls:
            return self._user
        send = partial(self.call, CERTIFICATE_USER_PATH, response_type=AuthUserGetRequest)
        try:
            return (await self.send_repeatable(send, AuthUserGetRequest(), deadline_s)).name
        except Rejected:  # etcd does not have this method.
            return ""

    async def server_traits(self) -> ServerTraits:
        """Return the traits of the connected server, or the pessimistic defaults if it does not report them."""
        return await self._traits_of(self._connection.channel) if self._connection else ServerTraits()

    async def _traits_of(self, channel: Channel) -> ServerTraits:
        if self._traits is None or self._traits[0] is not channel:
            try:
                self._traits = channel, await read_traits(channel, min(TRAITS_TIMEOUT_S, self._timeout_s))
            except GrpcError, DecodeError:
                return ServerTraits()
        return self._traits[1]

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

    async def read[Q, R](self, send: Callable[[Q], Coroutine[Any, Any, R]], request: Q) -> R:
        """Return the result of `send(request)`, retrying if the response is lost. The request must be read-only.

        Raises:
            Unavailable: No response arrived within the timeout.
        """
        loop = asyncio.get_running_loop()
        deadline_s = min(loop.time() + self._timeout_s, _LIMIT_S.get())
        backoff = None
        while True:
            try:
                return await self.send_repeatable(send, request, deadline_s)
            except OutcomeUnknown as error:
                if not error.is_transient:
                    raise
                if loop.time() >= deadline_s:
                    # A read has no effect, so there is no outcome to be unsure about.
                    raise Unavailable(str(error), error.error) from error
            backoff = backoff or self.backoff()
            await backoff.sleep(deadline_s)

    async def send_repeatable[Q, R](
        self, send: Callable[[Q], Coroutine[Any, Any, R]], request: Q, deadline_s: float
    ) -> R:
        """Return the result of `send(request)`, for a caller that repeats the request after `OutcomeUnknown`.

        The call ends as soon as the client fails over, and at the latest at the loop time `deadline_s`.
        """
        token = _REPEAT_DEADLINE_S.set(deadline_s)
        try:
            return await send(request)
        finally:
            with suppress(ValueError):  # The garbage collector closes a coroutine in an unrelated context.
                _REPEAT_DEADLINE_S.reset(token)

    def compact(self, request: CompactionRequest) -> Coroutine[Any, Any, CompactionResponse]:
        """Discard the history before a revision."""
        return self.call("KV/Compact", request, CompactionResponse)

    # --- watches -----------------------------------------------------------------------------

    def watch(self, request: WatchCreateRequest) -> Watch:
        """Create a watch, which starts as soon as the client is connected. The request's `watch_id` is ignored."""
        self._check_redirection()
        self.start()
        return self._watches.add(request)

    def request_progress(self) -> None:
        """Request a progress notification for all watches, once they have caught up.

        Does nothing while disconnected. `etcd grpc-proxy` ignores the request.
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
        operation = f"keep-alive of lease {lease:x}"
        try:
            async with asyncio.timeout(self._timeout_s):
                connection = self._connection or await self._wait_for_connection(operation)
                with self.failover.attempt(connection.member, can_repeat=True):
                    return await self._keep_alives.send(lease)
        except TimeoutError, AbandonedError:
            raise OutcomeUnknown(f"{operation}: no response; {self.failover.describe()}") from None

    # --- requests ----------------------------------------------------------------------------

    async def call[M: Message](self, method: str, request: Message, response_type: type[M]) -> M:
        """Call any unary method of the etcd API.

        Args:
            method: The service and method, for example `"Auth/UserList"`, or the full path of an extension.
            request: The request message.
            response_type: The class of the response message.

        Raises:
            NotExecuted: The request was not executed.
            OutcomeUnknown: The request may have been executed.
        """
        self._check_redirection()
        path = method if method[0] == "/" else f"/etcdserverpb.{method}"
        message = request.SerializeToString()
        loop = asyncio.get_running_loop()
        now_s, repeat_deadline_s = loop.time(), _REPEAT_DEADLINE_S.get()
        budget_s = min(self._timeout_s, _LIMIT_S.get() - now_s)
        deadline_s = min(now_s + budget_s, repeat_deadline_s or inf)
        retry_deadline_s = deadline_s - (1 - RETRY_BUDGET_RATIO) * budget_s
        can_repeat = repeat_deadline_s is not None or method == "KV/Range"
        needs_leader = self._find_leader and _needs_leader(method, request)
        rejection: GrpcError | None = None
        backoff = None
        while now_s < retry_deadline_s:
            if (connection := self._connection) is None:
                await self._wait_until_connected(method, retry_deadline_s)
                now_s = loop.time()
                continue
            member, channel = connection
            sent_metadata = channel.metadata if self._authenticator else ()
            # Calls that did not have to wait all use the same timeout, so their headers can be cached.
            timeout_s = self._timeout_s if deadline_s - now_s > self._timeout_s - 0.01 else deadline_s - now_s
            member.request_bytes += len(message)
            try:
                with self.failover.attempt(member, can_repeat=can_repeat, needs_leader=needs_leader):
                    response = await channel.unary(path, message, timeout_s, REQUIRE_LEADER if needs_leader else ())
                member.on_served()
                return response_type.FromString(response)
            except GrpcError as error:
                rejection = error
            except (AbandonedError, DecodeError) as error:
                raise OutcomeUnknown(f"{method}: {member.name}: {error}") from error
            except asyncio.CancelledError:
                self._on_unserved(connection, now_s)
                raise
            finally:
                member.request_bytes -= len(message)
            self._on_error(connection, rejection, now_s)
            if self._authenticator is not None and is_token_error(rejection):
                await self._renew_token(connection, sent_metadata, method, deadline_s - loop.time())
            elif (rejection.code, rejection.message) == EtcdError.AUTH_REVISION_OLD.value:
                pass  # Users or roles changed while the request of a certificate's user was in flight.
            elif needs_leader and is_no_space(rejection):
                if await self._may_have_exceeded_quota(channel, request, rejection):
                    raise OutcomeUnknown(
                        f"{method}: {rejection.message}; etcd also reports this for a write that it has applied, so "
                        "read before you repeat it",
                        EtcdError.NO_SPACE,
                    ) from rejection
                if not await self.failover.leave_full_node(member, retry_deadline_s):
                    raise error_for(rejection, method) from rejection
            elif self._find_leader and is_learner_rejection(rejection):
                pass  # `Failover` is looking for a voting member.
            elif not isinstance(rejection, NotSentError) and not (needs_leader and is_no_leader(rejection)):
                raise self._convert_error(rejection, method, len(message)) from rejection
            # A retry is safe, because no member has executed the request.
            backoff = backoff or self.backoff()
            await backoff.sleep(retry_deadline_s)
            now_s = loop.time()
        if rejection is not None and is_no_space(rejection):
            raise error_for(rejection, method) from rejection
        await asyncio.sleep(deadline_s - now_s)
        raise self._unavailable_error(method, rejection, budget_s) from rejection

    async def _may_have_exceeded_quota(self, channel: Channel, request: Message, error: GrpcError) -> bool:
        """Return whether a write may have been applied despite "no space". etcd checks its quota again afterwards."""
        is_write = _has_put(request) and (error.code, error.message) == EtcdError.NO_SPACE.value
        return is_write and not (await self._traits_of(channel)).is_quorate

    def _check_redirection(self) -> None:
        if self._redirection is not None and (reason := self._redirection.refusal()):
            raise Rejected(reason)

    def _convert_error(self, error: GrpcError, method: str, request_bytes: int) -> EtcdClientError:
        if error.message.startswith(f"grpc: received message larger than max ({request_bytes} vs. "):
            # The size matches the request, so the server rejected it. This client reports an oversized response with
            # the same words.
            return NotExecuted(f"{method}: {error.message}", EtcdError.REQUEST_TOO_LARGE)
        result = error_for(error, method)
        return type(result)(f"{result}; {self.failover.describe()}", result.error) if is_outage(error) else result

    def _unavailable_error(
        self, operation: str, rejection: GrpcError | None = None, budget_s: float = inf
    ) -> Unavailable:
        tried = self.failover.describe()
        if rejection is not None and is_outage(rejection):
            return Unavailable(f"{operation}: {rejection.message}; {tried}", error_for(rejection, operation).error)
        if self.connections or self._first_connect_timeout_s == inf:
            return Unavailable(
                f"{operation}: not served within {round(min(self._timeout_s, budget_s), 3):g} s; {tried}"
            )
        return Unavailable(
            f"no server is reachable: {tried}. Check the address and that the cluster is running. `quorate up` starts "
            "one on this machine"
        )

    async def _renew_token(
        self, connection: _Connection, rejected_metadata: tuple[tuple[str, str], ...], operation: str, timeout_s: float
    ) -> None:
        """Log in again. A refusal raises `NotExecuted`, because the call that needed the token was rejected."""
        error = await self._log_in(connection, rejected_metadata, max(timeout_s, 0.0))
        if error is not None and not (self._find_leader and is_outage(error)):
            raise not_executed_error(
                f"{operation}: cannot obtain an auth token: {error.message}", error_for(error, operation).error
            ) from error

    async def _wait_until_connected(self, operation: str, deadline_s: float) -> None:
        """Wait for a connection or the deadline. A new client raises `Unavailable` once every address has failed."""
        now_s = asyncio.get_running_loop().time()
        limit_s = deadline_s if self.connections else min(deadline_s, now_s + self._first_connect_timeout_s)
        try:
            # Some event loops round a shorter timeout down to zero.
            async with asyncio.timeout(max(limit_s - now_s, 0.001)):
                await self._wait_for_connection(operation)
        except TimeoutError:
            if limit_s < deadline_s and not self.connections and self.failover.have_all_failed:
                raise self._unavailable_error(operation) from None

    async def _wait_for_connection(self, operation: str) -> _Connection:
        self.start()
        while self._connection is None:
            if self._closed:
                raise EtcdClientClosed(f"{operation}: the client is closed")
            await self._connection_ready.wait()
        return self._connection

    # --- reports to `Failover` ---------------------------------------------------------------

    def _on_error(self, connection: _Connection, error: GrpcError, started_s: float = inf) -> None:
        member, channel = connection
        if not channel.is_connected or (is_member_failure(error) and not isinstance(error, NotSentError)):
            self._report_failure(connection, error.message)
        elif is_outage(error):
            self._on_unserved(connection, started_s)
            if (is_no_leader(error) or is_learner_rejection(error)) and member.health is Health.HEALTHY:
                member.is_learner = is_learner_rejection(error)
                self.failover.report_no_leader(member)

    def _on_unserved(self, connection: _Connection, started_s: float) -> None:
        if connection is self._connection:
            self.failover.report_unserved(connection.member, started_s)
            if connection.member.health is Health.FAILED:
                self._set_connection(None)  # The next call may start before `_serve` runs.

    def _report_failure(self, connection: _Connection, problem: str) -> None:
        member, channel = connection
        if connection is self._connection:
            self._set_connection(None)
        elif channel is not member.channel or self._closed:
            return
        if member is self.failover.current and member.health is not Health.FAILED:
            self.failover.report_failure(member, problem)

    # --- connections -------------------------------------------------------------------------

    def _set_connection(self, connection: _Connection | None) -> None:
        self._connection = connection
        if connection is not None or self._closed:
            self._connection_ready.set()
        else:
            self._connection_ready.clear()

    async def _run(self) -> None:
        """Use the member that `Failover` chooses, until the client is closed."""
        loop, backoff = asyncio.get_running_loop(), self.backoff()
        while (member := await self.failover.choose()) is not None:
            connection, started_s = _Connection(member, member.channel), loop.time()
            # A failure is ignored here, because the first call will report it.
            await self._log_in(connection, connection.channel.metadata)
            await self._may_connect.wait()
            if self._is_current(connection):
                await self._serve(connection)
            self._report_failure(connection, "the connection was closed")
            if loop.time() - started_s < STABLE_CONNECTION_S:
                await backoff.sleep()
            else:
                backoff.reset()

    def _is_current(self, connection: _Connection) -> bool:
        return connection.member is self.failover.current and connection.channel.is_connected

    async def _serve(self, connection: _Connection) -> None:
        """Run the streams on a connection, and offer it to calls whenever its member responds."""
        member, channel = connection
        self.connections += 1
        self.member = member.name
        channel.add_shutdown_callback(lambda: self._report_failure(connection, "the connection was closed"))
        tasks = [
            asyncio.create_task(self._maintain_stream(connection, self._watches.serve)),
            asyncio.create_task(self._maintain_stream(connection, self._keep_alives.serve)),
            asyncio.create_task(self._monitor_watches(member)),
            asyncio.create_task(self._poll_progress(channel)),
        ]
        try:
            while self._is_current(connection) and self._may_connect.is_set():
                self._set_connection(None if member.health is Health.FAILED else connection)
                await self.failover.wait_for_change()
        finally:
            self._set_connection(None)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _monitor_watches(self, member: Member) -> None:
        """Have the member probed while a watch is open. Otherwise, its failure would look like a lack of events."""
        while True:
            await self._watches.wait_for_watch()
            with suppress(AbandonedError), self.failover.attempt(member, can_repeat=True, is_stream=True):
                await asyncio.sleep(WATCH_CHECK_INTERVAL_S)

    async def _poll_progress(self, channel: Channel) -> None:
        """Keep the resume revisions of idle watches recent, so that they outlast a compaction during a failover."""
        while True:
            await self._watches.wait_for_watch()
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            if self._watches.needs_polling and (await self._traits_of(channel)).has_reliable_progress:
                self._watches.poll_progress()

    async def _log_in(
        self,
        connection: _Connection,
        rejected_metadata: tuple[tuple[str, str], ...],
        timeout_s: float = LOGIN_TIMEOUT_S,
    ) -> GrpcError | None:
        """Log in if the client has credentials, and return the error of a failed login."""
        if self._authenticator is not None:
            try:
                with suppress(AbandonedError, TimeoutError), self.failover.attempt(connection.member, can_repeat=True):
                    async with asyncio.timeout(timeout_s):  # This includes the wait for another call's login.
                        await self._authenticator.log_in(connection.channel, rejected_metadata, timeout_s)
            except GrpcError as error:
                LOG.info("cannot obtain an auth token: %s", error)
                self._on_error(connection, error)
                return error
        return None

    async def _maintain_stream(self, connection: _Connection, serve: Callable[[Channel], Awaitable[None]]) -> None:
        """Run a stream, and reopen it whenever it ends."""
        backoff = self.backoff()
        while connection.channel.is_connected:
            try:
                await serve(connection.channel)
            except GrpcError as error:
                LOG.info("a stream to %s ended: %s", connection.member.name, error)
                self._on_error(connection, error)
                if is_token_error(error):
                    await self._log_in(connection, connection.channel.metadata)
            await backoff.sleep()


def _needs_leader(method: str, request: Message) -> bool:
    """Return whether a member without a leader cannot serve this request."""
    if isinstance(request, RangeRequest):
        return not request.serializable
    return method.startswith(("KV/", "Lease/", "Auth/"))


def _has_put(request: Message) -> bool:
    if isinstance(request, TxnRequest):
        operations = (*request.success, *request.failure)
        return any(each.HasField("request_put") or _has_put(each.request_txn) for each in operations)
    return isinstance(request, PutRequest)


def _report_crash(task: asyncio.Task[None]) -> None:
    """Report a crash of the connection loop immediately. The loop should only ever end by cancellation."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler({"message": "the etcd client failed", "exception": error, "task": task})


__all__ = ["EtcdClient", "EtcdClientClosed", "EtcdClientError", "NotExecuted", "OutcomeUnknown", "Watch"]
