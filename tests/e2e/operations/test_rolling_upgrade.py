"""A cluster under load goes to the next release node by node, and back again for as long as docs/upgrades.md says.

The next release is made here, out of the source of this one.  `CHANGES` are all that it takes to change what `apply`
does and how a snapshot is written, without two nodes of different releases ever differing.
"""

from __future__ import annotations

import shutil
import signal
import threading
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import ConnectionLoss

import quorate
from quorate.node.main import EXIT_BAD_CONFIG
from quorate.runtime.format_version import NEWEST
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, Node, eventually, running
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

NEXT = NEWEST + 1
CHANGES = {
    "runtime/format_version.py": {f"NEWEST: Final = {NEWEST}": f"NEWEST: Final = {NEXT}"},
    "services/zookeeper/store/store.py": {
        # From the next format on, the store's time goes in whole seconds: clients see it in each znode's Stat.
        "self.time_ms = time_ms\n": (
            f"self.time_ms = time_ms if self.common_format < {NEXT} else time_ms // 1000 * 1000\n"
        ),
        "self.zxid, self.time_ms)\n": f"self.zxid, self.time_ms, 2 if self.common_format < {NEXT} else 3)\n",
    },
    "services/zookeeper/store/snapshot.py": {
        "zxid: int, time_ms: int) -> None:": "zxid: int, time_ms: int, version: int) -> None:",
        "Head(FORMAT_VERSION, ": "Head(version, ",
        "READABLE_VERSIONS: Final = (1, 2)": "READABLE_VERSIONS: Final = (1, 2, 3)",
    },
}
"""File -> what stands there now -> what stands there in the next release."""


@pytest.fixture
def next_release(tmp_path: Path) -> Path:
    package = shutil.copytree(Path(quorate.__file__).parent, tmp_path / "next" / "quorate", ignore=lambda *_: ["built"])
    for name, changes in CHANGES.items():
        text = (package / name).read_text(encoding="utf-8")
        for old, new in changes.items():
            assert text.count(old) == 1, f"{name} has changed: change CHANGES as well ({old!r})"
            text = text.replace(old, new)
        (package / name).write_text(text, encoding="utf-8")
    return package.parent


class Writer:
    """Creates one znode after another; each that was acknowledged must stay."""

    def __init__(self, cluster: Cluster) -> None:
        self.client = cluster.client()
        self.client.create("/made")
        self.acknowledged: list[str] = []

    def write(self, stopping: threading.Event) -> None:
        while not stopping.is_set():
            try:
                self.acknowledged.append(self.client.create("/made/", bytes(100), sequence=True))
            except ConnectionLoss:
                stopping.wait(0.005)


def restart(cluster: Cluster, node: Node, source: Path | None) -> None:
    assert node.stop(signal.SIGTERM) == 0
    node.source = source
    cluster.start_node(node)
    cluster.wait_ready()


def formats_of(cluster: Cluster) -> list[int]:
    return [node.require_status().raw["format"] for node in cluster.nodes]


def stats_on(cluster: Cluster, node: Node) -> dict[str, Any]:
    """Path -> Stat of all that the writer made, as this node has it."""
    client = cluster.client([node])
    client.sync("/made")
    reads = {f"/made/{name}": client.exists_async(f"/made/{name}") for name in client.get_children("/made")}
    return {path: read.get() for path, read in reads.items()}


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.thorough
def test_a_cluster_goes_to_the_next_release_under_load(make_cluster: MakeCluster, next_release: Path) -> None:
    cluster = make_cluster(settings=SMALL_STORAGE).start()
    first, second, third = cluster.nodes
    writer = Writer(cluster)
    with running(writer.write):
        restart(cluster, first, next_release)
        restart(cluster, second, next_release)
        restart(cluster, second, None)  # there is a way back ...
        restart(cluster, second, next_release)
        assert formats_of(cluster) == [NEWEST] * 3
        restart(cluster, third, next_release)
        eventually(lambda: formats_of(cluster) == [NEXT] * 3, "every node writes the next format")
        written = len(writer.acknowledged)
        eventually(lambda: len(writer.acknowledged) > written + 100, "the client goes on writing")
        assert third.stop(signal.SIGTERM) == 0
        third.source, before = None, files_in(third.data)
        cluster.start_node(third)
        assert third.exit_code() == EXIT_BAD_CONFIG  # ... until all nodes have gone it
        assert files_in(third.data) == before
        third.wait_for_log(f"cannot start: identity.json has format {NEXT}, and Quorate {quorate.__version__} reads")
        third.source = next_release
        cluster.start_node(third)
        cluster.wait_ready()

    stats = [stats_on(cluster, node) for node in cluster.nodes]
    assert stats[0] == stats[1] == stats[2], "the nodes differ"
    assert {*writer.acknowledged} <= stats[0].keys(), "a write is lost"
    in_seconds = [stat.ctime % 1000 == 0 for stat in sorted(stats[0].values(), key=lambda stat: stat.czxid)]
    after = len([*takewhile(bool, reversed(in_seconds))])
    before_that = in_seconds[:-after]
    # One time in a thousand is one of whole seconds by chance.
    assert after > 100 and sum(before_that) < len(before_that) / 20, "the rule did not change once, for all at once"
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text() and "damaged" not in node.log_text()
