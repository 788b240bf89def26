"""Times the heartbeats of client agents on a server, and fails the agents that stop sending them.

Each agent has one of the leader's `timers`. When it fires, the agent's serfHealth check becomes critical, which hides
its services and ends its sessions. A new leader starts every timer again, so an outage of the servers fails no agent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.services.consul.agent.liveness import Agent
from quorate.services.consul.agent.protocol import AGENT_TIMEOUT_MS, identity_of
from quorate.services.consul.agent.timers import Timer, Timers
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import RemoveClientAgent, SetAgentHealth

REMOVE_AFTER_MS: Final = 72 * 3_600_000
"""A failed agent stays in the catalog for this long, like Consul's `reconnect_timeout`."""
AGENT_WORK: Final = 20


class ClientLiveness(Component):
    """Keeps one timer for each client agent in the catalog."""

    watched_prefixes = (rows.CLIENT_AGENTS,)

    def __init__(self, backend: Backend, timers: Timers) -> None:
        super().__init__(backend)
        self._timers = timers
        self._agents: dict[bytes, Agent] = {}
        self._stale_keys: dict[bytes, None] = {}
        """The agents whose timers may not match their rows."""
        self._is_refreshing = False
        self._is_open = False

    def __len__(self) -> int:
        return len(self._agents)

    def agents(self) -> list[Agent]:
        """Return the client agents in the catalog, ordered by name."""
        return [self._agents[key] for key in sorted(self._agents)]

    def is_alive(self, name: str, identity: str) -> bool:
        """Return whether the catalog has a healthy agent with this name and identity. The store must be readable."""
        if (key := rows.client_agent_key(name)) in self._stale_keys:
            self._refresh(key)
        agent = self._agents.get(key)
        return agent is not None and agent.is_alive and identity_of(agent.node) == identity

    def renew(self, name: str) -> asyncio.Future[bool]:
        """Restart the timer of an agent that is alive. See `Timers.renew_at_next_tick`."""
        return self._timers.renew_at_next_tick(rows.client_agent_key(name))

    async def open(self) -> None:
        """Start the timers only now. A restarted node may lead for a long time before it accepts heartbeats."""
        self._is_open = True
        self.on_restored()

    def on_restored(self) -> None:
        self.on_rows_changed([*self._agents, *rows.keys_under(self.backend.store.table, rows.CLIENT_AGENTS)])

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        self._stale_keys.update(dict.fromkeys(keys))
        self.tick(self.backend.group.now_ms())

    def tick(self, now_ms: int) -> None:
        if self._stale_keys and self._is_open and not self._is_refreshing:
            self._is_refreshing = True
            self.backend.config.scheduler.start(self._refresh_stale(), Priority.CONTROL, self)

    def stats(self) -> dict[str, int]:
        failed = sum([not agent.is_alive for agent in self._agents.values()])
        return {"client_agents": len(self._agents), "failed_client_agents": failed}

    def _refresh_stale(self) -> Steps[None]:
        try:
            while self._stale_keys and not self.backend.store.is_applying:
                self._refresh(self._stale_keys.popitem()[0])
                yield AGENT_WORK
        finally:
            self._is_refreshing = False

    def _refresh(self, key: bytes) -> None:
        self._stale_keys.pop(key, None)
        table = self.backend.store.table
        if (link := table.get(key)) is None:
            self._agents.pop(key, None)
            self._timers.set(key, None)
            return
        version, node = link[0], rows.decode_node(rows.data_of(table, link[1]))
        agent = self._agents[key] = Agent(node, 0, rows.is_alive(table, node.name))
        if agent.is_alive:
            self._timers.set(key, Timer(AGENT_TIMEOUT_MS, SetAgentHealth(node.name, is_alive=False)))
        else:
            self._timers.set(key, Timer(REMOVE_AFTER_MS, RemoveClientAgent(node.name, version)))
