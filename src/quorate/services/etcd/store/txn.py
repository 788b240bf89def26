"""Evaluates etcd transactions: the compares select a branch, whose operations all run in one revision.

All compares, including those of nested transactions, and all checks that can fail run before the first write. A
transaction therefore either fails without any effect or runs completely.

A read in a transaction sees the writes that precede it. A single key is looked up immediately. A range read is only
recorded, and the responding node executes it later (see `lazy_response`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import takewhile
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from quorate.common.runtime.steps import STEP_ITEMS, Steps, batches, sort_keys
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.fast_encode import bytes_field, integer_field
from quorate.services.api import Cost
from quorate.services.etcd.mvcc.costs import SORT_CHUNK_COST
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import MAX_REVISION, Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.range import parse_range_end
from quorate.services.etcd.mvcc.read_view import ReadView
from quorate.services.etcd.store import lazy_response

MAX_COMPARE_COST: Final = 10_000
"""The compare cost that a transaction may spend without a pause, which is a few milliseconds. Each version costs one
unit, plus one per KiB of value compared.
"""
MAX_STEPPED_COMPARE_COST: Final = 500_000
"""The corresponding limit for `compare_in_steps`. The event loop keeps running, but later writes wait for a fraction of
a second.
"""
COMPARE_COST_PER_STEP: Final = 1_000
ABSENT: Final = KeyVersion(b"", b"", 0, 0, 0, 0)
"""The version that compares use for a key that does not exist."""

COMPARE_BATCH_SIZE: Final = 32
ITEM_COST: Final = 4
"""The cost of a compare, a deletion, a put with `prev_kv` or a nested transaction, in compared versions."""
MAX_UNTHROTTLED_VERSIONS: Final = 128
MAX_UNTHROTTLED_OPERATIONS: Final = 32
"""A transaction within both limits is admitted like a put. A range compare exceeds them, unless it only tests that
its range is empty.
"""
RANGE_DELETION_COST: Final = 4 * ITEM_COST
MAX_SMALL_OPERATIONS: Final = MAX_UNTHROTTLED_VERSIONS // RANGE_DELETION_COST
"""A transaction with no more compares and operations, and without a range compare, is always within both limits."""
MIN_SCAN_OPERATIONS: Final = 250
"""A transaction that exceeds `MAX_UNTHROTTLED_VERSIONS` counts as at least this many operations. Its estimate may be
far too low, because earlier commands can fill a range before the compare is applied.
"""
LAZY_DELETE_SPEEDUP: Final = 5
"""Deleting this many keys lazily takes as long as deleting one key with an immediate index update."""
SCANNED_KEYS_PER_SORTED_KEY: Final = 8
"""Scanning this many already sorted keys takes as long as sorting one key."""
_COMPARE_FIELDS: Final[Mapping[int, str]] = MappingProxyType(
    {
        pb.Compare.VERSION: "version",
        pb.Compare.CREATE: "create_revision",
        pb.Compare.MOD: "mod_revision",
        pb.Compare.VALUE: "value",
        pb.Compare.LEASE: "lease",
    }
)
"""The attribute for each compare target. It has the same name in `KeyVersion` and in `Compare`."""
_COMPARE_OPERATORS: Final[Mapping[int, Callable[[Any, Any], bool]]] = MappingProxyType(
    {
        pb.Compare.EQUAL: operator.eq,
        pb.Compare.NOT_EQUAL: operator.ne,
        pb.Compare.GREATER: operator.gt,
        pb.Compare.LESS: operator.lt,
    }
)


class TxnPlan:
    """An etcd transaction after its compares were evaluated: the chosen branch and the operations to run."""

    __slots__ = ("may_pause", "ops", "requests", "succeeded")

    def __init__(self, succeeded: bool) -> None:
        self.succeeded = succeeded
        self.ops: list[PlannedOp] = []
        self.requests: list[Request] = []
        """All requests in order, including those of nested transactions but excluding plain puts."""
        self.may_pause = False
        """Whether there is a deletion or a nested transaction, which need `TxnExecutor.run_in_steps`."""

    def add(self, request: Request) -> None:
        self.ops.append(request)
        self.requests.append(request)


Request: TypeAlias = pb.RangeRequest | pb.PutRequest | pb.DeleteRangeRequest
PlainPuts: TypeAlias = list[tuple[bytes, bytes]]
"""The keys and values of consecutive puts without options. They cannot fail, and are applied as one batch."""
PlannedOp: TypeAlias = Request | PlainPuts | TxnPlan


def is_read_only(request: pb.TxnRequest) -> bool:
    """Return whether both branches contain only range requests, so that the transaction needs no log entry."""
    return _has_only_ranges(request.success[:]) and _has_only_ranges(request.failure[:])


def _has_only_ranges(branch: list[pb.RequestOp]) -> bool:
    return all(operation.HasField("request_range") for operation in branch)


def has_puts(request: pb.TxnRequest) -> bool:
    """Return whether either branch contains a put, at any depth."""
    return any(
        operation.HasField("request_put") or (operation.HasField("request_txn") and has_puts(operation.request_txn))
        for branch in (request.success, request.failure)
        for operation in branch
    )


def requires_missing_key(keyspace: Keyspace, request: pb.TxnRequest) -> bool:
    """Return whether one of the transaction's compares would fail now because its key does not exist."""
    return any(
        not compare.range_end and keyspace.latest(compare.key) is None and not _Predicate(compare).holds_if_absent()
        for compare in request.compare[:]
    )


