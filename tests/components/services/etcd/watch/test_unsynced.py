"""Tests for unsynced watches: historical start revisions, stalled clients, compaction and snapshot restore."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.watch import bulk_fanout, manager
from quorate.services.etcd.watch.unsynced_groups import aligned_start
from quorate.services.etcd.watch.watcher_group import Watcher
from tests.support.etcd.watch_harness import (
    WatchClient,
    WatchHarness,
    compact,
    create_request,
    delete,
    events_of,
    put,
    puts_in_one_txn,
)
from tests.support.etcd.watch_harness import watch_harness as open_harness

BYTES_PER_ITERATION = 256 << 10
LOW_WATER_BYTES = 64 << 10


@pytest.fixture
def harness() -> Iterator[WatchHarness]:
    with open_harness() as harness:
        yield harness


def fill(harness: WatchHarness, count: int, key: bytes = b"a") -> None:
    for first in range(0, count, 1_000):
        harness.apply(*(put(key, b"%d" % number) for number in range(first, min(first + 1_000, count))))


def open_stalled_client(harness: WatchHarness, key: bytes = b"a", count: int = 1) -> WatchClient:
    """Return a client that has created `count` watches and then stopped reading."""
    client = harness.open()
    for _ in range(count):
        client.create(key)
    client.responses()
    client.call.is_reading = False
    return client


def test_stalled_client_has_bounded_buffer_and_later_receives_events_in_order(harness: WatchHarness) -> None:
    client, other = open_stalled_client(harness), harness.open()
    other.create(b"a")
    other.responses()
    for number in range(200):
        harness.apply(put(b"a", b"%06d" % number + bytes(10_000)))
        harness.run_iterations(2)
    assert client.call.peak_unsent < LOW_WATER_BYTES + 11_000
    assert len(other.events()) == 200
    received = client.events()
    while client.call.unsent:
        client.read()
        assert client.call.unsent <= BYTES_PER_ITERATION + 11_000
        received += client.events()
    assert [revision for revision, _, _ in received] == list(range(2, 202))


def test_watches_of_stalled_stream_share_one_buffer_limit(harness: WatchHarness) -> None:
    client = open_stalled_client(harness, count=200)
    for number in range(10):
        harness.apply(put(b"a", b"%03d" % number + bytes(10_000)))
        harness.run_iterations(2)
    assert client.call.peak_unsent < BYTES_PER_ITERATION + LOW_WATER_BYTES
    received: dict[int, list[int]] = {watch_id: [] for watch_id in range(200)}
    reads = 0
    while True:
        for response in client.responses(iterations=5):
            received[response.watch_id] += (revision for revision, _, _ in events_of(response))
        if not client.call.unsent:
            break
        client.read()
        reads += 1
    assert all(revisions == list(range(2, 12)) for revisions in received.values())
    assert reads > 30


def bytes_sent(clients: Sequence[WatchClient]) -> int:
    return sum(len(message) for client in clients for message in client.call.sent)


def responses_sent(clients: Sequence[WatchClient]) -> int:
    return sum(len(client.call.sent) for client in clients)


class CountingField(bytes):
    """A watch ID field, appended to each response, that counts how many responses are built."""

    response_count = 0

    def __radd__(self, response: bytes) -> bytes:
        CountingField.response_count += 1
        return response + bytes(self)


def test_response_is_built_only_when_it_can_be_sent(harness: WatchHarness) -> None:
    """Copying a 300 KB event for all 20,000 watches of a stream would take 0.15 s in each iteration."""
    client = open_stalled_client(harness, count=200)
    for watch in client.stream.watchers.values():
        watch.id_field = CountingField(watch.id_field)  # type: ignore[misc]
    CountingField.response_count = 0
    harness.apply(put(b"a", bytes(100_000)))
    reads = 0
    while client.call.unsent:
        client.read()
        harness.run_iterations(5)
        reads += 1
    assert reads > 30
    assert len(client.responses()) == CountingField.response_count == 200


class CountingBlockedWatchers(dict[Watcher, int]):
    """A replacement for a stream's map of blocked watchers that counts how many are resumed."""

    resumed_count = 0

    def pop(self, watch: Watcher, *default: Any) -> Any:
        self.resumed_count += 1
        return super().pop(watch, *default)


