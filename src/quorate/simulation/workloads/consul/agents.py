"""Workload activities that use client agents, or change their nodes in the catalog. See `agent_checker`."""

from __future__ import annotations

from typing import Final

from quorate.simulation.harness.agent_host import FILE_SERVICE, AgentHost
from quorate.simulation.workloads.consul.agent_checker import DEREGISTERED, DEREGISTERED_NAME, Instance
from quorate.simulation.workloads.consul.client import WorkloadClient
from quorate.simulation.workloads.consul.values import check_and_set, use_register, use_transaction

SERVICE: Final = "from-api"
KEEP_PROBABILITY: Final = 0.25
"""The fraction of instances that stay registered. Each one makes all later passes of its agent more expensive."""


def _choose_host(client: WorkloadClient) -> AgentHost | None:
    hosts = [host for host in client.agents.hosts if host.is_serving]
    return client.random.choice(hosts) if hosts else None


async def use_keys_through_agent(client: WorkloadClient) -> None:
    """Use the same registers as the clients of the servers."""
    if (host := _choose_host(client)) is not None:
        client.server = host.address
        await client.random.choice((use_register, use_register, check_and_set, use_transaction))(client)
        client.coverage["requests through agents"] += client.server == host.address
        client.switch_server()


async def create_agent_session(client: WorkloadClient) -> None:
    """Create a session that only the failure of its agent ends."""
    if (host := _choose_host(client)) is not None:
        reply = await client.request("PUT", "session/create", server=host.address)
        if reply.status == 200:
            client.agents.sessions[reply.json()["ID"]] = host


async def register_with_agent(client: WorkloadClient) -> None:
    """Register an instance, change it, and usually remove it. A request with an unknown outcome is its last one."""
    if (host := _choose_host(client)) is None:
        return
    instance, random = Instance(host, client.new_text()), client.random
    client.agents.instances.append(instance)
    if not await _change(client, instance, 1):
        return
    roll = random.random()
    if roll < 0.4:
        verb = random.choice(("pass", "warn", "fail"))
        await client.request("PUT", f"agent/check/{verb}/service:{instance.id}?note={verb}", server=host.address)
    elif roll < 0.6:
        await client.request("PUT", f"agent/service/maintenance/{instance.id}?enable=true", server=host.address)
    else:
        await _overtake_write(client, instance)
    if instance.sent == instance.acknowledged and random.random() >= KEEP_PROBABILITY:
        await _change(client, instance, DEREGISTERED)


async def _change(client: WorkloadClient, instance: Instance, state: int) -> bool:
    """Bring an instance into `state`, and return whether the agent has acknowledged that."""
    instance.sent, server, random = state, instance.host.address, client.random
    if state == DEREGISTERED:
        reply = await client.request("PUT", f"agent/service/deregister/{instance.id}", server=server)
    else:
        body = {"ID": instance.id, "Name": SERVICE, "Port": state, "Check": {"TTL": random.choice(("2s", "1h"))}}
        options: list[tuple[str, object]] = [("Tags", ["a"]), ("Meta", {}), ("Meta", {"a": ""}), ("Address", "::1")]
        body |= dict(random.sample(options, 2))
        reply = await client.request("PUT", "agent/service/register", body, server=server)
    if reply.status == 200:
        instance.acknowledged = state
        client.coverage["agent registrations"] += 1
    await client.throttle()
    return reply.status == 200


async def _overtake_write(client: WorkloadClient, instance: Instance) -> None:
    """Change an instance, and then send the agent's write of its former state, as a server that has hung would.

    Faults alone rarely delay a write for long enough, because a server drops the requests of a closed connection.
    """
    name = instance.host.node_name
    summary = (await client.request("GET", f"internal/agent/node/{name}")).json()
    if await _change(client, instance, 2) and summary and instance.published == 2:
        body = {"Service": {"ID": instance.id, "Service": SERVICE, "Port": 1}}
        reply = await client.request("PUT", f"internal/agent/update/{name}?version={summary['version']}", body)
        client.coverage["delayed agent writes rejected"] += reply.status == 412


async def change_agent_node(client: WorkloadClient) -> None:
    """Make a change through /v1/catalog, which the node's agent must undo."""
    host, random = client.random.choice(client.agents.hosts), client.random
    service_id = random.choice(("foreign", host.load_config().registrations[0].row.id))
    check_id = random.choice(["foreign", *(f"service:{each.id}" for each in client.agents.instances[-2:])])
    changes: list[tuple[str, dict[str, object]]] = [
        ("register", {"Address": "192.0.2.1", "Service": {"ID": service_id, "Service": FILE_SERVICE, "Port": 999}}),
        ("register", {"Address": "192.0.2.1", "Check": {"CheckID": check_id, "Name": "foreign", "Status": "passing"}}),
        ("deregister", {"ServiceID": service_id}),
        ("deregister", {"CheckID": check_id}),
        ("deregister", {"Node": DEREGISTERED_NAME}),
    ]
    [(verb, body)] = random.choices(changes, (3, 3, 3, 3, 1))
    reply = await client.request("PUT", f"catalog/{verb}", {"Node": host.node_name} | body)
    client.coverage["agent nodes changed"] += reply.status == 200
