"""Workload activity that checks that a TTL check stays passing for its TTL after a confirmed heartbeat."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.simulation.workloads.consul.checker import CLOCK_MARGIN
from quorate.simulation.workloads.consul.client import WorkloadClient

TTL_S: Final = 1


async def send_heartbeats(client: WorkloadClient) -> None:
    """Register an instance and send heartbeats through random nodes, some of which race with the check's expiry."""
    name, random = f"beating-{client.number}", client.random
    instance = client.new_text()
    body = {"ID": instance, "Name": name, "Check": {"TTL": f"{TTL_S}s"}}
    if (await client.request("PUT", "agent/service/register", body)).status != 200:
        return
    for _ in range(random.randrange(1, 5)):
        client.switch_server()
        heartbeat = await client.request("PUT", f"agent/check/pass/service:{instance}")
        if heartbeat.status != 200:
            break
        await asyncio.sleep(random.uniform(0.0, 0.8 * TTL_S))
        reply = await client.read(f"health/checks/{name}", client.linearizable_mode())
        statuses = [check["Status"] for check in reply.json() or () if check["ServiceID"] == instance]
        # An agent's instances are lost if its node is removed from the cluster, but the shared agent's are not.
        if reply.is_answer and not statuses and client.has_shared_agent:
            client.world.fail("shared agent", f"{instance} is missing although it was never deregistered")
        if statuses and reply.received_s < heartbeat.sent_s + TTL_S * CLOCK_MARGIN:
            client.coverage["heartbeats verified"] += 1
            if statuses != ["passing"]:
                text = f"{instance} is {statuses[0]} after a heartbeat that was sent at {heartbeat.sent_s:.3f} s"
                client.world.fail("check lifetime", text)
        if random.random() < 0.5:
            await asyncio.sleep(heartbeat.sent_s + TTL_S + random.uniform(-0.02, 0.1) - client.world.now_s())
    await client.request("PUT", f"agent/service/deregister/{instance}")
