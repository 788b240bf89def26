"""Fuzz tests for the ZooKeeper frontend: arbitrary input must not raise an exception or affect other clients."""

from __future__ import annotations

import asyncio
import itertools
import struct

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.net.wire.zookeeper.jute import pack_buffer, pack_strings
from quorate.net.wire.zookeeper.protocol import (
    REQUEST_HEADER,
    AuthPacket,
    ConnectRequest,
    Create,
    Delete,
    Op,
    PathAndMode,
    PathAndWatch,
    SetACL,
    SetData,
    SetWatches,
    pack_multi,
)
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

pytestmark = pytest.mark.integration


PATHS = st.sampled_from([b"/", b"", b"/a", b"/a/b", b"a", b"//", b"/a/", b"/\xff", b"/a\0", b"/zookeeper", b"/c"])
DATA = st.one_of(st.none(), st.binary(max_size=30))
INTS = st.one_of(st.integers(-2, 8), st.integers(-(2**31), 2**31 - 1))
CREATES = st.builds(Create, PATHS, DATA, flags=INTS)
DELETES = st.builds(Delete, PATHS, INTS)
SETS = st.builds(SetData, PATHS, DATA, INTS)
LISTS = st.lists(PATHS, max_size=3)
WATCHES = st.builds(SetWatches, st.integers(0, 50), LISTS, LISTS, LISTS, LISTS, LISTS)

REQUESTS = st.one_of(
    CREATES.map(lambda r: (Op.CREATE, r.encode())),
    CREATES.map(lambda r: (Op.CREATE2, r.encode())),
    DELETES.map(lambda r: (Op.DELETE, r.encode())),
    SETS.map(lambda r: (Op.SET_DATA, r.encode())),
    st.builds(SetACL, PATHS, st.just(()), INTS).map(lambda r: (Op.SET_ACL, r.encode())),
    st.lists(st.one_of(CREATES, DELETES, SETS), max_size=4).map(lambda r: (Op.MULTI, pack_multi(tuple(r)))),
    st.tuples(
        st.sampled_from([Op.EXISTS, Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2]),
        st.builds(PathAndWatch, PATHS, st.booleans()).map(PathAndWatch.encode),
    ),
    st.tuples(st.sampled_from([Op.GET_ACL, Op.SYNC, Op.GET_EPHEMERALS]), PATHS.map(pack_buffer)),
    st.tuples(
        st.sampled_from([Op.CHECK_WATCHES, Op.REMOVE_WATCHES, Op.ADD_WATCH]),
        st.builds(PathAndMode, PATHS, INTS).map(PathAndMode.encode),
    ),
    st.tuples(st.sampled_from([Op.SET_WATCHES, Op.SET_WATCHES2]), WATCHES.map(lambda r: r.encode(Op.SET_WATCHES2))),
    st.builds(AuthPacket, st.sampled_from([b"digest", b"x"]), st.binary(max_size=9)).map(
        lambda r: (Op.AUTH, r.encode())
    ),
    st.tuples(st.sampled_from([Op.PING, Op.WHO_AM_I, Op.CLOSE_SESSION, Op.CREATE_SESSION]), st.just(b"")),
    st.tuples(INTS, st.binary(max_size=40)),
    LISTS.map(lambda r: (Op.MULTI_READ, pack_strings(r))),
)


def frame(xid: int, request: tuple[int, bytes]) -> bytes:
    op, record = request
    return struct.pack(">i", len(record) + 8) + REQUEST_HEADER.pack(xid, op) + record


FRAMES = st.lists(st.builds(frame, INTS, REQUESTS), max_size=8).map(b"".join)
MUTATIONS = st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=3)
CUTS = st.lists(st.integers(0, 400), max_size=4)


async def assert_frontend_survives(chunks: list[bytes], with_session: bool) -> None:
    async with FakeEnsemble(2, max_request_bytes=1_000) as cluster:
        other = await RawClient.open(cluster.endpoints[0])
        other.send_create(1, b"/kept", b"1")
        assert (await other.reply())[2] == 0
        fuzzer = await (RawClient.open if with_session else RawClient.dial)(cluster.endpoints[0])
        for chunk in chunks:
            fuzzer.send_bytes(chunk)
            await asyncio.sleep(0.005)
        for xid in range(2, 6):
            code, _ = await other.call(xid, Op.EXISTS, PathAndWatch(b"/kept", False).encode())
            assert code == 0
        fuzzer.writer.transport.abort()
        await asyncio.sleep(0.01)
        digests = {node.store.digest() for node in cluster.nodes.values()}
        assert len(digests) == 1
        frontend = cluster.nodes[1].frontend
        assert len(frontend.connections) == 1
        assert frontend.watches.count() == 0


def split_at(data: bytes, offsets: list[int]) -> list[bytes]:
    edges = sorted({0, len(data), *(min(edge, len(data)) for edge in offsets)})
    return [data[start:end] for start, end in itertools.pairwise(edges)]


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.binary(max_size=200), CUTS, st.booleans())
def test_frontend_survives_random_bytes(data: bytes, cuts: list[int], with_session: bool) -> None:
    on_simulated_loop(lambda: assert_frontend_survives(split_at(data, cuts), with_session))


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(FRAMES, MUTATIONS, CUTS)
def test_frontend_survives_mutated_requests(data: bytes, mutations: list[tuple[int, int]], cuts: list[int]) -> None:
    mutated = bytearray(data)
    for at, byte in mutations:
        if at < len(mutated):
            mutated[at] = byte
    on_simulated_loop(lambda: assert_frontend_survives(split_at(bytes(mutated), cuts), True))


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(MUTATIONS, CUTS, st.integers(0, 60))
def test_frontend_survives_mutated_connect_requests(
    mutations: list[tuple[int, int]], cuts: list[int], size: int
) -> None:
    request = ConnectRequest(0, 5_000, 0, bytes(16)).encode()
    mutated = bytearray(struct.pack(">i", len(request)) + request + bytes(20))
    for at, byte in mutations:
        mutated[at % 50] = byte
    on_simulated_loop(lambda: assert_frontend_survives(split_at(bytes(mutated[:size]), cuts), False))
