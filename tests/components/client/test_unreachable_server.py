"""Tests for the errors that a client raises when no server responds."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S


@pytest.fixture
def address() -> str:
    """Return the address of a privileged local port on which nothing listens."""
    return "127.0.0.1:1"


WAITS: dict[str, Callable[[quorate.AsyncClient, float], Awaitable[object]]] = {
    "lock": lambda client, timeout: client.lock("a").acquire(timeout),
    "rwlock": lambda client, timeout: client.rwlock("a").write().acquire(timeout),
    "semaphore": lambda client, timeout: client.semaphore("a", limit=1).permit().acquire(timeout),
    "election": lambda client, timeout: client.election("a").acquire(timeout),
    "double barrier": lambda client, timeout: client.double_barrier("a", count=9).enter(timeout),
    "barrier": lambda client, timeout: client.barrier("a").wait(timeout),
    "service": lambda client, timeout: client.service("a").pick(timeout),
    "queue": lambda client, timeout: client.queue("a").get(timeout),
}


async def assert_unavailable(*calls: Awaitable[object]) -> None:
    for error in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(error, quorate.Unavailable) and not isinstance(error, TimeoutError), repr(error)


@pytest.fixture
def short_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.client.shared.wait_timeout.CONFIRM_TIMEOUT_S", 0.05)


@pytest.mark.usefixtures("short_confirmation")
def test_every_call_raises_unavailable_without_a_server(address: str) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(address, timeout=0.1) as client:
            await assert_unavailable(
                *(wait(client, timeout) for wait in WAITS.values() for timeout in (0, 0.05)),
                client.get("a"),
                client.put("a", 1),
                client.watch("a").open(),
                client.lease(5).open(),
                client.config("a", default={"debug": False}).open(),
                client.config("a", validate=lambda settings: None).update(debug=True),
                client.counter("a").add(),
                client.queue("a").put(1),
                client.limiter("a", limit=1, per=1).hit(),
                anext(client.watch("a")),
            )
            config = await client.config("a", default={"debug": False}, tolerate_outage=True)
            assert config == {"debug": False} and not config.is_loaded

    asyncio.run(main())


@pytest.mark.usefixtures("short_confirmation")
def test_server_hang_during_wait_raises_unavailable(quorate_server: quorate.Server) -> None:
    async def main() -> None:
        async with quorate.AsyncClient(quorate_server.address) as client:
            await client.barrier("a").close()
            for name in ("lock", "rwlock", "semaphore", "election"):
                await WAITS[name](client, TIMEOUT_S)
            waits = [asyncio.ensure_future(wait(client, 0.3)) for wait in WAITS.values()]
            await asyncio.sleep(0.1)
            # The connection stays open, so only an unanswered request reveals the outage.
            assert quorate_server._thread is not None
            resume = threading.Event()
            quorate_server._thread.loop.call_soon_threadsafe(resume.wait)
            try:
                await assert_unavailable(*waits)
            finally:
                resume.set()

    asyncio.run(main())


def test_short_timeout_still_gets_ready_job_and_free_lock(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        client.queue("a").put("job")
        assert client.queue("a").get(timeout=1e-6).value == "job"
        assert client.lock("a").acquire(timeout=1e-6)


@pytest.mark.integration
def test_client_can_be_closed_after_server_stops(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        client.lock("a").acquire()
        quorate_server.stop()


@pytest.mark.integration
def test_unavailable_error_suggests_quorate_up(address: str) -> None:
    with (
        quorate.Client(address) as client,
        pytest.raises(quorate.Unavailable, match=r"no server .*`quorate up`"),
    ):
        client.get("a")
