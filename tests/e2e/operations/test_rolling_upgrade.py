"""Tests a rolling upgrade under load, and a rollback for as long as docs/operations/upgrade.md allows one.

The first test generates the next release from the current source. `CHANGES` contains everything that is needed to
change the behavior of `apply` and the snapshot format without letting nodes of different releases diverge.

The last tests start from the wheel at the path in QUORATE_EARLIER_WHEEL, or else build one of `EARLIER_COMMIT`.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from itertools import cycle, islice, takewhile
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import msgspec
import pytest

import quorate
from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.node.main import EXIT_BAD_CONFIG
from quorate.services.consul.client_agent.state_file import STATE_FILE, SavedState
from quorate.storage.datadir.atomic_rename import encode_with_checksum
from scripts.install_venv import LOCK_FILE
from tests.formats.frozen import contents
from tests.formats.frozen.archive import BACKUP, BATCHES, CLUSTER_NAME, archive_path, extract_archive
from tests.formats.frozen.contents import admin_token  # noqa: F401
from tests.formats.frozen.load import Load
from tests.support.conformance.driver import Refused
from tests.support.e2e import documents
from tests.support.e2e.cluster import READY_TIMEOUT_S, SMALL_STORAGE, Cluster, Node, eventually, fail, running, succeed
from tests.support.e2e.cluster import quorate as run_quorate
from tests.support.e2e.rolling_restart import Writer
from tests.support.e2e.shards import CHANGE_TIMEOUT_S, change, shard_list, wait_until_healthy
from tests.support.earlier_client import EARLIER_COMMIT
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.installation.resolver import uv, uv_pip
from tests.support.marks import soak
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

NEXT = NEWEST + 1
CHANGES = {
    "common/runtime/format_version.py": {f"NEWEST: Final = {NEWEST}": f"NEWEST: Final = {NEXT}"},
    # The Consul service stands in for a service that the next release adds.
    "services/registry.py": {'name="consul",': f'name="consul", first_format={NEXT},'},
    "services/zookeeper/store/store.py": {
        # From the next format on, the store's time has a resolution of one second, which clients see in each znode's
        # Stat.
        "self._frequent.time_ms = time_ms\n": (
            f"self._frequent.time_ms = time_ms if self.cluster_format < {NEXT} else time_ms // 1000 * 1000\n"
        ),
        "self.zxid, self.time_ms)\n": f"self.zxid, self.time_ms, self.cluster_format >= {NEXT})\n",
    },
    "services/zookeeper/store/snapshot.py": {
        "zxid: int, time_ms: int) -> None:": "zxid: int, time_ms: int, is_next: bool) -> None:",
        "  FORMAT_VERSION,\n": "  FORMAT_VERSION + is_next,\n",
        "_Chunk, FORMAT_VERSION)": "_Chunk, FORMAT_VERSION, FORMAT_VERSION + 1)",
    },
}
"""For each file, maps text in the current source to its replacement in the next release."""


@pytest.fixture
def next_release(tmp_path: Path) -> Path:
    return make_release(tmp_path / "next", CHANGES)


def make_release(directory: Path, changes_by_file: dict[str, dict[str, str]]) -> Path:
    package = shutil.copytree(Path(quorate.__file__).parent, directory / "quorate", ignore=lambda *_: ["built"])
    for name, changes in changes_by_file.items():
        text = (package / name).read_text(encoding="utf-8")
        for old, new in changes.items():
            assert text.count(old) == 1, f"{name} has changed: change CHANGES as well ({old!r})"
            text = text.replace(old, new)
        (package / name).write_text(text, encoding="utf-8")
    return package.parent


def restart(cluster: Cluster, node: Node, source: Path | None) -> None:
    assert node.stop(signal.SIGTERM) == 0
    node.source = source
    cluster.start_node(node)
    cluster.wait_ready()


def formats_of(cluster: Cluster) -> list[int]:
    return [node.require_status().raw["format"] for node in cluster.nodes]


def stats_on(cluster: Cluster, node: Node) -> dict[str, Any]:
    """Return the Stat of every znode that the writer created, by path, as stored on this node."""
    client = cluster.client([node])
    client.sync("/made")
    reads = {f"/made/{name}": client.exists_async(f"/made/{name}") for name in client.get_children("/made")}
    return {path: read.get() for path, read in reads.items()}


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def check_rollback_is_refused(cluster: Cluster, node: Node, release: Path | None) -> None:
    """Stop a node, and check that an older release exits without changing its directory."""
    version = node.require_status().raw["format"]
    assert node.stop(signal.SIGTERM) == 0
    node.source, before = release, files_in(node.data)
    cluster.start_node(node)
    assert node.exit_code() == EXIT_BAD_CONFIG
    assert files_in(node.data) == before
    node.wait_for_log(f"identity.json has format {version}, but Quorate ")


def restore_with(release: Path | None, backup: Path) -> None:
    restore = ["snapshot", "restore", backup.name, "--data", backup.stem, "--node", "0", "--peer", "127.0.0.1:1"]
    variables = os.environ | {"PYTHONPATH": str(release)}
    subprocess.run([sys.executable, "-m", "quorate", *restore], cwd=backup.parent, env=variables, check=True)


@pytest.mark.soak
def test_rolling_upgrade_under_load_allows_rollback_until_complete(
    make_cluster: MakeCluster, next_release: Path
) -> None:
    cluster = make_cluster(settings=SMALL_STORAGE).start()
    first, second, third = cluster.nodes
    writer = Writer(cluster)
    with running(writer.write):
        restart(cluster, first, next_release)
        restart(cluster, second, next_release)
        restart(cluster, second, None)  # A rollback is possible ...
        restart(cluster, second, next_release)
        assert formats_of(cluster) == [NEWEST] * 3
        refusal = fail(run_quorate("service", "enable", "consul", "--endpoint", str(first.config.listen.admin)))
        assert f"until the cluster has adopted format {NEXT}: node 2 runs a release that is too old" in refusal
        restart(cluster, third, next_release)
        eventually(lambda: formats_of(cluster) == [NEXT] * 3, "every node writes the next format")
        written = len(writer.acknowledged)
        eventually(lambda: len(writer.acknowledged) > written + 100, "the client continues writing")
        check_rollback_is_refused(cluster, third, None)  # ... until all nodes have been upgraded.
        third.source = next_release
        cluster.start_node(third)
        cluster.wait_ready()

    stats = [stats_on(cluster, node) for node in cluster.nodes]
    assert stats[0] == stats[1] == stats[2], "the nodes differ"
    assert {*writer.acknowledged} <= stats[0].keys(), "a write is lost"
    in_seconds = [stat.ctime % 1000 == 0 for stat in sorted(stats[0].values(), key=lambda stat: stat.czxid)]
    after_switch = len([*takewhile(bool, reversed(in_seconds))])
    before_switch = in_seconds[:-after_switch]
    # One timestamp in a thousand falls on a whole second anyway.
    assert after_switch > 100 and sum(before_switch) < len(before_switch) / 20, (
        "the behavior must change exactly once, on all nodes together"
    )
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text() and not any(
            word in node.log_text() for word in ("corrupt", "damaged")
        )


def test_idle_data_survives_two_upgrades(make_cluster: MakeCluster, tmp_path: Path) -> None:
    extract_archive(archive_path(NEWEST), tmp_path)
    batches = msgspec.json.decode((tmp_path / BATCHES).read_bytes(), type=list[contents.Batch])
    directories = {node: tmp_path / f"node-{node}" / "data" for node in range(3)}
    options: dict[str, Any] = {"name": CLUSTER_NAME, "services": contents.SERVICES, "protocol": None}
    cluster = make_cluster(3, contents.cluster_settings(tmp_path), data_directories=directories, **options)

    def upgrade(version: int) -> None:
        numbers = {
            f"OLDEST: Final = {OLDEST}": f"OLDEST: Final = {version - 1}",
            f"NEWEST: Final = {NEWEST}": f"NEWEST: Final = {version}",
        }
        release = make_release(tmp_path / str(version), {"common/runtime/format_version.py": numbers})
        for node in cluster.nodes:
            node.source = release
        cluster.start()
        eventually(lambda: formats_of(cluster) == [version] * 3, "every node writes the new format")

    upgrade(NEXT)
    for node in cluster.nodes:
        node.kill()
    upgrade(NEXT + 1)
    wait_until_healthy(cluster)
    contents.check_batches(cluster, batches)
    restore_with(cluster.nodes[0].source, tmp_path / BACKUP)


@pytest.fixture(scope="module")
def earlier_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a directory in which the earlier wheel and its dependencies are installed."""
    directory = tmp_path_factory.mktemp("earlier")
    if path := os.environ.get("QUORATE_EARLIER_WHEEL"):
        wheel = Path(path).resolve(strict=True)
    else:
        archive = subprocess.check_output(["git", "archive", "--prefix=source/", EARLIER_COMMIT], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
        options = ["--wheel", "--python", sys.executable, "--out-dir", str(directory)]
        uv("build", *options, directory / "source", QUORATE_COMPILE_WHEEL="no")
        [wheel] = directory.glob("*.whl")
    target = directory / "site-packages"  # With another name, the workers would take the libraries for user code.
    uv_pip("install", "--target", target, "--constraint", LOCK_FILE, wheel)
    return target


def test_earlier_wheel_reads_the_state_of_a_consul_agent(earlier_release: Path, tmp_path: Path) -> None:
    (tmp_path / STATE_FILE).write_bytes(encode_with_checksum(SavedState(tokens={"agent": "example"}), "state"))
    script = (
        "from pathlib import Path; from quorate.storage.disk.posix import PosixDisk\n"
        "from quorate.services.consul.client_agent.state_file import load_state\n"
        "print(load_state(PosixDisk(Path.cwd())).tokens['agent'])"
    )
    variables = os.environ | {"PYTHONPATH": str(earlier_release)}
    assert subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, env=variables) == b"example\n"


