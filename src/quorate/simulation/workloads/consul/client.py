"""A simulated Consul client, which sends each request once and records the index of every read."""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from quorate.common.addresses import split_host_port
from quorate.net.http1.client import HttpClient
from quorate.simulation.harness.workload import ClientWorld, Workload, is_variant_seed
from quorate.simulation.workloads.activities import ActivityClient
from quorate.simulation.workloads.consul.agent_checker import AgentChecker
from quorate.simulation.workloads.consul.checker import ConsulHistory, IndexedRead

REQUEST_TIMEOUT_S: Final = 3.0
RETRY_DELAY_S: Final = 0.05
DEFAULT, CONSISTENT, STALE = "", "consistent", "stale"
"""The query flags that select a consistency mode."""
NO_RESPONSE: Final = 0
NOT_SENT: Final = -1
"""Values of `Reply.status` for requests without an HTTP response."""
NO_LEADER: Final = b"No cluster leader"
NO_SERVERS: Final = b"No known Consul servers"
"""The errors for a request that was not executed and never will be."""
INTERNAL_ERROR: Final = b"internal error"
"""Marks a handler's unexpected exception, which has the same status as an outage."""


@dataclass(frozen=True, slots=True)
class Reply:
    """The outcome of one HTTP request, with the true times at which it started and ended."""

    status: int
    body: bytes
    index: int
    sent_s: float
    received_s: float

    @property
    def is_answer(self) -> bool:
        """Whether the server executed the request and reported its result."""
        return self.status in (200, 404, 409)

    @property
    def was_refused(self) -> bool:
        """Whether the request certainly had no effect."""
        return self.status == NOT_SENT or self.body == NO_LEADER or self.body.startswith(NO_SERVERS)

    def json(self) -> Any:
        """Return the decoded body, or None if there is no result."""
        return msgspec.json.decode(self.body) if self.status in (200, 409) and self.body else None


class WorkloadClient(ActivityClient):
    """One simulated Consul client. It uses one server until a request fails, and is passed to each activity."""

    call_cost = 2  # Simulating an HTTP request takes about twice as much CPU time as one of the other APIs.

    def __init__(self, workload: Workload, history: ConsulHistory, agents: AgentChecker, world: ClientWorld) -> None:
        super().__init__(workload, world)
        self.world = world
        self.history = history
        self.agents = agents
        self.coverage = world.coverage
        self.simulation = workload.simulation
        self.has_shared_agent = is_variant_seed(workload.plan.seed)
        """Whether all nodes act as one agent, which must never fail."""
        self.server = self.random.choice(world.servers)
        servers = [*world.servers, *(host.address for host in agents.hosts)]
        self._pools = {server: HttpClient(*split_host_port(server)) for server in servers}
        self._call_count = 0

    def call_count(self) -> int:
        return self._call_count

    def switch_server(self) -> None:
        self.server = self.random.choice(self.world.servers)

    async def request(
        self, method: str, path: str, body: object = b"", *, server: str = "", timeout_s: float = REQUEST_TIMEOUT_S
    ) -> Reply:
        """Send a request to `server` or to the current server. A `body` other than bytes is sent as JSON."""
        server = server or self.server
        data = body if isinstance(body, bytes) else msgspec.json.encode(body)
        self._call_count += 1
        sent_s = self.world.now_s()
        try:
            async with asyncio.timeout(timeout_s):
                response = await self._pools[server].request(method, f"/v1/{path}", {}, data)
            index = int(response.headers.get("x-consul-index", 0))
            reply = Reply(response.status, response.body, index, sent_s, self.world.now_s())
        except OSError as error:
            status = NOT_SENT if isinstance(error, ConnectionRefusedError) else NO_RESPONSE
            reply = Reply(status, b"", 0, sent_s, self.world.now_s())
        if reply.is_answer:
            self.world.progress()
        elif reply.status in (400, 403, 405, 501) or INTERNAL_ERROR in reply.body:
            self.world.fail("unexpected response", f"{method} {path}: {reply.status} {reply.body!r}")
        else:
            if server == self.server:
                self.switch_server()
            await asyncio.sleep(RETRY_DELAY_S)
        return reply

    async def read(
        self, path: str, mode: str = DEFAULT, *, server: str = "", after_index: int = 0, wait_s: float = 0.0
    ) -> Reply:
        """Read `path` and record its index. With `after_index`, this is a blocking query."""
        flags = [mode] if mode else []
        if after_index:
            flags.append(f"index={after_index}&wait={wait_s:.3f}s")
        target = f"{path}{'&' if '?' in path else '?'}{'&'.join(flags)}" if flags else path
        reply = await self.request("GET", target, server=server, timeout_s=wait_s + REQUEST_TIMEOUT_S)
        if reply.is_answer:
            self.coverage[f"{mode or 'default'} reads"] += 1
            self.history.reads[path].append(
                IndexedRead(self.name, reply.sent_s, reply.received_s, reply.index, reply.body, mode != STALE)
            )
        return reply

    def linearizable_mode(self) -> str:
        return self.random.choice((DEFAULT, CONSISTENT))

    async def close(self) -> None:
        for pool in self._pools.values():
            await pool.close()


def kv_operation(verb: str, key: str, value: str | None = None, **fields: object) -> dict[str, object]:
    """Return one operation of a transaction."""
    if value is not None:
        fields["Value"] = b64encode(value.encode()).decode()
    return {"KV": {"Verb": verb, "Key": key, **fields}}


def value_of(entry: dict[str, Any]) -> str:
    return b64decode(entry["Value"] or "").decode()
