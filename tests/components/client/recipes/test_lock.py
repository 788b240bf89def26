"""Tests for the lock recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import NoReturn

import pytest

import quorate
from quorate.client.etcd.errors import NotExecuted
from quorate.net.wire.etcd.errors import EtcdError
from quorate.testing.cluster import Cluster
from tests.support.client.recipe_helpers import TIMEOUT_S, revoke_all_sessions, revoke_session
from tests.support.deadlines import scaled


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_second_client_waits_for_holder(client: quorate.Client, address: str) -> None:
    order: list[str] = []

    def second() -> None:
        with quorate.Client(address, name="second") as other, other.lock("printer") as lock:
            order.append("second")
            tokens.append(lock.token)

    with client.lock("printer", ttl=10, timeout=scaled(5)) as lock:
        tokens = [lock.token]
        assert lock.held and [claim.owner for claim in lock.holders()] == ["tester"]
        thread = threading.Thread(target=second)
        thread.start()
        while not (waiting := lock.waiters()):
            pass
        assert [claim.owner for claim in waiting] == ["second"]
        order.append("first")
    thread.join(TIMEOUT_S)
    assert order == ["first", "second"] and tokens == sorted(set(tokens))
    assert not lock.held


def test_acquire_times_out(client: quorate.Client) -> None:
    with client.lock("busy"):
        with pytest.raises(quorate.NotAcquired, match=r"lock 'busy' could not be acquired within 0\.2 s"):
            client.lock("busy", timeout=0.2).acquire()
        with pytest.raises(TimeoutError, match="immediately"):
            client.lock("busy").acquire(timeout=0)
    # Waiters that timed out do not block later callers.
    assert client.lock("busy").acquire(timeout=0)


def test_similar_lock_names_are_independent(client: quorate.Client) -> None:
    with client.lock("a"), client.lock("a/b", timeout=0), client.lock("a%2Fb", timeout=0):
        assert len(client.lock("a").holders()) == 1


def test_lock_object_can_be_shared_by_threads(client: quorate.Client) -> None:
    lock = client.lock("shared")
    inside: list[int] = []

    def enter() -> None:
        with lock:
            inside.append(1)
            assert len(inside) == 1
            client.get("something")
            inside.pop()

    threads = [threading.Thread(target=enter) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert not any(thread.is_alive() for thread in threads) and not lock.held


def test_lost_lock_aborts_calls_and_block(client: quorate.Client, address: str) -> None:
    lost = threading.Event()
    with pytest.raises(quorate.LockLost, match="lock 'fragile' was lost"), client.lock("fragile") as lock:
        lock.on_lost(lost.set)
        asyncio.run(revoke_all_sessions(address))
        with pytest.raises(quorate.LockLost):
            next(client.watch("nobody writes this"))
        assert lost.wait(TIMEOUT_S) and not lock.held
        with pytest.raises(quorate.LockLost):
            client.put("guarded", 1)
    # Calls work normally again after the block.
    with client.lock("fragile", timeout=TIMEOUT_S):
        client.put("guarded", 2)


def test_lost_lock_does_not_mask_exception_from_block(client: quorate.Client, address: str) -> None:
    with pytest.raises(ZeroDivisionError), client.lock("fragile") as lock:
        asyncio.run(revoke_all_sessions(address))
        while lock.held:
            pass
        _ = 1 // 0


async def lose_lock(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        with pytest.raises(quorate.LockLost):
            async with client.lock("fragile") as lock:
                await revoke_all_sessions(address)
                await asyncio.sleep(TIMEOUT_S)
                pytest.fail("the body was not cancelled")
        assert not lock.held
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        async with client.lock("fragile", timeout=TIMEOUT_S) as lock:
            assert lock.held


def test_lost_lock_cancels_async_block(address: str) -> None:
    asyncio.run(lose_lock(address))


async def cancel_a_waiter(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        async with client.lock("queue") as lock:
            waiter = asyncio.ensure_future(client.lock("queue").acquire())
            while not await lock.waiters():
                pass
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
        assert await client.lock("queue").acquire(timeout=TIMEOUT_S)


@pytest.mark.usefixtures("cancels_transactions")
def test_cancelled_waiter_leaves_wait_queue(address: str) -> None:
    asyncio.run(cancel_a_waiter(address))


def test_lock_can_be_released_early_inside_block(client: quorate.Client) -> None:
    with client.lock("early") as lock:
        lock.release()
        client.put("something", 1)
        with client.lock("early", timeout=0):
            assert not lock.held


def test_inner_lock_is_released_when_outer_lock_is_lost(client: quorate.Client, address: str) -> None:
    with (
        pytest.raises(quorate.LockLost, match="lock 'outer'"),
        client.lock("outer", ttl=5) as outer,
        client.lock("inner", ttl=30),
    ):
        (claim,) = client.scan("quorate/locks/outer/")
        asyncio.run(revoke_session(address, claim.lease))
        while outer.held:
            pass
    with client.lock("inner", timeout=0):
        client.put("something", 1)


def test_lock_keeps_its_client_alive(address: str) -> None:
    with quorate.Client(address).lock("chained") as lock:
        assert lock.held


async def cancel_middle_waiter(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        async with client.lock("middle") as lock:
            waiters = []
            for number in 1, 2:
                waiters.append(asyncio.ensure_future(client.lock("middle").acquire()))
                while len(await lock.waiters()) < number:
                    pass
            waiters[0].cancel()
            while len(await lock.waiters()) == 2:
                pass
            for _ in range(10):
                await client.get("something")
            assert not waiters[1].done()
        async with asyncio.timeout(TIMEOUT_S):
            await waiters[1]


def test_cancelled_waiter_does_not_unblock_its_successor(address: str) -> None:
    asyncio.run(cancel_middle_waiter(address))


class FirstChoiceRandom:
    """A fake random generator that makes a client start with the first address."""

    def randrange(self, start: int, stop: int) -> int:
        return start


@pytest.mark.integration
def test_client_fails_over_from_member_without_leader(quorate_cluster: Cluster) -> None:
    with quorate_cluster.partition() as partition:
        addresses = [*quorate_cluster.addresses]
        addresses.insert(0, addresses.pop(partition.node))
        with quorate.Client(addresses, random=FirstChoiceRandom()) as client:
            assert client.lock("printer").acquire(timeout=TIMEOUT_S)


async def acquire_on_full_disk(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.lock("warm").acquire()
        etcd, request_count = client._context.etcd, 0
        txn, delete_range = etcd.txn, etcd.delete_range

        async def reject(request: object) -> NoReturn:
            nonlocal request_count
            request_count += 1
            raise NotExecuted("no space", EtcdError.NO_SPACE)

        etcd.txn = etcd.delete_range = reject  # type: ignore[method-assign]
        tasks = asyncio.all_tasks()
        with pytest.raises(quorate.Refused):
            await client.lock("refused").acquire()
        await asyncio.sleep(0)
        assert request_count == 1 and asyncio.all_tasks() == tasks
        etcd.txn, etcd.delete_range = txn, delete_range  # type: ignore[method-assign]


def test_rejected_acquire_sends_no_cleanup_request(address: str) -> None:
    asyncio.run(acquire_on_full_disk(address))
