"""A double barrier, whose participants start each round together and finish it together.

Guarantees:

- `enter` returns once `count` participants are waiting to enter. They all join the same round.
- `leave` returns once all participants of the round have left or died. A dead participant delays the others by at most
  `ttl` seconds.
- A participant that arrives late joins the next round, which starts after the current one has ended.
- `token` is the same for all participants of a round, and increases from one round to the next.

Not guaranteed: a participant that died or gave up in the last `ttl` seconds may still be counted when a round starts.
If the participants disagree on `count`, the lowest value applies.

Each participant writes a claim, and the key `round` lists the claims of the current round.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

from quorate.client.concurrency.sync_wrapper import blocking
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Claim, range_oldest_first, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.prefix_cache import Keys, wait_for_prefix, watch_prefix
from quorate.client.shared.session import Session
from quorate.client.shared.values import decode_key, encode_value
from quorate.common.duration import Duration, to_seconds
from quorate.errors import NotAcquired
from quorate.net.wire.etcd.etcd_pb2 import Compare, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest

ROUND_KEY: Final = b"round"


class BarrierClaim(Claim):
    """A client's entry in the wait queue of a double barrier, which is granted when it is admitted to a round."""

    def __init__(self, etcd: EtcdClient, session: Session, key: bytes, prefix: bytes, count: int) -> None:
        super().__init__(etcd, session, key, prefix, count)
        self._prefix = prefix
        self._count = count
        self._members: frozenset[bytes] = frozenset()
        """The claim keys of all members of the round, including those that have left. Claim keys are never reused."""

    async def enqueue(self, value: bytes, replaced_keys: Iterable[bytes] = ()) -> bool:
        await super().enqueue(value, replaced_keys)
        with suppress(EtcdClientError):  # `wait` checks again
            response = await self._etcd.range(range_oldest_first(self._prefix, with_values=True))
            return await self._try_join_round({item.key: item for item in response.kvs})
        return False

    async def _check(self, *, wait: bool) -> bool:
        async with aclosing(watch_prefix(self._etcd, self._prefix)) as states:
            async for keys in states:
                if await self._try_join_round(keys):
                    return True
                if not wait:
                    break
        return False

    async def _try_join_round(self, keys: Keys) -> bool:
        """Return whether this claim is in a round, starting a new one if possible.

        Raises:
            SessionEnded: The claim no longer exists.
        """
        current_round = keys.get(self._prefix + ROUND_KEY)
        members = round_members(current_round, self._prefix)
        if current_round and self.key in members:
            self.token, self._members = current_round.mod_revision, members
            return True
        if self.key not in keys:
            raise SessionEnded("the claim was deleted")
        waiting = [keys[key] for key in keys if key not in members and key != self._prefix + ROUND_KEY]
        chosen = sorted(waiting, key=lambda claim: claim.create_revision)[: self._count]
        if (
            not members.isdisjoint(keys)
            or len(chosen) < self._count
            or keys[self.key].create_revision > chosen[-1].create_revision
        ):
            return False
        return await self._start_round(chosen, current_round.mod_revision if current_round else 0)

    async def _start_round(self, chosen: list[KeyValue], round_revision: int) -> bool:
        """Try to start a round. All chosen participants try; one succeeds, and the others then see the new round."""
        owners = {decode_key(claim.key.removeprefix(self._prefix)): decode_key(claim.value) for claim in chosen}
        put = PutRequest(key=self._prefix + ROUND_KEY, value=encode_value(owners))
        request = TxnRequest(compare=[self._compare_round(round_revision)], success=[RequestOp(request_put=put)])
        response = await self._etcd.txn(request)
        if response.succeeded:
            self.token, self._members = response.header.revision, frozenset(claim.key for claim in chosen)
        return response.succeeded

    def _compare_round(self, revision: int) -> Compare:
        return Compare(key=self._prefix + ROUND_KEY, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)

    async def wait_for_others(self, timeout_s: float | None) -> None:
        """Wait until all members of the round have left, and then delete the round's key.

        Raises:
            TimeoutError: Some members had not left after the timeout.
            Unavailable: The cluster did not respond.
        """
        await wait_for_prefix(self._etcd, self._prefix, self._members.isdisjoint, timeout_s)
        delete = DeleteRangeRequest(key=self._prefix + ROUND_KEY)
        with suppress(EtcdClientError):  # the next round does not depend on this cleanup
            await self._etcd.txn(
                TxnRequest(compare=[self._compare_round(self.token)], success=[RequestOp(request_delete_range=delete)])
            )


def round_members(round_item: KeyValue | None, prefix: bytes) -> frozenset[bytes]:
    """Return the claim keys that the round's key lists, or an empty set if there is no round."""
    return frozenset(prefix + name.encode() for name in json.loads(round_item.value)) if round_item else frozenset()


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
        return BarrierClaim(self._context.etcd, session, self._prefix + name, self._prefix, self._count)

    def _split_holders(self, queue: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        members = round_members(
            next((item for item in queue if item.key == self._prefix + ROUND_KEY), None), self._prefix
        )
        claims = [item for item in queue if item.key != self._prefix + ROUND_KEY]
        return [item for item in claims if item.key in members], [item for item in claims if item.key not in members]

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
