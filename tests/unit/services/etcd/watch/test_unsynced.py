"""Watches that are behind: who starts in the past, who does not read, and whom a compaction or a snapshot meets."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from quorate.services.etcd.watch import bulk_fanout, manager
from quorate.services.etcd.watch.unsynced_groups import common_start
from quorate.services.etcd.watch.watcher_group import Watch
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.watch_harness import Bench, Client, compact, creation, delete, events_of, put, puts_in_one_txn
from tests.support.etcd.watch_harness import bench as open_bench

TURN_BYTES = 256 << 10
LOW_WATER_BYTES = 64 << 10


@pytest.fixture
def bench() -> Iterator[Bench]:
    with open_bench() as it:
        yield it


def fill(bench: Bench, count: int, key: bytes = b"a") -> None:
    for first in range(0, count, 1_000):
        bench.apply(*(put(key, b"%d" % number) for number in range(first, min(first + 1_000, count))))


def deaf(bench: Bench, key: bytes = b"a", count: int = 1) -> Client:
    """A client that watches and does not read."""
    client = bench.open()
    for _ in range(count):
        client.create(key)
    client.responses()
    client.call.reads = False
    return client


def test_who_does_not_read_costs_a_bounded_buffer_and_gets_all_in_order_when_it_reads(bench: Bench) -> None:
    client, other = deaf(bench), bench.open()
    other.create(b"a")
    other.responses()
    for number in range(200):
        bench.apply(put(b"a", b"%06d" % number + bytes(10_000)))
        bench.turns(2)
    assert client.call.most_unsent < LOW_WATER_BYTES + 11_000
    assert len(other.events()) == 200
    seen = client.events()
    while client.call.unsent:
        client.read()
        assert client.call.unsent <= TURN_BYTES + 11_000
        seen += client.events()
    assert [revision for revision, _, _ in seen] == list(range(2, 202))


def test_many_watches_of_a_call_that_is_not_read_are_bounded_together(bench: Bench) -> None:
    client = deaf(bench, count=200)
    for number in range(10):
        bench.apply(put(b"a", b"%03d" % number + bytes(10_000)))
        bench.turns(2)
    assert client.call.most_unsent < TURN_BYTES + LOW_WATER_BYTES
    seen: dict[int, list[int]] = {watch_id: [] for watch_id in range(200)}
    reads = 0
    while True:
        for response in client.responses(turns=5):
            seen[response.watch_id] += (revision for revision, _, _ in events_of(response))
        if not client.call.unsent:
            break
        client.read()
        reads += 1
    assert all(revisions == list(range(2, 12)) for revisions in seen.values())
    assert reads > 30


def bytes_sent(clients: Sequence[Client]) -> int:
    return sum(len(message) for client in clients for message in client.call.sent)


def responses_sent(clients: Sequence[Client]) -> int:
    return sum(len(client.call.sent) for client in clients)


class CountedField(bytes):
    """The end of each response to a watch; counts how often a response was made."""

    made = 0

    def __radd__(self, response: bytes) -> bytes:
        CountedField.made += 1
        return response + bytes(self)


def test_no_response_is_made_that_cannot_be_sent(bench: Bench) -> None:
    """20,000 watches of one call, and an event of 300 KB: it was copied for each of them in every turn, 0.15 s."""
    client = deaf(bench, count=200)
    for watch in client.stream.watches.values():
        watch.id_field = CountedField(watch.id_field)  # type: ignore[misc]
    CountedField.made = 0
    bench.apply(put(b"a", bytes(100_000)))
    reads = 0
    while client.call.unsent:
        client.read()
        bench.turns(5)
        reads += 1
    assert reads > 30
    assert len(client.responses()) == CountedField.made == 200


class CountedWaiting(dict[Watch, int]):
    """The watches of a call that wait for its client; counts how many go on."""

    gone_on = 0

    def pop(self, watch: Watch, *otherwise: Any) -> Any:
        self.gone_on += 1
        return super().pop(watch, *otherwise)


def test_of_many_watches_that_wait_only_a_step_goes_on_at_a_time() -> None:
    with open_bench(watch_step=10) as bench:
        client = deaf(bench, count=100)
        bench.apply(put(b"a", bytes(300_000)))
        bench.turns(100)
        waiting = client.stream.waiting = CountedWaiting(client.stream.waiting)
        assert len(waiting) == 99
        client.read()
        bench.turns(100)
        assert waiting.gone_on == 10, "one was told, and its client has to read that first"
        assert len(waiting) == 98
        client.call.reads = True
        client.read()
        told = client.responses()
        assert sorted(response.watch_id for response in told) == list(range(100))
        bench.apply(put(b"a", b"x"))
        assert sorted(response.watch_id for response in client.responses()) == list(range(100))


def test_a_call_that_ends_while_its_watches_go_on_harms_no_other() -> None:
    with open_bench(watch_step=10) as bench:
        client = deaf(bench, count=100)
        other = bench.open()
        other.create(b"a")
        bench.apply(put(b"a", bytes(300_000)))
        client.call.reads = True

        def read_and_close() -> None:
            client.call.read_all()
            client.stream.closed()

        bench.do(read_and_close)
        assert len(other.events()) == 1
        assert bench.watching.count() == 1


@pytest.mark.parametrize("calls", [1, 100])
def test_a_hundred_watches_of_everything_are_told_a_bounded_part_in_a_turn(bench: Bench, calls: int) -> None:
    fill(bench, 5_000)
    clients = [bench.open() for _ in range(calls)]

    def create() -> None:
        request = creation(b"\0", range_end=b"\0", start_revision=2).SerializeToString()
        for number in range(100):
            clients[number % calls].stream.message(request)

    bench.do(create)
    assert max(bench.turns(300, lambda: bytes_sent(clients))) < 5 << 20
    told = [pb.WatchResponse.FromString(message) for client in clients for message in client.call.sent]
    assert sum(len(response.events) for response in told) == 100 * 5_000


# --- masses ------------------------------------------------------------------------------------


def test_a_deletion_of_very_many_keys_is_told_in_many_turns_and_encoded_once() -> None:
    with open_bench(watch_step=100) as bench:
        keys = 2_000
        for first in range(0, keys, 1_000):
            bench.apply(*(put(b"k%05d" % number, b"v") for number in range(first, first + 1_000)))
        all_of_it = [bench.open() for _ in range(5)]
        one, none, other = bench.open(), bench.open(), bench.open()
        for client in all_of_it:
            client.create(b"k", range_end=b"l", prev_kv=True)
        one.create(b"k00777")
        none.create(b"k", range_end=b"l", filters=[pb.WatchCreateRequest.NODELETE])
        other.create(b"other")
        bench.turns(2)
        bench.store.looked_before = 0
        bench.apply(delete(b"k", b"l"))
        # Who is told of something else needs not wait for that.
        bench.apply(put(b"other", b"1"))
        assert not any(len(client.call.sent) > 1 for client in all_of_it)
        for client in all_of_it:
            _, told = client.responses()
            assert [event.kv.key for event in told.events] == [b"k%05d" % number for number in range(keys)]
            assert all(event.prev_kv.value == b"v" for event in told.events)
        assert bench.store.looked_before <= 1.5 * keys
        assert [event[1] for event in one.events()] == [b"k00777"]
        assert none.events() == []
        assert other.events() == [(keys + 3, b"other", b"1")]
        bench.apply(put(b"k1", b"2"))
        assert [client.events() for client in [*all_of_it, none]] == [[(keys + 4, b"k1", b"2")]] * 6


def test_a_change_that_very_many_watch_is_told_to_some_of_them_in_a_turn() -> None:
    with open_bench(watch_step=10) as bench:
        clients = [bench.open() for _ in range(50)]
        for client in clients:
            client.create(b"a")
        bench.turns(1)
        bench.apply(put(b"a", b"1"))
        told = bench.turns(100, lambda: responses_sent(clients))
        assert max(told) <= 10
        assert sum(told) > 30
        bench.apply(put(b"a", b"2"))
        bench.apply(put(b"a", b"3"))
        assert all([event[0] for event in client.events()] == [2, 3, 4] for client in clients)


def test_a_revision_that_is_too_large_for_one_response_ends_the_watch_with_a_reason(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "BYTES_AT_ONCE", 1_500_000)
    monkeypatch.setattr(bulk_fanout, "ENCODED_BYTES", 1_500_000)
    monkeypatch.setattr(bulk_fanout, "MAX_BODY_BYTES", 1_500_000)
    client, other = bench.open(), bench.open()
    client.create(b"a", range_end=b"z")
    other.create(b"b")
    bench.apply(puts_in_one_txn(*((b"%c" % letter, bytes(1 << 20)) for letter in b"abc")))
    _, canceled = client.responses()
    assert (canceled.canceled, canceled.watch_id, canceled.compact_revision) == (True, 0, 0)
    assert canceled.cancel_reason == manager.TOO_LARGE
    assert len(other.events()) == 1
    assert bench.watching.count() == 1


@pytest.mark.parametrize("turns", range(1, 8))
def test_compaction_during_a_fan_out_cancels_or_serves_every_watch(turns: int) -> None:
    with open_bench(watch_step=10, watch_turn_bytes=1, watch_rounds=10) as bench:
        client = deaf(bench, count=200)
        client.call.reads = True
        bench.apply(put(b"a", b"first"))
        bench.turns(turns)
        bench.apply(put(b"other"), compact(3))
        bench.turns(300)
        bench.apply(put(b"a", b"last"))
        responses = client.responses()
        canceled = [response.watch_id for response in responses if response.compact_revision == 3]
        served = [response.watch_id for response in responses if (4, b"a", b"last") in events_of(response)]
        assert sorted(canceled + served) == list(range(200))


def close_on_next_send(client: Client) -> None:
    """Behave like a JSON call whose connection is closed because the node holds too much unsent data."""
    client.call.send = lambda message: client.stream.closed()  # type: ignore[method-assign]


def test_stream_closed_by_the_creation_response_leaves_no_watch(bench: Bench) -> None:
    client = bench.open()
    close_on_next_send(client)
    client.create(b"a")
    assert bench.watching.count() == 0


def test_stream_closed_by_a_progress_notification_is_skipped(bench: Bench) -> None:
    client = bench.open()
    for _ in range(2):
        client.create(b"a", progress_notify=True)
    close_on_next_send(client)
    bench.do(lambda: bench.watching.tick(1 << 30))
    assert bench.watching.count() == 0


def test_stream_closed_by_a_cancellation_while_it_resumes_is_skipped(bench: Bench) -> None:
    client = deaf(bench, count=2)
    bench.apply(put(b"a", bytes(100_000)))
    bench.apply(put(b"a", b"1"))
    bench.apply(put(b"a", b"2"), compact(4))
    close_on_next_send(client)
    client.read()
    bench.turns(5)
    assert bench.watching.count() == 0


def assert_complete_in_small_responses(client: Client, revisions: range) -> None:
    """Check that each revision arrives once, in order, in responses that a default gRPC client accepts."""
    responses = [response for response in client.responses(turns=1_000) if not response.created]
    assert [event[0] for response in responses for event in events_of(response)] == list(revisions)
    assert max(response.ByteSize() for response in responses) < 4 << 20
    for response, following in itertools.pairwise(responses):
        assert response.events[-1].kv.mod_revision <= response.header.revision < following.events[0].kv.mod_revision


def test_watch_catches_up_over_a_large_history_in_small_responses(bench: Bench) -> None:
    bench.apply(put(b"a", bytes(1_100_000)), *[put(b"a", bytes(40_000))] * 900)
    client = bench.open()
    client.create(b"a", start_revision=2)
    assert_complete_in_small_responses(client, range(2, 903))


@pytest.mark.parametrize("is_catching_up", [False, True])
def test_previous_values_count_towards_the_response_size(bench: Bench, is_catching_up: bool) -> None:
    keys = [b"k%d" % number for number in range(8)]
    bench.apply(*(put(key, bytes(1_100_000)) for key in keys))
    client = bench.open()
    if not is_catching_up:
        client.create(b"k", range_end=b"l", prev_kv=True)
    bench.apply(*map(delete, keys))
    if is_catching_up:
        client.create(b"k", range_end=b"l", prev_kv=True, start_revision=10)
    assert_complete_in_small_responses(client, range(10, 18))


def test_the_watches_of_a_call_that_ends_are_forgotten_some_in_a_turn() -> None:
    with open_bench(watch_step=10) as bench:
        client, other = bench.open(), bench.open()
        for number in range(100):
            client.create(b"%d" % number)
        other.create(b"a")
        client.close()
        assert bench.watching.count() > 50
        bench.apply(put(b"a", b"1"))
        forgotten = bench.turns(20, lambda: -bench.watching.count())
        assert max(forgotten) <= 10
        assert bench.watching.count() == 1
        assert len(other.events()) == 1


def test_a_compaction_that_overtakes_very_many_cancels_some_in_a_turn() -> None:
    with open_bench(watch_step=10) as bench:
        fill(bench, 2_000)
        client = bench.open()
        for _ in range(100):
            client.create(b"b", start_revision=2)
        client.responses(turns=0)
        bench.apply(compact(1_500))
        assert max(bench.turns(20, lambda: responses_sent([client]))) <= 10
        canceled = client.responses()
        assert sorted(response.watch_id for response in canceled) == list(range(100))
        assert all(response.compact_revision == 1_500 for response in canceled)


def test_watches_that_begin_at_places_of_their_own_begin_at_a_few() -> None:
    places = {common_start(revision, 1_000_000) for revision in range(2, 1_000_000, 97)}
    assert len(places) < 80
    for revision in (2, 500_000, 999_000, 999_999):
        start = common_start(revision, 1_000_000)
        assert 0 <= revision - start <= (1_000_000 - revision) / 4


# --- and who reads again -----------------------------------------------------------------------


def test_who_reads_again_is_up_to_date_again(bench: Bench) -> None:
    client = deaf(bench)
    bench.apply(put(b"a", bytes(100_000)))
    bench.apply(put(b"a", b"1"))
    client.call.reads = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]
    bench.apply(put(b"a", b"2"))
    assert [events_of(response) for response in client.responses(turns=0)] == [[(4, b"a", b"2")]]


def test_a_watch_that_a_compaction_overtakes_is_canceled_and_its_id_is_free(bench: Bench) -> None:
    client = deaf(bench)
    bench.apply(put(b"a", bytes(100_000)))
    bench.apply(put(b"a", b"1"))
    bench.apply(put(b"a", b"2"), compact(4))
    client.call.reads = True
    client.read()
    told, canceled = client.responses()
    assert [event[0] for event in events_of(told)] == [2]
    assert (canceled.canceled, canceled.watch_id, canceled.compact_revision) == (True, 0, 4)
    assert bench.watching.count() == 0
    client.create(b"a", watch_id=7)
    assert [response.canceled for response in client.responses()] == [False]


def test_a_watch_that_has_yet_to_be_told_of_the_compacted_revision_itself_is_told(bench: Bench) -> None:
    client = deaf(bench)
    bench.apply(put(b"a", bytes(100_000)))
    bench.apply(delete(b"a"))
    bench.apply(compact(3))
    bench.store.sweep(100)
    client.call.reads = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]


def test_a_watch_on_its_way_is_canceled_by_a_compaction_of_what_it_has_yet_to_be_told(bench: Bench) -> None:
    bench.apply(put(b"a", b"1"), delete(b"a"), put(b"a", b"2"))
    client = bench.open()

    def create_and_compact() -> None:
        client.stream.message(creation(b"a", start_revision=3).SerializeToString())
        bench.store.apply([compact(4)], 0)
        bench.watching.advance()

    bench.do(create_and_compact)
    assert [(response.created, response.compact_revision) for response in client.responses()] == [(True, 0), (False, 4)]


def test_a_watch_that_waits_for_later_changes_survives_a_compaction(bench: Bench) -> None:
    client = deaf(bench)
    bench.apply(put(b"a", bytes(100_000)))
    bench.apply(put(b"a", b"1"))
    bench.apply(compact(2))
    client.call.reads = True
    client.read()
    assert [revision for revision, _, _ in client.events()] == [2, 3]


def test_a_compaction_in_the_middle_of_a_long_way_cancels(bench: Bench) -> None:
    fill(bench, 20_000)
    client = bench.open()
    client.create(b"b", start_revision=2)
    client.create(b"b", start_revision=15_000)
    client.responses(turns=1)
    bench.apply(compact(14_000))
    (canceled,) = client.responses()
    assert (canceled.watch_id, canceled.compact_revision) == (0, 14_000)


def test_two_hundred_watches_all_over_the_history_read_it_a_few_times_together(bench: Bench) -> None:
    fill(bench, 10_000)
    clients = [bench.open() for _ in range(200)]

    def create() -> None:
        for number, client in enumerate(clients):
            request = creation(b"b" if number else b"a", start_revision=2 + 50 * number)
            client.stream.message(request.SerializeToString())

    bench.do(create)
    bench.turns(2_000)
    assert 10_000 <= bench.store.versions_read < 4 * 10_000
    bench.apply(put(b"b", b"x"))
    assert all(client.responses(turns=0)[-1].events for client in clients[1:])
    assert len(clients[0].events()) == 10_000


def test_a_header_covers_only_what_the_watch_was_told(bench: Bench) -> None:
    """etcd's `grpc-proxy` takes the header's revision for the place reached, and drops earlier events behind it."""
    fill(bench, 10_000)
    client = bench.open()
    client.create(b"a", start_revision=2)
    _, *responses = client.responses()
    assert len(responses) > 1
    for response, following in itertools.pairwise(responses):
        assert response.events[-1].kv.mod_revision <= response.header.revision < following.events[0].kv.mod_revision
    assert responses[-1].header.revision == bench.store.revision


def test_a_turn_reads_a_bounded_part_of_the_history(bench: Bench) -> None:
    fill(bench, 10_000)
    client = bench.open()
    client.create(b"b", start_revision=2)
    assert max(bench.turns(20)) <= 2_001
    assert bench.store.versions_read >= 10_000


def test_a_short_way_does_not_wait_for_a_long_one(bench: Bench) -> None:
    fill(bench, 40_000)
    far, near = bench.open(), bench.open()
    far.create(b"b", start_revision=2)
    near.create(b"a", start_revision=40_000)
    assert [len(response.events) for response in near.responses(turns=3)] == [0, 2]
    assert bench.store.versions_read < 20_000


def test_what_ends_a_call_while_events_are_sent_harms_no_other(bench: Bench) -> None:
    clients = [bench.open() for _ in range(3)]
    for client in clients:
        client.create(b"a")
        client.create(b"a")
    first = clients[0].call
    send = first.send

    def send_and_break(message: bytes) -> None:
        send(message)
        clients[0].stream.closed()
        clients[1].stream.closed()

    first.send = send_and_break  # type: ignore[method-assign]
    bench.apply(put(b"a", b"1"))
    assert len(clients[1].responses()) == 2
    assert [len(response.events) for response in clients[2].responses()] == [0, 0, 1, 1]
    assert bench.watching.count() == 2


# --- snapshots ---------------------------------------------------------------------------------


def test_after_a_snapshot_watches_are_told_of_what_it_brought(bench: Bench) -> None:
    with open_bench() as other:
        for each in (bench, other):
            each.apply(put(b"a", b"1"))
        client = bench.open()
        client.create(b"a")
        client.create(b"a", start_revision=5)
        client.create(b"b")
        client.responses()
        other.apply(put(b"a", b"2"), put(b"b", b"1"), put(b"a", b"3"))
        bench.replace_by(other)
        assert {response.watch_id: events_of(response) for response in client.responses()} == {
            0: [(3, b"a", b"2"), (5, b"a", b"3")],
            1: [(5, b"a", b"3")],
            2: [(4, b"b", b"1")],
        }
        bench.apply(put(b"a", b"4"))
        assert sorted(response.watch_id for response in client.responses(turns=0)) == [0, 1]


def test_after_a_snapshot_that_was_compacted_watches_that_missed_something_are_canceled(bench: Bench) -> None:
    with open_bench() as other:
        client = bench.open()
        client.create(b"a")
        client.create(b"a", start_revision=6)
        client.responses()
        other.apply(*(put(b"a", b"%d" % number) for number in range(4)), compact(4))
        bench.replace_by(other)
        (canceled,) = client.responses()
        assert (canceled.watch_id, canceled.compact_revision) == (0, 4)
        bench.apply(put(b"a", b"x"))
        assert [(response.watch_id, events_of(response)) for response in client.responses()] == [(1, [(6, b"a", b"x")])]


def test_a_snapshot_of_what_is_known_already_changes_nothing(bench: Bench) -> None:
    with open_bench() as other:
        for each in (bench, other):
            each.apply(put(b"a", b"1"), put(b"a", b"2"), compact(2))
        client = bench.open()
        client.create(b"a")
        client.responses()
        bench.replace_by(other)
        client.ask_for_progress()
        assert [response.watch_id for response in client.responses(turns=0)] == [-1]
        bench.apply(put(b"a", b"3"))
        assert client.events() == [(4, b"a", b"3")]


def test_a_start_at_the_compacted_revision_is_not_taken_for_overtaken(bench: Bench) -> None:
    with open_bench() as other:
        for each in (bench, other):
            fill(each, 20_000)
            each.apply(compact(10_000))
        client = bench.open()
        client.create(b"b", start_revision=10_000)
        bench.replace_by(other)
        assert [response.created for response in client.responses()] == [True]
        assert bench.watching.count() == 1


def test_prev_kv_comes_also_when_catching_up(bench: Bench) -> None:
    bench.apply(put(b"a", b"1"))
    bench.apply(put(b"a", b"2"))
    client = bench.open()
    client.create(b"a", prev_kv=True, start_revision=2)
    events = [event for response in client.responses() for event in response.events]
    assert [event.prev_kv.value for event in events] == [b"", b"1"]
    assert events[1].prev_kv == pb.KeyValue(key=b"a", value=b"1", create_revision=2, mod_revision=2, version=1)
