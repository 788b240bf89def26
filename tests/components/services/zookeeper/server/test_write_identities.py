"""Tests that writes carry their connection's identities."""

from __future__ import annotations

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import AclEntry, AuthPacket, Create, Op, SetData
from tests.support.console import show_and_delete
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient

CREATE_PRIVATE = Create(b"/private", b"", (AclEntry(31, b"auth", b""),)).encode()
SET_PRIVATE = SetData(b"/private", b"new")


async def log_in(raw: RawClient) -> RawClient:
    assert await raw.call(-4, Op.AUTH, AuthPacket(b"digest", b"ann:secret").encode()) == (0, b"")
    return raw


def test_writes_use_the_current_identities_and_operators_are_superusers() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            node = cluster.nodes[1]
            raw = await RawClient.open(node.endpoint)
            assert (await raw.call(1, Op.CREATE, CREATE_PRIVATE))[0] == ErrorCode.INVALID_ACL
            await log_in(raw)
            assert (await raw.call(2, Op.CREATE, CREATE_PRIVATE))[0] == 0
            assert (await raw.call(3, Op.CREATE, Create(b"/private/child", b"").encode()))[0] == 0
            guest = await RawClient.open(node.endpoint)
            assert (await guest.call(1, Op.SET_DATA, SET_PRIVATE.encode()))[0] == ErrorCode.NO_AUTH
            assert await show_and_delete(node.frontend.data_browser(), b"/private/child") is None

    on_simulated_loop(work)
