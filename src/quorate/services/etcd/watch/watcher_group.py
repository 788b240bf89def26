"""Watches in groups, each of which has one place in the history.

A *topic* is what watches can have in common: range, filters, whether they want what was before.  Watches of a topic
see the same events as the same bytes.  A *group* holds the watches that were told of the same revisions, by topic: one
group is up to date, the others are behind it, each somewhere else.

Two groups that come to the same place become one.  The watches of the smaller one move, so a watch moves seldom however
many groups meet; where they are many they move in pieces, and the smaller group is a *part* of the larger meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from typing import Final, NamedTuple

from quorate.net.grpc.api import Call
from quorate.services.etcd.watch.memory_quota import WATCH_BYTES, Account
from quorate.services.etcd.watch.range_index import RangeIndex
from quorate.services.etcd.watch.responses import watch_id_field

MOVED_AT_ONCE: Final = 2_000
"""Watches that go from one group to another: some milliseconds."""


class Subject(NamedTuple):
    """What a topic is about."""

    key: bytes
    end: bytes
    """As in `index`."""
    wants_previous: bool
    wants_puts: bool
    wants_deletes: bool


class StreamState:
    """The watches of one Watch call, and the call's flow-control state."""

    __slots__ = ("account", "call", "resumed", "room", "turn", "user", "waiting", "watches")

    def __init__(self, call: Call, account: Account) -> None:
        self.call: Final = call
        self.account: Final = account
        """Of its connection."""
        self.watches: dict[int, Watch] = {}
        self.waiting: dict[Watch, int] = {}
        """Watches that go on when the client has read what was sent -> the revision from which on."""
        self.resumed: Watch | None = None
        """The last of those that went on."""
        self.turn = 0
        self.room = 0
        """Bytes that may still be sent in turn `turn` of `Teller`."""
        self.user = ""
        """Whose it is.  Empty: it has no watches, or there were no users when they were created."""


class Watch:
    """What one client's watch is, and where it is in the history."""

    __slots__ = (
        "group",
        "held_bytes",
        "id_field",
        "may_split",
        "start",
        "stream",
        "subject",
        "wants_progress",
        "was_told",
        "watch_id",
    )

    def __init__(
        self, stream: StreamState, watch_id: int, subject: Subject, start: int, may_split: bool, wants_progress: bool
    ) -> None:
        self.stream: Final = stream
        self.watch_id: Final = watch_id
        self.id_field: Final = watch_id_field(watch_id)
        self.subject: Final = subject
        self.held_bytes: Final = WATCH_BYTES + len(subject.key) + len(subject.end)
        self.start: Final = start
        """It is not told of earlier revisions."""
        self.may_split: Final = may_split
        self.wants_progress: Final = wants_progress
        self.was_told = False
        """Of an event since the last time for progress."""
        self.group: Group | None = None
        """None while it waits for its client to read, and when it is over."""


class Topic:
    """The watches of a group that are about one subject."""

    __slots__ = ("subject", "watches")

    def __init__(self, subject: Subject) -> None:
        self.subject: Final = subject
        self.watches: dict[Watch, None] = {}


class Group:
    """Watches that were told of all before revision `cursor`, and of nothing from there on."""

    __slots__ = ("count", "cursor", "index", "joining", "streams", "topics")

    def __init__(self, cursor: int) -> None:
        self.cursor = cursor
        self.count = 0
        """Those of `joining` apart."""
        self.streams: dict[StreamState, int] = {}
        """How many of a stream's watches are in it, so that nobody has to look at each whether all are."""
        self.topics: dict[Subject, Topic] = {}
        self.index: RangeIndex[Topic] = RangeIndex()
        self.joining: list[Group] = []
        """Groups at the same place, whose watches are yet to move here."""

    def add(self, watch: Watch) -> None:
        subject = watch.subject
        topic = self.topics.get(subject)
        if topic is None:
            topic = self.topics[subject] = Topic(subject)
            self.index.add(subject.key, subject.end, topic)
        topic.watches[watch] = None
        watch.group = self
        self.count += 1
        self.streams[watch.stream] = self.streams.get(watch.stream, 0) + 1

    def remove(self, watch: Watch) -> None:
        """One that is in it."""
        subject = watch.subject
        topic = self.topics[subject]
        del topic.watches[watch]
        watch.group = None
        self.count -= 1
        self.streams[watch.stream] -= 1
        if not self.streams[watch.stream]:
            del self.streams[watch.stream]
        if not topic.watches:
            del self.topics[subject]
            self.index.remove(subject.key, subject.end, topic)

    def parts(self) -> Sequence[Group]:
        """The group itself, and those that join it."""
        return (self, *self.joining)

    def is_empty(self) -> bool:
        return not self.count and not any(part.count for part in self.joining)

    def has_all_of(self, stream: StreamState) -> bool:
        return sum(part.streams.get(stream, 0) for part in self.parts()) == len(stream.watches)

    def some(self, max_watches: int) -> list[Watch]:
        """None only where it is empty."""
        self.gather(max_watches)
        return list(islice(chain.from_iterable(topic.watches for topic in self.topics.values()), max_watches))

    def join(self, other: Group) -> Group:
        """Both in one, at the place of both."""
        large, small = (self, other) if self.count >= other.count else (other, self)
        large.joining += small.parts()
        small.joining = []
        large.gather(MOVED_AT_ONCE)
        return large

    def gather(self, max_watches: int) -> None:
        """Move about so many watches of those that join here."""
        while self.joining and max_watches > 0:
            part = self.joining[-1]
            watches = part.some(max_watches)
            for watch in watches:
                part.remove(watch)
                self.add(watch)
            max_watches -= len(watches) + 1
            if not part.count:
                self.joining.pop()
