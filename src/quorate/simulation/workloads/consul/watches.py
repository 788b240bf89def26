"""Workload activities that park a blocking query, change its result once, and check that the query returns.

Each client watches keys and a service of its own, so that no later change can hide a missed one. A node may learn of a
change late, so the time of the write proves nothing. Instead, the client polls the node on which the query is parked.
Once that node shows a newer result, the query is due, and a node that keeps answering polls has no reason to hold it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from quorate.common.addresses import split_host_port
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.workloads.consul.client import CONSISTENT, DEFAULT, STALE, Reply, WorkloadClient
from quorate.simulation.workloads.consul.values import delete_keys, put_key, read_keys

WAIT_S: Final = 30.0
"""Longer than a client observes a query, so that the timeout cannot hide a missed change."""
OBSERVATION_S: Final = 10.0
POLL_INTERVAL_S: Final = 0.2
MAX_POLL_LATENCY_S: Final = 0.3
"""A slower poll indicates a fault that may also delay the blocking query."""
MAX_OVERDUE_S: Final = 3.5
"""Longer than a client tries to connect, so that an overdue query has certainly reached the node."""
KEYS_PER_CLIENT: Final = 3
CHECK_TTL_S: Final = 3


async def watch_keys(client: WorkloadClient) -> None:
    """Block on a key, a prefix or its list of keys, and write or delete keys there."""
    random = client.random
    prefix = f"watched/{client.number}/"
    keys = [f"{prefix}{number}" for number in range(KEYS_PER_CLIENT)]
    existing = [entry["Key"] for entry in (await read_keys(client, f"kv/{prefix}?recurse", keys)).json() or ()]
    key = random.choice(keys)
    kind, path = random.choice(
        (("key", f"kv/{key}"), ("prefix", f"kv/{prefix}?recurse"), ("prefix", f"kv/{prefix}?keys"))
    )
    if key not in existing or random.random() < 0.3:
        await _watch(client, path, f"{kind} writes", lambda: put_key(client, key))
    elif random.random() < 0.7:
        await _watch(client, path, f"{kind} deletions", lambda: delete_keys(client, f"kv/{key}", [key]))
    else:
        await _watch(client, path, f"{kind} deletions", lambda: delete_keys(client, f"kv/{prefix}?recurse", keys))


async def watch_service(client: WorkloadClient) -> None:
    """Block on a health or catalog result, and register an instance, update its TTL check or deregister it."""
    random = client.random
    name = f"service-{client.number}"
    instance = f"{name}-{random.randrange(2)}"
    instances = (await client.read(f"health/service/{name}", client.linearizable_mode())).json() or ()
    body: object = b""
    if all(each["Service"]["ID"] != instance for each in instances):
        action = "service/register"
        check = {"TTL": f"{CHECK_TTL_S}s", "Status": "passing"}
        body = {"ID": instance, "Name": name, "Tags": [client.new_text()], "Check": check}
    elif random.random() < 0.4:
        action = f"service/deregister/{instance}"
    else:
        action = f"check/{random.choice(('pass', 'pass', 'warn', 'fail'))}/service:{instance}"
    paths = [
        f"health/service/{name}",
        f"health/service/{name}?passing",
        f"health/service/{name}?filter=Service.Port%3D%3D0",  # A filtered result is built in steps.
        f"health/checks/{name}",
        "health/state/warning",
    ]
    if action.startswith("service/"):
        paths += [f"catalog/service/{name}", "catalog/services"]
    path = random.choice(paths)
    kind = f"{path.partition('/')[0]} changes"
    await _watch(client, path, kind, lambda: client.request("PUT", f"agent/{action}", body))


async def _watch(client: WorkloadClient, path: str, kind: str, change: Callable[[], Awaitable[object]]) -> None:
    server, mode = client.server, client.random.choice((DEFAULT, CONSISTENT, STALE))
    if mode == STALE:
        # Clients move away from a node that is cut off, but such a node may later receive the change in a snapshot.
        server = client.random.choice(client.world.servers)
    before = await client.read(path, mode, server=server)
    if not before.is_answer:
        return
    is_reachable = _reachability(client, server)
    query = asyncio.ensure_future(client.read(path, mode, server=server, after_index=before.index, wait_s=WAIT_S))
    # Without a delay, the change races with the query's first evaluation.
    await asyncio.sleep(client.random.choice((0.0, 0.002, 0.05, 0.5)))
    if server == client.server:
        client.switch_server()
    await change()
    deadline_s = client.world.now_s() + OBSERVATION_S
    due_since_s: float | None = None
    while is_reachable() and (client.world.now_s() < deadline_s or due_since_s is not None):
        await asyncio.wait([query], timeout=POLL_INTERVAL_S)
        if query.done():
            _check_response(client, path, kind, before, query.result())
            return
        poll = await client.read(path, mode, server=server)
        if poll.is_answer and (poll.body == before.body or poll.index <= before.index):
            if mode != STALE or (await client.read(path)).body == before.body:
                break  # The result has not changed.
            due_since_s = None
        elif not poll.is_answer or poll.received_s - poll.sent_s > MAX_POLL_LATENCY_S:
            due_since_s = None
        elif due_since_s is None:
            due_since_s = poll.received_s
        elif poll.sent_s - due_since_s > MAX_OVERDUE_S and is_reachable():
            text = f"{path} with index={before.index} still blocks on {server}, which has had a newer result since"
            client.world.fail("missed change", f"{text} {due_since_s:.3f} s")
    query.cancel()


def _reachability(client: WorkloadClient, server: str) -> Callable[[], bool]:
    """Return a function that tells whether a request sent to `server` now can still expect a prompt response.

    Packet loss or a reboot can stall one connection while others work, and a client cannot see either.
    """
    simulation, hosts = client.simulation, (client_host(client.number), split_host_port(server)[0])
    machine = simulation.machines.get(hosts[1])

    def is_lossless() -> bool:
        links = (simulation.network.links.get(pair) for pair in (hosts, (hosts[1], hosts[0])))
        return not any(link is not None and link.loss for link in links)

    was_lossless = is_lossless()
    return lambda: was_lossless and is_lossless() and machine is not None and machine.alive


def _check_response(client: WorkloadClient, path: str, kind: str, before: Reply, after: Reply) -> None:
    if after.is_answer and after.index > before.index:
        client.coverage[f"queries woken by {kind}"] += 1
    elif after.is_answer and after.received_s - after.sent_s < WAIT_S / 2:
        client.world.fail("early response", f"{path} with index={before.index} returned early with index {after.index}")
