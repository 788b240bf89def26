"""Tries every route of every listener of a protected cluster, without credentials and with the weakest ones.

The routes come from the servers' own tables, and each test lists those that may succeed. A new route or listener
therefore fails here until it is protected or listed.
"""

from __future__ import annotations

import base64
import re
import socket
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import dns.message
import dns.query
import msgspec
import pytest

from quorate.net.peer.handshake import LocalIdentity, make_hello
from quorate.net.peer.handshake_messages import ConnectionPurpose
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.protocol import Op
from quorate.node.admin.console import VIEWS
from quorate.node.config.security import LISTENERS
from quorate.services.consul.api.routes import ROUTES as CONSUL_ROUTES
from quorate.services.etcd.gateway.routes import make_routes
from tests.support.conformance.driver import Credential, Refused
from tests.support.conformance.drivers import DRIVERS, ROOT, ConsulClient, EtcdClient, ZooKeeperClient
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, succeed
from tests.support.e2e.doors import is_ready, send
from tests.support.e2e.raw_zookeeper_client import buffer

SECRET = b"value-4711"
OBSERVER = "o" * 32
WEAK = Credential("weak", "99999999-2222-3333-4444-555555555555")
"""An etcd user without roles, a SASL user that no ACL names, and a Consul token without policies."""

Attempts = Iterator[tuple[str, bool, bytes]]
"""The name of each route, whether the request succeeded, and the response."""


def _try_admin(node: Node, is_weak: bool) -> Attempts:
    listing = send(node, "admin", "GET", "/unknown", token=OBSERVER)[1].decode()
    paths = re.findall(r"/[\w/-]+", listing.partition("available paths: ")[2])
    assert {"/backup", "/objects/show"} <= {*paths}
    views = [f"/-/data?service={name}&view={view}" for name in DRIVERS for view in VIEWS]
    for path in (*paths, "/-/stream", "/-/link", "/-/login", *views):
        for method, body in (("GET", None), ("POST", {})):
            status, response = send(node, "admin", method, path, body, OBSERVER if is_weak else "")
            yield f"{method} {path.partition('?')[0]}", status not in (401, 403, 404, 405), response


def _try_etcd(node: Node, is_weak: bool) -> Attempts:
    with closing(socket.create_connection(node.config.listen["etcd"], READY_TIMEOUT_S)) as connection:
        token = EtcdClient(connection, WEAK).token if is_weak else ""
    key = base64.b64encode(b"key").decode()
    body = {"key": key, "name": key, "create_request": {"key": key}, "compare": [{"key": key}]}
    for path, route in make_routes().items():
        status, response = send(node, "etcd", "POST", path, body, token)
        yield (
            route.method.rpartition("/")[2],
            status == 200 and not re.search(rb'"error"|"canceled"', response),
            response,
        )


def _try_consul(node: Node, is_weak: bool) -> Attempts:
    for route in CONSUL_ROUTES:
        path = route.path + "key" * route.path.endswith("/")
        status, response = send(node, "consul", route.method, path, None, WEAK.secret if is_weak else "")
        is_empty = response.strip() in (b"", b"[]", b"{}", b"null")
        yield f"{route.method} {route.path}", status == 200 and not (route.method == "GET" and is_empty), response


def _try_objects(node: Node, is_weak: bool) -> Attempts:
    """The weakest credential is an observer's token, because all of this listener's tokens have the same rights."""
    paths = (
        "/openapi.json /-/nodes /-/shards /-/tasks /-/tasks/1 /-/batch /entry /entry/-/count /entry/key /entry/key/put"
    )
    for path in (*paths.split(), "/create", "/-/unknown"):
        for method in ("GET", "POST", "DELETE"):
            status, response = send(node, "objects", method, path, {}, OBSERVER if is_weak else "")
            yield f"{method} {path}", status != 401, response


def _try_zookeeper(node: Node, is_weak: bool) -> Attempts:
    path = buffer(b"/entries/key")
    records = {Op.GET_DATA: b"\0", Op.SET_DATA: buffer(b"") + struct.pack(">i", -1), Op.DELETE: struct.pack(">i", -1)}
    for op in sorted({*Op} - {Op.AUTH, Op.SASL, Op.CLOSE_SESSION}):
        response = None
        with closing(socket.create_connection(node.config.listen["zookeeper"], READY_TIMEOUT_S)) as connection:
            client = ZooKeeperClient(connection, WEAK if is_weak else None)
            with suppress(Refused, ConnectionError):
                response = client.call(op, path + records.get(op, b"\0"))
        yield op.name, response is not None, response or b""


def _try_dns(node: Node, is_weak: bool) -> Attempts:
    host, port = node.config.listen["dns"]
    for name in ("consul.service.consul", "node-0.node.consul"):
        response = dns.query.udp(dns.message.make_query(name, "A"), host, READY_TIMEOUT_S, port)
        yield name, bool(response.answer), response.to_wire()


