"""Sends requests to a shard's leader or to any of its replicas, and runs the handlers for those that arrive here.

Transactions, slot moves, backups and remote reads all use this one mechanism. A request is sent again until it has a
response, so its handler must be idempotent, unless the caller passes `resend=False`. A duplicate that arrives while the
handler is still running is ignored, so a slow handler does not run many times at once.

A leader's handlers are cancelled when its leadership changes. A handler returns None if it cannot respond, for example
because a read index failed. In both cases the request counts as lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.requests import PendingRequest, PendingRequests
from quorate.services.api import ConsistencyLevel
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.background import Timeouts
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import (
    PeerMessenger,
    PollWrites,
    ReadCall,
    RequestBody,
    ScanKeys,
    ShardRequest,
    ShardResponse,
)
from quorate.services.sharded import RouterHost, own_zone_first

RESEND_INTERVAL_S: Final = 0.5
"""The time until a request is first sent again. It doubles with each attempt, because requests may be large."""
MAX_RESEND_INTERVAL_S: Final = 2.0
LOST_AFTER_S: Final = 5.0
"""How long a request that must not be resent waits for its response, unless its leader is replaced or unreachable.

A leader with slow links keeps its role and needs two round trips. If those took longer, every retry would fail too."""
RETRY_DELAY_S: Final = 0.05
ZONE_RETRY_MS: Final = 10_000
"""After a weak read got no response from a replica, the shard's reads ignore zones for this long."""
MAX_HANDLER_S: Final = 30.0
"""A handler is cancelled after this time, because its caller may have given up long ago."""

Handler: TypeAlias = Callable[..., Awaitable[Any]]
"""Receives the local `ShardFrontend` and a `RequestBody`, and returns a `ResponseBody` or None. A coroutine needs a
task, so the handlers of frequent requests return a future instead.
"""


class ShardGone(Exception):
    """Raised for a request to a shard that was dropped, after all of its slots had moved to other shards."""


class RequestLost(Exception):
    """Raised if a request has no response and is not sent again. It may have been executed, or may still be."""


class _Request(PendingRequest):
    """A request to a shard whose caller is waiting for the response."""

    def __init__(self, shard: ShardId) -> None:
        self.shard = shard
        self.is_poll = False
        """Whether this is the long poll of watches, which is pending even while the node is idle and healthy."""
        self.response: ShardResponse | None = None
        self.waiter: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)

    def on_no_response(self) -> None:
        self.wake()


def _is_weak_read(request: RequestBody) -> bool:
    return isinstance(request, ReadCall | ScanKeys) and request.options.level is not ConsistencyLevel.STRONG


def _cancel_all(futures: list[asyncio.Future[Any]]) -> None:
    for future in futures:
        future.cancel()


