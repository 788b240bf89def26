"""Assembles a client agent from its components, and provides the endpoints that concern the agent as a whole."""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.common.runtime.memory import MIN_MEMORY_BYTES, MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.http1.client import ClientResponse
from quorate.net.http1.messages import Response
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.tls.credentials import TlsCredentials
from quorate.services.api import FrontendConfig
from quorate.services.common.expiry import TICK_MS
from quorate.services.consul.agent import protocol
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.agent.liveness import Agent, agent_node
from quorate.services.consul.agent.timers import Timers
from quorate.services.consul.api import process
from quorate.services.consul.api.blocking import BlockingQueries
from quorate.services.consul.api.body import Body
from quorate.services.consul.api.discovery import agent as agent_api
from quorate.services.consul.api.discovery import members
from quorate.services.consul.api.request import EMPTY, Request, Route
from quorate.services.consul.backend import Backend
from quorate.services.consul.client_agent.anti_entropy import AntiEntropy
from quorate.services.consul.client_agent.config import AgentConfig, AgentConfigError
from quorate.services.consul.client_agent.local_group import LocalGroup
from quorate.services.consul.client_agent.local_state import LocalState
from quorate.services.consul.client_agent.routes import AgentRouter
from quorate.services.consul.client_agent.servers import Call, ServerPool, require_success, token_header
from quorate.services.consul.client_agent.settings import Secret, TokenSettings
from quorate.services.consul.client_agent.state_file import SavedState, StateWriter, load_node_id, load_state
from quorate.services.consul.client_agent.tokens import AgentTokens
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.dns.service import DnsListener
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.frontend import DRAIN_TIMEOUT_S, KEEP_ALIVE_S, ComponentHost
from quorate.services.consul.store.catalog import RegisterAgent
from quorate.services.consul.store.catalog_rows import Check
from quorate.services.consul.store.store import ConsulStore
from quorate.storage.disk.api import Disk

_log = logging.getLogger(__name__)

MAX_CONNECTIONS: Final = 4_096
"""The limit for each HTTP listener. A forwarded request needs a second file descriptor."""
MAX_BODY_BYTES: Final = 8 << 20
"""A body is buffered before a server authorizes it, so this must be small compared with a container's memory."""
MAX_STATE_BYTES: Final = 16 << 20
"""The limit for an agent's services and checks. Each pass and each save handles all of them in one step."""
DNS_TIMEOUT_S: Final = 4.0
"""This covers a failover, and is shorter than the five seconds that resolvers wait by default."""
_OLD_TOKEN_KINDS: Final = MappingProxyType(
    {
        "acl_token": "default",
        "acl_agent_token": "agent",
        "agent_master": "agent_recovery",
        "acl_agent_master_token": "agent_recovery",
    }
)


class _TokenBody(Body):
    token: Secret = ""


class _LocalCheckRunner(CheckRunner):
    """Also records the time of each heartbeat, which decides whether a TTL check keeps its status over a restart."""

    async def heartbeat(self, check: Check, status: str, output: str) -> None:
        await super().heartbeat(check, status, output)
        self.backend.component(LocalState).record_heartbeat(check)
        if status != check.status:
            self.backend.component(StateWriter).start_save()


