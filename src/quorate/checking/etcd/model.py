"""A multi-version reference model of etcd's keyspace that computes a request's expected response at any revision.

The model keeps every version of every key and never compacts. `responses` checks which requests may fail because of a
compaction. The model's responses have no headers, not even inside transactions.

Sources: "API reference" and "Data model" in etcd's documentation, and the behavior of etcd 3.4.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable
from operator import attrgetter
from types import MappingProxyType
from typing import Final

from quorate.checking.etcd.records import ALL_KEYS
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Event,
    KeyValue,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)

FIRST_REVISION: Final = 1
"""The revision of the empty keyspace."""


class RequestRejectedError(Exception):
    """The reference model rejects the request. `error` is the error that etcd must return."""

    def __init__(self, error: EtcdError) -> None:
        super().__init__(error.message)
        self.error = error


def is_in_range(item_key: bytes, key: bytes, range_end: bytes) -> bool:
    """Return whether `item_key` is in the etcd key range given by `key` and `range_end`."""
    if not range_end:
        return item_key == key
    return key <= item_key and (range_end == ALL_KEYS or item_key < range_end)


class VersionedKeyspace:
    """The etcd history checker's reference model of the keyspace, which can be read at any revision."""

    def __init__(self) -> None:
        self.revision = FIRST_REVISION
        self._changes: list[tuple[Event, ...]] = []
        """The events of each revision, starting with revision 2."""
        self._sorted_keys: list[bytes] = []
        self._revisions: dict[bytes, list[int]] = {}
        self._versions: dict[bytes, list[KeyValue | None]] = {}
        """Parallel to `_revisions`. `None` marks a deletion."""

    def add(self, events: Iterable[Event]) -> None:
        """Append the events of the next revision.

        Each event must include the key's previous value, if any, as `prev_kv`.
        """
        self.revision += 1
        changes = tuple(events)
        self._changes.append(changes)
        for event in changes:
            item_key = event.kv.key
            if item_key not in self._versions:
                insort(self._sorted_keys, item_key)
                self._revisions[item_key], self._versions[item_key] = [], []
            self._revisions[item_key].append(self.revision)
            self._versions[item_key].append(event.kv if event.type == Event.PUT else None)

    def changes(self, revision: int) -> tuple[Event, ...]:
        """Return the events that created `revision`."""
        return self._changes[revision - FIRST_REVISION - 1] if revision > FIRST_REVISION else ()

    def get(self, item_key: bytes, revision: int) -> KeyValue | None:
        """Return the key-value pair at `revision`, or `None` if the key did not exist then."""
        index = bisect_right(self._revisions.get(item_key, ()), revision)
        return self._versions[item_key][index - 1] if index else None

    def find(self, key: bytes, range_end: bytes, revision: int) -> list[KeyValue]:
        """Return the key-value pairs in the range at `revision`, sorted by key."""
        if not range_end:
            keys = [key]
        else:
            end = len(self._sorted_keys) if range_end == ALL_KEYS else bisect_left(self._sorted_keys, range_end)
            keys = self._sorted_keys[bisect_left(self._sorted_keys, key) : end]
        return [item for item_key in keys if (item := self.get(item_key, revision)) is not None]

    def lease_keys(self, lease: int, revision: int) -> list[bytes]:
        """Return the sorted keys that are attached to `lease` at `revision`."""
        return [item.key for item in self.find(ALL_KEYS, ALL_KEYS, revision) if item.lease == lease]

    def begin(self, revision: int) -> ModelTransaction:
        """Begin a transaction on top of `revision`."""
        return ModelTransaction(self, revision)

    def lease_end_events(self, lease: int, revision: int) -> list[Event]:
        """Return the events that ending `lease` would produce in the revision after `revision`."""
        txn = self.begin(revision)
        for item_key in self.lease_keys(lease, revision):
            txn.delete(DeleteRangeRequest(key=item_key))
        return txn.events


