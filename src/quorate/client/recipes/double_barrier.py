"""Participants who begin together and end together, round after round.

    barrier = client.double_barrier("round", count=5, timeout=60)
    for step in simulation:
        with barrier:          # begins when five are there, ends when all have ended it
            compute(step)

Promises:
- `enter` returns once `count` participants want to enter.  All of them are in the same round.
- `leave` returns once all participants of the round have left or died.  A dead one is waited for `ttl` seconds at most.
- A participant that comes too late enters the next round, which begins when this one is over.
- `token` is the same for all in a round, and grows from round to round.

Not promised: that nobody dies while the others enter.  A participant that died or gave up in the last `ttl` seconds may
have been counted.  If participants disagree on `count`, the lowest decides.

Layout: a claim for each participant, and the key `round`, which names those of the present round.
"""

from __future__ import annotations

import json
from contextlib import aclosing, suppress
from typing import Final

from quorate.client.concurrency.sync_wrapper import waits
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Claim, line_of, oldest_first
from quorate.client.shared.context import Core
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.prefix_cache import Keys, follow, follow_until
from quorate.client.shared.session import Session
from quorate.client.shared.values import key_text, value_bytes
from quorate.errors import NotAcquired
from quorate.wire.etcd.messages import Compare, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest

ROUND: Final = b"round"


class Participant(Claim):
    """Its claim is granted when it is in a round."""

    def __init__(self, etcd: EtcdClient, session: Session, key: bytes, line: bytes, count: int) -> None:
        super().__init__(etcd, session, key, line, count)
        self._line = line
        self._count = count
        self._members: frozenset[bytes] = frozenset()
        """Claims of all in its round, also of those who have left.  No claim is made twice."""

    async def enter(self, value: bytes) -> bool:
        await super().enter(value)
        with suppress(EtcdClientError):  # `wait` asks again
            answer = await self._etcd.range(oldest_first(self._line, with_values=True))
            return await self._is_in({item.key: item for item in answer.kvs})
        return False

    async def _check(self, *, wait: bool) -> bool:
        async with aclosing(follow(self._etcd, self._line)) as states:
            async for keys in states:
                if await self._is_in(keys):
                    return True
                if not wait:
                    break
        return False

    async def _is_in(self, keys: Keys) -> bool:
        """Whether it is in a round; it begins one where that can be done.  Raises SessionEnded."""
        last = keys.get(self._line + ROUND)
        members = members_of(last, self._line)
        if last and self.key in members:
            self.token, self._members = last.mod_revision, members
            return True
        if self.key not in keys:
            raise SessionEnded("the claim is gone")
        waiting = [keys[key] for key in keys if key not in members and key != self._line + ROUND]
        chosen = sorted(waiting, key=lambda claim: claim.create_revision)[: self._count]
        if (
            not members.isdisjoint(keys)
            or len(chosen) < self._count
            or keys[self.key].create_revision > chosen[-1].create_revision
        ):
            return False
        return await self._begin(chosen, last.mod_revision if last else 0)

    async def _begin(self, chosen: list[KeyValue], last: int) -> bool:
        """All who are chosen try it.  One succeeds, and the others see themselves in the round then."""
        owners = {key_text(claim.key.removeprefix(self._line)): key_text(claim.value) for claim in chosen}
        put = PutRequest(key=self._line + ROUND, value=value_bytes(owners))
        request = TxnRequest(compare=[self._is_round(last)], success=[RequestOp(request_put=put)])
        answer = await self._etcd.txn(request)
        if answer.succeeded:
            self.token, self._members = answer.header.revision, frozenset(claim.key for claim in chosen)
        return answer.succeeded

    def _is_round(self, revision: int) -> Compare:
        return Compare(key=self._line + ROUND, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)

    async def wait_for_others(self, timeout_s: float | None) -> None:
        """Until all of its round have left.  Raises TimeoutError, Refused, OutcomeUnknown."""
        await follow_until(self._etcd, self._line, self._members.isdisjoint, timeout_s)
        delete = DeleteRangeRequest(key=self._line + ROUND)
        with suppress(EtcdClientError):  # the next round does without
            await self._etcd.txn(
                TxnRequest(compare=[self._is_round(self.token)], success=[RequestOp(request_delete_range=delete)])
            )


def members_of(round_: KeyValue | None, line: bytes) -> frozenset[bytes]:
    """Claims of all who entered it."""
    return frozenset(line + name.encode() for name in json.loads(round_.value)) if round_ else frozenset()


class AsyncDoubleBarrier(AsyncBaseLock):
    """Made by `client.double_barrier`.  Its `async with` block begins and ends together with those of the others.

    An error ends the block at once, and the others do not wait for it.
    """

    def __init__(self, core: Core, name: str, count: int, ttl: float, timeout: float | None) -> None:
        if count < 1:
            raise ValueError(f"double barrier {name!r}: expected a count of at least 1, not {count}")
        super().__init__(core, f"a place in double barrier {name!r}", line_of("double-barriers", name), ttl, timeout)
        self._name = name
        self._count = count

    def _new_claim(self, session: Session, name: bytes) -> Participant:
        return Participant(self._core.etcd, session, self._line + name, self._line, self._count)

    def _divide(self, line: list[KeyValue]) -> tuple[list[KeyValue], list[KeyValue]]:
        members = members_of(next((item for item in line if item.key == self._line + ROUND), None), self._line)
        claims = [item for item in line if item.key != self._line + ROUND]
        return [item for item in claims if item.key in members], [item for item in claims if item.key not in members]

    enter = AsyncBaseLock.acquire

    async def leave(self, timeout: float | None = None) -> None:
        """Leave the round, and wait until the others have, `timeout` seconds at most (by default as for entering).

        Raises NotAcquired after the time limit: this participant has left then.  Raises LockLost where the others may
        have left earlier, RuntimeError outside a round, and Refused or OutcomeUnknown where the cluster is not reached.
        """
        participant = self._claim
        await self.release()
        await self._wait_for_others(participant, self._timeout_s if timeout is None else timeout)

    async def end_block(self, *, failed: bool) -> None:
        participant = self._claim
        await super().end_block(failed=failed)
        if participant is not None and not failed:
            await self._wait_for_others(participant, self._timeout_s)

    async def _wait_for_others(self, participant: Claim | None, timeout_s: float | None) -> None:
        assert isinstance(participant, Participant)
        try:
            await participant.wait_for_others(timeout_s)
        except TimeoutError:
            raise NotAcquired(f"double barrier {self._name!r}: others had not left after {timeout_s:g} s") from None


class DoubleBarrier(BaseLock[AsyncDoubleBarrier]):
    """Made by `client.double_barrier`.  Its `with` block begins and ends together with those of the others."""

    leave = waits(AsyncDoubleBarrier.leave)

    def enter(self, timeout: float | None = None) -> int:
        """As `acquire`."""
        return self.acquire(timeout)
