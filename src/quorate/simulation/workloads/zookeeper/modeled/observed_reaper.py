"""Tells the ZooKeeper workload when a server starts to measure the age of TTL nodes.

This is not in `observed_store`, because a compiled class cannot extend the uncompiled `ContainerReaper`.
"""

from __future__ import annotations

from quorate.services.zookeeper.server.container_reaper import ContainerReaper
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.simulation.invariants.state_hash import StateHashChecker


class ObservedReaper(ContainerReaper):
    """A `ContainerReaper` for simulations that reports its start."""

    def __init__(self, checker: StateHashChecker) -> None:
        super().__init__()
        self._checker = checker

    def start(self, store: ZooKeeperStore, now_ms: int) -> None:
        super().start(store, now_ms)
        self._checker.on_serving()
