"""Transactions: compares decide the way, then what is on it is done, all in one revision.

All compares, also those of nested transactions, are made before anything is done, and so are the checks that can fail:
a transaction fails as a whole or not at all.  A read in it sees the writes before it; what it finds is noted or, of a
range, looked up by the node that answers (`answers`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import takewhile
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final, NamedTuple, TypeAlias

from quorate.runtime.steps import SORTED_AT_ONCE, Steps, batches, sort_keys
from quorate.services.etcd.mvcc.costs import SORTING_COST
from quorate.services.etcd.mvcc.key_value import VERSION_OVERHEAD_BYTES, Version
from quorate.services.etcd.mvcc.keyspace import LAST_REVISION, Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.range import end_of
from quorate.services.etcd.mvcc.read_view import View
from quorate.services.etcd.store import lazy_response
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal
from quorate.wire.etcd.fast_encode import integer_field

MAX_COMPARED: Final = 10_000
"""Versions that a transaction may compare without a pause, plus one for each KiB of a value: a few milliseconds."""
MAX_COMPARED_IN_STEPS: Final = 500_000
"""The same for `compare_in_steps`. The event loop keeps running, but later writes wait for a fraction of a second."""
COMPARED_PER_STEP: Final = 1_000
ABSENT: Final = Version(b"", b"", 0, 0, 0, 0)
"""What a key is compared as where it is not there."""

COMPARED_AT_ONCE: Final = 32
ITEM_COST: Final = 4
"""A compare, a deletion, a put with `prev_kv` or a nested transaction takes as long as comparing so many versions."""
FREE_VERSIONS: Final = 128
FREE_OPERATIONS: Final = 32
"""A transaction up to this `Cost` is not paced (`costly`).  A compare over a range always costs more."""
_SMALLEST_PUT_BYTES: Final = 4
"""Of a put without a key, as an operation of a transaction."""
FADED_FOR_ONE: Final = 5
"""Keys whose deletion the index hears of later: as many take as long as one that it hears of at once."""
LIVE_FOR_ONE: Final = 8
"""To look at so many keys that are sorted takes as long as to sort one."""
_FIELDS: Final[Mapping[int, str]] = MappingProxyType(
    {
        pb.Compare.VERSION: "version",
        pb.Compare.CREATE: "create_revision",
        pb.Compare.MOD: "mod_revision",
        pb.Compare.VALUE: "value",
        pb.Compare.LEASE: "lease",
    }
)
"""Of a Version and of a Compare."""
_RESULTS: Final[Mapping[int, Callable[[Any, Any], bool]]] = MappingProxyType(
    {
        pb.Compare.EQUAL: operator.eq,
        pb.Compare.NOT_EQUAL: operator.ne,
        pb.Compare.GREATER: operator.gt,
        pb.Compare.LESS: operator.lt,
    }
)


@dataclass(frozen=True, slots=True)
class Plan:
    """A transaction whose compares were made: the way that it takes."""

    succeeded: bool
    steps: list[Step]

    def requests(self) -> Iterator[Request]:
        """All that is to be done, also by nested transactions, in its order, but for plain puts."""
        for step in self.steps:
            if isinstance(step, Plan):
                yield from step.requests()
            elif not isinstance(step, list):
                yield step


Request: TypeAlias = pb.RangeRequest | pb.PutRequest | pb.DeleteRangeRequest
PlainPuts: TypeAlias = list[tuple[bytes, bytes]]
"""Key and value of puts in a row that have no options: nothing can forbid them, and they are done together."""
Step: TypeAlias = Request | PlainPuts | Plan


def is_read_only(request: pb.TxnRequest) -> bool:
    """Only ranges on either way: it needs no consensus."""
    return all(
        operation.WhichOneof("request") == "request_range"
        for branch in (request.success, request.failure)
        for operation in branch
    )


def most_put_bytes(size_bytes: int) -> int:
    """`put_bytes` of a transaction that is encoded in so many is no more than this."""
    return size_bytes + size_bytes // _SMALLEST_PUT_BYTES * VERSION_OVERHEAD_BYTES


def put_bytes(request: pb.TxnRequest) -> int:
    """What its puts may add, by the quota; of two ways the dearer."""
    return max(map(_branch_bytes, (request.success, request.failure)))


def _branch_bytes(operations: Iterable[pb.RequestOp]) -> int:
    total = 0
    for operation in operations:
        kind = operation.WhichOneof("request")
        if kind == "request_put":
            put = operation.request_put
            total += VERSION_OVERHEAD_BYTES + len(put.key) + len(put.value)
        elif kind == "request_txn":
            total += put_bytes(operation.request_txn)
    return total


class Cost(NamedTuple):
    """An estimate of the work that every replica would do for a transaction.  It counts both branches."""

    operations: int
    """Compares and nested operations count, too."""
    versions: int
    """Work in compared versions, up to about MAX_COMPARED_IN_STEPS. Other puts, reads and deleted keys do not count."""

    @property
    def is_rated(self) -> bool:
        return self.versions > FREE_VERSIONS

    @property
    def is_free(self) -> bool:
        return self.versions <= FREE_VERSIONS and self.operations <= FREE_OPERATIONS


def estimate_cost(keyspace: Keyspace, request: pb.TxnRequest) -> Cost:
    """What the transaction would cost if it were applied now."""
    operations = versions = 0
    left = [request]
    while left:
        txn = left.pop()
        # Slices, because iterating over a field of protobuf ends with a costly IndexError.
        for compare in txn.compare[:]:
            operations += 1
            versions += ITEM_COST
            if compare.range_end and versions < MAX_COMPARED_IN_STEPS:
                versions += FREE_VERSIONS + _range_cost(keyspace, compare)
        for operation in txn.success[:] + txn.failure[:]:
            operations += 1
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                versions += ITEM_COST * operation.request_put.prev_kv
            elif kind == "request_delete_range":
                versions += ITEM_COST * (4 if operation.request_delete_range.range_end else 1)
            elif kind == "request_txn":
                versions += ITEM_COST
                left.append(operation.request_txn)
    return Cost(operations, versions)


def _range_cost(keyspace: Keyspace, compare: pb.Compare) -> int:
    end = end_of(compare.range_end)
    cost = keyspace.live.count(compare.key, end) * (1 + (len(compare.value) >> 10))
    if cost <= MAX_COMPARED:
        return cost
    # A test for an empty range ends at the first key, however large the range is.
    first = keyspace.find(keyspace.live.take(compare.key, end, 1), LAST_REVISION)
    return cost if all(map(_condition(compare), first)) else MAX_COMPARED


class Planner:
    """Makes the compares."""

    def __init__(self, keyspace: Keyspace, outcomes: Iterator[bool] | None = None) -> None:
        """`outcomes` are the results of `compare_in_steps`, if the compares have already been made."""
        self._keyspace = keyspace
        self._outcomes = outcomes
        self.compared = 0
        """As MAX_COMPARED counts."""
        self.operations = 0
        """On the way, nested ones too, and all compares."""

    def plan(self, request: pb.TxnRequest) -> Plan:
        """Raises Refusal: TOO_MUCH_TO_COMPARE; KEY_NOT_FOUND, etcd's word for it, where an operation is empty."""
        succeeded = all(map(self._holds, request.compare)) if self._outcomes is None else next(self._outcomes)
        branch = request.success if succeeded else request.failure
        self.operations += len(request.compare) + len(branch)
        steps: list[Step] = []
        puts: PlainPuts | None = None
        for operation in branch:
            kind = operation.WhichOneof("request")
            if kind == "request_put":
                put = operation.request_put
                if not (put.lease or put.prev_kv or put.ignore_value or put.ignore_lease):
                    if puts is None:
                        puts = []
                        steps.append(puts)
                    puts.append((put.key, put.value))
                    continue
                steps.append(put)
            elif kind == "request_range":
                steps.append(operation.request_range)
            elif kind == "request_delete_range":
                steps.append(operation.request_delete_range)
            elif kind == "request_txn":
                steps.append(self.plan(operation.request_txn))
            else:
                raise Refusal(EtcdError.KEY_NOT_FOUND)
            puts = None
        return Plan(succeeded, steps)

    def _holds(self, compare: pb.Compare) -> bool:
        """For each key of a range; where there is none, for an absent one, which has no value to compare."""
        holds = _condition(compare)
        found = False
        value_bytes = len(compare.value)
        for versions in self._versions(compare.key, compare.range_end):
            self.compared += len(versions)
            if value_bytes:
                self.compared += sum([min(len(version.value), value_bytes) >> 10 for version in versions])
            if not all(map(holds, versions)):
                return False
            if self.compared > MAX_COMPARED:
                raise Refusal(EtcdError.TOO_MUCH_TO_COMPARE)
            found = True
        return found or _holds_if_absent(compare, holds)

    def _versions(self, key: bytes, range_end: bytes) -> Iterator[list[Version]]:
        """Of a key (`range_end` empty) or of a range, by key, as far as somebody looks."""
        keyspace = self._keyspace
        if range_end:
            for keys in batches(keyspace.live.between(key, end_of(range_end)), COMPARED_AT_ONCE):
                yield keyspace.find(keys, LAST_REVISION)
        elif (version := keyspace.latest(key)) is not None:
            yield [version]


