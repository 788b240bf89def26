"""Tests for the semaphore recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions_sync


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_holders_never_exceed_limit(client: quorate.Client) -> None:
    gpu = client.semaphore("gpu", limit=3, ttl=10, timeout=0)
    with gpu as one, gpu as two, gpu as three:
        assert one.token < two.token < three.token
        assert [claim.token for claim in gpu.holders()] == [one.token, two.token, three.token]
        with (
            pytest.raises(quorate.NotAcquired, match="a permit of semaphore 'gpu' could not be acquired immediately"),
            gpu,
        ):
            pass
        two.release()
        with gpu as four:
            assert four.held and not two.held
    assert gpu.holders() == gpu.waiters() == []


def test_semaphore_can_be_shared_by_threads(client: quorate.Client) -> None:
    gpu = client.semaphore("shared", limit=2)
    inside: list[int] = []
    pair = threading.Barrier(2)

    def work() -> None:
        with gpu:
            inside.append(1)
            pair.wait(TIMEOUT_S)
            assert len(inside) <= 2
            inside.pop()

    with gpu as one, gpu as two, in_threads(*[work] * 8):
        while len(gpu.waiters()) < 8:
            pass
        first, second = gpu.holders()
        assert first.token < second.token
        assert not inside
        for permit in one, two:
            permit.release()


def test_each_client_applies_its_own_limit(client: quorate.Client) -> None:
    narrow, wide = client.semaphore("changed", limit=1), client.semaphore("changed", limit=3)
    with wide, wide:
        with pytest.raises(quorate.NotAcquired):
            narrow.permit().acquire(timeout=0)
        with wide, pytest.raises(quorate.NotAcquired):
            wide.permit().acquire(timeout=0)
    with narrow, wide.permit() as permit:
        assert permit.held


def test_zero_limit_is_rejected(client: quorate.Client) -> None:
    with pytest.raises(ValueError, match="at least 1, not 0"):
        client.semaphore("gpu", limit=0)


def test_lost_permit_raises_lock_lost(client: quorate.Client, address: str) -> None:
    with pytest.raises(quorate.LockLost, match="a permit"), client.semaphore("fragile", limit=2):
        revoke_all_sessions_sync(address)
        next(client.watch("nobody writes this"))


async def share_between_tasks(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        gpu = client.semaphore("async", limit=3, timeout=TIMEOUT_S)
        holders_barrier = asyncio.Barrier(3)
        inside = 0

        async def work() -> None:
            nonlocal inside
            async with gpu as permit:
                inside += 1
                await holders_barrier.wait()
                assert permit.held and inside <= 3
                inside -= 1

        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(12)))
        assert await gpu.holders() == []


def test_semaphore_can_be_shared_by_tasks(address: str) -> None:
    asyncio.run(share_between_tasks(address))


def test_block_can_be_exited_in_another_thread(client: quorate.Client) -> None:
    """Web frameworks may run the setup and the teardown of a dependency in different threads."""
    gpu = client.semaphore("generated", limit=1, timeout=0)
    gpu.__enter__()
    with in_threads(lambda: gpu.__exit__(None, None, None)):
        pass
    with gpu as permit:
        assert permit.held
