"""Tests for the cluster directory of `quorate up`: the settings it persists and the files it must never delete."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.common.cluster_dir import (
    CREDENTIAL_FILES,
    locked_directory,
    node_directory,
    open_cluster,
    remove_cluster,
    write_secrets,
)
from quorate.cli.common.errors import CliError

METADATA = """
format = 3
cluster = "lab"
nodes = 3
protocol = "raft"
services = ["etcd"]
removing = false
formed = false
"""


def make_cluster(path: Path, nodes: int = 3) -> None:
    """Create a cluster directory with the files that a run of `quorate up` leaves behind."""
    with locked_directory(path):
        metadata = open_cluster(path, nodes, default_nodes=3)
        for node in range(metadata.nodes):
            (node_directory(path, node) / "data" / "log").mkdir(parents=True)
            (node_directory(path, node) / "node.log").write_text("words")
            (node_directory(path, node) / "data" / "log" / "1").write_text("records")


def test_cluster_can_be_reopened(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "lab"
    with locked_directory(path):
        created = open_cluster(path, 5, default_nodes=3)
    with locked_directory(path):
        assert open_cluster(path, default_nodes=3) == created
        assert open_cluster(path, 5, "zookeeper=zab", default_nodes=3) == created
    assert created.nodes == 5
    assert created.protocol == "cluster=raft,etcd=raft,zookeeper=zab"


def test_clusters_get_unique_ids(tmp_path: Path) -> None:
    ids = set()
    for name in ("a", "b"):
        with locked_directory(tmp_path / name):
            ids.add(open_cluster(tmp_path / name, default_nodes=3).cluster)
    assert len(ids) == 2


def test_different_node_count_is_rejected_with_hint(tmp_path: Path) -> None:
    make_cluster(tmp_path)
    with locked_directory(tmp_path), pytest.raises(CliError) as exc_info:
        open_cluster(tmp_path, 5, default_nodes=3)
    assert "was created with 3 nodes, not 5" in exc_info.value.message
    assert "--nodes 3" in exc_info.value.message
    assert "--fresh" in exc_info.value.message


def test_different_protocol_is_rejected_with_hint(tmp_path: Path) -> None:
    make_cluster(tmp_path)
    with (
        locked_directory(tmp_path),
        pytest.raises(CliError, match="--protocol cluster=raft,etcd=raft,zookeeper=zab"),
    ):
        open_cluster(tmp_path, None, "zab", default_nodes=3)


def test_non_intersecting_quorums_are_rejected_before_cluster_is_created(tmp_path: Path) -> None:
    with locked_directory(tmp_path):
        with pytest.raises(CliError, match=r"--protocol paxos:3\+2: .* must add up to more than 5"):
            open_cluster(tmp_path, 5, "paxos:3+2", default_nodes=3)
        created = open_cluster(tmp_path, 5, "etcd=paxos:4+2", default_nodes=3)
        assert created.protocol == "cluster=raft,etcd=paxos:4+2,zookeeper=zab"
        assert open_cluster(tmp_path, default_nodes=3) == created


def test_services_option_cannot_change_an_existing_cluster(tmp_path: Path) -> None:
    with locked_directory(tmp_path):
        created = open_cluster(tmp_path, services=("zookeeper", "etcd"), default_nodes=3)
        assert open_cluster(tmp_path, default_nodes=3) == created
        assert open_cluster(tmp_path, services=("zookeeper", "etcd"), default_nodes=3) == created
        with pytest.raises(CliError) as exc_info:
            open_cluster(tmp_path, services=("etcd",), default_nodes=3)
    assert "serves zookeeper,etcd, not etcd" in exc_info.value.message
    assert "`quorate service`" in exc_info.value.message
    assert "--fresh" in exc_info.value.message


def test_directory_lock_is_exclusive(tmp_path: Path) -> None:
    with locked_directory(tmp_path), pytest.raises(CliError, match=r"another `quorate up` \(process \d+\)"):
        locked_directory(tmp_path).__enter__()
    with locked_directory(tmp_path):
        pass


def test_remove_deletes_all_cluster_files(tmp_path: Path) -> None:
    make_cluster(tmp_path)
    with locked_directory(tmp_path):
        remove_cluster(tmp_path)
        assert [entry.name for entry in tmp_path.iterdir()] == ["up.lock"]
        assert open_cluster(tmp_path, 5, default_nodes=3).nodes == 5


def test_credentials_are_private_and_tokens_rotate_at_each_start(tmp_path: Path) -> None:
    cluster_dir = tmp_path / "lab"

    def run() -> dict[str, str]:
        with locked_directory(cluster_dir):
            open_cluster(cluster_dir, default_nodes=3)
            write_secrets(cluster_dir)
        return {name: (cluster_dir / name).read_text() for name in CREDENTIAL_FILES}

    first = run()
    (cluster_dir / "operators.new").symlink_to(tmp_path / "elsewhere")
    second = run()
    assert {name for name in CREDENTIAL_FILES if first[name] == second[name]} == {"secret"}
    assert len({*first.values(), *second.values()}) == 5 and min(map(len, first.values())) == 65
    assert {(cluster_dir / name).stat().st_mode & 0o777 for name in CREDENTIAL_FILES} == {0o600}
    assert cluster_dir.stat().st_mode & 0o777 == 0o700
    assert not (tmp_path / "elsewhere").exists()
    with locked_directory(cluster_dir):
        remove_cluster(cluster_dir)
    assert [entry.name for entry in cluster_dir.iterdir()] == ["up.lock"]


def test_remove_without_cluster_is_noop(tmp_path: Path) -> None:
    with locked_directory(tmp_path):
        before = sorted(tmp_path.iterdir())
        remove_cluster(tmp_path)
        assert sorted(tmp_path.iterdir()) == before


@pytest.mark.parametrize("foreign", ["thesis.txt", "node-0/thesis.txt", "node-x/thesis.txt", "node-10/thesis.txt"])
def test_remove_deletes_nothing_if_foreign_files_exist(tmp_path: Path, foreign: str) -> None:
    make_cluster(tmp_path)
    (tmp_path / foreign).parent.mkdir(exist_ok=True)
    (tmp_path / foreign).write_text("years of work")
    before = sorted(tmp_path.rglob("*"))
    with locked_directory(tmp_path), pytest.raises(CliError, match="files that Quorate did not create"):
        remove_cluster(tmp_path)
    assert sorted(tmp_path.rglob("*")) == before


def test_remove_never_follows_or_deletes_symlink(tmp_path: Path) -> None:
    home = tmp_path / "home"
    home.mkdir()
    (home / "node.log").write_text("years of work")
    directory = tmp_path / "lab"
    make_cluster(directory, nodes=1)
    (directory / "node-1").symlink_to(home)
    with locked_directory(directory), pytest.raises(CliError, match="node-1"):
        remove_cluster(directory)
    assert (home / "node.log").exists()


def test_interrupted_removal_is_completed_on_open(tmp_path: Path) -> None:
    make_cluster(tmp_path)
    with locked_directory(tmp_path):
        old = open_cluster(tmp_path, default_nodes=3)
    metadata = tmp_path / "cluster.toml"
    metadata.write_text(metadata.read_text().replace("removing = false", "removing = true"))
    with locked_directory(tmp_path):
        new = open_cluster(tmp_path, 1, default_nodes=3)
    assert (new.nodes, new.cluster == old.cluster) == (1, False)
    assert not node_directory(tmp_path, 0).exists()


def test_directory_with_foreign_files_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("years of work")
    with pytest.raises(CliError, match=r"contains other files \(thesis.txt\)"), locked_directory(tmp_path):
        pass
    assert [entry.name for entry in tmp_path.iterdir()] == ["thesis.txt"]


def test_regular_file_is_rejected_as_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(CliError, match="is not a directory"), locked_directory(tmp_path / "file"):
        pass


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x = ", "is corrupt"),
        ("x = 1", "is not the metadata file of a Quorate cluster"),
        (METADATA.replace('"etcd"', '"redis"'), 'invalid `services` setting: unknown service "redis"'),
        (METADATA.replace('services = ["etcd"]', ""), "`services` setting: must be a list of at least one of"),
        ("format = 1", "has format 1, but this version of Quorate only supports format 3"),
    ],
)
def test_invalid_metadata_file_is_rejected(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "cluster.toml").write_text(text)
    with locked_directory(tmp_path):
        with pytest.raises(CliError, match=expected):
            open_cluster(tmp_path, default_nodes=3)
        with pytest.raises(CliError, match=expected):
            remove_cluster(tmp_path)