def test_blocked_watches_are_resumed_in_batches() -> None:
    with open_harness(watch_step=10) as harness:
        client = open_stalled_client(harness, count=100)
        harness.apply(put(b"a", bytes(300_000)))
        harness.run_iterations(100)
        blocked = client.stream.blocked = CountingBlockedWatchers(client.stream.blocked)
        assert len(blocked) == 99
        client.read()
        harness.run_iterations(100)
        assert blocked.resumed_count == 10, (
            "only one batch is resumed, because the first response blocks the stream again"
        )
        assert len(blocked) == 98
        client.call.is_reading = True
        client.read()
        responses = client.responses()
        assert sorted(response.watch_id for response in responses) == list(range(100))
        harness.apply(put(b"a", b"x"))
        assert sorted(response.watch_id for response in client.responses()) == list(range(100))


def test_closing_stream_while_it_resumes_does_not_affect_others() -> None:
    with open_harness(watch_step=10) as harness:
        client = open_stalled_client(harness, count=100)
        other = harness.open()
        other.create(b"a")
        harness.apply(put(b"a", bytes(300_000)))
        client.call.is_reading = True

        def read_and_close() -> None:
            client.call.read_all()
            client.stream.on_close()

        harness.call_in_loop(read_and_close)
        assert len(other.events()) == 1
        assert harness.manager.watcher_count() == 1


@pytest.mark.parametrize("calls", [1, 100])
def test_catch_up_of_many_watches_sends_bounded_bytes_per_iteration(harness: WatchHarness, calls: int) -> None:
    fill(harness, 5_000)
    clients = [harness.open() for _ in range(calls)]

    def create() -> None:
        request = create_request(b"\0", range_end=b"\0", start_revision=2).SerializeToString()
        for number in range(100):
            clients[number % calls].stream.on_message(request)

    harness.call_in_loop(create)
    assert max(harness.run_iterations(300, lambda: bytes_sent(clients))) < 5 << 20
    responses = [pb.WatchResponse.FromString(message) for client in clients for message in client.call.sent]
    assert sum(len(response.events) for response in responses) == 100 * 5_000


# --- bulk fan-out ------------------------------------------------------------------------------


def test_large_deletion_is_delivered_incrementally_and_encoded_once() -> None:
    with open_harness(watch_step=100) as harness:
        keys = 2_000
        for first in range(0, keys, 1_000):
            harness.apply(*(put(b"k%05d" % number, b"v") for number in range(first, first + 1_000)))
        range_clients = [harness.open() for _ in range(5)]
        key_client, filtered_client, other = harness.open(), harness.open(), harness.open()
        for client in range_clients:
            client.create(b"k", range_end=b"l", prev_kv=True)
        key_client.create(b"k00777")
        filtered_client.create(b"k", range_end=b"l", filters=[pb.WatchCreateRequest.NODELETE])
        other.create(b"other")
        harness.run_iterations(2)
        harness.store.previous_version_lookups = 0
        harness.apply(delete(b"k", b"l"))
        # A watcher of another key does not have to wait for the deletion to be delivered.
        harness.apply(put(b"other", b"1"))
        assert not any(len(client.call.sent) > 1 for client in range_clients)
        for client in range_clients:
            _, response = client.responses()
            assert [event.kv.key for event in response.events] == [b"k%05d" % number for number in range(keys)]
            assert all(event.prev_kv.value == b"v" for event in response.events)
        assert harness.store.previous_version_lookups <= 1.5 * keys
        assert [event[1] for event in key_client.events()] == [b"k00777"]
        assert filtered_client.events() == []
        assert other.events() == [(keys + 3, b"other", b"1")]
        harness.apply(put(b"k1", b"2"))
        assert [client.events() for client in [*range_clients, filtered_client]] == [[(keys + 4, b"k1", b"2")]] * 6


def test_fan_out_to_many_watchers_is_spread_over_iterations() -> None:
    with open_harness(watch_step=10) as harness:
        clients = [harness.open() for _ in range(50)]
        for client in clients:
            client.create(b"a")
        harness.run_iterations(1)
        harness.apply(put(b"a", b"1"))
        sent_counts = harness.run_iterations(100, lambda: responses_sent(clients))
        assert max(sent_counts) <= 10
        assert sum(sent_counts) > 30
        harness.apply(put(b"a", b"2"))
        harness.apply(put(b"a", b"3"))
        assert all([event[0] for event in client.events()] == [2, 3, 4] for client in clients)


