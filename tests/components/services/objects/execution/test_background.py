"""Tests the timeouts that share one timer."""

from __future__ import annotations

import asyncio

import pytest

from quorate.services.objects.execution.background import Timeouts


def test_outer_timeout_is_not_swallowed_by_an_inner_one() -> None:
    async def run() -> None:
        timeouts = Timeouts()
        with timeouts.after(0):
            pass
        await asyncio.sleep(0.02)
        with pytest.raises(TimeoutError), timeouts.after(-1):
            try:
                with timeouts.after(-1):
                    await asyncio.Event().wait()
            except TimeoutError:
                pytest.fail("the outer timeout has expired too")

    asyncio.run(run())
