"""Tests that blocking callers get the data that is already in memory without a thread switch, and with every check."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorate
from quorate.client.concurrency import read_ahead
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.read_ahead import ReadAhead
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking_iterator
from quorate.errors import ClientClosed, LockLost
from tests.support.client.recipe_helpers import TIMEOUT_S

Step = int | str


class Script(AsyncIterator[int]):
    """Returns each number, and pauses, fails or ends at the other steps. Like a watch, it continues after an error."""

    def __init__(self, steps: list[Step]) -> None:
        self._steps = iter(steps)

    async def __anext__(self) -> int:
        while (step := next(self._steps, "end")) == "pause":  # noqa: ASYNC110
            await asyncio.sleep(0)
        if isinstance(step, int):
            return step
        raise StopAsyncIteration if step == "end" else LookupError


def open_portal(stack: ExitStack) -> Portal:
    portal = Portal()
    stack.callback(portal.close, lambda: asyncio.sleep(0))
    return portal


@pytest.fixture
def portal(monkeypatch: pytest.MonkeyPatch) -> Iterator[Portal]:
    monkeypatch.setattr(read_ahead, "READ_AHEAD_S", TIMEOUT_S)
    with ExitStack() as stack:
        yield open_portal(stack)


@given(st.lists(st.integers() | st.sampled_from(["pause", "fail", "end"])))
def test_outcomes_equal_those_of_one_call_for_each_item(steps: list[Step]) -> None:
    def outcome(take: Any) -> object:
        try:
            return take()
        except LookupError:
            return "fail"

    async def take_one() -> int | None:
        return await anext(reference, None)

    with ExitStack() as stack:
        portal, reference = open_portal(stack), Script(steps)
        items = ReadAhead(Script(steps), portal)
        for _ in range(len(steps) + 1):
            assert outcome(lambda: next(items, None)) == outcome(lambda: portal.run(take_one()))


def test_ready_items_need_one_thread_switch(portal: Portal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(portal, "run", run := Mock(wraps=portal.run))
    assert list(ReadAhead(Script([*range(1000)]), portal)) == [*range(1000)]
    assert run.call_count == 1


def test_batch_is_bounded(portal: Portal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_ahead, "READ_AHEAD_S", 0)
    source = Script([1, 2])
    assert next(ReadAhead(source, portal)) == 1
    assert list(ReadAhead(source, portal)) == [2]


def test_threads_share_the_items(portal: Portal) -> None:
    items = ReadAhead(Script([step for number in range(2000) for step in (number, "pause")]), portal)
    with ThreadPoolExecutor(4) as pool:
        shares = list(pool.map(lambda _: [*items], range(4)))
    assert all(share == sorted(share) for share in shares)
    assert sorted(itertools.chain(*shares)) == [*range(2000)]


def test_ready_items_do_not_skip_the_checks(portal: Portal) -> None:
    items = ReadAhead(Script([1, 2, 3]), portal)
    assert next(items) == 1

    guard = Mock(_is_lost=True, _lost_error=lambda: LockLost("lost"))
    portal.add_guard(guard)
    with pytest.raises(LockLost):
        next(items)
    portal.remove_guard(guard)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match="before a fork"):
        patch.setattr(portal, "pid", 0)
        next(items)

    async def callback() -> int:
        return next(items)

    with pytest.raises(RuntimeError, match="the client's own thread"):
        portal.run(callback())

    assert next(items) == 2
    portal.close(lambda: asyncio.sleep(0))
    with pytest.raises(ClientClosed):
        next(items)


def test_leaving_a_loop_ends_the_generator(portal: Portal) -> None:
    has_ended = threading.Event()

    async def numbers(never: asyncio.Event) -> AsyncIterator[int]:
        try:
            yield 1
            await never.wait()
        finally:
            has_ended.set()

    wrapper = SyncWrapper(asyncio.Event(), portal)
    for _ in blocking_iterator(numbers)(wrapper):
        break
    assert has_ended.wait(TIMEOUT_S)


@pytest.mark.processes
def test_cached_results_need_no_thread_switch(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Client(address) as client, client.register("api", address="a:1"), client.service("api") as service:
        transaction = client.transaction()
        assert transaction.get("cached/missing") is None
        transaction.put("cached/written", "value")
        with monkeypatch.context() as patch:
            patch.setattr(client._portal, "run", None)
            assert service.pick().address == "a:1"
            assert transaction.get("cached/missing") is None
            assert (entry := transaction.get("cached/written")) is not None and entry.text == "value"


def test_abandoned_watch_stops_reading() -> None:
    async def count_readers() -> int:
        return sum("_read_batch" in repr(task.get_coro()) for task in asyncio.all_tasks())

    with quorate.Server() as server, quorate.Client(server.address) as client:
        revision = client.put("key", "value")
        watch = client.watch("key", revision=revision)
        assert next(watch).revision == revision
        del watch
        gc.collect()
        client.get("key")  # The loop has then run the cancellation.
        assert client._portal.run(count_readers()) == 0
