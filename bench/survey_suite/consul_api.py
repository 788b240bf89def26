"""The rows for Consul's HTTP API and DNS. A write precedes each listing, so that no cached response is measured."""

from __future__ import annotations

import base64
import itertools
import json
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any

import dns.message
import dns.query

from harness.cluster import DNS_PORT_OFFSET
from survey_suite.measurement import Operation, api_row, moved, stored
from survey_suite.servers import Server

VALUE = base64.b64encode(b"v" * 100).decode()
FOLDERS, SERVICES_PER_HOST, MAX_TXN_OPERATIONS = 20, 5, 64
STORED_KEYS, KEYS = stored(1000, 20_000, "keys"), moved(250, 5000, "keys")
STORED_CATALOG, CATALOG = stored(300, 5000, "instances"), moved(300, 5000, "instances")
Length = int | Callable[[int], int]
"""The expected length of a list, or a function that computes it from the size of the input."""


def call(server: Server, path: str, body: object = None) -> Any:
    """Send a GET, or a PUT if there is a body, and return the decoded response."""
    return json.loads(server.http("GET" if body is None else "PUT", f"/v1/{path}", body) or b"null")


def _transact(server: Server, operations: Iterable[object]) -> None:
    for batch in itertools.batched(operations, MAX_TXN_OPERATIONS, strict=False):
        call(server, "txn", batch)


def _sets(prefix: str, count: int) -> list[object]:
    keys = [f"{prefix}/app{number % FOLDERS:02}/settings/{number:05}" for number in range(count)]
    return [{"KV": {"Verb": "set", "Key": key, "Value": VALUE}} for key in keys]


@cache
def _tree(server: Server, count: int) -> str:
    _transact(server, _sets(f"tree{count}", count))
    return f"tree{count}"


def _has_length(length: Length, count: int) -> Callable[[Any], bool]:
    return lambda items: len(items) == (length if isinstance(length, int) else length(count))


def read_keys(path: str, length: Length, server: Server, count: int) -> Operation:
    tree, numbers = _tree(server, count), itertools.count()
    return Operation(
        lambda: call(server, f"kv/{tree}/{path}"),
        _has_length(length, count),
        lambda: call(server, f"kv/{tree}/app07/settings/00007", next(numbers)),
    )


def put(server: Server, size: int) -> Operation:
    numbers = itertools.count()
    return Operation(
        lambda: call(server, "kv/value", (b"%d" % next(numbers)).ljust(size)),
        lambda _: len(server.http("GET", "/v1/kv/value?raw")) == size,
    )


def get_value(server: Server, size: int) -> Operation:
    return Operation(
        lambda: call(server, "kv/value"),
        lambda entries: len(base64.b64decode(entries[0]["Value"])) == size,
        put(server, size).call,
    )


def transact(server: Server, count: int) -> Operation:
    operations = _sets("txn", count)
    return Operation(lambda: call(server, "txn", operations), lambda response: len(response["Results"]) == count)


def delete_tree(server: Server, count: int) -> Operation:
    return Operation(
        lambda: server.http("DELETE", "/v1/kv/deleted/?recurse"),
        lambda _: "deleted/" not in call(server, "kv/?keys&separator=/"),
        lambda: _transact(server, _sets("deleted", count)),
    )


def _create_session(server: Server) -> str:
    return str(call(server, "session/create", {"LockDelay": "0s", "NodeChecks": []})["ID"])


@cache
def _sessions(server: Server, count: int) -> None:
    for _ in range(count):
        _create_session(server)


def lock(server: Server, count: int) -> Operation:
    _sessions(server, count)

    def acquire_and_destroy() -> bool:
        session = _create_session(server)
        return bool(call(server, f"kv/lock?acquire={session}", b"") and call(server, f"session/destroy/{session}", b""))

    return Operation(acquire_and_destroy, bool)


def list_sessions(server: Server, count: int) -> Operation:
    return Operation(lambda: call(server, "session/list"), _has_length(count, count), lock(server, count).call)


