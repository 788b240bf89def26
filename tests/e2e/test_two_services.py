"""Tests for ZooKeeper and etcd on one set of nodes, as two groups with independent leaders."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from quorate.node.config.config import make_config
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, fail, quorate, succeed
from tests.support.e2e.up_command import UpCommand
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("etcdctl"),
]

SERVICES = ("zookeeper", "etcd")


def etcdctl(*arguments: str) -> str:
    """Run etcdctl, assert that it succeeds, and return its output."""
    command = ["etcdctl", f"--command-timeout={READY_TIMEOUT_S:g}s", *arguments]
    return succeed(
        subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=2 * READY_TIMEOUT_S,
            check=False,
            env={**os.environ, "ETCDCTL_API": "3"},
        )
    )


def run_shell(command: str) -> str:
    """Run a command line in a shell, as if a user had pasted it, and return its output."""
    return succeed(
        subprocess.run(command, shell=True, capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False)
    )


def endpoints_flag(nodes: Sequence[Node]) -> str:
    return "--endpoints=" + ",".join(str(node.config.listen["etcd"]) for node in nodes)


def leaders(cluster: Cluster) -> Mapping[str, int]:
    """Return each service's leader according to `quorate status`, or an empty mapping if any service has none."""
    result = cluster.command("status", "--json")
    if result.returncode != 0:
        return {}
    return {
        service: service_status["leader"] for service, service_status in json.loads(result.stdout)["services"].items()
    }


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    """Start a cluster in which node 0 leads ZooKeeper, node 1 leads etcd, and both services contain data."""
    cluster = make_cluster(services=SERVICES).start()
    eventually(lambda: leaders(cluster), "both services have a leader")
    succeed(cluster.command("leader", "transfer", "--service", "zookeeper", "--to", "0"))
    succeed(cluster.command("leader", "transfer", "--service", "etcd", "--to", "1"))
    client = cluster.client()
    client.create("/znode", b"of ZooKeeper")
    assert etcdctl(endpoints_flag(cluster.nodes), "put", "key", "of etcd") == "OK\n"
    return cluster


def test_services_have_independent_leaders(cluster: Cluster) -> None:
    eventually(lambda: leaders(cluster) == {"zookeeper": 0, "etcd": 1}, "each service has the requested leader")
    headline = succeed(cluster.command("status")).splitlines()[0]
    assert re.search(r"node 0 leads zookeeper in \w+ [\d.]+, node 1 leads etcd in \w+ [\d.]+$", headline)
    for listener in SERVICES:
        client_address = str(cluster.node(2).config.listen[listener])
        assert succeed(quorate("status", "--endpoint", client_address)).startswith(headline)
    cluster.node(1).kill()
    eventually(lambda: leaders(cluster).get("etcd") in (0, 2), "another node leads etcd")
    assert leaders(cluster)["zookeeper"] == 0
    assert etcdctl(endpoints_flag(cluster.nodes), "get", "key", "--print-value-only") == "of etcd\n"
    assert cluster.client([cluster.node(2)]).get("/znode")[0] == b"of ZooKeeper"


def test_added_node_replicates_both_services_although_it_lists_one(cluster: Cluster) -> None:
    [new] = [cluster.new_node(3)]
    new = Node(make_config({**settings_of(new), "services": ["etcd"]}), new.directory, ())
    cluster.nodes[-1] = new
    cluster.start_node(new)
    succeed(cluster.command("member", "add", "3", new.peer))
    cluster.wait_until_joined(3)
    succeed(cluster.command("member", "promote", "3"))
    cluster.wait_settled([0, 1, 2, 3])
    succeed(cluster.command("leader", "transfer", "--to", "3"))
    assert leaders(cluster) == {"zookeeper": 3, "etcd": 3}
    assert etcdctl(endpoints_flag([new]), "get", "key", "--print-value-only") == "of etcd\n"
    assert cluster.client([new]).get("/znode")[0] == b"of ZooKeeper"