class ShardClient:
    """Makes this node's requests to shards, wherever their replicas are, and serves those of other nodes."""

    def __init__(self, host: RouterHost, locator: ShardLocator, messenger: PeerMessenger) -> None:
        self._host: Final = host
        self._locator: Final = locator
        self._messenger: Final = messenger
        self._handlers: Final[dict[type, tuple[Handler, bool, bool]]] = {}
        self._pending: Final = PendingRequests[_Request](host.random, host.is_reachable)
        self.timeouts: Final = Timeouts()
        self._handler_deadlines: Final = DeadlineQueue(_cancel_all)
        self._running: Final[dict[ShardId, dict[tuple[NodeId, int], tuple[asyncio.Future[Any], bool]]]] = {}
        """For each shard, the future of each running handler and whether it needs the leader, by sender and call id."""
        self._preferred: Final[dict[ShardId, NodeId]] = {}
        """The replica of each shard that last responded to `request_any`."""
        self._ignore_zone_until_ms: Final[dict[ShardId, int]] = {}
        locator.listeners.append(self._on_leader_change)

    def register(
        self, request_type: type, handler: Handler, *, needs_leader: bool = True, needs_sender: bool = False
    ) -> None:
        """Set the handler for a type of request.

        If it `needs_leader`, it starts only on a ready leader. If it `needs_sender`, that node is its third argument.
        """
        self._handlers[request_type] = handler, needs_leader, needs_sender

    def owner(self, slot: int) -> ShardId:
        """Return the best guess for the shard that owns a slot."""
        return self._locator.owner(slot)

    async def on_wrong_shard(self, slot: int, shard_id: ShardId) -> None:
        """Improve `owner` after a shard has refused a slot. Without a better guess, wait briefly for a newer map."""
        if not self._locator.on_wrong_shard(slot, shard_id) or self.owner(slot) == shard_id:
            await asyncio.sleep(RETRY_DELAY_S / 2)

    async def request(
        self, shard_id: ShardId, request: RequestBody, resend: bool = True, *, waits_for_leader: bool = True
    ) -> Any:
        """Send a request to a shard's leader, and return its handler's response. The caller must set a timeout.

        Args:
            shard_id: The shard, which may have its leader on this node.
            request: The request.
            resend: If False, the request is executed at most once.
            waits_for_leader: If False, the request ends as soon as the shard has no leader that this node can reach.

        Raises:
            ShardGone: The shard was dropped. With `resend`, an earlier attempt may have been executed before that.
            RequestLost: The request has no response, and `resend` or `waits_for_leader` forbids another attempt.
        """
        call_id, pending = self._add_pending(shard_id)
        interval_s = RESEND_INTERVAL_S if resend else LOST_AFTER_S
        try:
            while True:
                self._check_exists(shard_id)
                leader = self._locator.find_leader(shard_id)
                if leader is not None:
                    response = await self._send(leader, ShardRequest(call_id, shard_id, request), pending, interval_s)
                    if response is not None and response.body is not None:
                        return response.body
                    if response is None:
                        self._locator.query(shard_id)
                    if not resend and (response is None or not response.was_refused):
                        raise RequestLost(f"shard {shard_id} did not respond")
                    if response is None:
                        interval_s = min(2 * interval_s, MAX_RESEND_INTERVAL_S)
                    if response is None or self._locator.known_leader(shard_id) != leader:
                        continue
                elif not waits_for_leader and self._locator.is_leaderless(shard_id):
                    raise RequestLost(f"shard {shard_id} has no reachable leader")
                await self._wait(pending, None, RETRY_DELAY_S)
        finally:
            self._pending.pop(call_id)

    async def request_any(
        self, shard_id: ShardId, request: RequestBody, is_wanted: Callable[[], bool] = lambda: True
    ) -> Any:
        """Send a request to the shard's replicas in turn, and return the first response. The caller must set a timeout.

        A weak read starts in this node's zone, unless a replica has recently let one wait. Return None if no replica
        has responded and `is_wanted` has become false.

        Raises:
            ShardGone: The shard was dropped.
        """
        call_id, pending = self._add_pending(shard_id)
        pending.is_poll = isinstance(request, PollWrites)
        try:
            while is_wanted():
                self._check_exists(shard_id)
                nodes = self._replicas_by_preference(shard_id)
                now_ms = self._host.now_ms()
                prefers_zone = _is_weak_read(request) and now_ms >= self._ignore_zone_until_ms.get(shard_id, 0)
                for node in own_zone_first(self._host, nodes) if prefers_zone else nodes:
                    if not self._host.is_reachable(node):
                        continue
                    message = ShardRequest(call_id, shard_id, request)
                    response = await self._send(node, message, pending, RESEND_INTERVAL_S)
                    if response is not None and response.body is not None:
                        return response.body
                    if response is None and prefers_zone:
                        self._ignore_zone_until_ms[shard_id] = now_ms + ZONE_RETRY_MS
                await self._wait(pending, None, RETRY_DELAY_S)
            return None
        finally:
            self._pending.pop(call_id)

    def _replicas_by_preference(self, shard: ShardId) -> list[NodeId]:
        """Return the replicas: a healthy local one, the last one that responded, the leader, the others."""
        host, locator = self._host, self._locator
        local = None if locator.readable_replica(shard) is None else host.node_id
        candidates = [local, self._preferred.get(shard), locator.find_leader(shard), *host.replicas(shard)]
        return [node for node in dict.fromkeys(candidates) if node is not None]

    def _add_pending(self, shard: ShardId) -> tuple[int, _Request]:
        call_id, pending = self._pending.next_id(), _Request(shard)
        self._pending.add(call_id, pending)
        return call_id, pending

    def _check_exists(self, shard: ShardId) -> None:
        if self._host.is_dropped(shard):
            raise ShardGone(f"shard {shard} was dropped")

    async def _send(
        self, node: NodeId, message: ShardRequest, pending: _Request, timeout_s: float
    ) -> ShardResponse | None:
        """Send one attempt. Return its response, or None after a timeout, a leader change or a lost connection."""
        if pending.response is None or pending.response.body is None:
            pending.node, pending.response = node, None
            if node == self._host.node_id:
                self.on_request(node, message)
            else:
                self._messenger.send(node, message)
            if pending.response is None:
                await self._wait(pending, node, timeout_s)
        pending.node = None
        return pending.response

    def _wait(self, pending: _Request, node: NodeId | None, timeout_s: float) -> Awaitable[None]:
        """Wait for `pending.wake`, for the timeout, or until `node` is unreachable."""
        pending.waiter = asyncio.get_running_loop().create_future()
        self._pending.start_attempt(pending, node, timeout_s)
        return pending.waiter

    def pending_count(self) -> int:
        return len(self.awaited_shards())

    def awaited_shards(self) -> list[ShardId]:
        return [pending.shard for pending in self._pending if not pending.is_poll]

    def stop(self) -> None:
        self._handler_deadlines.close()
        _cancel_all([future for running in self._running.values() for future, _ in running.values()])

    # --- events ----------------------------------------------------------------------------------------

    def on_response(self, sender: NodeId, response: ShardResponse) -> None:
        pending = self._pending.get(response.call_id)
        if pending is None or (pending.response is not None and pending.response.body is not None):
            return
        if response.body is not None:
            self._preferred[pending.shard] = sender
        elif sender != pending.node:
            return
        pending.response = response
        pending.wake()

    def on_topology_change(self) -> None:
        """Stop waiting for responses from nodes that are no longer reachable."""
        self._pending.on_links_changed()

    def _on_leader_change(self, shard: ShardId) -> None:
        for pending in self._pending:
            # A request to a node that has turned out to be the leader is still in progress.
            if pending.shard == shard and (pending.node is None or pending.node != self._locator.known_leader(shard)):
                pending.wake()

    def on_local_change(self, shard: ShardId) -> None:
        """Cancel the handlers that cannot finish, because a replica was removed or its leadership has changed."""
        for future, needs_leader in [*self._running.get(shard, {}).values()]:
            if needs_leader or shard not in self._locator.local:
                future.cancel()

    # --- on the replica --------------------------------------------------------------------------------

    def on_request(self, sender: NodeId, request: ShardRequest) -> None:
        running, caller = self._running.setdefault(request.shard, {}), (sender, request.call_id)
        if caller in running:
            return
        handler, needs_leader, needs_sender = self._handlers[type(request.body)]
        if self._can_serve(request.shard, needs_leader):
            local, body = self._locator.local[request.shard], request.body
            future = asyncio.ensure_future(handler(local, body, sender) if needs_sender else handler(local, body))
            if future.done():
                self._respond(sender, ShardResponse(request.call_id, future.result()))
                return
            running[caller] = future, needs_leader
            deadline_s = future.get_loop().time() + MAX_HANDLER_S
            self._handler_deadlines.add(future, deadline_s)
            future.add_done_callback(partial(self._on_handler_done, sender, request, deadline_s))
            return
        self._respond(sender, ShardResponse(request.call_id, None, was_refused=True))
        if sender != self._host.node_id:
            self._locator.send_status(sender, request.shard)

    def _can_serve(self, shard: ShardId, needs_leader: bool) -> bool:
        return self._locator.is_leading(shard) if needs_leader else shard in self._locator.local

    def _on_handler_done(
        self, sender: NodeId, request: ShardRequest, deadline_s: float, future: asyncio.Future[Any]
    ) -> None:
        """Send the handler's response. An exception other than a timeout reaches the event loop, and stops the node."""
        del self._running[request.shard][sender, request.call_id]
        self._handler_deadlines.remove(future, deadline_s)
        is_lost = future.cancelled() or isinstance(future.exception(), TimeoutError)
        self._respond(sender, ShardResponse(request.call_id, None if is_lost else future.result()))

    def _respond(self, node: NodeId, response: ShardResponse) -> None:
        if node == self._host.node_id:
            self.on_response(node, response)
        else:
            self._messenger.send(node, response)
