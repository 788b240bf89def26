"""The handlers of etcd's KV service, which validate a request and then propose it or queue it as a read."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.net.grpc.api import Call, Method, UnaryMethod
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from quorate.net.wire.etcd.fast_encode import read_two_fields
from quorate.services.etcd.pipeline import validation
from quorate.services.etcd.pipeline.decode import UnaryHandler, decode
from quorate.services.etcd.pipeline.proposer import Proposer
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.store.txn import MAX_SMALL_OPERATIONS

_KEY_FIELD_TAG = 0x0A
_TXN_PATH = "/etcdserverpb.KV/Txn"


class KvServer:
    """Serves etcd's KV RPCs: Range, Put, DeleteRange, Txn and Compact.

    Each handler takes the call and the serialized request, and returns without waiting. The write queue or the read
    queue sends the response.
    """

    def __init__(self, store: EtcdStore, proposer: Proposer, read_queue: ReadQueue, max_txn_ops: int) -> None:
        self._store = store
        self._proposer = proposer
        self._read_queue = read_queue
        self._max_txn_ops = max_txn_ops

    def methods(self) -> Mapping[str, UnaryHandler]:
        return {
            "/etcdserverpb.KV/Range": self.range,
            "/etcdserverpb.KV/Put": self.put,
            "/etcdserverpb.KV/DeleteRange": self.delete_range,
            _TXN_PATH: self.txn,
            "/etcdserverpb.KV/Compact": self.compact,
        }

    def put(self, call: Call, message: bytes) -> None:
        key_and_value = read_two_fields(message, 0)
        if key_and_value is not None and key_and_value[0]:
            # Fast path: a request with only a key and a value needs no validation.
            self._proposer.propose(commands.PUT + message, call)
            return
        request = decode(PutRequest, call, message)
        if request is not None and _accept_or_fail(call, validation.check_put(request)):
            self._proposer.propose(commands.PUT + message, call)

    def delete_range(self, call: Call, message: bytes) -> None:
        request = decode(DeleteRangeRequest, call, message)
        if request is not None and _accept_or_fail(call, validation.check_delete_range(request)):
            self._proposer.propose(commands.DELETE_RANGE + message, call)

    def compact(self, call: Call, message: bytes) -> None:
        if decode(CompactionRequest, call, message) is not None:
            self._proposer.propose(commands.COMPACT + message, call)

    def range(self, call: Call, message: bytes) -> None:
        size_bytes = len(message)
        if self._store.is_halted:
            call.fail(*EtcdError.CORRUPT.value)
            return
        if 2 < size_bytes < 130 and message[0] == _KEY_FIELD_TAG and message[1] == size_bytes - 2:
            # Fast path for the most common read: a request with only a key of at most 127 bytes needs no decoding.
            self._read_queue.add_linearizable(call, message[2:], self._store.get, size_bytes)
            return
        request = decode(RangeRequest, call, message)
        if request is None or not _accept_or_fail(call, validation.check_range(request)):
            return
        enqueue = self._read_queue.add_serializable if request.serializable else self._read_queue.add_linearizable
        enqueue(call, request, self._store.serve_range, size_bytes)

    def txn(self, call: Call, message: bytes) -> None:
        request, validator = decode(TxnRequest, call, message), validation.TxnValidator(self._max_txn_ops)
        if request is None or not _accept_or_fail(call, validator.check(request)):
            return
        if not validator.is_read_only or self._store.is_halted:
            is_small = validator.operations <= MAX_SMALL_OPERATIONS and not validator.has_range_compare
            self._proposer.propose(
                commands.TXN + message, call, None if is_small else self._store.estimate_cost(request)
            )
        else:
            enqueue = (
                self._read_queue.add_serializable
                if validation.is_serializable(request)
                else self._read_queue.add_linearizable
            )
            enqueue(call, request, self._store.txn, len(message))


def limit_txn_size(methods: Mapping[str, Method], max_txn_ops: int) -> Mapping[str, Method]:
    """Return `methods` with a Txn that refuses a huge number of operations before any interceptor decodes them."""
    txn = methods[_TXN_PATH]
    assert isinstance(txn, UnaryMethod)

    def handle(call: Call, message: bytes) -> None:
        if validation.has_too_many_fields(message, max_txn_ops):
            call.fail(*EtcdError.TOO_MANY_OPS.value)
        else:
            txn.handle(call, message)

    return {**methods, _TXN_PATH: UnaryMethod(handle)}


def _accept_or_fail(call: Call, error: EtcdError | None) -> bool:
    """Return True if there is no `error`. Otherwise fail `call` with it and return False."""
    if error is None:
        return True
    call.fail(*error.value)
    return False
