"""Describes the response to a command so that only the node that replies to the client has to encode it.

Every replica applies a command, but only one sends the response. For any response that holds more than a few numbers,
`EtcdStore.apply` therefore returns only a description. It consists of immutable versions, and of ranges that have yet
to be read, each with the point in the history to read it at. The responding node reads and encodes these in short
steps.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from quorate.common.runtime.steps import TURN_WORK, Steps, batches
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.fast_encode import bytes_field, bytes_field_prefix, integer_field
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.range import read_range, write_key_response, write_key_values
from quorate.services.etcd.mvcc.read_view import ReadView
from quorate.services.etcd.mvcc.response_parts import ResponseParts

RESPONSE_COST: Final = 4
"""The cost of writing the response to one operation, in the units of `mvcc.costs`."""


class WriteResult(msgspec.Struct, frozen=True):
    """The result of one etcd put or deletion, from which the responding node encodes the response later."""

    field_number: int
    """The field number of the response in a ResponseOp. It happens to be that of `prev_kv` or `prev_kvs` too."""
    revision: int
    """The revision for the header of this response inside a transaction."""
    encoded_fields: bytes
    prev_versions: Sequence[KeyVersion]
    """The previous versions of the keys, if the client requested them."""
    deleted_keys: Sequence[bytes] = ()
    """As an alternative to `prev_versions`, the deleted keys whose previous versions have yet to be looked up."""


class KeyReadResult(msgspec.Struct, frozen=True):
    """The result of reading a single key in an etcd transaction, kept until the response is encoded."""

    revision: int
    request: pb.RangeRequest
    versions: list[KeyVersion]


class DeferredRange(msgspec.Struct, frozen=True):
    """A range read in an etcd transaction, to be executed later as of its first `change_count` changes."""

    revision: int
    request: pb.RangeRequest
    change_count: int


class TxnResult(msgspec.Struct, frozen=True):
    """The result of an etcd transaction: which branch ran, and the result of each operation."""

    succeeded: bool
    results: list[OpResult]


OpResult: TypeAlias = bytes | WriteResult | KeyReadResult | DeferredRange | TxnResult
"""The result of an operation in a transaction. Writes that return no key-values are encoded at once, as `bytes`."""


class LazyResponse(msgspec.Struct, frozen=True):
    """The unencoded response to an applied etcd command, which only the node that replies to the client encodes."""

    base_revision: int
    """The store's revision before the command."""
    change_count: int
    """The number of changes that the command made, all in revision `base_revision + 1`."""
    content: WriteResult | TxnResult
    oldest_revision: int | None
    """The oldest revision that encoding the response will read, which must be pinned. None if it reads none."""


def write_response(keyspace: Keyspace, lazy: LazyResponse, parts: ResponseParts) -> Steps[int]:
    """Append all fields of the response except the header to `parts`, and return their size in bytes."""
    content = lazy.content
    if isinstance(content, WriteResult):
        return (yield from _encode_write_result(keyspace, lazy, content, parts))
    return (yield from _TxnResponseWriter(keyspace, lazy, parts).write(content))


def _encode_write_result(
    keyspace: Keyspace, lazy: LazyResponse, result: WriteResult, parts: ResponseParts
) -> Steps[int]:
    parts.append(result.encoded_fields)
    size_bytes = len(result.encoded_fields) + (
        yield from write_key_values(result.field_number, result.prev_versions, False, parts)
    )
    for keys in batches(result.deleted_keys, TURN_WORK):
        size_bytes += yield from write_key_values(
            result.field_number, keyspace.get_many(keys, lazy.base_revision), False, parts
        )
        yield TURN_WORK // 2
    return size_bytes


class _TxnResponseWriter:
    """Encodes the response to a transaction, and executes its deferred range reads."""

    def __init__(self, keyspace: Keyspace, lazy: LazyResponse, parts: ResponseParts) -> None:
        self._keyspace = keyspace
        self._lazy = lazy
        self._parts = parts
        """Nested transactions share this list. Otherwise each level of nesting would copy the responses inside it."""
        self._mid_txn_view = ReadView(keyspace, lazy.base_revision)
        """Shared by the range reads in the middle of the transaction, since each sees the same changes as the last one,
        or more.
        """

    def write(self, txn_result: TxnResult) -> Steps[int]:
        lazy, parts = self._lazy, self._parts
        parts.append(integer_field(2, txn_result.succeeded))
        total_bytes = len(parts[-1])
        for result in txn_result.results:
            if isinstance(result, bytes):
                parts.append(result)
                total_bytes += len(result)
                yield 1
                continue
            prefix_index = len(parts)
            parts.append(b"")  # placeholder for the prefix, which depends on the length of the body
            if isinstance(result, TxnResult):
                body_bytes = yield from self.write(result)
                # A response has the same field number in ResponseOp as its request has in RequestOp.
                field_number, header = 4, bytes_field(1, b"")  # etcd leaves the header of a nested transaction empty
            else:
                header = bytes_field(1, integer_field(3, result.revision))
                if isinstance(result, WriteResult):
                    field_number, body_bytes = (
                        result.field_number,
                        (yield from _encode_write_result(self._keyspace, lazy, result, parts)),
                    )
                elif isinstance(result, KeyReadResult):
                    field_number, body_bytes = (
                        1,
                        (yield from write_key_response(result.request, result.versions, parts)),
                    )
                else:
                    field_number, body_bytes = 1, (yield from self._read_range(result))
            response_prefix = bytes_field_prefix(field_number, len(header) + body_bytes) + header
            parts[prefix_index] = bytes_field_prefix(3, len(response_prefix) + body_bytes) + response_prefix
            total_bytes += len(parts[prefix_index]) + body_bytes
            yield RESPONSE_COST
        return total_bytes

    def _read_range(self, result: DeferredRange) -> Steps[int]:
        lazy, revision = self._lazy, result.request.revision
        if revision > 0:
            view = ReadView(self._keyspace, revision)
        elif result.change_count == lazy.change_count:
            view = ReadView(self._keyspace, lazy.base_revision + bool(lazy.change_count))
        else:
            view = self._mid_txn_view
            yield from view.advance(result.change_count)
        return (yield from read_range(view, result.request, self._parts))
