"""Collects the encoded watch events of a few revisions, and tracks the cost of delivering them.

Events are grouped by `WatchTopic`, the set of watchers that share a filter.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.watch.responses import encode_event
from quorate.services.etcd.watch.watcher_group import WatchTopic

MAX_STEP_BYTES: Final = 256 << 10
"""Event bytes per catch-up step."""
MAX_STEPS_PER_REVISION: Final = 4
"""A revision that costs more than this many steps is delivered by `bulk_fanout`."""
HIGH_FANOUT_RATIO: Final = 8

Event: TypeAlias = tuple[int, bytes]
"""The revision of an event, and the event encoded as a field of a WatchResponse."""


class EventBatch:
    """The encoded etcd watch events of a few revisions, grouped by topic, with the cost of delivering them."""

    __slots__ = (
        "_bytes_before_revision",
        "_cost_before_revision",
        "_step_budget",
        "by_topic",
        "change_count",
        "cost",
        "events_bytes",
    )

    def __init__(self, step_budget: int) -> None:
        self._step_budget = step_budget
        self.by_topic: dict[WatchTopic, list[Event]] = {}
        """The events of each topic, in revision order."""
        self.change_count = 0
        """Number of changes examined."""
        self.cost = 0
        self.events_bytes = 0
        """Like `cost`, this counts an event once per watcher."""
        self._cost_before_revision = 0
        self._bytes_before_revision = 0

    def is_full(self) -> bool:
        return self.cost >= self._step_budget or self.events_bytes >= MAX_STEP_BYTES

    def has_high_fanout(self) -> bool:
        """Return whether a few changes used up the budget. Delivering more of them together then saves responses."""
        return self.cost >= self._step_budget > HIGH_FANOUT_RATIO * self.change_count

    def begin_revision(self) -> None:
        self._cost_before_revision = self.cost
        self._bytes_before_revision = self.events_bytes

    def is_revision_too_large(self) -> bool:
        """Return whether the current revision alone costs more than `MAX_STEPS_PER_REVISION` steps."""
        return (
            self.cost - self._cost_before_revision > MAX_STEPS_PER_REVISION * self._step_budget
            or self.events_bytes - self._bytes_before_revision > MAX_STEPS_PER_REVISION * MAX_STEP_BYTES
        )

    def discard_revision(self, revision: int) -> None:
        """Remove the events of the last revision, which was only partly added."""
        for topic, events in [*self.by_topic.items()]:
            while events and events[-1][0] == revision:
                events.pop()
            if not events:
                del self.by_topic[topic]

    def take_events(self) -> dict[WatchTopic, list[Event]]:
        """Remove and return the events. More can be added afterwards, and the cost keeps accumulating."""
        by_topic, self.by_topic = self.by_topic, {}
        return by_topic

    def add(self, version: KeyVersion, topics: Sequence[WatchTopic], store: EtcdStore) -> None:
        """Add the event for `version` to each of the `topics` that wants it, encoding each variant only once."""
        self.change_count += 1
        self.cost += 1 + len(topics)
        without_prev_kv = with_prev_kv = b""
        for topic in topics:
            watch_filter = topic.watch_filter
            if not (watch_filter.wants_puts if version.version else watch_filter.wants_deletes):
                continue
            if watch_filter.wants_prev_kv and version.version != 1:
                if not with_prev_kv:
                    with_prev_kv = encode_event(version, store.version_before(version))
                event = with_prev_kv
            else:
                if not without_prev_kv:
                    without_prev_kv = encode_event(version, None)
                event = without_prev_kv
            self.by_topic.setdefault(topic, []).append((version.mod_revision, event))
            self.cost += len(topic.watchers)
            self.events_bytes += len(event) * len(topic.watchers)
