"""Semaphores, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S, end_sessions, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_no_more_than_the_limit_are_inside(client: quorate.Client) -> None:
    gpu = client.semaphore("gpu", limit=3, ttl=10, timeout=0)
    with gpu as one, gpu as two, gpu as three:
        assert one.token < two.token < three.token
        assert [place.token for place in gpu.holders()] == [one.token, two.token, three.token]
        with pytest.raises(quorate.NotAcquired, match="a permit of semaphore 'gpu' was not to be had at once"), gpu:
            pass
        two.release()
        with gpu as four:
            assert four.held and not two.held
    assert gpu.holders() == gpu.waiters() == []


def test_threads_share_one(client: quorate.Client) -> None:
    gpu = client.semaphore("shared", limit=2)
    inside: list[int] = []
    pair = threading.Barrier(2)

    def work() -> None:
        with gpu:
            inside.append(1)
            pair.wait(LIMIT_S)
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


def test_clients_that_disagree_go_by_their_own_limit(client: quorate.Client) -> None:
    narrow, wide = client.semaphore("changed", limit=1), client.semaphore("changed", limit=3)
    with wide, wide:
        with pytest.raises(quorate.NotAcquired):
            narrow.permit().acquire(timeout=0)
        with wide, pytest.raises(quorate.NotAcquired):
            wide.permit().acquire(timeout=0)
    with narrow, wide.permit() as permit:
        assert permit.held


def test_a_limit_of_nothing_is_refused(client: quorate.Client) -> None:
    with pytest.raises(ValueError, match="at least 1, not 0"):
        client.semaphore("gpu", limit=0)


def test_a_lost_permit_is_told(client: quorate.Client, address: str) -> None:
    with pytest.raises(quorate.LockLost, match="a permit"), client.semaphore("fragile", limit=2):
        end_sessions(address)
        next(client.watch("nobody writes this"))


async def share_it(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        gpu = client.semaphore("async", limit=3, timeout=LIMIT_S)
        three = asyncio.Barrier(3)
        inside = 0

        async def work() -> None:
            nonlocal inside
            async with gpu as permit:
                inside += 1
                await three.wait()
                assert permit.held and inside <= 3
                inside -= 1

        async with asyncio.timeout(LIMIT_S):
            await asyncio.gather(*(work() for _ in range(12)))
        assert await gpu.holders() == []


def test_tasks_share_one(address: str) -> None:
    asyncio.run(share_it(address))


def test_a_generator_may_end_its_block_in_another_thread(client: quorate.Client) -> None:
    """Web frameworks run both ends of a dependency in whatever thread is free."""
    gpu = client.semaphore("generated", limit=1, timeout=0)
    gpu.__enter__()
    with in_threads(lambda: gpu.__exit__(None, None, None)):
        pass
    with gpu as permit:
        assert permit.held
