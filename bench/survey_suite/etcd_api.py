"""The rows for the etcd API, over gRPC and through the JSON gateway."""

from __future__ import annotations

import itertools
import json
import queue
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Any

import grpc
from google.protobuf.json_format import MessageToDict, ParseDict

from quorate.net.wire.etcd import etcd_pb2 as pb
from survey_suite.measurement import Operation, api_row, moved, stored
from survey_suite.servers import Server

VALUE = b"v" * 100
MAX_TXN_OPERATIONS = 128
STORED_KEYS, KEYS, BYTES = stored(1000, 20_000, "keys"), moved(500, 10_000, "keys"), moved(1000, 500_000, "bytes")
METHODS = {
    "Range": ("etcdserverpb.KV", "kv/range"),
    "Put": ("etcdserverpb.KV", "kv/put"),
    "Txn": ("etcdserverpb.KV", "kv/txn"),
    "DeleteRange": ("etcdserverpb.KV", "kv/deleterange"),
    "LeaseGrant": ("etcdserverpb.Lease", "lease/grant"),
    "LeaseRevoke": ("etcdserverpb.Lease", "lease/revoke"),
    "LeaseTimeToLive": ("etcdserverpb.Lease", "lease/timetolive"),
    "LeaseLeases": ("etcdserverpb.Lease", "lease/leases"),
    "Status": ("etcdserverpb.Maintenance", "maintenance/status"),
    "Lock": ("v3lockpb.Lock", "lock/lock"),
    "Unlock": ("v3lockpb.Lock", "lock/unlock"),
}
"""The gRPC service and the gateway's path of each method."""
Send = Callable[..., Any]


@cache
def _channel(server: Server) -> grpc.Channel:
    options = [("grpc.max_receive_message_length", -1)]
    return server.resources.enter_context(grpc.insecure_channel(server.endpoint, options))


@cache
def _stub(server: Server, method: str) -> Any:
    decode = getattr(pb, f"{method}Response").FromString
    return _channel(server).unary_unary(f"/{METHODS[method][0]}/{method}", response_deserializer=decode)


def rpc(server: Server, method: str, **fields: Any) -> Any:
    return _stub(server, method)(getattr(pb, f"{method}Request")(**fields).SerializeToString(), timeout=60)


def gateway(server: Server, method: str, **fields: Any) -> Any:
    body = MessageToDict(getattr(pb, f"{method}Request")(**fields), preserving_proto_field_name=True)
    response = json.loads(server.http("POST", f"/v3/{METHODS[method][1]}", body))
    return ParseDict(response, getattr(pb, f"{method}Response")())


def key_range(prefix: str) -> dict[str, Any]:
    """Return the fields that select the keys under a prefix that ends with a slash."""
    return {"key": prefix.encode(), "range_end": f"{prefix[:-1]}0".encode()}


def _puts(prefix: str, numbers: Sequence[int], lease: int = 0) -> list[pb.RequestOp]:
    keys = [f"{prefix}{number:05}".encode() for number in numbers]
    return [pb.RequestOp(request_put=pb.PutRequest(key=key, value=VALUE, lease=lease)) for key in keys]


def fill(server: Server, prefix: str, count: int, lease: int = 0) -> int:
    """Write `count` keys under a prefix, and return the first revision."""
    batches = itertools.batched(range(count), MAX_TXN_OPERATIONS, strict=False)
    return int(min(rpc(server, "Txn", success=_puts(prefix, batch, lease)).header.revision for batch in batches))


@cache
def data_set(server: Server, count: int) -> tuple[str, int]:
    """Return the prefix and the first revision of `count` keys, which rows share."""
    return f"keys{count}/", fill(server, f"keys{count}/", count)


def rewrite_first_key(server: Server, prefix: str) -> Callable[[], object]:
    return lambda: rpc(server, "Put", key=f"{prefix}00000".encode(), value=VALUE)


def get(server: Server, count: int, send: Send = rpc) -> Operation:
    key = f"{data_set(server, count)[0]}00007".encode()
    return Operation(lambda: send(server, "Range", key=key), lambda response: response.kvs[0].value == VALUE)


