"""Request batching: requests that arrive while one batch is in flight are sent together in the next."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any, Generic, TypeVar

from quorate.client.etcd.errors import Unavailable
from quorate.client.shared.context import ClientContext
from quorate.errors import OutcomeUnknown

Q = TypeVar("Q")
R = TypeVar("R")


class Batcher(Generic[Q, R]):
    """Combines a client's requests that arrive while one batch is in flight, and executes them as the next batch.

    If all pending requests fit into one batch, a caller waits for at most two batches: the one in flight and its own.
    """

    def __init__(
        self,
        context: ClientContext,
        execute: Callable[[Sequence[Q]], Coroutine[Any, Any, Sequence[R]]],
        max_weight: int,
        *,
        weight: Callable[[Q], int] = lambda request: 1,
        on_abandoned: Callable[[R], object] = lambda result: None,
    ) -> None:
        """Create a batcher.

        Args:
            context: The client, which runs the background task that executes the batches.
            execute: Receives the oldest pending requests and returns one result for each.
            max_weight: The maximum total weight of a batch. A batch always has at least one request.
            weight: Returns the weight of a request.
            on_abandoned: Receives a result whose caller was cancelled after its batch had started.
        """
        self._context = context
        self._execute = execute
        self._max_weight = max_weight
        self._weight = weight
        self._on_abandoned = on_abandoned
        self._pending: dict[asyncio.Future[R], tuple[Q, float]] = {}
        """The requests that are in no batch yet, with their deadlines."""
        self._is_running = False

    async def submit(self, request: Q) -> R:
        """Queue a request and return its result. An exception from `execute` is raised to all callers of the batch."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._pending[future] = request, future.get_loop().time() + self._context.settings.timeout_s
        if not self._is_running:
            self._is_running = True
            self._context.tasks.spawn(self._run())
        try:
            return await future
        except asyncio.CancelledError:
            self._pending.pop(future, None)
            if not future.cancelled() and future.exception() is None:  # The result came before the cancellation.
                self._on_abandoned(future.result())
            raise

    def _next_batch(self) -> list[asyncio.Future[R]]:
        weights = accumulate(self._weight(request) for request, _ in self._pending.values())
        count = sum(1 for _ in takewhile(lambda weight: weight <= self._max_weight, weights))
        return [*islice(self._pending, count or 1)]

    async def _run(self) -> None:
        try:
            while self._pending:
                futures = self._next_batch()
                requests = [self._pending.pop(future)[0] for future in futures]
                try:
                    results = await self._execute(requests)
                except Exception as error:
                    _fail(futures, error)
                    futures = []
                    await self._wait_out_outage()
                else:
                    for future, result in zip(futures, results, strict=True):
                        (self._on_abandoned if future.cancelled() else future.set_result)(result)
        except asyncio.CancelledError:
            _fail([*futures, *self._pending], OutcomeUnknown("the client was closed during the request"))
            self._pending.clear()
            raise
        finally:
            self._is_running = False

    async def _wait_out_outage(self) -> None:
        """Hold the pending requests while no member can serve, because their batch would start a new timeout."""
        failover = self._context.etcd.failover
        while self._pending and failover.current and failover.current.problem and not failover.is_closed:
            future, (_, deadline_s) = next(iter(self._pending.items()))
            failover.start_search()
            if not await failover.wait_for_change(deadline_s) and future in self._pending:
                del self._pending[future]
                timeout_s = self._context.settings.timeout_s
                _fail([future], Unavailable(f"not served within {timeout_s:g} s; {failover.describe()}"))


def _fail(futures: Sequence[asyncio.Future[R]], error: Exception) -> None:
    for future in futures:
        if not future.cancelled():
            future.set_exception(error)
