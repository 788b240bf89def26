"""The two stages that answer a DNS query.

`DnsListener` owns the sockets and contacts the recursors. It runs on servers and on client agents. `DnsService` answers
from the catalog, so it runs only on servers. It does no I/O, and can therefore safely use a client agent's settings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from time import perf_counter
from typing import Final
from weakref import WeakValueDictionary

from dns.flags import RA, TC
from dns.rcode import Rcode
from dns.rdatatype import RdataType

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import STEP_ITEMS, Steps
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.consul.authorizer import Authorizer
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.dns.messages import (
    HEADER,
    RECORD_WORK,
    Query,
    Resolution,
    code_of,
    decode_query,
    encode_empty,
    encode_response,
)
from quorate.services.consul.dns.rate_limit import ResponseRateLimiter
from quorate.services.consul.dns.recursion import Forwarder, decode_answers, starts_with_alias
from quorate.services.consul.dns.server import DnsServer
from quorate.services.consul.dns.zone import Lookup, find_domain, is_reverse_lookup
from quorate.services.consul.dns_settings import DnsSettings
from quorate.services.consul.errors import ConsulError

MAX_AGENT_LOOKUPS: Final = 32
MAX_LOOKUPS_PER_AGENT: Final = 4


class DnsService(Component):
    """Answers queries from this server's copy of the catalog."""

    def __init__(self, backend: Backend, default_authorizer: Callable[[], Authorizer]) -> None:
        super().__init__(backend)
        self.settings: Final = backend.settings.dns_settings()
        self._default_authorizer = default_authorizer
        self._agent_slots = asyncio.Semaphore(MAX_AGENT_LOOKUPS)
        self._slots_by_host: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def ask(self, query: bytes, is_tcp: bool) -> Awaitable[bytes | None]:
        """Answer a query from this server's listener, which has the permissions of `default_authorizer()`.

        All queries of a transport share one flow, so a flood cannot delay heartbeats or the HTTP API.
        """
        return self.backend.config.scheduler.run(self._answer_own(query, is_tcp), Priority.FOREGROUND, (self, is_tcp))

    async def run_for_agent(self, host: str, answer: Steps[bytes | None]) -> bytes | None:
        """Run the steps of `answer` for a client agent, within the limits that bound their memory."""
        async with self._slots_by_host.setdefault(host, asyncio.Semaphore(MAX_LOOKUPS_PER_AGENT)), self._agent_slots:
            return await self.backend.config.scheduler.run(answer, Priority.FOREGROUND, (self, host))

    def _answer_own(self, query: bytes, is_tcp: bool) -> Steps[bytes | None]:
        while self.backend.store.is_applying:
            yield STEP_ITEMS
        return (yield from self.answer(query, is_tcp, self.settings, self._default_authorizer()))

    def answer(self, query: bytes, is_tcp: bool, settings: DnsSettings, authorizer: Authorizer) -> Steps[bytes | None]:
        """Return the response to a query, or None if the bytes must be ignored."""
        if (decoded := decode_query(query, is_tcp, settings.max_udp_bytes)) is None:
            return None
        if decoded.error:
            return encode_empty(decoded, decoded.error)
        resolution = yield from self._resolve(decoded, settings, authorizer)
        return (yield from encode_response(decoded, resolution, settings.enable_truncate))

    def _resolve(self, query: Query, settings: DnsSettings, authorizer: Authorizer) -> Steps[Resolution]:
        """Advance a lookup, but only while no command is partly applied."""
        backend = self.backend
        lookup = Lookup(backend.store, backend.group, backend.settings.datacenter, settings, authorizer)
        steps = lookup.resolve(query.name, query.type, query.max_answers + 1)
        while True:
            while backend.store.is_applying:
                yield STEP_ITEMS
            try:
                yield next(steps)
            except StopIteration as stop:
                resolution: Resolution = stop.value
                return resolution