def _try_peer(node: Node, is_weak: bool) -> Attempts:

    for purpose in ConnectionPurpose:
        identity = LocalIdentity(node.config.cluster, "raft", 7, "a" * 32, "127.0.0.1:1", is_data_node=True)
        hello = msgspec.msgpack.encode(make_hello(identity, node.node, purpose))
        with closing(socket.create_connection(node.config.listen.peer, READY_TIMEOUT_S)) as connection:
            connection.sendall(len(hello).to_bytes(4) + hello)
            response = connection.recv(1 << 16)
        yield purpose.value, b"HelloAck" in response or b"NodeInfo" in response, response


@dataclass(frozen=True)
class Listener:
    attempts: Callable[[Node, bool], Attempts]
    anonymous: str = ""
    """The routes that succeed without credentials, separated by commas."""
    weak: str = ""
    """Those that also succeed with the weakest credential."""
    is_on_data_node: bool = False


TABLE: Mapping[str, Listener] = {
    "peer": Listener(_try_peer, is_on_data_node=True),
    "admin": Listener(
        _try_admin,
        anonymous="GET /livez, GET /readyz, GET /readyz/eventual",
        weak="GET /-/data, GET /-/stream, GET /diagnostics, GET /health, GET /members, GET /metrics, GET /services, "
        "GET /shards, GET /status, POST /-/link",
        is_on_data_node=True,
    ),
    "etcd": Listener(
        _try_etcd, weak="Alarm, LeaseGrant, LeaseKeepAlive, LeaseLeases, LeaseTimeToLive, MemberList, Status"
    ),
    # The two kinds of multi are empty.
    "zookeeper": Listener(_try_zookeeper, weak="EXISTS, GET_EPHEMERALS, MULTI, MULTI_READ, PING, SYNC, WHO_AM_I"),
    "consul": Listener(
        _try_consul,
        anonymous="GET /v1/agent/version, GET /v1/catalog/datacenters, GET /v1/catalog/node-services/, "
        "GET /v1/internal/agent/permissions, GET /v1/status/leader, GET /v1/status/peers",
        weak="GET /v1/acl/token/self",
    ),
    "dns": Listener(_try_dns),
    "objects": Listener(_try_objects, is_on_data_node=True),
}


@pytest.fixture(scope="module")
def protected(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A core node and a data node. Each service has the value `SECRET` under the name `key`."""
    directory: Path = tmp_path_factory.mktemp("protected")
    settings = {name: driver.configure(directory) for name, driver in DRIVERS.items()}
    settings["zookeeper"] |= {"require_authentication": ["sasl"]}
    DRIVERS["zookeeper"].write_credentials(directory, WEAK)  # type: ignore[attr-defined]
    settings["admin"] = {
        "operator_token_file": write_token(directory / "operators", "p" * 32),
        "observer_token_file": write_token(directory / "observers", OBSERVER),
    }
    secret = {"secret_file": write_token(directory / "secret", "s" * 32)}
    with closing(Cluster(directory, 1, settings | secret, services=[*DRIVERS])) as cluster:
        cluster.start()
        for name, driver_type in DRIVERS.items():
            driver = driver_type(cluster)
            root = driver.connect(ROOT)
            if isinstance(root, ZooKeeperClient):
                acl = struct.pack(">ii", 1, 31) + buffer(b"sasl") + buffer(b"root")
                root.call(Op.CREATE, buffer(b"/entries/key") + buffer(SECRET) + acl + bytes(4))
            else:
                root.write("key", SECRET)
            if isinstance(root, EtcdClient):
                root.call("Auth/UserAdd", pb.AuthUserAddRequest(name=WEAK.user, password=WEAK.secret))
            if isinstance(root, ConsulClient):
                root.call("PUT", "/v1/acl/token", {"SecretID": WEAK.secret})
            assert root.read("key") == SECRET, name
            driver.close_clients()
        data_node = cluster.new_node(1, role="data")
        cluster.start_node(data_node)
        cluster.wait_until_joined(1)
        succeed(
            cluster.command(
                "shard", "reshard", "--shards", "2", "--replicas", "1", "--token-file", str(directory / "operators")
            )
        )
        eventually(lambda: is_ready(data_node), "the data node is ready")
        yield cluster


@pytest.mark.parametrize("is_weak", [False, True], ids=["anonymous", "weakest"])
@pytest.mark.parametrize("name", LISTENERS)
def test_only_the_listed_routes_succeed(protected: Cluster, name: str, is_weak: bool) -> None:
    listener = TABLE[name]
    expected = {each.strip() for each in f"{listener.anonymous},{listener.weak * is_weak}".split(",")} - {""}
    for node in protected.nodes[: 1 + listener.is_on_data_node]:
        attempts = [*listener.attempts(node, is_weak)]
        assert attempts
        assert [route for route, _, body in attempts if SECRET in body or base64.b64encode(SECRET)[:12] in body] == []
        assert {route for route, has_succeeded, _ in attempts if has_succeeded} == expected
