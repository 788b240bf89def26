"""Tests the delay with which the requests of many separate callers start together."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from quorate.services.objects.http.gathering import GROUP_COUNT, MAX_DELAY_S, MIN_CALLERS, WINDOW_S, RequestGatherer


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """A loop whose clock and timers the test controls."""
    real = asyncio.new_event_loop()
    loop = Mock(create_future=real.create_future, **{"time.return_value": 100.0})
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    yield loop
    real.close()


def after_window(loop: Mock, callers: int) -> RequestGatherer:
    gatherer = RequestGatherer()
    assert not any(gatherer.add(number % callers) for number in range(1000))
    loop.time.return_value += 1.1 * WINDOW_S
    return gatherer


def test_few_callers_never_wait(loop: Mock) -> None:
    assert after_window(loop, MIN_CALLERS - 1).add(0) is None


def test_nothing_waits_after_a_pause(loop: Mock) -> None:
    gatherer = after_window(loop, MIN_CALLERS)
    loop.time.return_value += WINDOW_S
    assert gatherer.add(0) is None


def test_group_starts_when_it_is_complete(loop: Mock) -> None:
    gatherer = after_window(loop, 20 * GROUP_COUNT)
    turns = [turn for number in range(19) if (turn := gatherer.add(number))]
    assert [turn.done() for turn in turns] == [False] * 19
    turns[0].cancel()  # Its client has disconnected.
    assert (last := gatherer.add(19)) is not None
    assert all(turn.done() for turn in [*turns, last])
    loop.call_later.return_value.cancel.assert_called_once()


@pytest.mark.parametrize("count", [1, 2])
def test_incomplete_group_starts_after_the_delay(loop: Mock, count: int) -> None:
    gatherer = after_window(loop, MIN_CALLERS)
    turns = [gatherer.add(number) for number in range(count)]
    delay_s, on_timer = loop.call_later.call_args.args
    assert delay_s == MAX_DELAY_S
    on_timer()
    assert all(turn is not None and turn.done() for turn in turns)
    assert (gatherer.add(0) is None) == (count == 1), "a request that has waited alone ends the delays"


def test_request_does_not_overtake_those_that_wait(loop: Mock) -> None:
    gatherer = after_window(loop, MIN_CALLERS)
    first = gatherer.add(0)
    loop.time.return_value += 1.1 * WINDOW_S
    assert gatherer.add(1) is not None
    assert first is not None and first.done()


def test_nothing_starts_after_the_stop(loop: Mock) -> None:
    gatherer = after_window(loop, MIN_CALLERS)
    turn = gatherer.add(0)
    gatherer.stop()
    assert turn is not None and not turn.done()
    loop.call_later.return_value.cancel.assert_called_once()
