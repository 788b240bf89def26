"""Restarts nodes gracefully, and provides ZooKeeper clients that keep writing meanwhile."""

from __future__ import annotations

import signal
import threading
import time
from contextlib import suppress

from kazoo.exceptions import ConnectionLoss

from tests.support.e2e.cluster import LOAD_PAUSE_S, Cluster, Node, eventually


class CounterClient:
    """A client that increments a counter continuously, and retries after a lost connection."""

    def __init__(self, cluster: Cluster, path: str) -> None:
        self.client = cluster.client()
        self.path = path
        self.client.create(path, b"0")
        self.acknowledged = 0
        self.connection_losses: list[float] = []
        """The times at which an attempt failed with a lost connection."""

    def write(self, stopping: threading.Event) -> None:
        """Write until `stopping` is set. Any error other than a lost connection is raised and fails the test."""
        while not stopping.wait(LOAD_PAUSE_S):
            try:
                self.client.set(self.path, b"%d" % (self.acknowledged + 1))
            except ConnectionLoss:
                self.connection_losses.append(time.monotonic())
                continue
            self.acknowledged += 1


def restart(cluster: Cluster, node: Node) -> str:
    """Stop the node with SIGTERM and restart it. Return what it logged during shutdown."""
    since = len(node.log_text())
    assert node.stop(signal.SIGTERM) == 0
    shutdown_log = node.log_text()[since:]
    cluster.start_node(node)
    cluster.wait_ready()
    return shutdown_log


def wait_for_increments(counters: list[CounterClient], more: int = 20) -> None:
    targets = [counter.acknowledged + more for counter in counters]
    eventually(
        lambda: all(c.acknowledged >= count for c, count in zip(counters, targets, strict=True)),
        "the clients continue writing",
    )


class Writer:
    """Creates znodes one after another, and records the acknowledged ones, which must never be lost."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = cluster.client()
        self.client.create("/made")
        self.acknowledged: list[str] = []

    def write(self, stopping: threading.Event) -> None:
        while not stopping.wait(LOAD_PAUSE_S):
            with suppress(ConnectionLoss):
                self.acknowledged.append(self.client.create("/made/", bytes(100), sequence=True))
