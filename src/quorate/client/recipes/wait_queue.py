"""A line of claims, oldest first: what locks, permits and elections have in common.

Who wants something puts a *claim* into its line: a key that ends with the client's session.  A claim is granted as soon
as fewer than `capacity` older ones are there.  The revision at which it was created is its *token*: it grows from one
holder to the next, so whatever the lock protects can refuse a holder that has been overtaken.

The layout is that of etcd's own locks (Go's `concurrency` package, `etcdctl lock`): all of them can stand in one line.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import ClientClosed, EtcdClientError
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import end_of_prefix
from quorate.client.shared.wait_timeout import has_passed
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import (
    Compare,
    DeleteRangeRequest,
    KeyValue,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

RETRY_DELAY_S: Final = 0.05
REFUSED_DELAY_S: Final = 0.5


def key_of(kind: str, name: str) -> bytes:
    if not isinstance(name, str):
        raise TypeError(f"{kind}: a name is text, not {name!r}")
    if not name:
        raise ValueError(f"{kind}: expected a name of at least one character")
    return f"quorate/{kind}/{name.replace('%', '%25').replace('/', '%2F')}".encode()


def line_of(kind: str, name: str) -> bytes:
    """The prefix of a line's claims.  No name is the beginning of another's."""
    return key_of(kind, name) + b"/"


@dataclass(frozen=True, slots=True)
class Contender:
    """Somebody in a line."""

    token: int
    owner: str
    """Who it is: the client's `name`, by default its host and process."""


def oldest_first(prefix: bytes, limit: int = 0, *, with_values: bool = False) -> RangeRequest:
    return RangeRequest(
        key=prefix,
        range_end=end_of_prefix(prefix),
        limit=limit,
        sort_order=RangeRequest.ASCEND,
        sort_target=RangeRequest.CREATE,
        keys_only=not with_values,
    )


async def revoke_claim(etcd: EtcdClient, claim: KeyValue) -> bool:
    """Remove another client's claim in a way that this client notices.  Return False if the claim is already gone."""
    same = Compare(key=claim.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=claim.create_revision)
    if not claim.key.endswith(b"/%x" % claim.lease):
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=claim.key))
        return (await etcd.txn(TxnRequest(compare=[same], success=[delete]))).succeeded
    # A holder that uses etcd's own recipe does not watch its key.  It only notices the end of its lease.
    if not (await etcd.read(etcd.txn, TxnRequest(compare=[same]))).succeeded:
        return False
    try:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=claim.lease))
    except EtcdClientError as error:
        if error.error is not EtcdError.LEASE_NOT_FOUND:
            raise
        return False
    return True


class Claim:
    """One's own place in a line.  `enter`, `wait`, and in any case `leave`."""

    def __init__(self, etcd: EtcdClient, session: Session, key: bytes, rivals: bytes, capacity: int) -> None:
        """It is granted while fewer than `capacity` older claims begin with `rivals`."""
        self._etcd = etcd
        self.session = session
        self.key = key
        self._rivals = rivals
        self._capacity = capacity
        self.token = 0
        """0 until `enter` has returned."""
        self.seen_revision = 0
        """The latest revision at which the key is known to have existed."""
        self.is_lost = False
        """True once the client knows that the key was deleted before `leave`, or that the session has ended."""

    @property
    def is_live(self) -> bool:
        """Whether the claim still exists, as far as this client knows."""
        return not self.is_lost and self.session.is_live

    async def enter(self, value: bytes) -> bool:
        """Stand in line; whether the claim was granted at once.  Raises SessionEnded, Refused, OutcomeUnknown."""
        # Counted before the claim is there, all rivals are older.  Every member does this work, so it must be little.
        rivals = RangeRequest(key=self._rivals, range_end=end_of_prefix(self._rivals), count_only=True)
        self.session.add_claim(self.key)
        commit = await self.session.once.commit(
            [
                RequestOp(request_range=rivals),
                RequestOp(request_put=PutRequest(key=self.key, value=value, lease=self.session.lease)),
            ]
        )
        self.token = self.seen_revision = commit.revision
        return bool(commit.responses) and commit.responses[0].response_range.count < self._capacity

    async def wait(self, deadline_s: float | None = None) -> bool:
        """Wait until the claim is granted.  Return False if a read after the deadline shows that it is not.

        Raises:
            SessionEnded: The claim no longer exists.
            Refused: The server rejected a request for a reason that is not transient.
        """
        if not has_passed(deadline_s):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s):
                    while not await self._check_with_retries(wait=True):
                        pass
                    return True
        return await self._check_with_retries(wait=False)

    async def _check_with_retries(self, *, wait: bool) -> bool:
        while True:
            try:
                return await self._check(wait=wait)
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                await asyncio.sleep(RETRY_DELAY_S)

    async def _check(self, *, wait: bool) -> bool:
        """Return whether the claim is granted.  With `wait`, False is returned only when that may have changed."""
        # Of several permits, anybody's may come free.  Of one, only who stands right in front matters: so a line of a
        # thousand does not wake whenever one leaves it.
        of_one = self._capacity == 1
        end = end_of_prefix(self._rivals)
        older = RangeRequest(
            key=self._rivals,
            range_end=end,
            limit=1 if of_one else 0,
            max_create_revision=self.token - 1,
            sort_order=RangeRequest.DESCEND,
            sort_target=RangeRequest.CREATE,
            keys_only=True,
        )
        in_line = Compare(key=self.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=self.token)
        answer = await self._etcd.txn(TxnRequest(compare=[in_line], success=[RequestOp(request_range=older)]))
        if not answer.succeeded:
            raise SessionEnded("the claim is gone")
        self.seen_revision = answer.header.revision
        before = {claim.key for claim in answer.responses[0].response_range.kvs}
        if len(before) < self._capacity or not wait:
            return len(before) < self._capacity

        def has_room(left: set[bytes]) -> bool:
            if self.key in left:
                raise SessionEnded("the claim is gone")
            before.difference_update(left)
            return len(before) < self._capacity

        key, range_end = (min(before), b"") if of_one else (self._rivals, end)
        if await wait_for_deletions(self._etcd, key, range_end, answer.header.revision, has_room):
            return not of_one
        return False

    async def leave(self) -> None:
        """Give the place up, however often that takes; it is given up in any case when the session ends."""
        is_first_attempt = True
        while self.session.is_live:
            try:
                if not self.token:
                    await self.session.once.settle()
                answer = await self._etcd.delete_range(DeleteRangeRequest(key=self.key))
                self.session.remove_claim(self.key)
                # The response can overtake the watch event of another client's deletion.
                self.is_lost |= is_first_attempt and not answer.deleted and self.session.is_live
                return
            except ClientClosed:
                return
            except EtcdClientError as error:
                is_first_attempt = False
                # Refused for good?  A full disk is made room on some day, and till then nobody else could have it.
                await asyncio.sleep(RETRY_DELAY_S if error.is_transient else REFUSED_DELAY_S)
