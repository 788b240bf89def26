"""A double barrier, whose participants start each round together and finish it together.

Guarantees:

- `enter` returns once `count` participants are waiting to enter. They all join the same round.
- `leave` returns once all participants of the round have left or died. A dead participant delays the others by at most
  `ttl` seconds.
- A participant that arrives late joins the next round, which starts after the current one has ended.
- `token` is the same for all participants of a round, and increases from one round to the next.

Not guaranteed: a participant that died or gave up in the last `ttl` seconds may still be counted when a round starts.
If the participants disagree on `count`, the lowest value applies.

Each participant writes a claim. The key `round` holds a revision, and the claims that were created up to that revision
are the members of the current round. Only an arrival or the end of a round can allow a new round to start. A
participant therefore tries to start one at these times, and does not watch the other waiters.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from quorate.client.concurrency.cancel_scope import CancelScope
from quorate.client.concurrency.sync_wrapper import blocking
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Claim, range_oldest_first, range_predecessors, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.prefix_cache import wait_for_prefix
from quorate.client.shared.session import Session
from quorate.client.shared.values import decode_key, prefix_range_end
from quorate.client.shared.wait_timeout import wait_deadline
from quorate.client.shared.watch_recovery import read_with_retries, wait_for_deletions
from quorate.common.duration import Duration, to_seconds
from quorate.errors import NotAcquired
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    KeyValue,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)

ROUND_KEY: Final = b"round"
CLAIM_TAG: Final = b"count-"
"""The participant's `count` follows this tag, so the first claim in key order has the lowest one."""


class BarrierClaim(Claim):
    """A client's entry in the wait queue of a double barrier, which is granted when it is admitted to a round."""

    def __init__(self, etcd: EtcdClient, session: Session, prefix: bytes, name: bytes, count: int) -> None:
        self._prefix = prefix + CLAIM_TAG
        super().__init__(etcd, session, b"%b%09d.%b" % (self._prefix, count, name), self._prefix, count)
        self._round_key = prefix + ROUND_KEY
        self._last_member = 0
        """The create revision of the newest member of the latest known round."""

    async def enqueue(self, value: bytes, replaced_keys: Iterable[bytes] = ()) -> bool:
        await super().enqueue(value, replaced_keys)
        return False

    async def _check(self, *, wait: bool) -> bool:
        while True:
            rounds, oldest, lowest = await self._read_state()
            round_revision = rounds.kvs[0].mod_revision if rounds.kvs else 0
            self._last_member = _last_member(rounds.kvs)
            if self.token <= self._last_member:
                self._require_live_session()
                self.token = round_revision
                return True
            is_running = oldest.kvs[0].create_revision <= self._last_member
            count = int(lowest.kvs[0].key.removeprefix(self._prefix).partition(b".")[0])
            if not is_running and lowest.count >= count:
                await self._start_round(count, lowest.count, round_revision)
            elif not wait:
                return False
            elif is_running:
                await self._wait_for_members()
            else:
                await self._wait_for_round(round_revision)

    async def _read_state(self) -> list[RangeResponse]:
        """Read the round's key, the oldest claim, and the claim with the lowest count together with the total."""
        is_queued = Compare(key=self.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=self.token)
        reads = [
            RangeRequest(key=self._round_key),
            range_oldest_first(self._prefix, 1),
            RangeRequest(key=self._prefix, range_end=prefix_range_end(self._prefix), limit=1, keys_only=True),
        ]
        request = TxnRequest(compare=[is_queued], success=[RequestOp(request_range=read) for read in reads])
        response = await self._etcd.read(self._etcd.txn, request)
        if not response.succeeded:
            raise SessionEnded("the claim was deleted")
        self.seen_revision = response.header.revision
        return [each.response_range for each in response.responses]

    async def _start_round(self, count: int, waiting: int, round_revision: int) -> None:
        """Try to start a round with the oldest `count` of the claims that were waiting at `seen_revision`."""
        # Usually, all of them take part, and it is enough to read the newest.
        newest = range_predecessors(self._prefix, self.seen_revision + 1, 1)
        read = newest if waiting == count else range_oldest_first(self._prefix, count)
        claims = (await self._etcd.range(read)).kvs
        if len(claims) < read.limit:
            return
        last = claims[-1]
        # The round's key is missing both before and after a round, but only before it does its last member exist.
        is_waiting = Compare(key=last.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=last.mod_revision)
        put = RequestOp(request_put=PutRequest(key=self._round_key, value=b"%d" % last.create_revision))
        await self._etcd.txn(TxnRequest(compare=[self._compare_round(round_revision), is_waiting], success=[put]))

    def _compare_round(self, revision: int) -> Compare:
        return Compare(key=self._round_key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)

    async def _wait_for_round(self, revision: int) -> None:
        """Wait until a round starts after `revision`. Raises `SessionEnded` if this claim is deleted first."""
        with CancelScope(lambda: SessionEnded("the claim was deleted")) as scope:
            unsubscribe = self.session.on_deleted(self.key, self.seen_revision, scope.interrupt)
            try:
                await wait_for_prefix(
                    self._etcd,
                    self._round_key,
                    lambda keys: any(item.mod_revision != revision for item in keys.values()),
                    None,
                )
            finally:
                unsubscribe()

    def _newest_member_request(self) -> RangeRequest:
        return range_predecessors(self._prefix, self._last_member + 1, 1)

    async def _wait_for_members(self) -> None:
        """Wait until the latest known round has no members, watching one of them at a time."""
        response = await self._etcd.read(self._etcd.range, self._newest_member_request())
        while response.kvs:
            await wait_for_deletions(self._etcd, response.kvs[0].key, b"", response.header.revision)
            response = await read_with_retries(self._etcd, self._newest_member_request())

    async def wait_for_others(self, timeout_s: float | None) -> None:
        """Wait until all members of the round have left, and then delete the round's key.

        Raises:
            TimeoutError: Some members had not left after the timeout.
            Unavailable: The cluster did not respond.
        """
        async with wait_deadline(timeout_s, f"read {decode_key(self._round_key)}", self._etcd.failover) as deadline_s:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._wait_for_members()
            except TimeoutError:
                if (await self._etcd.read(self._etcd.range, self._newest_member_request())).kvs:
                    raise
        delete = DeleteRangeRequest(key=self._round_key)
        with suppress(EtcdClientError):  # the next round does not depend on this cleanup
            await self._etcd.txn(
                TxnRequest(compare=[self._compare_round(self.token)], success=[RequestOp(request_delete_range=delete)])
            )


