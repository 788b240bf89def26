"""The state that all connections of one ZooKeeper frontend share."""

from __future__ import annotations

import logging
from typing import Final, Generic, TypeVar

from quorate.net.own_turns import own_turns
from quorate.net.unsent import Unsent
from quorate.services.interface import DoorConfig, Group
from quorate.services.keepalive import touches
from quorate.services.zookeeper.counters import Counters
from quorate.services.zookeeper.log_limit import LogLimiter
from quorate.services.zookeeper.long_work import ChildLists
from quorate.services.zookeeper.pipeline import Pipeline
from quorate.services.zookeeper.store import Store
from quorate.services.zookeeper.watches import Watches

LOG: Final = logging.getLogger("quorate.zookeeper")

C = TypeVar("C")


class ServerContext(Generic[C]):
    """The store, settings, watches and limits that a connection needs to serve requests.

    `C` is the connection type. It is a parameter so that this module does not import `connection`.
    """

    def __init__(self, store: Store, group: Group, config: DoorConfig) -> None:
        self.store = store
        self.group = group
        self.config = config
        self.turns = config.turns or own_turns()
        self.watches: Watches[C] = Watches()
        self.touches = touches.Touches()
        self.counters = Counters()
        self.pipeline = Pipeline(group, self.counters, config.max_requests_in_flight)
        self.unsent = Unsent()
        self.child_lists = ChildLists()
        self._log_limiter = LogLimiter()

    def log_once(self, kind: str, message: str, *values: object) -> None:
        """One log line, unless there were too many of its kind."""
        dropped = self._log_limiter.allow(kind, self.group.now_ms())
        if dropped is None:
            return
        if dropped:
            LOG.warning("%d lines like the next one were left out", dropped)
        LOG.warning(message, *values)
