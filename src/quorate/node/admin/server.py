"""The admin HTTP server, which authorizes requests, routes them to handlers and writes the audit log.

`AdminRouter` maps a method and a path to a handler. The node registers the routes of `operations` and these read-only
routes:

    GET /status    the node's status document, as JSON
    GET /members   the membership part of the status
    GET /health, /livez, /readyz, /readyz/eventual   200 or 503, with reasons (see `health`)
    GET /metrics   Prometheus metrics (see `node.monitoring.metrics`)
    GET /          the web console (see `console`)

A handler takes a POST's JSON body, a GET's query parameters, or None, and returns a response, an awaitable of one, or a
stream. Requests are authorized before the handler runs, and again until the response has ended (see
`node.security.authorizer`). Denied requests and operator
actions are recorded in the audit log. Admin clients need only one request per connection, so the connection closes
after each response, except for the check that may precede that request (see `net.http1.cluster_check`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.common.addresses import show_address
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.common.security.ip_addresses import is_loopback
from quorate.net.http1.messages import (
    AnyResponse,
    BadRequestError,
    HandlerResult,
    Request,
    Response,
    bad_request,
    json_response,
    text_response,
)
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.http1.strict_input import read_json_object, read_query
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.wire.admin import MAX_SCHEMA_CHECK_BYTES, MemberList, NodeStatus
from quorate.node.admin import health
from quorate.node.admin.console import Console
from quorate.node.admin.status_stream import MAX_SUBSCRIBERS
from quorate.node.monitoring.metrics import CONTENT_TYPE
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Authorizer, Caller, Permission
from quorate.objects.protocol.repair_messages import MAX_WRITE_BYTES, decode_exactly

HTTP_OPTIONS: Final = HttpOptions(
    max_connections=MAX_SUBSCRIBERS + 64,
    max_body_bytes=160 << 10,
    max_body_bytes_by_path={"/schemas/check": MAX_SCHEMA_CHECK_BYTES, "/objects/write": MAX_WRITE_BYTES},
)
"""The connection limit stays below `RESERVED_FDS`, the number of file descriptors that client connections may not
use. A body has room for the largest value that the console edits, even if JSON escapes double its size.
"""

CACHE_TTL_MS: Final = 100

Body: TypeAlias = dict[str, Any] | None
Handler: TypeAlias = Callable[[Body], HandlerResult]
Route: TypeAlias = tuple[str, str]
"""An HTTP method and a path."""

PROBE_PATHS: Final = ("/livez", "/readyz", "/readyz/eventual")
"""Paths that need no authentication, because supervisors and load balancers have no credentials."""
OBSERVER_PATHS: Final = (
    *PROBE_PATHS,
    "/diagnostics",
    "/health",
    "/members",
    "/metrics",
    "/services",
    "/shards",
    "/status",
)
"""The GET routes that expose no stored values. Every other route requires an operator."""
QUERY_PARAMETERS: Final[Mapping[Route, tuple[str, ...]]] = MappingProxyType(
    {("GET", "/tasks"): ("state", "after", "limit", "object"), ("GET", "/backup"): ("partial",)}
)
"""The parameters of the routes that take any. Other parameters are rejected before a handler runs."""
UNAUTHORIZED_RESPONSE: Final = replace(
    json_response(
        {
            "problem": "authentication required: present an operator or observer certificate, or send the header "
            "`Authorization: Bearer TOKEN`"
        },
        HTTPStatus.UNAUTHORIZED,
    ),
    headers=(("www-authenticate", "Bearer"),),
)
FORBIDDEN_RESPONSE: Final = json_response(
    {"problem": "this request requires an operator: observers have read-only access"}, HTTPStatus.FORBIDDEN
)
LOCAL_OPERATIONS: Final = ("/transfer", "/snapshot", "/reset-max-stall")
"""The operator requests that a node with a data node's certificate serves. The others need a core node."""
NEEDS_CORE_NODE_RESPONSE: Final = json_response(
    {"problem": "a data node has no right to do this: send the request to a core node"}, HTTPStatus.MISDIRECTED_REQUEST
)


class _Removal(msgspec.Struct):
    """The fields of `POST /members` that decide whether a data node may send it."""

    change: Literal["remove"]
    node: int
    force: bool = False


def read_only_routes(status: Callable[[], NodeStatus], metrics: Callable[[], bytes]) -> dict[Route, Handler]:
    """Return the read-only routes.

    `status` returns the status document, and `metrics` renders the Prometheus metrics.
    """
    return {
        ("GET", "/status"): lambda _: json_response(status()),
        ("GET", "/members"): lambda _: json_response(members_from_status(status())),
        ("GET", "/health"): lambda _: _health_response(health.health(status())),
        ("GET", "/livez"): lambda _: _health_response(health.livez(status())),
        ("GET", "/readyz"): lambda _: _health_response(health.readyz(status())),
        ("GET", "/readyz/eventual"): lambda _: _health_response(health.readyz_eventual(status())),
        ("GET", "/metrics"): lambda _: Response(HTTPStatus.OK, CONTENT_TYPE, metrics()),
    }


