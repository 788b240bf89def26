"""Tests for races between blocking calls through a `Portal` and their cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from quorate.client.concurrency.portal import Portal
from quorate.errors import ClientClosed, LockLost
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads


class RacingGuard:
    """A guard that is lost immediately after its thread has checked it."""

    def __init__(self) -> None:
        self.pending_results = [False]
        self.notify_lost: Callable[[], None] = lambda: None

    @property
    def _is_lost(self) -> bool:
        if not self.pending_results:
            return True
        self.notify_lost()
        return self.pending_results.pop()

    def _lost_error(self) -> LockLost:
        return LockLost("lost")


def test_lost_guard_aborts_call_that_has_not_started() -> None:
    portal = Portal()

    def call() -> None:
        guard = RacingGuard()
        guard.notify_lost = portal.add_guard(guard)
        with pytest.raises(LockLost):
            portal.run(asyncio.sleep(10 * TIMEOUT_S))

    with in_threads(call):
        pass
    portal.close(no_cleanup)


async def no_cleanup() -> None:
    return


def test_call_cancelled_as_it_starts_does_not_hang() -> None:
    portal = Portal()
    blocked, resume = threading.Event(), threading.Event()
    threads = []

    async def block() -> None:
        blocked.set()
        resume.wait(TIMEOUT_S)

    def call() -> None:
        assert blocked.wait(TIMEOUT_S)
        threads.append(portal._callers.thread)
        with pytest.raises(ClientClosed):
            portal.run(asyncio.sleep(10 * TIMEOUT_S))

    with in_threads(lambda: portal.run(block()), call):
        while not threads or threads[0].call is None:
            pass
        assert portal._thread is not None
        loop = portal._thread.loop
        # The call starts and is cancelled in the same event loop iteration.
        loop.call_soon_threadsafe(threads[0].call.cancel)
        resume.set()
    portal.close(no_cleanup)


def test_guard_can_be_removed_from_another_thread() -> None:
    portal = Portal()
    guard = RacingGuard()
    portal.add_guard(guard)
    with in_threads(lambda: portal.remove_guard(guard)):
        pass
    guard.pending_results.clear()
    assert portal.run(asyncio.sleep(0, "done")) == "done"
    portal.close(no_cleanup)
