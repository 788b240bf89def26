"""Request batching: requests that arrive while one batch is in flight are sent together in the next."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, Generic, TypeVar

from quorate.client.concurrency.task_group import BackgroundTasks
from quorate.errors import OutcomeUnknown

Q = TypeVar("Q")
R = TypeVar("R")


class Batcher(Generic[Q, R]):
    """Combines a client's requests that arrive while one batch is in flight, and executes them as the next batch.

    If all pending requests fit into one batch, a caller waits for at most two batches: the one in flight and its own.
    """

    def __init__(
        self,
        tasks: BackgroundTasks,
        execute: Callable[[Sequence[Q]], Coroutine[Any, Any, Sequence[R]]],
        max_weight: int,
        *,
        weight: Callable[[Q], int] = lambda request: 1,
        on_abandoned: Callable[[R], object] = lambda result: None,
    ) -> None:
        """Create a batcher.

        Args:
            tasks: Runs the background task that executes the batches.
            execute: Receives the oldest pending requests and returns one result for each.
            max_weight: The maximum total weight of a batch. A batch always has at least one request.
            weight: Returns the weight of a request.
            on_abandoned: Receives a result whose caller was cancelled after its batch had started.
        """
        self._tasks = tasks
        self._execute = execute
        self._max_weight = max_weight
        self._weight = weight
        self._on_abandoned = on_abandoned
        self._pending: dict[asyncio.Future[R], Q] = {}
        self._is_running = False

    async def submit(self, request: Q) -> R:
        """Queue a request and return its result. An exception from `execute` is raised to all callers of the batch."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._pending[future] = request
        if not self._is_running:
            self._is_running = True
            self._tasks.spawn(self._run())
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            if self._pending.pop(future, None) is None:
                future.add_done_callback(self._abandon)
            raise
        return future.result()

    def _abandon(self, future: asyncio.Future[R]) -> None:
        if not future.cancelled() and future.exception() is None:
            self._on_abandoned(future.result())

    def _next_batch(self) -> list[asyncio.Future[R]]:
        weights = accumulate(map(self._weight, self._pending.values()))
        count = sum(1 for _ in takewhile(lambda weight: weight <= self._max_weight, weights))
        return [*islice(self._pending, count or 1)]

    async def _run(self) -> None:
        try:
            while self._pending:
                futures = self._next_batch()
                requests = [self._pending.pop(future) for future in futures]
                try:
                    results = await self._execute(requests)
                except Exception as error:
                    for future in futures:
                        future.set_exception(error)
                except asyncio.CancelledError:
                    for future in (*futures, *self._pending):
                        future.set_exception(OutcomeUnknown("the client was closed during the request"))
                    self._pending.clear()
                    raise
                else:
                    for future, result in zip(futures, results, strict=True):
                        future.set_result(result)
        finally:
            self._is_running = False
