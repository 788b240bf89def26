"""Property test that each watch receives its events exactly once and in order.

It mixes watches, writes, slow readers and compactions. The model is an uncompacted list of all changes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.watch import bulk_fanout, event_batch, manager, sender, watcher_group
from quorate.services.etcd.watch.range_index import NO_END, SINGLE_KEY
from tests.support.etcd.watch_harness import WatchClient, WatchHarness, compact, contains, delete, put, puts_in_one_txn
from tests.support.etcd.watch_harness import watch_harness as open_harness

KEYS = st.sampled_from([b"a", b"b", b"ba", b"c"])
RANGES = st.sampled_from(
    [
        (b"a", SINGLE_KEY),
        (b"ba", SINGLE_KEY),
        (b"b", b"c"),
        (b"a", b"bb"),
        (b"b", NO_END),
        (b"\0", NO_END),
        (b"c", b"d"),
    ]
)
WRITES = st.one_of(
    st.builds(lambda key, size: put(key, b"v" * size), KEYS, st.sampled_from([0, 10, 60])),
    st.builds(delete, KEYS),
    st.just(delete(b"b", b"c")),
    st.lists(KEYS, min_size=2, max_size=3, unique=True).map(lambda keys: puts_in_one_txn(*((k, b"t") for k in keys))),
)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.lists(WRITES, min_size=1, max_size=4)),
        st.tuples(
            st.just("watch"), st.tuples(st.integers(0, 2), RANGES, st.integers(-3, 3) | st.none(), st.booleans())
        ),
        st.tuples(st.just("cancel"), st.tuples(st.integers(0, 2), st.integers(0, 2))),
        st.tuples(st.just("compact"), st.integers(0, 4)),
        st.tuples(st.just("write and compact"), st.tuples(st.lists(WRITES, min_size=1, max_size=3), st.integers(0, 2))),
        st.tuples(st.just("stop reading"), st.integers(0, 2)),
        st.tuples(st.just("read"), st.integers(0, 2)),
        st.tuples(st.just("progress"), st.integers(0, 2)),
        st.tuples(st.just("turns"), st.integers(1, 3)),
        st.tuples(st.just("sweep"), st.none()),
        st.tuples(st.just("snapshot"), st.none()),
        st.tuples(st.just("close"), st.integers(0, 2)),
    ),
    min_size=5,
    max_size=40,
)

Event = tuple[int, bytes, bool]
"""A change as (revision, key, whether it is a deletion)."""


@dataclass
class WatchState:
    """The client's view of one watch."""

    bounds: tuple[bytes, bytes]
    start: int
    deletes: bool
    received: list[Event] = field(default_factory=list)
    created: bool = False
    compact_revision: int | None = None
    cancel_requested: bool = False
    ended: bool = False
    last_header_revision: int = 0
    """The header revision of the last response that had events."""


