"""The shapes of data whose memory is hardest to account for. Each function writes the numbered batch of its shape."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.protocol import AclEntry, Create, CreateTTL
from tests.support.conformance.drivers import ConsulClient, EtcdClient, ObjectsClient, ZooKeeperClient
from tests.support.e2e.raw_zookeeper_client import request_body

Shape: TypeAlias = Callable[[Any, int], object]


def _keys(batch: int, count: int, length: int = 0) -> list[str]:
    return [f"{batch * count + number:x}".rjust(length, "k") for number in range(count)]


COMMON_SHAPES: Mapping[str, Shape] = {
    "tiny-entries": lambda client, batch: client.create_many(_keys(batch, 200), b"1"),
    "long-keys": lambda client, batch: client.create_many(_keys(batch, 50, 1_000), b"1"),
    "large-values": lambda client, batch: client.create_many(_keys(batch, 1), b"x" * 100_000),
}

# --- ZooKeeper -------------------------------------------------------------------------------


def _znodes(request: Callable[[bytes], Create | CreateTTL], name_length: int = 0) -> Shape:
    def write(client: ZooKeeperClient, batch: int) -> None:
        requests = [request(f"/entries/{key}".encode()) for key in _keys(batch, 50, name_length)]
        client.call_many([request_body(1, each.op, each.encode()) for each in requests])

    return write


def _nested_znodes(client: ZooKeeperClient, batch: int) -> None:
    client.create_many([key + "/a" * depth for key in _keys(batch, 10) for depth in range(10)], b"1")


# --- etcd ------------------------------------------------------------------------------------


def _leases(client: EtcdClient, batch: int) -> None:
    lease_ids = range(1 + 50 * batch, 51 + 50 * batch)
    calls = [client.open("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=3_600, ID=lease_id)) for lease_id in lease_ids]
    for call in calls:
        client.receive(call)
    if batch % 2:
        puts = [pb.PutRequest(key=b"%x" % lease_id, lease=lease_id) for lease_id in lease_ids]
        client.call("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]))


def _deleted_keys(length: int) -> Shape:
    def write(client: EtcdClient, batch: int) -> None:
        keys = _keys(batch, 100, length)
        client.create_many(keys, b"1")
        deletions = [pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key.encode())) for key in keys]
        client.call("KV/Txn", pb.TxnRequest(success=deletions))

    return write


# --- objects ---------------------------------------------------------------------------------


def _tasks(name_length: int) -> Shape:
    return lambda client, batch: client.call("POST", f"/entry/{batch}/schedule", {"names": _keys(0, 50, name_length)})


def _cached_results(size_bytes: int, header: str, request_id: Callable[[int], str]) -> Shape:
    def write(client: ObjectsClient, batch: int) -> None:
        client.extra_headers = {header: request_id(batch)}
        client.call("POST", "/entry/key/echo", {"value": "x" * size_bytes})

    return write


# --- Consul ----------------------------------------------------------------------------------


def _put(path: str, body: Callable[[int], object]) -> Shape:
    return lambda client, batch: client.call("PUT", f"/v1/{path}", body(batch))


def _instance(**fields: object) -> Shape:
    return _put("agent/service/register", lambda batch: {"Name": f"s{batch}", **fields})


def _tombstones(length: int) -> Shape:
    def write(client: ConsulClient, batch: int) -> None:
        client.create_many([f"gone/{key}" for key in _keys(batch, 64, length)], b"")
        client.call("DELETE", "/v1/kv/gone/?recurse")
        client.write(f"kept/{batch}", b"x" * (20_000 + 50 * length))

    return write


def _check_outputs(client: ConsulClient, batch: int) -> None:
    client.call("PUT", "/v1/agent/check/register", {"Name": f"c{batch}", "TTL": "1h"})
    client.call("PUT", f"/v1/agent/check/update/c{batch}", {"Status": "passing", "Output": "\U0001f600" + "x" * 4_000})


_PROBE = {"HTTP": "http://192.0.2.1/", "Interval": "1000h"}
_RULES = json.dumps({"key": {str(number): {"policy": "read"} for number in range(100)}})

SHAPES: Mapping[str, Mapping[str, Shape]] = {
    "zookeeper": {
        "ephemerals": _znodes(lambda path: Create(path, b"1", flags=1)),
        "long-ephemerals": _znodes(lambda path: Create(path, b"1", flags=1), name_length=4_000),
        "long-containers": _znodes(lambda path: Create(path, b"1", flags=4), name_length=4_000),
        "ttl-znodes": _znodes(lambda path: CreateTTL(path, b"1", 3_600_000)),
        "nested-znodes": _nested_znodes,
        "distinct-acls": _znodes(lambda path: Create(path, b"1", (AclEntry(31, b"digest", path + b":x"),))),
    },
    "etcd": {
        "leases": _leases,
        "versions": lambda client, _: client.create_many(_keys(0, 100), b"1"),
        "tombstones": _deleted_keys(0),
        "long-tombstones": _deleted_keys(1_000),
    },
    "objects": {
        "single-calls": lambda client, batch: client.write(f"{batch:x}", b"1"),
        "eventual-objects": lambda client, batch: client.call("POST", f"/tally/{batch:x}/add", {}),
        "tasks": _tasks(0),
        "long-task-names": _tasks(1_000),
        "opaque-results": _cached_results(1, "idempotency-key", str),
        "large-results": _cached_results(
            100_000, "quorate-request-id", lambda batch: f"{time.time_ns() // 1_000_000}-{batch:016}"
        ),
    },
    "consul": {
        "sessions": _put("session/create", lambda _: {"TTL": "1h"}),
        "tombstones": _tombstones(0),
        "long-tombstones": _tombstones(4_000),
        "nodes": _put("catalog/register", lambda batch: {"Node": f"n{batch}", "Address": "a"}),
        "tags": _instance(Tags=_keys(0, 500)),
        "metadata": _instance(Meta=dict.fromkeys(_keys(0, 64), "1")),
        "ttl-checks": _instance(Checks=[{"TTL": "1h", "DeregisterCriticalServiceAfter": "1h"}] * 20),
        "http-checks": _instance(Checks=[_PROBE] * 20),
        "check-headers": _instance(Checks=[{**_PROBE, "Header": {key: ["ab"] for key in _keys(0, 50)}}]),
        "check-outputs": _check_outputs,
        "tokens": _put("acl/token", lambda _: {}),
        "policies": _put("acl/policy", lambda batch: {"Name": f"p{batch}", "Rules": _RULES}),
    },
}
"""The shapes that only one service has."""
