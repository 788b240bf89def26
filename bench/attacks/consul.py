"""Attacks on the HTTP and DNS ports of the Consul service."""

from __future__ import annotations

import contextlib
import itertools
import json
import random
import socket
from collections.abc import Sequence

import dns.message
import dns.rcode

from attacks.http1 import constant_request, get, put, run_clients
from attacks.target import AttackTarget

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


ATTACKS = (
    malformed_json,
    json_of_many_items,
    oversized_values,
    blocking_queries,
    blocking_queries_of_all,
    invalid_dns_packets,
)
