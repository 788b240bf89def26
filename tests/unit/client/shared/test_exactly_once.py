"""Changes that are done exactly once, on a real server whose answers get lost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.client.shared.exactly_once import Once, SessionEnded
from quorate.wire.etcd.messages import (
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)


class Forgetful(EtcdClient):
    """Answers to transactions get lost where `lose` says so; then `meanwhile` happens."""

    lose = False

    async def meanwhile(self) -> None:
        return

    async def txn(self, request: TxnRequest) -> TxnResponse:
        answer = await super().txn(request)
        if self.lose:
            self.lose = False
            await self.meanwhile()
            raise OutcomeUnknown("the answer was lost")
        return answer


def run(address: str, scenario: Callable[[Forgetful, Once, int], Awaitable[None]]) -> None:
    async def main() -> None:
        etcd = Forgetful([address], Random())
        async with etcd:
            lease = (await etcd.lease_grant(LeaseGrantRequest(TTL=60))).ID
            await scenario(etcd, Once(etcd, b"once/%x/" % lease, lease, b"me", lambda: True), lease)

    asyncio.run(main())


def put(key: bytes) -> RequestOp:
    return RequestOp(request_put=PutRequest(key=key, value=b""))


async def a_lost_answer(etcd: Forgetful, once: Once, lease: int) -> None:
    etcd.lose = True
    done = await once.commit([put(b"kept")])
    (kept,) = (await etcd.range(RangeRequest(key=b"kept"))).kvs
    assert done.done and (kept.version, kept.mod_revision) == (1, done.revision)


def test_a_lost_answer_does_not_repeat_the_change(address: str) -> None:
    run(address, a_lost_answer)


async def an_ended_session(etcd: Forgetful, once: Once, lease: int) -> None:
    await once.commit()
    await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))
    for _ in "a used slot", "a new slot":
        with pytest.raises(SessionEnded) as raised:
            await once.commit([put(b"never")])
        assert raised.value.__cause__ is None


def test_an_ended_session_is_no_other_error(address: str) -> None:
    run(address, an_ended_session)


async def an_ended_session_in_doubt(etcd: Forgetful, once: Once, lease: int) -> None:
    async def end() -> None:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))

    await once.commit()
    etcd.lose, etcd.meanwhile = True, end  # type: ignore[method-assign]
    with pytest.raises(SessionEnded) as raised:
        await once.commit([put(b"stays")])
    assert isinstance(raised.value.__cause__, OutcomeUnknown), "it was done, and must not be done again"


def test_an_ended_session_says_what_is_in_doubt(address: str) -> None:
    run(address, an_ended_session_in_doubt)


async def settled_by_two(etcd: Forgetful, once: Once, lease: int) -> None:
    arrived, gate = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        arrived.set()
        await gate.wait()

    etcd.lose, etcd.meanwhile = True, wait  # type: ignore[method-assign]
    given_up = asyncio.ensure_future(once.commit([put(b"given up")]))
    await arrived.wait()
    given_up.cancel()
    await asyncio.wait([given_up])
    arrived.clear()
    etcd.lose = True
    settling = [asyncio.ensure_future(once.settle()) for _ in range(2)]
    await arrived.wait()
    assert not any(each.done() for each in settling), "the change may still be done"
    gate.set()
    await asyncio.gather(*settling)


def test_who_settles_waits_for_others_who_do(address: str) -> None:
    run(address, settled_by_two)
