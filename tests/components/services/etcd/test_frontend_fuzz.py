"""Fuzz tests for the etcd frontend: arbitrary bytes get a response or an etcd status, and it keeps serving."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import grpc
import pytest
from google.protobuf.message import Message
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.deadlines import scaled
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends
from tests.support.etcd.invalid_requests import EXECUTION_CASES, VALIDATION_CASES, delete, nested, put, read

pytestmark = pytest.mark.integration


SEEDS: dict[str, list[Message]] = {
    "/etcdserverpb.KV/Range": [
        pb.RangeRequest(
            key=b"a", range_end=b"z", limit=3, revision=2, sort_order="ASCEND", sort_target="CREATE", min_mod_revision=1
        )
    ],
    "/etcdserverpb.KV/Put": [pb.PutRequest(key=b"a", value=b"b", lease=1, prev_kv=True, ignore_lease=True)],
    "/etcdserverpb.KV/DeleteRange": [pb.DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True)],
    "/etcdserverpb.KV/Txn": [
        pb.TxnRequest(
            compare=[
                pb.Compare(key=b"a", target="MOD", result="GREATER", mod_revision=3),
                pb.Compare(key=b"a", range_end=b"c", target="VALUE", value=b"v"),
            ],
            success=[put(b"a", value=b"1"), read(b"a", range_end=b"\0"), nested([delete(b"x")], [put(b"y", lease=3)])],
            failure=[delete(b"a", b"\0")],
        )
    ],
    "/etcdserverpb.KV/Compact": [pb.CompactionRequest(revision=1, physical=True)],
    "/etcdserverpb.Lease/LeaseGrant": [pb.LeaseGrantRequest(TTL=10, ID=5)],
    "/etcdserverpb.Lease/LeaseRevoke": [pb.LeaseRevokeRequest(ID=5)],
    "/etcdserverpb.Lease/LeaseTimeToLive": [pb.LeaseTimeToLiveRequest(ID=5, keys=True)],
    "/etcdserverpb.Lease/LeaseLeases": [pb.LeaseLeasesRequest()],
    "/etcdserverpb.Cluster/MemberList": [pb.MemberListRequest(linearizable=True)],
    "/etcdserverpb.Maintenance/Status": [pb.StatusRequest()],
}
for case in (*VALIDATION_CASES, *EXECUTION_CASES):
    if case.request.ByteSize() < 4096:
        SEEDS[case.method].append(case.request)

UNARY = sorted(SEEDS)
STREAMS = {
    "/etcdserverpb.Watch/Watch": [
        pb.WatchRequest(
            create_request=pb.WatchCreateRequest(key=b"a", range_end=b"z", start_revision=1, filters=["NOPUT"])
        ),
        pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=0)),
        pb.WatchRequest(progress_request=pb.WatchProgressRequest()),
        pb.WatchRequest(),
    ],
    "/etcdserverpb.Lease/LeaseKeepAlive": [pb.LeaseKeepAliveRequest(ID=5), pb.LeaseKeepAliveRequest()],
}
EXPECTED_CODES = {
    grpc.StatusCode.OK,
    grpc.StatusCode.INTERNAL,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.OUT_OF_RANGE,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.CANCELLED,
}


@pytest.fixture(scope="module")
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(2) as frontends:
        yield frontends
        assert len(frontends.run_on_loop(lambda: {node.store.digest() for node in frontends.cluster.nodes})) == 1


def mutate(message: bytes, seed: int) -> bytes:
    """Return `message` with a few bytes replaced, deleted, duplicated or inserted."""
    rng, data = random.Random(seed), bytearray(message)
    for _ in range(rng.randint(1, 4)):
        offset = rng.randrange(len(data) + 1)
        kind = rng.randrange(4)
        if kind == 0:
            data[offset : offset + 1] = bytes([rng.randrange(256)])
        elif kind == 1:
            del data[offset : offset + rng.randint(1, 3)]
        elif kind == 2:
            data[offset:offset] = data[offset : offset + rng.randint(1, 8)]
        else:
            data[offset:offset] = rng.randbytes(rng.randint(1, 3))
    return bytes(data)


def mutations(seeds: list[Message]) -> st.SearchStrategy[bytes]:
    encoded = [seed.SerializeToString() for seed in seeds]
    return st.builds(mutate, st.sampled_from(encoded), st.integers(0, 1 << 32)) | st.binary(max_size=200)


any_call = st.sampled_from(UNARY).flatmap(lambda method: st.tuples(st.just(method), mutations(SEEDS[method])))
any_stream = st.sampled_from(sorted(STREAMS)).flatmap(
    lambda method: st.tuples(st.just(method), st.lists(mutations(STREAMS[method]), max_size=6))  # type: ignore[arg-type]
)
fuzz_settings = settings(deadline=None, suppress_health_check=list(HealthCheck))


def assert_still_serving(frontends: ClusterHarness) -> None:
    response = frontends.call("/etcdserverpb.KV/Put", pb.PutRequest(key=b"still there"), pb.PutResponse)
    assert not frontends.cluster.errors, frontends.cluster.errors
    stores = [node.store for node in frontends.cluster.nodes]
    assert stores[0].revision == stores[1].revision == response.header.revision


@fuzz_settings
@given(calls=st.lists(any_call, min_size=1, max_size=20))
def test_fuzzed_unary_requests_return_expected_status(
    frontends: ClusterHarness, calls: list[tuple[str, bytes]]
) -> None:
    futures = []
    for method, message in calls:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = frontends.channel().unary_unary(method)
        futures.append(call.future(message, timeout=scaled(20)))
    for (method, message), future in zip(calls, futures, strict=True):
        future.exception(timeout=scaled(30))
        assert future.code() in EXPECTED_CODES, (method, message, future.code(), future.details())
    assert_still_serving(frontends)


@fuzz_settings
@given(stream=any_stream)
def test_frontend_survives_fuzzed_stream_messages(frontends: ClusterHarness, stream: tuple[str, list[bytes]]) -> None:
    method, messages = stream
    open_stream: grpc.StreamStreamMultiCallable[bytes, bytes] = frontends.channel().stream_stream(method)
    call = open_stream(iter(messages), timeout=scaled(20))
    assert_still_serving(frontends)
    call.cancel()
    assert_still_serving(frontends)


@fuzz_settings
@given(payload=st.binary(max_size=60), prefix=st.sampled_from([b"", b"m", b"m\x92", b"\x01", b"\x02"]))
def test_frontend_survives_fuzzed_peer_messages(frontends: ClusterHarness, payload: bytes, prefix: bytes) -> None:
    """Peer messages also come from the network, so each must either be handled or raise `ValueError`."""
    with contextlib.suppress(ValueError):
        frontends.run_on_loop(frontends.cluster.nodes[0].frontend.on_message, 1, prefix + payload)
    assert_still_serving(frontends)
