"""Keeps every Quorate node in the catalog as an agent, and its serfHealth check up to date.

Consul learns of failures by gossip. Here each node renews a timer that the leader runs (see `timers`):

- A node registers itself whenever its rows are missing, outdated or critical. That is also how it recovers.
- If the timer fires, the leader marks the agent critical, which ends the sessions that are bound to it.
- The leader removes a critical agent whose node is no longer a member. A renamed node removes its former agent.
- An agent from before a restore stays, because the restored cluster has one member until the others are added again.

With `consul.shared_agent`, all nodes renew the timer of one agent. The leader is one of them, so that agent never
becomes critical. It has the leader's address.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import uuid
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from quorate.common.addresses import split_host_port
from quorate.common.runtime.log_throttle import LogLimiter
from quorate.consensus.api.replica import NodeId
from quorate.services.consul.agent.own_address import OwnAddress
from quorate.services.consul.agent.timers import Timer, Timers
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import RegisterAgent, RemoveAgent, SetAgentHealth

LOG: Final = logging.getLogger("quorate.consul")

CONSUL_VERSION: Final = "1.20.6"
"""The version of Consul whose behavior this service follows. Clients choose their requests by it."""
RENEW_INTERVAL_MS: Final = 500
MIN_TIMEOUT_ELECTIONS: Final = 5
"""A node's timer lasts at least this many election timeouts, so that the node has time to find a new leader."""
OPEN_TIMEOUT_S: Final = 3.0
SHARED_OWNER: Final = (1 << 64) - 1
"""Takes the place of a member's ID in the shared agent's ID."""
_HEALTH_KEY: Final = rows.health_index_key(rows.CONSUL_SERVICE)


class Agent(NamedTuple):
    """A server or client agent in the catalog, with the status of its serfHealth check."""

    node: rows.Node
    port: int
    """The peer port of a server, or 0 for a client agent."""
    is_alive: bool


