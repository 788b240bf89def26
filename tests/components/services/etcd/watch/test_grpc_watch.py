"""Tests for watches over gRPC, with grpcio as the client."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.common.config import EtcdConfig
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.watch_call import TIMEOUT_S, WatchCall
from tests.support.etcd.watch_harness import create_request, events_of


def put(frontends: ClusterHarness, key: bytes, value: bytes = b"", node: int = 0) -> int:
    response = frontends.call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, value=value), pb.PutResponse, node)
    return response.header.revision


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(3) as harness:
        yield harness


def watch_counts(frontends: ClusterHarness) -> list[int]:
    return frontends.run_on_loop(lambda: [node.frontend.stats()["watches"] for node in frontends.cluster.nodes])


def test_watchers_on_every_node_receive_every_write(frontends: ClusterHarness) -> None:
    calls = [WatchCall(frontends, node) for node in range(3)]
    for call in calls:
        call.create(b"a", range_end=b"b")
    revisions = [put(frontends, b"a%d" % number, node=number % 3) for number in range(30)]
    for call in calls:
        assert [event[:2] for event in call.events(30)] == [
            (revision, b"a%d" % number) for number, revision in enumerate(revisions)
        ]
    for call in calls:
        call.cancel()
    frontends.wait_for(
        lambda cluster: not any(n.frontend.stats()["watches"] for n in cluster.nodes), "all watches are removed"
    )


@pytest.mark.integration
def test_one_stream_serves_a_thousand_watches(frontends: ClusterHarness) -> None:
    call = WatchCall(frontends)
    call.create(b"a", count=1_000)
    assert watch_counts(frontends) == [1_000, 0, 0]
    put(frontends, b"a", b"1")
    put(frontends, b"a", b"2")
    received: dict[int, list[bytes]] = {}
    for _ in range(2_000):
        response = call.response()
        received.setdefault(response.watch_id, []).extend(event.kv.value for event in response.events)
    assert received == {watch_id: [b"1", b"2"] for watch_id in range(1_000)}


@pytest.mark.integration
def test_slow_client_blocks_no_others_and_eventually_receives_all_events(frontends: ClusterHarness) -> None:
    slow, fast = WatchCall(frontends, 1, lazy=True), WatchCall(frontends, 1)
    slow.send(create_request(b"a"))
    fast.create(b"a")
    frontends.wait_for(lambda cluster: cluster.nodes[1].frontend.stats()["watches"] == 2, "both watches are registered")
    revisions = [put(frontends, b"a", bytes(200_000)) for _ in range(100)]
    assert [event[0] for event in fast.events(100)] == revisions
    assert put(frontends, b"b", node=1) == revisions[-1] + 1
    slow.start_reading()
    assert slow.response().created
    assert [event[0] for event in slow.events(100)] == revisions


@pytest.mark.integration
def test_watch_catches_up_on_history_during_writes(frontends: ClusterHarness) -> None:
    for number in range(300):
        put(frontends, b"a", b"%d" % number)
    call = WatchCall(frontends, 2)
    call.create(b"a", start_revision=2)
    for number in range(300, 400):
        put(frontends, b"a", b"%d" % number)
    assert [int(value) for _, _, value in call.events(400)] == list(range(400))
    call.send(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
    progress = call.response()
    assert (progress.watch_id, progress.header.revision) == (-1, 401)


def test_periodic_progress_notification_is_sent() -> None:
    with running_frontends(1, EtcdConfig(watch_progress_interval_ms=200)) as frontends:
        call = WatchCall(frontends)
        call.create(b"a", progress_notify=True)
        put(frontends, b"b")
        put(frontends, b"b")
        while (progress := call.response()).header.revision < 3:
            assert not progress.events
        assert (progress.watch_id, len(progress.events)) == (0, 0)


@pytest.mark.integration
def test_one_connection_serves_many_watch_streams(frontends: ClusterHarness) -> None:
    """Some clients open one stream per watch. The copies of one large value must then be sent incrementally."""

    async def watch_all() -> None:
        channel = Channel("127.0.0.1", frontends.cluster.nodes[0].frontend.port)
        await channel.connect()
        streams = [channel.stream("/etcdserverpb.Watch/Watch") for _ in range(2_000)]
        for stream in streams:
            stream.send(create_request(b"key").SerializeToString())
        created = await asyncio.gather(*(stream.receive() for stream in streams))
        assert all(pb.WatchResponse.FromString(response or b"").created for response in created)
        put_request = pb.PutRequest(key=b"key", value=bytes(10_000))
        await channel.unary("/etcdserverpb.KV/Put", put_request.SerializeToString(), timeout_s=TIMEOUT_S)
        for response in await asyncio.gather(*(stream.receive() for stream in streams)):
            assert events_of(pb.WatchResponse.FromString(response or b"")) == [(2, b"key", bytes(10_000))]
        for stream in streams:
            stream.cancel()
        await channel.unary("/etcdserverpb.KV/Put", put_request.SerializeToString(), timeout_s=TIMEOUT_S)
        await channel.close()

    asyncio.run(watch_all())