class DnsListener(Component):
    """Serves DNS on `listen.dns`, from the catalog and the recursors.

    `ask_catalog` takes a query and whether it came over TCP. It returns the result of `DnsService.answer`, or raises
    `ConsulError` if no server responds. It may be cancelled. `settings` and `recursors` can be replaced at any time.
    """

    def __init__(
        self,
        backend: Backend,
        ask_catalog: Callable[[bytes, bool], Awaitable[bytes | None]],
        settings: DnsSettings,
        recursors: Sequence[tuple[str, int]],
    ) -> None:
        super().__init__(backend)
        self.settings = settings
        self.recursors = recursors
        self._ask_catalog = ask_catalog
        self._forwarder = Forwarder()
        self._rate_limiter = ResponseRateLimiter()
        self._limited_count = 0
        self._addresses = backend.config.extra_addresses.get("dns", ())
        self._operation = backend.config.request_metrics.operation("DNS")
        self.server = DnsServer(self.respond, InputScheduler(backend.config.scheduler, backend.config.memory))

    async def start(self) -> None:
        if self._addresses:
            await self.server.bind(*self._addresses[0], self._addresses[1:])

    async def open(self) -> None:
        if self._addresses:
            await self.server.open()

    async def stop(self) -> None:
        self.server.close()

    def stats(self) -> dict[str, int]:
        return {
            "dns_queries": self.server.query_count,
            "dns_queries_dropped": self.server.dropped_count,
            "dns_responses_limited": self._limited_count,
        }

    async def respond(self, wire: bytes, is_tcp: bool, host: str) -> bytes | None:
        """Return the response to a query, or None if the bytes must be ignored."""
        received_s, is_server_fault = perf_counter(), False
        if not self.backend.config.scheduler.has_time():
            await self.backend.config.scheduler.turn(Priority.FOREGROUND, self, RECORD_WORK)
        if (query := decode_query(wire, is_tcp, self.settings.max_udp_bytes)) is None:
            return None
        try:
            response = await self._resolve(query, wire, host)
        except ConsulError:
            # A recursor's failure is not a server fault, because any client can ask for a broken domain.
            response, is_server_fault = None, True
        response = response or encode_empty(query, Rcode.SERVFAIL)
        if not is_tcp and not self._rate_limiter.admit(host, len(response), self.backend.group.now_ms() / 1000):
            self._limited_count += 1
            response = encode_empty(query, Rcode.NOERROR, TC)
        self._operation.record(received_s)
        if code := code_of(response):
            self._operation.count_error(code.name, is_server_fault)
        return response[:3] + bytes([response[3] | RA]) + response[4:] if self.recursors else response

    async def _resolve(self, query: Query, wire: bytes, host: str) -> bytes | None:
        """Return the response, or None if the recursors or the catalog did not provide one."""
        if query.error:
            return encode_empty(query, query.error)
        is_own = find_domain(query.name, self.settings) is not None
        if is_own or is_reverse_lookup(query.name, query.type):
            response = await self._ask_catalog(wire, query.is_tcp)
            if response is None or len(response) < HEADER.size:
                return None
            if not self.recursors:
                return response
            if query.type in (RdataType.A, RdataType.AAAA) and starts_with_alias(query, response):
                return await self._follow_alias(query, response, host)
            if is_own or code_of(response) != Rcode.NXDOMAIN:
                return response
        elif not self.recursors:
            return encode_empty(query, Rcode.REFUSED)
        return await self._forwarder.forward(self.recursors, query, wire, host)

    async def _follow_alias(self, query: Query, response: bytes, host: str) -> bytes:
        """Add the addresses to a response that ends with a CNAME record for a host in another domain."""
        aliases = await self._run(decode_answers(response))
        if not aliases or aliases[-1].record.type != RdataType.CNAME:
            return response
        target = aliases[-1].record.targets[0]
        if find_domain(target, self.settings) is not None:
            return response
        found = await self._run(decode_answers(await self._forwarder.look_up(self.recursors, target, query.type, host)))
        # Without an error code, a client would conclude that the host has no address.
        code = Rcode.SERVFAIL if found is None else Rcode.NOERROR
        answers = aliases + [each for each in found or () if each.record.type in (RdataType.CNAME, query.type)]
        return await self._run(encode_response(query, Resolution(code, answers), self.settings.enable_truncate))

    def _run[T](self, steps: Steps[T]) -> Awaitable[T]:
        return self.backend.config.scheduler.run(steps, Priority.FOREGROUND, self)
