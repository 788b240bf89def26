"""Passes the items of an asynchronous iterator to blocking callers in batches, instead of one thread switch each."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from typing import Final

from quorate.client.concurrency.portal import ABSENT, Absent, Portal

READ_AHEAD_S: Final = 0.001
"""How long a batch grows after its first item. This bounds the batch's memory, and the pause of the event loop."""


class ReadAhead[T](Iterator[T]):
    """A blocking, thread-safe iterator over an asynchronous one. Errors arrive in order, after the earlier items."""

    def __init__(self, source: AsyncIterator[T], portal: Portal) -> None:
        self._source: Final = source
        self._portal: Final = portal
        self._outcomes: Final[deque[T | Exception]] = deque()
        self._has_news: Final = asyncio.Event()
        self._reader: asyncio.Task[None] | None = None

    def __next__(self) -> T:
        outcome = self._portal.run_if_absent(self._take, self._wait)
        if isinstance(outcome, Exception):
            raise StopIteration if isinstance(outcome, StopAsyncIteration) else outcome
        return outcome

    def stop_reading(self) -> None:
        """Cancel the wait for the next item. Call this in the loop's thread."""
        if self._reader is not None:
            self._reader.cancel()

    def _take(self) -> T | Exception | Absent:
        try:
            return self._outcomes.popleft()
        except IndexError:
            return ABSENT

    async def _wait(self) -> T | Exception:
        while (outcome := self._take()) is ABSENT:
            if self._reader is None or self._reader.done():
                self._reader = asyncio.create_task(self._read_batch())
                self._reader.add_done_callback(lambda _: self._has_news.set())
            self._has_news.clear()
            try:
                await self._has_news.wait()
            except asyncio.CancelledError:
                self.stop_reading()
                raise
        return outcome

    async def _read_batch(self) -> None:
        deadline_s = 0.0
        try:
            while not deadline_s or time.monotonic() < deadline_s:
                self._outcomes.append(await anext(self._source))
                self._has_news.set()
                deadline_s = deadline_s or time.monotonic() + READ_AHEAD_S
        except Exception as error:
            self._outcomes.append(error)
