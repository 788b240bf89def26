"""Runs the Consul workload's clients, and checks that the healed cluster's agents, sessions and checks settle."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final

from quorate.checking.models import KV
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.operator import members_of
from quorate.simulation.harness.workload import ClientWorld, Scenario, SimulatedService, Workload
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.consul.agent_checker import NODE_NAMES, AgentChecker
from quorate.simulation.workloads.consul.agents import (
    change_agent_node,
    create_agent_session,
    register_with_agent,
    use_keys_through_agent,
)
from quorate.simulation.workloads.consul.aliases import find_stale_alias, use_alias
from quorate.simulation.workloads.consul.catalog_transactions import use_catalog_transaction
from quorate.simulation.workloads.consul.checker import ConsulHistory
from quorate.simulation.workloads.consul.client import WorkloadClient
from quorate.simulation.workloads.consul.heartbeats import send_heartbeats
from quorate.simulation.workloads.consul.locks import LOCK_PREFIX, fail_bound_check, use_lock, use_session
from quorate.simulation.workloads.consul.observed_store import make_observed_consul
from quorate.simulation.workloads.consul.values import (
    REGISTER_PREFIX,
    REGISTERS,
    check_and_set,
    read_keys,
    use_pair,
    use_register,
    use_transaction,
)
from quorate.simulation.workloads.consul.watches import watch_keys, watch_service
from quorate.simulation.workloads.key_probes import probe_consul

Activity = Callable[[WorkloadClient], Awaitable[None]]

BASE_WEIGHTS: Final[Mapping[Activity, float]] = MappingProxyType(
    {
        use_register: 8.0,
        check_and_set: 2.0,
        use_transaction: 1.5,
        use_pair: 1.5,
        use_keys_through_agent: 0.5,
        register_with_agent: 0.1,
        change_agent_node: 0.05,
        create_agent_session: 0.05,
        use_catalog_transaction: 1.0,
        use_session: 0.05,
        use_lock: 0.1,
        fail_bound_check: 0.2,
        watch_keys: 0.5,
        watch_service: 0.3,
        send_heartbeats: 0.05,
        use_alias: 0.3,
    }
)
"""The relative frequency of each activity, for all clients."""
ROLE_WEIGHTS: Final[Sequence[Mapping[Activity, float]]] = (
    MappingProxyType({use_lock: 10.0}),
    MappingProxyType({watch_keys: 20.0}),
    MappingProxyType({use_lock: 4.0, use_session: 3.0}),
    MappingProxyType({watch_service: 15.0, fail_bound_check: 3.0, send_heartbeats: 1.0}),
    MappingProxyType({check_and_set: 3.0, use_transaction: 3.0, fail_bound_check: 1.0, send_heartbeats: 0.7}),
    MappingProxyType(
        {use_keys_through_agent: 60.0, register_with_agent: 14.0, change_agent_node: 6.0, create_agent_session: 3.0}
    ),
)
"""Additional weights for each role."""
SWITCH_PROBABILITY: Final = 0.1
"""The probability that a client moves to a random server before an activity."""
SETTLE_TIMEOUT_S: Final = 25.0
"""The time within which a healthy cluster must settle. It is much longer than any TTL."""


class ConsulClients:
    """A set of simulated Consul clients that run random activities and record a history for the checkers."""

    def __init__(self, workload: Workload) -> None:
        self.history = ConsulHistory()
        self._workload = workload
        self._agents = AgentChecker(workload)

    def scenario(self) -> Scenario:
        return Scenario(
            self.run_client,
            self.inspect,
            KV,
            find_violations=self.history.violations,
            unsettled_reason=self._agents.unsettled_reason,
            probe=partial(probe_consul, agent_address=self._agents.hosts[1].address),
        )

    async def run_client(self, world: ClientWorld) -> None:
        """Run one client until the workload stops."""
        client = WorkloadClient(self._workload, self.history, self._agents, world)
        weights = client.activity_weights(BASE_WEIGHTS, ROLE_WEIGHTS)
        while client.should_continue():
            if client.random.random() < SWITCH_PROBABILITY:
                client.switch_server()
            await client.choose(weights)(client)
            await client.throttle()
        await client.close()

    async def inspect(self, world: ClientWorld) -> None:
        """Wait for the cluster to settle after all clients have ended, and read the registers a last time."""
        client = WorkloadClient(self._workload, self.history, self._agents, world)
        deadline_s = world.now_s() + SETTLE_TIMEOUT_S
        while (problem := await self._find_unsettled(client)) is not None:
            check, text = problem
            if check and world.now_s() > deadline_s:
                world.fail(check, f"{SETTLE_TIMEOUT_S:.0f} s after the clients stopped, {text}")
            await asyncio.sleep(0.5)
        while not (await read_keys(client, f"kv/{REGISTER_PREFIX}?recurse", REGISTERS)).is_answer:
            pass
        await client.close()

    async def _find_unsettled(self, client: WorkloadClient) -> tuple[str, str] | None:
        """Return the name of a check that does not pass yet and the reason, or two empty strings if a read failed."""
        paths = ("catalog/nodes", "health/state/any", "session/list", f"kv/{LOCK_PREFIX}?recurse")
        replies = [await client.read(path) for path in paths]
        if not all(reply.is_answer for reply in replies):
            return "", ""
        nodes, checks, sessions, locks = (reply.json() or () for reply in replies)
        checks = [check for check in checks if check["Node"] not in NODE_NAMES]
        if problem := self._find_unhealthy_agents(client, nodes, checks):
            return "agent health", problem
        if problem := find_stale_alias(client, checks):
            return "alias checks", problem
        expiring = [each for each in checks if each["ServiceID"] and each["Type"] != "alias"]
        if unexpired := [each["CheckID"] for each in expiring if each["Status"] != "critical"]:
            return "check expiry", f"the TTL checks {unexpired} are not critical"
        if unexpired := [session["ID"] for session in sessions if session["TTL"]]:
            return "session expiry", f"the sessions {unexpired} still exist"
        if held := [entry["Key"] for entry in locks if entry.get("Session")]:
            return "session expiry", f"the locks {held} are held by sessions that have ended"
        return None

    def _find_unhealthy_agents(self, client: WorkloadClient, nodes: Sequence[Any], checks: Sequence[Any]) -> str:
        """Describe how the agents differ from one healthy agent per member, or from one shared agent, if they do."""
        addresses = {node["Node"]: node["Address"] for node in nodes}
        agent_checks = [check for check in checks if check["CheckID"] == "serfHealth"]
        agents = sorted((addresses.get(check["Node"], ""), check["Status"]) for check in agent_checks)
        assert self._workload.world is not None
        members = sorted(members_of(self._workload.world.operator.latest_members()))
        healthy = sorted((node_host(node), "passing") for node in members)
        if client.has_shared_agent:
            if any(check["ModifyIndex"] != check["CreateIndex"] for check in agent_checks):
                client.world.fail("shared agent", f"the shared agent has been critical: {agent_checks}")
            is_settled = len(agents) == 1 and agents[0] in healthy
            client.coverage["shared agents verified"] += is_settled
        else:
            is_settled = agents == healthy
        return "" if is_settled else f"the members are {members}, but the agents are {agents}"


CONSUL: Final = SimulatedService(
    "consul",
    make_observed_consul,
    describe_http,
    lambda workload: ConsulClients(workload).scenario(),
    clients_can_restart=False,
    required_coverage=(
        "get",
        "put",
        "delete",
        "cas",
        "cas conflicts",
        "txns succeeded",
        "txns failed",
        "unknown outcomes",
        "requests through agents",
        "agent registrations",
        "agent nodes changed",
        "delayed agent writes rejected",
        "agents crashed",
        "agents stopped",
        "agents paused",
        "agents partitioned",
        "agents reloaded",
        "agent connections reset",
        "agent disks broken",
        "agent clocks skewed",
        "namesakes started",
        "agents failed",
        "agents recovered",
        "agent nodes removed",
        "sessions ended with agents",
        "default reads",
        "consistent reads",
        "stale reads",
        "catalog txns succeeded",
        "catalog txns failed",
        "sessions renewed",
        "sessions expired",
        "sessions destroyed",
        "sessions ended by checks",
        "locks acquired",
        "locks released",
        "held locks refused",
        "free locks refused",
        "fenced writes accepted",
        "fenced writes rejected",
        "heartbeats verified",
        "aliases verified",
        "queries woken by key writes",
        "queries woken by key deletions",
        "queries woken by prefix writes",
        "queries woken by prefix deletions",
        "queries woken by health changes",
        "queries woken by catalog changes",
        "shared agents verified",
    ),
    create_variant=partial(make_observed_consul, shared_agent=True),
)