def read_range(server: Server, count: int, returned: int | None = None, send: Send = rpc, **options: Any) -> Operation:
    prefix, _ = data_set(server, count)
    return Operation(
        lambda: send(server, "Range", **key_range(prefix), **options),
        lambda response: (response.count, len(response.kvs)) == (count, count if returned is None else returned),
        rewrite_first_key(server, prefix),
    )


def read_old_page(server: Server, count: int) -> Operation:
    revision = rpc(server, "Range", key=data_set(server, count)[0].encode()).header.revision
    return read_range(server, count, 10, limit=10, revision=revision)


def read_changed(server: Server, count: int) -> Operation:
    revision = rpc(server, "Range", key=data_set(server, count)[0].encode()).header.revision
    return read_range(server, count, 1, min_mod_revision=revision + 1)


def put(server: Server, size: int, send: Send = rpc) -> Operation:
    value = b"v" * size
    return Operation(
        lambda: send(server, "Put", key=b"value", value=value),
        lambda _: rpc(server, "Range", key=b"value").kvs[0].value == value,
    )


def get_value(server: Server, size: int) -> Operation:
    rpc(server, "Put", key=b"value", value=b"v" * size)
    return Operation(lambda: rpc(server, "Range", key=b"value"), lambda response: len(response.kvs[0].value) == size)


def transact(server: Server, count: int, send: Send = rpc) -> Operation:
    compare = [pb.Compare(key=b"missing/%d" % number, version=0) for number in range(count)]
    puts = _puts("txn/", range(count))
    return Operation(
        lambda: send(server, "Txn", compare=compare, success=puts), lambda response: len(response.responses) == count
    )


def delete_range(server: Server, count: int) -> Operation:
    return Operation(
        lambda: rpc(server, "DeleteRange", **key_range("deleted/")),
        lambda response: response.deleted == count,
        lambda: fill(server, "deleted/", count),
    )


def _open_watches(server: Server, watches: Sequence[dict[str, Any]]) -> Any:
    """Return a stream of responses on which these watches are created. The caller cancels it."""
    requests = queue.SimpleQueue[bytes | None]()
    for fields in watches:
        requests.put(pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields)).SerializeToString())
    stub: Any = _channel(server).stream_stream("/etcdserverpb.Watch/Watch", None, pb.WatchResponse.FromString)
    stream = stub(iter(requests.get, None), timeout=120)
    stream.add_callback(lambda: requests.put(None))
    assert all(response.created for response in itertools.islice(stream, len(watches)))
    return stream


def _take_events(stream: Iterator[pb.WatchResponse], count: int) -> list[pb.Event]:
    return list(itertools.islice((event for response in stream for event in response.events), count))


def replay(server: Server, count: int) -> Operation:
    prefix, revision = data_set(server, count)

    def call() -> set[bytes]:
        stream = _open_watches(server, [{**key_range(prefix), "start_revision": revision}])
        keys = {event.kv.key for event in _take_events(stream, count)}
        stream.cancel()
        return keys

    return Operation(call, lambda keys: len(keys) == count)


def put_with_watches(server: Server, count: int, do_all_match: bool) -> Operation:
    prefixes = ["watched/" if do_all_match or not number else f"idle/{number}/" for number in range(count)]
    stream = _open_watches(server, [key_range(prefix) for prefix in prefixes])
    server.row_resources.callback(stream.cancel)

    def call() -> bool:
        revision = rpc(server, "Put", key=b"watched/key", value=VALUE).header.revision
        return all(event.kv.mod_revision == revision for event in _take_events(stream, count if do_all_match else 1))

    return Operation(call, bool)


def grant(server: Server) -> int:
    return int(rpc(server, "LeaseGrant", TTL=3600).ID)


@cache
def _leases(server: Server, count: int) -> list[int]:
    return [grant(server) for _ in range(count)]


def grant_and_revoke(server: Server, count: int) -> Operation:
    _leases(server, count)

    def call() -> int:
        rpc(server, "LeaseRevoke", ID=(lease := grant(server)))
        return lease

    return Operation(call, lambda lease: rpc(server, "LeaseTimeToLive", ID=lease).TTL == -1)


