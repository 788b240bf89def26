"""A prefix in memory, over lost connections and lost history."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import ClientClosed
from quorate.client.shared.prefix_cache import Keys, follow, follow_until
from quorate.wire.etcd.messages import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RequestOp,
    TxnRequest,
)
from tests.support.client.recipe_helpers import LIMIT_S


async def change_it(address: str) -> None:
    async with EtcdClient([address], Random()) as etcd, EtcdClient([address], Random()) as other:

        async def put(key: bytes, value: bytes) -> PutResponse:
            return await other.put(PutRequest(key=key, value=value))

        async def next_values() -> dict[bytes, bytes]:
            async with asyncio.timeout(LIMIT_S):
                return values(await anext(states))

        def values(keys: Keys) -> dict[bytes, bytes]:
            return {key: item.value for key, item in keys.items()}

        await put(b"followed/a", b"1")
        async with aclosing(follow(etcd, b"followed/")) as states:
            assert await next_values() == {b"followed/a": b"1"}
            await put(b"unfollowed", b"1")
            two = [PutRequest(key=key, value=b"2") for key in (b"followed/a", b"followed/b")]
            await other.txn(TxnRequest(success=[RequestOp(request_put=put) for put in two]))
            assert await next_values() == {b"followed/a": b"2", b"followed/b": b"2"}
            # A lost connection leaves no gap ...
            etcd.suspend()
            await other.delete_range(DeleteRangeRequest(key=b"followed/a"))
            await put(b"followed/b", b"3")
            etcd.resume()
            assert await next_values() == {b"followed/b": b"2"}
            assert await next_values() == {b"followed/b": b"3"}
            # ... unless the history is gone, too.
            etcd.suspend()
            await put(b"followed/b", b"4")
            newest = await put(b"followed/c", b"4")
            await other.compact(CompactionRequest(revision=newest.header.revision))
            etcd.resume()
            assert await next_values() == {b"followed/b": b"4", b"followed/c": b"4"}
            await other.delete_range(DeleteRangeRequest(key=b"followed/b"))
            assert await next_values() == {b"followed/c": b"4"}
            await etcd.close()
            with pytest.raises(ClientClosed):
                await anext(states)


def test_every_change_is_seen(address: str) -> None:
    asyncio.run(change_it(address))


async def wait_for_it(address: str) -> None:
    async with EtcdClient([address], Random()) as etcd:
        for limit_s in 0, 0.1:
            with pytest.raises(TimeoutError):
                await follow_until(etcd, b"until/", bool, limit_s)
        waiting = asyncio.ensure_future(follow_until(etcd, b"until/", bool, None))
        await etcd.put(PutRequest(key=b"until/now", value=b""))
        assert [*await waiting] == [*await follow_until(etcd, b"until/", bool, 0)] == [b"until/now"]


def test_one_can_wait_for_a_state(address: str) -> None:
    asyncio.run(wait_for_it(address))