def estimate_cost(keyspace: Keyspace, request: pb.TxnRequest) -> Cost | None:
    """Estimate the cost of both branches if the transaction were applied now. Return None if it is negligible.

    Scanning is measured in compared versions. Puts without `prev_kv`, reads and the number of deleted keys do not count
    toward it.
    """
    operations = versions = 0
    pending = [request]
    while pending:
        txn = pending.pop()
        has_emptiness_test = False
        # Iterate over slices, because iterating over a protobuf field ends with a costly IndexError.
        for compare in txn.compare[:]:
            operations += 1
            versions += ITEM_COST
            if compare.range_end and _is_emptiness_test(compare):
                has_emptiness_test = True
            elif compare.range_end and versions < MAX_STEPPED_COMPARE_COST:
                versions += MAX_UNTHROTTLED_VERSIONS + _range_cost(keyspace, compare)
        # The first such test that finds a live key reads one batch and ends the compares, however large its range.
        versions += COMPARE_BATCH_SIZE * has_emptiness_test
        for operation in txn.success[:] + txn.failure[:]:
            operations += 1
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                versions += ITEM_COST * operation.request_put.prev_kv
            elif kind == "request_delete_range":
                versions += RANGE_DELETION_COST if operation.request_delete_range.range_end else ITEM_COST
            elif kind == "request_txn":
                versions += ITEM_COST
                pending.append(operation.request_txn)
    if versions > MAX_UNTHROTTLED_VERSIONS:
        return Cost(max(operations, MIN_SCAN_OPERATIONS), min(versions, MAX_STEPPED_COMPARE_COST))
    return Cost(operations) if operations > MAX_UNTHROTTLED_OPERATIONS else None


def _is_emptiness_test(compare: pb.Compare) -> bool:
    return compare.target == pb.Compare.CREATE and compare.result == pb.Compare.EQUAL and not compare.create_revision


def _range_cost(keyspace: Keyspace, compare: pb.Compare) -> int:
    end = parse_range_end(compare.range_end)
    cost = keyspace.live_keys.count(compare.key, end) * (1 + (len(compare.value) >> 10))
    if cost <= MAX_COMPARE_COST:
        return cost
    # A test for an empty range ends at the first key, however large the range is.
    first = keyspace.get_many(keyspace.live_keys.take(compare.key, end, 1), MAX_REVISION)
    return cost if all(map(_Predicate(compare).holds, first)) else MAX_COMPARE_COST


