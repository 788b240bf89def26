"""Tests the advice that commands give if no cluster is running."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.kv import connect
from tests.support.cli.runner import invoke_cli


@pytest.fixture(autouse=True)
def stopped_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in a directory in which `quorate up` has run before."""
    (node := tmp_path / "quorate-data" / "node-0").mkdir(parents=True)
    (node / "node.toml").write_text('[listen]\netcd = "127.0.0.1:1"\nadmin = "127.0.0.1:1"\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(connect, "CONNECT_TIMEOUT_S", 0.01)


@pytest.mark.parametrize("command", ["get a", "put a b", "delete a", "ls", "unlock a", "lock a -- true"])
def test_stopped_local_cluster_suggests_up(command: str) -> None:
    result = invoke_cli("", *command.split())
    assert result.exit_code == 69
    assert "Start it with `quorate up`" in result.output


@pytest.mark.parametrize(
    ("command", "is_local"),
    [
        ("get a --url localhost:1", True),
        ("get /a --url zookeeper://[::1]:1/app", True),
        ("get a --url 192.0.2.1:1", False),
        ("status", True),
        ("status --endpoint 224.0.0.1:1", False),  # TCP fails at once for a multicast address.
    ],
)
def test_up_is_suggested_only_for_this_machine(command: str, is_local: bool) -> None:
    output = invoke_cli("", *command.split()).output
    assert "is running" in output
    assert ("quorate up" in output) == is_local
