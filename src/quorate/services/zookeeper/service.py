"""Defines the ZooKeeper service for a node by pairing its store with its frontend."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorate.services.api import Service
from quorate.services.config import ServiceContext
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.services.zookeeper.store.store import ZooKeeperStore


def create_service(config: ZooKeeperConfig, context: ServiceContext | None = None) -> Service:
    """Return the ZooKeeper service for one node."""
    find_password = context.find_password if context is not None else None
    return Service(
        "zookeeper", ZooKeeperStore, partial(ZooKeeperFrontend, settings=config, find_password=find_password)
    )


def create_store() -> ZooKeeperStore:
    return ZooKeeperStore()


ZOOKEEPER: Final = create_service(ZooKeeperConfig())
"""The service with default settings."""
