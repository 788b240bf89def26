"""The store, settings, watches and limits that all connections of one ZooKeeper frontend share."""

from __future__ import annotations

import logging
from typing import Final, Generic, TypeVar

from quorate.net.server.output_budget import BufferBudget
from quorate.net.server.standalone_input_scheduler import default_input_scheduler
from quorate.runtime.log_throttle import LogLimiter
from quorate.services.api import FrontendConfig, Group
from quorate.services.common import keepalive_batches
from quorate.services.zookeeper.server.background_work import ChildListCache
from quorate.services.zookeeper.server.stats import ServerStats
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.server.write_pipeline import WritePipeline
from quorate.services.zookeeper.store.store import Store

LOG: Final = logging.getLogger("quorate.zookeeper")

C = TypeVar("C")


class ServerContext(Generic[C]):
    """The store, settings, watches and limits that all connections of one ZooKeeper frontend share.

    `C` is the connection type. It is a parameter so that this module does not import `connection`.
    """

    def __init__(self, store: Store, group: Group, config: FrontendConfig) -> None:
        self.store = store
        self.group = group
        self.config = config
        self.input_scheduler = config.input_scheduler or default_input_scheduler()
        self.watches: WatchManager[C] = WatchManager()
        self.keepalives = keepalive_batches.KeepAliveBatcher()
        self.counters = ServerStats()
        self.pipeline = WritePipeline(group, self.counters, config.limits.max_requests_in_flight)
        self.output_budget = BufferBudget()
        self.child_lists = ChildListCache()
        self._log_limiter = LogLimiter()

    def log_throttled(self, kind: str, message: str, *args: object) -> None:
        """Log a warning, unless too many of this `kind` were logged recently."""
        suppressed = self._log_limiter.allow(kind, self.group.now_ms())
        if suppressed is None:
            return
        if suppressed:
            LOG.warning("suppressed %d messages similar to the next one", suppressed)
        LOG.warning(message, *args)
