"""Tests for the events, order and headers of watch responses.

The expectations follow the observed behavior of etcd 3.4.23, apart from deliberate differences.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from quorate.net.grpc.api import StreamingMethod
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.pipeline.async_handlers import RpcError
from quorate.services.etcd.rpc.local_client import WATCH_PATH, LocalClient, MemoryReservation
from quorate.services.etcd.watch import bulk_fanout
from quorate.services.etcd.watch.manager import STREAM_OVERHEAD_BYTES
from quorate.services.etcd.watch.watcher_group import Watcher
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.watch_harness import WatchHarness, compact, delete, events_of, put, puts_in_one_txn
from tests.support.etcd.watch_harness import watch_harness as open_harness

NOPUT = pb.WatchCreateRequest.NOPUT
NODELETE = pb.WatchCreateRequest.NODELETE


@pytest.fixture
def harness() -> Iterator[WatchHarness]:
    with open_harness() as harness:
        yield harness


def test_watch_receives_each_change_with_its_revision(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    (created,) = client.responses()
    assert (created.created, created.canceled, created.watch_id, created.header.revision) == (True, False, 0, 1)
    harness.apply(put(b"a", b"1"))
    harness.apply(put(b"b", b"1"))
    harness.apply(delete(b"a"))
    first, second = client.responses()
    assert events_of(first) == [(2, b"a", b"1")]
    assert first.header.revision == 2
    assert events_of(second) == [(4, b"a", b"-")]
    assert second.header.revision == 4
    assert second.events[0].kv == pb.KeyValue(key=b"a", mod_revision=4)


def test_events_of_one_txn_or_batch_arrive_in_one_response(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"\0", range_end=b"\0")
    client.responses()
    harness.apply(puts_in_one_txn((b"a", b"1"), (b"b", b"2")), put(b"c", b"3"))
    (response,) = client.responses()
    assert events_of(response) == [(2, b"a", b"1"), (2, b"b", b"2"), (3, b"c", b"3")]
    assert response.header.revision == 3


def test_watch_ids_are_assigned_in_order_and_duplicates_are_rejected(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    client.create(b"a", watch_id=1)
    client.create(b"a")
    client.create(b"a", watch_id=-5)
    assert [response.watch_id for response in client.responses()] == [0, 1, 2, -5]
    client.create(b"a", watch_id=1)
    (duplicate,) = client.responses()
    assert (duplicate.created, duplicate.canceled, duplicate.watch_id) == (True, True, -1)
    assert duplicate.cancel_reason == "mvcc: duplicate watch ID provided on the WatchStream"
    client.cancel(0)
    client.cancel(99)
    (canceled,) = client.responses()
    assert (canceled.canceled, canceled.created, canceled.watch_id) == (True, False, 0)
    client.create(b"a")
    assert [response.watch_id for response in client.responses()] == [3]
    harness.apply(put(b"a"))
    assert sorted(response.watch_id for response in client.responses()) == [-5, 1, 2, 3]
    assert harness.manager.watcher_count() == 4


@pytest.mark.parametrize("end", [b"a", b"b"])
def test_empty_range_is_rejected(harness: WatchHarness, end: bytes) -> None:
    client = harness.open()
    client.create(b"b", range_end=end)
    (rejected,) = client.responses()
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == "mvcc: watcher range is empty"


@pytest.mark.parametrize(
    ("key", "end", "expected_keys"),
    [
        (b"", b"", [b"\0"]),
        (b"", b"\0", [b"\0", b"a", b"ab", b"ac", b"b", b"\xff"]),
        (b"\0", b"\0", [b"\0", b"a", b"ab", b"ac", b"b", b"\xff"]),
        (b"ab", b"\0", [b"ab", b"ac", b"b", b"\xff"]),
        (b"a", b"b", [b"a", b"ab", b"ac"]),
        (b"ab", b"b", [b"ab", b"ac"]),
        (b"", b"ab", [b"\0", b"a"]),
    ],
)
def test_watch_receives_only_keys_in_its_range(
    harness: WatchHarness, key: bytes, end: bytes, expected_keys: list[bytes]
) -> None:
    client = harness.open()
    client.create(key, range_end=end)
    client.responses()
    harness.apply(*map(put, (b"\0", b"a", b"ab", b"ac", b"b", b"\xff")))
    assert [event[1] for event in client.events()] == expected_keys


def test_filters_suppress_put_and_delete_events(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a", filters=[NOPUT])
    client.create(b"a", filters=[NODELETE])
    client.create(b"a", filters=[NOPUT, NODELETE])
    client.responses()
    harness.apply(put(b"a", b"1"), delete(b"a"))
    responses = {response.watch_id: events_of(response) for response in client.responses()}
    assert responses == {0: [(3, b"a", b"-")], 1: [(2, b"a", b"1")]}


def test_prev_kv_is_sent_only_on_request_and_looked_up_once(harness: WatchHarness) -> None:
    clients = [harness.open() for _ in range(5)]
    for client in clients:
        client.create(b"a", prev_kv=True)
    plain = harness.open()
    plain.create(b"a")
    harness.apply(put(b"a", b"1"))
    harness.apply(put(b"a", b"2"))
    harness.apply(delete(b"a"))
    for client in clients:
        events = [event for response in client.responses() for event in response.events]
        assert [event.HasField("prev_kv") for event in events] == [False, True, True]
        assert [(event.prev_kv.value, event.prev_kv.mod_revision) for event in events[1:]] == [(b"1", 2), (b"2", 3)]
    assert not any(event.HasField("prev_kv") for response in plain.responses() for event in response.events)
    assert harness.store.previous_version_lookups == 2


def test_a_previous_value_that_was_compacted_is_absent(harness: WatchHarness) -> None:
    harness.apply(put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"), compact(3))
    client = harness.open()
    client.create(b"a", prev_kv=True, start_revision=3)
    _, response = client.responses()
    assert [(event.kv.value, event.HasField("prev_kv")) for event in response.events] == [(b"2", False), (b"3", True)]


def test_past_start_revision_replays_history_then_new_events(harness: WatchHarness) -> None:
    harness.apply(put(b"a", b"1"), put(b"b", b"1"), put(b"a", b"2"))
    client = harness.open()
    client.create(b"a", start_revision=2)
    created, history = client.responses()
    assert created.header.revision == 4
    assert events_of(history) == [(2, b"a", b"1"), (4, b"a", b"2")]
    assert history.header.revision == 4
    harness.apply(put(b"a", b"3"))
    assert client.events() == [(5, b"a", b"3")]


def test_future_start_revision_skips_earlier_events(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a", start_revision=4)
    client.create(b"a", start_revision=4, fragment=True)
    client.responses()
    harness.apply(put(b"a", b"1"))
    assert client.responses() == []
    harness.apply(put(b"a", b"2"), put(b"a", b"3"), put(b"a", b"4"))
    assert [events_of(response) for response in client.responses()] == [[(4, b"a", b"3"), (5, b"a", b"4")]] * 2


def test_compacted_start_revision_cancels_only_that_watch(harness: WatchHarness) -> None:
    harness.apply(put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"), compact(3))
    client = harness.open()
    client.create(b"a")
    client.create(b"a", start_revision=2)
    client.create(b"a", start_revision=3)
    _, created, canceled, *_ = responses = client.responses()
    assert (created.watch_id, created.created, created.canceled) == (1, True, False)
    assert (canceled.watch_id, canceled.canceled, canceled.compact_revision) == (1, True, 3)
    assert canceled.header.revision == 0
    assert events_of(responses[-1]) == [(3, b"a", b"2"), (4, b"a", b"3")]
    harness.apply(put(b"a", b"4"))
    assert sorted(response.watch_id for response in client.responses()) == [0, 2]
    assert harness.manager.watcher_count() == 2


def test_negative_start_revision_is_canceled_as_compacted(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a", start_revision=-3)
    _, canceled = client.responses()
    assert (canceled.canceled, canceled.compact_revision) == (True, -1)


def test_watch_receives_events_compacted_in_same_batch(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    client.responses()
    harness.apply(put(b"a", b"1"), put(b"a", b"2"), delete(b"a"), compact(4))
    assert client.events() == [(2, b"a", b"1"), (3, b"a", b"2"), (4, b"a", b"-")]


def test_half_close_keeps_watches_and_close_removes_them(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    client.create(b"a", start_revision=9)
    client.stream.on_half_close()
    harness.apply(put(b"a", b"1"))
    assert client.events() == [(2, b"a", b"1")]
    client.close()
    assert harness.manager.watcher_count() == 0
    harness.apply(put(b"a", b"2"))
    assert client.events() == []


def test_malformed_request_ends_stream_and_empty_request_is_ignored(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    harness.call_in_loop(lambda: client.stream.on_message(b""))
    assert client.call.failure is None
    harness.call_in_loop(lambda: client.stream.on_message(b"\xff\xff\xff"))
    assert client.call.failure is not None
    assert client.call.failure[0] == Code.INTERNAL
    assert client.call.failure[1].startswith("grpc: failed to unmarshal the received message")
    assert harness.manager.watcher_count() == 0


def test_watch_memory_is_limited_per_connection_and_per_node(harness: WatchHarness) -> None:
    harness.memory.connection_limit_bytes, harness.memory.limit_bytes = 10_000, 15_000
    first, second = harness.open(), harness.open("elsewhere")
    first.create(bytes(4_000))
    first.create(bytes(4_000))
    _, rejected = first.responses()
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == "etcdserver: too many requests"
    for _ in range(5):
        second.create(b"a")
    assert [response.canceled for response in second.responses()] == [False] * 5
    late = harness.open("late")
    assert late.call.failure == (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    first.cancel(0)
    second.close()
    first.create(bytes(4_000))
    assert [response.canceled for response in first.responses()] == [True, False]
    assert harness.manager.watcher_count() == 1
    first.close()
    assert harness.open("late").call.failure is None


# --- fragments ---------------------------------------------------------------------------------


def test_large_response_is_fragmented_on_request() -> None:
    with open_harness(max_request_bytes=1_000) as harness:
        limit = 1_000 + (512 << 10)
        harness.apply(*(put(b"%d" % number, bytes(1 << 18)) for number in range(4)), put(b"last"))
        client = harness.open()
        client.create(b"\0", range_end=b"\0", start_revision=2, fragment=True)
        harness.apply(puts_in_one_txn(*((b"%d" % number, bytes(1 << 18)) for number in range(4))))
        sizes = []
        fragments = []
        harness.run_iterations(300)
        for message in client.call.sent[1:]:
            sizes.append(len(message))
            fragments.append(pb.WatchResponse.FromString(message))
        assert max(sizes) < limit
        seen = [event[:2] for fragment in fragments for event in events_of(fragment)]
        assert [key for _, key in seen] == [b"0", b"1", b"2", b"3", b"last", b"0", b"1", b"2", b"3"]
        last = [fragment for fragment in fragments if events_of(fragment)[-1][0] == 7]
        assert [fragment.fragment for fragment in last] == [True] * (len(last) - 1) + [False]
        assert len(last) >= 2


def test_large_response_is_not_fragmented_by_default() -> None:
    with open_harness(max_request_bytes=1_000) as harness:
        client = harness.open()
        client.create(b"\0", range_end=b"\0")
        client.responses()
        harness.apply(puts_in_one_txn(*((b"%d" % number, bytes(1 << 18)) for number in range(4))))
        (response,) = client.responses()
        assert (len(response.events), response.fragment) == (4, False)


# --- progress ----------------------------------------------------------------------------------


def test_progress_response_has_current_revision(harness: WatchHarness) -> None:
    client = harness.open()
    client.request_progress()
    client.create(b"a")
    harness.apply(put(b"b"))
    client.request_progress()
    first, _, second = client.responses()
    assert [(r.watch_id, r.header.revision, len(r.events)) for r in (first, second)] == [(-1, 1, 0), (-1, 2, 0)]


def test_progress_response_waits_until_all_watches_of_stream_are_synced(harness: WatchHarness) -> None:
    for _ in range(5):
        harness.apply(*(put(b"a", b"x") for _ in range(1_000)))
    client = harness.open()
    client.create(b"b")
    client.create(b"a", start_revision=2)
    client.request_progress()
    client.request_progress()
    responses = client.responses()
    assert [response.watch_id for response in responses if not response.events] == [0, 1, -1]
    assert responses[-1].watch_id == -1
    assert responses[-1].header.revision == harness.store.revision
    assert sum(len(response.events) for response in responses) == 5_000


def test_progress_waits_for_a_client_that_does_not_read(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    client.call.is_reading = False
    harness.apply(put(b"a", bytes(100_000)))
    harness.apply(put(b"a", bytes(100_000)))
    client.request_progress()
    assert not any(response.watch_id == -1 for response in client.responses())
    client.call.is_reading = True
    client.read()
    delivered, progress = client.responses()
    assert len(delivered.events) == 1
    assert progress.watch_id == -1


def test_canceling_unsynced_watch_unblocks_progress_response(harness: WatchHarness) -> None:
    harness.apply(*(put(b"a", b"x") for _ in range(20_000)))
    client = harness.open()
    client.create(b"b", start_revision=2)
    client.request_progress()
    client.cancel(0)
    assert [(r.watch_id, r.created, r.canceled) for r in client.responses(iterations=0)] == [
        (0, True, False),
        (0, False, True),
        (-1, False, False),
    ]


def test_watch_canceled_by_server_unblocks_progress_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_fanout, "MAX_ENCODED_BYTES", 1_000)
    monkeypatch.setattr(bulk_fanout, "MAX_BODY_BYTES", 1_000)
    with open_harness(watch_step=50) as harness:
        harness.apply(puts_in_one_txn(*((b"%d" % number, b"") for number in range(2_000))))
        client = harness.open()
        client.create(b"b")
        client.create(range_end=b"\0", start_revision=2)
        client.request_progress()
        assert [(r.watch_id, r.created, r.canceled) for r in client.responses()] == [
            (0, True, False),
            (1, True, False),
            (1, False, True),
            (-1, False, False),
        ]


def test_local_client_watch_raises_when_memory_quota_is_exceeded(harness: WatchHarness) -> None:
    """A lock waiter that mistakes the rejection for a compaction would retry in a busy loop."""
    harness.memory.connection_limit_bytes = STREAM_OVERHEAD_BYTES
    harness.apply(put(b"a"), put(b"a"), compact(3))

    async def follow(start_revision: int) -> None:
        memory = MemoryReservation(harness.memory, "")
        local_client = LocalClient({WATCH_PATH: StreamingMethod(harness.manager.open)}, RecordedCall(), memory)
        watch = local_client.watch(pb.WatchCreateRequest(key=b"a", start_revision=start_revision))
        assert await watch.next_response() is None
        watch.close()

    with pytest.raises(RpcError, match="too many requests"):
        harness.run(follow(0))
    harness.memory.connection_limit_bytes = harness.memory.limit_bytes
    harness.run(follow(2))


def test_progress_requests_of_one_iteration_get_one_response(harness: WatchHarness) -> None:
    client = harness.open()
    client.create(b"a")
    client.responses()

    def send_progress_requests() -> None:
        for _ in range(2_200):
            client.stream.on_message(pb.WatchRequest(progress_request=pb.WatchProgressRequest()).SerializeToString())

    harness.call_in_loop(send_progress_requests)
    assert [response.watch_id for response in client.responses()] == [-1]
    harness.call_in_loop(send_progress_requests)
    assert [response.watch_id for response in client.responses()] == [-1], (
        "the requests of the next iteration also get one response"
    )
    harness.call_in_loop(send_progress_requests)
    client.close()
    client.call.sent.clear()
    assert client.responses() == []


class CountingWatchers(dict[int, Watcher]):
    """A replacement for a stream's map of watchers that counts how many are visited by iteration."""

    visited_count = 0

    def values(self) -> Any:
        for watch in super().values():
            self.visited_count += 1
            yield watch


