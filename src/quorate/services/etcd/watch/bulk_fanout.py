"""Changes that take many turns to tell: of a huge revision, of large values, or to very many watches.

They are gathered, whole revisions together, and then found for one topic after the other: so nothing is held but what
the store holds anyway, and the events of one topic.  These are encoded once for all its watches, and not at all where
no client has room for them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import accumulate, islice, repeat
from operator import attrgetter, le
from typing import Final

from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.pipeline.read_scheduler import MAX_BODY_BYTES
from quorate.services.etcd.store.store import Compacted, Store
from quorate.services.etcd.watch.event_batch import Event
from quorate.services.etcd.watch.range_index import NO_END, SINGLE
from quorate.services.etcd.watch.responses import encode_event
from quorate.services.etcd.watch.sender import Bulletin, DeferredBulletin, Teller, first_response
from quorate.services.etcd.watch.watcher_group import Group, StreamState, Subject, Topic, Watch

GATHERED_STEPS: Final = 4
"""Changes of further revisions are gathered for so many steps."""
GATHERED_BYTES: Final = 4 << 20
"""No further revision is gathered once the keys and values reach this size, so that other groups get their turn."""
STEP_BYTES: Final = 4 << 20
"""Copied in a step."""
ENCODED_BYTES: Final = 32 << 20
"""The events of a larger revision are only measured here, and are encoded as each client reads them."""
PART_EVENTS: Final = 250
"""The most events in a deferred part: about half a millisecond of encoding."""
TOPIC_STEPS: Final = 4
_mod_revision: Final = attrgetter("mod_revision")


class Changes:
    """Of whole revisions, found by range."""

    def __init__(self) -> None:
        self._versions: list[Version] = []
        self._keys: list[bytes] = []
        """Of `_versions`, or sorted."""
        self._places: list[int] | None = None
        """Where each of the sorted keys is in `_versions`; None where these are sorted: what one deletion did is."""
        self._is_sorted = True

    def __len__(self) -> int:
        return len(self._versions)

    def add(self, versions: list[Version]) -> None:
        """The next ones."""
        if not versions:
            return
        keys = [version.key for version in versions]
        self._is_sorted = (
            self._is_sorted
            and (not self._keys or self._keys[-1] <= keys[0])
            and all(map(le, keys, islice(keys, 1, None)))
        )
        self._keys += keys
        self._versions += versions

    def sort(self) -> None:
        """Once all are there."""
        if not self._is_sorted:
            self._places = sorted(range(len(self._keys)), key=self._keys.__getitem__)
            self._keys = [self._keys[place] for place in self._places]

    def of(self, subject: Subject) -> list[Version]:
        """In their order."""
        first = bisect_left(self._keys, subject.key)
        if subject.end == SINGLE:
            stop = bisect_right(self._keys, subject.key, first)
        else:
            stop = len(self._keys) if subject.end == NO_END else bisect_left(self._keys, subject.end, first)
        if first == stop:
            return []
        if self._places is None:
            found = self._versions[first:stop]
        else:
            found = [self._versions[place] for place in sorted(self._places[first:stop])]
        if subject.wants_puts and subject.wants_deletes:
            return found
        return [version for version in found if (subject.wants_puts if version.version else subject.wants_deletes)]


class Masses:
    """Tells one group at a time, in steps that are as long as those of catching up, or copy some megabytes."""

    def __init__(
        self,
        store: Store,
        header: HeaderWriter,
        teller: Teller,
        options: EtcdOptions,
        wait: Callable[[Watch, int], None],
        give_up: Callable[[Watch], None],
    ) -> None:
        """`wait` as for `Teller`; `give_up` ends a watch whose response is too large for a gRPC message."""
        self._store = store
        self._header = header
        self._teller = teller
        self._max_steps = options.watch_step
        self._max_rounds = options.watch_rounds
        self._response_bytes = options.watch_response_bytes
        self._wait = wait
        self._give_up = give_up
        self._spent = 0
        """Steps of this turn."""

    def tell(self, group: Group, stop: int) -> Iterator[None]:
        """Tell a group, which is nobody else's meanwhile, of the next revisions before `stop`: a step each time.

        Where a compaction overtakes it at once, it stays where it is.
        """
        changes = Changes()
        try:
            next_revision = yield from self._gather(changes, group.cursor, stop)
        except Compacted:
            return
        changes.sort()
        yield
        self._teller.begin_turn()
        for topic in [*group.topics.values()]:
            versions = changes.of(topic.subject)
            if versions:
                yield from self._tell_topic(group, topic, versions, next_revision - 1)
            if self._is_spent(TOPIC_STEPS if versions else 1):
                yield
                self._teller.begin_turn()
        group.cursor = next_revision

    def _gather(self, changes: Changes, start: int, stop: int) -> Generator[None, None, int]:
        """The revision behind them.  Once there are enough, the last one is still gathered whole.  Raises Compacted."""
        max_changes = GATHERED_STEPS * self._max_steps
        versions = self._store.some_changes(start, 0, max_changes)
        if versions:
            sizes = [*accumulate(len(version.key) + len(version.value) for version in versions)]
            last = min(bisect_left(sizes, GATHERED_BYTES), len(versions) - 1)
            if last < len(versions) - 1 or len(versions) == max_changes:
                stop = min(stop, versions[last].mod_revision + 1)
        while True:
            end = bisect_left(versions, stop, key=_mod_revision)
            changes.add(versions[:end])
            if end < max_changes:
                return stop
            yield
            versions = self._store.some_changes(start, len(changes), max_changes)

    def _tell_topic(self, group: Group, topic: Topic, versions: list[Version], revision: int) -> Iterator[None]:
        """Send these changes to the watches of a topic.  The header of the last response has this revision."""
        cursor = group.cursor
        while topic.watches:
            sent = yield from self._tell_response(group, topic, versions, revision, cursor)
            if sent in (0, len(versions)):
                return
            versions = versions[sent:]
            cursor = versions[0].mod_revision

    def _tell_response(
        self, group: Group, topic: Topic, versions: list[Version], revision: int, cursor: int
    ) -> Generator[None, None, int]:
        """Send one response with the first of these changes, and return how many it holds (0 if no client had room).

        Clients that read are waited for, but not for long.  The other watches leave the group and resume at `cursor`.
        """
        left: dict[StreamState, list[Watch]] = {}
        for watch in topic.watches:
            left.setdefault(watch.stream, []).append(watch)
        bulletin: Bulletin | DeferredBulletin | None = None
        for _ in range(self._max_rounds):
            ready = [watches for watches in left.values() if self._teller.has_room(watches[-1])]
            if not ready:
                break
            if bulletin is None:
                bulletin = yield from self._write(topic.subject, versions, revision)
                if bulletin.size_bytes > STEP_BYTES:
                    yield
                self._teller.begin_turn()
            for watches in ready:
                yield from self._tell_some(group, watches, bulletin, cursor)
            left = {stream: watches for stream, watches in left.items() if watches}
            if not left:
                break
            yield
            self._teller.begin_turn()
        for watches in left.values():
            for watch in watches:
                if watch.group is group:
                    self._wait(watch, cursor)
                if self._is_spent(1):
                    yield
        return 0 if bulletin is None else bulletin.count

    def _tell_some(
        self, group: Group, watches: list[Watch], bulletin: Bulletin | DeferredBulletin, cursor: int
    ) -> Iterator[None]:
        """Those of one stream for which there is room."""
        steps = 1 + bulletin.size_bytes * self._max_steps // STEP_BYTES
        while watches and self._teller.has_room(watches[-1]):
            watch = watches.pop()
            if watch.group is not group:
                continue  # It has ended meanwhile.
            if isinstance(bulletin, Bulletin):
                self._teller.tell(watch, bulletin, cursor)
            elif watch.may_split or bulletin.size_bytes <= MAX_BODY_BYTES or watch.start > bulletin.revision:
                self._teller.tell_deferred(watch, bulletin)
            else:
                self._give_up(watch)
            if self._is_spent(steps):
                yield
                self._teller.begin_turn()

    def _is_spent(self, steps: int) -> bool:
        """Whether the turn of the loop should end after this."""
        self._spent += steps
        if self._spent < self._max_steps:
            return False
        self._spent = 0
        return True

    def _write(
        self, subject: Subject, versions: list[Version], revision: int
    ) -> Generator[None, None, Bulletin | DeferredBulletin]:
        """Encode the first response of these changes."""
        events: list[Event] = []
        size_bytes = step_bytes = 0
        for number, version in enumerate(versions, 1):
            event = encode_event(version, self._previous(subject, version))
            events.append((version.mod_revision, event))
            size_bytes += len(event)
            step_bytes += len(event)
            is_first_revision = version.mod_revision == events[0][0]
            if is_first_revision and size_bytes > ENCODED_BYTES:
                events.clear()
                return (yield from self._measure(subject, versions, revision))
            if not is_first_revision and size_bytes > self._response_bytes:
                break
            if number % self._max_steps == 0 or step_bytes > STEP_BYTES:
                step_bytes = 0
                yield
        part = first_response(events, self._response_bytes)
        return Bulletin(self._header.write(revision if len(part) == len(versions) else part[-1][0]), part)

    def _measure(
        self, subject: Subject, versions: list[Version], revision: int
    ) -> Generator[None, None, DeferredBulletin]:
        """Divide the first revision of these changes into parts that hold only references to the stored versions."""
        first_revision = versions[0].mod_revision
        count = bisect_right(versions, first_revision, key=_mod_revision)
        parts: list[DeferredPart] = []
        batch: list[Version] = []
        previous: list[Version | None] = []
        part_bytes = step_bytes = 0
        for number, version in enumerate(islice(versions, count), 1):
            before = self._previous(subject, version)
            size_bytes = len(encode_event(version, before))
            if batch and (part_bytes + size_bytes > CHUNK_BYTES or len(batch) == PART_EVENTS):
                parts.append(_defer(batch, previous, part_bytes))
                batch, previous, part_bytes = [], [], 0
            batch.append(version)
            if subject.wants_previous:
                previous.append(before)
            part_bytes += size_bytes
            step_bytes += size_bytes
            if number % self._max_steps == 0 or step_bytes > STEP_BYTES:
                step_bytes = 0
                yield
        parts.append(_defer(batch, previous, part_bytes))
        header = self._header.write(revision if count == len(versions) else first_revision)
        return DeferredBulletin(header, first_revision, parts, count)

    def _previous(self, subject: Subject, version: Version) -> Version | None:
        """Return the `prev_kv` of an event."""
        return self._store.version_before(version) if subject.wants_previous and version.version != 1 else None


def _defer(versions: list[Version], previous: list[Version | None], size_bytes: int) -> DeferredPart:
    encode = partial(_encode_events, tuple(versions), tuple(previous))
    return DeferredPart(encode, size_bytes, len(versions) + len(previous))


def _encode_events(versions: Sequence[Version], previous: Sequence[Version | None]) -> bytes:
    return b"".join(map(encode_event, versions, previous or repeat(None)))
