"""A reference model of the store that keeps a full copy of all keys for every revision.

It is based on etcd's documentation and observed responses, and favors obvious correctness over efficiency. It shares no
code with the store.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from typing import NamedTuple

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.mvcc.lease_table import LEASE_OVERHEAD_BYTES

Response = (
    pb.RangeResponse
    | pb.PutResponse
    | pb.DeleteRangeResponse
    | pb.TxnResponse
    | pb.CompactionResponse
    | pb.LeaseGrantResponse
    | pb.LeaseRevokeResponse
)


class KeyValue(NamedTuple):
    """One version of a key."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int

    def message(self) -> pb.KeyValue:
        return pb.KeyValue(**self._asdict())


class Lease(NamedTuple):
    """A granted lease. The epoch distinguishes grants that reuse an ID."""

    ttl_s: int
    epoch: int


State = dict[bytes, KeyValue]
MISSING_KEY = KeyValue(b"", b"", 0, 0, 0, 0)
SORT_FIELDS = ["key", "version", "create_revision", "mod_revision", "value"]
COMPARE_FIELDS = ["version", "create_revision", "mod_revision", "value", "lease"]
COMPARE_RESULTS = [operator.eq, operator.gt, operator.lt, operator.ne]


class ModelError(Exception):
    """The model rejected a request with an etcd error."""

    def __init__(self, error: EtcdError) -> None:
        super().__init__(error.message)
        self.error = error


def in_range(key: bytes, request_key: bytes, range_end: bytes) -> bool:
    if not range_end:
        return key == request_key
    return request_key <= key and (range_end == b"\0" or key < range_end)


