"""A small asyncio client of etcd's v3 API, for Quorate and for etcd itself.

It keeps one connection at a time to one of its members, and goes on to the next when that is lost, does not answer, or
says that it cannot.  Watches go on by themselves where they were.  A request that a member refuses for lack of a leader
was not executed, so it is retried.  Apart from that and from `read`, no request is sent twice: a call whose answer did
not come raises OutcomeUnknown, and only the caller can know whether asking again is safe.  Calls made while there is no
connection wait for one, as long as a call may take.

Requests and answers are etcd's messages (`quorate.wire.etcd.messages`), as its API reference has them:

    async with EtcdClient(["127.0.0.1:2379"], Random()) as client:
        await client.put(PutRequest(key=b"greeting", value=b"hello"))
        answer = await client.range(RangeRequest(key=b"greeting"))
        watch = client.watch(WatchCreateRequest(key=b"greeting", start_revision=answer.header.revision + 1))
        async for response in watch:
            print(response.events)

It runs on any asyncio loop, reads time from the loop alone and takes its randomness from the caller, so it also runs on
a simulated loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final, TypeVar

from quorate.client.etcd.auth import User, wants_token
from quorate.client.etcd.errors import (
    ClientClosed,
    EtcdClientError,
    NotDone,
    OutcomeUnknown,
    Unavailable,
    error_for,
    is_in_trouble,
    not_done,
)
from quorate.client.etcd.keepalive import KeepAlives
from quorate.client.etcd.watch import REQUIRE_LEADER, Watch, Watches
from quorate.net.grpc.client.channel import Channel, NotSentError
from quorate.net.grpc.status import GrpcError
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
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
from quorate.wire.etcd.protobuf import MalformedMessage, Message

if TYPE_CHECKING:
    import ssl

    from quorate.runtime.random_source import RandomSource

M = TypeVar("M", bound=Message)
Q = TypeVar("Q")
R = TypeVar("R")
LOG: Final = logging.getLogger("quorate.client.etcd")

CONNECT_LIMIT_S: Final = 2.0
FINISH_LIMIT_S: Final = 1.0
"""As long may calls under way take on a connection whose server wants to stop, before the next one is made."""
RETRY_DELAY_MS: Final = 100
"""Between two rounds through the members, and before a stream is opened again: as long again by chance."""
ELECTION_WAIT_S: Final = 0.5
"""How long a call retries on a member without a leader before it tries the next member.  Most elections are over by
then, so they do not make every client reconnect."""
NO_LEADER_DELAY_S: Final = 0.05
READ_RETRY_DELAY_S: Final = 0.02
"""Keeps the client from flooding a server that fails every read at once."""
RETRY_SHARE: Final = 0.9
"""Retries end after this share of the timeout.  A later one could time out, and make a certain outcome unknown."""
NOT_TRIED: Final = "the client has not tried yet"


class _Link:
    """A connection while it is the present one."""

    def __init__(self, channel: Channel, member: str) -> None:
        self.channel = channel
        self.member = member
        self.dropped = asyncio.Event()
        """Not to be used any more."""
        self.is_cut = False
        """Calls under way must not end by themselves."""
        self.calls = 0
        """The number of unary calls in flight."""
        self.drains = False
        """The member has no leader but still responds, so calls in flight get to see their own refusal."""

    async def unary(self, path: str, message: bytes, timeout_s: float, metadata: Sequence[tuple[str, str]]) -> bytes:
        self.calls += 1
        try:
            return await self.channel.unary(path, message, timeout_s, metadata)
        finally:
            self.calls -= 1

    async def drain(self) -> None:
        """Wait briefly for the calls in flight.  Closing the connection would make their outcome unknown."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + FINISH_LIMIT_S
        while self.calls and loop.time() < until_s:  # noqa: ASYNC110 (an event would cost every call)
            await asyncio.sleep(NO_LEADER_DELAY_S / 10)


