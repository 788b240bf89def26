"""Combines the requests that a client starts in one event loop iteration into one HTTP request for each node.

Only first attempts are batched. A retry is an ordinary request with the same id, so batching adds no failure cases.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import msgspec

from quorate.client.objects.node_pool import ObjectsNode
from quorate.net.http1.batch import MAX_BATCH_REQUESTS, BatchedRequest, BatchedResponse
from quorate.net.http1.client import ClientResponse

MAX_BATCHED_BYTES: Final = 1_500
"""Larger requests are sent singly. Even if every byte is escaped, a full batch stays within `MAX_BATCH_BYTES`."""
MAX_BATCHED_PER_NODE: Final = 128
"""Further requests are sent singly, so that a burst waits for connections here instead of overloading the node."""
REFUSAL_PAUSE_S: Final = 10.0
"""How long requests are sent singly after a node or a proxy has refused a batch."""

_decode_responses: Final = msgspec.json.Decoder(list[BatchedResponse]).decode

BatchKey: TypeAlias = tuple[ObjectsNode, bool, bool, tuple[tuple[str, str], ...]]
"""What the requests of a batch share: the node, whether they need a leader, whether they are in doubt, and headers."""


class Batch:
    """The requests of one batch, and the futures of their responses."""

    __slots__ = ("_partial_line", "deadline_s", "futures", "has_cancelled", "key", "requests", "task")
    task: asyncio.Task[None]

    def __init__(self, key: BatchKey, deadline_s: float) -> None:
        self.key = key
        self.deadline_s = deadline_s
        self.requests: list[BatchedRequest] = []
        self.futures: list[asyncio.Future[ClientResponse | None]] = []
        self.has_cancelled = False
        self._partial_line = bytearray()

    @property
    def is_awaited(self) -> bool:
        return not all(future.done() for future in self.futures)

    def drop_cancelled(self) -> None:
        self.requests = [each for each, future in zip(self.requests, self.futures, strict=True) if not future.done()]
        self.futures = [future for future in self.futures if not future.done()]

    def on_data(self, data: bytes) -> None:
        """Resolve the futures whose responses are complete. Raises `ConnectionError` if the data is invalid."""
        self._partial_line += data
        if b"\n" not in data:
            return
        *lines, self._partial_line = self._partial_line.split(b"\n")
        try:
            for line in lines:
                for part in _decode_responses(line):
                    if not (future := self.futures[part.index]).done():
                        future.set_result(ClientResponse(part.status, dict(part.headers), bytes(part.body)))
        except (ValueError, IndexError, RecursionError) as error:
            raise ConnectionError(f"the response to a batch is invalid: {error}") from None

    def finish(self, outcome: ClientResponse | Exception | None) -> None:
        """Give this outcome to each request that has no response yet."""
        for future in self.futures:
            if future.done():
                continue
            if isinstance(outcome, Exception):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)


class Batcher:
    """Collects the concurrent requests of one client into batches. It never waits for more requests to arrive."""

    def __init__(self, send: Callable[[Batch], Awaitable[ClientResponse]]) -> None:
        self._send: Final = send
        self._open: Final[dict[BatchKey, Batch]] = {}
        self._tasks: Final[dict[asyncio.Task[None], Batch]] = {}
        self._counts: Final[Counter[ObjectsNode]] = Counter()
        self._paused_until_s = 0.0
        self.expects_more = False
        """Whether the latest batch had several requests, so that even the first of the next ones should wait."""

    async def add(self, key: BatchKey, request: BatchedRequest, deadline_s: float) -> ClientResponse | None:
        """Return the response, or None if the caller must send the request itself. Raises `OSError`."""
        loop, batch, node = asyncio.get_running_loop(), self._open.get(key), key[0]
        if self._counts[node] >= MAX_BATCHED_PER_NODE:
            return None
        if batch is None or len(batch.requests) == MAX_BATCH_REQUESTS or batch.task.cancelling():
            batch = self._open[key] = Batch(key, deadline_s)
            batch.task = loop.create_task(self._run(batch))
            self._tasks[batch.task] = batch
            batch.task.add_done_callback(self._on_done)
        future: asyncio.Future[ClientResponse | None] = loop.create_future()
        batch.requests.append(request)
        batch.futures.append(future)
        self._counts[node] += 1
        try:
            return await future
        finally:
            self._counts[node] -= 1
            batch.has_cancelled |= future.cancelled()
            if batch.has_cancelled and not batch.is_awaited:
                batch.task.cancel()  # Frees its connection, or keeps it from being sent.

    async def close(self) -> None:
        """Close the connections of the batches for which no caller is waiting."""
        unused = [task for task, batch in self._tasks.items() if not batch.is_awaited]
        for task in unused:
            task.cancel()
        await asyncio.gather(*unused, return_exceptions=True)

    async def _run(self, batch: Batch) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(0)  # With an eager task factory, this task starts before the batch has a request.
        self._seal(batch)
        batch.drop_cancelled()
        self.expects_more = len(batch.requests) > 1 and loop.time() >= self._paused_until_s
        try:
            if not self.expects_more:
                batch.finish(None)
            elif 400 <= (response := await self._send(batch)).status < 500:
                self._paused_until_s = loop.time() + REFUSAL_PAUSE_S
                batch.finish(None)
            elif response.status != 200:
                batch.finish(response)
        except Exception as error:
            batch.finish(error)

    def _seal(self, batch: Batch) -> None:
        if self._open.get(batch.key) is batch:
            del self._open[batch.key]

    def _on_done(self, task: asyncio.Task[None]) -> None:
        """Clean up here, because a task that is cancelled before it starts runs no `finally` block."""
        batch = self._tasks.pop(task)
        self._seal(batch)
        batch.finish(ConnectionError("the response to a batch is incomplete"))
