"""Tests for the in-memory cache of a key prefix across lost connections and compactions."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientClosed
from quorate.client.shared.prefix_cache import Keys, wait_for_prefix, watch_prefix
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RequestOp,
    TxnRequest,
)
from tests.support.client.recipe_helpers import TIMEOUT_S


async def change_watched_prefix(address: str) -> None:
    async with EtcdClient([address], Random()) as etcd, EtcdClient([address], Random()) as other:

        async def put(key: bytes, value: bytes) -> PutResponse:
            return await other.put(PutRequest(key=key, value=value))

        async def next_values() -> dict[bytes, bytes]:
            async with asyncio.timeout(TIMEOUT_S):
                return values(await anext(states))

        def values(keys: Keys) -> dict[bytes, bytes]:
            return {key: item.value for key, item in keys.items()}

        await put(b"followed/a", b"1")
        async with aclosing(watch_prefix(etcd, b"followed/")) as states:
            assert await next_values() == {b"followed/a": b"1"}
            await put(b"unfollowed", b"1")
            puts = [PutRequest(key=key, value=b"2") for key in (b"followed/a", b"followed/b")]
            await other.txn(TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
            assert await next_values() == {b"followed/a": b"2", b"followed/b": b"2"}
            # No state is skipped after a lost connection.
            etcd.suspend()
            await other.delete_range(DeleteRangeRequest(key=b"followed/a"))
            await put(b"followed/b", b"3")
            etcd.resume()
            assert await next_values() == {b"followed/b": b"2"}
            assert await next_values() == {b"followed/b": b"3"}
            # After a compaction, the cache skips to the latest state.
            etcd.suspend()
            await put(b"followed/b", b"4")
            newest = await put(b"followed/c", b"4")
            await other.compact(CompactionRequest(revision=newest.header.revision))
            etcd.resume()
            assert await next_values() == {b"followed/b": b"4", b"followed/c": b"4"}
            await other.delete_range(DeleteRangeRequest(key=b"followed/b"))
            assert await next_values() == {b"followed/c": b"4"}
            await etcd.close()
            with pytest.raises(EtcdClientClosed):
                await anext(states)


def test_watch_prefix_survives_reconnect_and_compaction(address: str) -> None:
    asyncio.run(change_watched_prefix(address))


async def wait_for_key(address: str) -> None:
    async with EtcdClient([address], Random()) as etcd:
        for timeout_s in 0, 0.1:
            with pytest.raises(TimeoutError):
                await wait_for_prefix(etcd, b"until/", bool, timeout_s)
        waiter = asyncio.ensure_future(wait_for_prefix(etcd, b"until/", bool, None))
        await etcd.put(PutRequest(key=b"until/now", value=b""))
        assert [*await waiter] == [*await wait_for_prefix(etcd, b"until/", bool, 0)] == [b"until/now"]


def test_wait_for_prefix_returns_when_condition_holds(address: str) -> None:
    asyncio.run(wait_for_key(address))
