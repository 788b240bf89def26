"""Writes continuously to every service of a cluster that `contents.prepare` has set up."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPException

from kazoo.exceptions import ConnectionLoss

import quorate
from quorate.net.http2.connection import CannotOpenStreamError
from tests.formats.frozen import shop
from tests.formats.frozen.contents import TTL_S, consul, etcd_client, objects_client
from tests.support.conformance.driver import Refused
from tests.support.e2e.cluster import LOAD_PAUSE_S, Cluster, Node, eventually, running

_RESTART_ERRORS = (
    OSError,
    HTTPException,
    CannotOpenStreamError,  # A stopping node can send GOAWAY between the login and the write.
    ConnectionLoss,
    Refused,
    quorate.Unavailable,
    quorate.OutcomeUnknown,
)


class Load:
    """Creates new keys in one thread per kind of data, and records the acknowledged ones."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._acknowledged: dict[str, list[str]] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        nodes = self._cluster.nodes
        etcd_nodes, consul_nodes = itertools.cycle(nodes), itertools.cycle(nodes)
        zookeeper = self._cluster.client(timeout_s=TTL_S)

        def write_etcd(key: str) -> None:
            with etcd_client(next(etcd_nodes)) as client:
                client.write(key, key.encode())

        with objects_client(*nodes, consistency="quorum") as objects, ExitStack() as threads:
            writers: dict[str, Callable[[str], object]] = {
                "zookeeper": lambda key: zookeeper.create(f"/{key}", key.encode()),
                "etcd": write_etcd,
                "consul": lambda key: consul(next(consul_nodes), "PUT", f"kv/{key}", key),
                "objects": lambda key: objects.run(shop.add_fee, [key, f"{key}-twin"], 1),
                "eventual": lambda key: objects.call(shop.Cart.add, key, key),
            }
            for kind, write in writers.items():
                threads.enter_context(running(partial(_write_keys, write, self._acknowledged.setdefault(kind, []))))
            yield

    def wait_for_progress(self) -> None:
        targets = [(keys, len(keys) + 20) for keys in self._acknowledged.values()]
        eventually(lambda: all(len(keys) >= count for keys, count in targets), "every service acknowledges writes")

    def check(self, node: Node) -> None:
        """Read every acknowledged write through a node."""
        zookeeper = self._cluster.client([node])
        with etcd_client(node) as etcd, objects_client(node) as objects:
            cents = {order.key: order.cents for order in objects.list(shop.Order)}
            is_stored: dict[str, Callable[[str], bool]] = {
                "zookeeper": lambda key: zookeeper.get(f"/{key}")[0] == key.encode(),
                "etcd": lambda key: etcd.read(key) == key.encode(),
                "consul": lambda key: consul(node, "GET", f"kv/{key}?raw") == key,
                "objects": lambda key: cents.get(key) == cents.get(f"{key}-twin") == 1,
                "eventual": lambda key: key in objects.get(shop.Cart, key).items,
            }
            for kind, keys in self._acknowledged.items():
                lost = [key for key in keys if not is_stored[kind](key)]
                assert not lost, f"{kind} on node {node.node} has lost {lost}"


def _write_keys(write: Callable[[str], object], acknowledged: list[str], stopping: threading.Event) -> None:
    numbers = itertools.count()
    while not stopping.wait(5 * LOAD_PAUSE_S):  # Five of these loops run at once.
        key = f"load-{next(numbers)}"
        with suppress(*_RESTART_ERRORS):
            write(key)
            acknowledged.append(key)
