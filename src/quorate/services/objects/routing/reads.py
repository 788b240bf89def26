"""Sends each read to a replica of its object's shard: the local one if it can serve, and otherwise any other.

A local read needs no task. If there is no local replica, or it refuses, a task asks the replicas in turn and follows
the slot if it has moved. Every replica applies the same rules (`execution.read_only_calls`), so any of them will do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from quorate.objects.protocol.messages import ObjectName, ReplicaOperation
from quorate.objects.protocol.slots import key_slot
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.result import (
    REFUSED,
    WRONG_SHARD,
    ObjectReadOptions,
    RequestResult,
    no_quorum_reason,
    shard_failure,
    stale_map_reason,
)
from quorate.services.objects.routing.locator import LocalShard, ShardLocator
from quorate.services.objects.routing.messages import ReadCall, ReadOutcome
from quorate.services.objects.routing.shard_client import ShardClient, ShardGone
from quorate.services.sharded import RouterHost

REMOTE_TIME_FRACTION: Final = 0.9
"""The fraction of a read's remaining time that a replica may use, so that its own error arrives before the deadline."""

OnRead: TypeAlias = Callable[[RequestResult | None], None]
"""Receives a read's result, or None if the call has effects and must go to the leader instead."""


class ReadRouter:
    """Serves one node's read-only calls from local or remote replicas."""

    def __init__(self, host: RouterHost, locator: ShardLocator, client: ShardClient, tasks: BackgroundTasks) -> None:
        self._host: Final = host
        self._locator: Final = locator
        self._client: Final = client
        self._tasks: Final = tasks
        client.register(ReadCall, self._serve, needs_leader=False)

    def submit(
        self, target: ObjectName, call: ReplicaOperation, options: ObjectReadOptions, timeout_s: float, on_read: OnRead
    ) -> None:
        """Start a read-only call. `on_read` is invoked exactly once."""
        locator, deadline_ms = self._locator, self._host.now_ms() + int(timeout_s * 1000)
        local = locator.readable_replica(FIRST_SHARD if locator.is_all_local else locator.owner(key_slot(target.key)))
        if local is None:
            self._tasks.spawn(self._read_anywhere(target, call, options, deadline_ms, on_read))
        else:
            on_local_read = partial(self._on_local_read, target, call, options, deadline_ms, on_read)
            local.read_only_calls.submit(target, call, options, timeout_s, on_local_read)

    def _on_local_read(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        options: ObjectReadOptions,
        deadline_ms: int,
        on_read: OnRead,
        result: RequestResult | None,
    ) -> None:
        if result is not None and result.problem is not None and result.problem.code in (REFUSED, WRONG_SHARD):
            self._tasks.spawn(self._read_anywhere(target, call, options, deadline_ms, on_read))
        else:
            on_read(result)

    async def _read_anywhere(
        self, target: ObjectName, call: ReplicaOperation, options: ObjectReadOptions, deadline_ms: int, on_read: OnRead
    ) -> None:
        slot, was_misrouted = key_slot(target.key), False
        shard = self._locator.owner(slot)
        try:
            async with asyncio.timeout((deadline_ms - self._host.now_ms()) / 1000):
                while True:
                    shard = self._locator.owner(slot)
                    timeout_ms = int((deadline_ms - self._host.now_ms()) * REMOTE_TIME_FRACTION)
                    outcome = await self._ask(shard, slot, ReadCall(target, call, options, timeout_ms))
                    if outcome is not None:
                        result = outcome.result
                        break
                    was_misrouted = True
                    await self._client.on_wrong_shard(slot, shard)
        except TimeoutError:
            result = read_timeout(self._locator, shard, slot if was_misrouted else None)
        on_read(result)

    async def _ask(self, shard: ShardId, slot: int, request: ReadCall) -> ReadOutcome | None:
        """Return a replica's response, or None if the slot is not on this shard."""
        try:
            outcome: ReadOutcome | None = await self._client.request_any(
                shard, request, lambda: self._locator.owner(slot) == shard
            )
        except ShardGone:
            return None
        return None if outcome is None or _has_code(outcome.result, WRONG_SHARD) else outcome

    async def _serve(self, shard: LocalShard, request: ReadCall) -> ReadOutcome | None:
        if not shard.has_caught_up:
            return None
        future: asyncio.Future[RequestResult | None] = asyncio.get_running_loop().create_future()
        shard.read_only_calls.submit(
            request.target,
            request.call,
            request.options,
            request.timeout_ms / 1000,
            lambda result: None if future.done() else future.set_result(result),
        )
        result = await future
        return None if _has_code(result, REFUSED) else ReadOutcome(result)


def read_timeout(locator: ShardLocator, shard: ShardId, misrouted_slot: int | None) -> RequestResult:
    """Return the error for a read that `shard` has not served, possibly after a shard has refused its slot."""
    if locator.is_leaderless(shard):
        return shard_failure(shard, no_quorum_reason(shard))
    if misrouted_slot is not None:
        return shard_failure(shard, stale_map_reason(shard, misrouted_slot, locator.map.version))
    return shard_failure(shard, f"shard {shard} did not respond in time")


def _has_code(result: RequestResult | None, code: str) -> bool:
    return result is not None and result.problem is not None and result.problem.code == code
