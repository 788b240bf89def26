"""Measures how many objects, keys, jobs and znodes fit into a storage quota, and how much memory they need.

    python bench/capacity.py                    # 256 MiB, the default quota with 4 GiB of memory
    python bench/capacity.py --quota-mib 1280   # the quota of a single service with 4 GiB
    python bench/capacity.py --only orders-1000

Each case fills a new node up to its quota, and then takes a snapshot. It prints the number of items and the peak
resident memory of the node and of its worker processes. docs/operations/tuning.md has the results.
"""

from __future__ import annotations

import argparse
import base64
import json
import tempfile
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple, TypeAlias

from kazoo.client import KazooClient

import quorate
from bank import orders
from harness.cluster import BenchmarkError, QuorateNodes, admin_request, exit_on_error, start_snapshot, zookeeper_mode
from harness.consul_cluster import consul_mode
from harness.etcd_cluster import etcd_mode
from harness.report import MIB, memory_mib
from objects import objects_mode

KEY_BYTES = 20
TIMEOUT_S = 60
MODE_GETTERS = {"objects": objects_mode, "etcd": etcd_mode, "zookeeper": zookeeper_mode, "consul": consul_mode}

Writer: TypeAlias = Callable[[list[str], bytes], object]
"""Stores one item with the given value for each key, in a single request."""


def order_writer(endpoint: str, stack: ExitStack) -> Writer:
    shop = stack.enter_context(quorate.Objects(f"http://{endpoint}", timeout=TIMEOUT_S))
    return lambda keys, value: shop.run(orders.create_detailed_orders, keys, len(value))


def etcd_writer(endpoint: str, stack: ExitStack) -> Writer:
    client = stack.enter_context(quorate.Client(endpoint, timeout=TIMEOUT_S))

    def write(keys: list[str], value: bytes) -> None:
        with client.transaction() as transaction:
            for key in keys:
                transaction.put(key, value)

    return write


def job_writer(endpoint: str, stack: ExitStack) -> Writer:
    queue = stack.enter_context(quorate.Client(endpoint, timeout=TIMEOUT_S)).queue("jobs")
    return lambda keys, value: queue.put_many([value.decode()] * len(keys))


def znode_writer(endpoint: str, stack: ExitStack) -> Writer:
    client = KazooClient(endpoint, timeout=TIMEOUT_S)
    client.start()
    stack.callback(client.stop)

    def write(keys: list[str], value: bytes) -> None:
        transaction = client.transaction()
        for key in keys:
            transaction.create(f"/{key}", key.encode() + value[KEY_BYTES:])  # Equal values would share their memory.
        if errors := [result for result in transaction.commit() if isinstance(result, Exception)]:
            raise BenchmarkError(f"cannot create znodes: {errors[0]!r}")

    return write


def consul_writer(endpoint: str, stack: ExitStack) -> Writer:
    def write(keys: list[str], value: bytes) -> None:
        encoded = base64.b64encode(value).decode()
        body = json.dumps([{"KV": {"Verb": "set", "Key": key, "Value": encoded}} for key in keys])
        request = urllib.request.Request(f"http://{endpoint}/v1/txn", body.encode(), method="PUT")
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
            response.read()

    return write


class Case(NamedTuple):
    """One kind of item, and how to store it."""

    service: str
    connect: Callable[[str, ExitStack], Writer]
    value_bytes: int
    batch_size: int


CASES = {
    "orders-100": Case("objects", order_writer, 100, 200),
    "orders-1000": Case("objects", order_writer, 1_000, 200),
    "etcd-100": Case("etcd", etcd_writer, 100, 100),
    "etcd-1000": Case("etcd", etcd_writer, 1_000, 100),
    "jobs-1000": Case("etcd", job_writer, 1_000, 100),
    "jobs-100000": Case("etcd", job_writer, 100_000, 2),
    "znodes-100": Case("zookeeper", znode_writer, 100, 200),
    "znodes-1000": Case("zookeeper", znode_writer, 1_000, 200),
    "consul-1000": Case("consul", consul_writer, 1_000, 64),
}


def fill(case: Case, endpoint: str, write: Writer) -> int:
    """Store items until another batch would exceed the quota, and return their number."""
    count, remaining_batches = 0, 1
    while remaining_batches > 0:
        for _ in range((remaining_batches + 1) // 2):
            write([f"{count + offset:0{KEY_BYTES}}" for offset in range(case.batch_size)], b"x" * case.value_bytes)
            count += case.batch_size
        quota = admin_request(endpoint, "GET", "/status")["quotas"][case.service]
        remaining_batches = (count * quota["limit_bytes"] // quota["used_bytes"] - count) // case.batch_size
    return count


def measure(name: str, quota_bytes: int) -> None:
    case, settings = CASES[name], f"[limits]\nquota_bytes = {quota_bytes}\n"
    if case.service == "objects":
        settings += f'[objects]\ncode = "{orders.__file__}"\n'
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-capacity-")))
        nodes = QuorateNodes(directory, 1, case.service, MODE_GETTERS[case.service], lambda _: settings)
        stack.enter_context(nodes)
        endpoint, pid = nodes.endpoints[0], nodes.processes[0].pid
        count = fill(case, endpoint, case.connect(endpoint, stack))
        is_complete = start_snapshot(endpoint)
        while not is_complete():
            time.sleep(0.25)
        workers = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        print(
            f"{name:12} {count:10,} items of {quota_bytes // count:7,} bytes; peak memory: "
            f"node {memory_mib(pid, 'VmHWM'):,.0f} MiB, "
            f"workers {sum(memory_mib(int(worker), 'VmHWM') for worker in workers):,.0f} MiB",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quota-mib", type=int, default=256)
    parser.add_argument("--only", nargs="+", choices=CASES, default=CASES, help="the cases, with their value sizes")
    options = parser.parse_args()
    for name in options.only:
        measure(name, options.quota_mib * MIB)


if __name__ == "__main__":
    with exit_on_error():
        main()
