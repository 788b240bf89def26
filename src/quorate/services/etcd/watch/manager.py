"""Watches: clients are told of each change of their keys once, in the order of revisions.

No watch has a queue.  All watches that are up to date are one group; what a batch changed is read from the history
once, encoded once for all that see it alike, and sent in the same call in which it was applied (`advance`).  A watch
that starts in the past, or whose client does not read, is in no such group: it has a revision, its *cursor*, from which
on it is yet to be told, and catches up from the history a piece at a time (`laggards`).  So who does not read costs
what lies in its call's buffer (`telling`), and a number.

Exact, because a cursor is all there is to know: the history from a revision on is the same however often it is read,
and on every replica, also on one that a snapshot brought up to date.  Only a compaction takes away from it, of what is
before its revision; a watch that has yet to be told of that is canceled.

Whatever clients ask for, a turn of the loop does a bounded part of it.  A batch that is too much to be told at once
leaves the whole group behind, which then catches up as any other; and what is too much for a step of that is told in
many (`masses`).  Watches that end by the thousand, with their connection or by a compaction, do so in steps as well.

Any `send` can close streams before it returns, its own or another: a node that holds too much unsent data closes its
slowest connection.  So a loop that sends must check again that each watch or stream still exists.

Where etcd 3.4 and this differ: a request for progress is answered only when all watches of the stream were told of all
up to the revision in the answer (as etcd 3.6 does; 3.4 answers at once, and a client that trusts it misses what its
lagging watches were not told yet).  Several requests that wait, or came in one turn of the loop, are one answer: it
says all that they asked.  A watch that compaction ended is forgotten, and its id is free.  Of one batch, a watch gets
one response with all revisions, under the header of the last, unless that exceeds `watch_response_bytes`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.unsent_responses import UnsentResponses
from quorate.services.etcd.store.store import Store
from quorate.services.etcd.watch import responses, sender
from quorate.services.etcd.watch.bulk_fanout import Masses
from quorate.services.etcd.watch.event_batch import News
from quorate.services.etcd.watch.memory_quota import STREAM_BYTES, Memory
from quorate.services.etcd.watch.sender import Bulletin, Teller, first_response
from quorate.services.etcd.watch.stream import WatchStream
from quorate.services.etcd.watch.unsynced_groups import Laggards, common_start
from quorate.services.etcd.watch.watcher_group import Group, StreamState, Subject, Watch
from quorate.wire.etcd.errors import EtcdError, Refusal

FRAGMENT_OVERHEAD_BYTES: Final = 512 << 10
"""etcd splits a response that is larger than a request may be, and this."""
STEPS_AT_ONCE: Final = 4
"""A batch is told at once where it has as many changes and responses as so many steps of catching up, or fewer."""
BYTES_AT_ONCE: Final = 32 << 20
TOO_LARGE: Final = "etcdserver: the events of one revision exceed the 4 GiB limit of gRPC; watch with fragment=true"


class Watching:
    """All watches of one door."""

    def __init__(self, store: Store, header: HeaderWriter, callers: Callers, options: EtcdOptions) -> None:
        self._store = store
        self._callers = callers
        self._accounts = store.accounts
        self._judged = store.accounts.changes
        """Watches have the right to what they see, as of these changes of users and roles."""
        self._header = header
        self._progress_interval_ms = options.watch_progress_interval_ms
        self._max_steps = options.watch_step
        self._step_delay_s = options.watch_step_delay_ms / 1000
        self._response_bytes = options.watch_response_bytes
        self._unsent = UnsentResponses(store)
        fragment_bytes = options.max_request_bytes + FRAGMENT_OVERHEAD_BYTES
        self._teller = Teller(fragment_bytes, options.watch_turn_bytes, self._unsent, self._wait)
        self._masses = Masses(store, header, self._teller, options, self._wait, self._give_up)
        self._memory = Memory()
        self._synced = Group(store.revision + 1)
        self._laggards = Laggards()
        self._streams: dict[StreamState, None] = {}
        self._count = 0
        self._compacted_revision = store.compacted_revision
        self._now_ms = 0
        self._progress: dict[Watch, int] = {}
        """Watches that want to be told of progress, and when; the earliest first."""
        self._awaiting_progress: dict[StreamState, None] = {}
        """Streams whose clients asked for progress and were not answered yet."""
        self._just_asked: dict[StreamState, None] = {}
        """Those of them that asked in this turn of the loop; at its end they are looked at."""

        # What goes on in later turns of the loop.
        self._step_is_due = False
        self._mass: tuple[Group, Iterator[None]] | None = None
        """A group that `_masses` is telling."""
        self._resuming: dict[StreamState, None] = {}
        """Streams whose clients have read, and that have watches waiting."""
        self._overtaken: deque[Group] = deque()
        """By a compaction."""
        self._ended: dict[StreamState, None] = {}
        """Streams that are over, with watches that are yet to be forgotten."""
        self._room_to_forget = options.watch_step
        """Watches, in this turn."""

    def open(self, call: Call) -> WatchStream:
        """`quorate.net.grpc.api.Streaming.open`."""
        stream = WatchStream(self, call, self._memory.account(call.peer))
        if self._memory.take(stream.account, STREAM_BYTES):
            self._streams[stream] = None
        else:
            call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
        return stream

    def count(self) -> int:
        return self._count

    def some(self, limit: int) -> list[Watch]:
        """For people to see."""
        return [*islice(chain.from_iterable(stream.watches.values() for stream in self._streams), limit)]

    # --- what the door says ---

    def advance(self) -> None:
        """The store has applied a batch.  In the same call, so that nobody reads a change before it was told here."""
        if self._judged != self._accounts.changes:
            self._judge()
        synced = self._synced
        first, synced.cursor = synced.cursor, self._store.revision + 1
        if first < synced.cursor and not synced.is_empty():
            news = self._news_of(synced, first)
            if news is None:
                self._synced = Group(synced.cursor)
                synced.cursor = first
                self._fall_behind(synced)
            else:
                self._tell(news, first, None)
        self._look_for_compaction()

    def _news_of(self, group: Group, first: int) -> News | None:
        """From this revision on; None where they are too much to be told at once."""
        news = News(self._max_steps)
        finds = [part.index.find for part in group.parts()]
        room = most = STEPS_AT_ONCE * self._max_steps
        for version in self._store.just_applied(first):
            if version.mod_revision >= group.cursor:
                break  # Of a command that is half done.
            room -= 1
            for find in finds:
                topics = find(version.key)
                if topics:
                    room -= len(topics)
                    news.note(version, topics, self._store)
            if room < 0:
                return None
        is_much = news.events_bytes > BYTES_AT_ONCE or sum(len(topic.watches) for topic in news.by_topic) > most
        return None if is_much else news

    def restored(self) -> None:
        """The store is a later one: the same history and more, of which all watches are yet to be told."""
        self._judge()
        behind, self._synced = self._synced, Group(self._store.revision + 1)
        if behind.cursor == self._synced.cursor:
            self._synced = behind
        elif not behind.is_empty():
            self._fall_behind(behind)
        self._look_for_compaction()

    def tick(self, now_ms: int) -> None:
        """Called about every 50 ms: tells idle watches of progress, so many at a time."""
        self._now_ms = now_ms
        self._unsent.abort_outdated()
        for watch, due_ms in list(islice(self._progress.items(), self._max_steps)):
            if due_ms > now_ms:
                break
            if self._progress.pop(watch, None) is None:
                continue  # An earlier notification closed its stream.
            self._progress[watch] = now_ms + self._progress_interval_ms
            self._notify_progress(watch)

    # --- what streams say ---

    def create(
        self, stream: StreamState, watch_id: int, subject: Subject, start: int, may_split: bool, wants_progress: bool
    ) -> None:
        """`start` 0 is from now on; a negative one is as good as compacted where nothing was, as in etcd."""
        store = self._store
        if self._synced.is_empty():
            self._synced.cursor = store.revision + 1
        watch = Watch(stream, watch_id, subject, start or self._synced.cursor, may_split, wants_progress)
        if not self._memory.take(stream.account, watch.held_bytes):
            self.refuse(stream, EtcdError.TOO_MANY_REQUESTS.message)
            return
        stream.call.send(responses.created(self._header.write(store.revision), watch.id_field))
        if stream not in self._streams:  # The send closed it.
            self._memory.give_back(stream.account, watch.held_bytes)
            return
        if watch.start < store.compacted_revision:
            self._memory.give_back(stream.account, watch.held_bytes)
            self._tell_compacted(watch)
            return
        if wants_progress:
            self._progress[watch] = self._now_ms + self._progress_interval_ms
        stream.watches[watch_id] = watch
        self._count += 1
        if watch.start >= self._synced.cursor:
            self._synced.add(watch)
        else:
            self._go_on(watch, max(common_start(watch.start, self._synced.cursor), store.compacted_revision))

    def why_denied(self, stream: StreamState, key: bytes, end: bytes) -> str | None:
        """None where its client may watch these keys."""
        try:
            limits = self._callers.limits(stream.call)
            if limits is not None:
                limits.check_read(key, end)
                stream.user = limits.name
        except Refusal as refusal:
            return refusal.error.reason
        return None

    def _judge(self) -> None:
        """Rights have changed, and no watch outlives its right: before it is told of anything else, it ends.

        Where users were switched on and nobody knows whose a stream is, the whole call ends: clients that can log in
        open it again as somebody, and miss nothing.
        """
        self._judged = self._accounts.changes
        if not self._accounts.enabled:
            return
        for stream in [stream for stream in self._streams if stream.watches]:
            try:
                if not stream.user:
                    stream.user = self._callers.rights(stream.call).name
                    if not stream.user:
                        raise Refusal(EtcdError.NO_USER)
            except Refusal as refusal:
                stream.call.fail(Code.UNAVAILABLE, refusal.error.message)
                continue
            rights = self._accounts.rights(stream.user, self._accounts.revision)
            for watch in [*stream.watches.values()]:
                if watch.watch_id in stream.watches and not rights.may_read(watch.subject.key, watch.subject.end):
                    self._end(watch, rights.key_error.reason)

    def refuse(self, stream: StreamState, reason: str) -> None:
        stream.call.send(responses.refused(self._header.write(self._store.revision), reason))

    def cancel(self, watch: Watch) -> None:
        self._remove(watch)
        stream = watch.stream
        stream.call.send(responses.canceled(self._header.write(self._store.revision), watch.watch_id))
        self.answer_progress(stream)

    def close(self, stream: StreamState) -> None:
        if self._streams.pop(stream, self) is self:
            return  # It was refused.
        self._awaiting_progress.pop(stream, None)
        self._just_asked.pop(stream, None)
        self._resuming.pop(stream, None)
        self._ended[stream] = None
        self._forget_ended()

    def resume(self, stream: StreamState) -> None:
        """The client has read what was sent.  Its watches go on."""
        if stream.waiting:
            self._resuming[stream] = None
            self._schedule()
        self.answer_progress(stream)

    def request_progress(self, stream: StreamState) -> None:
        """However many come in one turn of the loop, they cost one answer."""
        self._awaiting_progress[stream] = None
        if not self._just_asked:
            asyncio.get_running_loop().call_soon(self._answer_just_asked)
        self._just_asked[stream] = None

    def _answer_just_asked(self) -> None:
        asked, self._just_asked = self._just_asked, {}
        for stream in asked:
            self.answer_progress(stream)

    def answer_progress(self, stream: StreamState) -> None:
        """If it was asked for, and all watches of the stream are up to date."""
        if stream not in self._awaiting_progress or stream.call.unsent_bytes() > sender.LOW_WATER_BYTES:
            return
        if self._synced.has_all_of(stream):
            del self._awaiting_progress[stream]
            header = self._header.write(self._synced.cursor - 1)
            stream.call.send(responses.progress(header, responses.NO_WATCH_ID))

    # --- places in the history ---

    def _go_on(self, watch: Watch, cursor: int) -> None:
        if cursor >= self._synced.cursor:
            self._synced.add(watch)
        else:
            self._laggards.add(watch, cursor)
            self._schedule()

    def _fall_behind(self, group: Group) -> None:
        self._laggards.put(group)
        self._schedule()

    def _wait(self, watch: Watch, cursor: int) -> None:
        """Until its client has read; it was told of all before `cursor`."""
        stream = watch.stream
        if stream in self._ended:
            return
        assert watch.group is not None
        watch.group.remove(watch)
        # Asking for it is what the call answers with `writable`.
        if stream.call.unsent_bytes() > sender.LOW_WATER_BYTES:
            stream.waiting[watch] = cursor
        else:
            self._go_on(watch, cursor)

    def _remove(self, watch: Watch) -> None:
        self._leave(watch)
        self._forget(watch)

    def _is_behind(self, watch: Watch) -> bool:
        """On its way to what is up to date."""
        return watch.group is not None and watch.group not in self._synced.parts()

    def _leave(self, watch: Watch) -> None:
        group = watch.group
        if group is None:
            del watch.stream.waiting[watch]
        else:
            group.remove(watch)
            self._laggards.drop_if_empty(group)

    def _forget(self, watch: Watch) -> None:
        """One that is nowhere in the history any more."""
        stream = watch.stream
        del stream.watches[watch.watch_id]
        self._count -= 1
        self._progress.pop(watch, None)
        self._memory.give_back(stream.account, watch.held_bytes)

    def _give_up(self, watch: Watch) -> None:
        """Its next response would be too large."""
        self._end(watch, TOO_LARGE)

    def _end(self, watch: Watch, reason: str) -> None:
        self._remove(watch)
        header = self._header.write(self._store.revision)
        watch.stream.call.send(responses.given_up(header, watch.watch_id, reason))
        self.answer_progress(watch.stream)

    # --- compactions ---

    def _look_for_compaction(self) -> None:
        """One took away from the history that watches are yet to read.  Those that wait for their clients hear of it
        when they go on."""
        compacted_revision = self._store.compacted_revision
        if compacted_revision != self._compacted_revision:
            self._compacted_revision = compacted_revision
            self._overtaken += self._laggards.take_before(compacted_revision)
            self._cancel_overtaken()

    def _overtake(self, group: Group) -> None:
        """Start to cancel the watches of a group whose cursor has been compacted."""
        self._overtaken.append(group)
        self._schedule()

    def _cancel_overtaken(self) -> None:
        """As many as one turn may take."""
        room = self._max_steps
        while self._overtaken and room > 0:
            watches = self._overtaken[0].some(room)
            room -= len(watches) + 1
            for watch in watches:
                if watch.group is not None:  # What was sent to another may have ended its call.
                    watch.group.remove(watch)
                    self._go_on_or_end(watch, watch.start)
            if self._overtaken[0].is_empty():
                self._overtaken.popleft()
        if self._overtaken:
            self._schedule()

    def _go_on_or_end(self, watch: Watch, cursor: int) -> None:
        """One that is nowhere in the history.  It ends where a compaction took some of what it should be told."""
        cursor = max(cursor, watch.start)
        if cursor >= self._compacted_revision:
            self._go_on(watch, cursor)
        else:
            self._forget(watch)
            self._tell_compacted(watch)
        self.answer_progress(watch.stream)

    def _tell_compacted(self, watch: Watch) -> None:
        # Under a header without a revision, as in etcd.
        compacted_revision = self._store.compacted_revision
        watch.stream.call.send(responses.compacted(self._header.write(0), watch.watch_id, compacted_revision))

    # --- events ---

    def _tell(self, news: News, cursor: int, header_revision: int | None) -> None:
        """Send what was noted to all whom it concerns; whose client does not read stays at `cursor`."""
        self._teller.begin_turn()
        tell = self._teller.tell
        may_need_splitting = news.events_bytes > self._response_bytes
        for topic, events in news.take().items():
            resume_at = cursor
            while topic.watches:
                part = first_response(events, self._response_bytes) if may_need_splitting else events
                is_last = len(part) == len(events)
                revision = header_revision if header_revision and is_last else part[-1][0]
                bulletin = Bulletin(self._header.write(revision), part)
                for watch in [*topic.watches]:
                    if watch.group is not None:  # As above.
                        tell(watch, bulletin, resume_at)
                if is_last:
                    break
                del events[: len(part)]
                resume_at = events[0][0]

    # --- steps ---

    def _schedule(self) -> None:
        if not self._step_is_due:
            self._step_is_due = True
            if self._step_delay_s:
                asyncio.get_running_loop().call_later(self._step_delay_s, self._step)
            else:
                asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        """A bounded part of each kind of work, once a turn of the loop, so that others' requests come between."""
        self._step_is_due = False
        self._room_to_forget = self._max_steps
        if self._ended:
            self._forget_ended()
        if self._overtaken:
            self._cancel_overtaken()
        if self._resuming:
            self._resume_some()
        if self._synced.joining:
            self._synced.gather(self._max_steps)
        if self._laggards.has_turns():
            self._catch_up(self._laggards.take())
        if self._mass is not None:
            self._tell_mass(*self._mass)
        if self._laggards.has_turns() or self._mass is not None or self._resuming or self._synced.joining:
            self._schedule()

    def _forget_ended(self) -> None:
        """As many watches of calls that are over as there is room for."""
        for stream in list(islice(self._ended, max(0, self._room_to_forget))):
            watches = list(islice(stream.watches.values(), max(0, self._room_to_forget)))
            self._room_to_forget -= len(watches) + 1
            for watch in watches:
                self._remove(watch)
            if not stream.watches:
                del self._ended[stream]
                self._memory.give_back(stream.account, STREAM_BYTES)
        self._schedule()

    def _resume_some(self) -> None:
        """If there is room for one response only, the others have to wait again.

        So no more of a stream go on until the last one that did has caught up, or waits again.
        """
        room = self._max_steps
        for stream in list(islice(self._resuming, room)):
            if stream.resumed is not None and self._is_behind(stream.resumed):
                continue
            stream.resumed = None
            # With more unsent it will be `writable`, because that was asked.
            if stream.waiting and stream.call.unsent_bytes() <= sender.LOW_WATER_BYTES:
                watches = list(islice(stream.waiting, room))
                room -= len(watches)
                for watch in watches:
                    if watch in stream.waiting:
                        self._go_on_or_end(watch, stream.waiting.pop(watch))
                        stream.resumed = watch
                if stream.waiting:
                    continue
            self._resuming.pop(stream, None)

    def _catch_up(self, group: Group) -> None:
        """The group whose turn it is."""
        if group.cursor < self._store.compacted_revision:
            # `_look_for_compaction` sees only the groups that are queued at that moment.  The watches of a fan-out that
            # was in progress are queued later, at their old cursor.
            self._overtake(group)
            return
        if group.joining:
            group.gather(self._max_steps)
            self._laggards.put(group)
            return
        news = News(self._max_steps)
        while True:
            start = group.cursor
            group.cursor = self._read_on(group, news)
            if group.cursor == start or (self._mass is None and news.is_dense()):
                group.cursor = start
                self._begin_mass(group)
                return
            self._tell(news, start, group.cursor - 1)
            if not group.count or group.cursor == self._synced.cursor or news.is_enough():
                break
            group = self._laggards.join(group)
            if group.joining:
                break
        self._arrive(group)

    def _read_on(self, group: Group, news: News) -> int:
        """Note what comes next for a group; from where on it goes on then.

        A revision is never parted.  Where the next one alone is too much for a step, that is where it was.
        """
        stop = self._laggards.next_cursor(group.cursor, self._synced.cursor)
        find = group.index.find
        revision = group.cursor
        news.begin_revision()
        for version in self._store.changes(group.cursor):
            if version.mod_revision != revision:
                revision = version.mod_revision
                if revision >= stop:
                    break
                if news.is_enough():
                    return revision
                news.begin_revision()
            news.note(version, find(version.key), self._store)
            if news.is_heavy():
                news.forget(revision)
                return revision
        return stop

    def _arrive(self, group: Group) -> None:
        """Somewhere behind where it was."""
        if group.is_empty():
            return
        if group.cursor < self._synced.cursor:
            self._laggards.put(group)
            return
        waiting = [stream for stream in group.streams if stream in self._awaiting_progress]
        self._synced = self._synced.join(group)
        for stream in waiting:
            self.answer_progress(stream)

    # --- what takes many turns ---

    def _begin_mass(self, group: Group) -> None:
        if self._mass is None:
            self._mass = group, self._masses.tell(group, self._synced.cursor)
        else:
            self._laggards.park(group)

    def _tell_mass(self, group: Group, steps: Iterator[None]) -> None:
        if next(steps, self) is self:
            self._mass = None
            self._laggards.unpark()
            if group.cursor < self._compacted_revision:
                self._overtake(group)
            else:
                self._arrive(group)

    # --- progress ---

    def _notify_progress(self, watch: Watch) -> None:
        """If it was told of nothing since the last time."""
        call = watch.stream.call
        is_up_to_date = watch.group is not None and not self._is_behind(watch)
        if not watch.was_told and is_up_to_date and call.unsent_bytes() <= sender.LOW_WATER_BYTES:
            call.send(responses.progress(self._header.write(self._synced.cursor - 1), watch.watch_id))
        watch.was_told = False
