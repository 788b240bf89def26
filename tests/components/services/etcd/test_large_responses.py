"""Tests that large Range, Txn and Watch responses are encoded as the client reads them, over gRPC and JSON."""

from __future__ import annotations

import json
import queue
import random
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from google.protobuf import json_format

from quorate.net.grpc.chunked_message import CHUNK_BYTES, ChunkedMessage
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.gateway.json_encode import MessageWindow, to_json_chunks
from quorate.services.etcd.gateway.routes import make_routes
from quorate.services.etcd.mvcc import response_parts
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.watch import bulk_fanout, manager
from tests.support.deadlines import scaled
from tests.support.etcd import watch_harness
from tests.support.etcd.frontend_cluster import ClusterHarness, FrontendCluster, running_frontends
from tests.support.etcd.frontend_fakes import FakeUnaryCall, PipelineHarness
from tests.support.etcd.json_client import fetch, send_request
from tests.support.etcd.store_helpers import encode_command, put
from tests.support.marks import soak

ALL_KEYS: dict[str, Any] = {"key": b"k", "range_end": b"l"}
READ_ALL = pb.RequestOp(request_range=pb.RangeRequest(**ALL_KEYS))
VALUE = random.Random(1).randbytes(1_000_000)


def finish_read(pinned_read: PinnedRead) -> ChunkedMessage:
    while pinned_read.result is None:
        pinned_read.step(1_000)
    return ChunkedMessage(pinned_read.parts)


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(1, 2)])
def test_deferred_encoding_equals_immediate_encoding(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    store = EtcdStore()
    leases = [-5, 3, 1 << 62]
    store.apply([commands.grant(lease, 60) for lease in leases], 1)
    sizes = [0, 1, 100, 127, 128, 16_384] * 20 + [CHUNK_BYTES - 1, CHUNK_BYTES, 3 * CHUNK_BYTES]
    for _ in range(600):
        key = b"k%d" % rng.randrange(500) + bytes(rng.choice([0, 200]))
        request = pb.PutRequest(key=key, value=VALUE[: rng.choice(sizes)], lease=rng.choice([0, *leases]))
        store.apply([encode_command(request)], 1)
    ranges = [
        pb.RangeRequest(**ALL_KEYS, keys_only=True),
        pb.RangeRequest(**ALL_KEYS, sort_target=pb.RangeRequest.MOD, sort_order=pb.RangeRequest.DESCEND, limit=300),
    ]
    txn = pb.TxnRequest(success=[READ_ALL, *(pb.RequestOp(request_range=request) for request in ranges)])
    monkeypatch.setattr(response_parts, "MAX_EAGER_BYTES", 1 << 40)
    expected = store.txn(txn).finish().body

    monkeypatch.setattr(response_parts, "MAX_EAGER_BYTES", rng.choice([-1, 5_000]))
    for_grpc, for_json = finish_read(store.txn(txn)), finish_read(store.txn(txn))
    assert for_grpc.size_bytes == len(expected) > 10 * for_grpc.held_bytes
    store.apply([encode_command(pb.DeleteRangeRequest(**ALL_KEYS))], 1)
    store.apply([encode_command(pb.CompactionRequest(revision=store.revision))], 1)
    while store.compact_step(1_000):
        pass
    assert for_grpc.read_all() == expected
    assert for_grpc.held_bytes == 0
    as_json = json.loads(b"".join(to_json_chunks(make_routes()["/v3/kv/txn"].response_schema, MessageWindow(for_json))))
    assert as_json == json_format.MessageToDict(pb.TxnResponse.FromString(expected), preserving_proto_field_name=True)


class SlowClient(FakeUnaryCall):
    """A client that stores a chunked response without reading it."""

    def reply_chunked(self, message: ChunkedMessage) -> None:
        self.message = message


def test_an_unread_response_is_aborted_after_a_quota_of_data_was_compacted() -> None:
    pipeline, client = PipelineHarness(quota_bytes=10_000_000), SlowClient()

    def overwrite_and_compact() -> None:
        for number in range(6):
            put(pipeline.store, b"k%d" % number, VALUE)
        pipeline.store.apply([encode_command(pb.CompactionRequest(revision=pipeline.store.revision))], 1)
        pipeline.tick(1)

    overwrite_and_compact()
    pipeline.reads.add_serializable(client, pb.RangeRequest(**ALL_KEYS), pipeline.store.read, 1)
    overwrite_and_compact()
    assert client.message.read_chunk()
    overwrite_and_compact()
    assert client.message.held_bytes == 0
    with pytest.raises(GrpcError, match="timed out"):
        client.message.read_chunk()


def test_response_too_large_for_grpc_frame_is_rejected() -> None:
    pipeline, client = PipelineHarness(), FakeUnaryCall()
    for number in range(40):
        put(pipeline.store, b"k%d" % number, VALUE)
    pipeline.reads.add_serializable(client, pb.TxnRequest(success=[READ_ALL] * 128), pipeline.store.txn, 1)
    while pipeline.scheduled_flushes:
        pipeline.run_iteration()
    assert client.responses == [EtcdError.RESPONSE_TOO_LARGE.message]


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    def fill(cluster: FrontendCluster) -> None:
        for number in range(10):
            put(cluster.nodes[0].store, b"k%d" % number, VALUE)

    with running_frontends(1, EtcdConfig(max_txn_ops=10_000)) as frontends:
        frontends.run_on_loop(fill, frontends.cluster)
        yield frontends


@pytest.mark.integration
def test_140_mb_response_is_delivered_over_grpc(frontends: ClusterHarness) -> None:
    address = f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}"
    with grpc.insecure_channel(address, [("grpc.max_receive_message_length", -1)]) as channel:
        call: Any = channel.unary_unary("/etcdserverpb.KV/Txn")
        response = pb.TxnResponse.FromString(call(pb.TxnRequest(success=[READ_ALL] * 14).SerializeToString()))
    assert [kv.value == VALUE for op_response in response.responses for kv in op_response.response_range.kvs] == [
        True
    ] * 140


