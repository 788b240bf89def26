"""Tests for `limits.quota_bytes`, which limits the memory that znodes use."""

from __future__ import annotations

import asyncio
import sys

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import AclEntry, Check, Create, Delete, Op, PathAndWatch, SetData, pack_multi
from quorate.services.zookeeper.store.permissions import OPEN_ACL, SUPERUSER
from quorate.services.zookeeper.store.tree import EPHEMERAL, ZnodeTree
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient


def test_new_data_is_rejected_while_quota_is_exceeded() -> None:
    async def work() -> None:
        async with FakeEnsemble(quota_bytes=100_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            for path, size_bytes in ((b"/a", 0), (b"/b", 0), (b"/large", 100_000)):
                assert (await raw.call(1, Op.CREATE, Create(path, bytes(size_bytes)).encode()))[0] == 0
            assert cluster.nodes[1].frontend.config.quota.is_reached()
            exceeded = ErrorCode.QUOTA_EXCEEDED
            requests = (
                (Op.DELETE, Delete(b"/a").encode(), 0),
                (Op.CREATE, Create(b"/more", b"1").encode(), exceeded),
                (Op.CREATE, Create(b"/sequential", b"", flags=2).encode(), exceeded),
                (Op.CREATE, Create(b"/ephemeral", bytes(5_000), flags=EPHEMERAL).encode(), exceeded),
                (Op.CREATE, b"", exceeded),
                (Op.CREATE, Create(b"/more", bytes(50_000)).encode(), exceeded),
                (Op.SET_DATA, SetData(b"/b", b"more").encode(), exceeded),
                (Op.MULTI, pack_multi((Delete(b"/b"), Create(b"/more", b""))), exceeded),
                (Op.MULTI, b"", exceeded),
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
            zxids = [zxid for _, zxid, _, _ in replies if zxid]
            assert zxids == sorted(zxids)
            assert (await raw.call(9, Op.CREATE, Create(b"/more", b"").encode()))[0] == 0
            assert not cluster.nodes[1].frontend.config.quota.is_reached()

    on_simulated_loop(work)


def test_acls_count_towards_the_quota() -> None:
    async def work() -> None:
        async with FakeEnsemble(quota_bytes=100_000) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            acl = (AclEntry(1, b"digest", b"x" * 100_000 + b":x"),)
            assert (await raw.call(1, Op.CREATE, Create(b"/guarded", b"", acl).encode()))[0] == 0
            assert (await raw.call(2, Op.CREATE, Create(b"/more", b"1").encode()))[0] == ErrorCode.QUOTA_EXCEEDED

    on_simulated_loop(work)


def test_deleted_children_leave_no_memory_that_the_quota_does_not_count() -> None:
    tree = ZnodeTree()
    for number in range(1_000):
        tree.create(b"/%d" % number, bytes(4), OPEN_ACL, EPHEMERAL, 7, 1, 0, False, SUPERUSER)
    for number in range(1, 1_000):
        tree.delete(b"/%d" % number, -1, 2, SUPERUSER)
    assert sys.getsizeof(tree.root.children) < 1_000 and sys.getsizeof(tree.ephemerals[7]) < 1_000
