"""A cluster keeps requiring its credentials: on the admin port, on a node that lacks a setting, and after a restore."""

from __future__ import annotations

import shutil
import socket
import stat
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import NoNodeError
from kazoo.security import READ_ACL_UNSAFE

import quorate as api
from quorate import testing
from quorate.common.security.local_token import LOCAL_TOKEN_FILE, read_local_token, write_local_token
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.protocol import Op
from tests.support.conformance.driver import Refused
from tests.support.conformance.drivers import DRIVERS, OBJECTS_CODE, ROOT, EtcdClient, ZooKeeperClient
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import LOAD_PAUSE_S, READY_TIMEOUT_S, Cluster, Node, eventually, fail, quorate, succeed
from tests.support.e2e.doors import conditions, configure, is_ready, restart, send
from tests.support.e2e.raw_zookeeper_client import buffer
from tests.support.e2e.up_command import UpCommand
from tests.support.fixtures.process_cluster import MakeCluster

OLD, NEW = "a" * 32, "b" * 32


class Entry(api.Object):
    value: str = ""


def objects_settings(directory: Path, **settings: str) -> dict[str, Any]:
    (directory / "entries.py").write_text(OBJECTS_CODE)
    return {"objects": {"code": str(directory / "entries.py"), **settings}}


def read_status(node: Node, token: str = "") -> int:
    return send(node, "objects", "GET", "/entry/key", token=token)[0]


def local_token(node: Node) -> str:
    return (node.data / LOCAL_TOKEN_FILE).read_text().strip()


@contextmanager
def dial(node: Node, listener: str) -> Iterator[socket.socket]:
    with closing(socket.create_connection(node.config.listen[listener], READY_TIMEOUT_S)) as connection:
        yield connection


def enable_etcd_users(cluster: Cluster) -> None:
    DRIVERS["etcd"](cluster).close_clients()


def protect_znode(cluster: Cluster) -> None:
    with dial(cluster.nodes[0], "zookeeper") as connection:
        acl = struct.pack(">ii", 1, 31) + buffer(b"sasl") + buffer(b"ann")
        ZooKeeperClient(connection, None).call(Op.CREATE, buffer(b"/private") + buffer(b"") + acl + bytes(4))


def enable_consul_acls(cluster: Cluster) -> None:
    restart(cluster, cluster.nodes[0], {"consul.acl_enabled": True})


@pytest.mark.parametrize(
    ("service", "protect"), [("etcd", enable_etcd_users), ("zookeeper", protect_znode), ("consul", enable_consul_acls)]
)
def test_stored_access_control_closes_every_admin_port(
    make_cluster: MakeCluster, tmp_path: Path, service: str, protect: Callable[[Cluster], None]
) -> None:
    settings = objects_settings(tmp_path) | {"etcd": {"bcrypt_cost": 4}}
    cluster = make_cluster(1, settings, services=[service, "objects"]).start()
    core, data_node = cluster.nodes[0], cluster.new_node(1, role="data")
    cluster.start_node(data_node)
    cluster.wait_until_joined(1)
    assert [send(node, "admin", "GET", "/status")[0] for node in cluster.nodes] == [200, 200]

    protect(cluster)
    assert send(core, "admin", "GET", "/backup")[0] == 401
    eventually(lambda: send(data_node, "admin", "GET", "/status")[0] == 401, "the data node requires a token")
    assert send(core, "admin", "GET", "/readyz")[0] == 200
    assert stat.S_IMODE((core.data / LOCAL_TOKEN_FILE).stat().st_mode) == 0o600
    assert "data" in succeed(cluster.command("member", "list")), "local commands find the tokens"
    link = succeed(cluster.command("console")).strip().partition("#")[2]
    assert send(core, "admin", "POST", "/-/login", {"link": link})[0] == 200

    token = local_token(data_node)
    core.kill()
    restart(cluster, data_node, {}, until_ready=False)
    status = eventually(lambda: send(data_node, "admin", "GET", "/status", token=token)[0], "the node responds")
    assert status == 401, "without a quorum, the port stays closed, and the earlier token is dead"