def list_leases(server: Server, count: int) -> Operation:
    leases = set(_leases(server, count))
    return Operation(lambda: rpc(server, "LeaseLeases"), lambda listed: leases <= {each.ID for each in listed.leases})


def list_lease_keys(server: Server, count: int) -> Operation:
    fill(server, "leased/", count, lease := grant(server))
    return Operation(lambda: rpc(server, "LeaseTimeToLive", ID=lease, keys=True), lambda ttl: len(ttl.keys) == count)


def revoke_keys(server: Server, count: int) -> Operation:
    return Operation(
        lambda: rpc(server, "LeaseRevoke", ID=7),
        lambda _: rpc(server, "Range", **key_range("revoked/")).count == 0,
        lambda: fill(server, "revoked/", count, rpc(server, "LeaseGrant", ID=7, TTL=3600).ID),
    )


def lock(server: Server, count: int) -> Operation:
    data_set(server, count)
    lease = grant(server)

    def call() -> bytes:
        rpc(server, "Unlock", key=(key := rpc(server, "Lock", name=b"lock", lease=lease).key))
        return bytes(key)

    return Operation(call, lambda key: key.startswith(b"lock/") and not rpc(server, "Range", key=key).count)


def status(server: Server, count: int) -> Operation:
    data_set(server, count)
    return Operation(lambda: rpc(server, "Status"), lambda response: response.leader)


grpc_row, gateway_row = partial(api_row, "etcd API", "etcd"), partial(api_row, "etcd gateway", "etcd")
NEWEST_FIRST: dict[str, Any] = {"sort_target": "MOD", "sort_order": "DESCEND"}
ROWS = [
    grpc_row("get", STORED_KEYS, get),
    grpc_row("get a value", BYTES, get_value),
    grpc_row("range", KEYS, read_range),
    grpc_row("range, keys only", KEYS, partial(read_range, keys_only=True)),
    grpc_row("range, newest first", KEYS, partial(read_range, **NEWEST_FIRST)),
    grpc_row("count", STORED_KEYS, partial(read_range, returned=0, count_only=True)),
    grpc_row("first 10 keys", STORED_KEYS, partial(read_range, returned=10, limit=10)),
    grpc_row("first 10 keys at an old revision", STORED_KEYS, read_old_page),
    grpc_row("last 10 keys", STORED_KEYS, partial(read_range, returned=10, limit=10, sort_order="DESCEND")),
    grpc_row("newest 10 keys", STORED_KEYS, partial(read_range, returned=10, limit=10, **NEWEST_FIRST)),
    grpc_row("keys changed since a revision", STORED_KEYS, read_changed),
    grpc_row("put", BYTES, put),
    grpc_row("transaction", moved(10, 120, "keys"), transact),
    grpc_row("delete a range", moved(100, 2000, "keys"), delete_range),
    grpc_row("watch from an old revision", KEYS, replay),
    grpc_row("put to many watches", moved(20, 400, "watches"), partial(put_with_watches, do_all_match=True)),
    grpc_row("put beside idle watches", stored(100, 2000, "watches"), partial(put_with_watches, do_all_match=False)),
    grpc_row("grant and revoke a lease", stored(50, 1000, "leases"), grant_and_revoke),
    grpc_row("list leases", moved(50, 1000, "leases"), list_leases),
    grpc_row("list a lease's keys", moved(100, 2000, "keys"), list_lease_keys),
    grpc_row("revoke a lease with keys", moved(100, 2000, "keys"), revoke_keys),
    grpc_row("lock and unlock", STORED_KEYS, lock),
    grpc_row("status", STORED_KEYS, status),
    gateway_row("get", STORED_KEYS, partial(get, send=gateway)),
    gateway_row("range", moved(100, 2000, "keys"), partial(read_range, send=gateway)),
    gateway_row("put", BYTES, partial(put, send=gateway)),
    gateway_row("transaction", moved(10, 120, "keys"), partial(transact, send=gateway)),
]
