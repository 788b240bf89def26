"""Replaces every configured credential in a rolling restart, and tries the old and the new one on each node."""

from __future__ import annotations

import base64
import hashlib
import socket
import struct
import uuid
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import jwt

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import Op
from quorate.node.config.config import make_config, render_config
from tests.support.conformance.driver import Credential, Refused
from tests.support.conformance.drivers import OBJECTS_CODE, ConsulClient, EtcdClient, ObjectsClient, ZooKeeperClient
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually
from tests.support.e2e.raw_zookeeper_client import RawClient, buffer, get_data_body, request_body


@dataclass(frozen=True)
class Secrets:
    """One generation of credentials. All of them use the same secret."""

    superuser: str
    secret: str = field(default_factory=lambda: str(uuid.uuid4()))

    def write_settings(self, directory: Path) -> dict[str, Any]:
        token = write_token(directory / "token", self.secret)
        users = write_token(directory / "users", f"user {self.secret}\nann {PASSWORD}\nbob {PASSWORD}")
        digest = base64.b64encode(hashlib.sha1(f"super:{self.secret}".encode()).digest()).decode()
        (directory / "entries.py").write_text(OBJECTS_CODE)
        return {
            "admin": {"operator_token_file": token},
            "consul": {"acl_enabled": True, "acl_management_token_file": token, "dns_token_file": token},
            "etcd": {"bcrypt_cost": 4, "auth_token": f"jwt,sign-method=HS256,priv-key={token}"},
            "objects": {"code": str(directory / "entries.py"), "token_file": token},
            "zookeeper": {
                "sasl_users_file": users,
                "superusers": [f"sasl:{self.superuser}"],
                "super_digest": f"super:{digest}",
            },
        }


PASSWORD = "p" * 32
OLD, NEW = Secrets("ann"), Secrets("bob")
READ_PRIVATE = get_data_body(1, "/private")


def dial(node: Node, service: str) -> socket.socket:
    return socket.create_connection(node.config.listen[service], READY_TIMEOUT_S)


def digest_packet(secrets: Secrets) -> bytes:
    return bytes(4) + buffer(b"digest") + buffer(f"super:{secrets.secret}".encode())


def use_super_digest(connection: socket.socket, secrets: Secrets) -> None:
    client = ZooKeeperClient(connection, None)
    client.call(Op.AUTH, digest_packet(secrets))
    client.call_many([READ_PRIVATE])


def use_jwt(connection: socket.socket, secrets: Secrets) -> None:
    client = EtcdClient(connection, None)
    client.token = jwt.encode({"username": "root", "revision": 1_000}, jwt.Key.load(f"{secrets.secret}\n", "HS256"))
    client.read("key")


def use_admin_token(connection: socket.socket, secrets: Secrets, consul_secret: str) -> None:
    client = ConsulClient(connection, Credential("", secrets.secret))
    client.extra_headers = {"x-consul-token": consul_secret}
    client.call("PUT", "/v1/agent/reload")


def accepted(node: Node, secrets: Secrets, consul_secret: str) -> dict[str, bool]:
    """Return whether the node accepts each credential of a generation. `consul_secret` is a valid Consul token."""
    user, superuser = Credential("user", secrets.secret), Credential(secrets.superuser, PASSWORD)
    uses: Mapping[str, Callable[[socket.socket], object]] = {
        "consul.acl_management_token_file": lambda connection: ConsulClient(connection, user).read("key"),
        "consul.admin token": lambda connection: use_admin_token(connection, secrets, consul_secret),
        "etcd.auth_token": lambda connection: use_jwt(connection, secrets),
        "objects.token_file": lambda connection: ObjectsClient(connection, user).read("key"),
        "zookeeper.sasl_users_file": lambda connection: ZooKeeperClient(connection, user),
        "zookeeper.super_digest": lambda connection: use_super_digest(connection, secrets),
        "zookeeper.superusers": lambda connection: ZooKeeperClient(connection, superuser).call_many([READ_PRIVATE]),
    }
    results = dict.fromkeys(uses, True)
    for name, use in uses.items():
        with dial(node, name.partition(".")[0]) as connection:
            try:
                use(connection)
            except Refused:
                results[name] = False
    return results


def accepts_all(node: Node, secrets: Secrets) -> bool:
    query, (host, port) = dns.message.make_query("consul.service.consul", "A"), node.config.listen["dns"]
    return all(accepted(node, secrets, secrets.secret).values()) and bool(
        dns.query.tcp(query, host, READY_TIMEOUT_S, port).answer
    )


def test_replaced_credentials_are_refused_on_every_node(tmp_path: Path) -> None:
    services = ["zookeeper", "etcd", "consul", "objects"]
    settings = OLD.write_settings(tmp_path / "old")
    with closing(Cluster(tmp_path, 2, settings, services=services, spare_services=["dns"])) as cluster:
        first, second = cluster.start().nodes
        with dial(first, "etcd") as connection:
            etcd = EtcdClient(connection, None)
            etcd.call("Auth/UserAdd", pb.AuthUserAddRequest(name="root", password=PASSWORD))
            etcd.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
            etcd.call("Auth/AuthEnable", pb.AuthEnableRequest())
        with RawClient(first.config.listen["zookeeper"]) as earlier:
            earlier.open_session(40_000)
            acl = struct.pack(">ii", 1, 31) + buffer(b"sasl") + buffer(b"nobody")
            earlier.call(request_body(-4, Op.AUTH, digest_packet(OLD)))
            earlier.call(request_body(1, Op.CREATE, buffer(b"/private") + buffer(b"") + acl + bytes(4)))
            assert earlier.call(READ_PRIVATE)[0] == 0
        for node in cluster.nodes:
            eventually(partial(accepts_all, node, OLD), "the old credentials work")

        identity = {"cluster": cluster.name, "node": 0, "data": str(first.data), "members": {"0": first.peer}}
        new = make_config({**identity, "services": services, **NEW.write_settings(tmp_path / "new")})
        for node in cluster.nodes:
            node.stop()
            node.config = replace(node.config, admin=new.admin, service_configs=new.service_configs)
            node.config_path.write_text(render_config(node.config))
            cluster.start_node(node)
            cluster.wait_ready()
            eventually(partial(accepts_all, node, NEW), "the new credentials work")
            if node is first:
                assert accepts_all(second, OLD)

        for node in cluster.nodes:
            assert [name for name, is_accepted in accepted(node, OLD, NEW.secret).items() if is_accepted] == []
            with RawClient(node.config.listen["zookeeper"]) as resumed:
                assert resumed.open_session(40_000, earlier.session, earlier.password)
                assert resumed.call(READ_PRIVATE)[0] == ErrorCode.NO_AUTH
