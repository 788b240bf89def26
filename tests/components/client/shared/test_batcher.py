"""Tests what a `Batcher` does with the request of a cancelled caller."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import pytest

import quorate
from quorate.client.shared.batcher import Batcher

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("moment", ["pending", "in flight", "after the result", "before an error"])
def test_cancelled_caller_abandons_its_result_and_disturbs_no_other(start: Callable[[str], str], moment: str) -> None:
    async def scenario() -> None:
        batches: list[Sequence[int]] = []
        abandoned: list[int] = []

        async def execute(requests: Sequence[int]) -> Sequence[int]:
            batches.append(requests)
            if moment == "pending":
                callers[2].cancel()
                await asyncio.sleep(0)
            elif moment == "after the result":
                asyncio.get_running_loop().call_soon(callers[0].cancel)
            else:
                callers[0].cancel()
            if moment == "before an error" and len(batches) == 1:
                raise KeyError
            return requests

        async with quorate.AsyncClient(start("quorate")) as client:
            batcher = Batcher(client._context, execute, 2, on_abandoned=abandoned.append)
            callers = [asyncio.create_task(batcher.submit(number)) for number in range(3)]
            results = await asyncio.gather(*callers, return_exceptions=True)
        outcomes = [result if isinstance(result, int) else type(result) for result in results]
        if moment == "pending":
            assert (outcomes, abandoned, batches) == ([0, 1, asyncio.CancelledError], [], [[0, 1]])
        elif moment == "before an error":
            assert (outcomes, abandoned) == ([asyncio.CancelledError, KeyError, 2], [])
        else:
            assert (outcomes, abandoned) == ([asyncio.CancelledError, 1, 2], [0])

    asyncio.run(scenario())
