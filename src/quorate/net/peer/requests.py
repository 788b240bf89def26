"""Matches the responses of other nodes to this node's requests, and reports the requests that get no response.

Messages between nodes are one-way and may be lost. Each component that needs responses keeps a `PendingRequests` table,
which provides the ids and ends a wait at its deadline, or as soon as the peer is unreachable. The component sends the
messages, and decides whether a request is safe to send again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from typing import Final, Generic, TypeVar

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.common.runtime.random_source import RandomSource


class PendingRequest:
    """An entry of `PendingRequests`. A subclass adds the state of the caller."""

    node: int | None = None
    """The node whose response is awaited, or None between two attempts."""
    deadline_s = 0.0

    def on_no_response(self) -> None:
        """Handle the end of an attempt, which the peer may have executed. The request stays in the table."""
        raise NotImplementedError


RequestT = TypeVar("RequestT", bound=PendingRequest)
ResponseT = TypeVar("ResponseT")


class PendingRequests(Generic[RequestT]):
    """One component's requests to other nodes. A request keeps its id for all attempts, so a late response matches."""

    def __init__(self, random: RandomSource, is_reachable: Callable[[int], bool]) -> None:
        self._random: Final = random
        self._is_reachable: Final = is_reachable
        self._requests: Final[dict[Hashable, RequestT]] = {}
        self._deadlines: Final[DeadlineQueue[RequestT]] = DeadlineQueue(self._end_attempts)
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._requests)

    def __iter__(self) -> Iterator[RequestT]:
        return iter(self._requests.values())

    def next_id(self) -> int:
        """Return a new positive id. Ids start at a random value, so a response to an earlier process matches none."""
        self._last_id = (self._last_id or self._random.randrange(0, 1 << 52)) + 1
        return self._last_id

    def add(self, request_id: Hashable, request: RequestT) -> None:
        """Track a request until `pop`. Its id is from `next_id`, or is another unique value that the peer echoes."""
        self._requests[request_id] = request

    def get(self, request_id: Hashable) -> RequestT | None:
        return self._requests.get(request_id)

    def pop(self, request_id: Hashable) -> RequestT | None:
        """Stop tracking a request, and return it. Return None if it has already been removed."""
        request = self._requests.pop(request_id, None)
        if request is not None:
            self._deadlines.remove(request, request.deadline_s)
        return request

    def start_attempt(self, request: RequestT, node: int | None, timeout_s: float) -> None:
        """Call `request.on_no_response` after the timeout, or when `node` becomes unreachable.

        This replaces the request's previous attempt. Without a node, it only times the pause before the next one.
        """
        self._deadlines.remove(request, request.deadline_s)
        request.node, request.deadline_s = node, asyncio.get_running_loop().time() + timeout_s
        self._deadlines.add(request, request.deadline_s)

    def on_links_changed(self) -> None:
        """End the attempts whose node has become unreachable."""
        self._end_attempts([item for item in self if item.node is not None and not self._is_reachable(item.node)])

    def _end_attempts(self, requests: list[RequestT]) -> None:
        for request in requests:
            self._deadlines.remove(request, request.deadline_s)
            request.node = None
            request.on_no_response()

    def close(self) -> None:
        """Stop the timer, because the component is stopping."""
        self._deadlines.close()


class _AwaitedRequest(PendingRequest, Generic[ResponseT]):
    """A request with one attempt, whose response a coroutine awaits."""

    def __init__(self) -> None:
        self.response: asyncio.Future[ResponseT | None] = asyncio.get_running_loop().create_future()

    def complete(self, response: ResponseT | None) -> None:
        if not self.response.done():
            self.response.set_result(response)

    def on_no_response(self) -> None:
        self.complete(None)


class AwaitedRequests(PendingRequests[_AwaitedRequest[ResponseT]]):
    """A table of requests that are sent once. The same id may be used for several nodes."""

    async def exchange(
        self, node: int, request_id: Hashable, send: Callable[[], object], timeout_s: float
    ) -> ResponseT | None:
        """Call `send`, and return the node's response, or None after the timeout or if the node is unreachable."""
        if not self._is_reachable(node):
            return None
        request: _AwaitedRequest[ResponseT] = _AwaitedRequest()
        self.add((node, request_id), request)
        try:
            self.start_attempt(request, node, timeout_s)
            send()
            return await request.response
        finally:
            self.pop((node, request_id))

    def on_response(self, node: int, request_id: Hashable, response: ResponseT) -> None:
        if (request := self.get((node, request_id))) is not None:
            request.complete(response)
