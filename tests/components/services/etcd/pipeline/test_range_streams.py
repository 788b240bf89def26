"""Tests that RangeStream returns the same result as Range, at one revision and in bounded memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import product
from random import Random
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from quorate.common.runtime.memory import BUFFERS, WATCHES, MemoryBudget
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.client.connection import ClientStream
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.mvcc import range_stream, read_view
from quorate.services.etcd.pipeline.range_streams import RANGE_STREAM_PATH
from quorate.services.etcd.store.store import EtcdStore
from tests.support.deadlines import scaled
from tests.support.etcd.auth_client import ALL_KEYS, READWRITE, AuthClient
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.json_client import fetch
from tests.support.etcd.store_helpers import encode_command, put
from tests.support.marks import soak

LARGE_VALUE, LARGE_KEY_COUNT = bytes(400_000), 60


def random_key(rng: Random) -> bytes:
    return b"k%d" % rng.randrange(60) + rng.choice([b"", b"\0"])


def write_randomly(store: EtcdStore, rng: Random) -> None:
    key = random_key(rng)
    if rng.random() < 0.8:
        put(store, key, rng.randbytes(rng.choice([0, 1, 40, 300])))
    else:
        store.apply([encode_command(pb.DeleteRangeRequest(key=key, range_end=key + rng.choice([b"\0", b"5"])))], 1)


def random_request(rng: Random, revision: int) -> pb.RangeRequest:
    options: dict[str, Any] = {
        "limit": rng.choice([-1, 1, 5, 7, 10, 14, rng.randrange(90)]),
        "revision": revision - rng.choice([0, 10, rng.randrange(200)]),
        "keys_only": True,
        "serializable": True,
    }
    rare: dict[str, Any] = {"count_only": True, "sort_order": rng.randrange(3), "sort_target": rng.randrange(5)}
    rare[rng.choice(["min_mod", "max_mod", "min_create", "max_create"]) + "_revision"] = rng.randrange(revision)
    return pb.RangeRequest(
        key=rng.choice([b"\0", random_key(rng)]),
        range_end=rng.choice([b"", b"\0", b"l", random_key(rng)]),
        **{name: value for name, value in options.items() if rng.random() < 0.5},
        **{name: value for name, value in rare.items() if rng.random() < 0.2},
    )


@pytest.fixture
def small_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_view, "TURN_WORK", 7)
    monkeypatch.setattr(range_stream, "MAX_MESSAGE_KEYS", 5)
    monkeypatch.setattr(range_stream, "MAX_MESSAGE_BYTES", 200)


@pytest.fixture
def memory() -> MemoryBudget:
    return MemoryBudget()


@pytest.fixture
def frontends(memory: MemoryBudget) -> Iterator[ClusterHarness]:
    with running_frontends(memory=memory) as frontends:
        yield frontends


def stream(frontends: ClusterHarness, request: pb.RangeRequest, **metadata: str) -> Any:
    """Return the merged messages of a stream or its `EtcdError`, and check which fields each message has."""
    stub: Any = frontends.channel().unary_stream(RANGE_STREAM_PATH)
    try:
        messages = list(stub(request.SerializeToString(), timeout=scaled(60), metadata=tuple(metadata.items())))
    except grpc.RpcError as error:
        return EtcdError((error.code().value[0], error.details()))
    *others, last = [pb.RangeStreamResponse.FromString(message).range_response for message in messages]
    assert all(other.kvs and other == pb.RangeResponse(kvs=other.kvs) for other in others)
    assert last.kvs or not others
    return pb.RangeStreamResponse.FromString(b"".join(messages)).range_response


@pytest.mark.integration
@pytest.mark.usefixtures("small_messages")
def test_merged_messages_equal_range(frontends: ClusterHarness) -> None:
    rng, store, client = Random(0), frontends.cluster.nodes[0].store, AuthClient(frontends)
    for _ in range(400):
        frontends.run_on_loop(write_randomly, store, rng)
    client.call_all(pb.CompactionRequest(revision=store.revision - 150))
    invalid = [pb.RangeRequest(), *(pb.RangeRequest(key=b"k", revision=revision) for revision in (1, 9_999))]
    for request in [*invalid, *(random_request(rng, store.revision) for _ in range(200))]:
        assert stream(frontends, request) == client.call(request), request


@pytest.mark.integration
@pytest.mark.usefixtures("small_messages")
@pytest.mark.parametrize("seed", [0, *soak(1, 2, 3)])
def test_writes_and_compactions_between_steps_do_not_change_the_result(seed: int) -> None:
    rng, store = Random(seed), EtcdStore()
    for _ in range(400):
        write_randomly(store, rng)
    for _ in range(400):
        request = random_request(rng, store.revision)
        request.revision = max(request.revision or store.revision, store.compacted_revision)
        expected, received = store.range(request).body, b""
        steps = range_stream.stream_range(store.view_at(request.revision), request)
        if rng.random() < 0.05:
            store.apply([encode_command(pb.CompactionRequest(revision=request.revision))], 1)
        try:
            while True:
                write_randomly(store, rng)
                store.compact_step(10)
                if isinstance(item := next(steps), bytes):
                    received += item
        except StopIteration as stop:
            received += stop.value
        assert pb.RangeResponse.FromString(received) == pb.RangeResponse.FromString(expected), request


@pytest.mark.parametrize("options", [{}, {"sort_target": "MOD"}, {"sort_target": "VALUE"}, {"min_mod_revision": 500}])
def test_memory_of_a_sorted_stream_depends_on_its_limit(options: dict[str, Any]) -> None:
    rng, store = Random(0), EtcdStore()
    for _ in range(2_000):
        put(store, rng.randbytes(4), rng.randbytes(1))
    view = store.view_at(store.revision)
    for limit, order in product((1, 300), (pb.RangeRequest.ASCEND, pb.RangeRequest.DESCEND)):
        request = pb.RangeRequest(key=b"\0", range_end=b"\0", limit=limit, sort_order=order, **options)
        assert range_stream.selection_bytes(view, request) < 1_000 * range_stream.SELECTED_KEY_BYTES
        steps, received = range_stream.stream_range(view, request), b""
        try:
            while True:
                received += item if isinstance(item := next(steps), bytes) else b""
        except StopIteration as stop:
            received += stop.value
        assert pb.RangeResponse.FromString(received) == pb.RangeResponse.FromString(store.range(request).body)


def read_with_pause(frontends: ClusterHarness, pause: Callable[[ClientStream], None], **metadata: str) -> Any:
    """Stream 24 MB, and call `pause` after the first message. Return the merged messages, or the error text."""
    node = frontends.cluster.nodes[0]
    puts = (pb.PutRequest(key=b"k%03d" % number, value=LARGE_VALUE) for number in range(LARGE_KEY_COUNT))
    AuthClient(frontends, metadata.get("token", "")).call_all(*puts)

    async def read() -> Any:
        channel = Channel("127.0.0.1", node.frontend.port)
        await channel.connect()
        call = channel.stream(RANGE_STREAM_PATH, tuple(metadata.items()))
        call.send_last(pb.RangeRequest(key=b"k", range_end=b"l").SerializeToString())
        merged = pb.RangeStreamResponse.FromString(await anext(call))
        try:
            pause(call)
            async for message in call:
                assert len(message) < 1 << 20
                merged.MergeFromString(message)
        except GrpcError as error:
            return error.message
        finally:
            await channel.close()
        for kv in merged.range_response.kvs:
            assert len(kv.value) == len(LARGE_VALUE)
            kv.ClearField("value")  # `asyncio.run` takes the repr of the result, which would need a minute.
        return merged.range_response

    return asyncio.run(read())


def wait_until_released(frontends: ClusterHarness, memory: MemoryBudget) -> None:
    frontends.wait_for(lambda _: not memory.for_use(WATCHES).used_bytes, "the stream has released its memory")


@pytest.mark.integration
def test_slow_reader_holds_little_memory_and_sees_one_revision(frontends: ClusterHarness, memory: MemoryBudget) -> None:
    def pause(_: ClientStream) -> None:
        frontends.wait_for(lambda _: memory.for_use(BUFFERS).used_bytes > 0, "the stream is blocked")
        for _attempt in range(100):  # Each request gives the stream an opportunity to continue.
            AuthClient(frontends).call_all(pb.DeleteRangeRequest(**ALL_KEYS))
        assert memory.for_use(WATCHES).used_bytes and memory.used_bytes < 2 << 20

    response = read_with_pause(frontends, pause)
    assert len(response.kvs) == response.count == response.header.revision - 1 == LARGE_KEY_COUNT
    wait_until_released(frontends, memory)


@pytest.mark.integration
def test_cancellation_releases_the_stream(frontends: ClusterHarness, memory: MemoryBudget) -> None:
    read_with_pause(frontends, ClientStream.cancel)
    wait_until_released(frontends, memory)


@pytest.mark.integration
def test_compaction_ends_a_blocked_stream(frontends: ClusterHarness, memory: MemoryBudget) -> None:
    def pause(_: ClientStream) -> None:
        AuthClient(frontends).call_all(pb.PutRequest(key=b"a"), pb.CompactionRequest(revision=LARGE_KEY_COUNT + 2))
        wait_until_released(frontends, memory)

    assert read_with_pause(frontends, pause) == EtcdError.COMPACTED.message
    _, metrics = fetch(f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}", "/metrics")
    labels = 'grpc_method="RangeStream",grpc_service="etcdserverpb.KV",grpc_type="server_stream"'
    assert f'grpc_server_handled_total{{grpc_code="OutOfRange",{labels}}} 1' in metrics
    assert f"grpc_server_started_total{{{labels}}} 1" in metrics


@pytest.mark.integration
def test_installing_a_snapshot_ends_the_stream(frontends: ClusterHarness) -> None:
    on_restored = frontends.cluster.nodes[0].frontend.on_restored
    assert read_with_pause(frontends, lambda _: frontends.run_on_loop(on_restored)) == EtcdError.TIMEOUT.message


@pytest.mark.integration
def test_permission_is_needed_until_the_end_and_outcomes_are_audited() -> None:
    audit = Mock(logs_reads=True, logs_writes=False)
    with running_frontends(audit=audit) as frontends:
        root = AuthClient(frontends).enable_auth()
        root.add_user("ann", (READWRITE, b"k", b"l"))
        token = root.log_in("ann", "secret").token
        assert stream(frontends, pb.RangeRequest(key=b"k")) is EtcdError.NO_USER
        assert stream(frontends, pb.RangeRequest(**ALL_KEYS), token=token) is EtcdError.PERMISSION_DENIED
        assert stream(frontends, pb.RangeRequest(key=b"k"), token=token).count == 0
        assert audit.record.call_args.args[3:] == ("KV/RangeStream", {"key": "k"}, "ok")
        revoke = pb.AuthUserRevokeRoleRequest(name="ann", role="ann")
        outcome = read_with_pause(frontends, lambda _: root.call_all(revoke), token=token)
        assert outcome == EtcdError.PERMISSION_DENIED.message
        assert audit.record_denial.call_count == 3


def test_only_a_sorted_stream_needs_memory_for_each_key(frontends: ClusterHarness, memory: MemoryBudget) -> None:
    frontends.run_on_loop(lambda: [put(frontends.cluster.nodes[0].store, b"%d" % n, b"") for n in range(1_000)])
    memory.for_use(WATCHES).connection_limit_bytes = 20_000
    assert stream(frontends, pb.RangeRequest(**ALL_KEYS)).count == 1_000
    by_value = pb.RangeRequest(**ALL_KEYS, sort_target=pb.RangeRequest.VALUE)
    assert stream(frontends, by_value) is EtcdError.TOO_MANY_REQUESTS


def test_only_a_serializable_stream_is_served_without_a_leader() -> None:
    with running_frontends(1, EtcdConfig(request_timeout_ms=100)) as frontends:
        frontends.run_on_loop(frontends.cluster.set_leader, None)
        assert stream(frontends, pb.RangeRequest(key=b"k", serializable=True)).count == 0
        assert stream(frontends, pb.RangeRequest(key=b"k")) is EtcdError.TIMEOUT