def test_local_token_is_sent_only_to_its_own_node(tmp_path: Path) -> None:
    (tmp_path / LOCAL_TOKEN_FILE).touch(0o644)
    path = write_local_token(tmp_path, [("10.0.0.1", 4181), ("127.0.0.1", 4181)])
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    token = path.read_text().strip()
    assert read_local_token(tmp_path, "10.0.0.1", 4181) == ""
    addresses = [("127.0.0.1", 4181), ("localhost", 4181), ("127.0.0.1", 4182), ("127.0.0.2", 4181), ("::1", 4181)]
    assert [read_local_token(tmp_path, *address) for address in addresses] == [token, token, "", "", ""]


def test_anonymous_monitoring_shows_no_data(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1, {"optional_credentials": ["admin"]}).start()
    protect_znode(cluster)
    paths = ("/status", "/metrics", "/backup", "/-/data?service=zookeeper&view=item&path=/", "/-/stream")
    assert [send(cluster.nodes[0], "admin", "GET", path)[0] for path in paths] == [200, 200, 401, 401, 401]


def test_admin_port_is_closed_while_a_znode_has_a_restrictive_acl(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1).start()
    [node], client = cluster.nodes, cluster.client()
    with pytest.raises(NoNodeError):
        client.create("/missing/child", acl=READ_ACL_UNSAFE)
    assert send(node, "admin", "GET", "/status")[0] == 200
    client.create("/read-only", acl=READ_ACL_UNSAFE)
    assert send(node, "admin", "POST", "/snapshot", {}, local_token(node))[0] == 200
    eventually(lambda: node.require_status().snapshot_index, "the snapshot is written")
    restart(cluster, node, {})
    assert send(node, "admin", "GET", "/status")[0] == 401
    cluster.client().delete("/read-only")
    assert send(node, "admin", "GET", "/status")[0] == 200


