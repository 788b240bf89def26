"""Decides whether a client agent serves a request itself, or forwards it to a server with the caller's token."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Sequence
from http import HTTPStatus
from typing import Any, Final

from msgspec.structs import replace

from quorate.net.http1 import messages
from quorate.net.http1.messages import AnyResponse, Response, text_response
from quorate.net.http1.rebinding import HostPolicy
from quorate.services.api import Cost
from quorate.services.consul.agent.protocol import AGENT_HEADER, PATH_PREFIX
from quorate.services.consul.api import snapshot
from quorate.services.consul.api.blocking import BlockingQueries
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.api.routes import INDEX_PAGE, Router, check_origin, check_path
from quorate.services.consul.backend import Backend
from quorate.services.consul.client_agent.anti_entropy import AntiEntropy
from quorate.services.consul.client_agent.local_state import LocalState
from quorate.services.consul.client_agent.servers import REQUEST_TIMEOUT_S, Call, ServerPool, token_header
from quorate.services.consul.client_agent.state_file import StateWriter
from quorate.services.consul.client_agent.tokens import AgentTokens
from quorate.services.consul.errors import ConsulError, ServerError
from quorate.services.consul.store.catalog import AddCheck
from quorate.services.consul.store.catalog_rows import MAINTENANCE
from quorate.services.consul.store.state import Command

SNAPSHOT_TIMEOUT_S: Final = 600.0
_FORWARDED_AGENT_PATHS: Final = ("/v1/agent/members", "/v1/agent/force-leave/")
_MAINTENANCE_PATHS: Final = ("/v1/agent/maintenance", "/v1/agent/service/maintenance/")
_FORWARDED_HEADERS: Final = ("accept", "authorization", "cache-control", "content-type", "user-agent")
_TOKEN: Final = re.compile(r"(?! )[ -~]{0,1024}(?<! )")
"""A header loses the spaces around its value, so they would give one token any number of cache entries."""


class _LocalRequest(Request):
    """A request to an agent's own endpoints. Its writes are applied at once, and remember the caller's token."""

    __slots__ = ()

    @property
    def token(self) -> str:
        return self.own_token or self.backend.component(AgentTokens).get("default")

    @property
    def own_token(self) -> str:
        """The token that the caller has sent. Without one, a registration follows changes of the default token."""
        return super().token

    async def submit(self, command: Command, cost: Cost | None = None) -> Any:
        backend = self.backend
        if isinstance(command, AddCheck) and command.check.type == MAINTENANCE:
            if backend.config.quota.is_reached():  # The number of these checks is bounded, but a reason can be long.
                command = AddCheck(replace(command.check, notes=""))
        elif command.adds_data:
            backend.check_quota()
        result = backend.component(LocalState).execute(command, self.own_token)
        backend.component(AntiEntropy).request_pass()  # A new token changes no row, but may allow a refused write.
        await backend.component(StateWriter).save()
        await backend.component(AntiEntropy).wait_until_current()
        return result


class AgentRouter:
    """Handles the requests that arrive at a client agent."""

    def __init__(self, backend: Backend, servers: ServerPool, local_routes: Sequence[Route]) -> None:
        self._backend = backend
        self._servers = servers
        self._tokens = backend.component(AgentTokens)
        self._anti_entropy = backend.component(AntiEntropy)
        self._queries = backend.component(BlockingQueries)
        self._local_router = Router(backend, local_routes, _LocalRequest)

    async def handle(self, hosts: HostPolicy, http: messages.Request) -> AnyResponse:
        if (rejection := check_path(http)) is not None:
            return rejection
        request = _LocalRequest(http, "", self._backend, self._queries, self._tokens)
        try:
            check_origin(hosts, http)
            if http.path == "/livez":  # Every endpoint under /v1 may need a server, at least to resolve the token.
                return text_response("ok\n")
            if AGENT_HEADER in http.headers or http.path.startswith(PATH_PREFIX):
                raise ConsulError(HTTPStatus.LOOP_DETECTED, "this is a client agent; --join must name servers")
            if http.path == "/":
                return INDEX_PAGE
            if not _TOKEN.fullmatch(request.token):
                raise ConsulError(400, "the token is too long, is not ASCII, or has spaces around it")
            if http.path.startswith("/v1/agent/") and not http.path.startswith(_FORWARDED_AGENT_PATHS):
                return await self._serve_locally(request)
            return await self._forward(request)
        except ConsulError as error:
            return request.error_response(error)

    async def _serve_locally(self, request: _LocalRequest) -> AnyResponse:
        request.check_body_size()
        await self._tokens.prepare(request.token)
        result = self._local_router.handle(request.http)
        response = await result if isinstance(result, Awaitable) else result
        if isinstance(response, Response):
            if response.status == HTTPStatus.OK and request.http.path.startswith(_MAINTENANCE_PATHS):
                await self._backend.component(StateWriter).save()  # The retry after a failed save submits nothing.
            return replace(response, headers=response.headers + self._tokens.response_headers(request.http))
        return response

    async def _forward(self, request: _LocalRequest) -> AnyResponse:
        http = request.http
        if http.path == "/v1/session/create":
            await self._require_registration()
        headers = {
            name: value
            for name, value in http.headers.items()
            if name in _FORWARDED_HEADERS or name.startswith("x-consul-")
        }
        call = Call(
            http.method,
            f"{http.path}?{http.query}" if http.query else http.path,
            headers if request.own_token else headers | token_header(request.token),
            http.body,
            is_idempotent=http.method in ("GET", "OPTIONS") or http.path.startswith("/v1/session/renew/"),
            timeout_s=SNAPSHOT_TIMEOUT_S if http.path == snapshot.PATH else REQUEST_TIMEOUT_S,
            needs_leader="stale" not in request.query or "index" in request.query,  # Without a leader, nothing changes.
        )
        return await self._servers.forward(call)

    async def _require_registration(self) -> None:
        """Let a new session find this agent's current checks. It must never be bound to a namesake's node."""
        await self._anti_entropy.wait_until_current()
        if not await self._anti_entropy.confirm_registration():
            raise ServerError(500, f"Missing node registration: {self._anti_entropy.problem or 'the agent is joining'}")