def test_progress_request_does_not_iterate_over_watches(harness: WatchHarness) -> None:
    """Otherwise, 2,200 progress requests on a stream with 20,000 watches would stall a node for 1.4 s."""
    harness.apply(*(put(b"a", b"x") for _ in range(20_000)))
    client = harness.open()
    watches = client.stream.watchers = CountingWatchers()
    for number in range(100):
        client.create(b"k%d" % number)
    client.create(b"b", start_revision=2)
    client.request_progress()
    client.request_progress()
    assert not any(response.watch_id == -1 for response in client.responses(iterations=0))
    assert [response.watch_id for response in client.responses()] == [-1]
    client.request_progress()
    assert [response.watch_id for response in client.responses()] == [-1]
    assert watches.visited_count == 0


def test_idle_watches_with_progress_notify_get_periodic_notifications() -> None:
    with open_harness(watch_progress_interval_ms=1_000) as harness:
        client = harness.open()
        client.create(b"a", progress_notify=True)
        client.create(b"b", progress_notify=True)
        client.create(b"b")
        client.responses()
        harness.apply(put(b"a"))
        client.responses()
        harness.call_in_loop(lambda: harness.manager.tick(999))
        assert client.responses() == []
        harness.call_in_loop(lambda: harness.manager.tick(1_000))
        (idle,) = client.responses()
        assert (idle.watch_id, idle.header.revision, len(idle.events)) == (1, 2, 0)
        harness.call_in_loop(lambda: harness.manager.tick(1_950))
        assert client.responses() == []
        harness.call_in_loop(lambda: harness.manager.tick(2_000))
        assert [response.watch_id for response in client.responses()] == [0, 1]
        client.close()
        harness.call_in_loop(lambda: harness.manager.tick(9_000))
        assert client.responses() == []