class EtcdClient:
    """`endpoints` are "host:port", one or more; a call takes at most `timeout_s` seconds.

    `tls` says whom to trust and which certificate to show.  It is made to offer HTTP/2, and nothing else.  `user` and
    `password` are those of etcd's own users.

    A call raises NotDone (with etcd's error, if a member refused it) or OutcomeUnknown.  For a read, both mean that
    there is no answer.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        random: RandomSource,
        timeout_s: float = 7.0,
        tls: ssl.SSLContext | None = None,
        user: str = "",
        password: str = "",
        first_limit_s: float = inf,
        *,
        find_leader: bool = True,
    ) -> None:
        """Until it has reached a server, a call waits for `first_limit_s` seconds at most: the address may be wrong.

        With `find_leader=False`, a member without a leader may hold a request, and its refusal is not retried.
        """
        if not endpoints:
            raise ValueError("endpoints: expected at least one host:port")
        self._members = [_host_and_port(endpoint) for endpoint in endpoints]
        self._random = random
        self._timeout_s = timeout_s
        self._first_limit_s = first_limit_s
        self._find_leader = find_leader
        self._election_wait_s = min(ELECTION_WAIT_S, timeout_s / (2 * len(self._members)))
        self._tls = tls
        if tls is not None:
            tls.set_alpn_protocols(["h2"])
        self._user = User(user, password) if user else None
        self.connections = 0
        """So far: while a call waits for its answer this does not change, unless the call fails."""
        self.member = ""
        """host:port of the newest connection."""
        self._watches = Watches(self._user)
        self._keep_alives = KeepAlives()
        self._link: _Link | None = None
        self._no_link_because = NOT_TRIED
        self._linked = asyncio.Event()
        """Set while there is a link."""
        self._may_connect = asyncio.Event()
        self._may_connect.set()
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    @property
    def is_connected(self) -> bool:
        """Whether a call can be sent at once."""
        return self._link is not None

    def connection_error(self) -> str:
        """Return why no server is connected, or "" if one is connected or the first attempt is still running."""
        return "" if self._link is not None or self._no_link_because == NOT_TRIED else self._no_link_because

    # --- life --------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to connect.  The first call does it too, and waits for it."""
        if self._task is None and not self._closed:
            self._task = asyncio.get_running_loop().create_task(self._run())
            self._task.add_done_callback(_report)

    async def close(self) -> None:
        """Calls under way end with OutcomeUnknown, and watches end."""
        self._closed = True
        if self._link is not None:
            self._link.is_cut = True
        self._watches.close()
        self._linked.set()  # whoever waits for a connection is told
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def __aenter__(self) -> EtcdClient:
        self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def drop_connection(self) -> None:
        """Cut the connection, and go on to the next member."""
        if self._link is not None:
            self._link.is_cut = True
            self._leave(self._link, "the caller dropped the connection")

    def heard_since(self, since_s: float) -> bool:
        """Whether anything came from the present server after that time of the loop."""
        return self._link is not None and self._link.channel.heard_s > since_s

    def suspend(self) -> None:
        """Cut the connection and look for no other before `resume`, as if the process stood still; calls wait."""
        self._may_connect.clear()
        self.drop_connection()

    def resume(self) -> None:
        self._may_connect.set()

    # --- keys --------------------------------------------------------------------------------

    def range(self, request: RangeRequest) -> Coroutine[Any, Any, RangeResponse]:
        return self.call("KV/Range", request, RangeResponse)

    def put(self, request: PutRequest) -> Coroutine[Any, Any, PutResponse]:
        return self.call("KV/Put", request, PutResponse)

    def delete_range(self, request: DeleteRangeRequest) -> Coroutine[Any, Any, DeleteRangeResponse]:
        return self.call("KV/DeleteRange", request, DeleteRangeResponse)

    def txn(self, request: TxnRequest) -> Coroutine[Any, Any, TxnResponse]:
        return self.call("KV/Txn", request, TxnResponse)

    async def read(self, ask: Callable[[Q], Coroutine[Any, Any, R]], question: Q) -> R:
        """What `ask(question)` returns.  It is asked again where its answer was lost, so it must change nothing."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._timeout_s
        while True:
            try:
                return await ask(question)
            except OutcomeUnknown as error:
                if not error.is_transient:
                    raise
                if loop.time() >= until_s:
                    # A read has no effect, so there is no outcome to be unsure about.
                    raise Unavailable(str(error), error.error) from error
            await asyncio.sleep(READ_RETRY_DELAY_S)

    def compact(self, request: CompactionRequest) -> Coroutine[Any, Any, CompactionResponse]:
        return self.call("KV/Compact", request, CompactionResponse)

    # --- watches -----------------------------------------------------------------------------

    def watch(self, request: WatchCreateRequest) -> Watch:
        """Begins as soon as there is a connection.  `watch_id` is the client's own affair."""
        self.start()
        return self._watches.add(request)

    def request_progress(self) -> None:
        """All watches are told how far they are, as soon as they are up to date; nobody is without a connection."""
        self._watches.request_progress()

    # --- leases ------------------------------------------------------------------------------

    def lease_grant(self, request: LeaseGrantRequest) -> Coroutine[Any, Any, LeaseGrantResponse]:
        """The server draws the ID where the request has none."""
        return self.call("Lease/LeaseGrant", request, LeaseGrantResponse)

    def lease_revoke(self, request: LeaseRevokeRequest) -> Coroutine[Any, Any, LeaseRevokeResponse]:
        return self.call("Lease/LeaseRevoke", request, LeaseRevokeResponse)

    def lease_time_to_live(self, request: LeaseTimeToLiveRequest) -> Coroutine[Any, Any, LeaseTimeToLiveResponse]:
        """Its TTL is -1 where there is no such lease."""
        return self.call("Lease/LeaseTimeToLive", request, LeaseTimeToLiveResponse)

    def lease_leases(self, request: LeaseLeasesRequest) -> Coroutine[Any, Any, LeaseLeasesResponse]:
        return self.call("Lease/LeaseLeases", request, LeaseLeasesResponse)

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        """Once: the lease lasts for the answer's TTL from when this was called.  TTL 0: there is no such lease."""
        self.start()
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._keep_alives.send(lease)
        except TimeoutError:
            self._leave_present("a keep-alive was not answered")
            raise OutcomeUnknown(f"keep-alive of lease {lease:x}: no answer within {self._timeout_s:g} s") from None

    # --- requests ----------------------------------------------------------------------------

    async def call(self, method: str, request: Message, kind: type[M]) -> M:
        """Any unary method of etcd's API, such as "Auth/UserList"."""
        message = request.SerializeToString()
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._timeout_s
        # The same for all calls that need not wait: so their headers are the same, too.
        left_s = self._timeout_s
        metadata = REQUIRE_LEADER if self._find_leader and _needs_leader(method, request) else ()
        retry_until_s = until_s - (1 - RETRY_SHARE) * self._timeout_s
        refused_by: _Link | None = None
        leave_at_s = inf
        while True:
            link = self._link
            if link is None:
                link = await self._connected(method, until_s if refused_by is None else retry_until_s)
                left_s = max(until_s - loop.time(), 0.0)
            shown = link.channel.metadata if self._user else ()
            try:
                return kind.FromString(await link.unary(f"/etcdserverpb.{method}", message, left_s, metadata))
            except NotSentError as error:
                # Only this may be tried again: no server has looked at it.
                if loop.time() >= until_s:
                    raise error_for(error, method) from error
                if link.channel.is_connected:
                    await asyncio.sleep(self._retry_delay_s())
                else:
                    self._leave(link, error.message)
                left_s = max(until_s - loop.time(), 0.0)
            except GrpcError as error:
                if self._user is not None and wants_token(error):
                    await self._renew_token(self._user, link, shown, method, until_s)
                    left_s = max(until_s - loop.time(), 0.0)
                    continue
                if metadata and _is_no_leader(error):
                    if link is not refused_by:
                        refused_by, leave_at_s = link, loop.time() + self._election_wait_s
                    await self._pause_without_leader(link, min(leave_at_s, retry_until_s))
                    if loop.time() >= retry_until_s:
                        raise error_for(error, method) from error
                    left_s = until_s - loop.time()
                    continue
                if is_in_trouble(error):
                    self._leave(link, error.message)
                if error.message.startswith(f"grpc: received message larger than max ({len(message)} vs. "):
                    # The server says it of the request.  Of an answer, this client says it.
                    raise NotDone(f"{method}: {error.message}", EtcdError.REQUEST_TOO_LARGE) from error
                raise error_for(error, method) from error
            except MalformedMessage as error:
                raise OutcomeUnknown(f"{method}: {error}") from error

    async def _pause_without_leader(self, link: _Link, leave_at_s: float) -> None:
        """Wait before a retry on a member that has no leader, or move to the next member once `leave_at_s` is due."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(min(NO_LEADER_DELAY_S, max(leave_at_s - loop.time(), 0.0)))
        if loop.time() >= leave_at_s:
            link.drains = True
            self._leave(link, f"{link.member} has no leader")

    async def _renew_token(
        self, user: User, link: _Link, refused: tuple[tuple[str, str], ...], what: str, until_s: float
    ) -> None:
        """Raises NotDone, because the call that wants the token was refused."""
        loop = asyncio.get_running_loop()
        try:
            await user.log_in(link.channel, refused, max(until_s - loop.time(), 0.0))
        except GrpcError as error:
            if is_in_trouble(error):
                self._leave(link, error.message)
                if self._find_leader and _is_no_leader(error) and loop.time() < until_s:
                    return  # the call is retried on the next member
            raise not_done(f"{what}: no token: {error.message}", error_for(error, what).error) from error

    async def _connected(self, what: str, until_s: float) -> _Link:
        """Raises Unavailable if there is no connection in time."""
        self.start()
        if not self.connections:
            until_s = min(until_s, asyncio.get_running_loop().time() + self._first_limit_s)
        try:
            async with asyncio.timeout_at(until_s):
                while self._link is None and not self._closed:
                    await self._linked.wait()
        except TimeoutError:
            if not self.connections and self._first_limit_s < inf:
                raise Unavailable(
                    f"no server answers: {self._no_link_because}. Is this the address of a cluster that runs? "
                    "`quorate up` starts one on this machine"
                ) from None
            raise Unavailable(f"{what}: no connection within {self._timeout_s:g} s: {self._no_link_because}") from None
        if self._closed or self._link is None:
            raise ClientClosed(f"{what}: the client is closed")
        return self._link

    def _leave_present(self, why: str) -> None:
        if self._link is not None:
            self._leave(self._link, why)

    def _leave(self, link: _Link, why: str) -> None:
        """The next member may do better."""
        if not link.dropped.is_set():
            LOG.info("leaving %s: %s", link.member, why)
            self._no_link_because = why
            link.dropped.set()
            if self._link is link:
                self._link = None
                self._linked.clear()

    # --- connections -------------------------------------------------------------------------

    async def _run(self) -> None:
        """Connect, serve, and connect again, until the client is closed."""
        members = _shuffled(self._members, self._random)
        while True:
            for host, port in members:
                await self._may_connect.wait()
                await self._use(host, port)
            await asyncio.sleep(self._retry_delay_s())

    def _retry_delay_s(self) -> float:
        return (RETRY_DELAY_MS + self._random.randrange(0, RETRY_DELAY_MS)) / 1000

    async def _use(self, host: str, port: int) -> None:
        """One member, for as long as that goes well."""
        channel = Channel(host, port, self._tls)
        try:
            async with asyncio.timeout(CONNECT_LIMIT_S):
                await channel.connect()
        except (NotSentError, TimeoutError) as error:
            self._no_link_because = str(error) or f"{host}:{port} did not answer"
            LOG.info("no connection to %s:%d: %s", host, port, error)
            return
        await self._log_in(channel)
        if not self._may_connect.is_set():
            await channel.close()
            return
        link = _Link(channel, f"{host}:{port}")
        self.connections += 1
        self.member = link.member
        self._link = link
        self._linked.set()
        channel.when_ended(lambda: self._leave(link, "the connection has ended"))
        streams = [
            asyncio.ensure_future(self._keep_stream(link, serve))
            for serve in (self._watches.serve, self._keep_alives.serve)
        ]
        try:
            await link.dropped.wait()
            if link.drains:
                await link.drain()
        finally:
            self._leave(link, "the client was closed")
            for stream in streams:
                stream.cancel()
            await asyncio.gather(*streams, return_exceptions=True)
            await channel.close(0.0 if link.is_cut else FINISH_LIMIT_S)

    async def _log_in(self, channel: Channel) -> None:
        """Who has to go without a token is told so by the first call."""
        if self._user is not None:
            try:
                await self._user.log_in(channel, channel.metadata, CONNECT_LIMIT_S)
            except GrpcError as error:
                LOG.info("no token: %s", error)

    async def _keep_stream(self, link: _Link, serve: Callable[[Channel], Awaitable[None]]) -> None:
        """Open it again where it ends, as long as the member is not in trouble."""
        while True:
            try:
                await serve(link.channel)
            except GrpcError as error:
                if is_in_trouble(error):
                    link.drains |= self._find_leader and _is_no_leader(error)
                    self._leave(link, error.message)
                    return
                LOG.info("a stream to %s ended: %s", link.member, error)
                if wants_token(error):
                    await self._log_in(link.channel)
            await asyncio.sleep(self._retry_delay_s())


def _needs_leader(method: str, request: Message) -> bool:
    """Return whether a member without a leader cannot serve this request."""
    if isinstance(request, RangeRequest):
        return not request.serializable
    return method.startswith(("KV/", "Lease/", "Auth/"))


def _is_no_leader(error: GrpcError) -> bool:
    return (error.code, error.message) == EtcdError.NO_LEADER.value


def _report(task: asyncio.Task[None]) -> None:
    """It ends by being cancelled; anything else is a bug, which must not wait for whoever asks."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler({"message": "the etcd client failed", "exception": error, "task": task})


def _host_and_port(endpoint: str) -> tuple[str, int]:
    host, _, port = endpoint.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"endpoint {endpoint!r}: expected host:port")
    return host.strip("[]"), int(port)


def _shuffled(members: Sequence[tuple[str, int]], random: RandomSource) -> list[tuple[str, int]]:
    """So that not all clients begin with the same member."""
    start = random.randrange(0, len(members))
    return [*members[start:], *members[:start]]


__all__ = ["ClientClosed", "EtcdClient", "EtcdClientError", "NotDone", "OutcomeUnknown", "Watch"]