@pytest.mark.soak
def test_400_mb_response_is_delivered_as_json(frontends: ClusterHarness) -> None:
    """The response is larger than the node's total buffer budget for slow clients."""
    request = json_format.MessageToJson(pb.TxnRequest(success=[READ_ALL] * 30))
    response = send_request(f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}", "/v3/kv/txn", request)
    assert response.status == 200
    assert sum(map(len, iter(lambda: response.read(1 << 20), b""))) > 400_000_000


@pytest.mark.integration
def test_the_json_element_limit_follows_max_txn_ops(frontends: ClusterHarness) -> None:
    operations = [{"request_range": {"key": "YQ==", "limit": 1, "keys_only": True, "serializable": True}}] * 4_000
    endpoint = f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}"
    status, body = fetch(endpoint, "/v3/kv/txn", json.dumps({"success": operations}))
    assert (status, len(body["responses"])) == (200, 4_000)


class Watcher:
    """One Watch call of a real gRPC client."""

    def __init__(self, channel: grpc.Channel, **fields: Any) -> None:
        self.requests: queue.SimpleQueue[pb.WatchRequest | None] = queue.SimpleQueue()
        self.requests.put(pb.WatchRequest(create_request=pb.WatchCreateRequest(**ALL_KEYS, **fields)))
        method: Any = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )
        self.call = method(iter(self.requests.get, None), timeout=scaled(60))
        assert next(self.call).created

    def read_revision(self) -> list[pb.Event]:
        events: list[pb.Event] = []
        while True:
            response = next(self.call)
            assert not response.canceled, response.cancel_reason
            events += response.events
            if not response.fragment:
                return events


@pytest.mark.integration
@pytest.mark.parametrize("count", [20, 40])
@pytest.mark.parametrize("fragment", [False, True])
def test_a_watch_receives_a_large_deletion_and_then_continues(
    frontends: ClusterHarness, count: int, fragment: bool
) -> None:
    """A 20 MB response is encoded eagerly, and a 40 MB one as the client reads it.

    Fragments must fit the client's default limit of 4 MiB.
    """
    options = [] if fragment else [("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}", options) as channel:

        def write(method: str, request: Any) -> None:
            call: Any = channel.unary_unary(f"/etcdserverpb.KV/{method}")
            call(request.SerializeToString(), timeout=scaled(60))

        for number in range(10, count):
            write("Put", pb.PutRequest(key=b"k%d" % number, value=VALUE))
        watcher = Watcher(channel, prev_kv=True, fragment=fragment)
        write("DeleteRange", pb.DeleteRangeRequest(**ALL_KEYS))
        write("Put", pb.PutRequest(key=b"k-next"))
        watcher.requests.put(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
        assert [event.prev_kv.value == VALUE for event in watcher.read_revision()] == [True] * count
        assert [event.kv.key for event in watcher.read_revision()] == [b"k-next"]
        assert watcher.read_revision() == []
        watcher.requests.put(None)


def test_unread_watch_response_holds_references_and_is_aborted_after_compactions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(manager, "MAX_INLINE_BYTES", 0)
    monkeypatch.setattr(bulk_fanout, "MAX_ENCODED_BYTES", 0)
    with watch_harness.watch_harness() as bench:
        bench.apply(*(watch_harness.put(b"k%d" % number, VALUE) for number in range(3)))
        client, messages = bench.open(), list[ChunkedMessage]()
        monkeypatch.setattr(client.call, "send_chunked", messages.append)
        client.create(**ALL_KEYS, prev_kv=True)
        bench.apply(watch_harness.delete(**ALL_KEYS))
        bench.run_iterations(20)
        assert [(message.size_bytes > 3_000_000, message.held_bytes < 1_000) for message in messages] == [(True, True)]
        bench.store.released_bytes += StorageQuota().limit_bytes + 1
        bench.manager.tick(1)
        with pytest.raises(GrpcError, match="timed out"):
            messages[0].read_chunk()
