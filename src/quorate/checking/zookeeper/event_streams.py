"""Checks that each ZooKeeper connection receives exactly the watch events that `TreeModel` predicts for it.

The events must arrive in the model's order, once each, and before any reply at or after their zxid. As in ZooKeeper, a
change that a watcher may not read still uses up its one-shot watch, and persistent watches miss the changes that happen
while the client is disconnected.

An event is *optional* if the client cannot know whether it is due, because the change happened at one of these times:

- After a reconnection and before its first reply, while the server was restoring the watches.
- Between the replies before and after new credentials, if only those credentials may read it.
- In a large command, whose events the server was already delivering when a watch or an identity was added.

A restored one-shot watch may have fired or been used up at an unknown time, so its next event is optional too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple, TypeAlias

from quorate.checking.zookeeper.model import READ, ModelEvent, is_allowed, is_in_subtree
from quorate.checking.zookeeper.records import (
    NO_NODE,
    Call,
    CallType,
    History,
    Identity,
    ReceivedEvent,
    Session,
    WatchKind,
    ZooKeeperViolation,
)
from quorate.net.wire.zookeeper.protocol import EventType

MAX_SMALL_COMMAND_EVENTS: Final = 100
"""The server delivers the events of a command all at once if there are at most this many."""

_OneShotWatch: TypeAlias = tuple[WatchKind, str]


class _Expected(NamedTuple):
    """A change that triggers a connection's watches. An unreadable one is kept only for error messages."""

    event: ModelEvent
    is_required: bool
    is_readable: bool


class _ExpectedEvents:
    """The changes that trigger one connection's watches. A position is the index of the next change to match."""

    def __init__(self, changes: list[_Expected]) -> None:
        self.changes = changes
        self.next_required = [len(changes)] * (len(changes) + 1)
        """For each position, the index of the next required event, or the length if there is none."""
        for index in reversed(range(len(changes))):
            self.next_required[index] = index if changes[index].is_required else self.next_required[index + 1]

    def find(self, position: int, received: ReceivedEvent) -> Iterator[int]:
        """Yield the indexes of the first optional event and of the next required one, if they match `received`."""
        changes, required = self.changes, self.next_required[position]
        for index in range(position, required):
            if changes[index].is_readable and _reports(received, changes[index].event):
                yield index
                break
        if required < len(changes) and _reports(received, changes[required].event):
            yield required

    def without_redundant(self, positions: list[int]) -> list[int]:
        """Sort `positions`, and drop those that an earlier one can reach by skipping optional events."""
        return sorted({self.next_required[p]: p for p in sorted(positions, reverse=True)}.values())

    def describe_due(self, position: int) -> str:
        required = self.next_required[position]
        return _describe(self.changes[required].event) if required < len(self.changes) else "none"


def check_event_streams(history: History, events: Sequence[ModelEvent]) -> Iterator[ZooKeeperViolation]:
    """Yield the first violation of each session, given the model's changes in order."""
    counts = Counter(event.zxid for event in events)
    large_zxids = frozenset(zxid for zxid, count in counts.items() if count > MAX_SMALL_COMMAND_EVENTS)
    replies: dict[int, list[Call]] = {}
    for call in history.calls:
        if call.has_reliable_zxid() and call.kind is not CallType.CLOSE:
            replies.setdefault(call.session, []).append(call)
    for number, calls in replies.items():
        session = history.sessions[number]
        if session.events or any(call.modeled for call in calls):
            violation = _SessionStream(session, events, large_zxids).check(calls)
            if violation is not None:
                yield violation