def compare_in_steps(view: View, request: pb.TxnRequest) -> Steps[list[bool]]:
    """Make compares that are too large for `Planner`, with pauses.

    Returns:
        Whether the compares hold, for the transaction and then each nested one that is reached, depth first.

    Raises:
        Refusal: More than MAX_COMPARED_IN_STEPS versions satisfy the compares.
    """
    outcomes: list[bool] = []
    budget, pending = MAX_COMPARED_IN_STEPS, [request]
    while pending:
        txn, succeeded = pending.pop(), True
        for compare in txn.compare:
            succeeded, cost = yield from _holds_in_steps(view, compare, budget)
            budget -= cost
            if not succeeded:
                break
        outcomes.append(succeeded)
        branch = txn.success if succeeded else txn.failure
        pending += reversed([each.request_txn for each in branch if each.HasField("request_txn")])
    return outcomes


def _holds_in_steps(view: View, compare: pb.Compare, budget: int) -> Steps[tuple[bool, int]]:
    """Return whether a compare holds, and its cost. Neither depends on how the keys are split into steps."""
    holds, value_bytes, cost = _condition(compare), len(compare.value), 0
    keys: Iterable[bytes] = [compare.key]
    if compare.range_end:
        keys, _ = yield from view.keys(compare.key, end_of(compare.range_end), None, False)
    for batch in batches(keys, max(COMPARED_PER_STEP // (1 + (value_bytes >> 10)), 1)):
        versions = view.find(batch)
        passed = [*takewhile(holds, versions)]
        extra = sum([min(len(version.value), value_bytes) >> 10 for version in passed]) if value_bytes else 0
        cost += len(passed) + extra
        if cost > budget:
            raise Refusal(EtcdError.TOO_MUCH_TO_COMPARE)
        yield len(batch) + extra
        if len(passed) < len(versions):
            return False, cost
    return cost > 0 or _holds_if_absent(compare, holds), cost


def _holds_if_absent(compare: pb.Compare, holds: Callable[[Version], bool]) -> bool:
    return compare.target != pb.Compare.VALUE and holds(ABSENT)


def _condition(compare: pb.Compare) -> Callable[[Version], bool]:
    """Whether a version is as the compare says."""
    holds = _RESULTS.get(compare.result)
    field = _FIELDS.get(compare.target)
    if holds is None or field is None:
        return lambda _: holds is None or holds(0, 0)
    read = attrgetter(field)
    # 0 where the compare has a field of another target than the one that it names, as in etcd.
    wanted = getattr(compare, field)
    return lambda version: holds(read(version), wanted)


def find_error(keyspace: Keyspace, way: Plan, revision: int, compacted_revision: int) -> EtcdError | None:
    """Why the transaction cannot be done, seen before anything of it is: puts first, as in etcd."""
    for request in way.requests():
        if isinstance(request, pb.PutRequest):
            if (request.ignore_value or request.ignore_lease) and keyspace.latest(request.key) is None:
                return EtcdError.KEY_NOT_FOUND
            if request.lease and request.lease not in keyspace.leases:
                return EtcdError.LEASE_NOT_FOUND
    for request in way.requests():
        if isinstance(request, pb.RangeRequest) and request.revision:
            # etcd does not take a negative revision for the present here, as it does elsewhere.
            if request.revision > revision:
                return EtcdError.FUTURE_REVISION
            if request.revision < compacted_revision:
                return EtcdError.COMPACTED
    return None


def deleted_keys(keyspace: Keyspace, way: Plan) -> int:
    """How many it will delete, or more: no range that is deleted twice is counted once."""
    deletions = (request for request in way.requests() if isinstance(request, pb.DeleteRangeRequest))
    return sum(count_keys(keyspace, request) for request in deletions)


class Run:
    """Does what is on a transaction's way, or a single change."""

    def __init__(self, keyspace: Keyspace, revision: int, deleted_at_once: int) -> None:
        self._keyspace = keyspace
        self._before = revision
        self._deleted_at_once = deleted_at_once
        self._oldest_revision: int | None = None
        """Of those that ranges are to be read at."""
        self.changes = 0
        self._stopped_at = 0
        """So many changes there were at the last stop."""

    @property
    def revision(self) -> int:
        """What a read sees: one more than before once something was changed."""
        return self._before + bool(self.changes)

    def answer(self, content: lazy_response.Changed | lazy_response.Branch) -> lazy_response.Answer:
        return lazy_response.Answer(self._before, self.changes, content, self._oldest_revision)

    def run(self, way: Plan) -> Steps[lazy_response.Branch]:
        """Stops amid large deletions only."""
        steps: list[lazy_response.Step] = []
        for step in way.steps:
            if isinstance(step, Plan):
                steps.append((yield from self.run(step)))
            elif isinstance(step, list):
                self._keyspace.put_together(step, self._before + 1)
                self.changes += len(step)
                steps.append(lazy_response.Puts(self.revision, len(step)))
            elif isinstance(step, pb.PutRequest):
                steps.append(self._put(step))
            elif isinstance(step, pb.DeleteRangeRequest):
                steps.append((yield from self.delete(step)))
            else:
                steps.append(self._read(step))
        return lazy_response.Branch(way.succeeded, steps)

    def _read(self, request: pb.RangeRequest) -> lazy_response.Found | lazy_response.Unread:
        keyspace, revision = self._keyspace, request.revision
        if request.range_end:
            oldest = revision if revision > 0 else self._before
            self._oldest_revision = min(oldest, self._oldest_revision or oldest)
            return lazy_response.Unread(self.revision, request, self.changes)
        if revision <= 0 and not self.changes:
            revision = self._before  # the store may have moved on while a read-only transaction made its compares
        version = keyspace.at(request.key, revision) if revision > 0 else keyspace.latest(request.key)
        return lazy_response.Found(self.revision, request, [] if version is None else [version])

    def _put(self, request: pb.PutRequest) -> lazy_response.Changed:
        keyspace, key = self._keyspace, request.key
        before = keyspace.latest(key)
        # No door lets a transaction delete a key and put it; if one did, what to keep is what was there at first.
        kept = before or keyspace.at(key, self._before)
        value, lease = request.value, request.lease
        if request.ignore_value:
            assert kept is not None
            value = kept.value
        if request.ignore_lease:
            assert kept is not None
            lease = kept.lease
        keyspace.put(key, value, lease, self._before + 1)
        self.changes += 1
        previous = [before] if before is not None and request.prev_kv else []
        return lazy_response.Changed(2, self.revision, b"", previous)

    def delete(self, request: pb.DeleteRangeRequest) -> Steps[lazy_response.Changed]:
        keyspace = self._keyspace
        if request.range_end:
            keys = keyspace.live.take(request.key, end_of(request.range_end), len(keyspace.live))
        else:
            keys = [] if keyspace.latest(request.key) is None else [request.key]
        # What this very revision has put is not found by `answers` any more.
        is_asked_now = request.prev_kv and self.changes > 0
        deleted = yield from delete_keys(keyspace, keys, self._before + 1, self._deleted_at_once, is_asked_now)
        self.changes += len(keys)
        if self.changes - self._stopped_at > self._deleted_at_once:
            self._stopped_at = self.changes
            yield self._deleted_at_once
        fields = integer_field(2, len(keys))
        if not request.prev_kv:
            return lazy_response.Changed(3, self.revision, fields, [])
        if deleted is not None:
            return lazy_response.Changed(3, self.revision, fields, deleted)
        self._oldest_revision = min(self._before, self._oldest_revision or self._before)
        return lazy_response.Changed(3, self.revision, fields, [], keys)


def count_keys(keyspace: Keyspace, request: pb.DeleteRangeRequest) -> int:
    """How many keys a deletion would delete now."""
    return keyspace.live.count(request.key, end_of(request.range_end)) if request.range_end else 1


def delete_keys(
    keyspace: Keyspace, keys: list[bytes], revision: int, at_once: int, is_asked: bool
) -> Steps[list[Version] | None]:
    """Of keys that are there, in their order; what they were.  Of very many that is None, unless it `is_asked`."""
    if len(keys) <= at_once:
        return keyspace.delete(keys, revision)
    fading = None if is_asked else keyspace.begin_fading(revision)
    if fading is not None:
        for some in batches(keys, FADED_FOR_ONE * at_once):
            keyspace.fade(fading, some)
            yield at_once
        return None
    deleted: list[Version] = []
    for some in batches(keys, at_once):
        deleted += keyspace.delete(some, revision)
        yield at_once
    return deleted


def sorted_keys_of(keyspace: Keyspace, lease: Lease, revision: int) -> Steps[list[bytes]]:
    """Those that hang on a lease, at the present `revision`."""
    attached = lease.keys
    if len(attached) <= SORTED_AT_ONCE or len(keyspace.live) > LIVE_FOR_ONE * len(attached):
        return (yield from sort_keys(keyspace.keys_of(lease, revision), SORTING_COST))
    live = keyspace.live.take(b"", None, len(keyspace.live))
    keys: list[bytes] = []
    for start in range(0, len(live), SORTED_AT_ONCE):
        keys += filter(attached.__contains__, live[start : start + SORTED_AT_ONCE])
        yield SORTED_AT_ONCE // 16
    return keys
