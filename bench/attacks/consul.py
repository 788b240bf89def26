"""Attacks on the HTTP and DNS ports of the Consul service."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import socket
import time
from collections.abc import Sequence
from urllib.parse import quote

import dns.message
import dns.rcode

from attacks.connections import raise_fd_limit
from attacks.http1 import constant_request, get, put, run_clients
from attacks.target import AttackTarget
from harness.consul_cluster import call, grant

MAX_VALUE_BYTES = 512 << 10
NEVER = "index=999999999999&wait=10m"
"""The parameters of a blocking query that no change satisfies."""


def _send_in_turn(target: AttackTarget, clients: int, requests: Sequence[bytes]) -> None:
    pending = itertools.cycle(requests)
    run_clients(target, clients, lambda number: lambda response: next(pending))


def malformed_json(target: AttackTarget) -> None:
    """Send truncated, deeply nested, wrongly typed and binary bodies from 20 clients. Each should get 400."""
    bodies = (b'{"Name": "', b"[" * 100_000, b'{"a":' * 50_000, b'"text"', b'{"Name": "\xff"}x', b"\0\1\2", b"1e999")
    paths = ("txn", "session/create", "catalog/register", "agent/service/register", "agent/check/register")
    _send_in_turn(target, 20, [put(f"/v1/{path}", body) for path in paths for body in bodies])


def json_of_many_items(target: AttackTarget) -> None:
    """Register a service with 250,000 empty checks from 8 clients. Each request should get 400."""
    body = b'{"Name":"many","Checks":[%b]}' % b",".join([b"{}"] * 250_000)
    run_clients(target, 8, constant_request(put("/v1/agent/service/register", body)))


def oversized_values(target: AttackTarget) -> None:
    """Send values and transactions that are just too large from 20 clients. Each should get 413."""
    value = bytes(MAX_VALUE_BYTES + 1)
    operations = json.dumps([{"KV": {"Verb": "set", "Key": "large"}}] * 129).encode()
    _send_in_turn(target, 20, [put("/v1/kv/large", value), put("/v1/txn", value), put("/v1/txn", operations)])


def blocking_queries(target: AttackTarget) -> None:
    """Park a blocking query on each of 12,000 connections. Those beyond the node's limit should get 429."""
    run_clients(target, 12_000, lambda number: lambda response: get(f"/v1/kv/key/{number:06}?{NEVER}"))


def blocking_queries_of_all(target: AttackTarget) -> None:
    """Park 1,000 blocking queries for all keys, which each write of the bystanders wakes."""
    run_clients(target, 1_000, constant_request(get(f"/v1/kv/?recurse&{NEVER}")))


def invalid_dns_packets(target: AttackTarget) -> None:
    """Send random, truncated and corrupt datagrams, and names with compression loops, as fast as possible."""
    query = dns.message.make_query("consul.service.consul", "SRV").to_wire()
    rng = random.Random(0)
    packets = [query[:12] + b"\xc0\x0c\0\1\0\1", query[:4] + b"\xff" * 8 + query[12:], query + bytes(2_000)]
    packets += [query[:size] for size in range(len(query))]
    packets += [query[:4] + rng.randbytes(rng.randrange(1_000)) for _ in range(50)]
    packets += [rng.randbytes(rng.randrange(100)) for _ in range(50)]
    target.wait_for_start()
    with socket.socket(type=socket.SOCK_DGRAM) as connection:
        connection.connect((target.address[0], target.dns_port))
        for packet in itertools.cycle(packets):
            connection.send(packet)
            target.record("sent")
            with contextlib.suppress(BlockingIOError):
                target.record(dns.rcode.Rcode(connection.recv(512, socket.MSG_DONTWAIT)[3] & 0xF).name)


# --- Attacks on a cluster whose ACLs deny by default -----------------------------------------------


def _service_token(target: AttackTarget) -> str:
    """Return a token that may register the service `web`, and read it."""
    return grant(
        target.endpoint, "web", {"service": {"web": {"policy": "write"}}, "node_prefix": {"": {"policy": "read"}}}
    )


def _header(token: str) -> str:
    return f"X-Consul-Token: {token}\r\n"


def _filtered(path: str, expression: str, headers: str = "") -> bytes:
    return get(f"/v1/{path}?filter={quote(expression, safe='`|()?{},')}", headers)


