"""Delivers watch events exactly once and in revision order, reading from the history instead of per-watcher queues.

Watchers have no event queues. All synced watchers form one group. After a batch is applied, its changes are read from
the history once, encoded once per topic, and sent within the same call (`on_applied`). A watcher that starts in the
past, or whose client is not reading, is unsynced. It has a cursor, the next revision to deliver, and catches up from
the history in steps (`unsynced_groups`). A slow client therefore costs only its call's send buffer (`sender`) and one
integer per watcher.

A cursor is sufficient, because the history from a given revision is the same every time it is read and on every
replica, even one that was restored from a snapshot. Only compaction removes history, and a watcher that still needs
compacted revisions is cancelled.

The work per event loop iteration is bounded, whatever clients request. If a batch is too large to deliver immediately,
the whole synced group becomes unsynced and catches up like any other. Changes that are too large even for a catch-up
step go through `bulk_fanout`. When a disconnect or a compaction ends thousands of watchers, they are also removed in
steps.

Any `send` can close streams before it returns, its own or another, because a node that holds too much unsent data
closes its slowest connection. A loop that sends must therefore recheck that each watcher or stream still exists.

Differences from etcd 3.4:

- A progress request gets its response only when all watchers of the stream have received everything up to the revision
  in it, as in etcd 3.6. etcd 3.4 responds immediately, so a client that trusts the response misses the events of its
  unsynced watchers.
- Progress requests that are waiting, or that arrive in the same iteration, share one response, which satisfies them
  all.
- A compaction brings the periodic progress notifications forward. Otherwise, an idle watcher's client would resume
  from a compacted revision after a lost connection. etcd's API leaves the timing of these notifications to the server.
- A watcher that is cancelled by compaction is removed, and its ID can be reused.
- A watcher receives all revisions of a batch in one response, under the header of the last, unless that would exceed
  `watch_response_bytes`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from quorate.common.runtime.memory import WATCHES, MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.common.config import GRPC_OVERHEAD_BYTES, EtcdConfig
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.unsent_responses import UnsentResponses
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.watch import responses, sender
from quorate.services.etcd.watch.bulk_fanout import BulkFanout
from quorate.services.etcd.watch.event_batch import EventBatch
from quorate.services.etcd.watch.sender import EncodedWatchResponse, WatchSender, events_for_first_response
from quorate.services.etcd.watch.stream import WatchStream
from quorate.services.etcd.watch.unsynced_groups import UnsyncedGroups, aligned_start
from quorate.services.etcd.watch.watcher_group import Watcher, WatcherGroup, WatchFilter, WatchStreamState

STREAM_OVERHEAD_BYTES: Final = 2 << 10
"""The memory charged for each Watch call."""
MAX_INLINE_STEPS: Final = 4
"""An applied batch is delivered immediately if its changes and responses amount to at most this many catch-up steps."""
MAX_INLINE_BYTES: Final = 32 << 20
TOO_LARGE_MESSAGE: Final = (
    "etcdserver: the events of one revision exceed the 4 GiB limit of gRPC; watch with fragment=true"
)


class WatchManager:
    """Manages one node's etcd watchers: sends new events to the synced ones, and catches up the unsynced ones."""

    def __init__(
        self,
        store: EtcdStore,
        header: HeaderWriter,
        authenticator: Authenticator,
        options: EtcdConfig,
        max_request_bytes: int,
        scheduler: Scheduler,
        memory: MemoryBudget,
        quota: StorageQuota,
    ) -> None:
        self._scheduler = scheduler
        self._store = store
        self._authenticator = authenticator
        self._auth_store = store.auth_store
        self._header = header
        self._progress_interval_ms = options.watch_progress_interval_ms
        self._step_budget = options.watch_step
        self._step_delay_s = options.watch_step_delay_ms / 1000
        self._response_bytes = options.watch_response_bytes
        self._unsent = UnsentResponses(store, quota)
        fragment_bytes = max_request_bytes + GRPC_OVERHEAD_BYTES
        self._sender = WatchSender(fragment_bytes, options.watch_round_bytes, self._unsent, self._block)
        self._bulk_fanout = BulkFanout(store, header, self._sender, options, self._block, self._cancel_oversized)
        self._memory = memory.for_use(WATCHES)
        self._synced = WatcherGroup(store.revision + 1)
        self._unsynced = UnsyncedGroups()
        self._streams: dict[WatchStreamState, None] = {}
        self._watcher_count = 0
        self._compacted_revision = store.compacted_revision
        self._now_ms = 0
        self._progress_due_ms: dict[Watcher, int] = {}
        """The watchers that want periodic progress notifications, with the time of the next one, earliest first."""
        self._unnotified: dict[Watcher, int] = {}
        """Those of them that have had no notification since the last compaction. The values are unused."""
        self._awaiting_progress: dict[WatchStreamState, None] = {}
        """Streams with a progress request that has no response yet."""
        self._new_progress_requests: dict[WatchStreamState, None] = {}
        """Streams that requested progress in this event loop iteration. They are checked when it ends."""

        # Work that continues in later event loop iterations.
        self._step_scheduled = False
        self._active_fanout: tuple[WatcherGroup, Iterator[None]] | None = None
        """The group that `_bulk_fanout` is serving, and the generator that performs its steps."""
        self._resuming: dict[WatchStreamState, None] = {}
        """Streams that have become writable and have blocked watchers."""
        self._compacted_groups: deque[WatcherGroup] = deque()
        """Groups whose cursor has been compacted."""
        self._closed_streams: dict[WatchStreamState, None] = {}
        """Closed streams whose watchers have yet to be removed."""
        self._cleanup_budget = options.watch_step
        """How many more watchers of closed streams may be removed in this iteration."""

    def open(self, call: Call) -> WatchStream:
        """Return the handler of a new Watch call. This is the method's `quorate.net.grpc.api.StreamingMethod.open`."""
        stream = WatchStream(self, call)
        if self._memory.reserve(stream.peer, STREAM_OVERHEAD_BYTES):
            self._streams[stream] = None
        else:
            call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
        return stream

    def watcher_count(self) -> int:
        return self._watcher_count

    def list_watchers(self, limit: int) -> list[Watcher]:
        """Return up to `limit` watchers, for display in the console."""
        return [*islice(chain.from_iterable(stream.watchers.values() for stream in self._streams), limit)]

    # --- events from the frontend -------------

    def on_applied(self) -> None:
        """Send the changes of the batch that was just applied to the synced watchers.

        This must run in the same call as the apply, so that no read on this node sees a change before its event is
        sent.
        """
        synced = self._synced
        first_revision, synced.cursor = synced.cursor, self._store.revision + 1
        if first_revision < synced.cursor and not synced.is_empty():
            batch = self._collect_applied(synced, first_revision)
            if batch is None:
                self._synced = WatcherGroup(synced.cursor)
                synced.cursor = first_revision
                self._mark_unsynced(synced)
            else:
                self._send_batch(batch, first_revision, None)
        self._check_compaction()

    def _collect_applied(self, group: WatcherGroup, first_revision: int) -> EventBatch | None:
        """Return the events for `group` from `first_revision` on, or None if they are too many to send immediately."""
        batch = EventBatch(self._step_budget)
        lookups = [subgroup.index.find for subgroup in group.subgroups()]
        budget = max_cost = MAX_INLINE_STEPS * self._step_budget
        for version in self._store.applied_changes(first_revision):
            if version.mod_revision >= group.cursor:
                break  # This change belongs to a command that is only partly applied.
            budget -= 1
            for find in lookups:
                topics = find(version.key)
                if topics:
                    budget -= len(topics)
                    batch.add(version, topics, self._store)
            if budget < 0:
                return None
        is_too_large = (
            batch.events_bytes > MAX_INLINE_BYTES or sum(len(topic.watchers) for topic in batch.by_topic) > max_cost
        )
        return None if is_too_large else batch

    def on_restored(self) -> None:
        """Let all watchers catch up after a snapshot has replaced the store with a later state of the same history."""
        previous, self._synced = self._synced, WatcherGroup(self._store.revision + 1)
        if previous.cursor == self._synced.cursor:
            self._synced = previous
        elif not previous.is_empty():
            self._mark_unsynced(previous)
        self._check_compaction()

    def tick(self, now_ms: int) -> None:
        """Send one batch of due progress notifications to idle watchers. Called about every 50 ms."""
        self._now_ms = now_ms
        self._unsent.abort_outdated()
        if self._unnotified:
            self._notify_after_compaction()
        for watcher, due_ms in list(islice(self._progress_due_ms.items(), self._step_budget)):
            if due_ms > now_ms:
                break
            if self._progress_due_ms.pop(watcher, None) is None:
                continue  # An earlier notification closed its stream.
            self._progress_due_ms[watcher] = now_ms + self._progress_interval_ms
            self._notify_progress(watcher)

    # --- requests from streams -------------

    def create(
        self,
        stream: WatchStreamState,
        watch_id: int,
        watch_filter: WatchFilter,
        start_revision: int,
        allows_fragments: bool,
        wants_progress: bool,
    ) -> None:
        """Create a watcher and acknowledge it to the client.

        A `start_revision` of 0 means the next revision. As in etcd, a negative one counts as compacted, even if nothing
        has been compacted.
        """
        store = self._store
        if self._synced.is_empty():
            self._synced.cursor = store.revision + 1
        watcher = Watcher(stream, watch_id, watch_filter, start_revision or self._synced.cursor, allows_fragments)
        if not self._memory.reserve(stream.peer, watcher.charged_bytes):
            self.reject(stream, EtcdError.TOO_MANY_REQUESTS.message)
            return
        stream.call.send(responses.encode_created(self._header.write(store.revision), watcher.id_field))
        if stream not in self._streams:  # The send closed the stream.
            self._memory.release(stream.peer, watcher.charged_bytes)
            return
        if watcher.start_revision < store.compacted_revision:
            self._memory.release(stream.peer, watcher.charged_bytes)
            self._send_compacted(watcher)
            return
        if wants_progress:
            self._progress_due_ms[watcher] = self._now_ms + self._progress_interval_ms
        stream.watchers[watch_id] = watcher
        self._watcher_count += 1
        if watcher.start_revision >= self._synced.cursor:
            self._synced.add(watcher)
        else:
            self._attach(
                watcher, max(aligned_start(watcher.start_revision, self._synced.cursor), store.compacted_revision)
            )

    def denial_reason(self, stream: WatchStreamState, key: bytes, end: bytes) -> str | None:
        """Return why the stream's client may not watch this key range, or None if it may."""
        try:
            permissions = self._authenticator.permissions_if_enabled(stream.call)
            if permissions is not None:
                permissions.check_read(key, end)
                stream.user = permissions.name
        except EtcdRequestError as rejection:
            return rejection.error.reason
        return None

    def recheck_permissions(self) -> None:
        """Cancel the watchers that have lost their read permission. Call this before `on_applied` or `on_restored`.

        If authentication was just enabled and a stream has no known user, the whole call ends. A client that has
        credentials then reopens it as a user, and misses no events.
        """
        if not self._auth_store.enabled:
            return
        for stream in [stream for stream in self._streams if stream.watchers]:
            try:
                if not stream.user:
                    stream.user = self._authenticator.permissions(stream.call).name
                    if not stream.user:
                        raise EtcdRequestError(EtcdError.NO_USER)
            except EtcdRequestError as rejection:
                stream.call.fail(Code.UNAVAILABLE, rejection.error.message)
                continue
            permissions = self._auth_store.permissions_for(stream.user, self._auth_store.revision)
            for watcher in [*stream.watchers.values()]:
                if watcher.watch_id in stream.watchers and not permissions.may_read(
                    watcher.watch_filter.key, watcher.watch_filter.end
                ):
                    self._cancel_with_reason(watcher, permissions.key_error.reason)

    def reject(self, stream: WatchStreamState, reason: str) -> None:
        """Respond to a create request with a rejection for `reason`."""
        stream.call.send(responses.encode_rejected(self._header.write(self._store.revision), reason))

    def cancel(self, watcher: Watcher) -> None:
        """Remove `watcher` at its client's request, and acknowledge the cancellation."""
        self._remove(watcher)
        stream = watcher.stream
        stream.call.send(responses.encode_canceled(self._header.write(self._store.revision), watcher.watch_id))
        self._send_progress_if_synced(stream)

    def close(self, stream: WatchStreamState) -> None:
        """Unregister a closed stream. If it has many watchers, they are removed over several steps."""
        if self._streams.pop(stream, self) is self:
            return  # The stream was rejected when it was opened.
        self._awaiting_progress.pop(stream, None)
        self._new_progress_requests.pop(stream, None)
        self._resuming.pop(stream, None)
        self._closed_streams[stream] = None
        self._clean_up_closed_streams()

    def resume(self, stream: WatchStreamState) -> None:
        """Resume the blocked watchers of `stream`, now that its client has read the earlier responses."""
        if stream.blocked:
            self._resuming[stream] = None
            self._schedule_step()
        self._send_progress_if_synced(stream)

    def request_progress(self, stream: WatchStreamState) -> None:
        """Handle a progress request. All requests in one event loop iteration share a response."""
        self._awaiting_progress[stream] = None
        if not self._new_progress_requests:
            asyncio.get_running_loop().call_soon(self._flush_progress_requests)
        self._new_progress_requests[stream] = None

    def _flush_progress_requests(self) -> None:
        streams, self._new_progress_requests = self._new_progress_requests, {}
        for stream in streams:
            self._send_progress_if_synced(stream)

    def _send_progress_if_synced(self, stream: WatchStreamState) -> None:
        """Respond to a pending progress request if the stream is writable and all its watchers are synced."""
        if stream not in self._awaiting_progress or stream.call.unsent_bytes() > sender.LOW_WATER_BYTES:
            return
        if self._synced.has_all_of(stream):
            del self._awaiting_progress[stream]
            header = self._header.write(self._synced.cursor - 1)
            stream.call.send(responses.encode_progress(header, responses.NO_WATCH_ID))

    # --- moving watchers between groups -------------

    def _attach(self, watcher: Watcher, cursor: int) -> None:
        """Add `watcher` to the synced group, or to the unsynced group at `cursor`."""
        if cursor >= self._synced.cursor:
            self._synced.add(watcher)
        else:
            self._unsynced.add(watcher, cursor)
            self._schedule_step()

    def _mark_unsynced(self, group: WatcherGroup) -> None:
        self._unsynced.enqueue(group)
        self._schedule_step()

    def _block(self, watcher: Watcher, cursor: int) -> None:
        """Block `watcher` until its client reads. It has received all revisions before `cursor`."""
        stream = watcher.stream
        if stream in self._closed_streams:
            return
        assert watcher.group is not None
        watcher.group.remove(watcher)
        # Calling `unsent_bytes` also asks the call to invoke `on_writable` when the buffer has drained.
        if stream.call.unsent_bytes() > sender.LOW_WATER_BYTES:
            stream.blocked[watcher] = cursor
        else:
            self._attach(watcher, cursor)

    def _remove(self, watcher: Watcher) -> None:
        self._detach(watcher)
        self._unregister(watcher)

    def _is_unsynced(self, watcher: Watcher) -> bool:
        """Return whether `watcher` is in a group that is catching up. A blocked watcher is in no group."""
        return watcher.group is not None and watcher.group not in self._synced.subgroups()

    def _detach(self, watcher: Watcher) -> None:
        group = watcher.group
        if group is None:
            del watcher.stream.blocked[watcher]
        else:
            group.remove(watcher)
            self._unsynced.drop_if_empty(group)

    def _unregister(self, watcher: Watcher) -> None:
        """Remove a watcher that has already been detached, and release its memory quota."""
        stream = watcher.stream
        del stream.watchers[watcher.watch_id]
        self._watcher_count -= 1
        self._progress_due_ms.pop(watcher, None)
        self._unnotified.pop(watcher, None)
        self._memory.release(stream.peer, watcher.charged_bytes)

    def _cancel_oversized(self, watcher: Watcher) -> None:
        """Cancel a watcher whose next response would exceed the gRPC message limit."""
        self._cancel_with_reason(watcher, TOO_LARGE_MESSAGE)

    def _cancel_with_reason(self, watcher: Watcher, reason: str) -> None:
        self._remove(watcher)
        header = self._header.write(self._store.revision)
        watcher.stream.call.send(responses.encode_aborted(header, watcher.watch_id, reason))
        self._send_progress_if_synced(watcher.stream)

    # --- compactions ---

    def _check_compaction(self) -> None:
        """After a compaction, cancel the unsynced watchers that still needed the removed revisions.

        Blocked watchers are checked when they resume.
        """
        compacted_revision = self._store.compacted_revision
        if compacted_revision != self._compacted_revision:
            self._compacted_revision = compacted_revision
            self._compacted_groups += self._unsynced.pop_before(compacted_revision)
            self._cancel_compacted()
            self._unnotified.update(self._progress_due_ms)
            self._notify_after_compaction()

    def _mark_compacted(self, group: WatcherGroup) -> None:
        """Start cancelling the watchers of a group whose cursor has been compacted."""
        self._compacted_groups.append(group)
        self._schedule_step()

    def _cancel_compacted(self) -> None:
        """Process one step's worth of watchers from the compacted groups."""
        budget = self._step_budget
        while self._compacted_groups and budget > 0:
            watchers = self._compacted_groups[0].peek(budget)
            budget -= len(watchers) + 1
            for watcher in watchers:
                if watcher.group is not None:  # A send to another watcher may have closed this one's stream.
                    watcher.group.remove(watcher)
                    self._attach_or_cancel(watcher, watcher.start_revision)
            if self._compacted_groups[0].is_empty():
                self._compacted_groups.popleft()
        if self._compacted_groups:
            self._schedule_step()

    def _attach_or_cancel(self, watcher: Watcher, cursor: int) -> None:
        """Attach a detached watcher at `cursor`, or cancel it if revisions that it needs have been compacted."""
        cursor = max(cursor, watcher.start_revision)
        if cursor >= self._compacted_revision:
            self._attach(watcher, cursor)
        else:
            self._unregister(watcher)
            self._send_compacted(watcher)
        self._send_progress_if_synced(watcher.stream)

    def _send_compacted(self, watcher: Watcher) -> None:
        # As in etcd, the header of this response has no revision.
        compacted_revision = self._store.compacted_revision
        watcher.stream.call.send(
            responses.encode_compacted(self._header.write(0), watcher.watch_id, compacted_revision)
        )

    # --- events ---

    def _send_batch(self, batch: EventBatch, cursor: int, header_revision: int | None) -> None:
        """Send the events of `batch` to the watchers of their topics, blocking those whose client is not reading.

        `cursor` is the revision at which the batch starts.
        """
        self._sender.begin_round()
        send = self._sender.send
        may_need_splitting = batch.events_bytes > self._response_bytes
        for topic, events in batch.take_events().items():
            resume_at = cursor
            while topic.watchers:
                response_events = (
                    events_for_first_response(events, self._response_bytes) if may_need_splitting else events
                )
                is_last = len(response_events) == len(events)
                revision = header_revision if header_revision and is_last else response_events[-1][0]
                response = EncodedWatchResponse(self._header.write(revision), response_events)
                for watcher in [*topic.watchers]:
                    if watcher.group is not None:  # A send to another watcher may have closed this one's stream.
                        send(watcher, response, resume_at)
                if is_last:
                    break
                del events[: len(response_events)]
                resume_at = events[0][0]

    # --- background steps -------------

    def _schedule_step(self) -> None:
        if not self._step_scheduled:
            self._step_scheduled = True
            if self._step_delay_s:
                asyncio.get_running_loop().call_later(self._step_delay_s, self._spawn_step)
            else:
                self._spawn_step()

    def _spawn_step(self) -> None:
        self._scheduler.spawn(self._step(), Priority.BULK, self)

    def _step(self) -> Steps[None]:
        """Do a bounded amount of each kind of pending work.

        Each step is a new job, which starts in the next event loop iteration, after the events have been flushed.
        """
        self._step_scheduled = False
        self._cleanup_budget = self._step_budget
        if self._closed_streams:
            self._clean_up_closed_streams()
        if self._compacted_groups:
            self._cancel_compacted()
        if self._resuming:
            self._resume_blocked()
        if self._synced.merging:
            self._synced.continue_merge(self._step_budget)
        if self._unsynced.has_runnable():
            self._catch_up(self._unsynced.pop_next())
        if self._active_fanout is not None:
            self._step_fanout(*self._active_fanout)
        if self._unsynced.has_runnable() or self._active_fanout is not None or self._resuming or self._synced.merging:
            self._schedule_step()
        yield 1

    def _clean_up_closed_streams(self) -> None:
        """Remove watchers of closed streams, within this iteration's cleanup budget."""
        for stream in list(islice(self._closed_streams, max(0, self._cleanup_budget))):
            watchers = list(islice(stream.watchers.values(), max(0, self._cleanup_budget)))
            self._cleanup_budget -= len(watchers) + 1
            for watcher in watchers:
                self._remove(watcher)
            if not stream.watchers:
                del self._closed_streams[stream]
                self._memory.release(stream.peer, STREAM_OVERHEAD_BYTES)
        self._schedule_step()

    def _resume_blocked(self) -> None:
        """Resume a batch of the blocked watchers of writable streams.

        If a stream has capacity for only one response, its other watchers would just block again. Further watchers of a
        stream therefore resume only after the last resumed one has caught up or blocked again.
        """
        budget = self._step_budget
        for stream in list(islice(self._resuming, budget)):
            if stream.last_resumed is not None and self._is_unsynced(stream.last_resumed):
                continue
            stream.last_resumed = None
            # If more is unsent, the call will invoke `on_writable` again, because `unsent_bytes` was called.
            if stream.blocked and stream.call.unsent_bytes() <= sender.LOW_WATER_BYTES:
                watchers = list(islice(stream.blocked, budget))
                budget -= len(watchers)
                for watcher in watchers:
                    if watcher in stream.blocked:
                        self._attach_or_cancel(watcher, stream.blocked.pop(watcher))
                        stream.last_resumed = watcher
                if stream.blocked:
                    continue
            self._resuming.pop(stream, None)

    def _catch_up(self, group: WatcherGroup) -> None:
        """Advance an unsynced group by one step."""
        if group.cursor < self._store.compacted_revision:
            # `_check_compaction` sees only the groups that are queued at that moment. The watchers of a fan-out that
            # was in progress are queued later, at their old cursor.
            self._mark_compacted(group)
            return
        if group.merging:
            group.continue_merge(self._step_budget)
            self._unsynced.enqueue(group)
            return
        batch = EventBatch(self._step_budget)
        while True:
            start = group.cursor
            group.cursor = self._read_history(group, batch)
            if group.cursor == start or (self._active_fanout is None and batch.has_high_fanout()):
                group.cursor = start
                self._start_fanout(group)
                return
            self._send_batch(batch, start, group.cursor - 1)
            if not group.count or group.cursor == self._synced.cursor or batch.is_full():
                break
            group = self._unsynced.merge_existing(group)
            if group.merging:
                break
        self._requeue(group)

    def _read_history(self, group: WatcherGroup, batch: EventBatch) -> int:
        """Add the next events for `group` to `batch`, and return the group's new cursor.

        A revision is never split. If the next revision alone is too large for a step, the cursor stays unchanged.
        """
        stop = self._unsynced.next_cursor(group.cursor, self._synced.cursor)
        find = group.index.find
        revision = group.cursor
        batch.begin_revision()
        for version in self._store.changes_since(group.cursor):
            if version.mod_revision != revision:
                revision = version.mod_revision
                if revision >= stop:
                    break
                if batch.is_full():
                    return revision
                batch.begin_revision()
            batch.add(version, find(version.key), self._store)
            if batch.is_revision_too_large():
                batch.discard_revision(revision)
                return revision
        return stop

    def _requeue(self, group: WatcherGroup) -> None:
        """Merge a group that has advanced into the synced group, or queue it again if it is still behind."""
        if group.is_empty():
            return
        if group.cursor < self._synced.cursor:
            self._unsynced.enqueue(group)
            return
        awaiting_progress = [stream for stream in group.streams if stream in self._awaiting_progress]
        self._synced = self._synced.merge(group)
        for stream in awaiting_progress:
            self._send_progress_if_synced(stream)

    # --- bulk fan-out -------------

    def _start_fanout(self, group: WatcherGroup) -> None:
        if self._active_fanout is None:
            self._active_fanout = group, self._bulk_fanout.deliver(group, self._synced.cursor)
        else:
            self._unsynced.park(group)

    def _step_fanout(self, group: WatcherGroup, steps: Iterator[None]) -> None:
        if next(steps, self) is self:
            self._active_fanout = None
            self._unsynced.unpark()
            if group.cursor < self._compacted_revision:
                self._mark_compacted(group)
            else:
                self._requeue(group)

    # --- progress ---

    def _notify_progress(self, watcher: Watcher) -> None:
        """Send a periodic progress notification if `watcher` is synced and has had no event since the last check."""
        if not watcher.has_recent_event and self._can_report_progress(watcher):
            self._send_progress(watcher)
        watcher.has_recent_event = False

    def _notify_after_compaction(self) -> None:
        """Notify one step's worth of watchers. A watcher that is behind waits until it has caught up."""
        for watcher in list(islice(self._unnotified, self._step_budget)):
            if self._unnotified.pop(watcher, None) is None:
                continue  # An earlier notification closed its stream.
            if not self._can_report_progress(watcher):
                self._unnotified[watcher] = 0
            elif watcher.start_revision < self._synced.cursor:
                self._send_progress(watcher)

    def _can_report_progress(self, watcher: Watcher) -> bool:
        is_synced = watcher.group is not None and not self._is_unsynced(watcher)
        return is_synced and watcher.stream.call.unsent_bytes() <= sender.LOW_WATER_BYTES

    def _send_progress(self, watcher: Watcher) -> None:
        header = self._header.write(self._synced.cursor - 1)
        watcher.stream.call.send(responses.encode_progress(header, watcher.watch_id))
