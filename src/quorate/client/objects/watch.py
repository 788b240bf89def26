"""The iterators that `AsyncObjects.watch` and `Objects.watch` return.

A background task reads the server-sent events and keeps only the latest one. A slow loop therefore continues with the
current state instead of a backlog, and a failed node is replaced even while the loop's body runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import weakref
from collections.abc import Callable
from typing import Final, Generic, Self, TypeVar

import h11
import msgspec

from quorate.client.concurrency.sync_wrapper import SyncWrapper
from quorate.client.objects.errors import ProblemBody, error_from_problem, parse_problem
from quorate.client.objects.node_pool import PROBE_INTERVAL_S, NodePool
from quorate.client.objects.sender import INITIAL_BACKOFF_S, MAX_BACKOFF_S, REQUIRE_LEADER
from quorate.errors import ClientClosed, Unavailable
from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.watch_events import (
    EVENT_STREAM,
    HEARTBEAT_INTERVAL_S,
    MISSING,
    PROBLEM,
    EventParser,
    WatchEvent,
)

T = TypeVar("T")

MAX_SILENCE_S: Final = 2 * HEARTBEAT_INTERVAL_S
"""A node that sends nothing for this long is frozen or unreachable."""


class EventReceiver:
    """Receives one object's events from any node that can serve them, and holds the latest one."""

    def __init__(self, nodes: NodePool, path: str, timeout_s: float) -> None:
        self._nodes = nodes
        self._path = path
        self._timeout_s = timeout_s
        self._pid = os.getpid()
        self._task: asyncio.Task[None] | None = None
        self._unread: WatchEvent | None = None
        self._has_news = asyncio.Event()
        self._error: Exception | None = None
        self._is_closed = False
        self._failed_attempts = 0
        """The number of connections that have failed since a node last sent a state."""

    async def next(self) -> WatchEvent | None:
        """Return the latest unread event, or None after `close`. Raise the error that has ended the watch."""
        while not self._is_closed:
            if self._nodes.is_closed:
                raise ClientClosed("the client is closed")
            if self._unread is not None:
                event, self._unread = self._unread, None
                return event
            if self._error is not None:
                raise self._error
            if self._task is None:
                self._task = self._nodes.spawn(self._run())
                self._task.add_done_callback(lambda _: self._has_news.set())
            elif self._task.done():
                raise ClientClosed("the watch was cancelled, because its event loop has stopped")
            self._has_news.clear()
            await self._has_news.wait()
        return None

    def close(self) -> None:
        """End the watch. Any thread may call this, including the garbage collector's."""
        self._is_closed = True
        if self._task is not None and self._pid == os.getpid():
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    async def _run(self) -> None:
        try:
            await self._receive_from_any_node()
        except Exception as error:
            self._error = error

    async def _receive_from_any_node(self) -> None:
        loop, node = asyncio.get_running_loop(), self._nodes.choose(None, None)
        deadline_s, backoff_s = 0.0, INITIAL_BACKOFF_S
        while not self._is_closed:
            try:
                problem = await self._receive(node)
            except (OSError, h11.RemoteProtocolError) as error:  # includes TimeoutError
                self._nodes.avoid(node)
                problem = ProblemBody("unavailable", str(error) or "no response")
            if problem.code not in ("unavailable", "unknown"):
                raise error_from_problem(problem)
            if not self._failed_attempts:
                deadline_s, backoff_s = loop.time() + self._timeout_s, INITIAL_BACKOFF_S
            self._failed_attempts += 1
            if self._failed_attempts > len(self._nodes) and loop.time() >= deadline_s:
                raise Unavailable(
                    f"no node could serve the watch of {self._path} for {self._timeout_s:g} s "
                    f"(last attempt: {node.host}: {problem.detail})"
                )
            await asyncio.sleep(backoff_s)
            node, backoff_s = self._nodes.node_after(node), min(2 * backoff_s, MAX_BACKOFF_S)

    async def _receive(self, node: HttpClient) -> ProblemBody:
        """Receive one stream, and return the reason for its end."""
        loop, parser = asyncio.get_running_loop(), EventParser()
        problem = ProblemBody("unavailable", "the stream has ended")

        def on_data(chunk: bytes) -> None:
            nonlocal problem
            silence.reschedule(loop.time() + MAX_SILENCE_S)
            self._nodes.discover_if_due(node, loop.time())
            for event in parser.feed(chunk):
                if event.kind == PROBLEM:
                    problem = msgspec.json.decode(event.data, type=ProblemBody)
                else:
                    self._unread, self._failed_attempts = event, 0
                    self._has_news.set()

        headers = {"host": node.host, "accept": EVENT_STREAM, **REQUIRE_LEADER, **self._nodes.auth_headers}
        # Each pass over the nodes waits longer for the first event, because they may all be slow.
        passes = math.ceil((self._failed_attempts + 1) / len(self._nodes))
        connection = await node.acquire()
        try:
            self._nodes.discover_if_due(node, loop.time())
            async with asyncio.timeout(min(2 * PROBE_INTERVAL_S * passes, MAX_SILENCE_S)) as silence:
                response = await connection.exchange("GET", self._path, headers, b"", on_data)
        finally:
            connection.writer.transport.abort()
        return problem if response.status == 200 else parse_problem(response)


class AsyncObjectWatch(Generic[T]):
    """An asynchronous iterator over the states of one object. `AsyncObjects.watch` creates it.

    The watch ends with `aclose`, at the end of an `async with` block, or when nothing refers to it, as after `break`.
    Cancelling a wait for the next state, for example with `asyncio.timeout`, leaves it open.
    """

    def __init__(self, receiver: EventReceiver, decode: Callable[[bytes, int], T]) -> None:
        self._receiver = receiver
        self._decode = decode
        self._revision: int | None = None
        weakref.finalize(self, receiver.close).atexit = False  # An exit handler may still use the watch.

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while (event := await self._receiver.next()) is not None:
            previous, self._revision = self._revision, event.revision
            if event.kind == MISSING:
                if previous:
                    raise error_from_problem(msgspec.json.decode(event.data, type=ProblemBody))
            elif event.revision != previous:  # Each new connection begins with the current state.
                return self._decode(event.data, event.revision or 0)
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """End the watch, and any loop over it. Closing again does nothing."""
        self._receiver.close()


class ObjectWatch(SyncWrapper[AsyncObjectWatch[T]]):
    """A blocking iterator over the states of one object. `Objects.watch` creates it.

    The watch ends with `close`, at the end of a `with` block, or when nothing refers to it, as after `break`.
    """

    survives_fork = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self.portal.run(self._wrapped.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch, and a loop over it in any thread. Closing again does nothing."""
        self._wrapped._receiver.close()
