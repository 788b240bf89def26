"""The Consul service on one node: its HTTP listener, and the components that receive the group's events."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.common.browse import DataBrowser
from quorate.services.common.table import Row
from quorate.services.config import ServiceContext
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.agent.check_runner import CheckRunner
from quorate.services.consul.agent.client_liveness import ClientLiveness
from quorate.services.consul.agent.liveness import Liveness
from quorate.services.consul.agent.timers import Timers
from quorate.services.consul.api import snapshot
from quorate.services.consul.api.blocking import BlockingQueries
from quorate.services.consul.api.discovery.response_cache import ResponseCache
from quorate.services.consul.api.kv import TombstoneCollector
from quorate.services.consul.api.operator import LeaderTransfer
from quorate.services.consul.api.routes import Router
from quorate.services.consul.backend import Backend, PendingWrite
from quorate.services.consul.browse import ConsulBrowser
from quorate.services.consul.config import ConsulConfig
from quorate.services.consul.dns.service import DnsListener, DnsService
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.session_timers import SessionTimers
from quorate.services.consul.store.restore import ResumeProbes
from quorate.services.consul.store.store import ConsulStore

KEEP_ALIVE_S: Final = 120.0
"""This is longer than the 90 s for which Go's clients keep an idle connection."""
DRAIN_TIMEOUT_S: Final = 1.0
"""How long in-flight requests may take to finish when the node stops."""


class ComponentHost:
    """Passes a group's events to the components of a backend, on a server or in a client agent."""

    def __init__(self, backend: Backend) -> None:
        self.backend: Final = backend
        self._components, self._queries, store = backend.components, backend.component(BlockingQueries), backend.store
        self._watched_prefixes = tuple(prefix for each in self._components for prefix in each.watched_prefixes)
        self._changed_keys: dict[bytes, None] = {}
        """The watched rows that have changed since the last `on_rows_changed`."""
        self._min_index = store.min_index
        """The store's `min_index` at the last `on_restored`. A command that restores a snapshot raises the store's."""
        store.on_change = self._on_row_change

    async def start(self) -> None:
        self._min_index = self.backend.store.min_index
        for component in self._components:
            await component.start()

    async def open(self) -> None:
        for component in self._components:
            await self.backend.readable()
            await component.open()

    async def stop(self) -> None:
        self.backend.stop()
        for component in reversed(self._components):
            await component.stop()

    def _on_row_change(self, key: bytes, old_row: Row | None) -> None:
        self._queries.on_row_change(key, old_row)
        if key.startswith(self._watched_prefixes):
            self._changed_keys[key] = None

    def on_applied(self, results: Sequence[Any], waiters: Sequence[PendingWrite] | None) -> None:
        if self._min_index != self.backend.store.min_index and not self.backend.store.is_applying:
            self.on_restored()
        if self._changed_keys and not self.backend.store.is_applying:
            changed_keys, self._changed_keys = self._changed_keys, {}
            for component in self._components:
                if keys := [key for key in changed_keys if key.startswith(component.watched_prefixes)]:
                    component.on_rows_changed(keys)
        for component in self._components:
            component.on_applied(results)
        if waiters is not None:
            self.backend.on_applied(results, waiters)
        self.backend.resume_reads()

    def on_rejected(self, waiters: Sequence[PendingWrite], reason: RejectReason) -> None:
        self.backend.on_rejected(waiters, reason)

    def on_outcome_unknown(self, waiters: Sequence[PendingWrite]) -> None:
        self.backend.on_outcome_unknown(waiters)

    def on_restored(self) -> None:
        self._changed_keys.clear()
        self._min_index = self.backend.store.min_index
        for component in self._components:
            component.on_restored()
        self.backend.resume_reads()

    def on_leadership_change(self, leadership: Leadership) -> None:
        for component in self._components:
            component.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        for component in self._components:
            if message and component.message_prefix == message[:1]:
                component.on_message(sender, message[1:])
                return
        raise ValueError(f"unknown kind of Consul message: {message[:1]!r}")

    def tick(self, now_ms: int) -> None:
        self.backend.tick(now_ms)
        if not self.backend.store.is_applying:
            for component in self._components:
                component.tick(now_ms)

    def is_idle(self) -> bool:
        return self.backend.is_idle() and all(component.is_idle() for component in self._components)


class ConsulFrontend(ComponentHost):
    """Serves the Consul API on one node. Implements `Frontend` and `OutboundResumer`."""

    def __init__(
        self, store: ConsulStore, group: Group, config: FrontendConfig, settings: ConsulConfig, context: ServiceContext
    ) -> None:
        backend = Backend(store, group, config, settings)
        access_control = AccessControl(backend, context.read_token)
        backend.components += [access_control, BlockingQueries(backend), ResponseCache(backend)]
        timers = Timers(backend)  # It must handle a restore before the components that set timers.
        checks = CheckRunner(backend, timers)
        config.quota.measure = lambda: store.size_bytes + checks.memory_bytes
        backend.components += [timers, Liveness(backend, timers), checks, TombstoneCollector(backend)]
        dns = DnsService(backend, access_control.dns_authorizer)
        backend.components += [dns, DnsListener(backend, dns.ask, dns.settings, settings.recursor_addresses())]
        backend.components += [SessionTimers(backend), LeaderTransfer(backend), snapshot.RestoreTimer(backend, timers)]
        backend.components.append(ClientLiveness(backend, timers))
        super().__init__(backend)
        self.router: Final = Router(backend)
        options = HttpOptions(
            config.limits.max_connections,
            config.limits.request_limit_bytes(),
            KEEP_ALIVE_S,
            response_timeout_s=None,
            allow_half_close=False,  # A parked query is freed as soon as its client disconnects.
            connections=config.connections,
            max_body_bytes_by_path={snapshot.PATH: snapshot.MAX_ARCHIVE_BYTES},
            authorize_upload=self.router.authorize_upload,
            response_headers=access_control.response_headers,
            find_operation=self.router.find_operation,
            cluster_id=lambda: config.cluster_id,
        )
        self.server: Final = HttpServer(self.router.handle, options, config.scheduler, config.memory)
        config.connections.has_authentication = lambda: bool(access_control.mode)

    async def start(self) -> None:
        config = self.backend.config
        await self.server.listener.bind(
            config.host, config.port, config.credentials, secondary=config.secondary_addresses, start_serving=False
        )
        await super().start()

    async def open(self) -> None:
        await super().open()
        await self.server.listener.start_serving()

    async def stop(self) -> None:
        await super().stop()
        await self.server.stop(DRAIN_TIMEOUT_S)

    @property
    def port(self) -> int:
        return self.server.listener.port

    async def enable_outbound(self) -> bool:
        try:
            await self.backend.submit(ResumeProbes())
        except ConsulError:
            return False
        return True

    def stats(self) -> dict[str, int]:
        stats = {"connections": len(self.server.connections), "requests": self.router.request_count}
        for component in self._components:
            stats |= component.stats()
        return stats

    def data_browser(self) -> DataBrowser | None:
        return ConsulBrowser(self.backend)
