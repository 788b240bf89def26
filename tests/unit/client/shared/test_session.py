"""Sessions and leases of a client, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from random import Random
from typing import Any

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient, NotDone
from quorate.client.etcd.watch import Watch
from quorate.client.shared.session import open_session
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import (
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    RangeRequest,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)
from tests.support.client.recipe_helpers import LIMIT_S


class WithoutNews(EtcdClient):
    """Only its keep-alives tell that a lease is gone."""

    def __init__(self, address: str) -> None:
        super().__init__([address], Random())
        self.keep_alives: set[asyncio.Task[Any]] = set()

    def watch(self, request: WatchCreateRequest) -> Watch:
        return super().watch(request.replaced(key=b"nothing", range_end=b""))

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        task = asyncio.current_task()
        assert task is not None
        self.keep_alives.add(task)
        return await super().keep_alive(lease)


async def notice_the_end_by_a_keep_alive(address: str) -> None:
    etcd = WithoutNews(address)
    async with asyncio.timeout(LIMIT_S), etcd:
        session = await open_session(etcd, 1, b"me", LIMIT_S)
        ended = asyncio.Event()
        session.on_end(ended.set)
        while not (await etcd.range(RangeRequest(key=b"quorate/sessions/%x/1" % session.lease))).count:
            pass
        await etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()
        assert session.ended_because == "the server has ended it"
        await asyncio.wait(etcd.keep_alives)


def test_an_ended_session_is_not_kept_alive(address: str) -> None:
    asyncio.run(notice_the_end_by_a_keep_alive(address))


def test_times_to_live_that_are_computed_share_a_session(address: str) -> None:
    with quorate.Client(address) as client:
        for number in range(10):
            client.lock(f"computed {number}", ttl=30 + number / 100).acquire()
        assert len({entry.lease for entry in client.scan("quorate/locks/computed ")}) == 1


def test_a_lease_may_be_used_again(address: str) -> None:
    with quorate.Client(address) as client:
        lease = client.lease(ttl=30)
        for _ in range(2):
            with lease:
                client.put("leased", 1, lease=lease)
            assert client.get("leased") is None


def test_a_callback_that_fails_does_not_keep_the_lease(address: str) -> None:
    told = threading.Event()
    with quorate.Client(address) as client:
        with client.lease(ttl=30) as lease:
            lease.on_lost(lambda: 1 // 0)
            lease.on_lost(told.set)
            client.put("leased", 1, lease=lease)
        assert told.wait(LIMIT_S) and client.get("leased") is None


class FullDisk(EtcdClient):
    """The first change is refused, and keep-alives hide that the lease is gone."""

    refused = 0

    async def txn(self, request: TxnRequest) -> TxnResponse:
        if not self.refused:
            self.refused += 1
            raise NotDone("database space exceeded", EtcdError.NO_SPACE)
        return await super().txn(request)

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        return LeaseKeepAliveResponse(ID=lease, TTL=60)


async def notice_the_end_after_a_full_disk(address: str) -> None:
    async with asyncio.timeout(LIMIT_S), FullDisk([address], Random()) as etcd:
        session = await open_session(etcd, 60, b"me", LIMIT_S)
        ended = asyncio.Event()
        session.on_end(ended.set)
        while not (await etcd.range(RangeRequest(key=b"quorate/sessions/%x/1" % session.lease))).count:
            pass
        await etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()


def test_a_session_that_began_on_a_full_disk_is_told_of_its_end(
    quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.client.shared.session.RENEWALS_PER_LIFE", 6000)
    asyncio.run(notice_the_end_after_a_full_disk(quorate_server.address))
