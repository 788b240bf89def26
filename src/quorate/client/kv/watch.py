"""Blocking and asyncio iterators over the changes of a key or prefix, in revision order and without gaps."""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from contextlib import suppress
from typing import Self

from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.read_ahead import ReadAhead
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.etcd.errors import EtcdClientClosed, EtcdClientError
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import Change, Entry, decode_key, prefix_range_end
from quorate.client.shared.watch_recovery import CheckedWatch, read_with_retries
from quorate.errors import Compacted, Refused, Unavailable
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.etcd_pb2 import Event, RangeRequest, WatchCreateRequest


class AsyncWatch:
    """An asynchronous iterator over the changes of a key or prefix, in revision order and without gaps.

    Create it with `AsyncClient.watch`. The watch starts on first use. Entering it with `async with` waits until the
    server has created it, so every later change is reported. Leaving the block cancels it.

    Example:
        ```python
        async with client.watch("config/", prefix=True) as changes:
            async for change in changes:
                print(change.key, change.entry)
        ```
    """

    def __init__(self, context: ClientContext, key: bytes, prefix: bool, revision: int) -> None:
        self._context = context
        self._request = WatchCreateRequest(
            key=key or b"\0",
            range_end=prefix_range_end(key) if prefix else b"",
            start_revision=revision,
            progress_notify=True,  # keeps the resume revision of an idle watch ahead of compaction
        )
        self._watch: CheckedWatch | None = None
        self._events: deque[Event] = deque()
        self._created = False
        self._is_closed = False
        self._mod_revision = 0
        """The last known change of a single key, or 0. See `_resume_if_unchanged`."""
        self._compaction: Compacted | None = None
        """A compaction that has ended `_watch`. It is kept here so that a cancelled `__anext__` does not lose it."""

    async def open(self) -> None:
        """Wait until the server has created the watch. Every later change is delivered.

        Raises:
            Unavailable: No server created the watch within the client's timeout.
        """
        operation = f"watch {decode_key(self._request.key)!r}"
        try:
            async with asyncio.timeout(self._context.settings.timeout_s):
                while not self._created:
                    await self._receive()
                if not (self._request.range_end or self._request.start_revision or self._mod_revision):
                    await self._read_mod_revision()
        except TimeoutError:
            await self.close()
            self._watch, self._created = None, False  # so that `open` can be retried
            tried = self._context.etcd.failover.describe()
            raise Unavailable(f"cannot {operation}: the cluster is unavailable; {tried}") from None

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel the watch, which ends the iteration. Closing a closed watch does nothing."""
        if self._watch is not None:
            self._is_closed = True
            self._watch.cancel()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        """Wait for the next change and return it.

        Raises:
            Compacted: Changes were missed because of a compaction or a restore from a backup.
            Unavailable: No server created the watch within the client's timeout.
            Refused: The server cancelled the watch, for example because permission was denied.
        """
        if not self._created:
            await self.open()
        while not self._events:
            await self._receive()
        event = self._events.popleft()
        item = event.kv
        self._mod_revision = item.mod_revision
        entry = None if event.type == Event.DELETE else Entry._from_key_value(item)
        return Change(decode_key(item.key) if entry is None else entry.key, entry, self._mod_revision)

    async def _receive(self) -> None:
        if self._watch is None:
            self._watch, self._is_closed = CheckedWatch(self._context.etcd, self._request, polls_progress=True), False
        if self._compaction is not None:
            await self._resume_if_unchanged(self._watch, self._compaction)
        try:
            response = await anext(self._watch)
        except Compacted as error:
            if self._request.range_end or not self._mod_revision or not error.revision:
                raise
            self._compaction = error
            return
        self._created = True
        if response.canceled and response.cancel_reason:
            raise Refused(f"the server ended the watch: {response.cancel_reason}")
        self._events += response.events

    async def _read_mod_revision(self) -> None:
        with suppress(EtcdClientError):
            response = await self._context.etcd.range(
                RangeRequest(key=self._request.key, keys_only=True, serializable=True)
            )
            self._mod_revision = response.kvs[0].mod_revision if response.kvs else 0

    async def _resume_if_unchanged(self, ended: CheckedWatch, compaction: Compacted) -> None:
        """Continue after a compaction if the key still has its last known change, and otherwise raise `compaction`.

        A read cannot prove this for a prefix or a missing key, because a key may have been created and deleted again.
        """
        etcd = self._context.etcd
        try:
            read = await read_with_retries(etcd, RangeRequest(key=self._request.key, keys_only=True))
        except EtcdClientClosed:
            raise StopAsyncIteration from None
        self._compaction = None
        if not (read.kvs and read.kvs[0].mod_revision == self._mod_revision < ended.resume_revision):
            raise compaction
        if not self._is_closed:
            request = copying.replace(self._request, start_revision=read.header.revision + 1)
            self._watch = CheckedWatch(etcd, request, read.header, polls_progress=True)


class Watch(SyncWrapper[AsyncWatch]):
    """A blocking iterator over the changes of a key or prefix, in revision order and without gaps.

    Create it with `Client.watch`. The watch starts on first use. Entering it with `with` waits until the server has
    created it, so every later change is reported. Leaving the block cancels it.

    Example:
        ```python
        with client.watch("config/", prefix=True) as changes:
            for change in changes:
                print(change.key, change.entry)
        ```
    """

    _survives_fork = False

    close = blocking(AsyncWatch.close)
    _open = blocking(AsyncWatch.open)

    def __init__(self, wrapped: AsyncWatch, portal: Portal) -> None:
        super().__init__(wrapped, portal)
        self._changes = ReadAhead(wrapped, portal)
        weakref.finalize(self, portal.call_soon, self._changes.stop_reading).atexit = False

    def __enter__(self) -> Self:
        self._open()
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        """Wait for the next change and return it.

        Raises:
            Compacted: Changes were missed because of a compaction or a restore from a backup.
            Unavailable: No server created the watch within the client's timeout.
            Refused: The server cancelled the watch, for example because permission was denied.
        """
        return next(self._changes)