class Liveness(Component):
    """Registers this node's agent, proves that it is alive and, on the leader, detects failed and removed agents."""

    watched_prefixes = (rows.NODE_PREFIX, _HEALTH_KEY)

    def __init__(self, backend: Backend, timers: Timers) -> None:
        super().__init__(backend)
        self._timers = timers
        self._owner = SHARED_OWNER if backend.settings.shared_agent else backend.group.node_id
        self._timeout_ms = max(
            backend.settings.node_timeout_ms, MIN_TIMEOUT_ELECTIONS * backend.config.election_timeout_ms
        )
        self._agents: dict[str, tuple[rows.Node, bool]] = {}
        """Each agent and whether it is alive, by lowercase name."""
        self._is_open = False
        self._own_address = OwnAddress(backend)
        self._next_renewal_ms = 0
        self._repair: asyncio.Task[None] | None = None
        self._log_limiter = LogLimiter(interval_ms=60_000, max_lines=1)

    async def start(self) -> None:
        self.backend.when_readable(self.on_restored)

    async def open(self) -> None:
        """Register before clients are served, because a session needs its node. `tick` retries after a failure."""
        self._is_open = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                if self._address() is None and (cluster := self.backend.config.cluster) is not None:
                    await cluster.sync_members()  # A new cluster may not have committed its membership yet.
                if (address := self._address()) is not None:
                    await self._own_address.wait(address[0])
                self._start_repair()
                if self._repair is not None:
                    await asyncio.wait([self._repair])

    async def stop(self) -> None:
        self._is_open = False
        self._own_address.close()
        if self._repair is not None:
            self._repair.cancel()

    def agents(self) -> list[Agent]:
        """Return the servers' agents, ordered by name. The store must be readable."""
        return self._read_agents(self._agents)

    def _read_agents(self, names: Iterable[str]) -> list[Agent]:
        table, agents = self.backend.store.table, []
        for name in sorted(names):
            node = rows.get_node(table, name)
            if node is None or not node.is_agent or node.is_client:
                continue
            if service := rows.get_service(table, name, rows.CONSUL_SERVICE):
                agents.append(Agent(node, service.port, rows.is_alive(table, name)))
        return agents

    def on_restored(self) -> None:
        prefix = rows.make_key(rows.SERVICES_BY_NAME, rows.CONSUL_SERVICE)
        self._refresh(_first_name(key, prefix) for key in rows.keys_under(self.backend.store.table, prefix))

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        # Clients can add any number of instances to the `consul` service, so only the changed nodes are examined.
        if _HEALTH_KEY in keys:
            self._refresh(_first_name(key, rows.NODE_PREFIX) for key in keys if key != _HEALTH_KEY)

    def _refresh(self, candidates: Iterable[str]) -> None:
        """Update the known agents and their timers, and add those of the named nodes that are agents."""
        agents = {
            rows.fold_case(node.name): (node, is_alive)
            for node, _, is_alive in self._read_agents({*self._agents, *candidates})
        }
        for name in self._agents:
            if name not in agents:
                self._timers.set(rows.node_key(name), None)
        for name, (node, is_alive) in agents.items():
            timer = Timer(self._timeout_ms, SetAgentHealth(node.name, is_alive=False))
            self._timers.set(rows.node_key(name), timer if is_alive else None)
        self._agents = agents

    def tick(self, now_ms: int) -> None:
        if now_ms >= self._next_renewal_ms:
            self._next_renewal_ms = now_ms + RENEW_INTERVAL_MS
            if not self._is_name_taken():
                self._timers.touch(rows.node_key(self.backend.node_name))
            elif self._log_limiter.allow(None, now_ms) is not None:
                LOG.error("another node has the name %r; give each its own consul.node_name", self.backend.node_name)
            self._start_repair()

    def is_idle(self) -> bool:
        """Keep the group awake: a sleeping leader has no quorum contact, and so could not mark an agent as failed.

        In an unused cluster of three nodes, sleep would save about 0.4 % of a core on each.
        """
        return False

    def _is_name_taken(self) -> bool:
        node, is_alive = self._agents.get(rows.fold_case(self.backend.node_name), (None, False))
        return node is not None and is_alive and _owner_of(node) != self._owner

    def _start_repair(self) -> None:
        is_running = self._repair is not None and not self._repair.done()
        if self._is_open and not is_running and (self._registration() or self._obsolete_agents()):
            self._repair = asyncio.get_running_loop().create_task(self._repair_catalog())

    async def _repair_catalog(self) -> None:
        backend, cluster = self.backend, self.backend.config.cluster
        with contextlib.suppress(ConsulError):
            if (registration := self._registration()) is not None:
                await backend.submit(registration)
            # A removal destroys registrations, so it must not rest on an outdated membership or catalog.
            if self._obsolete_agents() and (cluster is None or await cluster.sync_members()):
                await backend.sync()
                for name in self._obsolete_agents()[:1]:
                    LOG.info("removing the agent %r, whose node was removed or renamed, from the catalog", name)
                    await backend.submit(RemoveAgent(name))

    def _registration(self) -> RegisterAgent | None:
        """Return the command that brings this node's agent up to date, or None if none is needed."""
        backend, address = self.backend, self._address()
        if address is None or self._is_name_taken() or (host := self._own_address.get(address[0])) is None:
            return None
        name, port = backend.node_name, address[1]
        id_ = agent_id(backend.config.cluster_id, self._owner)
        node, is_alive = self._agents.get(rows.fold_case(name), (None, False))
        can_update = self._owner != SHARED_OWNER or self._is_leader()
        if node is not None and is_alive and (not can_update or (node.id, node.address) == (id_, host)):
            return None
        return RegisterAgent(
            agent_node(name, host, id_),
            rows.Service(name, rows.CONSUL_SERVICE, rows.CONSUL_SERVICE, port=port),
        )

    def _address(self) -> tuple[str, int] | None:
        """Return this node's peer address, or None while it is not a member."""
        config = self.backend.config
        if config.cluster is None:
            return config.host, config.port
        for member in config.cluster.members():
            if member.node == self.backend.group.node_id:
                with contextlib.suppress(ValueError):
                    return split_host_port(member.address)
        return None

    def _obsolete_agents(self) -> list[str]:
        """Return the critical agents that this node should remove."""
        group, cluster = self.backend.group, self.backend.config.cluster
        obsolete = []
        for name, (node, is_alive) in self._agents.items():
            if is_alive or name == rows.fold_case(self.backend.node_name):
                continue
            owner = _owner_of(node)
            if owner is not None and node.id != agent_id(self.backend.config.cluster_id, owner):
                continue  # A restore has changed the cluster's ID.
            if owner in (group.node_id, self._owner) or (
                self._is_leader() and cluster is not None and all(m.node != owner for m in cluster.members())
            ):
                obsolete.append(node.name)
        return obsolete

    def _is_leader(self) -> bool:
        return self.backend.group.leadership.leader == self.backend.group.node_id


def agent_node(name: str, host: str, id_: str, meta: dict[str, str] | None = None) -> rows.Node:
    """Return an agent's node, with the tagged addresses and the metadata that Consul adds."""
    family = "ipv6" if ":" in host else "ipv4"
    addresses = dict.fromkeys(("lan", f"lan_{family}", "wan", f"wan_{family}"), host)
    meta = {"consul-network-segment": "", "consul-version": CONSUL_VERSION, **(meta or {})}
    return rows.Node(name, host, id_, addresses, meta, is_agent=True)


def agent_id(cluster_id: str, member: NodeId) -> str:
    """Return the catalog's node ID for a member. Its second half is the member's ID."""
    return str(uuid.UUID(bytes=hashlib.sha256(cluster_id.encode()).digest()[:8] + member.to_bytes(8)))


def _first_name(key: bytes, prefix: bytes) -> str:
    return key[len(prefix) :].partition(b"\0")[0].decode()


def _owner_of(agent: rows.Node) -> NodeId | None:
    try:
        return int.from_bytes(uuid.UUID(agent.id).bytes[8:])
    except ValueError:
        return None
