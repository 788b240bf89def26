"""Finds the handler of a request among the route tables of all endpoint families."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from quorate.net.http1 import messages
from quorate.net.http1.messages import AnyResponse, DeferredResponse, HandlerResult, Response, text_response
from quorate.security.principal import OBSERVER_DENIED_MESSAGE
from quorate.services.consul.api import kv, sessions
from quorate.services.consul.api.blocking import BlockingQueries
from quorate.services.consul.api.discovery import agent, catalog, health, members
from quorate.services.consul.api.request import TEXT, Request, Route
from quorate.services.consul.authorizer import Authorizer
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import ConsulError

ROUTES: Final[tuple[Route, ...]] = (
    *kv.ROUTES,
    *catalog.ROUTES,
    *health.ROUTES,
    *members.ROUTES,
    *agent.ROUTES,
    *sessions.ROUTES,
)
_MAX_PREFIX_SEGMENTS: Final = 6


class Router:
    """Passes each HTTP request to its handler, and turns errors into responses."""

    def __init__(self, backend: Backend, resolve_token: Callable[[Request], Authorizer]) -> None:
        self._backend = backend
        self._queries = backend.component(BlockingQueries)
        self._resolve_token = resolve_token
        self._handlers: dict[str, dict[str, Callable[[Request], HandlerResult]]] = {}
        for route in ROUTES:
            self._handlers.setdefault(route.path, {})[route.method] = route.handler

    def handle(self, http: messages.Request) -> HandlerResult:
        if self._backend.store.is_applying:
            return self._handle_later(http)
        prefix = self._match(http.path)
        if prefix is None:
            return text_response(f"Quorate does not support the endpoint {http.path}", HTTPStatus.NOT_FOUND)
        handlers = self._handlers[prefix]
        handler = handlers.get(http.method)
        if handler is None:
            allow = (("Allow", ",".join(["OPTIONS", *handlers])),)
            if http.method == "OPTIONS":
                return Response(HTTPStatus.OK, TEXT, b"", allow)
            return Response(HTTPStatus.METHOD_NOT_ALLOWED, TEXT, f"method {http.method} not allowed".encode(), allow)
        try:
            tail = unquote(http.path[len(prefix) :], errors="strict")
        except UnicodeDecodeError:
            return text_response("the path is not valid UTF-8", HTTPStatus.BAD_REQUEST)
        request = Request(http, tail, self._backend, self._queries, self._resolve_token)
        try:
            if http.principal.is_observer:
                raise ConsulError(403, OBSERVER_DENIED_MESSAGE)
            if request.query.get("dc", "") not in ("", self._backend.settings.datacenter):
                raise ConsulError(500, "No path to datacenter")
            result = handler(request)
        except Exception as error:
            return request.error_response(error)
        if isinstance(result, DeferredResponse) or not isinstance(result, Awaitable):
            return result
        return self._await_handler(request, result)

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
        await self._backend.readable()
        result = self.handle(http)
        return await result if isinstance(result, Awaitable) else result

    async def _await_handler(self, request: Request, pending: Awaitable[AnyResponse]) -> AnyResponse:
        try:
            await self._backend.readable()
            return await pending
        except Exception as error:
            return request.error_response(error)
