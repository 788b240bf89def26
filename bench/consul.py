"""Compares Quorate's Consul API with Consul: KV throughput, blocking queries, and the cost of checks and agents.

Both systems run three nodes on loopback, one system after the other, and sync before they acknowledge. Each connection
has one request in flight. Every write has a new value, because both systems skip work for an identical one.

The last case measures only Quorate, with ACLs enabled: the leader's CPU time for the heartbeats of many client agents,
and the memory of one. That one is a real process with 20 checked services. The others send only their heartbeats,
each with its own token and connection.

Exit code: 0 if all targets are met, 1 if one is not, 2 if Consul is not installed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import json
import random
import resource
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path

import uvloop

from bank.cases import LatencyStats
from bank.raw_clients import Exchange, HttpClient, run_load
from harness.cluster import (
    BenchmarkError,
    QuorateNodes,
    cpu_seconds,
    exit_on_error,
    stop_process,
    wait_idle,
)
from harness.consul_cluster import MANAGEMENT_TOKEN, MAX_CONNECTIONS, ConsulCluster, acl_settings, call, consul_mode
from harness.report import memory_mib
from quorate.net.port_reservation import PortReservation
from quorate.services.consul.agent import protocol
from quorate.services.consul.client_agent.servers import Call, ServerPool, decode_response, token_header

KEYS = 1_000
WARMUP_S = 1.0
MIN_RATIOS = {"writes/s": 3.0, "consistent reads/s": 1.5}
MIN_PARKED_RATIO = 0.9
"""The write rate with parked queries as a fraction of that without them. The margin allows for noise."""
PARKED_ROUNDS = 3
"""Write rates drift by more than that margin, so each round is compared with the rates just before and after it."""
MAX_CHECK_CPU_PERCENT = 10.0
MAX_AGENTS_CPU_PERCENT = 10.0
MAX_AGENT_MIB = 60.0
PARKED_RATIO, CHECK_CPU = "writes with parked queries, relative", "% of a core for checks"

_sequence = itertools.count()


def write() -> list[Exchange]:
    number = next(_sequence)
    request = b"PUT /v1/kv/bench/%d HTTP/1.1\r\nhost: localhost\r\ncontent-length: 100\r\n\r\n%0100d"
    return [(request % (number % KEYS, number), b"true")]


def read() -> list[Exchange]:
    request = b"GET /v1/kv/bench/%d?consistent HTTP/1.1\r\nhost: localhost\r\n\r\n"
    return [(request % (next(_sequence) % KEYS), b"ModifyIndex")]


def port_of(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


@contextlib.contextmanager
def parked_queries(endpoints: Sequence[str], count: int) -> Iterator[None]:
    """Keep `count` queries parked on different keys and prefixes, and check afterwards that none has returned."""
    with contextlib.ExitStack() as stack:
        connections = []
        for number in range(count):
            port = port_of(endpoints[number % len(endpoints)])
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            target = f"/v1/kv/parked/{number}?index={1 << 60}&wait=10m{'&recurse' if number % 2 else ''}"
            connection.sendall(f"GET {target} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
            connections.append(connection)
        wait_idle()
        yield
        for connection in connections:
            with contextlib.suppress(BlockingIOError):
                raise BenchmarkError(f"a parked query ended: {connection.recv(500, socket.MSG_DONTWAIT)!r}")


async def measure_checks(endpoint: str, process_id: int, count: int, interval_s: float) -> float:
    """Register HTTP checks on one node, and return the percentage of a core that it uses once they all pass."""
    probe_count = 0

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal probe_count
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nok")
            probe_count += 1

    async with await asyncio.start_server(respond, "127.0.0.1", 0, backlog=count) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        for number in range(count):
            check = {"Name": f"check-{number}", "HTTP": url, "Interval": f"{interval_s}s"}
            await asyncio.to_thread(call, endpoint, "agent/check/register", check)
        for _ in range(10):
            await asyncio.sleep(interval_s)
            if not await asyncio.to_thread(call, endpoint, "health/state/critical"):
                break
        else:
            raise BenchmarkError("some checks are still critical")
        probe_count, started_s, started_cpu_s = 0, time.monotonic(), cpu_seconds(process_id)
        await asyncio.sleep(2 * interval_s)
        if probe_count < 1.5 * count:
            raise BenchmarkError(f"expected {2 * count} probes, counted {probe_count}")
        return 100 * (cpu_seconds(process_id) - started_cpu_s) / (time.monotonic() - started_s)


def measure(cluster: ConsulCluster | QuorateNodes, options: argparse.Namespace) -> dict[str, float]:
    """Run all cases against one system, print their results, and return them by name."""
    modes = cluster.modes()
    leader = next(endpoint for endpoint, mode in modes.items() if mode == "leader")
    ports = [port_of(endpoint) for endpoint in (modes if options.spread else [leader])]

    def load(name: str, is_read: bool = False) -> LatencyStats:
        build_request = read if is_read else write
        uvloop.run(run_load(HttpClient, ports, build_request, [], options.connections, min(WARMUP_S, options.seconds)))
        stats = uvloop.run(run_load(HttpClient, ports, build_request, [], options.connections, options.seconds))
        print(f"{cluster.name:8} {name:28} {stats}", flush=True)
        return stats

    for start in range(0, KEYS, 50):
        call(leader, "txn", [{"KV": {"Verb": "set", "Key": f"bench/{start + offset}"}} for offset in range(50)])
    wait_idle()
    results = {"writes/s": load("writes").per_second()}
    results["consistent reads/s"] = load("consistent reads", is_read=True).per_second()
    if options.parked and isinstance(cluster, ConsulCluster):
        # Consul stays slow after the clients disconnect, and further rounds made it lose its leader.
        with parked_queries(cluster.endpoints, options.parked):
            results[PARKED_RATIO] = load(f"writes, {options.parked:,} parked").per_second() / results["writes/s"]
    elif options.parked:
        before, ratios = load("writes").per_second(), []
        for _ in range(PARKED_ROUNDS):
            with parked_queries(cluster.endpoints, options.parked):
                parked = load(f"writes, {options.parked:,} parked").per_second()
            wait_idle()
            after = load("writes").per_second()
            ratios.append(parked / statistics.mean((before, after)))
            before = after
        results[PARKED_RATIO] = statistics.median(ratios)
    if options.checks:
        process_id = cluster.processes[cluster.endpoints.index(leader)].pid
        results[CHECK_CPU] = uvloop.run(measure_checks(leader, process_id, options.checks, options.check_interval))
    return results


def register_agent(endpoint: str, name: str) -> Call:
    """Create a token and a node for a client agent, and return its heartbeat."""
    identities = [{"NodeName": name, "Datacenter": "dc1"}]
    token = call(endpoint, "acl/token", {"NodeIdentities": identities}, MANAGEMENT_TOKEN)["SecretID"]
    node = {"ID": str(uuid.uuid4()), "Address": "127.0.0.1", "Datacenter": "dc1"}
    call(endpoint, f"internal/agent/node/{name}", node, token)
    return Call("PUT", protocol.HEARTBEAT_PATH + name, token_header(token), f"{node['ID']} 127.0.0.1".encode())


async def measure_heartbeats(endpoints: Sequence[str], process_id: int, count: int, duration_s: float) -> float:
    """Return the percentage of a core that a node uses in total while `count` agents send heartbeats."""

    async def send_heartbeats(name: str, heartbeat: Call) -> None:
        with contextlib.closing(ServerPool(name, random.Random())) as servers:
            servers.configure(endpoints, None)
            for number in itertools.count():
                await asyncio.sleep(protocol.HEARTBEAT_INTERVAL_S * (1 if number else random.random()))
                if not decode_response(await servers.heartbeat(heartbeat), protocol.HeartbeatResponse).index:
                    raise BenchmarkError(f"the agent {name} was marked as failed")

    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(send_heartbeats(name, await asyncio.to_thread(register_agent, endpoints[0], name)))
            for name in map("host-{}".format, range(count))
        ]
        await asyncio.sleep(protocol.HEARTBEAT_INTERVAL_S)
        started_s, started_cpu_s = time.monotonic(), cpu_seconds(process_id)
        await asyncio.sleep(duration_s)
        percent = 100 * (cpu_seconds(process_id) - started_cpu_s) / (time.monotonic() - started_s)
        for task in tasks:
            task.cancel()
    return percent


def measure_agents(directory: Path, options: argparse.Namespace) -> bool:
    """Print the cost of client agents, and return whether it meets the targets."""
    directory.mkdir()
    settings = acl_settings(directory)
    with QuorateNodes(directory, 3, "consul", consul_mode, lambda _: settings) as nodes:
        leader = next(endpoint for endpoint, mode in nodes.modes().items() if mode == "leader")
        reservation = PortReservation()
        port = reservation.take_block(2)
        check = {"http": f"http://127.0.0.1:{port}/v1/agent/version", "interval": "2s"}
        config = {
            "retry_join": nodes.endpoints,
            "ports": {"http": port, "dns": port + 1},
            "acl": {"tokens": {"default": MANAGEMENT_TOKEN}},
            "log_level": "error",
            "services": [{"name": "web", "id": f"web-{number}", "check": check} for number in range(20)],
        }
        (directory / "agent.json").write_text(json.dumps(config))
        agent = subprocess.Popen([sys.executable, "-m", "quorate", "agent", "--config-file=agent.json"], cwd=directory)
        try:
            endpoints = [leader] if options.agents_on_leader else nodes.endpoints
            process_id = nodes.processes[nodes.endpoints.index(leader)].pid
            percent = uvloop.run(measure_heartbeats(endpoints, process_id, options.agents, 4 * options.seconds))
            if len(call(f"127.0.0.1:{port}", "health/service/web?passing")) != len(config["services"]):
                raise BenchmarkError("some services of the real agent are not healthy")
            size_mib = memory_mib(agent.pid, "VmHWM")
        finally:
            stop_process(agent)
    results = [
        (f"% of a core for {options.agents:,} agents", percent, MAX_AGENTS_CPU_PERCENT),
        ("peak MiB of one agent", size_mib, MAX_AGENT_MIB),
    ]
    for name, value, limit in results:
        print(f"{name:38}{value:11,.2f}{'':11}  target {limit:g}: {'met' if value < limit else 'MISSED'}")
    return all(value < limit for _, value, limit in results)


def compare(directory: Path, options: argparse.Namespace) -> bool:
    """Measure both systems, and return whether Quorate meets the targets."""
    with ConsulCluster(directory) as servers:
        consul = measure(servers, options)
    settings = f"[limits]\nmax_connections = {MAX_CONNECTIONS}\n"
    with QuorateNodes(directory, 3, "consul", consul_mode, lambda _: settings) as nodes:
        quorate = measure(nodes, options)
    if options.json is not None:
        options.json.write_text(json.dumps({"Quorate": quorate, "Consul": consul}, indent=2))
    return judge(quorate, consul)


def judge(quorate: dict[str, float], consul: dict[str, float]) -> bool:
    """Print each result with its target, and return whether all targets are met."""
    targets_met = True
    print(f"\n{'':38}{'Quorate':>11}{'Consul':>11}")
    for name, value in quorate.items():
        if name in MIN_RATIOS:
            ratio = value / consul[name]
            target, is_met = f"ratio {ratio:.2f}, target {MIN_RATIOS[name]:g}", ratio >= MIN_RATIOS[name]
        elif name == PARKED_RATIO:
            target, is_met = f"target {MIN_PARKED_RATIO:g}", value >= MIN_PARKED_RATIO
        else:
            target, is_met = f"target {MAX_CHECK_CPU_PERCENT:g}", value < MAX_CHECK_CPU_PERCENT
        print(f"{name:38}{value:11,.2f}{consul[name]:11,.2f}  {target}: {'met' if is_met else 'MISSED'}")
        targets_met = targets_met and is_met
    return targets_met


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=5.0, help="seconds per case and system")
    parser.add_argument("--spread", action="store_true", help="send requests to all nodes instead of the leader")
    parser.add_argument("--parked", type=int, default=10_000, help="blocking queries over all nodes; 0 skips the case")
    parser.add_argument("--checks", type=int, default=1_000, help="HTTP checks on the leader; 0 skips the case")
    parser.add_argument("--check-interval", type=float, default=10.0, metavar="SECONDS")
    parser.add_argument("--agents", type=int, default=1_000, help="client agents; 0 skips the case")
    parser.add_argument("--agents-on-leader", action="store_true", help="connect all agents to the leader")
    parser.add_argument("--only-agents", action="store_true", help="skip the comparison with Consul")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    options = parser.parse_args()
    file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    with exit_on_error(), tempfile.TemporaryDirectory(prefix="quorate-consul-") as directory:
        targets_met = options.only_agents or compare(Path(directory), options)
        if options.agents:
            targets_met &= measure_agents(Path(directory, "agents"), options)
        if not targets_met:
            raise BenchmarkError("a target was missed")


if __name__ == "__main__":
    main()
