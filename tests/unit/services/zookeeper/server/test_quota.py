"""Znodes take no more memory than `limits.quota_bytes`."""

from __future__ import annotations

import asyncio

from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import AccessRule, Check, Create, Delete, Op, PathAndWatch, SetData, pack_multi
from tests.support.zookeeper.frontend_cluster import Cluster, on_simulated_loop
from tests.support.zookeeper.raw_client import Raw


def test_only_deletions_are_done_while_the_quota_is_used_up() -> None:
    async def work() -> None:
        async with Cluster(quota_bytes=100_000) as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            for path, size_bytes in ((b"/a", 0), (b"/b", 0), (b"/large", 100_000)):
                assert (await raw.call(1, Op.CREATE, Create(path, bytes(size_bytes)).encode()))[0] == 0
            assert cluster.nodes[1].door.summary()["alarm"] == 1
            full = ErrorCode.QUOTA_EXCEEDED
            requests = (
                (Op.DELETE, Delete(b"/a").encode(), 0),
                (Op.CREATE, Create(b"/more", b"").encode(), full),
                (Op.CREATE, Create(b"/more", bytes(50_000)).encode(), full),
                (Op.SET_DATA, SetData(b"/b", b"more").encode(), full),
                (Op.MULTI, pack_multi((Delete(b"/b"), Create(b"/more", b""))), full),
                (Op.MULTI, b"", full),
                (Op.EXISTS, PathAndWatch(b"/b", False).encode(), 0),
                (Op.MULTI, pack_multi((Check(b"/b", 0), Delete(b"/large"))), 0),
            )
            cluster.hold()
            for xid, (op, record, _) in enumerate(requests):
                raw.send(xid, op, record)
            await asyncio.sleep(0.1)
            cluster.release()
            replies = [await raw.reply() for _ in requests]
            assert [(xid, code) for xid, _, code, _ in replies] == [*enumerate(code for _, _, code in requests)]
            shown = [zxid for _, zxid, _, _ in replies if zxid]
            assert shown == sorted(shown)
            assert (await raw.call(9, Op.CREATE, Create(b"/more", b"").encode()))[0] == 0
            assert cluster.nodes[1].door.summary()["alarm"] == 0

    on_simulated_loop(work)


def test_access_lists_count_for_the_quota() -> None:
    async def work() -> None:
        async with Cluster(quota_bytes=100_000) as cluster:
            raw = await Raw.open(cluster.endpoints[0])
            rules = (AccessRule(1, b"digest", b"x" * 100_000 + b":x"),)
            assert (await raw.call(1, Op.CREATE, Create(b"/guarded", b"", rules).encode()))[0] == 0
            assert (await raw.call(2, Op.CREATE, Create(b"/more", b"").encode()))[0] == ErrorCode.QUOTA_EXCEEDED

    on_simulated_loop(work)
