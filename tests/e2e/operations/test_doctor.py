"""Makes each check of `quorate doctor` fail on real nodes, and asks whether nodes can be stopped."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.common.security.ca import CertificateAuthority
from quorate.node.config.config import TimingConfig, TlsConfig, render_config
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.testing.cluster import Cluster as PartitionableCluster
from tests.support.e2e import bank
from tests.support.e2e.cluster import Cluster, Node, eventually, pause, running, succeed
from tests.support.e2e.preload import FAST_CLOCK, SLOW_SYNCS, build_library
from tests.support.e2e.rolling_restart import Writer
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def doctor(cluster: Cluster, *arguments: str) -> Result:
    endpoints = [text for node in cluster.nodes for text in ("--endpoint", str(node.config.listen.admin))]
    return CliRunner().invoke(main, ["doctor", *endpoints, *arguments], catch_exceptions=False)


def checks(cluster: Cluster, *arguments: str) -> dict[str, Any]:
    return {check["name"]: check for check in json.loads(doctor(cluster, "--json", *arguments).output)["checks"]}


def wait_for(cluster: Cluster, name: str, result: str, *arguments: str) -> str:
    """Wait until a check has a result, and return all of its messages."""

    def check() -> str | None:
        found = checks(cluster, *arguments)[name]
        return "\n".join(finding["message"] for finding in found["findings"]) if found["result"] == result else None

    return eventually(check, f"the check {name} has the result {result}", every_s=0.2)


def wait_until_can_stop(cluster: Cluster, node: int) -> None:
    eventually(lambda: not doctor(cluster, "--can-stop", str(node)).exit_code, f"node {node} can stop", every_s=0.2)


def refusal(cluster: Cluster, node: int) -> str:
    result = doctor(cluster, "--can-stop", str(node))
    assert result.exit_code == 1, result.output
    return result.output


def reconfigure(node: Node, **changes: Any) -> None:
    node.config_path.write_text(render_config(replace(node.config, **changes)))


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_killed_node_fails_members_and_forbids_stopping_another(make_cluster: MakeCluster, protocol: str) -> None:
    cluster = make_cluster(protocol=protocol).start()

    def groups() -> list[Any]:
        return [group for node in cluster.nodes for group in node.require_status().raw["groups"]]

    eventually(lambda: all(group["asleep"] for group in groups() if group["group"]), "the service sleeps")
    pause(1)
    eventually(lambda: doctor(cluster).exit_code == 0, "all checks pass")
    for node in range(3):
        wait_until_can_stop(cluster, node)
    assert not any((node.data / "disk-probe").exists() for node in cluster.nodes)

    cluster.node(2).kill()
    refusal(cluster, 0)
    assert "node 2 is not responding" in wait_for(cluster, "members", "fail")
    assert {check["result"] for name, check in checks(cluster).items() if name != "members"} == {"unknown"}
    wait_until_can_stop(cluster, 2)
    assert "node 0 would remain of the voters 0, 1, 2, which is not a quorum; node 2 is not" in refusal(cluster, 1)

    cluster.start_node(cluster.node(2))
    wait_until_can_stop(cluster, 1)
    cluster.node(2).suspend()
    refusal(cluster, 1)


def test_partitioned_node_fails_members_and_does_not_count() -> None:
    with PartitionableCluster() as nodes:

        def run(*arguments: str) -> Result:
            return CliRunner().invoke(main, ["doctor", "--endpoint", nodes.addresses[0], *arguments])

        eventually(lambda: run("--can-stop", "1").exit_code == 0, "node 1 can stop", every_s=0.2)
        with nodes.isolate(2):
            eventually(lambda: run("--can-stop", "2").exit_code == 0, "node 2 can stop", every_s=0.2)
            eventually(lambda: "node 2 is partitioned" in run().output, "the partition is reported", every_s=0.2)
            assert [run(*arguments).exit_code for arguments in ([], ["--can-stop", "0"], ["--can-stop", "1"])] == [
                1
            ] * 3
        eventually(lambda: run("--can-stop", "1").exit_code == 0, "node 1 can stop again", every_s=0.2)


def test_restarts_that_wait_for_permission_keep_a_quorum_under_load(make_cluster: MakeCluster) -> None:
    cluster = make_cluster().start()
    writer = Writer(cluster)
    with running(writer.write):
        for node in cluster.nodes:
            wait_until_can_stop(cluster, node.node)
            node.kill()
            written = len(writer.acknowledged)
            eventually(lambda: len(writer.acknowledged) > written + 20, "writes continue")  # noqa: B023
            if node.node == 0:
                shutil.rmtree(node.data)  # The next node must wait until this one has resynced.
            cluster.start_node(node)
        wait_for(cluster, "members", "ok")


def test_different_settings_fail_without_revealing_secrets(make_cluster: MakeCluster) -> None:
    cluster, digest = make_cluster(2), "root:" + "s" * 27 + "="
    node = cluster.node(1)
    sections = {**node.config.service_configs, "zookeeper": ZooKeeperConfig(super_digest=digest)}
    reconfigure(node, timing=TimingConfig(election_timeout_ms=500), service_configs=sections)
    cluster.start()
    assert wait_for(cluster, "configuration", "fail").splitlines() == [
        "timing.election_timeout_ms is 300 on node 0 but 500 on node 1",
        "zookeeper.super_digest is unset on node 0 but set on node 1",
    ]
    assert "sssss" not in doctor(cluster, "--json").output


def test_protobuf_is_patched_only_on_the_node_that_asks_for_it(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(2)
    reconfigure(cluster.node(1), disable_protobuf_trim=True)
    cluster.start()
    assert wait_for(cluster, "configuration", "warn") == "disable_protobuf_trim is false on node 0 but true on node 1"
    cluster.node(1).wait_for_log("protobuf no longer calls malloc_trim")
    assert "disable_protobuf_trim" not in cluster.node(0).log_text()


def test_different_object_code_fails(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code = tmp_path / "bank.py"
    code.write_text(Path(bank.__file__).read_text())
    cluster = make_cluster(3, {"objects": {"code": str(code)}}, services=["objects"]).start()
    assert "the same object code" in wait_for(cluster, "version", "ok")
    cluster.node(2).stop()
    code.write_text(code.read_text() + "\nCHANGED = True\n")
    cluster.start_node(cluster.node(2))
    eventually(lambda: "different code" in wait_for(cluster, "version", "fail"), "node 2 has loaded other code")


@pytest.mark.parametrize(
    ("ca_days", "node_days", "own_days", "result", "message"),
    [
        (90, 90, 90, "ok", "the next certificate expires on"),
        (90, 20, 90, "warn", "the certificate of node 0 expires on"),
        (90, 2, 90, "fail", "the certificate of node 0 expires on"),
        (90, 90, 2, "fail", "your own certificate (--cert) expires on"),
        (2, 90, 90, "fail", "a CA of node 0 expires on"),
    ],
)
def test_expiring_certificate_fails(
    make_cluster: MakeCluster, tmp_path: Path, ca_days: int, node_days: int, own_days: int, result: str, message: str
) -> None:
    cluster, certs = make_cluster(1), tmp_path / "certs"
    authority = CertificateAuthority.create(certs, cluster.name, ca_days)
    cert, own = authority.issue("node", "0", ["127.0.0.1"], node_days), authority.issue("observer", "ann", [], own_days)
    reconfigure(cluster.node(0), tls=TlsConfig(cert, cert.with_suffix(".key"), ca=certs / "ca.pem"))
    cluster.start_node(cluster.node(0))
    options = ("--ca", str(certs / "ca.pem"), "--cert", str(own), "--key", str(own.with_suffix(".key")))
    wait_for(cluster, "members", "ok", *options)
    assert message in wait_for(cluster, "certificates", result, *options)


def test_slow_disk_fails_on_an_idle_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    flag = tmp_path / "slow"
    wrapper = ["env", f"LD_PRELOAD={build_library(tmp_path, SLOW_SYNCS)}", f"SLOW_SYNCS_WHILE={flag}"]
    cluster = make_cluster(1, wrapper=lambda node: wrapper).start()
    eventually(lambda: doctor(cluster).exit_code == 0, "all checks pass")
    flag.touch()
    assert " ms on node 0" in wait_for(cluster, "disk-latency", "fail")
    assert doctor(cluster).exit_code == 1


def test_shifted_clock_fails(make_cluster: MakeCluster, tmp_path: Path) -> None:
    wrapper = ["env", f"LD_PRELOAD={build_library(tmp_path, FAST_CLOCK)}"]
    cluster = make_cluster(2, wrapper=lambda node: wrapper if node == 1 else []).start()
    message = wait_for(cluster, "clock-skew", "fail")
    assert message.startswith("the clock of node 1 is at least ") and 4 <= float(message.split()[8]) <= 5


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    directory = tmp_path / "disk"
    directory.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", str(directory)]
    if (mounted := subprocess.run(command, capture_output=True, text=True, check=False)).returncode:
        pytest.skip(f"a small file system cannot be mounted here: {mounted.stderr.strip()}")
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


def test_small_disk_warns_and_full_disk_does_not_count(make_cluster: MakeCluster, small_disk: Path) -> None:
    cluster = make_cluster(data_directories={2: small_disk / "data"}).start()
    assert "node 2 has " in wait_for(cluster, "free-space", "warn")
    wait_until_can_stop(cluster, 0)
    with (small_disk / "ballast").open("wb", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1 << 16))
    assert "a test write on node 2 failed: No space left" in wait_for(cluster, "disk-latency", "fail")
    assert "cannot write to its disk" in refusal(cluster, 0)


def test_only_shards_that_would_lose_their_quorum_forbid_stopping(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(5, {"objects": {"code": bank.__file__}}, services=["objects"]).start()
    succeed(cluster.command("shard", "reshard", "--shards", "2"))
    replicas = [
        {*shard["replicas"]} for shard in json.loads(succeed(cluster.command("shard", "list", "--json")))["shards"]
    ]
    down = min(replicas[0] - replicas[1])
    wait_until_can_stop(cluster, down)
    cluster.node(down).kill()
    wait_until_can_stop(cluster, min(replicas[1] - replicas[0]))
    output = refusal(cluster, min(replicas[0] - {down}))
    assert "objects/0: " in output and "objects/1" not in output
