"""Validates KV requests before they reach consensus, with the same checks in the same order as etcd.

Source: `etcdserver/api/v3rpc/key.go` in etcd 3.4. INVALID_SORT_OPTION comes from 3.5, because 3.4 crashes on such a
request.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import Final

from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

TOTAL_OPS_FACTOR: Final = 16
"""A transaction, including its nested transactions, may have this many times the operations allowed in one branch.

etcd limits only the longest path through the nesting, which allows 1.5 MiB of operations. Validating that many would
stall the event loop.
"""
MAX_UNCOUNTED_BYTES: Final = 16 << 10
"""A transaction of this size is quick to decode, whatever it contains."""
_FIELDS_PER_OP: Final = 4
"""An operation is two fields on the wire. The rest is room for fields that a newer client may add."""
_LAST_SORT_ORDER: Final = max(RangeRequest.SortOrder.values())
_LAST_SORT_TARGET: Final = max(RangeRequest.SortTarget.values())


def check_range(request: RangeRequest) -> EtcdError | None:
    if not request.key:
        return EtcdError.EMPTY_KEY
    if not (0 <= request.sort_order <= _LAST_SORT_ORDER and 0 <= request.sort_target <= _LAST_SORT_TARGET):
        return EtcdError.INVALID_SORT_OPTION
    return None


def check_put(request: PutRequest) -> EtcdError | None:
    if not request.key:
        return EtcdError.EMPTY_KEY
    if request.ignore_value and request.value:
        return EtcdError.VALUE_PROVIDED
    if request.ignore_lease and request.lease:
        return EtcdError.LEASE_PROVIDED
    return None


def check_delete_range(request: DeleteRangeRequest) -> EtcdError | None:
    return None if request.key else EtcdError.EMPTY_KEY


def has_too_many_fields(message: bytes, max_ops: int) -> bool:
    """Return whether an encoded transaction has far more operations than `TxnValidator` allows.

    Decoding 750,000 empty operations takes 40 ms and 100 MB, and any client can send them without credentials. A
    malformed message is left to the decoder, which stops at the error.
    """
    if len(message) <= MAX_UNCOUNTED_BYTES:
        return False
    remaining = _FIELDS_PER_OP * TOTAL_OPS_FACTOR * max_ops
    pending = [(0, len(message), True)]
    while pending:
        position, end, is_txn = pending.pop()
        while position < end:
            remaining -= 1
            if remaining < 0:
                return True
            tag, position = _read_varint(message, position, end)
            wire_type = tag & 7
            if wire_type == 0:
                position = _read_varint(message, position, end)[1]
            elif wire_type in (1, 5):
                position += 8 if wire_type == 1 else 4
            elif wire_type == 2:
                size, position = _read_varint(message, position, end)
                # Fields 2 and 3 of a transaction are operations, and field 4 of an operation is a transaction.
                if tag >> 3 in ((2, 3) if is_txn else (4,)):
                    pending.append((position, min(position + size, end), not is_txn))
                position += size
    return False


def _read_varint(message: bytes, position: int, end: int) -> tuple[int, int]:
    """Return a varint and the position after it, or 0 and `end` if it is malformed."""
    value = shift = 0
    while position < end and shift < 70:
        byte = message[position]
        value |= (byte & 0x7F) << shift
        position += 1
        if byte < 0x80:
            return value, position
        shift += 7
    return 0, end


def is_serializable(request: TxnRequest) -> bool:
    """Return whether a read-only transaction consists entirely of serializable ranges, and so needs no read index."""
    operations = [op for branch in (request.success, request.failure) for op in branch]
    return bool(operations) and all(op.request_range.serializable for op in operations)


class TxnValidator:
    """Validates one etcd Txn request before it reaches consensus, and summarizes it in the same pass."""

    __slots__ = ("_has_deletes", "_max_ops", "_put_keys", "has_range_compare", "is_read_only", "operations")

    def __init__(self, max_ops: int) -> None:
        self._max_ops = max_ops
        self._put_keys: list[bytes] = []
        self._has_deletes = False
        self.operations = 0
        """The number of compares and operations in both branches, including nested ones."""
        self.has_range_compare = False
        self.is_read_only = True
        """Whether both branches contain only range requests, as in `store.txn.is_read_only`."""

    def check(self, request: TxnRequest) -> EtcdError | None:
        """Return an error if `request` has an invalid operation, has too many operations, or writes a key twice."""
        error = self._check_txn(request, self._max_ops)
        if error is not None or not self._may_have_duplicates():
            return error
        for branch in (request.success, request.failure):
            try:
                _collect_writes(branch)
            except _DuplicateKeyError:
                return EtcdError.DUPLICATE_KEY
        return None

    def _may_have_duplicates(self) -> bool:
        """Return False if no key can be written twice, whichever branches are taken."""
        count = len(self._put_keys)
        return (count > 0 and self._has_deletes) or (count > 1 and count > len(set(self._put_keys)))

    def _check_txn(self, txn: TxnRequest, max_ops: int) -> EtcdError | None:
        compares, success, failure = txn.compare, txn.success, txn.failure
        compare_count, success_count, failure_count = len(compares), len(success), len(failure)
        longest = max(compare_count, max(success_count, failure_count))
        self.operations += compare_count + success_count + failure_count
        if longest > max_ops or self.operations > TOTAL_OPS_FACTOR * self._max_ops:
            return EtcdError.TOO_MANY_OPS
        # Slicing is faster than iterating over a repeated protobuf field, which ends with an expensive `IndexError`.
        for compare in compares[:]:
            if not compare.key:
                return EtcdError.EMPTY_KEY
            if compare.range_end:
                self.has_range_compare = True
        for op in success[:] + failure[:]:
            error = self._check_op(op, max_ops - longest)
            if error is not None:
                return error
        return None

    def _check_op(self, op: RequestOp, max_ops: int) -> EtcdError | None:
        op_type = op.WhichOneof("request")
        if op_type == "request_range":
            return check_range(op.request_range)
        self.is_read_only = False
        if op_type == "request_put":
            put = op.request_put
            self._put_keys.append(put.key)
            return check_put(put)
        if op_type == "request_delete_range":
            self._has_deletes = True
            return check_delete_range(op.request_delete_range)
        if op_type == "request_txn":
            return self._check_txn(op.request_txn, max_ops)
        return EtcdError.KEY_NOT_FOUND


class _DuplicateKeyError(Exception):
    """A transaction puts a key twice, or both puts and deletes it."""


def _collect_writes(branch: Iterable[RequestOp]) -> tuple[set[bytes], _IntervalSet]:
    """Return the keys that `branch` puts and the ranges that it deletes. Raises `_DuplicateKeyError` on a conflict.

    A nested transaction runs only one of its branches, so both may put the same key. As in etcd, a nested put is
    checked against the deletions of earlier nested transactions, but not of later ones.
    """
    operations = [(op.WhichOneof("request"), op) for op in branch]
    deleted = _IntervalSet()
    for op_type, op in operations:
        if op_type == "request_delete_range":
            deleted.add(op.request_delete_range.key, op.request_delete_range.range_end)
    put_keys: set[bytes] = set()
    for op_type, op in operations:
        if op_type == "request_txn":
            txn = op.request_txn
            nested = [
                _collect_writes(nested_branch[:]) for nested_branch in (txn.success, txn.failure) if nested_branch
            ]
            if nested:
                _add_put_keys(put_keys, nested[0][0] | nested[-1][0], deleted)
            for _, nested_deleted in nested:
                deleted.update(nested_deleted)
    keys = [op.request_put.key for op_type, op in operations if op_type == "request_put"]
    if len(direct_keys := set(keys)) < len(keys):
        raise _DuplicateKeyError
    _add_put_keys(put_keys, direct_keys, deleted)
    return put_keys, deleted


def _add_put_keys(put_keys: set[bytes], new_keys: set[bytes], deleted: _IntervalSet) -> None:
    """Add `new_keys` to `put_keys`. Raises `_DuplicateKeyError` if any of them is already put or deleted."""
    if not put_keys.isdisjoint(new_keys) or (deleted and any(key in deleted for key in new_keys)):
        raise _DuplicateKeyError
    put_keys |= new_keys


class _IntervalSet:
    """A set of keys stored as disjoint half-open intervals, for finding duplicate writes in an etcd transaction."""

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []

    def add(self, key: bytes, range_end: bytes) -> None:
        """Add the range from `key` to `range_end`, or only `key` if `range_end` is empty.

        A `range_end` of one zero byte normally means all keys from `key` on. In this check etcd compares it literally,
        which gives an empty interval. A transaction may therefore delete all keys from `key` on and also put one of
        them.
        """
        self._add(key, range_end or key + b"\0")

    def _add(self, start: bytes, end: bytes) -> None:
        if start >= end:
            return
        first = bisect_left(self._ends, start)
        last = bisect_right(self._starts, end)
        if first < last:
            start, end = min(start, self._starts[first]), max(end, self._ends[last - 1])
        self._starts[first:last] = [start]
        self._ends[first:last] = [end]

    def update(self, other: _IntervalSet) -> None:
        for start, end in zip(other._starts, other._ends, strict=True):
            self._add(start, end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __contains__(self, key: bytes) -> bool:
        index = bisect_right(self._starts, key) - 1
        return index >= 0 and key < self._ends[index]
