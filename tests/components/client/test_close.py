"""Tests for closing a client that is still in use."""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Awaitable, Callable

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S


def run(server: quorate.Server, scenario: Callable[[quorate.AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(TIMEOUT_S), quorate.AsyncClient(server.address) as client:
            await scenario(client)

    asyncio.run(main())


def test_lock_waiter_fails_on_close_and_does_not_requeue(quorate_server: quorate.Server) -> None:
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


def test_close_ends_session_that_is_still_opening(quorate_server: quorate.Server) -> None:
    async def close_immediately(client: quorate.AsyncClient) -> None:
        closed = quorate.AsyncClient(quorate_server.address)
        await closed.get("a")
        waiter = asyncio.ensure_future(closed.lock("printer").acquire())
        await asyncio.sleep(0)
        await closed.close()
        with pytest.raises(quorate.ClientClosed):
            await waiter
        assert [entry async for entry in client.scan("quorate/")] == []

    run(quorate_server, close_immediately)


def test_write_in_flight_at_close_raises_outcome_unknown(quorate_server: quorate.Server) -> None:
    async def close_immediately(client: quorate.AsyncClient) -> None:
        await client.counter("hits").add()
        add_task = asyncio.ensure_future(client.counter("hits").add())
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(quorate.OutcomeUnknown):
            await add_task

    run(quorate_server, close_immediately)


def test_close_revokes_leases(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        with quorate.Client(quorate_server.address) as closed:
            lease = closed.lease(ttl=60)
            lease.open()
            closed.put("here", 1, lease=lease)
        assert not lease.alive and client.get("here") is None


def test_callback_can_close_client(quorate_server: quorate.Server) -> None:
    client = quorate.Client(quorate_server.address)
    closed, threads = threading.Event(), {*threading.enumerate()}

    def close() -> None:
        client.close()
        closed.set()

    with pytest.raises(quorate.QuorateError), client.lock("printer", ttl=30) as lock:
        (thread,) = {*threading.enumerate()} - threads
        lock.on_lost(close)
        quorate_server.expire_sessions()
        assert closed.wait(TIMEOUT_S)
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
        client.get("a")


def test_close_inside_block_does_not_mask_its_exception(quorate_server: quorate.Server) -> None:
    client = quorate.Client(quorate_server.address)
    client.queue("jobs").put(1)
    with pytest.raises(ZeroDivisionError), client.lock("printer"), client.queue("jobs").get():
        client.close()
        _ = 1 // 0


def test_abandoned_session_open_fails_silently() -> None:
    """Otherwise asyncio would log "Task exception was never retrieved"."""
    reported: list[dict[str, object]] = []

    async def cancel_and_close() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        client = quorate.AsyncClient("127.0.0.1:1")
        waiter = asyncio.ensure_future(client.lock("printer").acquire())
        await asyncio.sleep(0.01)
        waiter.cancel()
        await asyncio.wait([waiter])
        await client.close()
        await asyncio.sleep(0.01)
        del client, waiter
        gc.collect()

    asyncio.run(cancel_and_close())
    assert not reported


def test_client_can_be_closed_inside_lock_block(quorate_server: quorate.Server) -> None:
    async def close_in_the_block(client: quorate.AsyncClient) -> None:
        closed = quorate.AsyncClient(quorate_server.address)
        with pytest.raises(quorate.LockLost):
            async with closed.lock("printer"):
                await closed.close()
        with pytest.raises(quorate.ClientClosed):
            await closed.get("a")
        await client.lock("printer").acquire(timeout=0)

    run(quorate_server, close_in_the_block)