class WatchModel:
    """Runs generated steps against three clients and checks their responses against the full history."""

    def __init__(self, harness: WatchHarness) -> None:
        self.harness = harness
        self.twin = WatchHarness()
        """A second replica that applies the same batches and provides snapshots."""
        self.history: list[Event] = []
        self.clients = [harness.open() for _ in range(3)]
        self.watches: list[list[WatchState]] = [[] for _ in self.clients]
        """The watches of each client. The list index is the watch ID, because the server assigns IDs in order."""
        self.progress: list[list[int]] = [[] for _ in self.clients]

    def apply(self, *batch: bytes) -> None:
        before = self.harness.store.revision
        for node in (self.twin, self.harness):
            node.apply(*batch)
        # Read the changes from the twin, which has not physically removed any of them.
        self.history += self.changes_since(before + 1)

    def changes_since(self, revision: int) -> list[Event]:
        return [(v.mod_revision, v.key, not v.version) for v in self.twin.store.applied_changes(revision)]

    def watch(self, number: int, bounds: tuple[bytes, bytes], offset: int | None, deletes: bool) -> None:
        current_revision = self.harness.store.revision
        start = 0 if offset is None else max(1, current_revision + 4 * offset)
        fields = {} if deletes else {"filters": [pb.WatchCreateRequest.NODELETE]}
        self.watches[number].append(WatchState(bounds, start or current_revision + 1, deletes))
        self.clients[number].create(bounds[0], range_end=bounds[1], start_revision=start, **fields)

    def collect_responses(self) -> None:
        """Check and record the responses that the clients have been sent so far."""
        for client, watches, progress in zip(self.clients, self.watches, self.progress, strict=True):
            for response in client.call.take(pb.WatchResponse):
                if response.watch_id == -1:
                    progress.append(response.header.revision)
                    self.check_progress(watches, response.header.revision)
                else:
                    self.on_response(watches[response.watch_id], response)

    def on_response(self, watch: WatchState, response: pb.WatchResponse) -> None:
        assert not watch.ended
        if response.created:
            assert not watch.created
            watch.created = True
        elif response.canceled:
            watch.ended = True
            watch.compact_revision = response.compact_revision or None
            assert watch.compact_revision is not None or watch.cancel_requested
        else:
            assert watch.created
            assert response.events
            assert response.events[0].kv.mod_revision > watch.last_header_revision
            assert response.header.revision >= response.events[-1].kv.mod_revision
            watch.last_header_revision = response.header.revision
            watch.received += [(e.kv.mod_revision, e.kv.key, e.type == pb.Event.DELETE) for e in response.events]
            for event in response.events:
                assert event.type == pb.Event.DELETE or event.kv.value in (b"", b"t", b"v" * 10, b"v" * 60)

    def expected_events(self, watch: WatchState) -> list[Event]:
        return [
            event
            for event in self.history
            if event[0] >= watch.start and contains(watch.bounds, event[1]) and (watch.deletes or not event[2])
        ]

    def check_progress(self, watches: list[WatchState], revision: int) -> None:
        for watch in watches:
            if watch.created and not watch.ended:
                received = {event for event in watch.received if event[0] <= revision}
                missing = [e for e in self.expected_events(watch) if e[0] <= revision and e not in received]
                assert not missing

    def check_end(self) -> None:
        self.collect_responses()
        for client, watches in zip(self.clients, self.watches, strict=True):
            for watch in watches:
                expected = self.expected_events(watch)
                assert expected[: len(watch.received)] == watch.received
                if client.stream in self.open_streams() and not watch.ended:
                    assert not expected[len(watch.received) :], "a watch did not receive all of its events"
                if watch.compact_revision is not None:
                    assert watch.start < watch.compact_revision

    def open_streams(self) -> list[object]:
        return [client.stream for client in self.clients]

    def replace_client(self, number: int) -> None:
        """Close the client's stream and open a new one.

        The old watches need only have received a prefix of their events.
        """
        self.collect_responses()
        self.clients[number].close()
        for watch in self.watches[number]:
            assert self.expected_events(watch)[: len(watch.received)] == watch.received
        self.clients[number] = self.harness.open()
        self.watches[number] = []

    def step(self, action: str, value: Any) -> None:
        harness = self.harness
        if action == "write":
            self.apply(*value)
        elif action == "watch":
            self.watch(*value)
        elif action == "cancel":
            number, watch_id = value
            if watch_id < len(self.watches[number]):
                self.watches[number][watch_id].cancel_requested = True
            self.clients[number].cancel(watch_id)
        elif action == "compact":
            self.apply(compact(max(1, harness.store.revision - value)))
        elif action == "write and compact":
            writes, distance = value
            self.apply(*writes, compact(max(1, harness.store.revision + len(writes) - distance)))
        elif action == "sweep":
            harness.store.compact_step(1_000)
        elif action == "snapshot":
            harness.restore_from(self.twin)
        elif action == "turns":
            harness.run_iterations(value)
        else:
            self.client_step(action, value)
        self.collect_responses()

    def client_step(self, action: str, number: int) -> None:
        client: WatchClient = self.clients[number]
        if action == "stop reading":
            client.call.is_reading = False
        elif action == "read":
            client.call.is_reading = True
            client.read()
        elif action == "progress":
            client.request_progress()
        else:
            assert action == "close"
            self.replace_client(number)


@settings(deadline=None)
@given(STEPS, st.sampled_from([1, 2, 4]))
def test_each_watch_receives_its_events_exactly_once_and_in_order(steps: list[tuple[str, Any]], max_steps: int) -> None:
    pacing = {"watch_step": 2, "watch_round_bytes": 100, "watch_response_bytes": 40, "watch_rounds": 2}
    with open_harness(**pacing) as harness, pytest.MonkeyPatch.context() as patch:
        # Tiny limits make a few writes enough to trigger incremental catch-up and blocked readers.
        patch.setattr(sender, "LOW_WATER_BYTES", 50)
        # Lower the thresholds for bulk fan-out over several iterations as well.
        patch.setattr(event_batch, "MAX_STEPS_PER_REVISION", max_steps)
        patch.setattr(manager, "MAX_INLINE_STEPS", max_steps)
        patch.setattr(bulk_fanout, "MAX_COLLECT_STEPS", 1)
        patch.setattr(bulk_fanout, "MAX_ENCODED_BYTES", 15 * max_steps)
        patch.setattr(bulk_fanout, "MAX_PART_EVENTS", 2)
        patch.setattr(watcher_group, "STEP_ITEMS", 1)
        model = WatchModel(harness)
        model.watch(0, (b"b", b"c"), None, deletes=True)
        model.watch(0, (b"\0", NO_END), None, deletes=True)
        model.watch(1, (b"ba", SINGLE_KEY), 1, deletes=True)
        try:
            for action, value in steps:
                model.step(action, value)
            for client in model.clients:
                client.call.is_reading = True
                client.read()
            harness.run_iterations(500)
            model.check_end()
        finally:
            model.twin.close()