class ModelTransaction:
    """Computes an etcd request's expected response on the checker's reference keyspace, without modifying it.

    It runs on top of one revision and sees its own writes.
    """

    def __init__(self, keyspace: VersionedKeyspace, base_revision: int) -> None:
        self._keyspace = keyspace
        self._base_revision = base_revision
        self._writes: dict[bytes, KeyValue | None] = {}
        self.events: list[Event] = []
        """The changes made so far, in order and with `prev_kv`."""

    def find(self, key: bytes, range_end: bytes) -> list[KeyValue]:
        """Return the key-value pairs in the range, including this transaction's writes, sorted by key."""
        matches = {item.key: item for item in self._keyspace.find(key, range_end, self._base_revision)}
        for item_key, item in self._writes.items():
            if is_in_range(item_key, key, range_end):
                if item is None:
                    matches.pop(item_key, None)
                else:
                    matches[item_key] = item
        return [item for _, item in sorted(matches.items())]

    def range(self, request: RangeRequest) -> RangeResponse:
        """Read at the requested revision, or from this transaction's view if the request names none."""
        if request.revision > 0:
            return build_range_response(request, self._keyspace.find(request.key, request.range_end, request.revision))
        return build_range_response(request, self.find(request.key, request.range_end))

    def put(self, request: PutRequest) -> PutResponse:
        """Apply a put. Raise `RequestRejectedError` if it keeps the value or lease of a key that does not exist."""
        matches = self.find(request.key, b"")
        previous = matches[0] if matches else None
        if previous is None and (request.ignore_value or request.ignore_lease):
            raise RequestRejectedError(EtcdError.KEY_NOT_FOUND)
        revision = self._base_revision + 1
        updated = KeyValue(
            key=request.key,
            value=previous.value if previous and request.ignore_value else request.value,
            lease=previous.lease if previous and request.ignore_lease else request.lease,
            create_revision=previous.create_revision if previous else revision,
            mod_revision=revision,
            version=previous.version + 1 if previous else 1,
        )
        self._writes[request.key] = updated
        self.events.append(Event(type=Event.PUT, kv=updated, prev_kv=previous))
        return PutResponse(prev_kv=previous if request.prev_kv else None)

    def delete(self, request: DeleteRangeRequest) -> DeleteRangeResponse:
        matches = self.find(request.key, request.range_end)
        for item in matches:
            self._writes[item.key] = None
            tombstone = KeyValue(key=item.key, mod_revision=self._base_revision + 1)
            self.events.append(Event(type=Event.DELETE, kv=tombstone, prev_kv=item))
        return DeleteRangeResponse(deleted=len(matches), prev_kvs=matches if request.prev_kv else [])

    def txn(self, request: TxnRequest) -> TxnResponse:
        """Apply a transaction, or raise `RequestRejectedError`.

        All comparisons, including those of nested transactions, are evaluated before the first change.
        """
        return self._execute(request, self._choose_branches(request))

    def _choose_branches(self, request: TxnRequest) -> list[bool]:
        """Return whether the transaction and each nested one succeeds, in execution order."""
        succeeded = all(self._evaluate(compare) for compare in request.compare)
        branches = [succeeded]
        for op in request.success if succeeded else request.failure:
            if op.HasField("request_txn"):
                branches += self._choose_branches(op.request_txn)
        return branches

    def _execute(self, request: TxnRequest, branches: list[bool]) -> TxnResponse:
        succeeded = branches.pop(0)
        responses = []
        for op in request.success if succeeded else request.failure:
            if op.HasField("request_range"):
                responses.append(ResponseOp(response_range=self.range(op.request_range)))
            elif op.HasField("request_put"):
                responses.append(ResponseOp(response_put=self.put(op.request_put)))
            elif op.HasField("request_delete_range"):
                responses.append(ResponseOp(response_delete_range=self.delete(op.request_delete_range)))
            else:
                responses.append(ResponseOp(response_txn=self._execute(op.request_txn, branches)))
        return TxnResponse(succeeded=succeeded, responses=responses)

    def _evaluate(self, compare: Compare) -> bool:
        """Return whether the comparison holds for every key in its range.

        If the range is empty, a value comparison fails and the numeric fields count as 0.
        """
        matches = self.find(compare.key, compare.range_end)
        if not matches:
            return compare.target != Compare.VALUE and _compare_item(compare, KeyValue())
        return all(_compare_item(compare, item) for item in matches)


def _compare_item(compare: Compare, item: KeyValue) -> bool:
    if compare.target == Compare.VALUE:
        order = (item.value > compare.value) - (item.value < compare.value)
    else:
        actual, expected = {
            Compare.VERSION: (item.version, compare.version),
            Compare.CREATE: (item.create_revision, compare.create_revision),
            Compare.MOD: (item.mod_revision, compare.mod_revision),
            Compare.LEASE: (item.lease, compare.lease),
        }[compare.target]
        order = (actual > expected) - (actual < expected)
    if compare.result == Compare.EQUAL:
        return order == 0
    if compare.result == Compare.NOT_EQUAL:
        return order != 0
    return order == (1 if compare.result == Compare.GREATER else -1)


_SORT_KEYS: Final = MappingProxyType(
    {
        RangeRequest.KEY: attrgetter("key"),
        RangeRequest.VERSION: attrgetter("version"),
        RangeRequest.CREATE: attrgetter("create_revision"),
        RangeRequest.MOD: attrgetter("mod_revision"),
        RangeRequest.VALUE: attrgetter("value"),
    }
)


def build_range_response(request: RangeRequest, matches: list[KeyValue]) -> RangeResponse:
    """Filter, sort and limit `matches`, the whole range in key order. Items that sort equally stay in key order."""
    if request.count_only:
        return RangeResponse(count=len(matches))
    items = [item for item in matches if _passes_filters(request, item)]
    if request.sort_order != RangeRequest.NONE or request.sort_target != RangeRequest.KEY:
        items.sort(key=_SORT_KEYS[request.sort_target], reverse=request.sort_order == RangeRequest.DESCEND)
    more = 0 < request.limit < len(items)
    if more:
        items = items[: request.limit]
    if request.keys_only:
        items = [copying.replace(item, value=b"") for item in items]
    return RangeResponse(kvs=items, more=more, count=len(matches))


def _passes_filters(request: RangeRequest, item: KeyValue) -> bool:
    return not (
        (request.min_mod_revision and item.mod_revision < request.min_mod_revision)
        or (request.max_mod_revision and item.mod_revision > request.max_mod_revision)
        or (request.min_create_revision and item.create_revision < request.min_create_revision)
        or (request.max_create_revision and item.create_revision > request.max_create_revision)
    )