def members_from_status(status: NodeStatus) -> MemberList:
    """Extract the response to `GET /members` from the status document."""
    return MemberList(
        cluster=status.cluster,
        cluster_id=status.cluster_id,
        version=status.membership.version,
        pending_groups=status.membership.pending_groups,
        members=status.members,
    )


def _health_response(result: health.CheckResult) -> Response:
    passed, body = result
    return json_response(body, HTTPStatus.OK if passed else HTTPStatus.SERVICE_UNAVAILABLE)


class CachedResponse:
    """Caches an admin HTTP response body that is slow to render, rendering it at most ten times a second."""

    def __init__(self, render: Callable[[], bytes], now_ms: Callable[[], int]) -> None:
        self._render = render
        self._now_ms = now_ms
        self._body = b""
        self._expires_ms = 0

    def __call__(self) -> bytes:
        now_ms = self._now_ms()
        if now_ms >= self._expires_ms:
            self._body = self._render()
            self._expires_ms = now_ms + CACHE_TTL_MS
        return self._body


class AdminRouter:
    """Authorizes admin HTTP requests, dispatches them to their handlers and audits them.

    A GET handler also serves HEAD requests.
    """

    def __init__(
        self,
        routes: Mapping[Route, Handler],
        authorizer: Authorizer,
        audit: AuditLog | None = None,
        console: Console | None = None,
        connections: ConnectionShare | None = None,
        *,
        data_nodes: Callable[[], Collection[int]] = tuple,
        has_data_certificate: Callable[[], bool] = lambda: False,
    ) -> None:
        """`data_nodes` returns the members that are data nodes. `has_data_certificate` is about this node."""
        self._data_nodes = data_nodes
        self._has_data_certificate = has_data_certificate
        self.connections: Final = connections or ConnectionShare()
        self.connections.has_authentication = lambda: not authorizer.is_open
        self._routes = routes
        self._authorizer = authorizer
        self._audit = audit
        self._console = console

    def handle(self, request: Request) -> HandlerResult:
        """Authorize and dispatch a request. A handler that raises `BadRequestError` produces an error response."""
        try:
            return self._dispatch(request)
        except BadRequestError as error:
            return bad_request(error)

    def authorize_upload(self, request: Request) -> Response | None:
        """Reject a large body before it is buffered, unless an operator sends it."""
        return self._authorize(request, self._authorizer.authenticate(request), needs_operator=True)

    def _dispatch(self, request: Request) -> HandlerResult:
        if self._console is not None and (public_response := self._console.handle_public(request)) is not None:
            return public_response
        caller = self._authorizer.authenticate(request)
        method, path = "GET" if request.method == "HEAD" else request.method, request.path
        if method == "GET" and path in PROBE_PATHS and not caller.permission:
            read_query(request)
            return self._anonymous_probe(path)
        is_monitoring = method == "GET" and path in OBSERVER_PATHS and self._authorizer.allows_anonymous_monitoring
        if is_monitoring and not caller.permission:
            caller = Caller(caller.principal, Permission.READ)
        needs_operator = method != "GET" or ((method, path) in self._routes and path not in OBSERVER_PATHS)
        if (rejection := self._authorize(request, caller, needs_operator)) is not None:
            return rejection
        self.connections.identify(request.peer, caller.principal.verified_name)
        required = caller.permission if needs_operator else Permission.READ
        if not is_monitoring:
            request.require_while_open(lambda: self._authorizer.authenticate(request).permission >= required)
        if (
            self._console is not None
            and (console_response := self._console.handle_authenticated(request, caller)) is not None
        ):
            return console_response
        handler = self._routes.get((method, path))
        if handler is None:
            return self._no_route_response(path)
        if needs_operator and path not in LOCAL_OPERATIONS and self._has_data_certificate():
            return NEEDS_CORE_NODE_RESPONSE
        query = read_query(request, QUERY_PARAMETERS.get((method, path), ()))
        decode: Callable[[bytes], Any] = decode_exactly if request.path == "/objects/write" else msgspec.json.decode
        body = read_json_object(request, decode) if method == "POST" else query or None
        reply = handler(body)
        if self._audit is None or not needs_operator:
            return reply
        return self._audit_request(self._audit, request, caller, body, reply)

    def _authorize(self, request: Request, caller: Caller, needs_operator: bool) -> Response | None:
        """Return None if the caller may make this request. Otherwise audit the denial and return an error response."""
        rejection: Response | None = None
        if not caller.permission:
            rejection = self._unauthorized_response(request)
        elif needs_operator:
            is_allowed = caller.permission >= Permission.WRITE or self._is_own_removal(request, caller)
            rejection = self._authorizer.check_origin(request) if is_allowed else FORBIDDEN_RESPONSE
        if rejection is not None and self._audit is not None:
            operation, reason = f"{request.method} {request.path}", rejection.status.phrase.lower()
            self._audit.record_denial("admin", caller.principal, request.client_host, operation, reason)
        return rejection

    def _unauthorized_response(self, request: Request) -> Response:
        """Return the response with status 401. A caller on this machine learns where the local token is."""
        if (path := self._authorizer.local_token_file) is None:
            return UNAUTHORIZED_RESPONSE
        is_local = is_loopback(request.client_host)
        problem = (
            "authentication required, because the cluster protects its data: send the token in "
            f"{path if is_local else f'the file {path.name} in the data directory of this node'} with --token-file or "
            'as `Authorization: Bearer TOKEN`, or add `operator_token_file = "FILE"` to [admin] on every node'
        )
        body = {"problem": problem, **({"token_file": str(path)} if is_local else {})}
        return replace(UNAUTHORIZED_RESPONSE, body=json_response(body).body)

    def _is_own_removal(self, request: Request, caller: Caller) -> bool:
        """Return whether a data node asks to be drained and removed, subject to all safety checks."""
        holder = caller.principal.identity
        if holder is None or holder.kind != "data-node" or (request.method, request.path) != ("POST", "/members"):
            return False
        try:
            removal = msgspec.convert(read_json_object(request, msgspec.json.decode), _Removal)
        except BadRequestError, msgspec.ValidationError:
            return False
        return removal.node == holder.node and removal.node in self._data_nodes() and not removal.force

    def _anonymous_probe(self, path: str) -> Response:
        """Respond to an unauthenticated probe with only the status, because the reasons reveal cluster details."""
        result = self._routes["GET", path](None)
        assert isinstance(result, Response)
        return text_response(f"{result.status.phrase}\n", result.status)

    async def _audit_request(
        self, audit: AuditLog, request: Request, caller: Caller, body: Body, reply: HandlerResult
    ) -> AnyResponse:
        """Wait for the reply, and record the request and its outcome in the audit log."""
        outcome = "unknown: the client did not wait for the response"
        try:
            if isinstance(reply, Awaitable):
                reply = await reply
            outcome = _audit_outcome(reply)
            return reply
        except Exception as error:
            outcome = str(error) or type(error).__name__
            raise
        finally:
            operation = f"{request.method} {request.path}"
            details = body and _audit_details(request.path, body)
            audit.record("admin", caller.principal, request.client_host, operation, details, outcome)

    def _no_route_response(self, path: str) -> Response:
        if methods := [method for method, known_path in self._routes if known_path == path]:
            return text_response(
                f"method not allowed: {path} accepts {' or '.join(sorted(methods))}\n", HTTPStatus.METHOD_NOT_ALLOWED
            )
        known_path = ", ".join(sorted({known_path for _, known_path in self._routes}))
        return text_response(f"{path} not found; available paths: {known_path}\n", HTTPStatus.NOT_FOUND)


