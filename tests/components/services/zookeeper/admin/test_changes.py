"""Tests for the console's conditional edit of a znode, and its list of sessions."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.net.wire.zookeeper.protocol import Create, Delete, Op, pack_multi
from quorate.services.common.browse import KEY_CHANGED
from quorate.services.zookeeper.store.commands import write
from quorate.services.zookeeper.store.session import NO_OWNER, Session
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient


async def create_znode(cluster: FakeEnsemble) -> tuple[RawClient, int]:
    """Create /key and return the client and the znode's mzxid."""
    raw = await RawClient.open(cluster.nodes[1].endpoint)
    assert (await raw.call(1, Op.CREATE, Create(b"/key", b"old").encode()))[0] == 0
    return raw, cluster.nodes[1].store.zxid


def test_edit_keeps_a_znode_that_is_recreated_during_the_write(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            _, mzxid = await create_znode(cluster)
            browser = cluster.nodes[1].frontend.data_browser()
            [session] = cluster.nodes[1].store.sessions.values()
            recreation = pack_multi((Delete(b"/key"), Create(b"/key", b"theirs")))
            submit = cluster.submit

            def recreate_before_the_edit(
                node: int, commands: list[bytes], waiters: list[Any], term: int | None
            ) -> None:
                if b"mine" in b"".join(commands):
                    submit(2, [write(session.session_id, session.epoch, Op.MULTI, recreation)], [None])
                submit(node, commands, waiters, term)

            monkeypatch.setattr(cluster, "submit", recreate_before_the_edit)
            assert await browser.update(b"/key", b"mine", mzxid) == KEY_CHANGED
            item = await browser.item(b"/key")
            assert item is not None and item.value == "theirs"
            assert await browser.update(b"/key", b"merged", int(item.revision)) is None

    on_simulated_loop(work)


def test_imported_session_is_listed_without_a_node() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            await create_znode(cluster)
            cluster.nodes[1].store.sessions[7] = Session(7, 10_000, b"", NO_OWNER, 0)
            overview = await cluster.nodes[1].frontend.data_browser().sessions()
            assert [session.node for session in overview.sessions] == [1, None]

    on_simulated_loop(work)
