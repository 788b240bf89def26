"""The frontend component that starts and stops the DNS listener, and resolves its queries from the catalog."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter

from dns.name import Name
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from quorate.common.runtime.steps import STEP_ITEMS, Steps
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.consul.authorizer import Authorizer
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.dns.messages import Resolution, respond
from quorate.services.consul.dns.server import DnsServer
from quorate.services.consul.dns.zone import Lookup


class DnsService(Component):
    """Serves DNS on `listen.dns`. A query carries no token, so it has the permissions of `default_authorizer()`."""

    def __init__(self, backend: Backend, default_authorizer: Callable[[], Authorizer]) -> None:
        super().__init__(backend)
        self._default_authorizer = default_authorizer
        self._address = backend.config.extra_addresses.get("dns")
        self._operation = backend.config.request_metrics.operation("DNS")
        self.server = DnsServer(self.respond, InputScheduler(backend.config.scheduler, backend.config.memory))

    async def start(self) -> None:
        if self._address is not None:
            await self.server.bind(*self._address)

    async def open(self) -> None:
        if self._address is not None:
            await self.server.open()

    async def stop(self) -> None:
        self.server.close()

    def stats(self) -> dict[str, int]:
        return {"dns_queries": self.server.query_count, "dns_queries_dropped": self.server.dropped_count}

    def respond(self, query: bytes, is_tcp: bool) -> Steps[bytes | None]:
        """Return the response to a query, or None if the bytes must be ignored."""
        received_s = perf_counter()
        response = yield from respond(self._resolve, self.backend.settings.dns_enable_truncate, query, is_tcp)
        if response is not None:
            self._operation.record(received_s)
            if code := response[3] & 0xF:
                # Even SERVFAIL only means that the name belongs to another domain or datacenter.
                self._operation.count_error(Rcode(code).name, False)
        return response

    def _resolve(self, name: Name, type_: RdataType, limit: int) -> Steps[Resolution]:
        """Advance a lookup, but only while no command is partly applied."""
        backend, steps = self.backend, None
        while True:
            while backend.store.is_applying:
                yield STEP_ITEMS
            if steps is None:
                lookup = Lookup(backend.store, backend.group, backend.settings.datacenter, self._default_authorizer())
                steps = lookup.resolve(name, type_, limit)
            try:
                yield next(steps)
            except StopIteration as stop:
                resolution: Resolution = stop.value
                return resolution