class ClientAgent:
    """One client agent. It uses only the event loop and its arguments, so the simulator runs the same code.

    Args:
        config: The configuration to start with.
        load_config: Returns the configuration for a reload, or raises `AgentConfigError`.
        disk: The data directory.
        random: The source of the node ID and of jitter.
        wall_ms: Returns the Unix time in milliseconds.
        scheduler: Runs the work that is too long for one event loop callback.

    Raises:
        CorruptStateError: A file in the data directory is damaged.
        UnknownFormatError: Another release has written the data directory.
        OSError: The data directory cannot be used, or the host's address is unknown.
    """

    def __init__(
        self,
        config: AgentConfig,
        load_config: Callable[[], AgentConfig],
        disk: Disk,
        random: Random,
        wall_ms: Callable[[], int],
        scheduler: Scheduler,
    ) -> None:
        self.config = config
        self.on_reloaded: Callable[[AgentConfig], None] = lambda config: None
        self._load_config = load_config
        settings, saved, store = config.settings, load_state(disk), ConsulStore()
        self._address = config.find_address()
        self._id = settings.node_id or load_node_id(disk, str(uuid.UUID(bytes=random.randbytes(16), version=4)))
        self._should_leave: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._has_left = asyncio.Event()
        self._https_credentials = TlsCredentials(config.https_tls)
        self._servers = ServerPool(settings.node_name, random)

        group = LocalGroup(store, random, wall_ms)
        facilities = FrontendConfig(
            "",
            0,
            extra_addresses=settings.listeners(),
            outbound_policy=lambda: self.config.settings.outbound.policy(),
            scheduler=scheduler,
            memory=MemoryBudget(MIN_MEMORY_BYTES),
        )
        identity = ConsulConfig(datacenter=settings.datacenter, node_name=settings.node_name)
        self._backend = backend = Backend(store, group, facilities, identity)
        self._state = LocalState(backend, group)
        self._writer = StateWriter(backend, disk, self._collect_state)
        self._tokens = AgentTokens(backend, self._servers, settings.acl, saved)
        self._anti_entropy = AntiEntropy(backend, self._state, self._servers, self._tokens)
        self._dns = DnsListener(backend, self._ask_dns, settings.dns_settings(), settings.recursor_addresses())
        timers = Timers(backend)
        checks = _LocalCheckRunner(backend, timers, read_remote=self._read_for_alias, runs_scripts=True)
        facilities.quota.limit_bytes = MAX_STATE_BYTES
        facilities.quota.measure = lambda: store.size_bytes + checks.memory_bytes
        backend.components += [self._tokens, BlockingQueries(backend), self._state, self._writer, timers, checks]
        backend.components += [self._anti_entropy, self._dns]
        self._host = ComponentHost(backend)
        group.on_applied = self._host.on_applied
        self._host.on_leadership_change(group.leadership)
        self._apply(config)
        self._state.restore(saved)

    @property
    def store(self) -> ConsulStore:
        """The agent's own node, services and checks."""
        return self._backend.store

    async def run(self) -> None:
        """Serve until `stop` is called. Raises `OSError` if an address cannot be bound; the process must then exit."""
        router = AgentRouter(self._backend, self._servers, self._local_routes())
        facilities, listeners = self._backend.config, list[HttpServer]()
        options = HttpOptions(
            MAX_CONNECTIONS, MAX_BODY_BYTES, KEEP_ALIVE_S, response_timeout_s=None, allow_half_close=False
        )
        await self._host.start()
        for name, addresses in facilities.extra_addresses.items():
            if name != "dns":
                hosts = HostPolicy("allowed_hosts", self.config.settings.allowed_hosts, addresses=addresses)
                server = HttpServer(partial(router.handle, hosts), options, facilities.scheduler, facilities.memory)
                listeners.append(server)
                credentials = self._https_credentials if name == "https" else None
                await server.listener.bind(*addresses[0], credentials, secondary=addresses[1:])
            for host, port in addresses:
                _log.info("serving %s on %s:%d", name.upper(), host, port)
        await self._host.open()
        while not self._should_leave.done():
            self._host.tick(self._backend.group.now_ms())
            await asyncio.sleep(TICK_MS / 1000)
        if self._should_leave.result():
            await self._anti_entropy.leave()
        self._has_left.set()
        with suppress(ConsulError):  # The writer has logged it.
            await self._writer.save()
        for server in listeners:
            await server.stop(DRAIN_TIMEOUT_S)
        await self._host.stop()
        self._servers.close()

    def stop(self, *, should_leave: bool) -> None:
        """Make `run` return. Leaving removes the node from the catalog, and thereby ends its sessions."""
        if not self._should_leave.done():
            self._should_leave.set_result(should_leave)

    def reload(self) -> str:
        """Load the configuration again. Return "", or the error because of which the previous one stays active."""
        try:
            config = self._load_config()
            self.config.check_reloadable(config)
        except AgentConfigError as error:
            _log.error("cannot reload, so the previous configuration stays active: %s", error)
            return str(error)
        self._apply(config)
        self.on_reloaded(config)
        _log.info("reloaded the configuration")
        return ""

    def _apply(self, config: AgentConfig) -> None:
        self.config, settings = config, config.settings
        for warning in config.warnings:
            _log.warning("%s", warning)
        self._servers.configure(config.servers, config.server_tls)
        self._https_credentials.update(config.https_tls, self._https_credentials.is_trusted)
        self._tokens.configure(settings.acl)
        self._dns.settings, self._dns.recursors = settings.dns_settings(), settings.recursor_addresses()
        self._state.execute(RegisterAgent(agent_node(settings.node_name, self._address, self._id, settings.node_meta)))
        self._state.load_files(config.registrations)
        self._anti_entropy.request_pass()

    def _collect_state(self) -> SavedState:
        state, tokens = msgspec.structs.replace(self._state.to_saved_state(), acl_mode=self._tokens.mode), self._tokens
        if not self.config.settings.acl.enable_token_persistence:
            return state
        digests = tokens.file_token_digests()
        return msgspec.structs.replace(state, tokens=dict(tokens.overrides), file_token_digests=digests)

    async def _ask_dns(self, query: bytes, is_tcp: bool) -> bytes | None:
        body = msgspec.json.encode(protocol.DnsQuestion(query, is_tcp, self._dns.settings))
        call = Call(
            "POST",
            protocol.DNS_PATH,
            token_header(self._tokens.get("dns")),
            body,
            timeout_s=DNS_TIMEOUT_S,
            needs_leader=False,
        )
        return require_success(await self._servers.request(call)) or None

    async def _read_for_alias(self, check: Check, target: str) -> ClientResponse:
        token = self._tokens.for_registration(self._state.registration_of(check))
        return await self._servers.request(Call("GET", target, token_header(token)))

    # --- Endpoints -----------------------------------------------------------------------------

    def _local_routes(self) -> list[Route]:
        return [
            *agent_api.ROUTES,
            Route("GET", "/v1/agent/self", self._describe_self),
            Route("GET", "/v1/agent/version", members.describe_version),
            Route("GET", "/v1/agent/monitor", process.monitor),
            Route("GET", "/v1/agent/metrics", self._report_metrics),
            Route("PUT", "/v1/agent/reload", self._handle_reload),
            Route("PUT", "/v1/agent/leave", self._handle_leave),
            Route("PUT", "/v1/agent/token/", self._set_token),
        ]

    def _describe_self(self, request: Request) -> Response:
        request.authorizer.require("agent", self._backend.node_name, "read")
        node = msgspec.structs.replace(self._state.node, is_client=True)
        result = members.self_json(self._backend, Agent(node, 0, is_alive=True))
        result["Stats"]["consul"]["known_servers"] = str(len(self._servers))
        result["Stats"]["agent"] = {
            "services": str(len(self._state.services())),
            "checks": str(len(self._state.checks())),
            "registered": str(self._anti_entropy.is_registered).lower(),
            "sync_error": self._anti_entropy.problem,
        }
        return request.respond(result)

    def _report_metrics(self, request: Request) -> Response:
        request.authorizer.require("agent", self._backend.node_name, "read")
        gauges = {
            "quorate.agent.services": len(self._state.services()),
            "quorate.agent.checks": len(self._state.checks()),
            "quorate.agent.sync_failed": int(bool(self._anti_entropy.problem)),
        }
        return process.respond_with_gauges(request, gauges)

    async def _handle_reload(self, request: Request) -> Response:
        request.authorizer.require("agent", self._backend.node_name, "write")
        if error := self.reload():
            raise ConsulError(500, f"Failed to reload configs: {error}")
        await self._anti_entropy.wait_until_current()
        return EMPTY

    async def _handle_leave(self, request: Request) -> Response:
        request.authorizer.require("agent", self._backend.node_name, "write")
        self.stop(should_leave=True)
        await self._has_left.wait()
        return EMPTY

    async def _set_token(self, request: Request) -> Response:
        if not self._tokens.mode:
            raise ConsulError(401, "ACL support disabled")
        request.authorizer.require("agent", self._backend.node_name, "write")
        if request.tail in ("replication", "acl_replication_token"):
            raise ConsulError(501, "Quorate has no replication token, because it has no federation of datacenters")
        if (kind := _OLD_TOKEN_KINDS.get(request.tail, request.tail)) not in TokenSettings.__struct_fields__:
            raise ConsulError(404, f'Token "{request.tail}" is unknown')
        self._tokens.overrides[kind] = request.decode(_TokenBody).token
        self._anti_entropy.request_pass()
        await self._writer.save()
        return EMPTY
