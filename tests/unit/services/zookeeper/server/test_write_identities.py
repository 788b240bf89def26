"""Tests that writes carry their connection's identities, and what happens to those in flight when format 6 starts."""

from __future__ import annotations

import asyncio

import pytest

from quorate.common.runtime.format_version import ZOOKEEPER_ACL_FORMAT
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import AclEntry, AuthPacket, Create, Op, SetData, pack_multi
from quorate.services.zookeeper.admin.changes import delete
from tests.support.zookeeper.frontend_cluster import Cluster, FakeGroup, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

CREATE_PRIVATE = Create(b"/private", b"", (AclEntry(31, b"auth", b""),)).encode()
SET_PRIVATE = SetData(b"/private", b"new")


async def log_in(raw: RawClient) -> RawClient:
    assert await raw.call(-4, Op.AUTH, AuthPacket(b"digest", b"ann:secret").encode()) == (0, b"")
    return raw


def test_writes_use_the_current_identities_and_operators_are_superusers() -> None:
    async def work() -> None:
        async with Cluster() as cluster:
            node = cluster.nodes[1]
            node.store.cluster_format = ZOOKEEPER_ACL_FORMAT
            raw = await RawClient.open(node.endpoint)
            assert (await raw.call(1, Op.CREATE, CREATE_PRIVATE))[0] == ErrorCode.INVALID_ACL
            await log_in(raw)
            assert (await raw.call(2, Op.CREATE, CREATE_PRIVATE))[0] == 0
            assert (await raw.call(3, Op.CREATE, Create(b"/private/child", b"").encode()))[0] == 0
            guest = await RawClient.open(node.endpoint)
            assert (await guest.call(1, Op.SET_DATA, SET_PRIVATE.encode()))[0] == ErrorCode.NO_AUTH
            assert await delete(node.frontend._create_console_connection, b"/private/child") is None

    on_simulated_loop(work)


def test_write_in_flight_at_the_format_change_neither_bypasses_acls_nor_gets_no_auth(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def work() -> None:
        async with Cluster() as cluster:
            node = cluster.nodes[1]
            node.store.cluster_format = ZOOKEEPER_ACL_FORMAT - 1
            monkeypatch.setattr(FakeGroup, "format", lambda _: node.store.cluster_format)
            single, multi, public = [await log_in(await RawClient.open(node.endpoint)) for _ in range(3)]
            assert (await single.call(1, Op.CREATE, CREATE_PRIVATE))[0] == 0
            cluster.hold()
            single.send(2, Op.SET_DATA, SET_PRIVATE.encode())
            multi.send(1, Op.MULTI, pack_multi((SET_PRIVATE,)))
            public.send_create(1, b"/public")
            await asyncio.sleep(0.1)
            node.store.cluster_format = ZOOKEEPER_ACL_FORMAT
            cluster.release()
            for raw in (single, multi):
                with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
                    await raw.reply()
            assert (await public.reply())[2] == 0
            assert (await public.call(2, Op.SET_DATA, SetData(b"/private", b"", 0).encode()))[0] == 0

    on_simulated_loop(work)


@pytest.mark.parametrize(
    ("op", "record"),
    [(Op.SET_DATA, SET_PRIVATE.encode()), (Op.MULTI, pack_multi((SET_PRIVATE,))), (Op.CREATE, CREATE_PRIVATE)],
    ids=["setData", "multi", "create"],
)
def test_write_lost_to_the_format_change_leaves_no_gap(monkeypatch: pytest.MonkeyPatch, op: Op, record: bytes) -> None:
    """A client that writes its data and then a "ready" znode relies on the order of its pipelined writes."""

    async def work() -> None:
        async with Cluster() as cluster:
            node = cluster.nodes[1]
            node.store.cluster_format = ZOOKEEPER_ACL_FORMAT - 1
            monkeypatch.setattr(FakeGroup, "format", lambda _: node.store.cluster_format)
            raw = await log_in(await RawClient.open(node.endpoint))
            assert (await raw.call(1, Op.CREATE, CREATE_PRIVATE))[0] == 0
            cluster.hold()
            raw.send(2, op, record)
            raw.send_create(3, b"/ready-without-identities")
            await asyncio.sleep(0.1)
            node.store.cluster_format = ZOOKEEPER_ACL_FORMAT
            raw.send_create(4, b"/ready-with-identities")
            await asyncio.sleep(0.1)
            cluster.release()
            with pytest.raises((asyncio.IncompleteReadError, ConnectionResetError)):
                await raw.reply()
            assert node.store.tree.root.children.keys() == {b"zookeeper", b"private"}
            assert len(node.store.sessions) == 1

    on_simulated_loop(work)
