"""The ZooKeeper service, as a node knows it."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorate.services.interface import Service
from quorate.services.zookeeper.door import ZooKeeperDoor
from quorate.services.zookeeper.session import SessionTimeouts
from quorate.services.zookeeper.store import Store


def make_service(session_timeouts: SessionTimeouts) -> Service:
    """Return the ZooKeeper service, which grants session timeouts in this range."""
    return Service("zookeeper", Store, partial(ZooKeeperDoor, session_timeouts=session_timeouts))


ZOOKEEPER: Final = make_service(SessionTimeouts())
"""The service with default settings."""