class _SessionStream:
    """Follows the watches of one session through its connections, and matches its events with the expected ones."""

    def __init__(self, session: Session, events: Sequence[ModelEvent], large_zxids: frozenset[int]) -> None:
        self._session = session
        self._events = events
        self._large_zxids = large_zxids
        self._persistent: set[str] = set()
        self._recursive: set[str] = set()
        self._unfired: set[_OneShotWatch] = set()
        """The one-shot watches for which the client has received no event, and which it will therefore restore."""
        self._one_shot: dict[_OneShotWatch, bool] = {}
        """The one-shot watches that the server may have, and whether it certainly has them."""
        self._identities: tuple[Identity, ...] = ()
        self._zxid = 0
        """The zxid of the last reply."""
        self._changed_zxid = 0
        """The zxid of the last reply that confirmed a new connection, persistent watch or identity."""

    def check(self, replies: Sequence[Call]) -> ZooKeeperViolation | None:
        messages: list[Call | ReceivedEvent] = [*replies, *self._session.events]
        messages.sort(key=lambda message: message.arrival)
        for _, group in groupby(messages, _connection_of):
            if (violation := self._check_connection([*group])) is not None:
                return violation
        return None

    def _check_connection(self, messages: list[Call | ReceivedEvent]) -> ZooKeeperViolation | None:
        restored_paths = {path for _, path in self._unfired}
        changes, due_counts = self._predict(messages)
        expected = _ExpectedEvents(changes)
        # Because of optional events, the messages so far may correspond to several positions in `changes`.
        positions = [0]
        for message in messages:
            if isinstance(message, Call):
                restored_paths.clear()
                due_count = due_counts[message]
                remaining = [max(p, due_count) for p in positions if expected.next_required[p] >= due_count]
                if not remaining:
                    missed = expected.describe_due(positions[-1])
                    text = f"received a reply at zxid 0x{message.zxid:x} without the event {missed}"
                    return self._violation("watches", text, message.returned_at or 0.0)
                self._unfired.update(_watch_set_by(message))
            else:
                remaining = [index + 1 for position in positions for index in expected.find(position, message)]
                if message.path in restored_paths:
                    # The server reports what a restored one-shot watch has missed.
                    remaining += positions
                if not remaining:
                    return self._report_unexpected(message, expected, positions[-1])
                self._unfired.difference_update(_watches_fired_by(message.event_type, message.path))
            positions = expected.without_redundant(remaining)
        return None

    def _predict(self, messages: list[Call | ReceivedEvent]) -> tuple[list[_Expected], dict[Call, int]]:
        """Return the events that a connection can receive, and how many of them must precede each reply."""
        self._one_shot = dict.fromkeys(self._unfired, False)
        expected: list[_Expected] = []
        due_counts: dict[Call, int] = {}
        for call in messages:
            if not isinstance(call, Call):
                continue
            is_restoring = not due_counts
            expected += self._trigger_watches(call.zxid, call.identities, is_restoring)
            due_counts[call] = len(expected)
            adds_watch = call.kind is CallType.ADD_WATCH and call.is_ok()
            if adds_watch:
                (self._recursive if call.modeled[0].recursive else self._persistent).add(call.path)
            if is_restoring or adds_watch or call.identities != self._identities:
                self._changed_zxid = call.zxid
            self._one_shot.update(dict.fromkeys(_watch_set_by(call), True))
            self._zxid, self._identities = call.zxid, call.identities
        if self._events and (expected or any(isinstance(message, ReceivedEvent) for message in messages)):
            expected += self._trigger_watches(self._events[-1].zxid, self._session.identities, not due_counts)
        return expected, due_counts

    def _trigger_watches(
        self, until_zxid: int, new_identities: tuple[Identity, ...], is_restoring: bool
    ) -> Iterator[_Expected]:
        """Yield the watched changes since the last reply, and remove the one-shot watches that they use up."""
        events = self._events
        if not (self._persistent or self._recursive or self._one_shot):
            return
        for event in events[bisect_right(events, self._zxid, key=_zxid) : bisect_right(events, until_zxid, key=_zxid)]:
            is_watched = is_certain = event.path in self._persistent or (
                event.event_type != EventType.CHILDREN_CHANGED
                and any(is_in_subtree(event.path, root) for root in self._recursive)
            )
            for watch in _watches_fired_by(event.event_type, event.path):
                if watch in self._one_shot:
                    is_watched = True
                    is_certain |= not is_restoring and self._one_shot.pop(watch)
            if is_watched:
                is_partial = event.zxid == self._changed_zxid + 1 and event.zxid in self._large_zxids
                is_due = is_certain and not is_restoring and not is_partial
                is_required = is_due and is_allowed(event.acl, self._identities, READ)
                yield _Expected(event, is_required, is_required or is_allowed(event.acl, new_identities, READ))

    def _report_unexpected(
        self, received: ReceivedEvent, expected: _ExpectedEvents, position: int
    ) -> ZooKeeperViolation:
        for event, _, _ in expected.changes[position : expected.next_required[position]]:
            if _reports(received, event):
                text = f"received the event {_describe(event)}, but may not read a znode with the ACL {event.acl}"
                return self._violation("permissions", text, received.at)
        due = expected.describe_due(position)
        text = f"received the event {EventType(received.event_type).name} {received.path}, expected {due}"
        return self._violation("watches", text, received.at)

    def _violation(self, check: str, text: str, at: float) -> ZooKeeperViolation:
        return ZooKeeperViolation(check, f"session {self._session.number} {text}", at, self._session.number)


def _reports(received: ReceivedEvent, event: ModelEvent) -> bool:
    return received.event_type == event.event_type and received.path == event.path


def _watch_set_by(call: Call) -> tuple[_OneShotWatch, ...]:
    """Return the one-shot watch that a reply confirms, if any. The server treats an exist watch as a data watch."""
    is_set = call.is_ok() or (call.kind is CallType.EXISTS and call.code == NO_NODE)
    if not (is_set and call.modeled and call.modeled[0].watch):
        return ()
    return ((WatchKind.CHILD if call.kind is CallType.CHILDREN else WatchKind.DATA, call.path),)


def _watches_fired_by(event_type: int, path: str) -> tuple[_OneShotWatch, ...]:
    if event_type == EventType.DELETED:
        return (WatchKind.DATA, path), (WatchKind.CHILD, path)
    return ((WatchKind.CHILD if event_type == EventType.CHILDREN_CHANGED else WatchKind.DATA, path),)


def _connection_of(message: Call | ReceivedEvent) -> int:
    return message.reply_connection if isinstance(message, Call) else message.connection


def _zxid(event: ModelEvent) -> int:
    return event.zxid


def _describe(event: ModelEvent) -> str:
    return f"{EventType(event.event_type).name} {event.path} of zxid 0x{event.zxid:x}"
