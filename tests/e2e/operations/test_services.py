"""Tests that enable and disable services on real nodes."""

from __future__ import annotations

import json
import re
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest
from click.testing import CliRunner

from quorate import Client
from quorate.cli.main import main
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.node.config.config import load_config, render_config
from tests.support.e2e.cluster import LOAD_PAUSE_S, Cluster, eventually, fail, quorate, running, succeed
from tests.support.e2e.up_command import UpCommand
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    return make_cluster(services=("zookeeper",), spare_services=("etcd",)).start()


def printed_config(output: str) -> str:
    match = re.search(r"^  cluster = .*?\n\n", output, re.MULTILINE | re.DOTALL)
    assert match is not None, output
    return match[0]


def etcd_address(cluster: Cluster) -> str:
    return ",".join(str(node.config.listen["etcd"]) for node in cluster.nodes)


def test_service_is_served_between_enabling_and_disabling(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, 1, services=("zookeeper",), spare_services=("etcd",))) as cluster:
        listen = cluster.start().node(0).config.listen

        def service(*arguments: str) -> str:
            result = CliRunner().invoke(main, ["service", *arguments, "--endpoint", str(listen.admin)])
            assert result.exit_code == 0, result.output
            return result.output

        assert f"etcd is served at {listen['etcd']}" in service("enable", "etcd")
        socket.create_connection(listen["etcd"]).close()
        assert "zookeeper is disabled" in service("disable", "zookeeper", "--yes")
        assert re.search(r"^zookeeper +disabled.*\netcd +enabled", service("list"), re.MULTILINE)


def test_enabling_and_disabling_a_service_fails_no_request_of_another(cluster: Cluster) -> None:
    # The clients do not retry, so a lost connection or a rejected write raises. Each uses another node.
    clients, written = [cluster.client([node]) for node in cluster.nodes], []

    def write(stopping: threading.Event) -> None:
        client = clients.pop()
        while not stopping.wait(LOAD_PAUSE_S):
            path = client.create("/load-", b"x" * 100, sequence=True)
            assert client.get(path)[0] == b"x" * 100
            written.append(path)

    with running(write, len(clients)):
        eventually(lambda: len(written) > 30, "the load has started")
        result = json.loads(succeed(cluster.command("service", "enable", "etcd", "--protocol", "paxos", "--json")))
        assert (result["changed"], result["protocol"]) == (True, "paxos")
        assert [member["state"] for member in result["members"]] == ["serving"] * 3
        with Client(etcd_address(cluster)) as etcd:
            etcd.put("key", "value")
        assert "etcd is disabled" in succeed(cluster.command("service", "disable", "etcd", "--yes"))
        count = len(written)
        eventually(lambda: len(written) > count + 30, "the load continues")
    assert len(cluster.client().get_children("/")) == len(written) + 1
    audit = [json.loads(line) for line in (cluster.nodes[0].data / "audit.log").read_text().splitlines()]
    assert [entry["operation"] for entry in audit if entry["outcome"] == "ok"] == [
        "POST /services/enable",
        "POST /services/disable",
    ]


def test_impossible_and_repeated_changes_have_clear_results(cluster: Cluster) -> None:
    def service(*arguments: str) -> subprocess.CompletedProcess[str]:
        return cluster.command("service", *arguments)

    assert "unknown service 'redis': expected one of zookeeper, etcd" in fail(service("enable", "redis"))
    assert "node 2: objects.code is not set" in fail(service("enable", "objects"))
    assert "must use raft" in fail(service("enable", "etcd", "--protocol", "gossip"))
    assert "zookeeper is the cluster's last service" in fail(service("disable", "zookeeper", "--yes"))
    assert "etcd is already disabled" in succeed(service("disable", "etcd"))
    last = cluster.node(2)
    with closing(socket.create_server(last.config.listen["etcd"])):
        assert f"node 2: listen.etcd = {last.config.listen['etcd']} is in use" in fail(service("enable", "etcd"))
    last.stop()
    assert "node 2 is not connected" in fail(service("enable", "etcd"))
    last.config_path.write_text(re.sub(r'etcd = "127.0.0.1', 'etcd = "0.0.0.0', render_config(last.config)))
    cluster.start_node(last)
    cluster.wait_ready()
    assert "the traffic is not encrypted" in fail(service("enable", "etcd"))
    last.stop()
    last.config_path.write_text(render_config(last.config))
    cluster.start_node(last)
    cluster.wait_ready()

    assert f"etcd is served at {etcd_address(cluster)}" in succeed(service("enable", "etcd"))
    assert "etcd is already enabled" in succeed(service("enable", "etcd"))
    assert "already enabled with the protocol raft" in fail(service("enable", "etcd", "--protocol", "zab"))
    unconfirmed = service("disable", "etcd")
    assert unconfirmed.returncode == 2 and "pass --yes" in unconfirmed.stderr
    assert re.search(r"^etcd +enabled +raft +100 +3 of 3", succeed(service("list")), re.MULTILINE)
    with grpc.insecure_channel(str(last.config.listen["etcd"])) as channel:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/etcdserverpb.Cluster/MemberList")
        members = pb.MemberListResponse.FromString(call(b"")).members
    assert sorted(member.clientURLs[0] for member in members) == sorted(
        f"http://{node.config.listen['etcd']}" for node in cluster.nodes
    )

    last.kill()
    assert "node 2 did not respond" in succeed(service("disable", "zookeeper", "--yes"))
    cluster.start_node(last)
    eventually(
        lambda: (status := last.status()) and "zookeeper" not in status.raw["endpoints"], "node 2 has dropped it"
    )
    eventually(lambda: cluster.command("status").returncode == 0, "the cluster is healthy")
    new = cluster.new_node(3)
    template = succeed(cluster.command("member", "add", "3", new.peer))
    assert 'services = ["etcd"]' in template
    new.config_path.write_text(printed_config(template).replace('"DIR"', f'"{new.data}"'))
    # The printed ports are not reserved, so a parallel test may be using them.
    new.config = replace(load_config(new.config_path), listen=new.config.listen)
    new.config_path.write_text(render_config(new.config))
    cluster.start_node(new)
    eventually(lambda: "4 of 4" in service("list").stdout, "the new member serves etcd")