def test_oversized_revision_cancels_watch_with_reason(harness: WatchHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "MAX_INLINE_BYTES", 1_500_000)
    monkeypatch.setattr(bulk_fanout, "MAX_ENCODED_BYTES", 1_500_000)
    monkeypatch.setattr(bulk_fanout, "MAX_BODY_BYTES", 1_500_000)
    client, other = harness.open(), harness.open()
    client.create(b"a", range_end=b"z")
    other.create(b"b")
    harness.apply(puts_in_one_txn(*((b"%c" % letter, bytes(1 << 20)) for letter in b"abc")))
    _, canceled = client.responses()
    assert (canceled.canceled, canceled.watch_id, canceled.compact_revision) == (True, 0, 0)
    assert canceled.cancel_reason == manager.TOO_LARGE_MESSAGE
    assert len(other.events()) == 1
    assert harness.manager.watcher_count() == 1


@pytest.mark.parametrize("iterations", range(1, 8))
def test_compaction_during_a_fan_out_cancels_or_serves_every_watch(iterations: int) -> None:
    with open_harness(watch_step=10, watch_round_bytes=1, watch_rounds=10) as harness:
        client = open_stalled_client(harness, count=200)
        client.call.is_reading = True
        harness.apply(put(b"a", b"first"))
        harness.run_iterations(iterations)
        harness.apply(put(b"other"), compact(3))
        harness.run_iterations(300)
        harness.apply(put(b"a", b"last"))
        responses = client.responses()
        canceled = [response.watch_id for response in responses if response.compact_revision == 3]
        served = [response.watch_id for response in responses if (4, b"a", b"last") in events_of(response)]
        assert sorted(canceled + served) == list(range(200))


def close_on_next_send(client: WatchClient) -> None:
    """Behave like a JSON call whose connection is closed because the node holds too much unsent data."""
    client.call.send = lambda message: client.stream.on_close()  # type: ignore[method-assign]


def test_stream_closed_by_the_creation_response_leaves_no_watch(harness: WatchHarness) -> None:
    client = harness.open()
    close_on_next_send(client)
    client.create(b"a")
    assert harness.manager.watcher_count() == 0


def test_stream_closed_by_a_progress_notification_is_skipped(harness: WatchHarness) -> None:
    client = harness.open()
    for _ in range(2):
        client.create(b"a", progress_notify=True)
    close_on_next_send(client)
    harness.call_in_loop(lambda: harness.manager.tick(1 << 30))
    assert harness.manager.watcher_count() == 0


def test_stream_closed_by_a_cancellation_while_it_resumes_is_skipped(harness: WatchHarness) -> None:
    client = open_stalled_client(harness, count=2)
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(put(b"a", b"1"))
    harness.apply(put(b"a", b"2"), compact(4))
    close_on_next_send(client)
    client.read()
    harness.run_iterations(5)
    assert harness.manager.watcher_count() == 0


def assert_complete_in_small_responses(client: WatchClient, revisions: range) -> None:
    """Check that each revision arrives once, in order, in responses that a default gRPC client accepts."""
    responses = [response for response in client.responses(iterations=1_000) if not response.created]
    assert [event[0] for response in responses for event in events_of(response)] == list(revisions)
    assert max(response.ByteSize() for response in responses) < 4 << 20
    for response, following in itertools.pairwise(responses):
        assert response.events[-1].kv.mod_revision <= response.header.revision < following.events[0].kv.mod_revision


def test_watch_catches_up_over_a_large_history_in_small_responses(harness: WatchHarness) -> None:
    harness.apply(put(b"a", bytes(1_100_000)), *[put(b"a", bytes(40_000))] * 900)
    client = harness.open()
    client.create(b"a", start_revision=2)
    assert_complete_in_small_responses(client, range(2, 903))


@pytest.mark.parametrize("is_catching_up", [False, True])
def test_previous_values_count_towards_the_response_size(harness: WatchHarness, is_catching_up: bool) -> None:
    keys = [b"k%d" % number for number in range(8)]
    harness.apply(*(put(key, bytes(1_100_000)) for key in keys))
    client = harness.open()
    if not is_catching_up:
        client.create(b"k", range_end=b"l", prev_kv=True)
    harness.apply(*map(delete, keys))
    if is_catching_up:
        client.create(b"k", range_end=b"l", prev_kv=True, start_revision=10)
    assert_complete_in_small_responses(client, range(10, 18))


def test_watches_of_closed_stream_are_removed_in_batches() -> None:
    with open_harness(watch_step=10) as harness:
        client, other = harness.open(), harness.open()
        for number in range(100):
            client.create(b"%d" % number)
        other.create(b"a")
        client.close()
        assert harness.manager.watcher_count() > 50
        harness.apply(put(b"a", b"1"))
        removed_counts = harness.run_iterations(20, lambda: -harness.manager.watcher_count())
        assert max(removed_counts) <= 10
        assert harness.manager.watcher_count() == 1
        assert len(other.events()) == 1