class StoreModel:
    """A simple, inefficient implementation of etcd's key-value and lease operations."""

    def __init__(self) -> None:
        self.states: list[State] = [{}, {}]
        """All keys, indexed by revision."""
        self.changes: list[list[KeyValue]] = [[], []]
        """The changes, indexed by revision. A deletion has version 0."""
        self.compacted = -1
        self.leases: dict[int, Lease] = {}
        self.grants = 0
        self.pending_state: State = {}
        """The state at the next revision, while a command is being applied."""
        self.pending_changes: list[KeyValue] = []

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    # --- Queries -------------

    def all_changes(self, from_revision: int) -> Iterator[KeyValue]:
        for revision in range(max(from_revision, 0), self.revision + 1):
            for change in self.changes[revision]:
                # Compaction only discards changes that are older than the compaction revision.
                if revision >= self.compacted or self.states[self.compacted].get(change.key) is change:
                    yield change

    def size_bytes(self) -> int:
        """Return the store's size.

        Changes that the compaction revision both made and removed are kept but not counted.
        """
        at_compaction = self.states[self.compacted] if self.compacted > 0 else {}
        counted = (
            kv for kv in self.all_changes(0) if kv.mod_revision > self.compacted or at_compaction.get(kv.key) is kv
        )
        return sum(256 + len(kv.key) + len(kv.value) for kv in counted) + LEASE_OVERHEAD_BYTES * len(self.leases)

    def keys_of(self, lease: int) -> set[bytes]:
        return {kv.key for kv in self.states[-1].values() if kv.lease == lease}

    def range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        self.pending_state, self.pending_changes = self.states[-1], []
        return self._range(request)

    def _range(self, request: pb.RangeRequest) -> pb.RangeResponse:
        current = self.revision + bool(self.pending_changes)
        if request.revision > current:
            raise ModelError(EtcdError.FUTURE_REVISION)
        if 0 < request.revision < self.compacted:
            raise ModelError(EtcdError.COMPACTED)
        is_current = request.revision <= 0 or request.revision == current
        state = self.pending_state if is_current else self.states[request.revision]
        matches = sorted(kv for kv in state.values() if in_range(kv.key, request.key, request.range_end))
        response = pb.RangeResponse(header=pb.ResponseHeader(revision=current), count=len(matches))
        if request.count_only:
            return response
        if request.max_mod_revision:
            matches = [kv for kv in matches if kv.mod_revision <= request.max_mod_revision]
        if request.min_mod_revision:
            matches = [kv for kv in matches if kv.mod_revision >= request.min_mod_revision]
        if request.max_create_revision:
            matches = [kv for kv in matches if kv.create_revision <= request.max_create_revision]
        if request.min_create_revision:
            matches = [kv for kv in matches if kv.create_revision >= request.min_create_revision]
        field = operator.attrgetter(SORT_FIELDS[request.sort_target])
        matches.sort(key=field, reverse=request.sort_order == pb.RangeRequest.DESCEND)
        if 0 < request.limit < len(matches):
            matches, response.more = matches[: request.limit], True
        if request.keys_only:
            matches = [kv._replace(value=b"") for kv in matches]
        response.kvs.extend(kv.message() for kv in matches)
        return response

    # --- Commands -------------

    def put(self, request: pb.PutRequest) -> pb.PutResponse:
        self._begin()
        if request.lease and request.lease not in self.leases:
            raise ModelError(EtcdError.LEASE_NOT_FOUND)
        self._check_put(request)
        response = self._put(request)
        self._commit()
        return response

    def delete_range(self, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
        self._begin()
        response = self._delete_range(request)
        self._commit()
        return response

    def txn(self, request: pb.TxnRequest) -> pb.TxnResponse:
        self._begin()
        branches: list[bool] = []
        for put in self._select_branches(request, branches):
            if isinstance(put, pb.PutRequest):
                self._check_put(put)
                if put.lease and put.lease not in self.leases:
                    raise ModelError(EtcdError.LEASE_NOT_FOUND)
        for range_ in self._select_branches(request, []):
            if isinstance(range_, pb.RangeRequest) and range_.revision:
                if range_.revision > self.revision:
                    raise ModelError(EtcdError.FUTURE_REVISION)
                if range_.revision < self.compacted:
                    raise ModelError(EtcdError.COMPACTED)
        response = self._run(request, branches)
        self._commit()
        response.header.revision = self.revision
        return response

    def compact(self, request: pb.CompactionRequest) -> pb.CompactionResponse:
        if request.revision <= self.compacted:
            raise ModelError(EtcdError.COMPACTED)
        if request.revision > self.revision:
            raise ModelError(EtcdError.FUTURE_REVISION)
        self.compacted = request.revision
        return pb.CompactionResponse(header=pb.ResponseHeader(revision=self.revision))

    def grant(self, lease: int, ttl_s: int) -> pb.LeaseGrantResponse:
        if lease in self.leases:
            raise ModelError(EtcdError.LEASE_EXISTS)
        self.grants += 1
        self.leases[lease] = Lease(max(2, ttl_s), self.grants)
        header = pb.ResponseHeader(revision=self.revision)
        return pb.LeaseGrantResponse(header=header, ID=lease, TTL=max(2, ttl_s))

    def revoke(self, lease: int) -> pb.LeaseRevokeResponse:
        if lease not in self.leases:
            raise ModelError(EtcdError.LEASE_NOT_FOUND)
        self._begin()
        for key in sorted(self.keys_of(lease)):
            self._delete_range(pb.DeleteRangeRequest(key=key))
        self._commit()
        del self.leases[lease]
        return pb.LeaseRevokeResponse(header=pb.ResponseHeader(revision=self.revision))

    def expire(self, lease: int, epoch: int) -> pb.LeaseRevokeResponse:
        if lease in self.leases and self.leases[lease].epoch == epoch:
            return self.revoke(lease)
        return pb.LeaseRevokeResponse(header=pb.ResponseHeader(revision=self.revision))

    # --- Command internals -------------

    def _begin(self) -> None:
        self.pending_state, self.pending_changes = dict(self.states[-1]), []

    def _commit(self) -> None:
        if self.pending_changes:
            self.states.append(self.pending_state)
            self.changes.append(self.pending_changes)
        self.pending_changes = []

    def _check_put(self, request: pb.PutRequest) -> None:
        if (request.ignore_value or request.ignore_lease) and request.key not in self.states[-1]:
            raise ModelError(EtcdError.KEY_NOT_FOUND)

    def _put(self, request: pb.PutRequest) -> pb.PutResponse:
        revision = self.revision + 1
        previous = self.pending_state.get(request.key)
        value = previous.value if previous and request.ignore_value else request.value
        lease = previous.lease if previous and request.ignore_lease else request.lease
        create_revision, version = (previous.create_revision, previous.version + 1) if previous else (revision, 1)
        kv = KeyValue(request.key, value, create_revision, revision, version, lease)
        self.pending_state[request.key] = kv
        self.pending_changes.append(kv)
        prev_kv = previous.message() if previous and request.prev_kv else None
        return pb.PutResponse(header=pb.ResponseHeader(revision=revision), prev_kv=prev_kv)

    def _delete_range(self, request: pb.DeleteRangeRequest) -> pb.DeleteRangeResponse:
        deleted = sorted(kv for kv in self.pending_state.values() if in_range(kv.key, request.key, request.range_end))
        for kv in deleted:
            del self.pending_state[kv.key]
            self.pending_changes.append(KeyValue(kv.key, b"", 0, self.revision + 1, 0, 0))
        response = pb.DeleteRangeResponse(deleted=len(deleted))
        response.header.revision = self.revision + bool(self.pending_changes)
        if request.prev_kv:
            response.prev_kvs.extend(kv.message() for kv in deleted)
        return response

    def _evaluate_compare(self, compare: pb.Compare) -> bool:
        matches = [kv for kv in self.states[-1].values() if in_range(kv.key, compare.key, compare.range_end)]
        if not matches and compare.target == pb.Compare.VALUE:
            return False
        field = COMPARE_FIELDS[compare.target]
        comparator = COMPARE_RESULTS[compare.result]
        return all(comparator(getattr(kv, field), getattr(compare, field)) for kv in matches or [MISSING_KEY])

    def _select_branches(
        self, request: pb.TxnRequest, branches: list[bool]
    ) -> Iterator[pb.PutRequest | pb.RangeRequest]:
        """Yield the puts and ranges that will run, and append the comparison outcomes to `branches`.

        The outermost comparison comes first.
        """
        branches.append(all(self._evaluate_compare(compare) for compare in request.compare))
        for operation in request.success if branches[-1] else request.failure:
            if operation.HasField("request_txn"):
                yield from self._select_branches(operation.request_txn, branches)
            elif operation.HasField("request_put"):
                yield operation.request_put
            elif operation.HasField("request_range"):
                yield operation.request_range

    def _run(self, request: pb.TxnRequest, branches: list[bool]) -> pb.TxnResponse:
        response = pb.TxnResponse(header=pb.ResponseHeader(), succeeded=branches.pop(0))
        for operation in request.success if response.succeeded else request.failure:
            operation_response = response.responses.add()
            if operation.HasField("request_txn"):
                operation_response.response_txn.CopyFrom(self._run(operation.request_txn, branches))
            elif operation.HasField("request_put"):
                operation_response.response_put.CopyFrom(self._put(operation.request_put))
            elif operation.HasField("request_range"):
                operation_response.response_range.CopyFrom(self._range(operation.request_range))
            else:
                operation_response.response_delete_range.CopyFrom(self._delete_range(operation.request_delete_range))
        return response