def test_compaction_notifies_only_watches_with_progress_notify_once_they_are_synced() -> None:
    with open_harness() as harness:
        client = harness.open()
        client.create(b"a", progress_notify=True)
        client.create(b"b")
        client.create(b"b", start_revision=1_000_000, progress_notify=True)
        harness.apply(put(b"a"), *(put(b"c") for _ in range(20_000)))
        client.responses()
        client.create(b"b", start_revision=10, progress_notify=True)
        harness.apply(compact(2))
        notifications = [each for each in client.responses() if not each.created]
        assert [(each.watch_id, each.header.revision) for each in notifications] == [(0, 20_002)]
        for expected in [(3, 20_002)], []:
            harness.call_in_loop(lambda: harness.manager.tick(50))
            assert [(each.watch_id, each.header.revision) for each in client.responses()] == expected


def test_unsynced_watch_gets_no_periodic_progress_notification() -> None:
    with open_harness(watch_progress_interval_ms=1_000) as harness:
        harness.apply(*(put(b"a", b"x") for _ in range(20_000)))
        client = harness.open()
        client.create(b"b", start_revision=2, progress_notify=True)
        harness.call_in_loop(lambda: harness.manager.tick(1_000))
        assert [response.created for response in client.responses(iterations=0)] == [True]
        client.responses()
        harness.call_in_loop(lambda: harness.manager.tick(2_000))
        assert [response.header.revision for response in client.responses()] == [20_001]
