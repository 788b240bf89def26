"""Tests for the startup checks, generated configurations and output of `quorate up`."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from click.testing import CliRunner, Result

from quorate.cli.common.admin_client import AdminRequestError, StatusResponse, fetch_status
from quorate.cli.common.cluster_dir import (
    ClusterMetadata,
    locked_directory,
    open_cluster,
    remove_cluster,
    write_node_config,
)
from quorate.cli.common.cluster_status.view import ClusterView, Leadership, NodeQueryResult
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.errors import CliError
from quorate.cli.common.ports import BasePorts, check_ports
from quorate.cli.main import main
from quorate.cli.run import local_cluster
from quorate.cli.run.local_cluster import (
    FormationTracker,
    _is_startup_complete,
    build_node_config,
    describe_leader_changes,
)
from quorate.cli.run.supervisor import Supervisor
from quorate.cli.run.up import format_next_steps
from quorate.common.runtime.log_config import LogConfig
from quorate.net.wire.admin import NodeStatus
from quorate.node.config.address import Address
from quorate.node.config.config import load_config
from quorate.node.config.security import AdminConfig
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.cli.fake_admin_servers import make_node_status
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

BOTH_SERVICES = ("zookeeper", "etcd")
PORTS = BasePorts({"zookeeper": 2181, "etcd": 2379}, 3181, 4181)


def up(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["up", *arguments])


@pytest.fixture
def busy_port() -> Iterator[int]:
    """A port that another program listens on."""
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        yield server.getsockname()[1]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [stack.enter_context(closing(socket.create_server(("127.0.0.1", 0)))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


LISTENERS = (*BOTH_SERVICES, "consul", "dns", "peer", "admin")


@pytest.mark.parametrize("option", LISTENERS)
def test_port_in_use_is_reported_with_its_option(tmp_path: Path, busy_port: int, option: str) -> None:
    ports = dict(zip(LISTENERS, free_ports(len(LISTENERS)), strict=True)) | {option: busy_port}
    arguments = [argument for name, port in ports.items() for argument in (f"--{name}-port", str(port))]
    result = up("--nodes", "1", "--data", str(tmp_path / "lab"), *arguments)
    assert result.exit_code == 1
    assert f"port {busy_port} (--{option}-port, node 0) is in use by another program" in result.output
    assert result.output.count("in use") == 1
    assert not (tmp_path / "lab" / "node-0").exists(), "no node must have been started"
    assert not (tmp_path / "lab" / "cluster.toml").exists(), "the node count and services must not have been saved"


def test_udp_port_in_use_is_reported_for_dns(tmp_path: Path) -> None:
    dns, peer, admin = free_ports(3)
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", dns))
        check_ports(BasePorts({"consul": dns}, peer, admin), 1)
        with pytest.raises(CliError, match=r"\(--dns-port, node 0\) is in use"):
            check_ports(BasePorts({"dns": dns}, peer, admin), 1)


def test_existing_directory_keeps_its_services(tmp_path: Path, busy_port: int) -> None:
    with locked_directory(tmp_path):
        open_cluster(tmp_path, 1, services=BOTH_SERVICES, default_nodes=1)
    result = up("--data", str(tmp_path), *(f"--{name}-port={busy_port}" for name in ("etcd", "consul", "dns")))
    assert "--etcd-port" in result.output
    assert "--consul-port" not in result.output and "--dns-port" not in result.output


def test_nothing_is_deleted_while_a_port_is_in_use(tmp_path: Path, busy_port: int) -> None:
    with locked_directory(tmp_path):
        metadata = open_cluster(tmp_path, 1, default_nodes=3)
    result = up("--nodes", "1", "--fresh", "--data", str(tmp_path), "--zookeeper-port", str(busy_port))
    assert result.exit_code == 1
    with locked_directory(tmp_path):
        assert open_cluster(tmp_path, default_nodes=3) == metadata


def test_overlapping_ports_are_rejected() -> None:
    with pytest.raises(CliError) as exc_info:
        check_ports(BasePorts({"zookeeper": 2181}, 2183, 4181), 3)
    assert "port 2183 (--zookeeper-port, node 2) conflicts with --peer-port of node 0" in exc_info.value.message


def test_ports_above_65535_are_rejected() -> None:
    zookeeper, peer = free_ports(2)
    with pytest.raises(CliError, match=r"port 65536 \(--admin-port, node 1\) is out of range"):
        check_ports(BasePorts({"zookeeper": zookeeper}, peer, 65535), 2)


def test_port_in_time_wait_counts_as_free() -> None:
    """A connection in TIME_WAIT from an earlier run must not prevent the next run from starting."""
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
        client = socket.create_connection(("127.0.0.1", port))
        accepted, _ = server.accept()
        accepted.close()
        assert client.recv(1) == b""
        client.close()
    peer, admin = free_ports(2)
    check_ports(BasePorts({"zookeeper": port}, peer, admin), 1)


def test_different_node_count_is_rejected(tmp_path: Path) -> None:
    with locked_directory(tmp_path):
        open_cluster(tmp_path, 3, default_nodes=3)
    result = up("--nodes", "5", "--data", str(tmp_path))
    assert result.exit_code == 1
    assert "was created with 3 nodes, not 5" in result.output


def test_locked_directory_is_rejected(tmp_path: Path) -> None:
    with locked_directory(tmp_path):
        result = up("--data", str(tmp_path))
    assert result.exit_code == 1
    assert "another `quorate up`" in result.output


@contextmanager
def inaccessible(path: Path) -> Iterator[None]:
    """Remove all permissions from `path`. Root ignores permissions, so it temporarily switches to another user."""
    mode, user = path.stat().st_mode, os.geteuid()
    path.chmod(0)
    if user == 0:
        os.seteuid(65534)
    try:
        yield
    finally:
        os.seteuid(user)
        path.chmod(mode)


@pytest.mark.parametrize("relative_path", [".", "lab", "lab/cluster.toml", "lab/node-0"])
def test_permission_error_names_the_path(relative_path: str) -> None:
    ports = zip(LISTENERS, free_ports(len(LISTENERS)), strict=True)
    with TemporaryDirectory() as directory:
        cluster_dir = Path(directory) / "lab"
        with locked_directory(cluster_dir):
            write_node_config(
                cluster_dir, build_node_config(cluster_dir, open_cluster(cluster_dir, 1, default_nodes=1), PORTS, 0)
            )
        for path in (Path(directory), cluster_dir, *cluster_dir.rglob("*")):
            path.chmod(0o777)
        with inaccessible(Path(directory) / relative_path):
            result = up(
                "--data", str(cluster_dir), *(part for name, port in ports for part in (f"--{name}-port", str(port)))
            )
    assert result.exit_code == 1
    assert re.search(rf"Error: cannot use {cluster_dir}\S*: Permission denied", result.output), result.output


@pytest.mark.parametrize("nodes", ["0", "10", "three"])
def test_invalid_node_count_is_usage_error(nodes: str) -> None:
    result = up("--nodes", nodes)
    assert result.exit_code == 2
    assert "--nodes" in result.output


def test_each_node_gets_its_own_ports_and_data_directory(tmp_path: Path) -> None:
    metadata = ClusterMetadata("lab", 3, "raft", BOTH_SERVICES)
    configs = [build_node_config(tmp_path, metadata, PORTS, node) for node in range(3)]
    for node, config in enumerate(configs):
        assert load_config(write_node_config(tmp_path, config)) == config
        assert config.listen["zookeeper"] == Address("127.0.0.1", 2181 + node)
        assert config.listen["etcd"] == Address("127.0.0.1", 2379 + node)
        assert config.services == BOTH_SERVICES
        assert config.listen.peer == config.members[node] == Address("127.0.0.1", 3181 + node)
        assert config.listen.admin == Address("127.0.0.1", 4181 + node)
        assert config.data == tmp_path / f"node-{node}" / "data"
        assert config.secret_file == tmp_path / "secret"
        assert config.admin == AdminConfig(tmp_path / "operators", tmp_path / "observers")


def test_set_option_is_validated_and_applied(tmp_path: Path) -> None:
    config = build_node_config(
        tmp_path, ClusterMetadata("lab", 1, "raft", BOTH_SERVICES), PORTS, 0, {"log.format": "json"}
    )
    assert load_config(write_node_config(tmp_path, config)).log == LogConfig(format="json")
    rejected = up("--data", str(tmp_path / "lab"), "--set", "listen.etcd=0.0.0.0:2379")
    assert rejected.exit_code == 2 and "listen.etcd cannot be set here" in rejected.output
    ports = [
        part
        for name, port in zip(LISTENERS, free_ports(len(LISTENERS)), strict=True)
        for part in (f"--{name}-port", str(port))
    ]
    invalid = up("--data", str(tmp_path / "lab"), "--nodes", "1", *ports, "--set", "log.level=loud")
    assert invalid.output == 'Error: --set: log.level = "loud": must be one of info, warning, error\n'
    assert not (tmp_path / "lab" / "cluster.toml").exists(), "the cluster must not have been created"


@pytest.mark.parametrize(
    ("ports", "read_command"),
    [
        ({"zookeeper": 2181, "etcd": 2379}, "quorate get greeting"),
        ({"etcd": 2479}, "quorate get greeting --url 127.0.0.1:2479,127.0.0.1:2480"),
        ({"zookeeper": 2181}, "quorate get /greeting --url zookeeper://127.0.0.1:2181,127.0.0.1:2182"),
        ({"consul": 8500}, "quorate get greeting --url consul://127.0.0.1:8500,127.0.0.1:8501"),
    ],
)
def test_next_steps_are_three_commands_for_an_enabled_service(
    tmp_path: Path, ports: dict[str, int], read_command: str
) -> None:
    metadata = ClusterMetadata("lab", 2, "raft", tuple(ports))
    configs = [build_node_config(tmp_path, metadata, BasePorts(ports, 3181, 4181), node) for node in range(2)]
    write, read, kill = re.findall(r"^  (.*)", format_next_steps(configs, 4711, tmp_path), re.MULTILINE)
    assert "hello" in write
    assert read.endswith(read_command)
    assert kill == "kill -9 4711"
    assert "kill" not in format_next_steps(configs, None, tmp_path)


@pytest.mark.parametrize("services", ["", "redis", "etcd,,consul"])
def test_unknown_services_are_rejected(services: str) -> None:
    result = up("--services", services)
    assert result.exit_code == 2
    assert "expected one of zookeeper, etcd" in result.output


def test_port_of_disabled_service_is_not_checked(tmp_path: Path, busy_port: int) -> None:
    [peer] = free_ports(1)
    options = ["--zookeeper-port", str(busy_port), "--peer-port", str(peer), "--admin-port", str(busy_port)]
    result = up("--nodes", "1", "--services", "etcd", "--data", str(tmp_path), *options)
    assert f"port {busy_port} (--admin-port, node 0) is in use" in result.output
    assert "--zookeeper-port" not in result.output


def make_leaders(**leaders: int | None) -> dict[str, Leadership | None]:
    """Return the leadership of each service, all in term 3."""
    return {
        service: None if node is None else Leadership(node, 3, True, ("term", "3")) for service, node in leaders.items()
    }


def test_only_leader_changes_are_reported() -> None:
    both = make_leaders(zookeeper=0, etcd=1)
    assert not [*describe_leader_changes(both, both)]
    assert [*describe_leader_changes(both, make_leaders(zookeeper=0, etcd=2))] == ["node 2 leads etcd now (term 3)"]
    assert [*describe_leader_changes(both, make_leaders(zookeeper=None, etcd=1))] == [
        "no leader of zookeeper is followed by a quorum of the voters"
    ]
    assert [*describe_leader_changes(make_leaders(etcd=None), make_leaders(etcd=1))] == ["node 1 leads now (term 3)"]
    assert not [*describe_leader_changes(make_leaders(etcd=None), make_leaders(etcd=None))]


def make_view(*nodes: int, **overrides: Any) -> ClusterView:
    """Return a cluster view in which the given nodes have responded."""

    def status_response(node: int) -> StatusResponse:
        raw = make_node_status(node, ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"], **overrides)
        return StatusResponse(msgspec.convert(raw, NodeStatus), raw)

    return ClusterView(tuple(NodeQueryResult(node, None, status_response(node)) for node in nodes))


def test_startup_waits_until_advertised_node_serves_clients() -> None:
    view = make_view(0, 1, 2)
    first = view.statuses()[0]
    assert _is_startup_complete(view, 0, waited_s=0.1)
    msgspec.structs.force_setattr(first.groups[0], "serving", False)
    assert [_is_startup_complete(view, 0, waited_s) for waited_s in (0.1, 6, 31)] == [False, False, True]
    assert _is_startup_complete(view, 1, waited_s=6), "startup does not wait for other nodes to serve clients"
    msgspec.structs.force_setattr(first.groups[0], "serving", True)
    msgspec.structs.force_setattr(first.groups[0], "frontend", {"code_hash": 0})
    assert not _is_startup_complete(view, 0, waited_s=6), "its classes are not loaded yet"


def test_wait_for_slow_nodes_begins_after_a_slow_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    simulation, elected_s = Simulation(), local_cluster.STRAGGLER_TIMEOUT_S + 1

    async def query_members(*arguments: object) -> ClusterView:
        if simulation.now_s < elected_s:
            return make_view()
        view = make_view(0, 1, 2)
        msgspec.structs.force_setattr(view.statuses()[2].groups[0], "serving", simulation.now_s >= elected_s + 2)
        return view

    monkeypatch.setattr(local_cluster, "query_members", query_members)
    monkeypatch.setattr(local_cluster, "Credentials", Mock())
    monkeypatch.setattr(local_cluster, "_format_startup_summary", Mock(side_effect=EOFError))
    monitor = local_cluster._monitor_cluster(
        tmp_path, Mock(), [Mock(node=0)], Supervisor([], False, print), Mock(), None
    )
    with pytest.raises(EOFError):
        simulation.run(simulation.boot("10.0.0.1"), monitor)
    assert simulation.now_s == pytest.approx(elected_s + 2, abs=0.2)


def test_nodes_are_set_to_join_once_cluster_has_formed(tmp_path: Path) -> None:
    ports = PORTS

    def join_settings() -> list[bool | None]:
        with locked_directory(tmp_path):
            metadata = open_cluster(tmp_path, 3, default_nodes=3)
        return [build_node_config(tmp_path, metadata, ports, node).join for node in range(3)]

    assert join_settings() == [False, False, False]
    with locked_directory(tmp_path):
        formation = FormationTracker(tmp_path, open_cluster(tmp_path, default_nodes=3), ports)
        for view in (make_view(), make_view(0, 2), make_view(0, 1, cluster_id=None), make_view(0, 2)):
            formation.update(view)
            assert not formation.metadata.formed
        (tmp_path / "cluster.toml.new").mkdir()
        formation.update(make_view(1))
        assert not formation.metadata.formed, "the metadata file could not be written"
        (tmp_path / "cluster.toml.new").rmdir()
        formation.update(make_view())
        assert formation.metadata.formed
    assert join_settings() == [True, True, True]
    for node in range(3):
        assert load_config(tmp_path / f"node-{node}" / "node.toml").join, (
            "a node that is restarted during this run must join too"
        )
    with locked_directory(tmp_path):
        remove_cluster(tmp_path)
    assert join_settings() == [False, False, False]


def test_config_is_restored_after_node_directory_is_deleted(tmp_path: Path) -> None:
    formation = FormationTracker(tmp_path, ClusterMetadata("lab", 3, "raft", BOTH_SERVICES, formed=True), PORTS)
    formation.restore_config(1)
    assert load_config(tmp_path / "node-1" / "node.toml").join, "it must not form a cluster of its own"


@pytest.mark.integration
@pytest.mark.processes
def test_node_that_lost_its_data_waits_instead_of_forming_new_cluster(tmp_path: Path) -> None:
    ports = dict(zip(("zookeeper", "peer", "admin"), free_ports(3), strict=True))
    options = [argument for name, port in ports.items() for argument in (f"--{name}-port", str(port))]
    options += ["--services", "zookeeper"]
    command = [sys.executable, "-m", "quorate", "up", "--nodes", "1", "--data", str(tmp_path), *options]

    def observed_state() -> str | None:
        """Return "leader" or "joining", or `None` if the node is in neither state yet."""
        with suppress(AdminRequestError):
            status = asyncio.run(
                fetch_status(Address("127.0.0.1", ports["admin"]), Credentials.from_directory(tmp_path), 2)
            ).status
            is_formed = "formed = true" in (tmp_path / "cluster.toml").read_text()
            if status.state == "joining":
                return "joining"
            if status.role == "leader" and is_formed:
                return "leader"
        return None

    def run(*extra_options: str) -> str:
        """Run `quorate up` and return the state that the node reaches: "leader" or "joining"."""
        with subprocess.Popen([*command, *extra_options], stdout=subprocess.DEVNULL) as process:
            try:
                return eventually(observed_state, "the node leads or is joining")
            finally:
                process.send_signal(signal.SIGTERM)
                process.wait(timeout=scaled(30))

    assert run() == "leader"
    assert run() == "leader", "the join setting has no effect while the data directory exists"
    shutil.rmtree(tmp_path / "node-0" / "data")
    assert run() == "joining"
    assert run("--fresh") == "leader"


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize("reading", [True, False])
def test_cluster_stops_cleanly_even_if_stdout_is_closed(tmp_path: Path, reading: bool) -> None:
    ports = dict(zip(("zookeeper", "peer", "admin"), free_ports(3), strict=True))
    options = [argument for name, port in ports.items() for argument in (f"--{name}-port", str(port))]
    options += ["--services", "zookeeper"]
    command = [sys.executable, "-m", "quorate", "up", "--nodes", "1", "--data", str(tmp_path), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stderr is not None
        lines = iter(process.stdout.readline, "")
        assert next(line for line in lines if line.startswith("Node 0 leads after "))
        if reading:
            assert next(line for line in lines if line.startswith("Ctrl-C stops all nodes"))
        else:
            process.stdout.close()
        process.send_signal(signal.SIGTERM)
        if reading:
            assert [*lines][-1] == "All nodes are stopped.\n"
        assert process.wait(timeout=scaled(30)) == 0
        assert process.stderr.read() == ""
    log = (tmp_path / "node-0" / "node.log").read_text()
    assert "stopping" in log


def test_objects_service_is_rejected_in_favor_of_quorate_serve() -> None:
    result = up("--services", "etcd,objects")
    assert result.exit_code == 2
    assert "the objects service needs code to serve: use `quorate serve FILE`" in result.output


@pytest.mark.parametrize("stopping", [False, True])
def test_lost_leader_is_not_reported_during_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], stopping: bool
) -> None:
    healthy = Mock(leaders=lambda: {"etcd": Mock(leader=0)}, statuses=list)
    leaderless = Mock(leaders=dict, statuses=list)
    monkeypatch.setattr(local_cluster, "query_members", AsyncMock(side_effect=[healthy, leaderless, EOFError]))
    monkeypatch.setattr(local_cluster, "POLL_INTERVAL_S", 0)
    for name in ("Credentials", "_is_startup_complete"):
        monkeypatch.setattr(local_cluster, name, Mock())
    monkeypatch.setattr(local_cluster, "_format_startup_summary", AsyncMock(return_value=""))
    supervisor = Supervisor([], False, print)
    if stopping:
        supervisor.stop()
    with pytest.raises(EOFError):
        asyncio.run(local_cluster._monitor_cluster(tmp_path, Mock(), [Mock()], supervisor, Mock(), None))
    assert ("no leader" in capsys.readouterr().out) == (not stopping)
