"""Runs the operator's main commands against real nodes."""

from __future__ import annotations

import signal
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from quorate.node.config.config import TlsConfig, render_config
from tests.support.e2e.certificates import issue_certificates
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually, quorate, succeed
from tests.support.e2e.up_command import UpCommand
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def test_up_serves_keys_and_the_console_until_ctrl_c(tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    up.start()
    try:
        up.wait_until_ready()
        url = f"127.0.0.1:{up.ports['etcd']}"
        succeed(quorate("put", "greeting", "hello", "--url", url))
        assert succeed(quorate("get", "greeting", "--url", url)).strip() == "hello"
        assert "<html" in httpx.get(f"http://127.0.0.1:{up.ports['admin']}/", timeout=READY_TIMEOUT_S).text
    finally:
        exit_code = up.stop(signal.SIGINT)
    assert exit_code == 0, up.log_text()


@pytest.mark.integration
def test_new_member_joins_over_tls(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster(1)
    first, added = cluster.node(0), cluster.new_node(1)
    issue_certificates(cluster, tmp_path)
    for node in cluster.nodes:
        tls = TlsConfig(tmp_path / f"node-{node.node}.pem", tmp_path / f"node-{node.node}.key", ca=tmp_path / "ca.pem")
        node.config_path.write_text(render_config(replace(node.config, tls_overrides={"peer": tls})))
    cluster.start_node(first)
    cluster.wait_settled([0])
    cluster.client([first]).create("/greeting", b"hello")

    succeed(cluster.command("member", "add", "1", added.peer))
    cluster.start_node(added)
    cluster.wait_until_joined(1)
    succeed(cluster.command("member", "promote", "1"))
    cluster.wait_settled([0, 1])
    assert cluster.client([added]).get("/greeting")[0] == b"hello"


@pytest.mark.integration
def test_node_takes_scheduled_backups_and_can_be_monitored(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (backups := tmp_path / "backups").mkdir()
    # The first backup is due at once. With a short interval, `doctor` would find it overdue on a busy machine.
    cluster = make_cluster(1, {"backup": {"destination": str(backups), "interval_s": 3600}}).start()
    backup = eventually(lambda: next(backups.glob("[!.]*.quorate"), None), "a backup is complete")
    assert "all checksums are valid" in succeed(quorate("snapshot", "inspect", str(backup)))

    # Other checks, such as the disk's latency, depend on the machine.
    def doctor_accepts_members() -> bool:
        return ["ok", "members"] in [line.split()[:2] for line in cluster.command("doctor").stdout.splitlines()]

    eventually(doctor_accepts_members, "the node has noticed that the backup is complete")
    metrics = httpx.get(f"http://{cluster.node(0).config.listen.admin}/metrics", timeout=READY_TIMEOUT_S)
    assert "quorate_backup_" in metrics.text
