"""Writes batches of sample data to every service of a real cluster, and checks them. All credentials are made up."""

from __future__ import annotations

import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import msgspec
import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import make_digest_acl

import quorate
from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.formats.frozen import shop
from tests.support.conformance.driver import Credential, Refused
from tests.support.conformance.drivers import ROOT, ConsulDriver, EtcdClient, EtcdDriver
from tests.support.consul.token_files import write_token
from tests.support.consul_http import call_consul
from tests.support.e2e.cluster import READY_TIMEOUT_S, SMALL_STORAGE, Cluster, Node, eventually
from tests.support.e2e.raw_zookeeper_client import EPHEMERAL, RawClient, create_body
from tests.support.e2e.shards import change, shard_list, wait_until_healthy

SERVICES = ("zookeeper", "etcd", "consul", "objects")
SHARDS = 3
PASSWORD = "example-password"
ADMIN_TOKEN = "example-admin-token-0123456789abcdef"
OBJECTS_TOKEN = "example-objects-token-0123456789abcdef"
TTL_S = 86_400
"""The lifetime of leases and sessions. It begins again when a cluster starts, so the age of the data is irrelevant."""


class Batch(msgspec.Struct):
    """The name from which a batch's keys and values derive, and the identifiers that the cluster has chosen for it."""

    name: str
    etcd_lease: int = 0
    etcd_revision: int = 0
    zookeeper_session: int = 0
    zookeeper_password: bytes = b""
    zookeeper_stat: tuple[int, ...] = ()
    consul_session: str = ""

    @property
    def consul_token(self) -> str:
        return str(uuid.uuid5(uuid.NAMESPACE_OID, self.name))

    @property
    def object_keys(self) -> list[str]:
        """Enough keys to reach every shard."""
        return [f"{self.name}-{number}" for number in range(10)]


def cluster_settings(directory: Path) -> dict[str, Any]:
    """Return the settings of the nodes, and write the files that they refer to into `directory`.

    Commands need `ADMIN_TOKEN` in the environment variable QUORATE_ADMIN_TOKEN.
    """
    return {
        **SMALL_STORAGE,
        # The requests below are not retried, so a busy machine must not cause an election or a refusal.
        "timing": {"election_timeout_ms": 2_000},
        "limits": {"leader_wait_timeout_ms": 30_000},
        "zookeeper": {"max_session_timeout_ms": TTL_S * 1000},
        "etcd": EtcdDriver.configure(directory),
        "consul": ConsulDriver.configure(directory),
        "objects": {"code": shop.__file__, "token_file": write_token(directory / "objects.token", OBJECTS_TOKEN)},
        "admin": {"operator_token_file": write_token(directory / "admin.token", ADMIN_TOKEN)},
    }


