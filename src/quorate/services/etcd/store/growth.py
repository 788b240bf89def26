"""Estimates how an etcd write would grow the live data, for the quota policy.

The estimate compares the request with the node's current keys, so commands that are applied first can change the
actual growth. A transaction counts like the worse of its branches.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Final, NamedTuple

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.mvcc.key_value import KeyVersion, size_bytes
from quorate.services.etcd.mvcc.keyspace import MAX_REVISION, Keyspace
from quorate.services.etcd.mvcc.lease_table import LEASE_OVERHEAD_BYTES
from quorate.services.etcd.mvcc.range import parse_range_end
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.txn import ABSENT, requires_missing_key

MAX_SCANNED_KEYS: Final = 1_000
"""Bounds the work of an estimate. Further keys in deleted ranges do not count as freed."""
COUNTER_BYTES: Final = 16
"""A value that grows by no more than this, as when it gains a counter or a digit, counts as replaced."""


class GrowthKind(enum.IntEnum):
    """The ways in which a write can grow the data, from the least to the most lasting."""

    REPLACEMENT = 0
    """The write only moves, replaces or deletes keys."""
    LEASED = 1
    """The write adds a lease, or data that ends with a lease."""
    LARGER_VALUES = 2
    """The write enlarges the values of keys without a lease."""
    NEW_KEYS = 3
    """The write adds keys without a lease."""


class Growth(NamedTuple):
    """The kind and the size of a write's net growth. The size is never negative."""

    kind: GrowthKind
    size_bytes: int


class GrowthEstimator:
    """Estimates the growth by one validated put, transaction or lease grant."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._deleted_keys: set[bytes] = set()
        self._remaining_keys = MAX_SCANNED_KEYS

    def estimate(self, command: bytes) -> Growth:
        if command[:1] == commands.GRANT:
            return Growth(GrowthKind.LEASED, LEASE_OVERHEAD_BYTES)
        if command[:1] == commands.PUT:
            return self._estimate_branch([pb.RequestOp(request_put=pb.PutRequest.FromString(command[1:]))])
        return self._estimate_txn(pb.TxnRequest.FromString(command[1:]))

    def _estimate_txn(self, txn: pb.TxnRequest) -> Growth:
        # If another client has already moved the key, a conditional move writes nothing instead of adding a key.
        success = self._estimate_branch(() if requires_missing_key(self._keyspace, txn) else txn.success[:])
        failure = self._estimate_branch(txn.failure[:])
        return Growth(max(success.kind, failure.kind), max(success.size_bytes, failure.size_bytes))

    def _estimate_branch(self, operations: Iterable[pb.RequestOp]) -> Growth:
        added: list[KeyVersion] = []
        removed: list[KeyVersion] = []
        parts: list[Growth] = []
        for operation in operations:
            if operation.HasField("request_put"):
                put = operation.request_put
                previous = self._keyspace.latest(put.key) or ABSENT
                value = previous.value if put.ignore_value else put.value
                added.append(KeyVersion(put.key, value, 0, 0, 1, previous.lease if put.ignore_lease else put.lease))
                if previous is not ABSENT:
                    removed.append(previous)
            elif operation.HasField("request_delete_range"):
                removed += self._newly_deleted(operation.request_delete_range)
            elif operation.HasField("request_txn"):
                parts.append(self._estimate_txn(operation.request_txn))
        parts.append(_net_growth(added, removed))
        return Growth(max(part.kind for part in parts), sum(part.size_bytes for part in parts))

    def _newly_deleted(self, request: pb.DeleteRangeRequest) -> list[KeyVersion]:
        """Return the versions that a deletion removes, except those that an earlier deletion has already counted."""
        keys = [request.key]
        if request.range_end:
            keys = self._keyspace.live_keys.take(request.key, parse_range_end(request.range_end), self._remaining_keys)
            self._remaining_keys -= len(keys)
        keys = [key for key in keys if key not in self._deleted_keys]
        self._deleted_keys.update(keys)
        return self._keyspace.get_many(keys, MAX_REVISION)


def _net_growth(added: list[KeyVersion], removed: list[KeyVersion]) -> Growth:
    new, old = ([version for version in versions if not version.lease] for versions in (added, removed))
    total_bytes = sum(map(size_bytes, added)) - sum(map(size_bytes, removed))
    unleased_bytes = sum(map(size_bytes, new)) - sum(map(size_bytes, old))
    if len(new) > len(old) and unleased_bytes > 0:
        kind = GrowthKind.NEW_KEYS
    elif sum(len(version.value) - COUNTER_BYTES for version in new) > sum(len(version.value) for version in old):
        kind = GrowthKind.LARGER_VALUES
    else:
        kind = GrowthKind.LEASED if total_bytes > max(unleased_bytes, 0) else GrowthKind.REPLACEMENT
    return Growth(kind, max(total_bytes, 0))
