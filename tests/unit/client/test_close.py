"""A client is closed while others still use it."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Awaitable, Callable

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S


def run(server: quorate.Server, scenario: Callable[[quorate.AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(LIMIT_S), quorate.AsyncClient(server.address) as client:
            await scenario(client)

    asyncio.run(main())


def test_who_waits_for_a_lock_does_not_stand_in_line_again(quorate_server: quorate.Server) -> None:
    async def close_with_a_waiter(client: quorate.AsyncClient) -> None:
        async with client.lock("printer") as lock:
            closed = quorate.AsyncClient(quorate_server.address)
            waiter = asyncio.ensure_future(closed.lock("printer").acquire())
            while not await lock.waiters():
                pass
            await closed.close()
            with pytest.raises(quorate.ClientClosed):
                await waiter
            assert not await lock.waiters()

    run(quorate_server, close_with_a_waiter)


def test_a_session_that_is_being_opened_ends_too(quorate_server: quorate.Server) -> None:
    async def close_at_once(client: quorate.AsyncClient) -> None:
        closed = quorate.AsyncClient(quorate_server.address)
        await closed.get("a")
        waiter = asyncio.ensure_future(closed.lock("printer").acquire())
        await asyncio.sleep(0)
        await closed.close()
        with pytest.raises(quorate.ClientClosed):
            await waiter
        assert [entry async for entry in client.scan("quorate/")] == []

    run(quorate_server, close_at_once)


def test_a_change_that_has_just_begun_is_answered(quorate_server: quorate.Server) -> None:
    async def close_at_once(client: quorate.AsyncClient) -> None:
        await client.counter("hits").add()
        adding = asyncio.ensure_future(client.counter("hits").add())
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(quorate.OutcomeUnknown):
            await adding

    run(quorate_server, close_at_once)


def test_leases_end_with_their_client(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        with quorate.Client(quorate_server.address) as closed:
            lease = closed.lease(ttl=60)
            lease.open()
            closed.put("here", 1, lease=lease)
        assert not lease.alive and client.get("here") is None


def test_a_callback_may_close_the_client(quorate_server: quorate.Server) -> None:
    client = quorate.Client(quorate_server.address)
    closed, threads = threading.Event(), {*threading.enumerate()}

    def close() -> None:
        client.close()
        closed.set()

    with pytest.raises(quorate.QuorateError), client.lock("printer", ttl=30) as lock:
        (thread,) = {*threading.enumerate()} - threads
        lock.on_lost(close)
        quorate_server.expire_sessions()
        assert closed.wait(LIMIT_S)
        thread.join(LIMIT_S)
        assert not thread.is_alive()
        client.get("a")


def test_an_error_of_a_block_is_not_hidden_by_the_end_of_its_client(quorate_server: quorate.Server) -> None:
    client = quorate.Client(quorate_server.address)
    client.queue("jobs").put(1)
    with pytest.raises(ZeroDivisionError), client.lock("printer"), client.queue("jobs").get():
        client.close()
        _ = 1 // 0


def test_a_session_that_nobody_waits_for_any_more_fails_in_silence() -> None:
    """A program would else find "Task exception was never retrieved" on its screen."""
    told: list[dict[str, object]] = []

    async def give_up_and_close() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
        client = quorate.AsyncClient("127.0.0.1:1")
        waiter = asyncio.ensure_future(client.lock("printer").acquire())
        await asyncio.sleep(0.01)
        waiter.cancel()
        await asyncio.wait([waiter])
        await client.close()
        await asyncio.sleep(0.01)
        del client, waiter
        gc.collect()

    asyncio.run(give_up_and_close())
    assert not told


def test_the_block_of_a_lock_may_close_the_client(quorate_server: quorate.Server) -> None:
    async def close_in_the_block(client: quorate.AsyncClient) -> None:
        closed = quorate.AsyncClient(quorate_server.address)
        with pytest.raises(quorate.LockLost):
            async with closed.lock("printer"):
                await closed.close()
        with pytest.raises(quorate.ClientClosed):
            await closed.get("a")
        await client.lock("printer").acquire(timeout=0)

    run(quorate_server, close_in_the_block)