class TxnPlanner:
    """Evaluates a transaction's compares to choose the branch that runs, without changing the keyspace."""

    def __init__(self, keyspace: Keyspace, outcomes: Iterator[bool] | None = None) -> None:
        """Create a planner.

        Pass the results of `compare_in_steps` as `outcomes` if it already evaluated the compares.
        """
        self._keyspace = keyspace
        self._outcomes = outcomes
        self.compare_cost = 0
        """The cost so far, in the units of `MAX_COMPARE_COST`."""
        self.operations = 0
        """The number of compares and operations on the chosen branches, including nested ones."""

    def plan(self, request: pb.TxnRequest) -> TxnPlan:
        """Evaluate the compares of `request` and return the operations to run.

        Raises:
            EtcdRequestError: TOO_MUCH_TO_COMPARE if the compares exceed `MAX_COMPARE_COST`, or KEY_NOT_FOUND if an
                operation is empty (as in etcd).
        """
        compares = request.compare[:]
        succeeded = (
            all(self._evaluate(compare) for compare in compares) if self._outcomes is None else next(self._outcomes)
        )
        branch = request.success[:] if succeeded else request.failure[:]
        self.operations += len(compares) + len(branch)
        plan = TxnPlan(succeeded)
        puts: PlainPuts | None = None
        for operation in branch:
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                put = operation.request_put
                if not (put.lease or put.prev_kv or put.ignore_value or put.ignore_lease):
                    if puts is None:
                        puts = []
                        plan.ops.append(puts)
                    puts.append((put.key, put.value))
                    continue
                plan.add(put)
            elif kind == "request_range":
                plan.add(operation.request_range)
            elif kind == "request_delete_range":
                plan.add(operation.request_delete_range)
                plan.may_pause = True
            elif kind == "request_txn":
                nested = self.plan(operation.request_txn)
                plan.ops.append(nested)
                plan.requests += nested.requests
                plan.may_pause = True
            else:
                raise EtcdRequestError(EtcdError.KEY_NOT_FOUND)
            puts = None
        return plan

    def _evaluate(self, compare: pb.Compare) -> bool:
        """Return whether `compare` holds for every key in its range.

        An empty range is compared as one absent key, for which a value compare always fails.
        """
        keyspace, predicate = self._keyspace, _Predicate(compare)
        if not compare.range_end:
            version = keyspace.latest(compare.key)
            return predicate.holds_if_absent() if version is None else self._all_hold(predicate, [version])
        has_keys = False
        live_keys = keyspace.live_keys.iter_range(compare.key, parse_range_end(compare.range_end))
        for keys in batches(live_keys, COMPARE_BATCH_SIZE):
            if not self._all_hold(predicate, keyspace.get_many(keys, MAX_REVISION)):
                return False
            has_keys = True
        return has_keys or predicate.holds_if_absent()

    def _all_hold(self, predicate: _Predicate, versions: list[KeyVersion]) -> bool:
        self.compare_cost += predicate.cost(versions)
        if not all(predicate.holds(version) for version in versions):
            return False
        if self.compare_cost > MAX_COMPARE_COST:
            raise EtcdRequestError(EtcdError.TOO_MUCH_TO_COMPARE)
        return True