def test_objects_are_enabled_only_with_code_that_loads(tmp_path: Path) -> None:
    code = tmp_path / "shop.py"
    settings: dict[str, Any] = {"objects": {"code": str(code)}}
    with closing(Cluster(tmp_path, 1, settings, spare_services=("objects",))) as cluster:
        address = cluster.start().node(0).config.listen["objects"]
        assert f"{code} cannot be read" in fail(cluster.command("service", "enable", "objects"))
        code.write_text("import quorate\nclass Cart(quorate.Object)\n")
        assert f"objects.code cannot be loaded: {code}:2: " in fail(cluster.command("service", "enable", "objects"))
        # The second round must run the file that was checked, and not the one that the first round has cached.
        for name in ("Cart", "Order"):
            code.write_text(f"import quorate\nclass {name}(quorate.Object):\n    def one(self) -> int: return 1\n")
            succeed(cluster.command("service", "enable", "objects"))
            with urllib.request.urlopen(f"http://{address}/openapi.json") as response:
                assert f"/{name.lower()}/" in response.read().decode().lower()
            succeed(cluster.command("service", "disable", "objects", "--yes"))


def test_low_file_limit_is_divided_among_the_enabled_services(tmp_path: Path) -> None:
    limited = ("sh", "-c", 'ulimit -n 200 && exec "$@"', "-")
    with closing(Cluster(tmp_path, 1, wrapper=lambda node: limited, spare_services=("etcd",))) as cluster:
        node = cluster.start().node(0)

        def zookeeper_limit() -> int:
            with socket.create_connection(node.config.listen["zookeeper"]) as connection:
                connection.sendall(b"conf")
                return int(re.findall(rb"maxClientCnxns=(\d+)", connection.makefile("rb").read())[0])

        def count_accepted_by_etcd() -> int:
            with ExitStack() as stack:
                for count in range(100):
                    connection = stack.enter_context(socket.create_connection(node.config.listen["etcd"]))
                    with suppress(ConnectionError):
                        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                        if connection.recv(9)[3:4] == b"\x04":  # SETTINGS
                            continue
                    return count
            return 100

        assert zookeeper_limit() == 100
        clients = [cluster.client() for _ in range(70)]
        succeed(cluster.command("service", "enable", "etcd"))
        assert count_accepted_by_etcd() == 30 and all(client.exists("/") for client in clients)
        for client in clients:
            client.stop()
        eventually(lambda: count_accepted_by_etcd() == 50, "etcd gets its whole share")
        assert zookeeper_limit() == 50
        succeed(cluster.command("service", "disable", "etcd", "--yes"))
        eventually(lambda: zookeeper_limit() == 100, "ZooKeeper gets all descriptors again")


@pytest.mark.parametrize("source", ["backup", "survivor"])
def test_service_that_was_enabled_again_is_restored(cluster: Cluster, tmp_path: Path, source: str) -> None:
    for key, protocol in (("deleted", "raft"), ("kept", "zab")):
        succeed(cluster.command("service", "disable", "etcd", "--yes"))
        succeed(cluster.command("service", "enable", "etcd", "--protocol", protocol))
        with Client(etcd_address(cluster)) as etcd:
            etcd.put(key, "value")
    succeed(cluster.command("service", "disable", "zookeeper", "--yes"))
    succeed(cluster.command("snapshot", "save", str(tmp_path / "backup")))
    for node in cluster.nodes:
        node.kill()
    node = cluster.node(0)
    assert re.search(r" 101 entry ", succeed(quorate("wal", "inspect", str(node.data))))
    if source == "backup":
        arguments = ("snapshot", "restore", str(tmp_path / "backup"), "--data", str(tmp_path / "new"), "--node", "0")
        output = succeed(quorate(*arguments, "--peer", node.peer, "--config", str(node.config_path)))
    else:
        output = succeed(quorate("recover", "--data", str(node.data), "--yes", "--config", str(node.config_path)))
    node.config_path.write_text(printed_config(output))
    assert load_config(node.config_path).services == ("etcd",)
    cluster.start_node(node)
    cluster.wait_ready()
    with Client(str(node.config.listen["etcd"])) as etcd:
        assert (etcd.get("deleted"), etcd.get("kept") is not None) == (None, True)
    assert "zookeeper is served" in succeed(cluster.command("service", "enable", "zookeeper"))


def test_up_follows_the_services_across_a_restart(tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    up.data = tmp_path / "quorate-data"

    def run(*arguments: str) -> str:
        """Run a command that has to discover the cluster's ports and tokens."""
        command = [sys.executable, "-m", "quorate", *arguments]
        return succeed(subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False))

    up.start("--services", "zookeeper")
    try:
        up.wait_until_ready()
        run("service", "enable", "etcd")
        run("put", "greeting", "hello")
        run("service", "disable", "zookeeper", "--yes")
        eventually(lambda: "zookeeper is disabled" in up.log_text(), "up reports the change")
        assert "no leader" not in up.log_text()
        assert up.stop() == 0
        up.start("--services", "zookeeper")
        banner = up.wait_until_ready()
        assert f" {up.ports['etcd'] + 2} " in banner and "zookeeper" not in banner
        assert run("get", "greeting") == "hello"
        assert "zookeeper" not in run("status")
    finally:
        up.stop()
