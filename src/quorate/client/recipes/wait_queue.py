"""The FIFO wait queue on which locks, semaphores and elections are built.

A client joins the queue by writing a *claim*: a key under the queue's prefix that is attached to the client's session
lease. A claim is granted once fewer than `capacity` older claims exist. Its create revision is the *fencing token*.
Tokens increase from one holder to the next, so the protected resource can reject a holder that has been superseded.

A waiter needs a live session, and one consistent state that shows its own claim and fewer than `capacity` older ones.
That state need not be the latest, because an older claim can never be added. The waiter therefore reads its member's
local state, and a handover takes no quorum round besides the release itself.

The key layout matches etcd's own locks (Go's `concurrency` package and `etcdctl lock`), so those clients can share a
queue with ours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientClosed, EtcdClientError
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import prefix_range_end
from quorate.client.shared.wait_timeout import has_passed
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    KeyValue,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)

REJECTED_RETRY_DELAY_S: Final = 0.5
RECIPE_KINDS: Final = (
    "barriers",
    "celery-beat",
    "config",
    "counters",
    "cron",
    "double-barriers",
    "elections",
    "limits",
    "locks",
    "queues",
    "rwlocks",
    "semaphores",
    "services",
    "twophase",
)
"""The kinds of recipes that store keys. `quorate auth` grants an application its own names of each kind."""


def recipe_key(kind: str, name: str) -> bytes:
    """Return the key `quorate/KIND/NAME`, with `%` and `/` escaped in the name."""
    assert kind in RECIPE_KINDS
    if not isinstance(name, str):
        raise TypeError(f"{kind}: the name must be a string, not {name!r}")
    if not name:
        raise ValueError(f"{kind}: expected a name of at least one character")
    return f"quorate/{kind}/{name.replace('%', '%25').replace('/', '%2F')}".encode()


def recipe_prefix(kind: str, name: str) -> bytes:
    """Return the prefix of a recipe's keys. The prefixes of different names never overlap."""
    return recipe_key(kind, name) + b"/"


@dataclass(frozen=True, slots=True)
class Contender:
    """A client that holds or waits for a lock, permit or leadership.

    Attributes:
        token: The fencing token of its claim.
    """

    token: int
    owner: str
    """The client's `name`, by default its host name and process ID. In an election, the candidate's value."""


def range_oldest_first(prefix: bytes, limit: int = 0, *, with_values: bool = False) -> RangeRequest:
    """Return a request that reads the keys under `prefix` in creation order. A `limit` of 0 reads all of them."""
    return RangeRequest(
        key=prefix,
        range_end=prefix_range_end(prefix),
        limit=limit,
        sort_order=RangeRequest.ASCEND,
        sort_target=RangeRequest.CREATE,
        keys_only=not with_values,
    )


def range_predecessors(prefix: bytes, token: int, limit: int) -> RangeRequest:
    """Return a request that reads the `limit` newest keys under `prefix` that were created before `token`."""
    request = range_oldest_first(prefix, limit)
    request.sort_order, request.max_create_revision = RangeRequest.DESCEND, token - 1
    return request


async def read_at_least(
    etcd: EtcdClient, make_request: Callable[[bool], TxnRequest], min_revision: int | None
) -> TxnResponse:
    """Read the member's local state if that has reached `min_revision`, and otherwise the latest state.

    The argument of `make_request` says whether the read is serializable.
    """
    if min_revision is not None:
        response = await etcd.read(etcd.txn, make_request(True))
        # The client may have switched to a member that lags, and perhaps does not even have the claim yet.
        if response.header.revision >= min_revision:
            return response
    return await etcd.read(etcd.txn, make_request(False))


async def revoke_claim(etcd: EtcdClient, claim: KeyValue) -> bool:
    """Remove another client's claim in a way that its owner notices. Return False if the claim is already gone."""
    is_same_claim = Compare(
        key=claim.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=claim.create_revision
    )
    if not claim.key.endswith(b"/%x" % claim.lease):
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=claim.key))
        return (await etcd.txn(TxnRequest(compare=[is_same_claim], success=[delete]))).succeeded
    # A holder that uses etcd's own recipe does not watch its key.  It only notices the end of its lease.
    if not (await etcd.read(etcd.txn, TxnRequest(compare=[is_same_claim]))).succeeded:
        return False
    try:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=claim.lease))
    except EtcdClientError as error:
        if error.error is not EtcdError.LEASE_NOT_FOUND:
            raise
        return False
    return True


