"""Tests that real nodes open the committed data of every supported format, and that no format depends on class names.

Never regenerate an archive to make these tests pass. See docs/internals/formats.md.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from quorate.common.runtime.format_version import OLDEST, readable
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, read_identity
from quorate.storage.disk.posix import PosixDisk
from tests.formats.frozen import contents
from tests.formats.frozen.archive import BACKUP, BATCHES, CLUSTER_NAME, archive_path, extract_archive
from tests.formats.frozen.contents import admin_token  # noqa: F401
from tests.support.e2e.cluster import Cluster, quorate, succeed
from tests.support.e2e.shards import wait_until_healthy
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak
from tests.support.paths import ROOT
from tests.support.renamed_source import copy_with_renamed_classes

pytestmark = pytest.mark.processes

CONVERTED_FORMAT = 22
CLUSTER_OPTIONS = {"name": CLUSTER_NAME, "services": contents.SERVICES, "protocol": None}


@pytest.fixture(params=[CONVERTED_FORMAT, *readable()])
def version(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture
def batches(version: int, tmp_path: Path) -> list[contents.Batch]:
    """Extract the archive of one format into `tmp_path`, and return the description of its data."""
    extract_archive(archive_path(version), tmp_path)
    return msgspec.json.decode((tmp_path / BATCHES).read_bytes(), type=list[contents.Batch])


@pytest.fixture
def directories(version: int, batches: list[contents.Batch], tmp_path: Path) -> dict[int, Path]:
    """Return the extracted data directory of each node."""
    directories = {node: tmp_path / f"node-{node}" / "data" for node in range(3)}
    if version == CONVERTED_FORMAT:
        return directories
    with pytest.MonkeyPatch.context() as earlier_release:  # Earlier upgrades of an idle node change only this file.
        earlier_release.setattr("quorate.common.runtime.format_version.OLDEST", readable()[0])
        for directory in directories.values():
            with closing(PosixDisk(directory)) as disk:
                identity = read_identity(disk, IDENTITY_FILE_NAME)
                assert identity is not None
                identity.upgrade_format(OLDEST)
    return directories


@pytest.fixture(scope="module")
def renamed_source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("renamed")
    copy_with_renamed_classes(directory)
    return directory


def check_still_works(cluster: Cluster) -> None:
    """Check that every service accepts writes, and that no node has replaced unreadable data with that of a peer."""
    contents.check_batches(cluster, [contents.write_batch(cluster, "new", task_delay_s=0)])
    for node in cluster.nodes:
        assert not [word for word in ("Traceback", "corrupt", "quarantine") if word in node.log_text()]


@pytest.mark.parametrize("classes", ["original", *soak("renamed")])
def test_nodes_start_on_frozen_data_directories(
    make_cluster: MakeCluster,
    batches: list[contents.Batch],
    directories: dict[int, Path],
    tmp_path: Path,
    classes: str,
    renamed_source: Path,
) -> None:
    cluster = make_cluster(3, contents.cluster_settings(tmp_path), data_directories=directories, **CLUSTER_OPTIONS)
    if classes == "renamed":
        for node in cluster.nodes[:2]:  # The third node shows that the two versions understand each other.
            node.source = renamed_source
    wait_until_healthy(cluster.start())
    contents.check_batches(cluster, batches)
    check_still_works(cluster)


@pytest.mark.soak
def test_one_node_recovers_a_frozen_data_directory(
    make_cluster: MakeCluster, batches: list[contents.Batch], directories: dict[int, Path], tmp_path: Path
) -> None:
    """Reads the snapshots and the WAL with a single node, so that an emulated arm64 machine can run this test too."""
    cluster = make_cluster(1, contents.cluster_settings(tmp_path), data_directories=directories, **CLUSTER_OPTIONS)
    [node] = cluster.nodes
    options = ("--data", str(node.data), "--peer", node.peer, "--bump-revision", "0")
    succeed(quorate("recover", *options, "--accept-partial-transactions", "--yes"))
    wait_until_healthy(cluster.start())
    succeed(cluster.command("task", "resume-outbound"))
    contents.check_batches(cluster, batches)
    check_still_works(cluster)


def test_frozen_backup_is_restored(make_cluster: MakeCluster, batches: list[contents.Batch], tmp_path: Path) -> None:
    cluster = make_cluster(1, contents.cluster_settings(tmp_path), **CLUSTER_OPTIONS)
    [node] = cluster.nodes
    options = ("--data", str(node.data), "--node", "0", "--peer", node.peer)
    succeed(quorate("snapshot", "restore", str(tmp_path / BACKUP), *options))
    wait_until_healthy(cluster.start())
    succeed(cluster.command("task", "resume-outbound"))
    contents.check_batches(cluster, batches[:1], is_restored=True)
    check_still_works(cluster)


def test_golden_files_match_after_every_class_is_renamed(renamed_source: Path) -> None:
    script = "import pytest, quorate; assert quorate.Backoff.__name__ != 'Backoff'; raise SystemExit(pytest.main())"
    options = ["--noconftest", "--disable-plugin-autoload", "-p", "no:cacheprovider"]
    tests = ["tests/formats/test_golden.py", "tests/formats/test_structs.py::test_samples_encode_to_the_golden_bytes"]
    command, variables = [sys.executable, "-c", script, *options, *tests], {"PYTHONPATH": str(renamed_source)}
    succeed(subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True))
