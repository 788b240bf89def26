"""Runs the Consul workload's client agents, and compares them with the catalog throughout the run.

The checker reads the agents' stores and the newest of the servers' stores directly, so it also works during outages.

- "agent durability": An agent has every registration that it has acknowledged, also after a crash.
- "agent write order": An instance in the catalog never returns from an acknowledged state to an earlier one.
- "false agent failure" and "agent name": An agent that can reach the leader stays healthy, and keeps its node.
- "agent session": A failed or removed agent has no sessions.
- After the faults, a dead agent fails. Once it has restarted, each node equals the state of an agent with its name.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.sessions import get_session
from quorate.services.consul.store.store import ConsulStore
from quorate.simulation.harness.agent_host import FILE_SERVICE, AgentHost
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.workload import Workload
from quorate.simulation.runtime.violation import Violation

SHARED_NAME: Final = "host-a"
"""The name that a second agent may claim."""
DEREGISTERED_NAME: Final = "host-b"
"""The node that clients may remove through /v1/catalog."""
NODE_NAMES: Final = (SHARED_NAME, DEREGISTERED_NAME)
UNREGISTERED: Final = 0
DEREGISTERED: Final = 100
"""The first and last state of an `Instance`."""
POLL_INTERVAL_S: Final = 0.25
GRACE_S: Final = 13.0
"""For how long after a disturbance an agent may fail. Only the time in which the servers commit writes counts, because
an outage can delay a failure that the leader has already proposed.
"""
MAX_BAD_LINKS: Final = 2
MAX_DELAY_FACTOR: Final = 100
"""With more unreachable servers or slower links than these, an agent may not find the leader in time."""


@dataclass(slots=True)
class Instance:
    """A service instance that one client changes through an agent. Its state is its port, which only increases."""

    host: AgentHost
    id: str
    sent: int = UNREGISTERED
    acknowledged: int = UNREGISTERED
    published: int = UNREGISTERED
    """The latest acknowledged state that the catalog's current node has had."""


