"""Helpers that drive a store with protobuf requests, as the frontend does."""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.tokens import SimpleTokens
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

COMMAND_TYPES: Final[dict[type[Message], tuple[bytes, type[Message]]]] = {
    pb.PutRequest: (commands.PUT, pb.PutResponse),
    pb.DeleteRangeRequest: (commands.DELETE_RANGE, pb.DeleteRangeResponse),
    pb.TxnRequest: (commands.TXN, pb.TxnResponse),
    pb.CompactionRequest: (commands.COMPACT, pb.CompactionResponse),
}
RESPONSE_TYPES: Final[dict[bytes, type[Message]]] = {
    **dict(COMMAND_TYPES.values()),
    commands.GRANT: pb.LeaseGrantResponse,
    commands.REVOKE: pb.LeaseRevokeResponse,
    commands.EXPIRE: pb.LeaseRevokeResponse,
}


def encode_command(request: Message | bytes) -> bytes:
    if isinstance(request, bytes):
        return request
    return COMMAND_TYPES[type(request)][0] + request.SerializeToString()


def decode_result(result: Result, response_type: type[Message]) -> Any:
    """Return the complete response for `result`, or its error."""
    if result.error is not None:
        assert result.body == b""
        return result.error
    response: Any = response_type.FromString(result.body)
    response.header.revision = result.revision
    return response


def apply_all(store: EtcdStore, commands: list[bytes], time_ms: int = 1) -> list[Result]:
    """Apply all commands, in several calls if necessary as a group does, and return the materialized results."""
    results: list[Result] = []
    while len(results) < len(commands):
        results += (materialize(store, result) for result in store.apply(commands[len(results) :], time_ms))
    return results


def materialize(store: EtcdStore, result: Result) -> Result:
    return result if result.lazy_response is None else store.build_response(result).finish()


def apply(store: EtcdStore, request: Message | bytes, time_ms: int = 1) -> Any:
    (result,) = apply_all(store, [encode_command(request)], time_ms)
    return decode_result(result, RESPONSE_TYPES[encode_command(request)[:1]])


def put(store: EtcdStore, key: bytes, value: bytes = b"", **options: Any) -> int:
    """Put a key and return the new revision."""
    response = apply(store, pb.PutRequest(key=key, value=value, **options))
    assert not isinstance(response, EtcdError), response
    revision: int = response.header.revision
    return revision


def read(store: EtcdStore, key: bytes, range_end: bytes = b"", **options: Any) -> Any:
    return decode_result(store.range(pb.RangeRequest(key=key, range_end=range_end, **options)), pb.RangeResponse)


def keys_and_values(store: EtcdStore, key: bytes, range_end: bytes = b"", **options: Any) -> list[tuple[bytes, bytes]]:
    return [(kv.key, kv.value) for kv in read(store, key, range_end, **options).kvs]


def make_authenticator(store: EtcdStore) -> Authenticator:
    """Create the authenticator that frontend components require. It has no effect while there are no users."""
    return Authenticator(store, SimpleTokens(store.auth_store, 300_000), 0)


def finish_compaction(store: EtcdStore) -> None:
    while store.compact_step(1000):
        pass
