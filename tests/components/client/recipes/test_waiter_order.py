"""Tests that waiters are served in the order of their arrival, whatever the order of their keys and responses is."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, TypeVar

import pytest

import quorate
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse
from tests.support.client.recipe_helpers import TIMEOUT_S

T = TypeVar("T")
TTL_S = 600


@asynccontextmanager
async def clients_with_descending_keys(address: str, count: int) -> AsyncIterator[list[quorate.AsyncClient]]:
    """Yield clients whose claims sort in the opposite order. A claim's name starts with the time or the lease."""
    lag_s = [0] * count

    def clock(number: int) -> Callable[[], float]:
        return lambda: time.time() - lag_s[number]

    async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(quorate.AsyncClient(address, wall_clock=clock(n))) for n in range(count)
        ]
        leases = [f"{(await client._context.sessions.get_shared(TTL_S)).lease:x}" for client in clients]
        order = sorted(range(count), key=leases.__getitem__, reverse=True)
        for rank, number in enumerate(order):
            lag_s[number] = 3600 * rank
        yield [clients[number] for number in order]


async def arrive(call: Coroutine[Any, Any, T], queue_length: Callable[[], Awaitable[int]]) -> asyncio.Task[T]:
    """Start a call, and return when it has joined its wait queue."""
    length = await queue_length()
    task = asyncio.create_task(call)
    while await queue_length() == length:
        pass
    return task


class Contenders:
    """Locks that ask for one resource in the order of their numbers."""

    def __init__(self, locks: Sequence[AsyncBaseLock]) -> None:
        self.locks = locks
        self._tasks: dict[int, asyncio.Task[int]] = {}
        self._tokens: list[int] = []

    async def arrive(self, count: int) -> None:
        for number in range(len(self._tokens), len(self._tokens) + count):
            self._tasks[number] = await arrive(self.locks[number].acquire(), self._queue_length)
            self._tokens.append(max(await self._queued_tokens()))

    async def release(self, *numbers: int) -> None:
        for number in numbers:
            del self._tasks[number]
            await self.locks[number].release()

    async def give_up(self, number: int) -> None:
        assert self._tasks.pop(number).cancel()
        while self._tokens[number] in await self._queued_tokens():
            pass

    async def expect(self, *holders: int) -> None:
        """Check that exactly these have acquired the lock, and that the lists agree."""
        await asyncio.gather(*(self._tasks[number] for number in holders))
        waiters = [number for number in self._tasks if number not in holders]
        assert [self._tokens.index(each.token) for each in await self.locks[0].holders()] == [*holders]
        assert [self._tokens.index(each.token) for each in await self.locks[0].waiters()] == waiters
        assert [number for number, task in self._tasks.items() if task.done()] == [*holders]

    async def _queued_tokens(self) -> list[int]:
        holders, waiters = await self.locks[0]._read_contenders()  # The public methods would read two revisions.
        return [each.token for each in holders + waiters]

    async def _queue_length(self) -> int:
        return len(await self._queued_tokens())


@pytest.mark.parametrize("kind", ["lock", "election"])
def test_exclusive_holders_follow_the_order_of_arrival(address: str, kind: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 5) as clients:
            line = Contenders([getattr(client, kind)("arrival", ttl=TTL_S) for client in clients])
            await line.arrive(5)
            created = [entry.revision async for entry in clients[0].scan(f"quorate/{kind}s/arrival/")]
            assert len(created) == 5 and created == sorted(created, reverse=True)
            await line.give_up(2)
            for number in 0, 1, 3, 4:
                await line.expect(number)
                await line.release(number)

    asyncio.run(scenario())


def test_oldest_candidate_is_reported_as_the_leader(address: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 3) as clients:
            candidates = [client.election("reported", value=str(n), ttl=TTL_S) for n, client in enumerate(clients)]
            line = Contenders(candidates)
            await line.arrive(3)
            leaders = candidates[2].observe()
            for number in range(3):
                await line.expect(number)
                expected = quorate.Leader(candidates[number].token, str(number))
                assert await anext(leaders) == await candidates[2].leader() == expected
                await line.release(number)
            await leaders.aclose()

    asyncio.run(scenario())


def test_readers_wait_only_for_earlier_writers(address: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 7) as clients:
            locks = [client.rwlock("arrival", ttl=TTL_S) for client in clients]
            line = Contenders([lock.write() if n in (0, 3, 5) else lock.read() for n, lock in enumerate(locks)])
            await line.arrive(7)
            await line.expect(0)
            await line.release(0)
            await line.expect(1, 2)
            await line.give_up(3)
            await line.expect(1, 2, 4)
            await line.release(4, 2)
            await line.expect(1)
            await line.release(1)
            await line.expect(5)
            await line.release(5)
            await line.expect(6)

    asyncio.run(scenario())