def large_filters(target: AttackTarget) -> None:
    """Send filters that are expensive to compile from 20 clients, with an unknown token and with none."""
    patterns = ("(?i)" + r"\PL|" * 1_000, "a{0,1000}" * 440, "(?i)" + r"\PL|" * 11, "a?" * 1_190, "a?" * 490)
    requests = [
        _filtered("catalog/nodes", f"Node matches `{pattern}{number}`", _header(token))
        for number in range(200)  # RE2 caches recent patterns.
        for pattern in patterns
        for token in ("", "unknown")
    ]
    _send_in_turn(target, 20, requests)


def filters_over_long_texts(target: AttackTarget) -> None:
    """Search the notes of 200 checks with the slowest patterns that are allowed, from 20 clients."""
    token, rng = _service_token(target), random.Random(0)
    checks = [{"TTL": "1h", "Notes": "".join(rng.choices("ab", k=2_400))} for _ in range(200)]
    call(target.endpoint, "agent/service/register", {"Name": "web", "Checks": checks}, token)
    patterns = (f"Notes matches `a[ab]{{400}}c{number}`" for number in range(200))
    _send_in_turn(target, 20, [_filtered("health/checks/web", pattern, _header(token)) for pattern in patterns])


def repeated_tags(target: AttackTarget) -> None:
    """List 16 instances of 9,000 tags each with 2,500 `tag` parameters, from 20 clients with and without a token."""
    token, tags = _service_token(target), ["a", *(f"t{number}" for number in range(9_000))]
    for number in range(16):
        call(target.endpoint, "agent/service/register", {"Name": "web", "ID": f"web{number}", "Tags": tags}, token)
    paths = [f"/v1/health/service/web?{'tag=a&' * 2_500}tag=t{number}" for number in range(50)]
    _send_in_turn(target, 20, [get(path, _header(secret)) for path in paths for secret in ("", token)])


def instance_of_many_checks(target: AttackTarget) -> None:
    """Read an instance with 2,560 checks that each repeat its 300 tags, from 20 clients and through three routes."""
    token, tags = _service_token(target), [f"t{number}" for number in range(300)]
    for first in range(0, 2_560, 256):
        checks = [{"CheckID": f"check{first + number}", "TTL": "1h"} for number in range(256)]
        call(target.endpoint, "agent/service/register", {"Name": "web", "Tags": tags, "Checks": checks}, token)
    paths = ("health/service/web", "health/checks/web", "agent/health/service/id/web?format=text")
    _send_in_turn(target, 20, [get(f"/v1/{path}", _header(token)) for path in paths])


def transactions_that_read_trees(target: AttackTarget) -> None:
    """Read 10,000 keys in each transaction, from 20 anonymous clients."""
    trees = (json.dumps([{"KV": {"Verb": "get-tree", "Key": f"key/0{digit}"}}]).encode() for digit in range(10))
    _send_in_turn(target, 20, [put("/v1/txn", tree) for tree in trees])


def bodies_of_many_items(target: AttackTarget) -> None:
    """Send registrations with 4,900 checks from 200 anonymous clients. Each is decoded, and should get 400."""
    body = json.dumps({"Name": "web", "Checks": [{}] * 4_900}).encode()
    run_clients(target, 200, constant_request(put("/v1/agent/service/register", body)))


def large_denied_requests(target: AttackTarget) -> None:
    """Send writes with 15 KB keys from 50 clients, with an unknown token and with none. Each denial is audited."""
    path = f"/v1/kv/{'k' * 15_000}"
    operations = json.dumps([{"KV": {"Verb": "set", "Key": "k" * 4_000}}] * 125).encode()
    _send_in_turn(target, 50, [put(path, b""), put(path, b"", _header("unknown")), put("/v1/txn", operations)])


def blocking_queries_of_one_address(target: AttackTarget) -> None:
    """Hold all 8,000 slots with anonymous queries on prefixes of 4,000 lengths, and send more from 200 clients."""
    raise_fd_limit()
    queries = [get(f"/v1/kv/{'b' * (2 + number)}?keys&{NEVER}") for number in range(4_000)]
    with contextlib.ExitStack() as parked:
        for query in 2 * queries:
            parked.enter_context(socket.create_connection(target.address)).sendall(query)
            time.sleep(0.001)
        _send_in_turn(target, 200, queries)


ACL_ATTACKS = (
    large_filters,
    filters_over_long_texts,
    repeated_tags,
    instance_of_many_checks,
    transactions_that_read_trees,
    bodies_of_many_items,
    large_denied_requests,
    blocking_queries_of_one_address,
)
ATTACKS = (
    malformed_json,
    json_of_many_items,
    oversized_values,
    blocking_queries,
    blocking_queries_of_all,
    invalid_dns_packets,
)
