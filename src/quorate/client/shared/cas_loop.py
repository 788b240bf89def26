"""Atomic read-modify-write of a contended key, using a batched compare-and-swap loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Final, TypeAlias, TypeVar, cast

from quorate.client.shared.batcher import Batcher
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import CommitResult
from quorate.net.wire.etcd.etcd_pb2 import Compare, PutRequest, RangeRequest, RequestOp

R = TypeVar("R")
Update: TypeAlias = Callable[[bytes], tuple[bytes, R]]
"""Maps the old value to the new value and the caller's result. An empty value stands for a missing key."""
UPDATE_BATCH_SIZE: Final = 1000
CONFLICT_DELAY_MS: Final = 4
"""The maximum random backoff grows by this much with each conflict, up to 64 times this value. The backoff keeps
clients from colliding again.
"""


class CasLoop:
    """Applies update functions to one key with compare-and-swap, exactly once each even if responses are lost.

    A client's concurrent updates are batched into one write, so only different clients conflict with each other.
    """

    def __init__(self, context: ClientContext, key: bytes) -> None:
        self.context = context
        self.key = key
        self.value = b""
        """The latest value that this client has seen."""
        self._revision = 0
        """The revision of the value's last change, or 0 if the key did not exist."""
        self.refreshed_at_s = -inf
        """The loop time at which a server last confirmed the value."""
        self._batcher: Batcher[Update[Any], Any] = Batcher(context, self._apply_batch, UPDATE_BATCH_SIZE)

    async def apply(self, update: Update[R]) -> R:
        """Apply `update` to the latest value and return its result. It is called again after each conflict.

        Raises:
            Refused: The update was not applied.
            OutcomeUnknown: The update may have been applied.
        """
        return cast(R, await self._batcher.submit(update))

    async def _apply_batch(self, updates: Sequence[Update[Any]]) -> Sequence[Any]:
        conflicts = 0
        while True:
            value, results = self.value, []
            try:
                for update in updates:
                    value, result = update(value)
                    results.append(result)
            except Exception:
                # Another client wrote a value that the update cannot parse. Drop it from the cache, because it may be
                # repaired before the next call.
                self.value, self._revision = b"", 0
                raise
            commit = await self.commit(
                [] if value == self.value else [PutRequest(key=self.key, value=value)],
                Compare(key=self.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=self._revision),
                RequestOp(request_range=RangeRequest(key=self.key)),
            )
            self.refreshed_at_s = asyncio.get_running_loop().time()
            if commit.succeeded:
                if value != self.value:
                    self.value, self._revision = value, commit.revision
                return results
            items = commit.responses[0].response_range.kvs
            self.value, self._revision = (items[0].value, items[0].mod_revision) if items else (b"", 0)
            delay_ms = self.context.random.randrange(0, CONFLICT_DELAY_MS * min(conflicts, 64) + 1)
            conflicts += 1
            await asyncio.sleep(delay_ms / 1000)

    async def commit(self, puts: Sequence[PutRequest], condition: Compare, on_failure: RequestOp) -> CommitResult:
        """Commit one compare-and-swap attempt.

        A subclass can override this, for example to attach a lease to the key.
        """
        return await self.context.commit([RequestOp(request_put=put) for put in puts], [condition], [on_failure])