@pytest.mark.parametrize("client_count", [1, 3])
def test_permits_go_to_the_oldest_waiters_whichever_holder_releases(address: str, client_count: int) -> None:
    """The queue is longer than the window that a client watches, and the oldest holder never releases."""

    async def scenario() -> None:
        async with clients_with_descending_keys(address, client_count) as clients:
            semaphores = [client.semaphore(f"arrival-{client_count}", limit=2, ttl=TTL_S) for client in clients]
            line = Contenders([semaphores[number % client_count].permit() for number in range(12)])
            await line.arrive(12)
            await line.give_up(3)
            await line.give_up(8)
            for number in 1, 2, 4, 5, 6, 7, 9, 10, 11:
                await line.expect(0, number)
                await line.release(number)

    asyncio.run(scenario())


def test_older_waiter_gets_the_permit_although_its_response_arrives_last(address: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 2) as (holder, client):
            line = Contenders(
                [each.semaphore("late", limit=1, ttl=TTL_S).permit() for each in (holder, client, client)]
            )
            etcd, has_read_queue = client._context.etcd, asyncio.Event()
            txn, writes = etcd.txn, 0

            async def delay_first_write(request: TxnRequest) -> TxnResponse:
                nonlocal writes
                response = await txn(request)
                if not any(operation.HasField("request_put") for operation in request.success):
                    has_read_queue.set()
                elif (writes := writes + 1) == 1:
                    await has_read_queue.wait()
                return response

            etcd.txn = delay_first_write  # type: ignore[method-assign]
            await line.arrive(3)
            await has_read_queue.wait()
            for number in range(3):
                await line.expect(number)
                await line.release(number)

    asyncio.run(scenario())


def test_rounds_of_a_double_barrier_admit_the_oldest_waiters(address: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 7) as clients:
            line = Contenders([client.double_barrier("arrival", count=2, ttl=TTL_S) for client in clients])
            await line.arrive(2)
            await line.expect(0, 1)
            await line.arrive(5)
            await line.give_up(3)
            running = await clients[0].get("quorate/double-barriers/arrival/round")
            assert running is not None and running.revision == line.locks[0].token, "no other round has started"
            await line.release(1)
            await line.expect(0)
            await line.release(0)
            await line.expect(2, 4)
            await line.release(2, 4)
            await line.expect(5, 6)

    asyncio.run(scenario())


def test_jobs_go_to_the_workers_that_have_waited_longest(address: str) -> None:
    async def scenario() -> None:
        async with clients_with_descending_keys(address, 4) as clients:
            queues = [client.queue("arrival", ttl=TTL_S) for client in clients]

            async def take(queue: quorate.AsyncQueue) -> object:
                async with queue.get() as job:
                    return job.value

            async def queue_length() -> int:
                return len([entry async for entry in clients[0].scan("quorate/queues/arrival/line/")])

            workers = [await arrive(take(queue), queue_length) for queue in queues]
            workers.pop(1).cancel()
            await queues[0].put_many(range(3))
            assert await asyncio.gather(*workers) == [0, 1, 2]

    asyncio.run(scenario())


def test_znode_lock_follows_the_sequence_numbers_and_not_the_names(quorate_server: quorate.Server) -> None:
    async def scenario() -> None:
        address = f"zookeeper://{quorate_server.zookeeper}"
        async with asyncio.timeout(TIMEOUT_S), ZooKeeperKVClient(address, "tester") as client:
            locks = sorted(
                (client.lock("/arrival") for _ in range(4)), key=lambda lock: lock._node_prefix, reverse=True
            )

            async def queue_length() -> int:
                return len([entry async for entry in client.scan("/arrival") if entry.key != "/arrival"])

            tasks = [await arrive(lock.acquire(), queue_length) for lock in locks]
            tasks.pop(1).cancel()
            await locks.pop(1).close()
            for number, lock in enumerate(locks):
                token = await tasks[number]
                waiters = [each.token for each in await lock.waiters()]
                assert [each.token for each in await lock.holders()] == [token]
                assert waiters == sorted(waiters) and len(waiters) == 2 - number
                assert not any(task.done() for task in tasks[number + 1 :])
                await lock.release()

    asyncio.run(scenario())
