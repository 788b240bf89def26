"""A low-level asyncio client for ZooKeeper's protocol, which also runs in the simulator.

This module is provisional: see docs/reference/stability.md.
"""

from quorate.client.zookeeper.client import SessionState, ZooKeeperClient, ZooKeeperTransaction
from quorate.client.zookeeper.errors import (
    AuthFailed,
    AuthRequired,
    BadArguments,
    BadVersion,
    ConnectionLoss,
    InvalidACL,
    MultiFailed,
    NoAuth,
    NoChildrenForEphemerals,
    NodeExists,
    NoNode,
    NotEmpty,
    NoWatcher,
    ServerError,
    SessionExpired,
    SessionMoved,
    Throttled,
    Unimplemented,
    ZooKeeperClientClosed,
    ZooKeeperError,
)
from quorate.client.zookeeper.watches import Watcher, WatchEvent
from quorate.net.wire.zookeeper.protocol import AclEntry, EventType, MultiResult, Op, Stat

__all__ = [
    "AclEntry",
    "AuthFailed",
    "AuthRequired",
    "BadArguments",
    "BadVersion",
    "ConnectionLoss",
    "EventType",
    "InvalidACL",
    "MultiFailed",
    "MultiResult",
    "NoAuth",
    "NoChildrenForEphemerals",
    "NoNode",
    "NoWatcher",
    "NodeExists",
    "NotEmpty",
    "Op",
    "ServerError",
    "SessionExpired",
    "SessionMoved",
    "SessionState",
    "Stat",
    "Throttled",
    "Unimplemented",
    "WatchEvent",
    "Watcher",
    "ZooKeeperClient",
    "ZooKeeperClientClosed",
    "ZooKeeperError",
    "ZooKeeperTransaction",
]
