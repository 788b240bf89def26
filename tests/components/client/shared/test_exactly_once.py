"""Tests for exactly-once writes against a real server when responses are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.client.shared.exactly_once import ExactlyOnceCommitter, SessionEnded
from quorate.net.wire.etcd.etcd_pb2 import (
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)


class LossyClient(EtcdClient):
    """A client that, if `drop_next_response` is set, runs `before_drop` and then drops a transaction's response."""

    drop_next_response = False

    async def before_drop(self) -> None:
        return

    async def txn(self, request: TxnRequest) -> TxnResponse:
        response = await super().txn(request)
        if self.drop_next_response:
            self.drop_next_response = False
            await self.before_drop()
            raise OutcomeUnknown("the response was lost")
        return response


def run(address: str, scenario: Callable[[LossyClient, ExactlyOnceCommitter, int], Awaitable[None]]) -> None:
    async def main() -> None:
        etcd = LossyClient([address], Random())
        async with etcd:
            lease = (await etcd.lease_grant(LeaseGrantRequest(TTL=60))).ID
            await scenario(etcd, ExactlyOnceCommitter(etcd, b"once/%x/" % lease, lease, b"me", lambda: True), lease)

    asyncio.run(main())


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=b""))


async def commit_with_lost_response(etcd: LossyClient, once: ExactlyOnceCommitter, lease: int) -> None:
    etcd.drop_next_response = True
    result = await once.commit([put(b"kept")])
    (stored,) = (await etcd.range(RangeRequest(key=b"kept"))).kvs
    assert result.succeeded and (stored.version, stored.mod_revision) == (1, result.revision)


def test_lost_response_does_not_repeat_write(address: str) -> None:
    run(address, commit_with_lost_response)


async def commit_after_session_end(etcd: LossyClient, once: ExactlyOnceCommitter, lease: int) -> None:
    await once.commit()
    await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))
    for _ in "a used slot", "a new slot":
        with pytest.raises(SessionEnded) as raised:
            await once.commit([put(b"never")])
        assert raised.value.__cause__ is None


def test_commit_after_session_end_raises_without_cause(address: str) -> None:
    run(address, commit_after_session_end)


async def end_session_after_lost_response(etcd: LossyClient, once: ExactlyOnceCommitter, lease: int) -> None:
    async def end() -> None:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))

    await once.commit()
    etcd.drop_next_response, etcd.before_drop = True, end  # type: ignore[method-assign]
    with pytest.raises(SessionEnded) as raised:
        await once.commit([put(b"stays")])
    assert isinstance(raised.value.__cause__, OutcomeUnknown), "the write was applied and must not be repeated"


def test_session_ended_error_chains_unknown_outcome(address: str) -> None:
    run(address, end_session_after_lost_response)


async def fence_concurrently(etcd: LossyClient, once: ExactlyOnceCommitter, lease: int) -> None:
    arrived, gate = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        arrived.set()
        await gate.wait()

    etcd.drop_next_response, etcd.before_drop = True, wait  # type: ignore[method-assign]
    abandoned = asyncio.ensure_future(once.commit([put(b"given up")]))
    await arrived.wait()
    abandoned.cancel()
    await asyncio.wait([abandoned])
    arrived.clear()
    etcd.drop_next_response = True
    fence_tasks = [asyncio.ensure_future(once.fence_abandoned()) for _ in range(2)]
    await arrived.wait()
    assert not any(task.done() for task in fence_tasks), "the abandoned write may still be applied"
    gate.set()
    await asyncio.gather(*fence_tasks)


def test_concurrent_fence_calls_all_wait_for_outcome(address: str) -> None:
    run(address, fence_concurrently)