def _audit_details(path: str, body: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request's fields without the stored values, which the audit log never contains."""
    if path != "/objects/write":
        details = {name: field for name, field in body.items() if name != "value"}
        return details | ({"address": show_address(str(body["address"]))} if body.get("address") else {})
    records = body["objects"] if isinstance(body.get("objects"), list) else []
    names = [
        {name: each.get(name) for name in ("class_name", "key", "revision")}
        for each in records
        if isinstance(each, dict)
    ]
    return {"mode": body.get("mode", "edit"), "objects": names}


class _ObjectResult(msgspec.Struct):
    """The result for one object, without the problem, which may quote a value."""

    outcome: str


class _OperationResult(msgspec.Struct):
    """The fields of an admin operation's JSON response that determine its outcome in the audit log."""

    done: bool = True
    problem: str | None = None
    danger: str | None = None
    results: list[_ObjectResult] = []


def _audit_outcome(reply: AnyResponse) -> str:
    """Return "ok", or the reason why the operation was not performed, or else the outcome for each object."""
    if not isinstance(reply, Response):
        return "ok"
    result = msgspec.json.decode(reply.body, type=_OperationResult)
    if any(each.outcome not in ("created", "updated", "deleted") for each in result.results):
        return ", ".join(each.outcome for each in result.results)
    return result.problem or (None if result.done else result.danger) or "ok"


class AdminListener(HttpServer):
    """The HTTP server that listens on a node's admin address and passes requests to an `AdminRouter`."""

    def __init__(
        self,
        router: AdminRouter,
        scheduler: Scheduler | None = None,
        memory: MemoryBudget | None = None,
        cluster_id: Callable[[], str] | None = None,
    ) -> None:
        options = dataclasses.replace(
            HTTP_OPTIONS,
            connections=router.connections,
            authorize_upload=router.authorize_upload,
            cluster_id=cluster_id,
        )
        super().__init__(router.handle, options, scheduler, memory)