def test_compaction_cancels_unsynced_watches_in_batches() -> None:
    with open_harness(watch_step=10) as harness:
        fill(harness, 2_000)
        client = harness.open()
        for _ in range(100):
            client.create(b"b", start_revision=2)
        client.responses(iterations=0)
        harness.apply(compact(1_500))
        assert max(harness.run_iterations(20, lambda: responses_sent([client]))) <= 10
        canceled = client.responses()
        assert sorted(response.watch_id for response in canceled) == list(range(100))
        assert all(response.compact_revision == 1_500 for response in canceled)


def test_start_revisions_are_aligned_to_few_values() -> None:
    starts = {aligned_start(revision, 1_000_000) for revision in range(2, 1_000_000, 97)}
    assert len(starts) < 80
    for revision in (2, 500_000, 999_000, 999_999):
        start = aligned_start(revision, 1_000_000)
        assert 0 <= revision - start <= (1_000_000 - revision) / 4


# --- resuming and catching up ------------------------------------------------------------------


def test_stalled_client_is_synced_after_it_resumes_reading(harness: WatchHarness) -> None:
    client = open_stalled_client(harness)
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(put(b"a", b"1"))
    client.call.is_reading = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]
    harness.apply(put(b"a", b"2"))
    assert [events_of(response) for response in client.responses(iterations=0)] == [[(4, b"a", b"2")]]


def test_blocked_watch_is_canceled_and_removed_after_compaction(harness: WatchHarness) -> None:
    client = open_stalled_client(harness)
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(put(b"a", b"1"))
    harness.apply(put(b"a", b"2"), compact(4))
    client.call.is_reading = True
    client.read()
    delivered, canceled = client.responses()
    assert [event[0] for event in events_of(delivered)] == [2]
    assert (canceled.canceled, canceled.watch_id, canceled.compact_revision) == (True, 0, 4)
    assert harness.manager.watcher_count() == 0
    client.create(b"a", watch_id=7)
    assert [response.canceled for response in client.responses()] == [False]


def test_blocked_watch_receives_event_at_compacted_revision(harness: WatchHarness) -> None:
    client = open_stalled_client(harness)
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(delete(b"a"))
    harness.apply(compact(3))
    harness.store.compact_step(100)
    client.call.is_reading = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]


def test_new_unsynced_watch_is_canceled_when_its_start_is_compacted(harness: WatchHarness) -> None:
    harness.apply(put(b"a", b"1"), delete(b"a"), put(b"a", b"2"))
    client = harness.open()

    def create_and_compact() -> None:
        client.stream.on_message(create_request(b"a", start_revision=3).SerializeToString())
        harness.store.apply([compact(4)], 0)
        harness.manager.on_applied()

    harness.call_in_loop(create_and_compact)
    assert [(response.created, response.compact_revision) for response in client.responses()] == [(True, 0), (False, 4)]


def test_blocked_watch_survives_compaction_of_delivered_revisions(harness: WatchHarness) -> None:
    client = open_stalled_client(harness)
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(put(b"a", b"1"))
    harness.apply(compact(2))
    client.call.is_reading = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]


def test_compaction_during_catch_up_cancels_only_watches_behind_it(harness: WatchHarness) -> None:
    fill(harness, 20_000)
    client = harness.open()
    client.create(b"b", start_revision=2)
    client.create(b"b", start_revision=15_000)
    client.responses(iterations=1)
    harness.apply(compact(14_000))
    (canceled,) = client.responses()
    assert (canceled.watch_id, canceled.compact_revision) == (0, 14_000)


def test_watches_with_different_starts_share_history_scans(harness: WatchHarness) -> None:
    fill(harness, 10_000)
    clients = [harness.open() for _ in range(200)]

    def create() -> None:
        for number, client in enumerate(clients):
            request = create_request(b"b" if number else b"a", start_revision=2 + 50 * number)
            client.stream.on_message(request.SerializeToString())

    harness.call_in_loop(create)
    harness.run_iterations(2_000)
    assert 10_000 <= harness.store.versions_read < 4 * 10_000
    harness.apply(put(b"b", b"x"))
    assert all(client.responses(iterations=0)[-1].events for client in clients[1:])
    assert len(clients[0].events()) == 10_000


def test_header_revision_covers_only_delivered_events(harness: WatchHarness) -> None:
    """etcd's `grpc-proxy` treats the header revision as the watch's progress, and drops later events below it."""
    fill(harness, 10_000)
    client = harness.open()
    client.create(b"a", start_revision=2)
    _, *responses = client.responses()
    assert len(responses) > 1
    for response, following in itertools.pairwise(responses):
        assert response.events[-1].kv.mod_revision <= response.header.revision < following.events[0].kv.mod_revision
    assert responses[-1].header.revision == harness.store.revision