def test_service_is_not_enabled_without_its_required_credential(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (backups := tmp_path / "backups").mkdir()
    settings = objects_settings(tmp_path) | {"backup": {"destination": str(backups)}}
    cluster = make_cluster(1, settings, spare_services=["objects"]).start()
    eventually(lambda: [*backups.glob("*.quorate")], "the first backup exists")
    restart(cluster, cluster.nodes[0], {"objects.token_file": write_token(tmp_path / "tokens", OLD)})
    eventually(lambda: len([*backups.glob("*.quorate")]) == 2, "a backup records the token")
    restart(cluster, cluster.nodes[0], {"objects.token_file": None})
    assert "objects.token_file" in fail(cluster.command("service", "enable", "objects"))


def test_etcd_serves_only_operators_while_required_users_are_off(make_cluster: MakeCluster, tmp_path: Path) -> None:
    settings = {
        "etcd": {"require_users": True, "bcrypt_cost": 4},
        "admin": {"operator_token_file": write_token(tmp_path / "operators", OLD)},
    }
    [node] = make_cluster(1, settings, services=["etcd"]).start().nodes
    requests = [
        ("user/add", {"name": ROOT.user, "password": ROOT.secret}),
        ("user/grant", {"user": ROOT.user, "role": "root"}),
        ("enable", {}),
    ]
    assert "users_not_enabled" in conditions(node)
    for path, body in requests:
        status, response = send(node, "etcd", "POST", f"/v3/auth/{path}", body)
        assert status == 403 and b"quorate auth enable" in response
        assert send(node, "etcd", "POST", f"/v3/auth/{path}", body, OLD)[0] == 200
    with dial(node, "etcd") as watching, dial(node, "etcd") as connection:
        watcher, root = EtcdClient(watching, ROOT), EtcdClient(connection, ROOT)
        watcher.watch("key")
        root.write("other", b"1")
        root.call("Auth/AuthDisable", pb.AuthDisableRequest())
        with pytest.raises(ConnectionError):
            watcher.wait_for_change()
    with dial(node, "etcd") as connection, pytest.raises(Refused, match="requires users"):
        EtcdClient(connection, None).read("other")


class Writer(threading.Thread):
    """Keeps writing with `token`. Any running node may get a request, and any response but 200 or 503 is an error."""

    def __init__(self, cluster: Cluster, token: str) -> None:
        super().__init__(daemon=True)
        self.token, self.errors, self.count = token, list[tuple[int, bytes]](), 0
        self.stopping, self._cluster = threading.Event(), cluster

    def run(self) -> None:
        while not self.stopping.wait(LOAD_PAUSE_S):
            for node in self._cluster.nodes:
                status, body = send(node, "objects", "POST", "/entry/key/put", {"value": "1"}, self.token)
                self.count += status == 200
                if status not in (0, 200, 503, 504) or b"connection refused" in body:
                    self.errors.append((status, body))

    def wait_for_writes(self) -> None:
        count = self.count
        eventually(lambda: self.count > count + 3 or self.errors, "writes succeed")
        assert self.errors == []


def test_tokens_are_added_rotated_and_removed_by_rolling_restarts(make_cluster: MakeCluster, tmp_path: Path) -> None:
    # The name of a listener does not disable a credential that is added later.
    settings = objects_settings(tmp_path) | {"optional_credentials": ["objects"]}
    cluster = make_cluster(3, settings, services=["objects"]).start()
    first, *_, last = cluster.nodes
    for node in cluster.nodes:
        eventually(partial(is_ready, node), "the node is ready")
    writer = Writer(cluster, OLD)
    writer.start()

    def roll(changes: dict[str, Any], anonymous_before_last: list[int]) -> None:
        for node in cluster.nodes:
            if node is last:
                assert [read_status(each) for each in cluster.nodes] == anonymous_before_last
                assert all(map(is_ready, cluster.nodes))
                assert ("credentials_differ" in conditions(last)) == (200 in anonymous_before_last)
            restart(cluster, node, changes)
            writer.wait_for_writes()

    try:
        roll({"objects.token_file": write_token(tmp_path / "old", OLD)}, [401, 401, 200])
        roll({"objects.token_file": write_token(tmp_path / "both", f"{OLD}\n{NEW}")}, [401, 401, 401])
        writer.token = NEW
        writer.wait_for_writes()
        roll({"objects.token_file": write_token(tmp_path / "new", NEW)}, [401, 401, 401])
        assert [read_status(node, OLD) for node in cluster.nodes] == [401, 401, 401]
        roll({"optional_credentials": ["objects.token"]}, [401, 401, 401])
        eventually(lambda: all(read_status(node) == 200 for node in cluster.nodes), "no token is needed")
        restart(cluster, first, {"objects.token_file": None, "optional_credentials": None})
        assert read_status(first) == 200
        writer.wait_for_writes()
    finally:
        writer.stopping.set()
        writer.join()


def test_node_without_the_token_file_refuses_callers_but_votes(make_cluster: MakeCluster, tmp_path: Path) -> None:
    tokens = write_token(tmp_path / "tokens", OLD)
    cluster = make_cluster(3, objects_settings(tmp_path, token_file=tokens), services=["objects"])
    first, second, lacking = cluster.nodes
    configure(lacking, {"objects.token_file": None})
    cluster.start()

    def assert_refuses(node: Node) -> None:
        eventually(partial(read_status, node), "the objects port is open")
        status, body = send(node, "objects", "GET", "/entry/key")
        assert status == 503 and b'`token_file = "FILE"` in [objects]' in body
        assert not is_ready(node) and "objects.token_file" in conditions(node)["credentials_missing"]
        assert "objects.token_file" in node.log_text()

    assert_refuses(lacking)  # It has never served callers, so a new cluster is not half open.
    second.kill()
    addresses = ",".join(str(node.config.listen["objects"]) for node in (lacking, first))
    with api.Objects(addresses, token=OLD) as client:
        assert client.get(Entry, "key").value == "", "the client moves on to a node that can check its token"
    cluster.start_node(second)

    restart(cluster, lacking, {"objects.token_file": tokens})
    data_node = cluster.new_node(3, role="data")
    configure(data_node, {"objects.token_file": None})
    cluster.start_node(data_node)
    cluster.wait_until_joined(3)
    succeed(cluster.command("shard", "reshard", "--shards", "2"))
    assert_refuses(data_node)

    for node in cluster.nodes:
        node.kill()
    restart(cluster, first, {"objects.token_file": None}, until_ready=False)
    assert_refuses(first)  # It has no quorum.


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_rebuilt_cluster_requires_what_the_old_one_did(make_cluster: MakeCluster, tmp_path: Path, command: str) -> None:
    settings = {name: DRIVERS[name].configure(tmp_path) for name in ("zookeeper", "objects", "consul")}
    settings["zookeeper"] |= {"require_authentication": ["sasl"]}
    cluster = make_cluster(1, settings, services=[*settings]).start()
    [node] = cluster.nodes
    eventually(lambda: is_ready(node), "the node is ready")
    succeed(cluster.command("snapshot", "save", str(tmp_path / "backup")))
    node.stop()
    if command == "restore":
        shutil.rmtree(node.data)
        arguments = ["snapshot", "restore", str(tmp_path / "backup"), "--node", "0", "--peer", node.peer]
    else:
        arguments = ["recover", "--yes"]
    output = succeed(quorate(*arguments, "--data", str(node.data)))
    assert "objects.token_file" in output and "acl_management_token_file" in output

    forgotten = ["objects.token_file", "zookeeper.require_authentication", "consul.acl_enabled"]
    restart(cluster, node, dict.fromkeys([*forgotten, "consul.acl_management_token_file"]), until_ready=False)
    cluster.wait_ready()
    assert eventually(lambda: read_status(node), "the objects port is open") == 503
    assert send(node, "consul", "PUT", "/v1/kv/key", {})[0] == 403
    assert send(node, "admin", "GET", "/backup")[0] == 401
    with pytest.raises(ConnectionError), dial(node, "zookeeper") as connection:
        ZooKeeperClient(connection, None)
    assert not is_ready(node)

    restart(cluster, node, {"optional_credentials": [*settings]})
    eventually(lambda: read_status(node) == 200, "objects need no token")
    eventually(lambda: send(node, "consul", "PUT", "/v1/kv/key", {})[0] == 200, "Consul needs no token")
    with dial(node, "zookeeper") as connection:
        assert ZooKeeperClient(connection, None).read("key") is None


def test_change_of_users_saves_a_backup(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (backups := tmp_path / "backups").mkdir()
    settings = {"backup": {"destination": str(backups)}, "etcd": {"bcrypt_cost": 4}}
    cluster = make_cluster(1, settings, services=["etcd"]).start()
    [first] = eventually(lambda: [*backups.glob("*.quorate")], "the first backup exists")
    enable_etcd_users(cluster)
    [second] = eventually(lambda: {*backups.glob("*.quorate")} - {first}, "a second backup exists")
    with dial(cluster.nodes[0], "etcd") as connection:
        EtcdClient(connection, ROOT).call("Auth/RoleDelete", pb.AuthRoleDeleteRequest(role="user"))
    eventually(lambda: len([*backups.glob("*.quorate")]) == 3, "a third backup exists")

    def restore(backup: Path) -> str:
        target = ["--data", str(tmp_path / backup.stem), "--node", "0", "--peer", cluster.nodes[0].peer]
        return succeed(quorate("snapshot", "restore", str(backup), *target))

    assert "Authentication is OFF" in restore(first)
    assert "Authentication is OFF" not in restore(second)


def test_up_stops_without_the_credential_settings_of_an_earlier_run(tmp_path: Path) -> None:
    users = write_token(tmp_path / "users", f"ann {OLD}")
    with closing(UpCommand(tmp_path)) as up:
        settings = ["--set", "zookeeper.require_authentication=sasl", "--set", f"zookeeper.sasl_users_file={users}"]
        up.start("--nodes", "1", "--services", "zookeeper", *settings)
        up.wait_until_ready()
        up.stop()
        up.start()
        assert up.exit_code() == 1
        up.start("--set", up.log_text().rpartition("--set ")[2].strip())
        up.wait_until_ready()
        with closing(socket.create_connection(("127.0.0.1", up.ports["zookeeper"]), READY_TIMEOUT_S)) as connection:
            assert ZooKeeperClient(connection, None).read("key") is None
        up.stop()


def test_test_servers_accept_or_refuse_credential_settings(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="no operator"):
        api.Server(settings={"etcd.require_users": True})
    with testing.Cluster(settings={"admin.operator_token_file": write_token(tmp_path / "tokens", OLD)}) as cluster:
        assert cluster.leader() in range(3)
