"""The request that an endpoint's handler receives, with its helpers to read and to write.

A handler returns a response or an awaitable for one, and may be a coroutine function. It raises `ConsulError` to fail.
`read` and `write` use callbacks, which cost much less than a task:

    def get_thing(request: Request) -> HandlerResult:
        def query(state: State) -> Found:
            request.authorizer.require("node", request.tail, "read")
            return Found(describe(state, key), state.index_of(key), keys=[key])

        return request.read(query)
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

import msgspec

from quorate.common.runtime.fair_share import ClientId
from quorate.common.security.principal import AuthMethod, Principal
from quorate.common.text import get_logger
from quorate.net.http1 import messages
from quorate.net.http1.messages import CONNECTION_CLOSE, DeferredResponse, HandlerResult, Response, StreamingResponse
from quorate.services.api import Cost
from quorate.services.common.go_durations import MILLISECOND_NS, SECOND_NS, parse_duration_ns
from quorate.services.consul.acl.access_control import TokenResolver
from quorate.services.consul.agent.protocol import AGENT_HEADER
from quorate.services.consul.api.blocking import BlockingQueries, Found, Query, Scan
from quorate.services.consul.api.body import decode_body
from quorate.services.consul.api.large_body import CHUNK_BYTES, MIN_LARGE_BODY_BYTES, BodyWriter, LargeBody
from quorate.services.consul.authorizer import ALLOW_ALL, Authorizer
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import (
    PERMISSION_DENIED,
    ConsulError,
    PermissionDeniedError,
    ServerError,
    TooManyQueriesError,
)
from quorate.services.consul.store.acl_rows import ANONYMOUS_SECRET
from quorate.services.consul.store.state import Command, State

_log = get_logger(__name__)


JSON: Final = "application/json"
TEXT: Final = "text/plain; charset=utf-8"
DEFAULT_WAIT_S: Final = 300.0
MAX_WAIT_S: Final = 600.0
MAX_UINT64: Final = (1 << 64) - 1
SMALL_INPUT_BYTES: Final = 2 << 10
"""Parsing this much of a query or a JSON body takes at most about a millisecond."""
EMPTY: Final = Response(HTTPStatus.OK, TEXT, b"")
NOT_FOUND: Final = Response(HTTPStatus.NOT_FOUND, TEXT, b"")
_TOKEN_PATH: Final = "/v1/acl/token/"
_EVENTS_PATH: Final = "/v1/event/list"
_TRUE: Final = Response(HTTPStatus.OK, JSON, b"true")
_encode_json: Final = msgspec.json.Encoder().encode


@lru_cache(maxsize=128)
def parse_query(query: str) -> Mapping[str, str]:
    return dict(reversed(parse_qsl(query, keep_blank_values=True)))


def parse_wait_s(query: Mapping[str, str]) -> float:
    """Return how long a blocking query waits, without the jitter. Raises `ConsulError`."""
    try:
        wait_s = parse_duration_ns(query.get("wait") or "0") / SECOND_NS
    except ValueError:
        raise ConsulError(400, "Invalid wait time") from None
    return min(wait_s, MAX_WAIT_S) if wait_s > 0 else DEFAULT_WAIT_S


class Route(NamedTuple):
    """An endpoint. A path that ends with a slash is a prefix, and the rest becomes `Request.tail`."""

    method: str
    path: str
    handler: Callable[[Request], HandlerResult]


class Request:
    """One HTTP request to the Consul API."""

    __slots__ = (
        "_access_control",
        "_authorizer",
        "_queries",
        "_was_enforced",
        "audit_details",
        "backend",
        "has_synced",
        "http",
        "is_denied",
        "query",
        "route_path",
        "tail",
    )

    def __init__(
        self,
        http: messages.Request,
        route_path: str,
        backend: Backend,
        queries: BlockingQueries,
        access_control: TokenResolver,
    ) -> None:
        self.http: Final = http
        self.route_path: Final = route_path
        self.tail: Final = unquote(http.path[len(route_path) :])
        """The decoded part of the path that follows the route's prefix."""
        self.backend: Final = backend
        self.query: Final = parse_query(http.query)
        """The first value of each query parameter. A flag has the value ""."""
        self.audit_details: object = None
        """For the audit log: the keys or names that the request affects, if they are not in its path."""
        self.has_synced = False
        """Whether the check of the ACL token has waited for a read index, so that `read` needs no second one."""
        self._was_enforced = bool(access_control.mode)
        self.is_denied = False
        """Whether the audit log has recorded a denial of this request."""
        self._queries = queries
        self._access_control = access_control
        self._authorizer: Authorizer | None = None

    # --- Input ---------------------------------------------------------------------------------

    @property
    def token(self) -> str:
        """The secret of the caller's ACL token, or "" if it sent none."""
        headers = self.http.headers
        scheme, _, bearer = headers.get("authorization", "").partition(" ")
        token = self.query.get("token") or headers.get("x-consul-token")
        return token or (bearer.strip() if scheme.lower() == "bearer" else "")

    @property
    def agent_name(self) -> str:
        """The node of the agent that the client has contacted. It is only a default, and proves nothing."""
        return self.http.headers.get(AGENT_HEADER, self.backend.node_name)

    @property
    def is_anonymous(self) -> bool:
        return self.token in ("", ANONYMOUS_SECRET)

    @property
    def authorizer(self) -> Authorizer:
        """The caller's permissions. They are resolved on first use, and again for each evaluation of a read."""
        return self._authorizer or self.resolve_token()

    def resolve_token(self) -> Authorizer:
        """Update `authorizer` from the store and return it. Raise `ConsulError` if the token is unknown or revoked."""
        access_control = self._access_control
        self._authorizer = access_control.resolve(self.token) if access_control.mode else ALLOW_ALL
        return self._authorizer

    async def sync(self) -> None:
        """Wait for a read index, like `Backend.sync`. Raise `ConsulError` if that invalidates the caller's permissions.

        The router requests no read index while this node believes that ACLs are disabled, and the node may lag.
        """
        await self.backend.sync()
        if self._access_control.mode and not self._was_enforced and self._authorizer is ALLOW_ALL:
            raise ConsulError(500, "ACLs have been enabled since this request was authorized; retry it")

    def require_while_open(self, check: Callable[[Authorizer], object] = lambda authorizer: None) -> None:
        """Disconnect the client if its token is revoked, or `check` raises `ConsulError`, before the response ends."""

        def is_authorized() -> bool:
            try:
                if not self.backend.store.is_applying:
                    check(self.resolve_token())
            except ConsulError:
                return False
            return True

        self.http.require_while_open(is_authorized)

    def credential_keys(self) -> Sequence[bytes]:
        return self._access_control.keys_of(self.token)

    @property
    def selection(self) -> str:
        """The query string without the parameters of a blocking query, which do not affect the result."""
        return "&".join([each for each in self.http.query.split("&") if not each.startswith(("index=", "wait="))])

    def values(self, name: str) -> list[str]:
        """Return all values of a query parameter that may be repeated."""
        return [value for key, value in parse_qsl(self.http.query, True) if key == name] if name in self.query else []

    def uint(self, name: str) -> int | None:
        """Return a query parameter that is an unsigned 64-bit integer, or None if it is absent."""
        text = self.query.get(name)
        if text is None:
            return None
        if not (text.isascii() and text.isdigit()):
            raise ConsulError(500, f'strconv.ParseUint: parsing "{text}": invalid syntax')
        if len(text) > 100 or int(text) > MAX_UINT64:
            raise ConsulError(500, f'strconv.ParseUint: parsing "{text}": value out of range')
        return int(text)

    def check_body_size(self) -> None:
        """Raise `ConsulError` if the body is larger than a value may be."""
        size, limit = len(self.http.body), self.backend.settings.max_value_bytes
        if size > limit:
            # OpenTofu looks for "too large". Vault looks for "is too large" or, in older versions, "Value exceeds".
            reason = "The transaction is too large for" if self.route_path == "/v1/txn" else "Value exceeds"
            message = f"Request body({size} bytes) too large, max size: {limit} bytes. {reason} consul.max_value_bytes."
            raise ConsulError(413, message)

    def decode[T](self, body_type: type[T]) -> T:
        """Decode the JSON body. See `body` for the rules."""
        return decode_body(self.http.body, body_type)

    @property
    def client(self) -> ClientId:
        """Identifies the caller for fair scheduling and fair shares. Only a valid token counts."""
        return ClientId(self.principal.verified_name, self.http.client_host)

    # --- Logging -------------------------------------------------------------------------------

    @property
    def principal(self) -> Principal:
        """The accessor ID of the caller's token if it has a valid one, and otherwise its TLS identity."""
        token = self._access_control.find_token(self.token) if self._access_control.mode and self.token else None
        return self.http.principal if token is None else Principal(token.id, AuthMethod.TOKEN)

    @property
    def operation(self) -> str:
        """The method and path, without secrets: users often give a token's secret in place of its accessor ID."""
        path = self.http.path
        if self.tail and path.startswith(_TOKEN_PATH) and self._access_control.find_token(self.tail[:36]):
            path = f"{_TOKEN_PATH}<hidden>"
        return f"{self.http.method} {path}"

    # --- Output --------------------------------------------------------------------------------

    def respond(self, value: Any, status: int = 200) -> Response:
        """Return `value` as JSON, unless it already is a response."""
        if isinstance(value, Response):
            return value
        body = _encode_json(value)
        if "pretty" in self.query:
            body = msgspec.json.format(body, indent=4) + b"\n"
        return Response(HTTPStatus.OK if status == 200 else HTTPStatus(status), JSON, body)

    def body_writer(self, advice: str) -> BodyWriter:
        """Return a writer for a list that may be large. `advice` tells the client how to get a smaller one."""
        return BodyWriter(self.backend.config.memory, advice, "pretty" in self.query)

    def filter_headers(self, is_filtered: bool) -> tuple[tuple[str, str], ...]:
        """Return the header that marks a partial result. An anonymous caller must not learn that more exists."""
        return (("X-Consul-Results-Filtered-By-ACLs", "true"),) if is_filtered and not self.is_anonymous else ()

    def query_metadata(self, index: int, is_filtered: bool = False) -> dict[str, Any]:
        """Return the fields with which a few endpoints repeat their headers in the body."""
        return {
            "Index": index,
            "LastContact": self.backend.staleness_ms() * MILLISECOND_NS if self.is_stale else 0,
            "KnownLeader": self.backend.group.leadership.leader is not None,
            "ConsistencyLevel": "",
            "NotModified": False,
            "Backend": 0,
            "ResultsFilteredByACLs": is_filtered and not self.is_anonymous,
        }

    def describe_error(self, error: ConsulError) -> str:
        """Return the text of an error. That of a denial names the caller's token by its accessor ID."""
        if not isinstance(error, PermissionDeniedError):
            return error.message
        if self.is_anonymous:
            hint = "The anonymous token is used implicitly when a request does not specify a token."
            return f"{PERMISSION_DENIED}: anonymous token {error.reason}. {hint}"
        token = self._access_control.find_token(self.token)
        return f"{PERMISSION_DENIED}: token with AccessorID '{token.id}' {error.reason}" if token else error.message

    def error_response(self, error: Exception) -> Response:
        """Return the response for a handler's exception. Denials are audited, and unexpected exceptions logged."""
        if not isinstance(error, ConsulError):
            _log.error("%s failed: %s", self.operation, error, exc_info=error)
            error = ServerError(500, "internal error; see the node's log for details")
        if error.status == 403:
            self.record_denial(error.message)
        headers = (CONNECTION_CLOSE,) if isinstance(error, TooManyQueriesError) else ()
        is_client_error = error.status == 500 and not isinstance(error, ServerError)
        return Response(
            HTTPStatus(error.status),
            TEXT,
            self.describe_error(error).encode(errors="replace"),
            headers,
            is_client_error,
        )

    def record_denial(self, reason: str) -> None:
        self.is_denied = True
        if (audit := self.backend.config.audit) is not None:
            audit.record_denial("consul", self.principal, self.http.peer, self.operation, reason, self.audit_details)

    # --- Writes --------------------------------------------------------------------------------

    def write(
        self, command: Command, render: Callable[[Any], Any] | None = None, cost: Cost | None = None
    ) -> DeferredResponse:
        """Replicate a command, and respond with its result or with `render(result)`, which must not read the store."""
        deferred = DeferredResponse()

        def on_result(result: Any) -> None:
            try:
                if isinstance(result, ConsulError):
                    response = self.error_response(result)
                elif result is True and render is None and not self.query:
                    response = _TRUE
                else:
                    response = self.respond(result if render is None else render(result))
            except Exception as error:
                response = self.error_response(error)
            deferred.resolve(response)

        self.backend.propose(command, on_result, None, self.http.client_host, cost, self._authorizer is ALLOW_ALL)
        return deferred

    async def submit(self, command: Command, cost: Cost | None = None) -> Any:
        """Replicate a command and return its result. See `Backend.submit`."""
        is_unchecked = self._authorizer is ALLOW_ALL
        return await self.backend.submit(command, flow=self.http.client_host, cost=cost, is_unchecked=is_unchecked)

    # --- Reads ---------------------------------------------------------------------------------

    @property
    def is_stale(self) -> bool:
        """Whether the client accepts this node's state without a read index."""
        query = self.query
        if not query:
            return False
        max_stale_ns = 0
        if text := query.get("max_stale"):
            try:
                max_stale_ns = parse_duration_ns(text)
            except ValueError:
                raise ConsulError(400, f'Invalid max_stale value "{text}"') from None
        allows_stale = "stale" in query or max_stale_ns > 0
        if "consistent" in query and (allows_stale or "cached" in query):
            flag = "stale" if allows_stale else "cached"
            raise ConsulError(400, f"Cannot specify ?{flag} with ?consistent, conflicting semantics.")
        return self.backend.staleness_ms() * MILLISECOND_NS <= max_stale_ns if max_stale_ns > 0 else allows_stale

    def read(
        self,
        function: Callable[[State], Found | Scan],
        *,
        can_block: bool = True,
        has_index: bool = True,
        seen_hash: int = 0,
    ) -> DeferredResponse:
        """Respond with the result of `function`, in the requested consistency mode, and block if `index` is given.

        `function` may run many times, and may raise `ConsulError`. It should check the caller's permissions itself.
        Its result may be shared, so it must depend on nothing in the request but `_Read.identity`.
        Without `has_index`, the response lacks the `X-Consul-Index` and leader headers, like those of Consul's agents.
        `seen_hash` takes the place of `index` for an endpoint that blocks on the hash of its result.
        """
        is_stale = self.is_stale
        read = _Read(self, function, has_index, is_stale)
        query = Query(self._queries, read, is_stale)
        read.response.on_abandoned = query.cancel
        if seen_hash or (can_block and ("index" in self.query or "wait" in self.query)):
            seen_index, wait_s = self._parse_blocking(seen_hash)
            self._queries.run(
                query, seen_index, wait_s, 2 * (len(self.http.path) + len(self.http.query)), has_synced=self.has_synced
            )
        else:
            self._queries.run(query, has_synced=self.has_synced)
        return read.response

    def _parse_blocking(self, seen_hash: int) -> tuple[int, float]:
        wait_s = parse_wait_s(self.query)
        try:
            seen_index = seen_hash or (self.uint("index") if self.query.get("index") else 0)
        except ConsulError:
            raise ConsulError(400, "Invalid index") from None
        if not seen_index:
            return 0, 0.0
        # The jitter spreads out the clients that were woken together.
        return seen_index, wait_s * (1 + self.backend.group.random.randrange(0, 1_000) / 16_000)


