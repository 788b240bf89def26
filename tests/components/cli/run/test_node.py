"""Tests for `quorate node`: flags that override the configuration file, and exit codes for supervisors."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.node.config.address import Address
from quorate.node.config.config import NodeConfig
from tests.support.deadlines import scaled

CONFIG = """
cluster = "lab"
node = 0
data = "data"
[members]
0 = "127.0.0.1:3181"
1 = "127.0.0.1:3182"
"""


@pytest.fixture
def started_configs(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    """Replace the node with a stub that exits with code 5, and return the configurations it was started with."""
    configs: list[NodeConfig] = []

    def run_node(config: NodeConfig) -> int:
        configs.append(config)
        return 5

    monkeypatch.setattr("quorate.node.main.run_node", run_node)
    return configs


def run(tmp_path: Path, *arguments: str, file: str = CONFIG) -> Result:
    (tmp_path / "node.toml").write_text(file)
    return CliRunner().invoke(main, ["node", "--config", str(tmp_path / "node.toml"), *arguments])


def test_node_receives_config_and_its_exit_code_is_returned(tmp_path: Path, started_configs: list[NodeConfig]) -> None:
    assert run(tmp_path).exit_code == 5
    (config,) = started_configs
    assert config.node == 0
    assert config.data == tmp_path / "data"
    assert config.listen.peer == Address("127.0.0.1", 3181)


def test_protocol_setting_is_normalized(tmp_path: Path, started_configs: list[NodeConfig]) -> None:
    file = f'protocol = "paxos"\n{CONFIG}'
    assert run(tmp_path, file=file).exit_code == 5
    assert run(tmp_path, "--protocol", "etcd=raft, zookeeper=raft", file=file).exit_code == 5
    assert run(tmp_path, "--set", "protocol=etcd=zab", file=file).exit_code == 5
    assert [config.protocol for config in started_configs] == ["paxos", "raft", "cluster=raft,etcd=zab,zookeeper=zab"]
    result = run(tmp_path, "--protocol", "paxos:1+1")
    assert result.exit_code == 78
    assert 'protocol = "paxos:1+1": quorums of 1 nodes for phase 1 and 1 for phase 2 may not intersect' in result.output


def test_flags_override_config_file(tmp_path: Path, started_configs: list[NodeConfig]) -> None:
    result = run(
        tmp_path,
        "--node", "1", "--data", "elsewhere", "--listen-zookeeper", "0.0.0.0:1", "--listen-admin", "[::1]:2",
        "--listen-peer", "0.0.0.0:3", "--set", "timing.election_timeout_ms=900",
        "--set", "cluster=other", "--set", "insecure=true",
    )  # fmt: skip
    assert result.exit_code == 5, result.output
    (config,) = started_configs
    assert config.node == 1
    assert config.data == Path.cwd() / "elsewhere"
    assert config.listen["zookeeper"] == Address("0.0.0.0", 1)
    assert config.listen.admin == Address("::1", 2)
    assert config.listen.peer == Address("0.0.0.0", 3)
    assert config.timing.election_timeout_ms == 900
    assert config.cluster == "other"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--node", "3"), "node = 3: is not in [members], which lists 0, 1"),
        (("--listen-admin", "x"), 'listen.admin = "x": must be "host:port"'),
        (
            ("--set", "timing.heartbeat=1"),
            "timing.heartbeat: no such setting; valid settings are timing.election_timeout_ms",
        ),
        (("--set", "members.0=0.0.0.0:1"), "must be an address that the other nodes can connect to"),
        (("--set", "timing=1"), 'timing = "1": must be a section, [timing]'),
    ],
)
def test_invalid_setting_exits_with_78(
    tmp_path: Path, started_configs: list[NodeConfig], arguments: tuple[str, ...], expected: str
) -> None:
    result = run(tmp_path, *arguments)
    assert result.exit_code == 78
    assert result.output.startswith(f"Error: {tmp_path / 'node.toml'}: ")
    assert expected in result.output
    assert not started_configs


def test_missing_config_file_exits_with_78(tmp_path: Path) -> None:
    result = CliRunner().invoke(main, ["node", "--config", str(tmp_path / "none.toml")])
    assert result.exit_code == 78
    assert result.output == f"Error: {tmp_path / 'none.toml'}: file not found\n"


@pytest.mark.parametrize("setting", ["novalue", "=1"])
def test_malformed_set_option_is_usage_error(tmp_path: Path, setting: str) -> None:
    result = run(tmp_path, "--set", setting)
    assert result.exit_code == 2
    assert "must be NAME=VALUE" in result.output


def test_closing_the_pipe_stops_the_process() -> None:
    """With `--stop-with-fd`, the process sends itself SIGTERM when the other end of the pipe is closed."""
    program = (
        "import sys; from quorate.cli.run.node import _stop_on_pipe_close; print('here', flush=True); "
        "_stop_on_pipe_close(int(sys.argv[1]))"
    )
    read_end, write_end = os.pipe()
    with subprocess.Popen(
        [sys.executable, "-c", program, str(read_end)], pass_fds=(read_end,), stdout=subprocess.PIPE, text=True
    ) as process:
        os.close(read_end)
        assert process.stdout is not None
        assert process.stdout.readline() == "here\n"
        assert process.poll() is None
        os.close(write_end)
        assert process.wait(timeout=scaled(20)) == -signal.SIGTERM


def test_set_converts_each_value_to_the_type_of_its_setting(tmp_path: Path, started_configs: list[NodeConfig]) -> None:
    settings = (
        "join=true",
        "cluster=2026",
        "name=true",
        "timing.election_timeout_ms=1_000",
        "insecure=true",
        "audit.requests=reads,writes",
        'admin.allowed_hosts=["a.example", "b.example"]',
        "services=etcd",
    )
    result = run(tmp_path, *(f"--set={setting}" for setting in settings))
    assert result.exit_code == 5, result.output
    (config,) = started_configs
    assert (config.join, config.cluster, config.name, config.timing.election_timeout_ms) == (True, "2026", "true", 1000)
    assert (config.audit.requests, config.admin.allowed_hosts) == (("reads", "writes"), ("a.example", "b.example"))
    assert config.services == ("etcd",) and "peer" in config.insecure
    assert "must be true" in run(tmp_path, "--set", "join=yes").output


def test_admin_hosts_alone_do_not_protect_the_admin_listener(tmp_path: Path, started_configs: list[NodeConfig]) -> None:
    settings = ("listen.admin=0.0.0.0:4181", "tls.cert=a.pem", "tls.key=a.key", "admin.allowed_hosts=a.example")
    result = run(tmp_path, *(f"--set={setting}" for setting in settings))
    assert "any client that connects would have full access" in result.output
    assert not started_configs


def test_only_an_unsupervised_node_reads_variables(
    tmp_path: Path, started_configs: list[NodeConfig], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.cli.run.node.watch_supervisor", lambda _: None)
    monkeypatch.setenv("QUORATE_NODE", "quorate-1")
    monkeypatch.setenv("QUORATE_VERSION", "1")
    assert "QUORATE_VERSION is not a setting" in run(tmp_path).output
    assert run(tmp_path, "--stop-with-fd", "0").output == ""
    assert [config.node for config in started_configs] == [1, 0]


def test_node_without_any_settings_is_usage_error() -> None:
    result = CliRunner().invoke(main, ["node"])
    assert result.exit_code == 2
    assert "Pass --config FILE, or set QUORATE_CLUSTER" in result.output
