"""Tests for the checks that `quorate serve` runs before it starts any node."""

from __future__ import annotations

import socket
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "shop.py"
    file.write_text("import quorate\n\n\nclass Stock(quorate.Object):\n    items: int = 0\n")
    return file


def serve(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["serve", *map(str, arguments)])


@pytest.mark.integration
def test_port_in_use_is_reported_with_its_option(file: Path) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
        result = serve(file, "--nodes", 1, "--objects-port", port, "--data", file.parent / "data")
    assert f"port {port} (--objects-port, node 0) is in use by another program" in result.output


@pytest.mark.integration
@pytest.mark.parametrize("options", [(), ("--nodes", "4"), ("--fresh",)])
def test_more_replicas_than_nodes_are_rejected(file: Path, options: tuple[str, ...]) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:  # keeps the nodes from starting in any case
        port = server.getsockname()[1]
        result = serve(file, "--replicas", 5, *options, "--objects-port", port, "--data", file.parent / "data")
    assert result.exit_code == 2 and "5 replicas of each shard need as many nodes" in result.output
    assert not (file.parent / "data" / "cluster.toml").exists()


@pytest.mark.parametrize("option", [("--objects-port", "8100"), ("--data", "elsewhere"), ("--fresh",)])
def test_local_cluster_options_are_rejected_with_config(file: Path, option: tuple[str, ...]) -> None:
    result = serve(file, "--config", file.parent / "node.toml", *option)
    assert result.exit_code == 2
    assert f"{option[0]} only applies to a local cluster" in result.output


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("objects.secret_dir=x", "secrets_dir"),
        ("objects.code=other.py", "FILE names the code"),
        ("listen.admin=127.0.0.1:1", "must be in one of [objects]"),
    ],
)
def test_invalid_setting_is_rejected_before_data_is_deleted(file: Path, setting: str, message: str) -> None:
    result = serve(file, "--set", setting, "--fresh", "--data", file.parent / "data")
    assert result.exit_code != 0 and message in result.output
    assert not (file.parent / "data").exists()
