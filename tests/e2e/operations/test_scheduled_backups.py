"""Tests scheduled backups with real nodes, a real S3-compatible server, a full disk, and the shipped alerts."""

from __future__ import annotations

import io
import json
import os
import random
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from quorate.net.port_reservation import PortReservation
from quorate.node.backup.destination import Job, run_job
from quorate.storage.backup import BackupEncoder, BackupHeader, BackupReceiver
from tests.support.deadlines import scaled
from tests.support.deploy_metrics import DEPLOY
from tests.support.e2e.cluster import Cluster, Node, Process, background, eventually, fail, pause, quorate, succeed
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.programs import require_modules, require_program

pytestmark = pytest.mark.processes

BOTH_ALERTS = ("QuorateBackupFailing", "QuorateBackupOverdue")


@dataclass(frozen=True)
class Seaweed:
    """A running SeaweedFS server with the bucket `backups`."""

    process: Process
    endpoint: str
    files: Any

    def urls(self) -> list[str]:
        return sorted(f"s3://{name}" for name in self.files.find("backups"))


@pytest.fixture
def seaweed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Seaweed]:
    require_modules("s3fs")
    import s3fs

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "operator")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "correct horse")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    credentials = [{"accessKey": "operator", "secretKey": "correct horse"}]
    identity = {"name": "operator", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    (tmp_path / "weed").mkdir()
    reservation = PortReservation()
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, reservation.take(len(names)), strict=True))
    command = [require_program("weed"), "server", "-s3", "-ip=127.0.0.1", "-dir=weed", "-s3.config=s3.json"]
    command += ["-s3.port.iceberg=0", "-master.volumeSizeLimitMB=256", "-volume.max=100", "-volume.minFreeSpace=0"]
    command += [f"-{name}={port}" for name, port in ports.items()]
    endpoint = f"http://127.0.0.1:{ports['s3.port']}"
    files = s3fs.S3FileSystem(endpoint_url=endpoint, use_listings_cache=False, skip_instance_cache=True)

    def create_bucket() -> bool:
        process.assert_running()
        with suppress(OSError), socket.create_connection(("127.0.0.1", ports["s3.port"])):
            files.mkdir("backups")
            return True
        return False

    with background(command, tmp_path / "weed.log", cwd=tmp_path) as process:
        eventually(create_bucket, "SeaweedFS is ready", every_s=0.2)
        yield Seaweed(process, endpoint, files)
    reservation.release()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    (directory := tmp_path / "small").mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", directory], capture_output=True)
    if mounted.returncode:
        pytest.skip(f"NOT TESTED on a real full file system: cannot mount a tmpfs: {mounted.stderr!r}")
    yield directory
    subprocess.run(["umount", "--lazy", directory], check=True)


def backup_status(node: Node) -> Any:
    return node.require_status().raw["backup"]


def wait_for_backup(node: Node, after_s: float = 0) -> None:
    eventually(lambda: backup_status(node)["last_success_s"] > after_s, "the node knows a new backup", every_s=0.2)


def wait_for_problem(cluster: Cluster, text: str) -> None:
    """Look for the leader each time, because one that stalls on a busy machine hands its leadership over."""

    def is_reported() -> bool:
        return text in (backup_status(cluster_leader(cluster))["problem"] or "")

    eventually(is_reported, f"the leader reports {text!r}", every_s=0.2)


def cluster_leader(cluster: Cluster) -> Node:
    def find() -> Node | None:
        running = (node for node in cluster.nodes if node.is_running())
        return next((node for node in running if node.require_status().raw["groups"][-1]["ready"]), None)

    return eventually(find, "the cluster group has a leader")


