"""Delivers watch events that do not fit in one catch-up step: a huge revision, large values or very many watchers.

Whole revisions are first collected as references, and then matched against one topic (the watchers that share a filter)
after another. Memory use is therefore limited to what the store already holds, plus the events of one topic. Those
events are encoded once for all watchers of the topic, and not at all if no client can accept them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from itertools import accumulate, islice, repeat
from operator import attrgetter, le
from typing import Final

from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.pipeline.large_reads import MAX_BODY_BYTES
from quorate.services.etcd.store.store import CompactedError, EtcdStore
from quorate.services.etcd.watch.event_batch import Event
from quorate.services.etcd.watch.range_index import NO_END, SINGLE_KEY
from quorate.services.etcd.watch.responses import encode_event
from quorate.services.etcd.watch.sender import (
    DeferredWatchResponse,
    EncodedWatchResponse,
    WatchSender,
    events_for_first_response,
)
from quorate.services.etcd.watch.watcher_group import Watcher, WatcherGroup, WatchFilter, WatchStreamState, WatchTopic

MAX_COLLECT_STEPS: Final = 4
"""Further revisions are collected until the changes amount to this many steps."""
MAX_COLLECT_BYTES: Final = 4 << 20
"""No further revision is collected once the keys and values reach this size, so that other groups are not starved."""
COPY_STEP_BYTES: Final = 4 << 20
"""Bytes that one step may copy."""
MAX_ENCODED_BYTES: Final = 32 << 20
"""The events of a larger revision are only measured here, and are encoded as each client reads them."""
MAX_PART_EVENTS: Final = 250
"""The most events in a deferred part: about half a millisecond of encoding."""
TOPIC_COST: Final = 4
_mod_revision: Final = attrgetter("mod_revision")


class ChangeIndex:
    """Holds the key changes of consecutive etcd revisions, and finds those that match a watch filter."""

    def __init__(self) -> None:
        self._versions: list[KeyVersion] = []
        self._keys: list[bytes] = []
        """The keys of `_versions`, in the same order until `sort` is called."""
        self._positions: list[int] | None = None
        """The index in `_versions` of each sorted key. None if `_versions` is already sorted, as after a single
        DeleteRange.
        """
        self._is_sorted = True

    def __len__(self) -> int:
        return len(self._versions)

    def add(self, versions: list[KeyVersion]) -> None:
        """Append the next changes, in revision order."""
        if not versions:
            return
        keys = [version.key for version in versions]
        self._is_sorted = (
            self._is_sorted
            and (not self._keys or self._keys[-1] <= keys[0])
            and all(map(le, keys, islice(keys, 1, None), strict=False))
        )
        self._keys += keys
        self._versions += versions

    def sort(self) -> None:
        """Build the index. Call this once, after all changes have been added."""
        if not self._is_sorted:
            self._positions = sorted(range(len(self._keys)), key=self._keys.__getitem__)
            self._keys = [self._keys[position] for position in self._positions]

    def matching(self, watch_filter: WatchFilter) -> list[KeyVersion]:
        """Return the changes that match `watch_filter`, in revision order."""
        first = bisect_left(self._keys, watch_filter.key)
        if watch_filter.end == SINGLE_KEY:
            stop = bisect_right(self._keys, watch_filter.key, first)
        else:
            stop = len(self._keys) if watch_filter.end == NO_END else bisect_left(self._keys, watch_filter.end, first)
        if first == stop:
            return []
        if self._positions is None:
            in_range = self._versions[first:stop]
        else:
            in_range = [self._versions[position] for position in sorted(self._positions[first:stop])]
        if watch_filter.wants_puts and watch_filter.wants_deletes:
            return in_range
        return [
            version
            for version in in_range
            if (watch_filter.wants_puts if version.version else watch_filter.wants_deletes)
        ]


class BulkFanout:
    """Delivers a large set of changes to one watcher group, spread over many event loop iterations.

    Each step does as much work as a normal catch-up step, or copies a few megabytes.
    """

    def __init__(
        self,
        store: EtcdStore,
        header: HeaderWriter,
        sender: WatchSender,
        options: EtcdConfig,
        block: Callable[[Watcher, int], None],
        cancel_oversized: Callable[[Watcher], None],
    ) -> None:
        """Create the fan-out.

        `block` is the same callback as for `WatchSender`. `cancel_oversized` cancels a watcher whose response is too
        large for a gRPC message.
        """
        self._store = store
        self._header = header
        self._sender = sender
        self._step_budget = options.watch_step
        self._max_rounds = options.watch_rounds
        self._response_bytes = options.watch_response_bytes
        self._block = block
        self._cancel_oversized = cancel_oversized
        self._step_cost = 0
        """Work done in the current step."""

    def deliver(self, group: WatcherGroup, stop: int) -> Iterator[None]:
        """Deliver the next revisions before `stop` to `group`, yielding after each step.

        Nothing else may advance the group in the meantime. If its revisions are compacted before they have been
        collected, its cursor stays unchanged.
        """
        changes = ChangeIndex()
        try:
            next_revision = yield from self._collect(changes, group.cursor, stop)
        except CompactedError:
            return
        changes.sort()
        yield
        self._sender.begin_round()
        for topic in [*group.topics.values()]:
            versions = changes.matching(topic.watch_filter)
            if versions:
                yield from self._deliver_topic(group, topic, versions, next_revision - 1)
            if self._charge(TOPIC_COST if versions else 1):
                yield
                self._sender.begin_round()
        group.cursor = next_revision

    def _collect(self, changes: ChangeIndex, start: int, stop: int) -> Generator[None, None, int]:
        """Collect changes from revision `start` on, and return the first revision that was not collected.

        The last revision is always collected completely, even if it exceeds the limits. Raises `CompactedError` if the
        revisions are gone.
        """
        max_changes = MAX_COLLECT_STEPS * self._step_budget
        versions = self._store.changes_slice(start, 0, max_changes)
        if versions:
            sizes = [*accumulate(len(version.key) + len(version.value) for version in versions)]
            last = min(bisect_left(sizes, MAX_COLLECT_BYTES), len(versions) - 1)
            if last < len(versions) - 1 or len(versions) == max_changes:
                stop = min(stop, versions[last].mod_revision + 1)
        while True:
            end = bisect_left(versions, stop, key=_mod_revision)
            changes.add(versions[:end])
            if end < max_changes:
                return stop
            yield
            versions = self._store.changes_slice(start, len(changes), max_changes)

    def _deliver_topic(
        self, group: WatcherGroup, topic: WatchTopic, versions: list[KeyVersion], revision: int
    ) -> Iterator[None]:
        """Send `versions` to the watchers of `topic`. The header of the last response carries `revision`."""
        cursor = group.cursor
        while topic.watchers:
            sent = yield from self._deliver_response(group, topic, versions, revision, cursor)
            if sent in (0, len(versions)):
                return
            versions = versions[sent:]
            cursor = versions[0].mod_revision

    def _deliver_response(
        self, group: WatcherGroup, topic: WatchTopic, versions: list[KeyVersion], revision: int, cursor: int
    ) -> Generator[None, None, int]:
        """Send one response with the leading `versions`, and return their count, or 0 if no client could accept it.

        Clients that keep reading are waited for, up to a limited number of rounds. The other watchers leave the group
        and later resume at `cursor`.
        """
        remaining: dict[WatchStreamState, list[Watcher]] = {}
        for watcher in topic.watchers:
            remaining.setdefault(watcher.stream, []).append(watcher)
        response: EncodedWatchResponse | DeferredWatchResponse | None = None
        for _ in range(self._max_rounds):
            ready = [watchers for watchers in remaining.values() if self._sender.has_capacity(watchers[-1])]
            if not ready:
                break
            if response is None:
                response = yield from self._encode_response(topic.watch_filter, versions, revision)
                if response.size_bytes > COPY_STEP_BYTES:
                    yield
                self._sender.begin_round()
            for watchers in ready:
                yield from self._deliver_to_stream(group, watchers, response, cursor)
            remaining = {stream: watchers for stream, watchers in remaining.items() if watchers}
            if not remaining:
                break
            yield
            self._sender.begin_round()
        for watchers in remaining.values():
            for watcher in watchers:
                if watcher.group is group:
                    self._block(watcher, cursor)
                if self._charge(1):
                    yield
        return 0 if response is None else response.event_count

    def _deliver_to_stream(
        self,
        group: WatcherGroup,
        watchers: list[Watcher],
        response: EncodedWatchResponse | DeferredWatchResponse,
        cursor: int,
    ) -> Iterator[None]:
        """Send `response` to the `watchers` of one stream while it has capacity, and remove them from the list."""
        cost = 1 + response.size_bytes * self._step_budget // COPY_STEP_BYTES
        while watchers and self._sender.has_capacity(watchers[-1]):
            watcher = watchers.pop()
            if watcher.group is not group:
                continue  # The watcher was cancelled in the meantime.
            if isinstance(response, EncodedWatchResponse):
                self._sender.send(watcher, response, cursor)
            elif (
                watcher.allows_fragments
                or response.size_bytes <= MAX_BODY_BYTES
                or watcher.start_revision > response.revision
            ):
                self._sender.send_deferred(watcher, response)
            else:
                self._cancel_oversized(watcher)
            if self._charge(cost):
                yield
                self._sender.begin_round()

    def _charge(self, cost: int) -> bool:
        """Add `cost` to the current step, and return whether the step's budget is used up."""
        self._step_cost += cost
        if self._step_cost < self._step_budget:
            return False
        self._step_cost = 0
        return True

    def _encode_response(
        self, watch_filter: WatchFilter, versions: list[KeyVersion], revision: int
    ) -> Generator[None, None, EncodedWatchResponse | DeferredWatchResponse]:
        """Encode the leading `versions` that fit into one response."""
        events: list[Event] = []
        size_bytes = step_bytes = 0
        for processed, version in enumerate(versions, 1):
            event = encode_event(version, self._prev_kv(watch_filter, version))
            events.append((version.mod_revision, event))
            size_bytes += len(event)
            step_bytes += len(event)
            is_first_revision = version.mod_revision == events[0][0]
            if is_first_revision and size_bytes > MAX_ENCODED_BYTES:
                events.clear()
                return (yield from self._build_deferred_response(watch_filter, versions, revision))
            if not is_first_revision and size_bytes > self._response_bytes:
                break
            if processed % self._step_budget == 0 or step_bytes > COPY_STEP_BYTES:
                step_bytes = 0
                yield
        response_events = events_for_first_response(events, self._response_bytes)
        return EncodedWatchResponse(
            self._header.write(revision if len(response_events) == len(versions) else response_events[-1][0]),
            response_events,
        )

    def _build_deferred_response(
        self, watch_filter: WatchFilter, versions: list[KeyVersion], revision: int
    ) -> Generator[None, None, DeferredWatchResponse]:
        """Split the first revision of `versions` into parts that hold only references to the stored versions."""
        first_revision = versions[0].mod_revision
        count = bisect_right(versions, first_revision, key=_mod_revision)
        parts: list[DeferredPart] = []
        batch: list[KeyVersion] = []
        prev_kvs: list[KeyVersion | None] = []
        part_bytes = step_bytes = 0
        for processed, version in enumerate(islice(versions, count), 1):
            prev_kv = self._prev_kv(watch_filter, version)
            size_bytes = len(encode_event(version, prev_kv))
            if batch and (part_bytes + size_bytes > CHUNK_BYTES or len(batch) == MAX_PART_EVENTS):
                parts.append(_deferred_part(batch, prev_kvs, part_bytes))
                batch, prev_kvs, part_bytes = [], [], 0
            batch.append(version)
            if watch_filter.wants_prev_kv:
                prev_kvs.append(prev_kv)
            part_bytes += size_bytes
            step_bytes += size_bytes
            if processed % self._step_budget == 0 or step_bytes > COPY_STEP_BYTES:
                step_bytes = 0
                yield
        parts.append(_deferred_part(batch, prev_kvs, part_bytes))
        header = self._header.write(revision if count == len(versions) else first_revision)
        return DeferredWatchResponse(header, first_revision, parts, count)

    def _prev_kv(self, watch_filter: WatchFilter, version: KeyVersion) -> KeyVersion | None:
        """Return the `prev_kv` of an event."""
        return self._store.version_before(version) if watch_filter.wants_prev_kv and version.version != 1 else None


def _deferred_part(versions: list[KeyVersion], prev_kvs: list[KeyVersion | None], size_bytes: int) -> DeferredPart:
    encode = partial(_encode_events, tuple(versions), tuple(prev_kvs))
    return DeferredPart(encode, size_bytes, len(versions) + len(prev_kvs))


def _encode_events(versions: Sequence[KeyVersion], prev_kvs: Sequence[KeyVersion | None]) -> bytes:
    return b"".join(map(encode_event, versions, prev_kvs or repeat(None), strict=False))
