"""Locks, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import NoReturn

import pytest

import quorate
from quorate.client.etcd.errors import NotDone
from quorate.testing.cluster import Cluster
from quorate.wire.etcd.errors import EtcdError
from tests.support.client.recipe_helpers import LIMIT_S, end_all_sessions, end_session


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_one_holds_and_the_next_waits(client: quorate.Client, address: str) -> None:
    order: list[str] = []

    def second() -> None:
        with quorate.Client(address, name="second") as other, other.lock("printer") as lock:
            order.append("second")
            tokens.append(lock.token)

    with client.lock("printer", ttl=10, timeout=5) as lock:
        tokens = [lock.token]
        assert lock.held and [place.owner for place in lock.holders()] == ["tester"]
        thread = threading.Thread(target=second)
        thread.start()
        while not (waiting := lock.waiters()):
            pass
        assert [place.owner for place in waiting] == ["second"]
        order.append("first")
    thread.join(LIMIT_S)
    assert order == ["first", "second"] and tokens == sorted(set(tokens))
    assert not lock.held


def test_a_time_limit_is_kept(client: quorate.Client) -> None:
    with client.lock("busy"):
        with pytest.raises(quorate.NotAcquired, match=r"lock 'busy' was not to be had within 0\.2 s"):
            client.lock("busy", timeout=0.2).acquire()
        with pytest.raises(TimeoutError, match="at once"):
            client.lock("busy").acquire(timeout=0)
    # Who gave up stands in nobody's way.
    assert client.lock("busy").acquire(timeout=0)


def test_names_do_not_touch_one_another(client: quorate.Client) -> None:
    with client.lock("a"), client.lock("a/b", timeout=0), client.lock("a%2Fb", timeout=0):
        assert len(client.lock("a").holders()) == 1


def test_one_lock_object_serves_many_threads(client: quorate.Client) -> None:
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
        thread.join(LIMIT_S)
    assert not any(thread.is_alive() for thread in threads) and not lock.held


def test_a_lost_lock_ends_the_call_and_the_block(client: quorate.Client, address: str) -> None:
    lost = threading.Event()
    with pytest.raises(quorate.LockLost, match="lock 'fragile' was lost"), client.lock("fragile") as lock:
        lock.on_lost(lost.set)
        asyncio.run(end_all_sessions(address))
        with pytest.raises(quorate.LockLost):
            next(client.watch("nobody writes this"))
        assert lost.wait(LIMIT_S) and not lock.held
        with pytest.raises(quorate.LockLost):
            client.put("guarded", 1)
    # Behind the block, calls are made as ever.
    with client.lock("fragile", timeout=LIMIT_S):
        client.put("guarded", 2)


def test_an_error_of_the_block_is_not_hidden(client: quorate.Client, address: str) -> None:
    with pytest.raises(ZeroDivisionError), client.lock("fragile") as lock:
        asyncio.run(end_all_sessions(address))
        while lock.held:
            pass
        _ = 1 // 0


async def lose_it(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        with pytest.raises(quorate.LockLost):
            async with client.lock("fragile") as lock:
                await end_all_sessions(address)
                await asyncio.sleep(LIMIT_S)
                pytest.fail("the body was not cancelled")
        assert not lock.held
        task = asyncio.current_task()
        assert task is not None and not task.cancelling()
        async with client.lock("fragile", timeout=LIMIT_S) as lock:
            assert lock.held


def test_a_lost_lock_cancels_asynchronous_code(address: str) -> None:
    asyncio.run(lose_it(address))


async def cancel_a_waiter(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        async with client.lock("queue") as lock:
            waiter = asyncio.ensure_future(client.lock("queue").acquire())
            while not await lock.waiters():
                pass
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
        assert await client.lock("queue").acquire(timeout=LIMIT_S)


def test_a_cancelled_waiter_leaves_the_line(address: str, request: pytest.FixtureRequest) -> None:
    if "etcd-3.5" in request.node.name:
        pytest.skip("etcd 3.5.1 can panic when a transaction is cancelled, and the other tests share that server")
    asyncio.run(cancel_a_waiter(address))


def test_a_block_may_release_its_lock_and_go_on(client: quorate.Client) -> None:
    with client.lock("early") as lock:
        lock.release()
        client.put("something", 1)
        with client.lock("early", timeout=0):
            assert not lock.held


def test_a_lock_is_released_although_one_around_it_was_lost(client: quorate.Client, address: str) -> None:
    with (
        pytest.raises(quorate.LockLost, match="lock 'outer'"),
        client.lock("outer", ttl=5) as outer,
        client.lock("inner", ttl=30),
    ):
        (claim,) = client.scan("quorate/locks/outer/")
        asyncio.run(end_session(address, claim.lease))
        while outer.held:
            pass
    with client.lock("inner", timeout=0):
        client.put("something", 1)


def test_a_client_lives_as_long_as_what_it_made(address: str) -> None:
    with quorate.Client(address).lock("chained") as lock:
        assert lock.held


async def give_up_in_the_middle(address: str) -> None:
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
        async with asyncio.timeout(LIMIT_S):
            await waiters[1]


def test_who_gives_up_lets_nobody_pass(address: str) -> None:
    asyncio.run(give_up_in_the_middle(address))


class NoChance:
    """So that a client begins with the first address."""

    def randrange(self, start: int, stop: int) -> int:
        return start


def test_a_member_without_a_leader_is_left_for_another(quorate_cluster: Cluster) -> None:
    with quorate_cluster.partition() as cut_off:
        addresses = [*quorate_cluster.addresses]
        addresses.insert(0, addresses.pop(cut_off.node))
        with quorate.Client(addresses, random=NoChance()) as client:
            assert client.lock("printer").acquire(timeout=LIMIT_S)


async def be_refused(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.lock("warm").acquire()
        etcd, asked = client._core.etcd, 0
        txn, delete_range = etcd.txn, etcd.delete_range

        async def refuse(request: object) -> NoReturn:
            nonlocal asked
            asked += 1
            raise NotDone("no room", EtcdError.NO_SPACE)

        etcd.txn = etcd.delete_range = refuse  # type: ignore[method-assign]
        tasks = asyncio.all_tasks()
        with pytest.raises(quorate.Refused):
            await client.lock("refused").acquire()
        await asyncio.sleep(0)
        assert asked == 1 and asyncio.all_tasks() == tasks
        etcd.txn, etcd.delete_range = txn, delete_range  # type: ignore[method-assign]


def test_what_was_refused_is_not_taken_back(address: str) -> None:
    asyncio.run(be_refused(address))