class _Read:
    """Connects a `Query` to its HTTP request. Implements `Reader`."""

    __slots__ = ("_function", "_has_index", "_is_stale", "_request", "response")

    def __init__(
        self, request: Request, function: Callable[[State], Found | Scan], has_index: bool, is_stale: bool
    ) -> None:
        self._has_index = has_index
        self._request = request
        self._is_stale = is_stale
        self._function = function
        self.response = DeferredResponse()

    def evaluate(self) -> Found | Scan:
        self._request.resolve_token()
        return self._function(self._request.backend.store)

    def credential_keys(self) -> Sequence[bytes]:
        return self._request.credential_keys()

    def identity(self) -> Hashable:
        http = self._request.http
        agent = self._request.agent_name if http.path == _EVENTS_PATH else ""  # Each agent has its own events.
        return http.path, self._request.token, self._request.selection, http.headers.get("accept"), http.body, agent

    def client(self) -> ClientId:
        return self._request.client

    def encode(self, value: Any) -> Response | LargeBody:
        if isinstance(value, LargeBody):
            return value
        response = self._request.respond(value)
        body = response.body
        is_plain = response.status == HTTPStatus.OK and response.content_type == JSON and not response.headers
        if len(body) < MIN_LARGE_BODY_BYTES or not is_plain:
            return response
        return LargeBody([body[start : start + CHUNK_BYTES] for start in range(0, len(body), CHUNK_BYTES)])

    def respond(self, found: Found) -> None:
        request = self._request
        try:
            encoded = self.encode(found.value)
        except Exception as error:
            self.fail(error)
            return
        headers: tuple[tuple[str, str], ...] = ()
        if self._has_index:
            headers = (
                ("X-Consul-Index", str(found.index)),
                ("X-Consul-KnownLeader", "false" if request.backend.group.leadership.leader is None else "true"),
                ("X-Consul-LastContact", str(request.backend.staleness_ms()) if self._is_stale else "0"),
                ("X-Consul-Query-Backend", "blocking-query"),
            )
        if found.is_filtered:
            headers += request.filter_headers(True)
        if isinstance(encoded, Response):
            headers += encoded.headers
            self.response.resolve(Response(encoded.status, encoded.content_type, encoded.body, headers))
        else:
            request.require_while_open()
            self.response.resolve(StreamingResponse(JSON, encoded.stream(request.http.set_held_bytes), headers))

    def fail(self, error: Exception) -> None:
        self.response.resolve(self._request.error_response(error))
