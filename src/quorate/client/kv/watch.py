"""Changes of keys, as an iterator."""

from __future__ import annotations

from collections import deque
from typing import Self

from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.shared.context import Core
from quorate.client.shared.values import Change, Entry, end_of_prefix, key_text
from quorate.client.shared.wait_timeout import wait_limit
from quorate.client.shared.watch_recovery import CheckedWatch
from quorate.errors import Refused, Unavailable
from quorate.wire.etcd.messages import Event, WatchCreateRequest


class AsyncWatch:
    """Begins with its first use.  `async with` waits until the server watches, and ends it behind the block."""

    def __init__(self, core: Core, key: bytes, prefix: bool, revision: int) -> None:
        self._core = core
        self._request = WatchCreateRequest(
            key=key or b"\0",
            range_end=end_of_prefix(key) if prefix else b"",
            start_revision=revision,
            progress_notify=True,  # so that a watch of quiet keys never falls behind what is compacted
        )
        self._watch: CheckedWatch | None = None
        self._events: deque[Event] = deque()
        self._created = False

    async def open(self) -> None:
        """Wait until the server has created the watch.  Every later change is delivered.

        Raises:
            Unavailable: No server created the watch within the client's timeout.
        """
        operation = f"watch {key_text(self._request.key)!r}"
        try:
            async with wait_limit(self._core.settings.timeout_s, operation, self._core.etcd.connection_error):
                while not self._created:
                    await self._receive()
        except Unavailable:
            await self.close()
            self._watch = None  # so that `open` can be retried
            raise

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """No effect the second time."""
        if self._watch is not None:
            self._watch.cancel()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        """Raises Compacted; Unavailable if the watch cannot be created; StopAsyncIteration once it is closed."""
        if not self._created:
            await self.open()
        while not self._events:
            await self._receive()
        event = self._events.popleft()
        entry = None if event.type == Event.DELETE else Entry.from_key_value(event.kv)
        return Change(key_text(event.kv.key), entry, event.kv.mod_revision)

    async def _receive(self) -> None:
        if self._watch is None:
            self._watch = CheckedWatch(self._core.etcd, self._request)
        response = await anext(self._watch)
        self._created = True
        if response.canceled and response.cancel_reason:
            raise Refused(f"the server ended the watch: {response.cancel_reason}")
        self._events += response.events

    async def next_or_none(self) -> Change | None:
        """The next change, or None once it is closed."""
        return await anext(self, None)


class Watch(Face[AsyncWatch]):
    """`AsyncWatch` for blocking callers: `for change in client.watch(key)`."""

    survives_fork = False

    close = waits(AsyncWatch.close)
    _open = waits(AsyncWatch.open)
    _next = waits(AsyncWatch.next_or_none)

    def __enter__(self) -> Self:
        self._open()
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        """Raises Compacted; StopIteration once it is closed."""
        change = self._next()
        if change is None:
            raise StopIteration
        return change
