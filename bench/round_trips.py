"""Counts the round trips between zones that a follower's read and a lock handover take, in Quorate and in etcd.

Three nodes reach each other through a proxy that delays their traffic, and clients reach their node without a delay.
Each operation is timed with and without the delay. The difference of the medians, divided by the round-trip time, is
the number of round trips.

All reads are linearizable, so ZooKeeper's follows a `sync`. A handover lasts from the holder's call to release the lock
until the waiter's call to acquire it returns. etcd runs the cases that it implements itself: the read and the Lock RPC.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import tempfile
import time
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from itertools import product
from pathlib import Path
from random import Random
from typing import NamedTuple, TypeAlias

import quorate
from bank import classes
from harness import consul_cluster
from harness.cluster import BenchmarkError, QuorateNodes, exit_on_error, zookeeper_mode
from harness.etcd_cluster import RANGE, EtcdCluster, UnaryClient, etcd_mode, translate_rpc_errors
from harness.peer_proxy import PeerProxy
from objects import objects_mode
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.wire.etcd import etcd_pb2 as pb

PROTOCOLS = ("raft", "paxos", "zab")
ROUND_TRIP_S = 0.05
ENQUEUE_S = 0.1
"""The time that a waiter gets to join the queue, while the links have no delay."""
GRANT, LOCK, UNLOCK = "/etcdserverpb.Lease/LeaseGrant", "/v3lockpb.Lock/Lock", "/v3lockpb.Lock/Unlock"

Operation: TypeAlias = Callable[[], Awaitable[object]]


class Case(NamedTuple):
    """An operation whose clients use a node with the given role, and the round trips that Quorate should take."""

    name: str
    role: str
    target: int
    prepare: Callable[[str], AbstractAsyncContextManager[Operation]]
    """Connects to an endpoint, and provides the operation for one measurement."""


# --- Reads -------------------------------------------------------------------------------------


@asynccontextmanager
async def etcd_read(endpoint: str) -> AsyncIterator[Operation]:
    async def read() -> None:
        await asyncio.to_thread(client.call, RANGE, pb.RangeRequest(key=b"key"), pb.RangeResponse)

    with UnaryClient(endpoint) as client:
        await read()
        yield read


@asynccontextmanager
async def zookeeper_read(endpoint: str) -> AsyncIterator[Operation]:
    async def read() -> None:
        await client.sync()
        await client.get("/")

    async with ZooKeeperClient([endpoint], Random()) as client:
        await read()
        yield read


@asynccontextmanager
async def consul_read(endpoint: str) -> AsyncIterator[Operation]:
    consul_cluster.call(endpoint, "kv/key", "value")
    yield partial(asyncio.to_thread, consul_cluster.call, endpoint, "kv/key?consistent")


@asynccontextmanager
async def object_read(endpoint: str) -> AsyncIterator[Operation]:
    def send(path: str, body: bytes | None = None) -> None:
        request = urllib.request.Request(f"http://{endpoint}{path}", body, {"content-type": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as response:
            response.read()

    send("/account/a/add", b'{"amount":1}')
    yield partial(asyncio.to_thread, send, "/account/a")


# --- Handovers ---------------------------------------------------------------------------------


async def prepare_handover(release: Operation, acquire: Operation) -> Operation:
    """Start the waiter's `acquire`, and return an operation that calls the holder's `release` and awaits both."""
    waiter = asyncio.ensure_future(acquire())
    await asyncio.sleep(ENQUEUE_S)
    if waiter.done():
        raise BenchmarkError(f"the waiter did not wait for the holder: {waiter.result()}")
    # Both clients use the same node, which answers the release before it can grant the lock.
    return lambda: asyncio.gather(release(), waiter)


@asynccontextmanager
async def rpc_handover(endpoint: str) -> AsyncIterator[Operation]:
    keys: dict[UnaryClient, bytes] = {}

    def lock(client: UnaryClient) -> None:
        lease = client.call(GRANT, pb.LeaseGrantRequest(TTL=600), pb.LeaseGrantResponse).ID
        keys[client] = client.call(LOCK, pb.LockRequest(name=b"lock", lease=lease), pb.LockResponse).key

    def unlock(client: UnaryClient) -> None:
        client.call(UNLOCK, pb.UnlockRequest(key=keys[client]), pb.UnlockResponse)

    with UnaryClient(endpoint) as holder, UnaryClient(endpoint) as waiter:
        lock(holder)
        yield await prepare_handover(lambda: asyncio.to_thread(unlock, holder), lambda: asyncio.to_thread(lock, waiter))
        unlock(waiter)


@asynccontextmanager
async def client_handover(endpoint: str) -> AsyncIterator[Operation]:
    async with quorate.AsyncClient(endpoint) as holder, quorate.AsyncClient(endpoint) as waiter:
        lock = holder.lock("lock")
        await lock.acquire()
        yield await prepare_handover(lock.release, waiter.lock("lock").acquire)


# --- Measuring ---------------------------------------------------------------------------------

ETCD_CASES = (
    Case("follower read, etcd API", "follower", 1, etcd_read),
    Case("handover beside the leader, Lock RPC", "leader", 1, rpc_handover),
    Case("handover beside a follower, Lock RPC", "follower", 2, rpc_handover),
)
CLIENT_CASES = (
    Case("handover beside the leader, Python client", "leader", 1, client_handover),
    Case("handover beside a follower, Python client", "follower", 2, client_handover),
)
SERVICES = {
    "etcd": (etcd_mode, [*ETCD_CASES, *CLIENT_CASES]),
    "zookeeper": (zookeeper_mode, [Case("follower read, ZooKeeper API", "follower", 1, zookeeper_read)]),
    "consul": (consul_cluster.consul_mode, [Case("follower read, Consul API", "follower", 1, consul_read)]),
    "objects": (objects_mode, [Case("follower read, objects API", "follower", 1, object_read)]),
}


async def count_round_trips(case: Case, endpoint: str, proxy: PeerProxy, samples: int) -> float:
    async def time_once(round_trip_s: float) -> float:
        async with case.prepare(endpoint) as operation:
            proxy.delay_s, started_s = round_trip_s / 2, time.perf_counter()
            await operation()
            proxy.delay_s = 0.0
            return time.perf_counter() - started_s

    direct_s = statistics.median([await time_once(0.0) for _ in range(samples)])
    delayed_s = statistics.median([await time_once(ROUND_TRIP_S) for _ in range(samples)])
    return round((delayed_s - direct_s) / ROUND_TRIP_S, 1)


def measure(
    cluster: QuorateNodes | EtcdCluster, protocol: str, cases: Sequence[Case], samples: int
) -> dict[str, float]:
    """Run the cluster, and print and return the round trips of each case."""
    results = {}
    with PeerProxy(cluster.proxy_routes) as proxy, cluster:
        for case in cases:
            name, modes = f"{case.name}, {protocol}", None
            while modes != (current_modes := cluster.modes()):  # Repeat the case if the leader has changed meanwhile.
                modes = current_modes
                endpoint = next(endpoint for endpoint, mode in modes.items() if mode == case.role)
                results[name] = asyncio.run(count_round_trips(case, endpoint, proxy, samples))
            line = f"{cluster.name:<8} {name:<50} {results[name]:4.1f} round trips"
            if isinstance(cluster, QuorateNodes):
                # One more message would add half a round trip.
                line += f"  target {case.target}: {'met' if results[name] < case.target + 0.25 else 'MISSED'}"
            print(line, flush=True)
    return results


def create_nodes(directory: Path, service: str, protocol: str) -> QuorateNodes:
    get_mode, _ = SERVICES[service]
    settings = f'[objects]\ncode = "{classes.__file__}"\n' if service == "objects" else ""
    return QuorateNodes(directory, 3, service, get_mode, lambda _: settings, is_proxied=True, protocol=protocol)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--protocols", nargs="+", choices=PROTOCOLS, default=PROTOCOLS, help="default: all")
    parser.add_argument("--services", nargs="+", choices=[*SERVICES], default=[*SERVICES], help="default: all")
    parser.add_argument("--samples", type=int, default=5, help="measurements per median (default 5)")
    parser.add_argument("--skip-peer", action="store_true", help="do not run etcd")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the round trips by system and case")
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    results: dict[str, dict[str, float]] = {"Quorate": {}}
    with tempfile.TemporaryDirectory(prefix="bench-round-trips-") as directory:
        if not options.skip_peer:
            etcd = EtcdCluster(Path(directory), is_proxied=True)
            results["etcd"] = measure(etcd, "raft", ETCD_CASES, options.samples)
        for protocol, service in product(options.protocols, options.services):
            _, cases = SERVICES[service]
            nodes = create_nodes(Path(directory, protocol, service), service, protocol)
            results["Quorate"] |= measure(nodes, protocol, cases, options.samples)
    if options.json is not None:
        options.json.write_text(json.dumps(results, indent=2) + "\n")


if __name__ == "__main__":
    with exit_on_error(), translate_rpc_errors():
        main()
