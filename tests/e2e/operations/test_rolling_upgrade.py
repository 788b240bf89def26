"""Tests a rolling upgrade under load, and a rollback for as long as docs/operations/upgrade.md allows one.

One test generates the next release from the current source. `CHANGES` contains everything that is needed to change the
behavior of `apply` and the snapshot format without letting nodes of different releases diverge.

The other test starts from the wheel at the path in QUORATE_EARLIER_WHEEL, or else from a wheel of the checkout.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from itertools import takewhile
from pathlib import Path
from typing import Any

import msgspec
import pytest

import quorate
from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.node.main import EXIT_BAD_CONFIG
from tests.formats.frozen import contents
from tests.formats.frozen.archive import BACKUP, BATCHES, CLUSTER_NAME, archive_path, extract_archive
from tests.formats.frozen.load import Load
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, Node, eventually, fail, running
from tests.support.e2e.cluster import quorate as run_quorate
from tests.support.e2e.rolling_restart import Writer
from tests.support.e2e.shards import wait_until_healthy
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.installation.resolver import create_venv, uv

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
        assert third.stop(signal.SIGTERM) == 0
        third.source, before = None, files_in(third.data)
        cluster.start_node(third)
        assert third.exit_code() == EXIT_BAD_CONFIG  # ... until all nodes have been upgraded.
        assert files_in(third.data) == before
        third.wait_for_log(f"cannot start: identity.json has format {NEXT}, but Quorate {quorate.__version__} reads")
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
    restore = ["snapshot", "restore", BACKUP, "--data", "restored", "--node", "0", "--peer", "127.0.0.1:1"]
    variables = os.environ | {"PYTHONPATH": str(cluster.nodes[0].source)}
    subprocess.run([sys.executable, "-m", "quorate", *restore], cwd=tmp_path, env=variables, check=True)


@pytest.fixture
def earlier_python(tmp_path: Path) -> Path:
    """Provide an interpreter with only the earlier wheel and its dependencies."""
    if path := os.environ.get("QUORATE_EARLIER_WHEEL"):
        wheel = Path(path).resolve(strict=True)
    else:
        uv("build", "--wheel", "--python", sys.executable, "--out-dir", tmp_path, QUORATE_COMPILE_WHEEL="no")
        [wheel] = tmp_path.glob("*.whl")
    return create_venv(tmp_path / "earlier", sys.executable, str(wheel))


@pytest.mark.soak
def test_upgrade_from_an_earlier_wheel_loses_no_acknowledged_write(
    make_cluster: MakeCluster, earlier_python: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)  # It could hide the wheel.
    cluster = make_cluster(3, contents.cluster_settings(tmp_path), services=contents.SERVICES)
    first, second, third = cluster.nodes
    first.python = second.python = third.python = earlier_python
    contents.prepare(cluster.start())
    batches = [contents.write_batch(cluster, "before", task_delay_s=10)]
    load = Load(cluster)
    with load.running():
        load.wait_for_progress()
        # A rollback is possible until the last node has been upgraded.
        for node, python in ((first, None), (second, None), (second, earlier_python), (second, None), (third, None)):
            node.python = python
            restart(cluster, node, None)
            wait_until_healthy(cluster)
            load.wait_for_progress()
        eventually(lambda: formats_of(cluster) == [NEWEST] * 3, "every node writes the newest format")
        load.wait_for_progress()

    batches.append(contents.write_batch(cluster, "after", task_delay_s=0))
    contents.check_batches(cluster, batches)
    for node in cluster.nodes:
        load.check(node)
        assert not [word for word in ("Traceback", "corrupt", "quarantine") if word in node.log_text()]
