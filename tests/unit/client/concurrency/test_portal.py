"""Calls of threads, ended at awkward moments."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

import pytest

from quorate.client.concurrency.portal import Portal
from quorate.errors import ClientClosed, LockLost
from tests.support.client.recipe_helpers import LIMIT_S, in_threads


class Loss:
    """A guard that is lost right after its thread has asked for it."""

    def __init__(self) -> None:
        self.answers = [False]
        self.lost: Callable[[], None] = lambda: None

    @property
    def is_lost(self) -> bool:
        if not self.answers:
            return True
        self.lost()
        return self.answers.pop()

    def lost_error(self) -> LockLost:
        return LockLost("lost")


def test_a_loss_ends_a_call_that_has_not_begun() -> None:
    portal = Portal()

    def call() -> None:
        guard = Loss()
        guard.lost = portal.guard(guard)
        with pytest.raises(LockLost):
            portal.run(asyncio.sleep(10 * LIMIT_S))

    with in_threads(call):
        pass
    portal.close(no_last)


async def no_last() -> None:
    return


def test_a_call_that_is_cancelled_as_it_begins_ends() -> None:
    portal = Portal()
    blocked, go_on = threading.Event(), threading.Event()
    threads = []

    async def block() -> None:
        blocked.set()
        go_on.wait(LIMIT_S)

    def call() -> None:
        assert blocked.wait(LIMIT_S)
        threads.append(portal._own.thread)
        with pytest.raises(ClientClosed):
            portal.run(asyncio.sleep(10 * LIMIT_S))

    with in_threads(lambda: portal.run(block()), call):
        while not threads or threads[0].call is None:
            pass
        loop = portal._loop
        assert loop is not None
        # It begins and is cancelled in one turn of the loop.
        loop.call_soon_threadsafe(threads[0].call.cancel)
        go_on.set()
    portal.close(no_last)


def test_a_generator_may_end_its_block_in_another_thread() -> None:
    portal = Portal()
    guard = Loss()
    portal.guard(guard)
    with in_threads(lambda: portal.release(guard)):
        pass
    guard.answers.clear()
    assert portal.run(asyncio.sleep(0, "done")) == "done"
    portal.close(no_last)
