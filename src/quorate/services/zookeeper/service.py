"""Defines the ZooKeeper service for a node by pairing its store with its frontend."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorate.services.api import Service
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.services.zookeeper.store.session import SessionTimeouts
from quorate.services.zookeeper.store.store import Store


def make_service(session_timeouts: SessionTimeouts) -> Service:
    """Return the ZooKeeper service, which grants session timeouts in this range."""
    return Service("zookeeper", Store, partial(ZooKeeperFrontend, session_timeouts=session_timeouts))


ZOOKEEPER: Final = make_service(SessionTimeouts())
"""The service with default settings."""