def assert_alerts(cluster: Cluster, expected: tuple[str, ...]) -> None:
    """Scrape the running nodes, and let promtool evaluate the shipped rules as if the samples persisted for 15 minutes.

    The clock of promtool starts at 0, so timestamps are shifted to make that the present.
    """
    series = []
    for node in filter(Node.is_running, cluster.nodes):
        with urllib.request.urlopen(f"http://{node.config.listen.admin}/metrics", timeout=scaled(10)) as response:
            lines = [line for line in response.read().decode().splitlines() if line.startswith("quorate_backup_")]
        for name, text in map(str.split, lines):
            values = f"{float(text) - (time.time() if name.endswith('timestamp_seconds') else 0):.0f}+0x15"
            series.append({"series": f'{name}{{cluster="c", instance="{node.node}"}}', "values": values})
    assert series
    series.append({"series": 'up{job="quorate", cluster="c"}', "values": "1+0x15"})
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected]
    query = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "15m", "exp_samples": samples}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    path = cluster.directory / "alerts.json"
    path.write_text(json.dumps({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": [test]}))
    succeed(subprocess.run([require_program("promtool"), "test", "rules", path], capture_output=True, text=True))


def read_tree(cluster: Cluster) -> dict[str, object]:
    client = cluster.client()
    return {name: client.get(f"/data/{name}") for name in client.get_children("/data")}


@pytest.mark.timeout(scaled(600))
def test_backup_in_s3_is_restored_and_outlives_an_outage(make_cluster: MakeCluster, seaweed: Seaweed) -> None:
    section = {"destination": "s3://backups/a", "s3_endpoint": seaweed.endpoint, "interval_s": 3, "keep": 2}
    settings, endpoint = {"backup": section | {"timeout_s": 20}}, ("--s3-endpoint", seaweed.endpoint)
    original = make_cluster(1, settings).start()
    [node], client = original.nodes, original.client()
    for number in range(45):  # Enough for a multipart upload.
        client.create(f"/data/{number}", random.randbytes(800_000), makepath=True)
    expected = read_tree(original)
    for _ in range(3):
        wait_for_backup(node, max(time.time(), backup_status(node)["last_success_s"]))

    seaweed.process.send(signal.SIGSTOP)  # It still accepts connections, and never responds.
    wait_for_problem(original, "timed out")
    assert read_tree(original) == expected
    assert_alerts(original, BOTH_ALERTS)
    assert "backups are FAILING on node 0" in succeed(original.command("status"))
    newest_s = backup_status(node)["last_success_s"]
    assert node.stop() == 0
    seaweed.process.send(signal.SIGCONT)
    urls = seaweed.urls()
    assert len(urls) in (2, 3), "the outage may have interrupted the retention"
    [url] = [url for url in urls if time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(newest_s)) in url]

    assert f"{url}: all checksums are valid" in succeed(quorate("snapshot", "inspect", url, *endpoint))
    restored = make_cluster(1, {"backup": section | {"keep": 1}}, name=original.name)
    [node] = restored.nodes
    options = ("--data", str(node.data), "--node", "0", "--peer", node.peer, "--config", str(node.config_path))
    assert f"restored {url} to" in succeed(quorate("snapshot", "restore", url, *options))
    assert read_tree(restored.start()) == expected
    wait_for_backup(node)
    wait_for_backup(node, backup_status(node)["last_success_s"])
    assert node.stop() == 0
    assert {*urls} < {*seaweed.urls()}


@pytest.mark.parametrize("folder", ["", "env/shop/", "a b+c"])
def test_retention_in_s3_reads_every_page_of_only_its_folder(seaweed: Seaweed, folder: str) -> None:
    """k3s-io/k3s#10292 deleted nothing in a folder, and #13934 also listed the folders with a longer name."""
    encoder, url = BackupEncoder(), f"s3://backups/{folder}"
    data = encoder.begin(BackupHeader(0, "1", "shop", "a" * 32, "raft", b"")) + encoder.finish()
    job = Job(url, seaweed.endpoint, "shop-a", 0, 3_600, 2, 60, True)
    base = url.rstrip("/")
    others = {f"{base}/nested/{job.file_name(1)}", f"{base}{'-' if folder else '/'}old/{job.file_name(1)}"}
    others |= {f"{base}/earlier-{number}" for number in range(0 if folder else 1_001)}
    seaweed.files.pipe(dict.fromkeys(others, b"x"))
    for _ in range(3):
        assert not run_job(job, io.BytesIO(data)).problem
    assert {*seaweed.urls()} == others | {f"{base}/{job.file_name(number)}" for number in (2, 3)}


def test_commands_accept_urls(make_cluster: MakeCluster, seaweed: Seaweed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweed.endpoint)
    cluster, url = make_cluster(1).start(), "s3://backups/manual.quorate"
    assert f"saved {url}" in succeed(cluster.command("snapshot", "save", url))
    assert "already exists" in fail(cluster.command("snapshot", "save", url))
    monkeypatch.delenv("AWS_ENDPOINT_URL")
    monkeypatch.setenv("QUORATE_BACKUP_S3_ENDPOINT", seaweed.endpoint)  # As in a node's container.
    succeed(cluster.command("snapshot", "save", url, "--force"))
    assert "cannot write s3://_/a" in fail(cluster.command("snapshot", "save", "s3://_/a"))
    assert f"cannot read {url}.absent" in fail(quorate("snapshot", "inspect", f"{url}.absent"))
    seaweed.files.pipe(url, seaweed.files.cat(url)[:-1])
    assert f"{url} at offset" in fail(quorate("snapshot", "inspect", url))
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert f"cannot read {url}" in fail(quorate("snapshot", "inspect", url))


def test_alerts_fire_if_no_backup_ever_succeeded(make_cluster: MakeCluster) -> None:
    require_modules("s3fs")
    section = {"destination": "s3://backups", "s3_endpoint": "http://127.0.0.1:1", "timeout_s": 3}
    cluster = make_cluster(1, {"backup": section}).start()
    wait_for_problem(cluster, "s3://backups")
    assert_alerts(cluster, BOTH_ALERTS)
    assert "last backup: NONE" in succeed(cluster.command("status"))


def test_full_disk_deletes_nothing_and_alerts_after_a_failover(make_cluster: MakeCluster, small_disk: Path) -> None:
    cluster = make_cluster(3, {"backup": {"destination": str(small_disk), "interval_s": 2, "keep": 1}}).start()
    wait_for_backup(cluster_leader(cluster))
    client = cluster.client()
    for number in range(6):
        client.create(f"/{number}", random.randbytes(800_000))
    wait_for_problem(cluster, "No space left on device")
    saved = {path: path.read_bytes() for path in small_disk.glob("*.quorate")}
    assert len(saved) == 1
    assert_alerts(cluster, BOTH_ALERTS)

    cluster_leader(cluster).kill()
    wait_for_problem(cluster, "No space left on device")
    assert_alerts(cluster, BOTH_ALERTS)
    assert {path: path.read_bytes() for path in small_disk.glob("*.quorate")} == saved

    subprocess.run(["mount", "-o", "remount,size=32m", small_disk], check=True)
    wait_for_backup(leader := cluster_leader(cluster), time.time())
    assert backup_status(leader)["problem"] is None and not saved.keys() & {*small_disk.iterdir()}


def test_restarts_and_failovers_keep_the_schedule(make_cluster: MakeCluster, tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    cluster = make_cluster(3, {"backup": {"destination": str(directory), "interval_s": 3_600, "keep": 2}}).start()
    wait_for_backup(cluster_leader(cluster))
    [first] = os.listdir(directory)
    for _ in range(2):
        (leader := cluster_leader(cluster)).kill()
        cluster_leader(cluster)
        cluster.start_node(leader)
        wait_for_backup(leader)
    pause(2)
    assert os.listdir(directory) == [first]
    assert_alerts(cluster, ())
    assert " ago) in " in succeed(cluster.command("status"))

    # A backup that became due while the cluster was down is saved at once, not an interval after the start.
    for node in cluster.nodes:
        node.kill()
    old = first.replace(first.split("-")[-2], "20200101T000000Z")
    (directory / first).rename(directory / old)
    started_s = time.time()
    wait_for_backup(cluster_leader(cluster.start()), started_s - 1)
    assert len(os.listdir(directory)) == 2 and (directory / old).exists()


def test_last_buffered_write_on_a_full_disk_leaves_no_partial_file(small_disk: Path) -> None:
    (small_disk / "ballast").write_bytes(bytes(4 << 20))
    receiver = BackupReceiver(small_disk / "backup")
    receiver.write(b"buffered")
    with pytest.raises(OSError, match="No space left"):
        receiver.finish()
    assert os.listdir(small_disk) == ["ballast"]


def test_scheduled_backup_holds_every_shard(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code, directory = tmp_path / "cells.py", tmp_path / "backups"
    directory.mkdir()
    code.write_text("import quorate\n\nclass Cell(quorate.Object):\n    value: int = 0\n")
    settings = {"objects": {"code": str(code)}, "backup": {"destination": str(directory), "interval_s": 2}}
    cluster = make_cluster(3, settings, services=["objects"]).start()
    succeed(cluster.command("shard", "reshard", "--shards", "3"))
    wait_for_backup(cluster_leader(cluster), time.time())
    summary = json.loads(succeed(quorate("snapshot", "inspect", str(max(directory.glob("*.quorate"))), "--json")))
    assert sorted(group["shard"] for group in summary["groups"] if "shard" in group) == [0, 1, 2]
