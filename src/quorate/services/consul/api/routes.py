"""Finds the handler of a request among the route tables of all endpoint families."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final
from urllib.parse import quote, unquote

from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE, Principal
from quorate.net.http1 import messages
from quorate.net.http1.messages import AnyResponse, DeferredResponse, HandlerResult, Response, text_response
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.server.request_metrics import OTHER_OPERATION, OperationMetrics
from quorate.services.consul.acl.access_control import TokenResolver
from quorate.services.consul.agent import protocol
from quorate.services.consul.api import acl, events, kv, operator, process, sessions, snapshot, txn
from quorate.services.consul.api.blocking import BlockingQueries
from quorate.services.consul.api.body import MAX_ITEMS, count_bytes
from quorate.services.consul.api.discovery import agent, catalog, client_agents, health, members
from quorate.services.consul.api.request import SMALL_INPUT_BYTES, TEXT, Request, Route
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import PERMISSION_DENIED, ConsulError
from quorate.services.consul.filters import SCHEMAS

ROUTES: Final[tuple[Route, ...]] = (
    *acl.ROUTES,
    *kv.ROUTES,
    *snapshot.ROUTES,
    *operator.ROUTES,
    *process.ROUTES,
    *events.ROUTES,
    *catalog.ROUTES,
    *health.ROUTES,
    *members.ROUTES,
    *agent.ROUTES,
    *client_agents.ROUTES,
    *txn.ROUTES,
    *sessions.ROUTES,
)
INDEX_PAGE: Final = text_response("Consul Agent")
"""The response for `/`. As in Consul, a load balancer or a check can probe that path without a token or a quorum."""
_PUBLIC_PATHS: Final = ("/v1/status/", "/v1/catalog/datacenters")
"""These ignore the token, even an invalid one."""
_LOCAL_PATHS: Final = ("/v1/agent/self", "/v1/agent/members")
"""These answer also without a quorum."""
_ROUTINE_PATHS: Final = (protocol.HEARTBEAT_PATH, protocol.DNS_PATH)
"""These need no read index and are not audited. The leader confirms a heartbeat, and DNS works without a quorum."""
_PARAMETER_BYTES: Final = 150
"""The memory of a parsed query parameter, without its text."""
_MAX_PREFIX_SEGMENTS: Final = 6
_OUT_OF_SCOPE: Final = re.compile(
    r"/v1/(acl|agent|catalog|config|connect|coordinate|discovery-chain|exported-services|health|internal|namespaces?"
    r"|operator|partitions?|peerings?|query)(/|$)"
)
"""Consul has further endpoints here. They get 501, because clients take a 404 for an empty result, even for a write."""
_UNSUPPORTED_SCOPES: Final = (
    ("ns", "namespaces"),
    ("partition", "partitions"),
    ("peer", "peering"),
    ("sameness-group", "sameness groups"),
)
"""The query parameters that select other data than this cluster's, each with the name of its feature."""


def check_path(http: messages.Request) -> Response | None:
    """Refuse a path with control characters, and redirect one with empty or dot segments, as Consul does."""
    path = http.path
    if "%" in path:
        try:
            path = unquote(path, errors="strict")
        except UnicodeDecodeError:
            return text_response("the path is not valid UTF-8", HTTPStatus.BAD_REQUEST)
        if not path.isprintable():
            return text_response("the path has characters that are not printable", HTTPStatus.BAD_REQUEST)
    if "//" in path or "/." in path or path == "/v1/kv":
        clean = posixpath.normpath("/" + path.lstrip("/"))
        if clean != "/" and (path.endswith("/") or clean == "/v1/kv"):
            clean += "/"
        if clean != path:
            location = quote(clean) + (f"?{http.query}" if http.query else "")
            return Response(HTTPStatus.MOVED_PERMANENTLY, TEXT, b"", (("Location", location),))
    return None


def check_origin(hosts: HostPolicy, http: messages.Request) -> None:
    """Raise `ConsulError` if a request comes from a monitoring client or a web page."""
    if http.principal.is_observer:
        raise ConsulError(403, OBSERVER_DENIED_MESSAGE)
    if problem := hosts.host_problem(http):
        raise ConsulError(421, problem)
    # Browsers send a GET or a POST to another site without a CORS preflight.
    is_cross_site = http.headers.get("sec-fetch-site") in ("cross-site", "same-site")
    if is_cross_site or (http.method == "POST" and "origin" in http.headers):
        raise ConsulError(403, "requests from web pages are not allowed")


