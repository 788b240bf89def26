"""Runs `consul reload` and `consul monitor` against a node that requires an operator's token."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from tests.support.consul.cli import Cli
from tests.support.consul.servers import agent_of
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

OLD, NEW = "the-old-operator-token", "the-new-operator-token"


def test_operator_reloads_tokens_and_follows_the_log(make_cluster: MakeCluster, tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.touch(0o600)
    tokens.write_text(OLD)
    observer_tokens = tmp_path / "observer-tokens"
    observer_tokens.touch(0o600)
    observer_tokens.write_text("c" * 32)
    settings = {"admin": {"operator_token_file": str(tokens), "observer_token_file": str(observer_tokens)}}
    cluster = make_cluster(1, settings, services=["consul"], spare_services=["dns"])
    cluster.start_node(cluster.nodes[0])
    agent = agent_of(cluster.nodes[0])
    agent.wait_until_registered()
    for command in ("reload", "monitor"):
        assert "only cluster operators" in Cli(agent)(command, code=1)
    assert "log.level" in Cli(agent, OLD)("monitor -log-level=debug", code=1)

    tokens.write_text(NEW)
    agent_of(cluster.nodes[0], OLD).call("PUT", "agent/reload")  # The periodic reload may have come first.
    assert agent_of(cluster.nodes[0], OLD).call("PUT", "agent/reload").status == 403
    Cli(agent, NEW)("reload")

    with contextlib.closing(agent_of(cluster.nodes[0], NEW).send("GET", "agent/monitor")) as connection:
        log = connection.getresponse()
        observer_tokens.unlink()  # Without the operators' file, the stream would lose its own token and end.
        response = agent_of(cluster.nodes[0], NEW).call("PUT", "agent/reload")
        assert response.status == 500 and "cannot be read" in response.body
        assert any(b"[ERROR]" in line and b"cannot be read" in line for line in log)
