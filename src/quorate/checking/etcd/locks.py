"""Checks mutual exclusion and fencing for locks that are built on etcd keys and leases.

As in etcd's `concurrency` recipes, each contender creates a key, its *claim*, under a lease, and the oldest claim holds
the lock. The claim's create revision is both its position in the queue and its fencing token. A holder makes its writes
conditional on its claim still existing.
"""

from __future__ import annotations

from collections.abc import Iterator

from quorate.checking.etcd.descriptions import call_violation, is_change
from quorate.checking.etcd.model import is_in_range
from quorate.checking.etcd.order import RevisionOrder
from quorate.checking.etcd.records import Call, EtcdViolation, History, LockAcquisition, ResourceAccess
from quorate.net.wire.etcd.etcd_pb2 import Compare, TxnRequest


def check_locks(history: History, order: RevisionOrder) -> Iterator[EtcdViolation]:
    """Check that a lock has at most one holder at any revision, and that fencing tokens increase.

    The oldest claim remains the oldest until it is deleted, because later claims have higher create revisions. A fenced
    write is therefore valid if its claim was the oldest just before the write's revision. A former holder that has not
    noticed losing the lock may still access an external resource, which must reject it once it has seen a higher token.
    """
    by_token: dict[int, LockAcquisition] = {}
    for acquisition in history.acquisitions:
        first = by_token.setdefault(acquisition.token, acquisition)
        if first.claim != acquisition.claim:
            message = f"{first.claim!r} and {acquisition.claim!r} have the same token {acquisition.token}"
            yield EtcdViolation("locks", message, acquisition.at, acquisition.client)
        if not _is_oldest(acquisition, acquisition.held_revision, order):
            message = (
                f"{acquisition.claim!r} acquired the lock at revision {acquisition.held_revision}, but was not the "
                "oldest claim"
            )
            yield EtcdViolation("locks", message, acquisition.at, acquisition.client)
    by_fence = {(acquisition.token, acquisition.claim): acquisition for acquisition in history.acquisitions}
    for call in history.calls:
        revision = call.revision if is_change(call) else order.inferred_revisions.get(call, 0)
        fence = _fence_of(call)
        if not revision or fence is None or fence not in by_fence:
            continue
        if not _is_oldest(by_fence[fence], revision - 1, order):
            yield call_violation(
                "locks", call, f"was applied at revision {revision}, when its claim was not the oldest"
            )
    yield from _check_accesses(history.accesses, by_token)


def _is_oldest(acquisition: LockAcquisition, revision: int, order: RevisionOrder) -> bool:
    range_end = acquisition.lock[:-1] + bytes([acquisition.lock[-1] + 1])
    assert is_in_range(acquisition.claim, acquisition.lock, range_end)
    claims = order.keyspace.find(acquisition.lock, range_end, revision)
    oldest = min(claims, key=lambda item: item.create_revision, default=None)
    return oldest is not None and (oldest.key, oldest.create_revision) == (acquisition.claim, acquisition.token)


def _fence_of(call: Call) -> tuple[int, bytes] | None:
    """Return the token and claim key that a transaction is conditional on, or `None` if the call is not fenced."""
    if isinstance(call.request, TxnRequest):
        for compare in call.request.compare:
            if compare.target == Compare.CREATE and compare.result == Compare.EQUAL and compare.create_revision:
                return compare.create_revision, compare.key
    return None


def _check_accesses(accesses: list[ResourceAccess], by_token: dict[int, LockAcquisition]) -> Iterator[EtcdViolation]:
    highest_tokens: dict[bytes, int] = {}
    for access in accesses:
        if access.accepted:
            if access.token < highest_tokens.get(access.lock, 0):
                message = f"{access.lock!r}: token {access.token} was accepted after {highest_tokens[access.lock]}"
                yield EtcdViolation("locks", message, access.at, access.client)
            highest_tokens[access.lock] = max(highest_tokens.get(access.lock, 0), access.token)
        acquisition = by_token.get(access.token)
        if acquisition is None or acquisition.client != access.client:
            message = f"{access.lock!r}: {access.client} used token {access.token}, which it does not hold"
            yield EtcdViolation("locks", message, access.at, access.client)
