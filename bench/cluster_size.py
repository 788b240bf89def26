"""Simulates clusters of several sizes with the same load per node, and reports the traffic of the busiest node.

    python bench/cluster_size.py [--nodes 10 30 100] [--rate 50] [--duration 1]

Each cluster has five core nodes, three zones, and one shard per node with three replicas. There are no faults. Every
node receives the same number of calls, which increment counters on all shards in turn, so nearly all are forwarded.

Bytes are the TCP payload that a node sends and receives, including its clients'. Messages are those that it sends to
and receives from its peers, without keep-alives. Each column is the maximum over all nodes. These are counts from the
production code in simulated time, so they say nothing about CPU time.

It exits with code 1 if the bytes or log entries exceed those of the first size by more than half.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from quorate.net.http1.client import HttpClient
from quorate.node.config.config import ReplicationConfig, StorageConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.dispatcher import MessageDispatcher
from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.protocol.request_id import make_request_id
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.service import make_service
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.machine import EPOCH_MS, Machine
from quorate.simulation.runtime.plan import LARGE_CLUSTER_CORE_NODES
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

MAX_GROWTH = 1.5
WARM_UP_S = 0.2
SETUP_TIMEOUT_S = 120.0


class Tally(Object):
    value: int = 0

    def increment(self) -> int:
        self.value += 1
        return self.value


class Traffic(NamedTuple):
    """The highest rates per second of any node."""

    bytes: float
    entries: float
    messages: float
    by_type: dict[str, int]
    """The messages of the node that has the most."""


def wait_until(simulation: Simulation, condition: Callable[[], bool], description: str) -> None:
    deadline_s = simulation.now_s + SETUP_TIMEOUT_S
    while not condition():
        assert simulation.now_s < deadline_s, f"timed out waiting until {description}"
        simulation.run_until(simulation.now_s + 0.25)
    print(f"  {simulation.now_s:5.1f} s: {description}", file=sys.stderr, flush=True)


def synchronize_clock(machine: Machine) -> None:
    machine.wall_offset_ms += EPOCH_MS + int(machine.true_s() * 1000) - machine.wall_ms()


def start_cluster(size: int) -> SimulatedCluster:
    """Return a cluster that is sharded and balanced, and whose cluster group is idle."""
    simulation, code, core = Simulation(), UserCode([Tally]), LARGE_CLUSTER_CORE_NODES
    service = make_service(lambda: simulated_worker(code, ProcessBehavior()), HttpListener)
    settings = ClusterSettings(
        core,
        [service],
        replication=ReplicationConfig(),
        storage=StorageConfig(segment_bytes=1 << 19),
        shards=size,
        data_nodes=size - core,
    )
    cluster = SimulatedCluster(simulation, settings)
    for node in cluster.initial_nodes:
        cluster.start(node)
        synchronize_clock(cluster.machine(node))

    def is_idle() -> bool:
        return all(
            group.is_asleep
            for node in cluster.nodes.values()
            for group in node.groups()
            if group.group_id == CLUSTER_GROUP
        )

    def have_joined() -> bool:
        first = cluster.nodes[0]
        is_known = len(first.members.sharding.labels) == size and not first.members.pending_groups()
        return is_known and len(first.shard_operations.health().live) == size

    def is_balanced() -> bool:
        groups = [[g for g in node.groups() if g.group_id != CLUSTER_GROUP] for node in cluster.nodes.values()]
        return is_idle() and all(sum(group.is_ready_leader() for group in held) == 1 for held in groups)

    simulation.run_until(1.0)
    wait_until(simulation, have_joined, f"{size} nodes have joined")
    simulation.run(cluster.machine(0), cluster.nodes[0].shard_operations.reshard(size))
    wait_until(simulation, is_balanced, "each node leads one shard")
    # A node looks up each leader only once, which would distort a short measurement.
    for node, running in cluster.nodes.items():
        router = running.routers()[0].router
        assert isinstance(router, ObjectsRouter)
        for shard in range(size):
            cluster.machine(node).loop.call_soon(router.locator.find_leader, shard)
    return cluster


def choose_keys(cluster: SimulatedCluster) -> list[str]:
    """Return one key for each shard."""
    shard_map = cluster.nodes[0].members.shard_map
    assert shard_map is not None
    keys = (f"{number:05}" for number in range(10_000))
    return [*{shard_map.owner(key_slot(key)): key for key in keys}.values()]


async def send_calls(machine: Machine, address: str, keys: Sequence[str], rate: float) -> None:
    """Call the objects in turn at a fixed rate. Any failure ends the benchmark."""
    random, (host, port) = Random(address), address.split(":")
    client = HttpClient(host, int(port))  # `AsyncObjects` would send each call to its leader.

    async def call(key: str) -> None:
        await asyncio.sleep(random.random() / rate)
        request_id = make_request_id(machine.wall_ms(), random.getrandbits(64))
        headers = {"content-type": "application/json", "quorate-request-id": request_id, "quorate-attempt": "1"}
        response = await client.request("POST", f"/tally/{key}/increment", headers, b"{}")
        assert response.status == 200, response.body

    async with asyncio.TaskGroup() as calls:
        for key in itertools.cycle(keys):
            calls.create_task(call(key))
            await asyncio.sleep(1 / rate)


def observe(cluster: SimulatedCluster, duration_s: float) -> Traffic:
    simulation, dispatch = cluster.simulation, MessageDispatcher.dispatch
    hosts = [node_host(node) for node in cluster.nodes]
    sizes, messages = Counter[str](), {host: Counter[str]() for host in hosts}

    def count_bytes(source: tuple[str, int], target: tuple[str, int], size: int) -> None:
        sizes[source[0]] += size
        sizes[target[0]] += size

    def count_message(
        dispatcher: MessageDispatcher, peer: int, incarnation: str, group: int, message: Any, is_data_node: bool
    ) -> None:
        receiver = simulation.running_machine()
        assert receiver is not None
        for host in (node_host(peer), receiver.host):
            messages[host][type(getattr(message, "message", message)).__name__] += 1
        dispatch(dispatcher, peer, incarnation, group, message, is_data_node)

    def count_entries() -> list[int]:
        return [sum(group.applied_index for group in node.groups()) for node in cluster.nodes.values()]

    before = count_entries()
    with (
        patch.object(MessageDispatcher, "dispatch", count_message),
        patch.object(simulation.network, "on_send", count_bytes),
    ):
        simulation.run_until(simulation.now_s + duration_s)
    busiest = max(messages.values(), key=Counter.total)
    return Traffic(
        max(sizes[host] for host in hosts) / duration_s,
        max(end - start for start, end in zip(before, count_entries(), strict=True)) / duration_s,
        busiest.total() / duration_s,
        {name: round(count / duration_s) for name, count in busiest.most_common()},
    )


def measure(size: int, rate: float, duration_s: float) -> Traffic:
    cluster = start_cluster(size)
    simulation, keys, clients = cluster.simulation, choose_keys(cluster), []
    for node, address in enumerate(cluster.client_addresses()):
        machine = simulation.boot(client_host(node))
        synchronize_clock(machine)
        clients.append(simulation.start(machine, send_calls(machine, address, keys[node:] + keys[:node], rate)))
    simulation.run_until(simulation.now_s + WARM_UP_S)
    loaded = observe(cluster, duration_s)
    for client in clients:
        assert not client.done(), client.result()
    for host in [*simulation.machines]:
        simulation.kill(host)
    return loaded


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 30, 100], help="cluster sizes, from 10 to 100")
    parser.add_argument("--rate", type=float, default=50.0, help="calls per node and simulated second")
    parser.add_argument("--duration", type=float, default=1.0, help="simulated seconds of each measurement")
    arguments = parser.parse_args()
    print(f"simulated; the busiest node per second, with {arguments.rate:g} calls per node")
    results = []
    for size in arguments.nodes:
        with isolated_run():
            traffic = measure(size, arguments.rate, arguments.duration)
            gc.collect()  # This finalizes the tasks of the dead machines.
        results.append(traffic)
        print(
            f"{size:3} nodes: {traffic.bytes:9,.0f} bytes {traffic.entries:5,.0f} log entries "
            f"{traffic.messages:6,.0f} messages {traffic.by_type}",
            flush=True,
        )
    byte_growth = max(each.bytes for each in results) / results[0].bytes
    entry_growth = max(each.entries for each in results) / results[0].entries
    print(f"growth: {byte_growth:.2f} times the bytes, {entry_growth:.2f} times the log entries")
    sys.exit(max(byte_growth, entry_growth) > MAX_GROWTH)


if __name__ == "__main__":
    main()
