"""Events of some revisions, for the topics that they concern, and what it cost to find them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.store.store import Store
from quorate.services.etcd.watch.responses import encode_event
from quorate.services.etcd.watch.watcher_group import Topic

STEP_BYTES: Final = 256 << 10
"""Of events in a step of catching up."""
HEAVY_STEPS: Final = 4
"""A revision that takes more steps than this is told by `masses`."""
DENSITY: Final = 8

Event: TypeAlias = tuple[int, bytes]
"""(revision, event as a field of the response)"""


class News:
    __slots__ = ("_bytes_before", "_max_steps", "_steps_before", "by_topic", "changes", "events_bytes", "steps")

    def __init__(self, max_steps: int) -> None:
        self._max_steps = max_steps
        self.by_topic: dict[Topic, list[Event]] = {}
        """In their order."""
        self.changes = 0
        """Looked at."""
        self.steps = 0
        self.events_bytes = 0
        """Both count an event once for each watch."""
        self._steps_before = 0
        self._bytes_before = 0

    def is_enough(self) -> bool:
        return self.steps >= self._max_steps or self.events_bytes >= STEP_BYTES

    def is_dense(self) -> bool:
        """Few changes were many events: who tells more of them at once sends fewer responses."""
        return self.steps >= self._max_steps > DENSITY * self.changes

    def begin_revision(self) -> None:
        self._steps_before = self.steps
        self._bytes_before = self.events_bytes

    def is_heavy(self) -> bool:
        """The present revision alone takes several steps."""
        return (
            self.steps - self._steps_before > HEAVY_STEPS * self._max_steps
            or self.events_bytes - self._bytes_before > HEAVY_STEPS * STEP_BYTES
        )

    def forget(self, revision: int) -> None:
        """The last one, of which not all was noted."""
        for topic, events in [*self.by_topic.items()]:
            while events and events[-1][0] == revision:
                events.pop()
            if not events:
                del self.by_topic[topic]

    def take(self) -> dict[Topic, list[Event]]:
        """The events; more may be noted then, and the cost goes on counting."""
        by_topic, self.by_topic = self.by_topic, {}
        return by_topic

    def note(self, version: Version, topics: Sequence[Topic], store: Store) -> None:
        self.changes += 1
        self.steps += 1 + len(topics)
        plain = with_previous = b""
        for topic in topics:
            subject = topic.subject
            if not (subject.wants_puts if version.version else subject.wants_deletes):
                continue
            if subject.wants_previous and version.version != 1:
                if not with_previous:
                    with_previous = encode_event(version, store.version_before(version))
                event = with_previous
            else:
                if not plain:
                    plain = encode_event(version, None)
                event = plain
            self.by_topic.setdefault(topic, []).append((version.mod_revision, event))
            self.steps += len(topic.watches)
            self.events_bytes += len(event) * len(topic.watches)
