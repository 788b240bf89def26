"""Tests for keys with a TTL, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

import quorate
from quorate.net.wire.etcd.etcd_pb2 import LeaseTimeToLiveRequest
from tests.support.client.recipe_helpers import revoke_session


async def granted_ttl(client: quorate.AsyncClient, key: str) -> int:
    entry = await client.get(key)
    assert entry is not None
    return (await client._context.etcd.lease_time_to_live(LeaseTimeToLiveRequest(ID=entry.lease))).grantedTTL


@pytest.mark.integration
def test_key_outlives_its_client_and_then_expires(address: str) -> None:
    with quorate.Client(address) as writer:
        writer.put("ttl/kept", 1, ttl=2)
        writer.put("ttl/kept", 2)
        revision = writer.put("ttl/short", 1, ttl=timedelta(seconds=2))
    with quorate.Client(address) as reader, reader.watch("ttl/short", revision=revision + 1) as changes:
        assert reader.get("ttl/short") is not None
        assert next(changes).entry is None
        assert reader.get("ttl/kept") is not None


def test_ttl_is_rounded_up_and_a_plain_put_removes_it(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            await client.create("ttl/key", 1, ttl=10.2)
            assert await granted_ttl(client, "ttl/key") == 11
            with pytest.raises(quorate.Conflict):
                await client.create("ttl/key", 1, ttl=5)
            entry = await client.get("ttl/key")
            assert entry is not None
            await client.replace(entry, 2, ttl=timedelta(days=1))
            assert await granted_ttl(client, "ttl/key") == 86_400 + 60
            await client.put("ttl/key", 3)
            assert [entry.lease async for entry in client.scan("ttl/key")] == [0]

    asyncio.run(scenario())


def test_writes_share_a_lease_and_replace_a_revoked_one(address: str) -> None:
    with quorate.Client(address) as client:
        for number in range(3):
            client.put(f"ttl/shared/{number}", number, ttl=3600)
        (lease,) = {entry.lease for entry in client.scan("ttl/shared/")}
        asyncio.run(revoke_session(address, lease))
        client.put("ttl/shared/new", 1, ttl=3600)
        assert [entry.key for entry in client.scan("ttl/shared/")] == ["ttl/shared/new"]


def test_concurrent_writes_share_one_lease(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            await asyncio.gather(*(client.put(f"ttl/burst/{number}", 1, ttl=3600) for number in range(20)))
            assert len({entry.lease async for entry in client.scan("ttl/burst/")}) == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), float("inf"), True, "60", timedelta(0)])
def test_invalid_ttl_is_rejected(ttl: Any) -> None:
    with quorate.Client() as client, pytest.raises(ValueError, match="expected seconds or a timedelta"):
        client.put("key", 1, ttl=ttl)


def test_ttl_and_lease_exclude_each_other(address: str) -> None:
    with quorate.Client(address) as client, client.lease(5) as lease, pytest.raises(ValueError, match="not both"):
        client.put("key", 1, ttl=5, lease=lease)


def test_shared_lease_extends_a_ttl_by_at_most_five_percent(address: str) -> None:
    async def scenario() -> None:
        async with quorate.AsyncClient(address) as client:
            for ttl in 19, 399, 1000:
                await client.put("ttl/extended", 1, ttl=ttl)
                assert ttl <= await granted_ttl(client, "ttl/extended") <= 1.05 * ttl

    asyncio.run(scenario())