def check_credentials_are_required(node: Node) -> None:
    for listener, path in (("admin", "status"), ("objects", "order/before-0"), ("consul", "v1/kv/before")):
        with pytest.raises(HTTPError, match=r"40[13]"):
            urlopen(f"http://{node.config.listen[listener]}/{path}", timeout=READY_TIMEOUT_S)
    with contents.etcd_client(node, None) as client, pytest.raises(Refused, match="user name is empty"):
        client.read("before")


@pytest.mark.parametrize("rollbacks", [1, *soak(5)])
def test_upgrade_from_an_earlier_wheel_loses_no_acknowledged_write(
    make_cluster: MakeCluster, earlier_release: Path, tmp_path: Path, rollbacks: int
) -> None:
    cluster = make_cluster(3, contents.cluster_settings(tmp_path), services=contents.SERVICES)
    first, second, third = cluster.nodes
    first.source = second.source = third.source = earlier_release
    contents.prepare(cluster.start())
    earlier_format = first.require_status().raw["readable_formats"][1]
    batches = [contents.write_batch(cluster, "before", task_delay_s=10)]
    load = Load(cluster)

    def install(node: Node, release: Path | None) -> None:
        restart(cluster, node, release)
        wait_until_healthy(cluster)
        load.wait_for_progress()
        check_credentials_are_required(node)

    with load.running():
        load.wait_for_progress()
        install(first, None)
        for number, node in enumerate(islice(cycle([first, second]), rollbacks)):
            if node.source is not None:
                install(node, None)
            # The earlier release must read the snapshots and the backup that this one writes before the switch.
            backup = tmp_path / f"{number}.quorate"
            succeed(run_quorate("snapshot", "save", str(backup), "--endpoint", str(node.config.listen.admin)))
            restore_with(earlier_release, backup)
            install(node, earlier_release)
            install(node, None)
        if second.source is not None:
            install(second, None)
        assert formats_of(cluster) == [earlier_format] * 3
        install(third, None)
        eventually(lambda: formats_of(cluster) == [NEWEST] * 3, "every node writes the newest format")
        load.wait_for_progress()

    batches.append(contents.write_batch(cluster, "after", task_delay_s=0))
    contents.check_batches(cluster, batches)
    for node in cluster.nodes:
        load.check(node)
        check_credentials_are_required(node)
        assert not [word for word in ("Traceback", "corrupt", "quarantine") if word in node.log_text()]
    if earlier_format < NEWEST:
        check_rollback_is_refused(cluster, third, earlier_release)