def _has_large_json(http: messages.Request) -> bool:
    return len(http.body) > SMALL_INPUT_BYTES and http.method == "PUT" and not http.path.startswith("/v1/kv/")


def _parsing_work(http: messages.Request) -> int:
    """Estimate a handler's work of decoding the body in the units of `Steps`, or return 0 if it is small."""
    if not _has_large_json(http) or http.path == snapshot.PATH:
        return 0
    return 3 * min(count_bytes(http.body, b",{"), MAX_ITEMS) + len(http.body) // 256


class Router:
    """Passes each HTTP request to its handler, and turns errors into responses."""

    def __init__(
        self, backend: Backend, routes: Sequence[Route] = ROUTES, request_type: type[Request] = Request
    ) -> None:
        self._request_type = request_type
        self.request_count = 0
        self._backend = backend
        self._hosts = HostPolicy(
            "consul.allowed_hosts", backend.settings.allowed_hosts, backend.config.is_own_host, backend.config.addresses
        )
        self._queries = backend.component(BlockingQueries)
        self._access_control = backend.component(TokenResolver)
        self._handlers: dict[str, dict[str, Callable[[Request], HandlerResult]]] = {}
        for route in routes:
            self._handlers.setdefault(route.path, {})[route.method] = route.handler
        metrics = backend.config.request_metrics
        self._other_operation = metrics.operation(OTHER_OPERATION)
        self._operations = {
            (route.method, route.path, waits): metrics.operation(f"{route.method} {route.path}", is_long_running=waits)
            for route in routes
            for waits in (False, True)
        }

    def find_operation(self, http: messages.Request | None) -> OperationMetrics:
        """Return the metrics of a request's route. Blocking queries and snapshots count as long-running."""
        if http is None or (prefix := self._match(http.path)) is None:
            return self._other_operation
        waits = "index=" in http.query or "hash=" in http.query or prefix == snapshot.PATH
        return self._operations.get((http.method, prefix, waits), self._other_operation)

    def handle(self, http: messages.Request) -> HandlerResult:
        if self._backend.store.is_applying:
            return self._handle_later(http)
        self.request_count += 1
        if (rejection := check_path(http)) is not None:
            return rejection
        prefix = self._match(http.path)
        if prefix is None:
            if http.path == "/":
                return INDEX_PAGE
            status = HTTPStatus.NOT_IMPLEMENTED if _OUT_OF_SCOPE.match(http.path) else HTTPStatus.NOT_FOUND
            return text_response(f"Quorate does not support the endpoint {http.path}", status)
        handlers = self._handlers[prefix]
        handler = handlers.get(http.method)
        if handler is None:
            allow = (("Allow", ",".join(["OPTIONS", *handlers])),)
            if http.method == "OPTIONS":
                return Response(HTTPStatus.OK, TEXT, b"", allow)
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, TEXT, f"method {http.method} not allowed".encode(), allow)
        request = self._request_type(http, prefix, self._backend, self._queries, self._access_control)
        try:
            self._check(request, prefix)
            is_guarded = self._access_control.mode or self._is_audited(http) or prefix == snapshot.PATH
            if (is_guarded and prefix not in _ROUTINE_PATHS) or _has_large_json(http):
                return self._handle_guarded(request, handler)
            result = handler(request)
        except Exception as error:
            return request.error_response(error)
        if isinstance(result, DeferredResponse) or not isinstance(result, Awaitable):
            return result
        return self._await_handler(request, result)

    def authorize_upload(self, http: messages.Request) -> Response | None:
        """Refuse a large snapshot before it is buffered, unless this node knows a token that may restore it."""
        if self._backend.store.is_applying:
            return None
        request = Request(http, snapshot.PATH, self._backend, self._queries, self._access_control)
        try:
            request.authorizer.require("acl", "", "write")
        except ConsulError as error:
            return request.error_response(error)
        return None

    def _check(self, request: Request, route_path: str) -> None:
        http = request.http
        check_origin(self._hosts, http)
        if http.headers.get("x-consul-namespace") or http.headers.get("x-consul-partition"):
            raise ConsulError(400, "Invalid header: Quorate does not support namespaces and partitions")
        if request.query:
            self._check_scope(request.query)
        if request.query.get("filter") and route_path not in SCHEMAS:
            raise ConsulError(400, f"{route_path} does not support filter expressions")
        if len(http.query) > SMALL_INPUT_BYTES:
            http.set_held_bytes(_PARAMETER_BYTES * http.query.count("&"))

    def _is_audited(self, http: messages.Request) -> bool:
        audit = self._backend.config.audit
        return audit is not None and (audit.logs_reads if http.method == "GET" else audit.logs_writes)

    async def _handle_guarded(self, request: Request, handler: Callable[[Request], HandlerResult]) -> AnyResponse:
        """Run a handler with the caller's current permissions, and record the outcome in the audit log."""
        http, backend = request.http, self._backend
        principal, operation = request.principal, request.operation
        try:
            if self._access_control.mode and not http.path.startswith(_PUBLIC_PATHS):
                if self._needs_read_index(request):
                    await backend.sync()  # Otherwise a node that lags would accept a revoked token.
                    request.has_synced = True
                await backend.readable()
                request.resolve_token()
                principal = request.principal
                backend.config.connections.identify(http.peer, principal.verified_name)
                if _has_large_json(http) and http.path != txn.PATH and request.authorizer.is_read_only:
                    raise ConsulError(403, PERMISSION_DENIED)
            index = backend.store.index
            await backend.pace(http.client_host, _parsing_work(http))
            if backend.store.index != index and not http.path.startswith(_PUBLIC_PATHS):
                request.resolve_token()  # It may have been revoked during the wait.
            result = handler(request)
            response = await result if isinstance(result, Awaitable) else result
        except Exception as error:
            response = request.error_response(error)
        except BaseException:  # The client has disconnected, and its write may still be applied.
            self._audit(request, principal, operation, "unknown")
            raise
        status = response.status if isinstance(response, Response) else HTTPStatus.OK
        if not request.is_denied:
            self._audit(request, principal, operation, "ok" if status == HTTPStatus.OK else f"status {status.value}")
        return response

    def _needs_read_index(self, request: Request) -> bool:
        if request.http.method != "GET":
            return True
        is_leaderless = self._backend.group.leadership.leader is None
        return not (request.is_stale or (is_leaderless and request.http.path in _LOCAL_PATHS))

    def _audit(self, request: Request, principal: Principal, operation: str, outcome: str) -> None:
        http, audit = request.http, self._backend.config.audit
        # Snapshots and ACL changes are always recorded, except failures without a token, which could flood the log.
        is_sensitive = http.path == snapshot.PATH or (http.method != "GET" and http.path.startswith("/v1/acl/"))
        is_notable = outcome == "ok" or principal is not http.principal
        if audit is None or not (self._is_audited(http) or (is_sensitive and is_notable)):
            return
        if not is_sensitive and self._access_control.is_powerless(request.token):
            # Consul answers many such requests with an empty result instead of an error.
            audit.record_denial("consul", principal, http.peer, operation, "no permissions", request.audit_details)
        else:
            audit.record("consul", principal, http.peer, operation, request.audit_details, outcome)

    def _check_scope(self, query: Mapping[str, str]) -> None:
        """Refuse a request for any data but that of this cluster."""
        if query.get("dc", "") not in ("", self._backend.settings.datacenter):
            raise ConsulError(500, "No path to datacenter")
        for name, feature in _UNSUPPORTED_SCOPES:
            if query.get(name):
                message = f'Invalid query parameter: "{name}" - Quorate does not support {feature}'
                raise ConsulError(400, message)

    def _match(self, path: str) -> str | None:
        """Return the longest route path that matches."""
        if path in self._handlers:
            return path
        if path.startswith("/v1/kv/"):
            return "/v1/kv/"
        segments = path.split("/", _MAX_PREFIX_SEGMENTS)
        prefixes = ("/".join(segments[:count]) + "/" for count in range(len(segments) - 1, 0, -1))
        return next((prefix for prefix in prefixes if prefix in self._handlers), None)

    async def _handle_later(self, http: messages.Request) -> AnyResponse:
        await self._backend.pace(http.client_host)
        result = self.handle(http)
        return await result if isinstance(result, Awaitable) else result

    async def _await_handler(self, request: Request, pending: Awaitable[AnyResponse]) -> AnyResponse:
        try:
            await self._backend.pace(request.http.client_host)
            return await pending
        except Exception as error:
            return request.error_response(error)