def compare_in_steps(view: ReadView, request: pb.TxnRequest) -> Steps[list[bool]]:
    """Evaluate compares that are too expensive for `TxnPlanner`, pausing between steps.

    Returns:
        Whether the compares hold, for the transaction and then for each nested one that is reached, depth first.

    Raises:
        EtcdRequestError: The versions that satisfy the compares cost more than `MAX_STEPPED_COMPARE_COST`.
    """
    outcomes: list[bool] = []
    budget, pending = MAX_STEPPED_COMPARE_COST, [request]
    while pending:
        txn, succeeded = pending.pop(), True
        for compare in txn.compare:
            succeeded, cost = yield from _evaluate_in_steps(view, compare, budget)
            budget -= cost
            if not succeeded:
                break
        outcomes.append(succeeded)
        branch = txn.success if succeeded else txn.failure
        pending += reversed([operation.request_txn for operation in branch if operation.HasField("request_txn")])
    return outcomes


def _evaluate_in_steps(view: ReadView, compare: pb.Compare, budget: int) -> Steps[tuple[bool, int]]:
    """Return whether a compare holds, and its cost. Neither depends on how the keys are split into steps."""
    predicate, value_bytes, cost = _Predicate(compare), len(compare.value), 0
    keys: Iterable[bytes] = [compare.key]
    if compare.range_end:
        keys, _ = yield from view.range_keys(compare.key, parse_range_end(compare.range_end), None, False)
    for batch in batches(keys, max(COMPARE_COST_PER_STEP // (1 + (value_bytes >> 10)), 1)):
        versions = view.get_many(batch)
        passed = [*takewhile(predicate.holds, versions)]
        passed_cost = predicate.cost(passed)
        cost += passed_cost
        if cost > budget:
            raise EtcdRequestError(EtcdError.TOO_MUCH_TO_COMPARE)
        yield len(batch) - len(passed) + passed_cost
        if len(passed) < len(versions):
            return False, cost
    return cost > 0 or predicate.holds_if_absent(), cost


class _Predicate:
    """Tests whether versions satisfy one compare of an etcd transaction."""

    __slots__ = ("_field", "_operand", "_operator", "_value_bytes")

    def __init__(self, compare: pb.Compare) -> None:
        self._operator = _COMPARE_OPERATORS.get(compare.result)
        self._field = field = _COMPARE_FIELDS.get(compare.target)
        # As in etcd, the operand is the default value if the compare sets a field that does not match its target.
        self._operand: Any = 0 if field is None else getattr(compare, field)
        self._value_bytes = len(compare.value)

    def holds(self, version: KeyVersion) -> bool:
        field = self._field
        return self._operator is None or self._operator(0 if field is None else getattr(version, field), self._operand)

    def holds_if_absent(self) -> bool:
        return self._field != "value" and self.holds(ABSENT)

    def cost(self, versions: list[KeyVersion]) -> int:
        """Return the cost of comparing `versions`, in the units of `MAX_COMPARE_COST`."""
        if not self._value_bytes:
            return len(versions)
        return len(versions) + sum([min(len(version.value), self._value_bytes) >> 10 for version in versions])


def find_error(keyspace: Keyspace, plan: TxnPlan, revision: int, compacted_revision: int) -> EtcdError | None:
    """Return the error that the plan would fail with, or None. As in etcd, puts are checked before ranges."""
    for request in plan.requests:
        if isinstance(request, pb.PutRequest):
            if (request.ignore_value or request.ignore_lease) and keyspace.latest(request.key) is None:
                return EtcdError.KEY_NOT_FOUND
            if request.lease and request.lease not in keyspace.leases:
                return EtcdError.LEASE_NOT_FOUND
    for request in plan.requests:
        if isinstance(request, pb.RangeRequest) and request.revision:
            # Unlike elsewhere, etcd does not treat a negative revision as the current one here.
            if request.revision > revision:
                return EtcdError.FUTURE_REVISION
            if request.revision < compacted_revision:
                return EtcdError.COMPACTED
    return None


def estimate_deleted_keys(keyspace: Keyspace, plan: TxnPlan) -> int:
    """Return an upper bound on the keys that the plan deletes. Overlapping ranges are counted twice."""
    deletions = (request for request in plan.requests if isinstance(request, pb.DeleteRangeRequest))
    return sum(count_keys(keyspace, request) for request in deletions)


class TxnExecutor:
    """Applies a planned etcd transaction or a single deletion to the keyspace, in one new revision."""

    def __init__(self, keyspace: Keyspace, revision: int, delete_batch_size: int) -> None:
        self._keyspace = keyspace
        self._base_revision = revision
        self._delete_batch_size = delete_batch_size
        self._oldest_revision: int | None = None
        """The oldest revision that the lazy response will read."""
        self.change_count = 0
        self._changes_at_last_pause = 0
        """The value of `change_count` when the executor last yielded."""

    @property
    def revision(self) -> int:
        """The revision for response headers, which is the new one as soon as a key has changed."""
        return self._base_revision + bool(self.change_count)

    def make_response(self, content: lazy_response.WriteResult | lazy_response.TxnResult) -> lazy_response.LazyResponse:
        return lazy_response.LazyResponse(self._base_revision, self.change_count, content, self._oldest_revision)

    def run(self, plan: TxnPlan) -> lazy_response.TxnResult:
        """Execute the operations of a plan that cannot pause, in order."""
        return lazy_response.TxnResult(plan.succeeded, [self._put_or_read(op) for op in plan.ops])

    def run_in_steps(self, plan: TxnPlan) -> Steps[lazy_response.TxnResult]:
        """Execute the operations of any plan in order. Only large deletions pause."""
        results: list[lazy_response.OpResult] = []
        for op in plan.ops:
            if isinstance(op, TxnPlan):
                nested = yield from self.run_in_steps(op)
                results.append(nested)
            elif isinstance(op, pb.DeleteRangeRequest):
                deletion = yield from self.delete(op)
                has_key_values = deletion.prev_versions or deletion.deleted_keys
                results.append(deletion if has_key_values else self._encode_write(3, deletion.encoded_fields))
            else:
                results.append(self._put_or_read(op))
        return lazy_response.TxnResult(plan.succeeded, results)

    def _put_or_read(self, op: PlannedOp) -> lazy_response.OpResult:
        if isinstance(op, list):
            self._keyspace.put_in_revision(op, self._base_revision + 1)
            self.change_count += len(op)
            return self._encode_write(2, b"") * len(op)
        if isinstance(op, pb.PutRequest):
            return self._put(op)
        assert isinstance(op, pb.RangeRequest)
        return self._read(op)

    def _encode_write(self, field_number: int, fields: bytes) -> bytes:
        """Return an element of `TxnResponse.responses` for a write that returns no key-values."""
        return bytes_field(3, bytes_field(field_number, bytes_field(1, integer_field(3, self.revision)) + fields))

    def _read(self, request: pb.RangeRequest) -> lazy_response.KeyReadResult | lazy_response.DeferredRange:
        keyspace, revision = self._keyspace, request.revision
        if request.range_end:
            oldest = revision if revision > 0 else self._base_revision
            self._oldest_revision = min(oldest, self._oldest_revision or oldest)
            return lazy_response.DeferredRange(self.revision, request, self.change_count)
        if revision <= 0 and not self.change_count:
            # The store may have advanced while a read-only transaction evaluated its compares.
            revision = self._base_revision
        version = keyspace.get_at(request.key, revision) if revision > 0 else keyspace.latest(request.key)
        return lazy_response.KeyReadResult(self.revision, request, [] if version is None else [version])

    def _put(self, request: pb.PutRequest) -> lazy_response.OpResult:
        keyspace, key = self._keyspace, request.key
        current = keyspace.latest(key)
        # The frontend rejects a transaction that deletes and puts the same key. If one gets here anyway, `ignore_value`
        # and `ignore_lease` use the version from before the transaction.
        source = current or keyspace.get_at(key, self._base_revision)
        value, lease = request.value, request.lease
        if request.ignore_value:
            assert source is not None
            value = source.value
        if request.ignore_lease:
            assert source is not None
            lease = source.lease
        keyspace.put(key, value, lease, self._base_revision + 1)
        self.change_count += 1
        if current is None or not request.prev_kv:
            return self._encode_write(2, b"")
        return lazy_response.WriteResult(2, self.revision, b"", [current])

    def delete(self, request: pb.DeleteRangeRequest) -> Steps[lazy_response.WriteResult]:
        keyspace = self._keyspace
        if request.range_end:
            keys = keyspace.live_keys.take(request.key, parse_range_end(request.range_end), len(keyspace.live_keys))
        else:
            keys = [] if keyspace.latest(request.key) is None else [request.key]
        # A lazy response looks up previous versions at the base revision, so it would miss this transaction's puts.
        needs_prev_versions = request.prev_kv and self.change_count > 0
        deleted = yield from delete_keys(
            keyspace, keys, self._base_revision + 1, self._delete_batch_size, needs_prev_versions
        )
        self.change_count += len(keys)
        if self.change_count - self._changes_at_last_pause > self._delete_batch_size:
            self._changes_at_last_pause = self.change_count
            yield self._delete_batch_size
        fields = integer_field(2, len(keys))
        if not request.prev_kv:
            return lazy_response.WriteResult(3, self.revision, fields, [])
        if deleted is not None:
            return lazy_response.WriteResult(3, self.revision, fields, deleted)
        self._oldest_revision = min(self._base_revision, self._oldest_revision or self._base_revision)
        return lazy_response.WriteResult(3, self.revision, fields, [], keys)


def encode_if_complete(txn_result: lazy_response.TxnResult) -> bytes | None:
    """Return the body of the TxnResponse, or None if an operation's response is not encoded yet."""
    parts = [integer_field(2, txn_result.succeeded)]
    for result in txn_result.results:
        if not isinstance(result, bytes):
            return None
        parts.append(result)
    return b"".join(parts)


def count_keys(keyspace: Keyspace, request: pb.DeleteRangeRequest) -> int:
    """Return the number of keys that a deletion would remove now. A single key always counts as 1."""
    return keyspace.live_keys.count(request.key, parse_range_end(request.range_end)) if request.range_end else 1


def delete_keys(
    keyspace: Keyspace, keys: list[bytes], revision: int, batch_size: int, needs_prev_versions: bool
) -> Steps[list[KeyVersion] | None]:
    """Delete `keys`, which must be sorted and exist, and return their previous versions.

    Unless `needs_prev_versions` is set, a large deletion may be done lazily, and then returns None.
    """
    if len(keys) <= batch_size:
        return keyspace.delete(keys, revision)
    lazy_delete = None if needs_prev_versions else keyspace.begin_lazy_delete(revision)
    if lazy_delete is not None:
        for batch in batches(keys, LAZY_DELETE_SPEEDUP * batch_size):
            keyspace.delete_lazily(lazy_delete, batch)
            yield batch_size
        return None
    deleted: list[KeyVersion] = []
    for batch in batches(keys, batch_size):
        deleted += keyspace.delete(batch, revision)
        yield batch_size
    return deleted


def sorted_lease_keys(keyspace: Keyspace, lease: Lease, revision: int) -> Steps[list[bytes]]:
    """Return the sorted keys attached to `lease`. `revision` must be the current revision."""
    attached = lease.keys
    if len(attached) <= STEP_ITEMS or len(keyspace.live_keys) > SCANNED_KEYS_PER_SORTED_KEY * len(attached):
        return (yield from sort_keys(keyspace.lease_keys(lease, revision), SORT_CHUNK_COST))
    live_keys = keyspace.live_keys.take(b"", None, len(keyspace.live_keys))
    keys: list[bytes] = []
    for start in range(0, len(live_keys), STEP_ITEMS):
        keys += filter(attached.__contains__, live_keys[start : start + STEP_ITEMS])
        yield STEP_ITEMS // 16
    return keys
