"""Groups watchers by their position in the history and by filter, so that they share reads and encoded events.

A group holds the watchers that have received the same revisions. One group is synced, and each of the others is behind
it at a different cursor. Within a group, watchers with the same filter (key range, event types and `prev_kv`) form a
topic. They see the same events, so they share the encoded bytes.

Two groups that reach the same cursor merge. The watchers of the smaller group move, so a watcher rarely moves however
many merges there are. Large groups move in batches, and the smaller group is a subgroup of the larger one until it is
empty.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.grpc.api import Call
from quorate.services.etcd.watch.range_index import RangeIndex
from quorate.services.etcd.watch.responses import watch_id_field

WATCHER_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each watcher, in addition to the size of its key range."""


class WatchFilter(NamedTuple):
    """Selects the events that a watcher receives: the key range, the event types, and whether to include `prev_kv`."""

    key: bytes
    end: bytes
    """The exclusive end of the range, or `SINGLE_KEY` or `NO_END` (see `range_index`)."""
    wants_prev_kv: bool
    wants_puts: bool
    wants_deletes: bool


class WatchStreamState:
    """The watchers of one etcd Watch call, and the call's flow-control state."""

    __slots__ = ("blocked", "budget_bytes", "call", "last_resumed", "peer", "send_round", "user", "watchers")

    def __init__(self, call: Call) -> None:
        self.call: Final = call
        self.peer: Final = call.peer
        """Identifies the connection to which the call's memory is charged."""
        self.watchers: dict[int, Watcher] = {}
        self.blocked: dict[Watcher, int] = {}
        """The watchers that wait for the client to read, each with the revision at which it will resume."""
        self.last_resumed: Watcher | None = None
        """The blocked watcher that was resumed most recently."""
        self.send_round = 0
        self.budget_bytes = 0
        """Bytes that `WatchSender` may still send in round `send_round`."""
        self.user = ""
        """The stream's user. Empty until a watch has been authorized while authentication is enabled."""


class Watcher:
    """The server's record of one etcd watch: its filter, its options and the watcher group that it belongs to."""

    __slots__ = (
        "allows_fragments",
        "charged_bytes",
        "group",
        "has_recent_event",
        "id_field",
        "start_revision",
        "stream",
        "watch_filter",
        "watch_id",
    )

    def __init__(
        self,
        stream: WatchStreamState,
        watch_id: int,
        watch_filter: WatchFilter,
        start_revision: int,
        allows_fragments: bool,
    ) -> None:
        self.stream: Final = stream
        self.watch_id: Final = watch_id
        self.id_field: Final = watch_id_field(watch_id)
        self.watch_filter: Final = watch_filter
        self.charged_bytes: Final = WATCHER_OVERHEAD_BYTES + len(watch_filter.key) + len(watch_filter.end)
        self.start_revision: Final = start_revision
        """Events of earlier revisions are not sent."""
        self.allows_fragments: Final = allows_fragments
        self.has_recent_event = False
        """Whether an event was sent since a progress notification was last due."""
        self.group: WatcherGroup | None = None
        """None while the watcher is blocked, and after it has been cancelled."""


class WatchTopic:
    """The etcd watchers in one watcher group that have the same filter, and so receive identical events."""

    __slots__ = ("watch_filter", "watchers")

    def __init__(self, watch_filter: WatchFilter) -> None:
        self.watch_filter: Final = watch_filter
        self.watchers: dict[Watcher, None] = {}


class WatcherGroup:
    """The etcd watchers that are at the same revision (`cursor`), and so share reads and encoded events."""

    __slots__ = ("count", "cursor", "index", "merging", "streams", "topics")

    def __init__(self, cursor: int) -> None:
        self.cursor = cursor
        self.count = 0
        """Number of watchers, excluding those in `merging`."""
        self.streams: dict[WatchStreamState, int] = {}
        """Number of watchers per stream, which lets `has_all_of` avoid checking each watcher."""
        self.topics: dict[WatchFilter, WatchTopic] = {}
        self.index: RangeIndex[WatchTopic] = RangeIndex()
        self.merging: list[WatcherGroup] = []
        """Groups with the same cursor whose watchers have yet to be moved into this one."""

    def add(self, watcher: Watcher) -> None:
        watch_filter = watcher.watch_filter
        topic = self.topics.get(watch_filter)
        if topic is None:
            topic = self.topics[watch_filter] = WatchTopic(watch_filter)
            self.index.add(watch_filter.key, watch_filter.end, topic)
        topic.watchers[watcher] = None
        watcher.group = self
        self.count += 1
        self.streams[watcher.stream] = self.streams.get(watcher.stream, 0) + 1

    def remove(self, watcher: Watcher) -> None:
        """Remove `watcher`, which must be in this group."""
        watch_filter = watcher.watch_filter
        topic = self.topics[watch_filter]
        del topic.watchers[watcher]
        watcher.group = None
        self.count -= 1
        self.streams[watcher.stream] -= 1
        if not self.streams[watcher.stream]:
            del self.streams[watcher.stream]
        if not topic.watchers:
            del self.topics[watch_filter]
            self.index.remove(watch_filter.key, watch_filter.end, topic)

    def subgroups(self) -> Sequence[WatcherGroup]:
        """Return this group and the groups that are being merged into it."""
        return (self, *self.merging)

    def is_empty(self) -> bool:
        return not self.count and not any(subgroup.count for subgroup in self.merging)

    def has_all_of(self, stream: WatchStreamState) -> bool:
        """Return whether every watcher of `stream` is in this group or one of its subgroups."""
        return sum(subgroup.streams.get(stream, 0) for subgroup in self.subgroups()) == len(stream.watchers)

    def peek(self, limit: int) -> list[Watcher]:
        """Return up to `limit` watchers without removing them. The list is empty only if the group is."""
        self.continue_merge(limit)
        return list(islice(chain.from_iterable(topic.watchers for topic in self.topics.values()), limit))

    def merge(self, other: WatcherGroup) -> WatcherGroup:
        """Merge two groups that have the same cursor, and return the larger one, which absorbs the other."""
        large, small = (self, other) if self.count >= other.count else (other, self)
        large.merging += small.subgroups()
        small.merging = []
        large.continue_merge(STEP_ITEMS)
        return large

    def continue_merge(self, limit: int) -> None:
        """Move about `limit` watchers from the merging groups into this one."""
        while self.merging and limit > 0:
            subgroup = self.merging[-1]
            watchers = subgroup.peek(limit)
            for watcher in watchers:
                subgroup.remove(watcher)
                self.add(watcher)
            limit -= len(watchers) + 1
            if not subgroup.count:
                self.merging.pop()
