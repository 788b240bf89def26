"""Calls that go together: those that come while earlier ones are under way are carried out at once, as one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, Generic, TypeVar

from quorate.client.concurrency.task_group import Tasks
from quorate.errors import OutcomeUnknown

Q = TypeVar("Q")
R = TypeVar("R")


class Together(Generic[Q, R]):
    """So 64 callers cost the cluster as much as one, and wait twice as long as one at most."""

    def __init__(
        self,
        tasks: Tasks,
        carry_out: Callable[[Sequence[Q]], Coroutine[Any, Any, Sequence[R]]],
        limit: int,
        *,
        weight: Callable[[Q], int] = lambda request: 1,
        unwanted: Callable[[R], object] = lambda result: None,
    ) -> None:
        """`carry_out` is given the oldest requests, one at least and `limit` in weight, and returns a result for each.

        `unwanted` is called with a result whose caller was cancelled after its request had been begun.
        """
        self._tasks = tasks
        self._carry_out = carry_out
        self._limit = limit
        self._weight = weight
        self._unwanted = unwanted
        self._waiting: dict[asyncio.Future[R], Q] = {}
        self._is_running = False

    async def call(self, request: Q) -> R:
        """Raises what `carry_out` raises, as all that went together do."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._waiting[future] = request
        if not self._is_running:
            self._is_running = True
            self._tasks.run(self._run())
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            if self._waiting.pop(future, None) is None:
                future.add_done_callback(self._drop)
            raise
        return future.result()

    def _drop(self, future: asyncio.Future[R]) -> None:
        if not future.cancelled() and future.exception() is None:
            self._unwanted(future.result())

    def _next(self) -> list[asyncio.Future[R]]:
        weights = accumulate(map(self._weight, self._waiting.values()))
        fitting = sum(1 for _ in takewhile(lambda weight: weight <= self._limit, weights))
        return [*islice(self._waiting, fitting or 1)]

    async def _run(self) -> None:
        try:
            while self._waiting:
                futures = self._next()
                requests = [self._waiting.pop(future) for future in futures]
                try:
                    results = await self._carry_out(requests)
                except Exception as error:
                    for future in futures:
                        future.set_exception(error)
                except asyncio.CancelledError:
                    for future in (*futures, *self._waiting):
                        future.set_exception(OutcomeUnknown("the client was closed meanwhile"))
                    self._waiting.clear()
                    raise
                else:
                    for future, result in zip(futures, results, strict=True):
                        future.set_result(result)
        finally:
            self._is_running = False
