"""The iterators that `AsyncObjects.watch` and `Objects.watch` return.

A background task reads the server-sent events and keeps only the latest one. A slow loop therefore continues with the
current state instead of a backlog, and a failed node is replaced even while the loop's body runs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Final, Generic, Self, TypeVar

import h11
import msgspec

from quorate.client.concurrency.portal import ABSENT, Absent
from quorate.client.concurrency.sync_wrapper import SyncWrapper
from quorate.client.objects.errors import ProblemBody, error_from_problem, parse_problem
from quorate.client.objects.node_pool import REQUIRE_LEADER, NodePool, ObjectsNode
from quorate.errors import ClientClosed, Unavailable
from quorate.net.http1.failover import INITIAL_BACKOFF_S, NodeRotation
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
"""A stream without a heartbeat for this long is broken, even if its node responds to probes."""


class EventReceiver:
    """Receives one object's events from any node that can serve them, and holds the latest one."""

    def __init__(self, nodes: NodePool, path: str, timeout_s: float) -> None:
        self._nodes = nodes
        self._path = path
        self._timeout_s = timeout_s
        self._pid = os.getpid()
        self._task: asyncio.Task[None] | None = None
        self._unread: Final[deque[WatchEvent]] = deque(maxlen=1)
        self._has_news = asyncio.Event()
        self._error: Exception | None = None
        self._is_closed = False
        self._has_received_state = False
        """Whether the latest stream has delivered a state."""

    def take(self) -> WatchEvent | None:
        """Return the latest unread event, if any. One thread at a time may call this.

        Raises:
            StopAsyncIteration: The watch is closed.
        """
        if self._is_closed:
            raise StopAsyncIteration
        self._nodes.check_usable()
        return self._unread.pop() if self._unread else None

    async def wait(self) -> None:
        """Wait for the next event or for the end of the watch. Raise the error that has ended it."""
        if self._error is not None:
            raise self._error
        if self._task is None:
            self._task = self._nodes.spawn(self._run())
            self._task.add_done_callback(lambda _: self._has_news.set())
        elif self._task.done():
            raise ClientClosed("the watch was cancelled, because its event loop has stopped")
        self._has_news.clear()
        await self._has_news.wait()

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
        loop, rotation = asyncio.get_running_loop(), NodeRotation(self._nodes.failover)
        deadline_s, outage = loop.time() + self._timeout_s, "no node responded"
        node = self._nodes.choose(None, None) or await rotation.next_node(deadline_s)
        while node is not None and not self._is_closed:
            self._has_received_state = False
            end: ProblemBody | Exception
            try:
                end_s = min(deadline_s, loop.time() + MAX_SILENCE_S)
                async with asyncio.timeout_at(end_s) as silence:
                    with self._nodes.failover.attempt(node, can_repeat=True, is_stream=True):
                        end = await self._receive(node, silence)
            except (OSError, h11.RemoteProtocolError) as error:  # includes TimeoutError
                end = error
            if self._has_received_state:
                deadline_s, outage = loop.time() + self._timeout_s, "no node responded"
                rotation = NodeRotation(self._nodes.failover)
                await asyncio.sleep(INITIAL_BACKOFF_S)  # Nodes may end each stream after its first state.
            if isinstance(end, Exception):
                rotation.on_error(node, end)
            elif end.code in ("unavailable", "unknown"):
                outage = end.detail
                rotation.on_refusal(node, end.code)
            else:
                raise error_from_problem(end)
            node = await rotation.next_node(deadline_s)
        raise Unavailable(
            f"no node could serve the watch of {self._path} for {self._timeout_s:g} s: {outage}; {rotation.describe()}"
        )

    async def _receive(self, node: ObjectsNode, silence: asyncio.Timeout) -> ProblemBody:
        """Receive one stream, and return the reason for its end. Each chunk postpones `silence`."""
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
                    self._unread.append(event)
                    self._has_received_state = True
                    self._has_news.set()

        headers = {"host": node.name, "accept": EVENT_STREAM, **REQUIRE_LEADER, **self._nodes.auth_headers}
        connection = await node.client.acquire()
        try:
            self._nodes.discover_if_due(node, loop.time())
            response = await connection.exchange("GET", self._path, headers, b"", on_data)
        finally:
            connection.abort()
        return problem if response.status == 200 else parse_problem(response)


def _close_if_alive(reference: weakref.ref[EventReceiver]) -> None:
    if (receiver := reference()) is not None:
        receiver.close()


class AsyncObjectWatch(Generic[T]):
    """An asynchronous iterator over the states of one object. `AsyncObjects.watch` creates it.

    The watch ends with `aclose`, at the end of an `async with` block, or when nothing refers to it, as after `break`.
    Cancelling a wait for the next state, for example with `asyncio.timeout`, leaves it open.
    """

    def __init__(self, receiver: EventReceiver, decode: Callable[[bytes, int, int], T]) -> None:
        self._receiver = receiver
        self._decode = decode
        self._revision: int | None = None
        self._lock = threading.RLock()  # The callers of an `ObjectWatch` take events in their own threads.
        # The traceback of the receiver's error refers to this watch, so a strong reference would keep both forever.
        finalizer = weakref.finalize(self, _close_if_alive, weakref.ref(receiver))
        finalizer.atexit = False  # An exit handler may still use the watch.

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        while (state := self._take()) is ABSENT:
            await self._receiver.wait()
        return state

    def _take(self) -> T | Absent:
        with self._lock:
            if (event := self._receiver.take()) is None:
                return ABSENT
            previous, self._revision = self._revision, event.revision
        if event.kind == MISSING and previous:
            raise error_from_problem(msgspec.json.decode(event.data, type=ProblemBody))
        if event.kind == MISSING or event.revision == previous:  # Each new connection begins with the current state.
            return ABSENT
        return self._decode(event.data, event.revision or 0, event.class_version)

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

    _survives_fork = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return self._current_portal.run_if_absent(self._wrapped._take, self._wrapped.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch, and a loop over it in any thread. Closing again does nothing."""
        self._wrapped._receiver.close()