def settings_of(node: Node) -> dict[str, Any]:
    config = node.config
    return {
        "cluster": config.cluster,
        "node": config.node,
        "data": str(config.data),
        "join": True,
        **({"protocol": config.protocol} if config.protocol is not None else {}),
        "members": {str(member): str(address) for member, address in config.members.items()},
        "listen": {name: str(config.listen[name]) for name in (*SERVICES, "admin")},
    }


def test_backup_contains_both_services(cluster: Cluster, tmp_path: Path, make_cluster: MakeCluster) -> None:
    backup = tmp_path / "backup.quorate"
    succeed(cluster.command("snapshot", "save", str(backup)))
    inspected = json.loads(succeed(quorate("snapshot", "inspect", str(backup), "--json")))
    assert [(group["group"], group["service"]) for group in inspected["groups"]] == [
        (1, "zookeeper"),
        (2, "etcd"),
        (0, "cluster"),
    ]
    restored = make_cluster(1, services=SERVICES, name="rehearsal")
    [node] = restored.nodes
    output = succeed(
        quorate(
            "snapshot", "restore", str(backup), "--data", str(node.data), "--node", "0", "--peer", node.peer,
            "--cluster", "rehearsal",
        )
    )  # fmt: skip
    assert 'services = ["zookeeper", "etcd"]' in output
    restored.start()
    assert etcdctl(endpoints_flag([node]), "get", "key", "--print-value-only") == "of etcd\n"
    assert restored.client().get("/znode")[0] == b"of ZooKeeper"


def test_recovered_survivor_serves_both_services(cluster: Cluster, make_cluster: MakeCluster) -> None:
    survivor = cluster.node(2)
    eventually(
        lambda: len({tuple(applied_indexes(node)) for node in cluster.nodes}) == 1,
        "all nodes have applied the same entries",
    )
    for node in cluster.nodes:
        node.kill()
    output = succeed(quorate("recover", "--data", str(survivor.data), "--yes"))
    assert re.search(r"^zookeeper +\d.*\netcd +\d", output, re.MULTILINE), output
    cluster.start_node(survivor)
    assert etcdctl(endpoints_flag([survivor]), "get", "key", "--print-value-only") == "of etcd\n"
    assert cluster.client([survivor]).get("/znode")[0] == b"of ZooKeeper"


def applied_indexes(node: Node) -> list[int]:
    return [group["applied_index"] for group in node.require_status().raw["groups"]]


# --- through `quorate up` ---------------------------------------------------------------------


@pytest.fixture
def up(tmp_path: Path) -> Iterator[UpCommand]:
    command = UpCommand(tmp_path)
    command.start()
    yield command
    command.stop()


def test_commands_printed_by_up_work_verbatim(up: UpCommand) -> None:
    up_output = up.wait_until_ready()
    put, get, _kill = re.findall(r"^  (\S.*)$", up_output, re.MULTILINE)
    assert (run_shell(put), run_shell(get)) == ("", "hello")
    [row] = re.findall(r"^2 .*$", up_output, re.MULTILINE)
    assert row.split()[-5:] == [str(up.ports[name] + 2) for name in ("zookeeper", "etcd", "consul", "dns", "admin")]
    token_file = str(up.data / "observers")
    status = quorate("status", "--endpoint", f"127.0.0.1:{up.ports['admin']}", "--token-file", token_file)
    assert "3 nodes" in status.stdout
    error = fail(quorate("status", "--endpoint", f"127.0.0.1:{up.ports['admin']}"))
    assert (
        "authentication failed. Pass the credentials of an operator or observer (not a client) with --token-file"
        in error
    )

    [victim] = re.findall(r"kill -9 (\d+)", up_output)
    os.kill(int(victim), signal.SIGKILL)
    assert run_shell(get) == "hello"
    eventually(lambda: "was restarted" in up.log_text(), "up restarts the node")

    assert up.stop(signal.SIGINT) == 0
    up.start("--services", "etcd")
    assert up.exit_code() == 1
    assert "serves zookeeper,etcd,consul, not etcd" in up.log_text()
    up.start()
    up.wait_until_ready()
    assert run_shell(get) == "hello"
