"""The state that all connections of one ZooKeeper frontend share."""

from __future__ import annotations

import logging
from typing import Final, Generic, TypeVar

from quorate.net.server.output_budget import Unsent
from quorate.net.server.standalone_input_scheduler import own_turns
from quorate.runtime.log_throttle import LogLimiter
from quorate.services.api import DoorConfig, Group
from quorate.services.common import keepalive_batches
from quorate.services.zookeeper.server.background_work import ChildLists
from quorate.services.zookeeper.server.stats import Counters
from quorate.services.zookeeper.server.watches import Watches
from quorate.services.zookeeper.server.write_throttle import Pipeline
from quorate.services.zookeeper.store.store import Store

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
        self.touches = keepalive_batches.Touches()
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
