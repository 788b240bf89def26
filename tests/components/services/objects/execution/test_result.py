"""Tests waiting for the results of calls that report to callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from quorate.services.objects.execution.result import await_result, await_results


def report_after(iterations: int, value: int, on_result: Callable[[int], None]) -> None:
    if iterations:
        asyncio.get_running_loop().call_soon(report_after, iterations - 1, value, on_result)
    else:
        on_result(value)


@given(st.lists(st.integers(0, 3), max_size=5))
def test_results_are_in_the_order_of_the_calls(delays: list[int]) -> None:
    starts = [partial(report_after, delay, value) for value, delay in enumerate(delays)]

    async def compare() -> None:
        assert await await_results(starts) == [await await_result(start) for start in starts]

    asyncio.run(compare())