class Claim:
    """This client's key in the FIFO wait queue of a distributed lock, semaphore or election.

    Call `enqueue`, then `wait`, and always `withdraw` at the end. This class waits until no older claim exists. For a
    capacity above 1, a subclass overrides `_check`.
    """

    def __init__(self, etcd: EtcdClient, session: Session, key: bytes, conflict_prefix: bytes, capacity: int) -> None:
        """The claim is granted once fewer than `capacity` older claims start with `conflict_prefix`."""
        self._etcd = etcd
        self.session = session
        self.key = key
        self._conflict_prefix = conflict_prefix
        self._capacity = capacity
        self.token = 0
        """The fencing token, or 0 until `enqueue` has returned."""
        self.seen_revision = 0
        """The latest revision at which the key is known to have existed."""
        self._min_read_revision: int | None = None
        """The revision of the last known change to the queue, or `None` if the watch may have missed a change."""
        self.is_lost = False
        """True once the client knows that the key was deleted before `withdraw`, or that the session has ended."""

    @property
    def is_live(self) -> bool:
        """Whether the claim still exists, as far as this client knows."""
        return not self.is_lost and self.session.is_live

    async def enqueue(self, value: bytes, replaced_keys: Iterable[bytes] = ()) -> bool:
        """Write the claim, atomically delete `replaced_keys`, and return whether it is known to be granted immediately.

        Raises:
            SessionEnded: The session ended.
            Refused: The claim was not written.
            OutcomeUnknown: The claim may have been written.
        """
        # The count precedes the put, so it includes only older claims. Every member executes it, so it must be cheap.
        count_conflicts = RangeRequest(
            key=self._conflict_prefix, range_end=prefix_range_end(self._conflict_prefix), count_only=True
        )
        self.session.add_claim(self.key)
        commit = await self.session.exactly_once.commit(
            [
                RequestOp(request_range=count_conflicts),
                RequestOp(request_put=PutRequest(key=self.key, value=value, lease=self.session.lease)),
                *(RequestOp(request_delete_range=DeleteRangeRequest(key=key)) for key in replaced_keys),
            ]
        )
        self.token = self.seen_revision = self._min_read_revision = commit.revision
        return bool(commit.responses) and commit.responses[0].response_range.count < self._capacity

    async def wait(self, deadline_s: float | None = None) -> bool:
        """Wait until the claim is granted. Return False if a read after the deadline shows that it is not.

        Raises:
            SessionEnded: The claim no longer exists, or its session has expired.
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
        backoff = self._etcd.backoff()
        while True:
            try:
                return await self._check(wait=wait)
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                await backoff.sleep()

    async def _check(self, *, wait: bool) -> bool:
        """Return whether the claim is granted. With `wait`, block until it is granted or needs to be checked again."""
        # A caller that does not wait reports that the lock is taken, which only a linearizable read can show.
        response = await read_at_least(self._etcd, self._queue_request, self._min_read_revision if wait else None)
        if not response.succeeded:
            raise SessionEnded("the claim was deleted")
        self.seen_revision = response.header.revision
        predecessors = response.responses[0].response_range.kvs
        if not predecessors or not wait:
            self._require_live_session()
            return not predecessors
        # Watch only the immediate predecessor, so that a release does not wake all waiters. Its deletion proves
        # nothing: it may have given up while an older claim remains, and this claim may be gone too.
        self._min_read_revision = await wait_for_deletions(self._etcd, predecessors[0].key, b"", self.seen_revision)
        return False

    def _require_live_session(self) -> None:
        if not self.session.is_live:
            # The lease may have expired since the read, and after a pause the session's timer may not have run yet.
            raise SessionEnded("the session has expired")

    def _queue_request(self, serializable: bool) -> TxnRequest:
        """Return a transaction that succeeds if this claim exists, and then reads its predecessor."""
        is_queued = Compare(key=self.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=self.token)
        read_predecessor = range_predecessors(self._conflict_prefix, self.token, 1)
        read_predecessor.serializable = serializable
        return TxnRequest(compare=[is_queued], success=[RequestOp(request_range=read_predecessor)])

    async def withdraw(self) -> None:
        """Delete the claim, retrying until that succeeds or the session ends, which also deletes it."""
        is_first_attempt = True
        backoff = self._etcd.backoff()
        while self.session.is_live:
            try:
                if not self.token:
                    await self.session.exactly_once.fence_abandoned()
                # No other call uses this key. If another client has recreated it, it would only block the queue.
                response = await self._etcd.delete_range(DeleteRangeRequest(key=self.key, prev_kv=True))
                self.session.remove_claim(self.key)
                # The response can overtake the watch event of another client's deletion.
                was_intact = any(item.create_revision <= self.token for item in response.prev_kvs)
                self.is_lost |= is_first_attempt and not was_intact and self.session.is_live
                return
            except EtcdClientClosed:
                return
            except EtcdClientError as error:
                is_first_attempt = False
                # Retry even a non-transient error. A full disk may be freed later, and until the claim is deleted it
                # blocks all other clients.
                await asyncio.sleep(backoff.next_delay_s() if error.is_transient else REJECTED_RETRY_DELAY_S)