class AgentChecker:
    """Starts two client agents, provides a namesake to the faults, and periodically checks all three."""

    def __init__(self, workload: Workload) -> None:
        assert workload.world is not None
        self._world = world = workload.world
        self._simulation = workload.simulation
        self._coverage = workload.coverage
        self.hosts = world.agents = [
            AgentHost(self._simulation, number, name, workload.servers, world.fault_state)
            for number, name in enumerate((*NODE_NAMES, SHARED_NAME))
        ]
        self.instances: list[Instance] = []
        self.sessions: dict[str, AgentHost] = {}
        """The sessions without a TTL that were created through each agent."""
        self._index = 0
        self._reset_count = 0
        self._start_counts: dict[str, int] = {}
        self._grace_s = {host.host: 0.0 for host in self.hosts}
        self._nodes: dict[str, tuple[rows.Node, bool]] = {}
        """The catalog's nodes at the last poll, and whether each was healthy."""
        for host in self.hosts[: len(NODE_NAMES)]:
            self._simulation.after(0.0, host.start)
        self._simulation.after(POLL_INTERVAL_S, self._poll)

    def unsettled_reason(self) -> str:
        """Return how the catalog differs from the agents, or "" if it does not."""
        if (store := self._newest_store()) is None:
            return "no server has the latest catalog"
        for name in NODE_NAMES:
            hosts = [host for host in self.hosts if host.node_name == name]
            expected = [_content_of(host.agent.store, name) for host in hosts if host.agent is not None]
            if any(host.on_failed for host in hosts):
                return f"{name} is healthy although its agent is dead"
            if (found := _content_of(store, name)) not in expected:
                return f"the catalog has {found}, but the agents named {name} have {expected}"
        for host in self.hosts:
            defined = [each.row.id for each in host.load_config().registrations]
            if host.agent and defined != [each.id for each in rows.scan_services(host.agent.store, FILE_SERVICE)]:
                return f"{host.name} has other instances than its files define"
        return ""

    def _poll(self) -> None:
        self._simulation.after(POLL_INTERVAL_S, self._poll)
        self._note_disturbances()
        for host in self.hosts:
            node, is_alive = self._nodes.get(host.node_name, (None, False))
            while host.on_failed and not (node and node.address == host.host and is_alive):
                host.on_failed.pop()()
        for instance in self.instances:
            self._check_durability(instance)
        if (store := self._newest_store()) is None or store.index == self._index:
            return
        self._index = store.index
        for name in NODE_NAMES:
            self._check_node(store, name)
        for instance in self.instances:
            self._check_order(store, instance)
        self._check_sessions(store)
        for address in self._grace_s:
            self._grace_s[address] -= POLL_INTERVAL_S

    def _groups(self) -> list[tuple[int, bool, ConsulStore]]:
        """Return each serving node, whether it considers itself the leader, and its store."""
        cluster = self._world.cluster
        return [
            (node, group.leadership.leader == node, group.store)
            for node in cluster.nodes
            for group_id in cluster.service_groups
            if (group := cluster.group(node, group_id)) is not None and isinstance(group.store, ConsulStore)
        ]

    def _newest_store(self) -> ConsulStore | None:
        stores = [store for _, _, store in self._groups() if not store.is_applying and store.index >= self._index]
        return max(stores, key=lambda store: store.index, default=None)

    def _note_disturbances(self) -> None:
        reset_count = self._simulation.network.connections_reset
        has_resets, self._reset_count = reset_count != self._reset_count, reset_count
        leaders = {node_host(node) for node, is_leader, _ in self._groups() if is_leader}
        for host in self.hosts:
            bad = {server for server in self._world.node_hosts() if self._is_bad_link(host.host, server)}
            was_down = not host.is_serving or host.start_count > self._start_counts.get(host.host, 1)
            self._start_counts[host.host] = host.start_count
            if was_down or has_resets or len(bad) > MAX_BAD_LINKS or bad & leaders:
                self._grace_s[host.host] = GRACE_S

    def _is_bad_link(self, host: str, server: str) -> bool:
        links = filter(None, map(self._simulation.network.links.get, ((host, server), (server, host))))
        return any(link.cuts or link.loss or link.delay_factor > MAX_DELAY_FACTOR for link in links)

    def _check_durability(self, instance: Instance) -> None:
        host, possible = instance.host, (instance.acknowledged, instance.sent)
        if host.agent is None:
            return
        service = rows.get_service(host.agent.store.table, host.node_name, instance.id)
        found = service.port if service else DEREGISTERED if instance.acknowledged else UNREGISTERED
        if found not in possible:
            self._fail(
                "agent durability", f"{host.name} has {instance.id} in state {found}, expected one of {possible}"
            )

    def _check_node(self, store: ConsulStore, name: str) -> None:
        node, is_alive = rows.get_node(store.table, name), rows.is_alive(store.table, name)
        old, was_alive = self._nodes.pop(name, (None, False))
        if node is not None and node.is_client:
            self._nodes[name] = node, is_alive
        if old is None:
            return
        must_be_alive = was_alive and self._grace_s[old.address] <= 0
        if node is None or node.create_index != old.create_index:
            if must_be_alive and name != DEREGISTERED_NAME:
                self._fail("agent name", f"the healthy agent at {old.address} has lost {name} to {node}")
            self._coverage["agent nodes removed"] += 1
            for instance in self.instances:
                if instance.host.node_name == name:
                    instance.published = UNREGISTERED
        elif is_alive != was_alive:
            if must_be_alive:
                self._fail("false agent failure", f"{name} is critical, although its agent could reach the leader")
            self._coverage["agents recovered" if is_alive else "agents failed"] += 1

    def _check_order(self, store: ConsulStore, instance: Instance) -> None:
        service = rows.get_service(store.table, instance.host.node_name, instance.id)
        found = service.port if service else DEREGISTERED if instance.published else UNREGISTERED
        if not instance.published <= found <= instance.sent:
            text = f"the catalog has {instance.id} in state {found}, expected {instance.published} to {instance.sent}"
            self._fail("agent write order", text)
        instance.published = min(found, instance.acknowledged)

    def _check_sessions(self, store: ConsulStore) -> None:
        for session_id, host in [*self.sessions.items()]:
            if not rows.is_alive(store.table, host.node_name):
                if get_session(store, session_id) is not None:
                    self._fail("agent session", f"the session {session_id} has outlived {host.name}")
                self._coverage["sessions ended with agents"] += 1
                del self.sessions[session_id]

    def _fail(self, check: str, text: str) -> None:
        self._simulation.stop(Violation(check, text))


def _content_of(store: ConsulStore, name: str) -> list[object]:
    """Return a node with its services and checks, without the fields that an agent does not publish."""
    if (node := rows.get_node(store.table, name)) is None:
        return []
    content: list[object] = [(node.id, node.address, node.meta)]
    for _, _, data in store.scan(rows.make_key(rows.SERVICE_PREFIX, name)):
        content.append(replace(rows.decode_service(data), is_managed=False, create_index=0, modify_index=0))
    for _, _, data in store.scan(rows.make_key(rows.CHECK_PREFIX, name)):
        check = rows.decode_check(data)
        content.append((check.id, check.name, check.service_id, check.status, check.output, check.notes, check.type))
    return content