@pytest.fixture(autouse=True)
def admin_token(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the admin token to the commands of each test in a module that imports this fixture."""
    monkeypatch.setenv("QUORATE_ADMIN_TOKEN", ADMIN_TOKEN)


def prepare(cluster: Cluster) -> None:
    """Enable access control in a new cluster, and divide its objects into shards."""
    EtcdDriver(cluster).close_clients()
    ConsulDriver(cluster).close_clients()
    change(cluster, "shard", "reshard", "--shards", str(SHARDS))
    wait_until_healthy(cluster)


def write_batch(cluster: Cluster, name: str, task_delay_s: float) -> Batch:
    batch, node = Batch(name), cluster.nodes[0]
    _write_zookeeper(cluster, node, batch)
    _write_etcd(node, batch)
    _write_consul(node, batch)
    _write_objects(node, batch, task_delay_s)
    return batch


def check_batches(cluster: Cluster, batches: list[Batch], *, is_restored: bool = False) -> None:
    """Check the data through every node, and wait until the tasks have run."""
    assert len(shard_list(cluster)["shards"]) == SHARDS
    for node in cluster.nodes:
        for batch in batches:
            _check_zookeeper(cluster, node, batch, is_restored)
            _check_etcd(node, batch, is_restored)
            _check_consul(node, batch)
            _check_objects(node, batch)


# --- ZooKeeper -------------------------------------------------------------------------------


def _write_zookeeper(cluster: Cluster, node: Node, batch: Batch) -> None:
    client, path = cluster.client([node]), f"/{batch.name}"
    client.add_auth("digest", f"ann:{PASSWORD}")
    client.create(path)
    client.create(f"{path}/item-", sequence=True)
    client.create(f"{path}/private", b"old", [make_digest_acl("ann", PASSWORD, all=True)])
    batch.zookeeper_stat = tuple(client.set(f"{path}/private", b"new"))
    client.stop()
    with RawClient(node.config.listen["zookeeper"]) as owner:
        owner.open_session(TTL_S * 1000)
        assert owner.call(create_body(1, f"{path}/ephemeral", b"", EPHEMERAL))[0] == 0
        batch.zookeeper_session, batch.zookeeper_password = owner.session, owner.password


def _check_zookeeper(cluster: Cluster, node: Node, batch: Batch, is_restored: bool) -> None:
    client, path = cluster.client([node]), f"/{batch.name}"
    with pytest.raises(NoAuthError):
        client.get(f"{path}/private")
    client.add_auth("digest", f"ann:{PASSWORD}")
    assert client.get(f"{path}/private") == (b"new", batch.zookeeper_stat)
    assert client.exists(f"{path}/item-0000000000")
    with RawClient(node.config.listen["zookeeper"]) as owner:
        is_resumed = owner.open_session(TTL_S * 1000, batch.zookeeper_session, batch.zookeeper_password) > 0
    ephemeral = client.exists(f"{path}/ephemeral")
    if is_restored:  # A restore ends all sessions.
        assert not is_resumed and ephemeral is None
    else:
        assert is_resumed and ephemeral.ephemeralOwner == batch.zookeeper_session
    client.stop()


# --- etcd ------------------------------------------------------------------------------------


@contextmanager
def etcd_client(node: Node, credential: Credential | None = ROOT) -> Iterator[EtcdClient]:
    with socket.create_connection(node.config.listen["etcd"], READY_TIMEOUT_S) as connection:
        yield EtcdClient(connection, credential)


def _write_etcd(node: Node, batch: Batch) -> None:
    name, key = batch.name, batch.name.encode()
    with etcd_client(node) as client:
        permission = pb.Permission(permType=pb.Permission.READWRITE, key=key)
        client.call("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name))
        client.call("Auth/RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=name, perm=permission))
        client.call("Auth/UserAdd", pb.AuthUserAddRequest(name=name, password=PASSWORD))
        client.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=name))
    with etcd_client(node, Credential(name, PASSWORD)) as client:
        lease = pb.LeaseGrantResponse.FromString(client.call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=TTL_S)))
        client.write(name, b"old")
        put = pb.PutResponse.FromString(client.call("KV/Put", pb.PutRequest(key=key, value=b"new", lease=lease.ID)))
        batch.etcd_lease, batch.etcd_revision = lease.ID, put.header.revision


def _check_etcd(node: Node, batch: Batch, is_restored: bool) -> None:
    key = batch.name.encode()
    with etcd_client(node, Credential(batch.name, PASSWORD)) as client:
        [entry] = pb.RangeResponse.FromString(client.call("KV/Range", pb.RangeRequest(key=key))).kvs
        assert (entry.value, entry.version, entry.mod_revision) == (b"new", 2, batch.etcd_revision)
        request = pb.LeaseTimeToLiveRequest(ID=batch.etcd_lease, keys=True)
        lease = pb.LeaseTimeToLiveResponse.FromString(client.call("Lease/LeaseTimeToLive", request))
        assert (lease.grantedTTL, [*lease.keys]) == (TTL_S, [key])
        with pytest.raises(Refused, match="permission"):
            client.read("other")
        if not is_restored:  # A restore compacts the history.
            earlier = pb.RangeRequest(key=key, revision=batch.etcd_revision - 1)
            assert pb.RangeResponse.FromString(client.call("KV/Range", earlier)).kvs[0].value == b"old"


# --- Consul ----------------------------------------------------------------------------------


def consul(node: Node, method: str, path: str, body: object = None, token: str = ROOT.secret) -> Any:
    return call_consul(str(node.config.listen["consul"]), method, path, body, token)


def _write_consul(node: Node, batch: Batch) -> None:
    name = batch.name
    consul(node, "PUT", "acl/policy", {"Name": name, "Rules": f'key "{name}" {{ policy = "read" }}'})
    consul(node, "PUT", "acl/role", {"Name": name, "Policies": [{"Name": name}]})
    consul(node, "PUT", "acl/token", {"SecretID": batch.consul_token, "Roles": [{"Name": name}]})
    service, check = {"Service": name, "Port": 80}, {"Name": "alive", "Status": "passing"}
    consul(node, "PUT", "catalog/register", {"Node": name, "Address": "192.0.2.1", "Service": service, "Check": check})
    session = {"Node": name, "NodeChecks": ["alive"], "TTL": f"{TTL_S}s"}
    batch.consul_session = consul(node, "PUT", "session/create", session)["ID"]
    assert consul(node, "PUT", f"kv/{name}?flags=7&acquire={batch.consul_session}", "locked")


def _check_consul(node: Node, batch: Batch) -> None:
    name = batch.name
    [entry] = consul(node, "GET", f"kv/{name}")
    assert (entry["Flags"], entry["Session"]) == (7, batch.consul_session)
    assert consul(node, "GET", f"kv/{name}?raw", token=batch.consul_token) == "locked"
    with pytest.raises(HTTPError, match="403"):
        consul(node, "PUT", f"kv/{name}", "changed", batch.consul_token)
    assert consul(node, "PUT", f"session/renew/{batch.consul_session}")[0]["Node"] == name
    [instance] = consul(node, "GET", f"health/service/{name}")
    assert (instance["Node"]["Address"], instance["Service"]["Port"]) == ("192.0.2.1", 80)
    assert [(check["Name"], check["Status"]) for check in instance["Checks"]] == [("alive", "passing")]


# --- objects ---------------------------------------------------------------------------------


def objects_client(*nodes: Node, consistency: quorate.EventualConsistency = "all") -> quorate.Objects:
    urls = [f"http://{node.config.listen['objects']}" for node in nodes]
    return quorate.Objects(urls, token=OBJECTS_TOKEN, timeout=READY_TIMEOUT_S, eventual_consistency=consistency)


def _tasks(objects: quorate.Objects, batch: Batch) -> dict[str | None, quorate.TaskInfo]:
    return {task.name: task for task in objects.tasks() if task.origin == f"/workflow/{batch.name}"}


def _write_objects(node: Node, batch: Batch, task_delay_s: float) -> None:
    with objects_client(node) as objects:
        for cents, key in enumerate(batch.object_keys):
            objects.call(shop.Order.add, key, batch.name, cents)
            objects.call(shop.Cart.add, key, "tea")
            objects.call(shop.Cart.add, key, "cup")
            objects.call(shop.Cart.remove, key, "tea")
        objects.run(shop.add_fee, batch.object_keys, 100)
        objects.call(shop.Workflow.start, batch.name, task_delay_s)
        eventually(lambda: _tasks(objects, batch)["dead-letter"].state == "failed", "the task has failed")


def _check_objects(node: Node, batch: Batch) -> None:
    with objects_client(node) as objects:
        orders = objects.list(shop.Order, where={"batch": batch.name})
        assert sorted((order.cents, order.key) for order in orders) == [*enumerate(batch.object_keys, 100)]
        expensive = objects.list(shop.Order, where={"cents": {"gte": 105}})
        assert [order.key for order in expensive if order.batch == batch.name] == batch.object_keys[5:]
        for key in batch.object_keys:
            cart = objects.get(shop.Cart, key)
            fields = [field.to_plain() for field in (cart.items, cart.counts, cart.latest, cart.candidates)]
            assert fields == [["cup"], {"tea": 1, "cup": 1}, "cup", ["cup"]]
        events = ["ObjectError", "charged 7", "cron", "timer", "transaction"]
        eventually(lambda: len(objects.get(shop.Workflow, batch.name).events) >= len(events), "the tasks have run")
        eventually(lambda: _tasks(objects, batch).keys() == {"dead-letter", "webhook"}, "the tasks are removed")
        assert sorted(objects.get(shop.Workflow, batch.name).events) == events
        tasks = _tasks(objects, batch)
        assert (tasks["dead-letter"].state, tasks["dead-letter"].error) == ("failed", "ObjectError: rejected")
        [webhook] = [task for task in node.get_json("/tasks?limit=1000")["tasks"] if task["id"] == tasks["webhook"].id]
        assert (webhook["state"], webhook["body"]) == ("pending", {"key": batch.name})