def test_upgrade_from_an_earlier_wheel_works_during_a_reshard(make_cluster: MakeCluster, earlier_release: Path) -> None:
    """Each node holds three of four shards. Their merge waits for room, and ends before the last node is upgraded."""
    quota_bytes, text_bytes, keys = 4 << 20, 10_000, [*map(str, range(480))]
    settings = {"objects": {"code": documents.__file__}, "limits": {"quota_bytes": quota_bytes}}
    cluster = make_cluster(4, settings, services=["objects"])
    for node in cluster.nodes:
        node.source = earlier_release
    change(cluster.start(), "shard", "reshard", "--shards", "4")

    def delete(count: int) -> None:
        for _ in range(count):
            objects.delete(documents.Document, keys.pop())

    def upgrade(node: Node) -> None:
        assert node.stop(signal.SIGTERM) == 0
        node.source = None
        cluster.start_node(node)
        wait_until_healthy(cluster)

    def waits_for_room() -> bool:
        return any(shard["move_obstacle"] == "quota" for shard in shard_list(cluster)["shards"])

    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
    with quorate.Objects(urls, timeout=CHANGE_TIMEOUT_S) as objects:
        for first in range(0, len(keys), 20):
            objects.run(documents.fill, first, 20, text_bytes)
        change(cluster, "shard", "reshard", "--shards", "1", "--no-wait")
        for node, deletions in zip(cluster.nodes, (10, 10, 100), strict=False):
            eventually(waits_for_room, "the reshard waits for room")
            assert node.require_status().raw["quotas"]["objects"]["used_bytes"] < quota_bytes * 9 // 8
            upgrade(node)
            delete(deletions)
        change(cluster, "shard", "reshard", "--shards", "1")
        upgrade(cluster.nodes[3])
        assert len(shard_list(cluster)["shards"]) == 1
        assert [objects.call(documents.Document.size, key) for key in keys] == [text_bytes] * len(keys)
        assert len([*objects.list(documents.Document)]) == len(keys)
    assert not any("Traceback" in node.log_text() for node in cluster.nodes)