def _last_member(round_items: Sequence[KeyValue]) -> int:
    """Return the revision that the round's key holds, or 0 if there is no round."""
    # The key outlives a failed round, so it may hold the JSON object in which clients up to format 22 listed members.
    return int(round_items[0].value) if round_items and not round_items[0].value.startswith(b"{") else 0


class AsyncDoubleBarrier(AsyncBaseLock):
    """A barrier that makes a fixed number of clients enter and leave a block together, for asyncio code.

    Create it with `AsyncClient.double_barrier`. If the block raises an exception, this participant leaves without
    waiting for the others. See `quorate.client.recipes.double_barrier` for the guarantees.

    Example:
        ```python
        barrier = client.double_barrier("round", count=5, timeout=60)
        for step in simulation:
            async with barrier:
                await compute(step)
        ```
    """

    def __init__(self, context: ClientContext, name: str, count: int, ttl: float, timeout: float | None) -> None:
        if count < 1:
            raise ValueError(f"double barrier {name!r}: expected a count of at least 1, not {count}")
        super().__init__(
            context, f"a slot in double barrier {name!r}", recipe_prefix("double-barriers", name), ttl, timeout
        )
        self._name = name
        self._count = count

    def _new_claim(self, session: Session, name: bytes) -> BarrierClaim:
        return BarrierClaim(self._context.etcd, session, self._prefix, name, self._count)

    def _split_holders(self, queue: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        last_member = _last_member([item for item in queue if item.key == self._prefix + ROUND_KEY])
        claims = [item for item in queue if item.key != self._prefix + ROUND_KEY]
        count = sum(item.create_revision <= last_member for item in claims)
        return claims[:count], claims[count:]

    enter = AsyncBaseLock.acquire
    """Wait until enough participants have arrived to start a round. This is the same as `acquire`."""

    async def leave(self, timeout: Duration | None = None) -> None:
        """Leave the round, and wait until the other participants have left it too.

        Args:
            timeout: Seconds to wait. `None` uses the timeout with which the barrier was created.

        Raises:
            NotAcquired: Other participants had not left after the timeout. This participant has left anyway.
            LockLost: This participant was dropped from the round, so the others may have left without waiting for it.
            RuntimeError: This participant is not in a round.
            Unavailable: The cluster did not respond.
        """
        timeout = to_seconds(timeout)
        participant = self._claim
        await self.release()
        await self._wait_for_others(participant, self._timeout_s if timeout is None else timeout)

    async def _end_block(self, *, failed: bool) -> None:
        participant = self._claim
        await super()._end_block(failed=failed)
        if participant is not None and not failed:
            await self._wait_for_others(participant, self._timeout_s)

    async def _wait_for_others(self, participant: Claim | None, timeout_s: float | None) -> None:
        assert isinstance(participant, BarrierClaim)
        try:
            await participant.wait_for_others(timeout_s)
        except TimeoutError:
            raise NotAcquired(f"double barrier {self._name!r}: others had not left after {timeout_s:g} s") from None


class DoubleBarrier(BaseLock[AsyncDoubleBarrier]):
    """A barrier that makes a fixed number of clients enter and leave a block together, for blocking code.

    Create it with `Client.double_barrier`. If the block raises an exception, this participant leaves without waiting
    for the others. See `quorate.client.recipes.double_barrier` for the guarantees.

    Example:
        ```python
        barrier = client.double_barrier("round", count=5, timeout=60)
        for step in simulation:
            with barrier:
                compute(step)
        ```
    """

    leave = blocking(AsyncDoubleBarrier.leave)

    def enter(self, timeout: Duration | None = None) -> int:
        """Block until enough participants have arrived to start a round. This is the same as `acquire`.

        Args:
            timeout: Seconds to wait. `None` uses the timeout with which the barrier was created.

        Returns:
            The round's token.

        Raises:
            NotAcquired: No round with this participant had started after the timeout.
            Unavailable: The cluster did not respond.
        """
        return self.acquire(timeout)
