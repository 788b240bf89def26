"""Tests for getAllChildrenNumber and for the reporting of subtree quotas, through a client's connection."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import AclEntry, Create, Op, pack_multi
from quorate.services.zookeeper.server import handlers
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient


def test_get_all_children_number() -> None:
    async def main() -> None:
        async with FakeEnsemble() as cluster:
            store, raw = cluster.nodes[1].store, await RawClient.open(cluster.endpoints[0])

            async def count(path: bytes) -> int:
                code, body = await raw.call(1, Op.GET_ALL_CHILDREN_NUMBER, pack_buffer(path))
                return code or int.from_bytes(body, "big")

            unreadable = Create(b"/a/b", b"", (AclEntry(30, b"world", b"anyone"),))
            items = (Create(b"/a", b""), unreadable, *(Create(b"/a/b/%d" % number, b"") for number in range(5_000)))
            await raw.call(2, Op.MULTI, pack_multi(items))
            assert [await count(path) for path in (b"/", b"/a", b"/a/b/0", b"/zookeeper")] == [5_005, 5_001, 0, 2]
            assert (await count(b"/a/b"), await count(b"/missing")) == (ErrorCode.NO_AUTH, ErrorCode.NO_NODE)
            assert not store.tree.observers

    on_simulated_loop(main)


def test_concurrent_large_counts_are_limited_and_end_with_their_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handlers, "MAX_CONCURRENT_COUNTS", 1)

    async def main() -> None:
        async with FakeEnsemble() as cluster:
            node = cluster.nodes[1]
            first, second = [await RawClient.open(cluster.endpoints[0]) for _ in range(2)]
            items = (Create(b"/a", b""), *(Create(b"/a/%d" % number, b"") for number in range(5_000)))
            await first.call(1, Op.MULTI, pack_multi(items))
            worker = node.frontend.scheduler._task_worker
            with monkeypatch.context() as patch:
                patch.setattr(node.frontend.scheduler, "_task_worker", Mock())  # This pauses the first count.
                first.send(2, Op.GET_ALL_CHILDREN_NUMBER, pack_buffer(b"/a"))
                assert await first.is_silent()
                large = await second.call(1, Op.GET_ALL_CHILDREN_NUMBER, pack_buffer(b"/a"))
                small = await second.call(2, Op.GET_ALL_CHILDREN_NUMBER, pack_buffer(b"/a/0"))
                assert (large, small) == ((ErrorCode.THROTTLED_OP, b""), (ErrorCode.OK, bytes(4)))
                cluster.abort_connections()
            worker.wake()
            await asyncio.sleep(1)
            assert not node.store.tree.observers and not node.store.tree.is_recording

    on_simulated_loop(main)


def test_soft_limit_is_logged_and_counted(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            for name in (b"", b"/zookeeper_limits", b"/zookeeper_stats"):
                await raw.call(1, Op.CREATE, Create(b"/zookeeper/quota/a" + name, b"count=0,bytes=-1").encode())
            assert (await raw.call(2, Op.CREATE, Create(b"/a", b"").encode()))[0] == ErrorCode.OK
            await asyncio.sleep(1)
            assert cluster.nodes[1].frontend.stats()["soft_quota_violations"] == 1

    on_simulated_loop(main)
    assert caplog.text.count("quota on /a: the usage with it is 1, and the soft count limit is 0") == 1
