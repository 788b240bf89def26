"""The store, settings, watches and limits that all connections of one ZooKeeper frontend share."""

from __future__ import annotations

from typing import Final

from quorate.common.runtime.log_throttle import LogLimiter
from quorate.common.runtime.memory import BUFFERS
from quorate.common.text import get_logger
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.api import FrontendConfig, Group, Waiter
from quorate.services.common import keepalive_batches
from quorate.services.zookeeper.auth.authenticator import AuthPolicy
from quorate.services.zookeeper.server.child_lists import ChildListCache
from quorate.services.zookeeper.server.stats import ServerStats
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.store.store import ZooKeeperStore

LOG: Final = get_logger("quorate.zookeeper")
MAX_OUTSTANDING_WRITES: Final = 2_048
"""While the frontend has this many writes without a result, each connection may have only `MIN_IN_FLIGHT_WRITES`.
Parsing a write is far cheaper than applying it, so clients that pipeline could otherwise queue seconds of work. It is
two full log entries, so that one is applied while the next is replicated.
"""
MIN_IN_FLIGHT_WRITES: Final = 8


class ServerContext[C]:
    """The store, settings, watches and limits that all connections of one ZooKeeper frontend share.

    `C` is the connection type. It is a parameter so that this module does not import `connection`.
    """

    def __init__(self, store: ZooKeeperStore, group: Group, config: FrontendConfig, auth_policy: AuthPolicy) -> None:
        self.store = store
        self.group = group
        self.config = config
        self.auth_policy = auth_policy
        self.input_scheduler = InputScheduler(config.scheduler, config.memory)
        self.watches: WatchManager[C] = WatchManager(config.memory)
        self.keepalives = keepalive_batches.KeepAliveBatcher()
        self.counters = ServerStats(config.request_metrics)
        self.commands: list[bytes] = []
        """The commands that will be submitted at the end of this event loop iteration."""
        self.waiters: list[Waiter] = []
        """One waiter for each of `commands`."""
        self.has_multi = False
        """Whether `commands` contains a multi."""
        self.min_in_flight = min(MIN_IN_FLIGHT_WRITES, config.limits.max_requests_in_flight)
        self.output_budget = config.memory.for_use(BUFFERS)
        self.child_lists = ChildListCache()
        self._log_limiter = LogLimiter()

    def has_write_capacity(self, in_flight: int) -> bool:
        """Return whether a connection with `in_flight` writes may add another beyond `min_in_flight`."""
        outstanding = self.counters.outstanding_commands + len(self.commands)
        return in_flight < self.config.limits.max_requests_in_flight and outstanding < MAX_OUTSTANDING_WRITES

    def log_throttled(self, kind: str, message: str, *args: object) -> None:
        """Log a warning, unless too many of this `kind` were logged recently."""
        suppressed = self._log_limiter.allow(kind, self.group.now_ms())
        if suppressed is None:
            return
        if suppressed:
            LOG.warning("suppressed %d messages similar to the next one", suppressed)
        LOG.warning(message, *args)