def test_history_read_per_iteration_is_bounded(harness: WatchHarness) -> None:
    fill(harness, 10_000)
    client = harness.open()
    client.create(b"b", start_revision=2)
    assert max(harness.run_iterations(20)) <= 2_001
    assert harness.store.versions_read >= 10_000


def test_short_catch_up_does_not_wait_for_long_one(harness: WatchHarness) -> None:
    fill(harness, 40_000)
    far, near = harness.open(), harness.open()
    far.create(b"b", start_revision=2)
    near.create(b"a", start_revision=40_000)
    assert [len(response.events) for response in near.responses(iterations=3)] == [0, 2]
    assert harness.store.versions_read < 20_000


def test_closing_streams_during_delivery_does_not_affect_others(harness: WatchHarness) -> None:
    clients = [harness.open() for _ in range(3)]
    for client in clients:
        client.create(b"a")
        client.create(b"a")
    first = clients[0].call
    send = first.send

    def send_and_close(message: bytes) -> None:
        send(message)
        clients[0].stream.on_close()
        clients[1].stream.on_close()

    first.send = send_and_close  # type: ignore[method-assign]
    harness.apply(put(b"a", b"1"))
    assert len(clients[1].responses()) == 2
    assert [len(response.events) for response in clients[2].responses()] == [0, 0, 1, 1]
    assert harness.manager.watcher_count() == 2


# --- snapshots ---------------------------------------------------------------------------------


def test_watches_receive_events_from_restored_snapshot(harness: WatchHarness) -> None:
    with open_harness() as other:
        for node in (harness, other):
            node.apply(put(b"a", b"1"))
        client = harness.open()
        client.create(b"a")
        client.create(b"a", start_revision=5)
        client.create(b"b")
        client.responses()
        other.apply(put(b"a", b"2"), put(b"b", b"1"), put(b"a", b"3"))
        harness.restore_from(other)
        assert {response.watch_id: events_of(response) for response in client.responses()} == {
            0: [(3, b"a", b"2"), (5, b"a", b"3")],
            1: [(5, b"a", b"3")],
            2: [(4, b"b", b"1")],
        }
        harness.apply(put(b"a", b"4"))
        assert sorted(response.watch_id for response in client.responses(iterations=0)) == [0, 1]


def test_compacted_snapshot_cancels_watches_that_missed_revisions(harness: WatchHarness) -> None:
    with open_harness() as other:
        client = harness.open()
        client.create(b"a")
        client.create(b"a", start_revision=6)
        client.responses()
        other.apply(*(put(b"a", b"%d" % number) for number in range(4)), compact(4))
        harness.restore_from(other)
        (canceled,) = client.responses()
        assert (canceled.watch_id, canceled.compact_revision) == (0, 4)
        harness.apply(put(b"a", b"x"))
        assert [(response.watch_id, events_of(response)) for response in client.responses()] == [(1, [(6, b"a", b"x")])]


def test_snapshot_without_new_revisions_does_not_affect_watches(harness: WatchHarness) -> None:
    with open_harness() as other:
        for node in (harness, other):
            node.apply(put(b"a", b"1"), put(b"a", b"2"), compact(2))
        client = harness.open()
        client.create(b"a")
        client.responses()
        harness.restore_from(other)
        client.request_progress()
        assert [response.watch_id for response in client.responses(iterations=0)] == [-1]
        harness.apply(put(b"a", b"3"))
        assert client.events() == [(4, b"a", b"3")]


def test_watch_starting_at_compacted_revision_survives_restore(harness: WatchHarness) -> None:
    with open_harness() as other:
        for node in (harness, other):
            fill(node, 20_000)
            node.apply(compact(10_000))
        client = harness.open()
        client.create(b"b", start_revision=10_000)
        harness.restore_from(other)
        assert [response.created for response in client.responses()] == [True]
        assert harness.manager.watcher_count() == 1


def test_prev_kv_is_included_during_catch_up(harness: WatchHarness) -> None:
    harness.apply(put(b"a", b"1"))
    harness.apply(put(b"a", b"2"))
    client = harness.open()
    client.create(b"a", prev_kv=True, start_revision=2)
    events = [event for response in client.responses() for event in response.events]
    assert [event.prev_kv.value for event in events] == [b"", b"1"]
    assert events[1].prev_kv == pb.KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=2, version=1)
