"""Tests for client sessions and leases, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from random import Random
from typing import Any

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient, NotExecuted
from quorate.client.etcd.watch import Watch
from quorate.client.shared.session import open_session
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    LeaseKeepAliveResponse,
    LeaseRevokeRequest,
    RangeRequest,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)
from tests.support.client.recipe_helpers import TIMEOUT_S


class NoWatchEventsClient(EtcdClient):
    """A client whose watches see no events, so that only keep-alives reveal a revoked lease."""

    def __init__(self, address: str) -> None:
        super().__init__([address], Random())
        self.keep_alives: set[asyncio.Task[Any]] = set()

    def watch(self, request: WatchCreateRequest) -> Watch:
        return super().watch(copying.replace(request, key=b"nothing", range_end=b""))

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        task = asyncio.current_task()
        assert task is not None
        self.keep_alives.add(task)
        return await super().keep_alive(lease)


async def detect_revocation_by_keep_alive(address: str) -> None:
    etcd = NoWatchEventsClient(address)
    async with asyncio.timeout(TIMEOUT_S), etcd:
        session = await open_session(etcd, 1, b"me", TIMEOUT_S)
        ended = asyncio.Event()
        session.on_end(ended.set)
        while not (await etcd.range(RangeRequest(key=b"quorate/sessions/%x/1" % session.lease))).count:
            pass
        await etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()
        assert session.end_reason == "the server has ended it"
        await asyncio.wait(etcd.keep_alives)


def test_an_ended_session_is_not_kept_alive(address: str) -> None:
    asyncio.run(detect_revocation_by_keep_alive(address))


def test_similar_ttls_share_one_session(address: str) -> None:
    with quorate.Client(address) as client:
        for number in range(10):
            client.lock(f"computed {number}", ttl=30 + number / 100).acquire()
        assert len({entry.lease for entry in client.scan("quorate/locks/computed ")}) == 1


def test_lease_object_is_reusable(address: str) -> None:
    with quorate.Client(address) as client:
        lease = client.lease(ttl=30)
        for _ in range(2):
            with lease:
                client.put("leased", 1, lease=lease)
            assert client.get("leased") is None


def test_failing_callback_does_not_prevent_lease_revocation(address: str) -> None:
    notified = threading.Event()
    with quorate.Client(address) as client:
        with client.lease(ttl=30) as lease:
            lease.on_lost(lambda: 1 // 0)
            lease.on_lost(notified.set)
            client.put("leased", 1, lease=lease)
        assert notified.wait(TIMEOUT_S) and client.get("leased") is None


class FullDiskClient(EtcdClient):
    """A client whose first transaction is rejected and whose keep-alives succeed even for a revoked lease."""

    rejections = 0

    async def txn(self, request: TxnRequest) -> TxnResponse:
        if not self.rejections:
            self.rejections += 1
            raise NotExecuted("database space exceeded", EtcdError.NO_SPACE)
        return await super().txn(request)

    async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
        return LeaseKeepAliveResponse(ID=lease, TTL=60)


async def detect_revocation_after_full_disk(address: str) -> None:
    async with asyncio.timeout(TIMEOUT_S), FullDiskClient([address], Random()) as etcd:
        session = await open_session(etcd, 60, b"me", TIMEOUT_S)
        ended = asyncio.Event()
        session.on_end(ended.set)
        while not (await etcd.range(RangeRequest(key=b"quorate/sessions/%x/1" % session.lease))).count:
            pass
        await etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()


def test_session_opened_on_full_disk_detects_revocation(
    quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.client.shared.session.RENEWALS_PER_TTL", 6000)
    asyncio.run(detect_revocation_after_full_disk(quorate_server.address))