def _instance(number: int) -> list[object]:
    """Return the operations that register an instance with one check, and the host of a first instance.

    Every host runs "web", and the first ten run "api". One check in a hundred is critical, and ten have a warning.
    """
    host, slot = divmod(number, SERVICES_PER_HOST)
    name = "web" if slot == 0 else "api" if slot == 1 and host < 10 else f"service{slot}"
    status = "critical" if number % 100 == 2 else "warning" if slot == 3 and host < 10 else "passing"
    node = {
        "Node": f"host{host}",
        "Address": f"127.1.{host // 250}.{host % 250 + 1}",
        "Meta": {"rack": str(host // 10)},
    }
    service = {"ID": name, "Service": name, "Tags": ["v1", f"rack{host // 10}"], "Port": 8000}
    check = {"Node": node["Node"], "CheckID": name, "Name": name, "ServiceID": name, "Status": status}
    return [
        *([{"Node": {"Verb": "set", "Node": node}}] if slot == 0 else []),
        {"Service": {"Verb": "set", "Node": node["Node"], "Service": service}},
        {"Check": {"Verb": "set", "Check": check}},
    ]


@cache
def _catalog(server: Server, count: int) -> Callable[[], object]:
    """Register `count` instances, and return a function that changes a node and two of its checks."""
    _transact(server, itertools.chain.from_iterable(map(_instance, range(count))))
    numbers = itertools.count()

    def change() -> object:
        number = str(next(numbers))
        checks = [
            {"CheckID": name, "Name": name, "ServiceID": name, "Status": "passing", "Output": number}
            for name in ("web", "api")
        ]
        node = {"Node": "host0", "Address": "127.1.0.1", "NodeMeta": {"rack": "0", "boot": number}}
        return call(server, "catalog/register", {**node, "Checks": checks})

    return change


def read_catalog(path: str, length: Length, server: Server, count: int) -> Operation:
    return Operation(lambda: call(server, path), _has_length(length, count), _catalog(server, count))


def list_services(server: Server, count: int) -> Operation:
    operation = read_catalog("catalog/services", 0, server, count)
    return operation._replace(check=lambda services: {"web", "api"} <= services.keys() and "v1" in services["web"])


def register(server: Server, count: int) -> Operation:
    _catalog(server, count)
    instance = {"Node": "extra", "Address": "127.2.0.1", "Service": {"Service": "web"}, "Check": {"Name": "alive"}}
    return Operation(
        lambda: call(server, "catalog/register", instance) and call(server, "catalog/deregister", {"Node": "extra"}),
        lambda is_done: is_done and call(server, "catalog/node/extra") is None,
    )


def update_ttl_check(server: Server, count: int) -> Operation:
    _catalog(server, count)
    call(server, "agent/service/register", {"Name": "local", "Check": {"TTL": "1h"}})
    server.row_resources.callback(call, server, "agent/service/deregister/local", b"")
    return Operation(
        lambda: call(server, "agent/check/pass/service:local", b""),
        lambda _: call(server, "agent/checks")["service:local"]["Status"] == "passing",
    )


def resolve(name: str, kind: str, length: Length, server: Server, count: int, send: Any = dns.query.udp) -> Operation:
    host, _, port = server.endpoint.rpartition(":")
    query = dns.message.make_query(name, kind)
    return Operation(
        lambda: send(query, host, timeout=30, port=int(port) + DNS_PORT_OFFSET),
        lambda response: _has_length(length, count)(response.answer[0]),
        _catalog(server, count),
    )


def hosts(count: int) -> int:
    return count // SERVICES_PER_HOST


row, dns_row = partial(api_row, "Consul API", "Consul"), partial(api_row, "Consul DNS", "Consul")
ROWS = [
    row("get", STORED_KEYS, partial(read_keys, "app07/settings/00007", 1)),
    row("get a value", moved(1000, 500_000, "bytes"), get_value),
    row("recursive get", KEYS, partial(read_keys, "?recurse", int)),
    row("list keys", KEYS, partial(read_keys, "?keys", int)),
    row("list 20 folders", STORED_KEYS, partial(read_keys, "?keys&separator=/", FOLDERS), limit=2),
    row("put", moved(1000, 500_000, "bytes"), put),
    row("transaction", moved(6, 60, "keys"), transact),
    row("delete a tree", moved(50, 1000, "keys"), delete_tree),
    row("lock with a new session", stored(25, 500, "sessions"), lock),
    row("list sessions", moved(25, 500, "sessions"), list_sessions),
    row("health of 10 instances", STORED_CATALOG, partial(read_catalog, "health/service/api?passing", 10)),
    row("health of a large service", CATALOG, partial(read_catalog, "health/service/web?passing", hosts)),
    row("health by tag", STORED_CATALOG, partial(read_catalog, "health/service/web?tag=rack0", 10)),
    row("health by filter", STORED_CATALOG, partial(read_catalog, "health/service/web?filter=Node.Node==host3", 1)),
    row("checks of a service", CATALOG, partial(read_catalog, "health/checks/web", hosts)),
    row("checks of a node", STORED_CATALOG, partial(read_catalog, "health/node/host0", SERVICES_PER_HOST)),
    row("critical checks", CATALOG, partial(read_catalog, "health/state/critical", lambda n: len(range(2, n, 100)))),
    row("10 checks with a warning", STORED_CATALOG, partial(read_catalog, "health/state/warning", 10)),
    row("all checks", CATALOG, partial(read_catalog, "health/state/any", lambda count: count + 1)),
    row("instances of a service", CATALOG, partial(read_catalog, "catalog/service/web", hosts)),
    row("service names and tags", CATALOG, list_services),
    row("nodes", CATALOG, partial(read_catalog, "catalog/nodes", lambda count: hosts(count) + 1)),
    row("nodes by metadata", STORED_CATALOG, partial(read_catalog, "catalog/nodes?node-meta=rack:0", 10)),
    row("services of a node", STORED_CATALOG, partial(read_catalog, "catalog/node/host0", 2)),
    row("register and deregister", STORED_CATALOG, register),
    row("pass a TTL check", STORED_CATALOG, update_ttl_check),
    dns_row("node", STORED_CATALOG, partial(resolve, "host0.node.consul", "A", 1)),
    dns_row("reverse lookup", STORED_CATALOG, partial(resolve, "4.0.1.127.in-addr.arpa", "PTR", 1)),
    dns_row("3 of 10 instances", STORED_CATALOG, partial(resolve, "api.service.consul", "SRV", 3)),
    dns_row("3 instances of a large service", STORED_CATALOG, partial(resolve, "web.service.consul", "A", 3)),
    dns_row(
        "a large service over TCP", CATALOG, partial(resolve, "web.service.consul", "A", hosts, send=dns.query.tcp)
    ),
]
