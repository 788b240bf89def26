"""Tests for `quorate recover`: its confirmation prompt, its result and the input it rejects."""

from __future__ import annotations

import re
import time
import tomllib
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.node.config.config import make_config
from quorate.storage.datadir.metadata import Identity
from quorate.storage.datadir.quarantine import quarantine
from quorate.storage.disk.posix import PosixDisk
from tests.support.node.data_dirs import CLUSTER_ID, INCARNATIONS, write_data_dir, zookeeper_state


def recover(*arguments: str | Path, stdin: str | None = None) -> Result:
    return CliRunner().invoke(main, ["recover", *map(str, arguments)], input=stdin)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """The data directory of node 1 in a stopped three-node cluster."""
    with closing(PosixDisk(tmp_path / "data")) as disk:
        write_data_dir(disk)
    return tmp_path / "data"


def read_files(directory: Path) -> dict[str, bytes]:
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def load_identity(directory: Path) -> Identity:
    with closing(PosixDisk(directory)) as disk:
        identity = Identity.load(disk)
    assert identity is not None
    return identity


def corrupt_wal(directory: Path) -> None:
    (segment, *_) = sorted((directory / "log").iterdir())
    content = bytearray(segment.read_bytes())
    content[content.index(b"10.0.0.1") + 1] ^= 1
    segment.write_bytes(content)


def test_prompt_shows_found_state_and_consequences(data_dir: Path) -> None:
    before = read_files(data_dir)
    result = recover("--data", data_dir, stdin="n\n")
    assert result.exit_code == 1
    assert read_files(data_dir) == before, "declining the prompt must not change any file"
    lines = result.output.splitlines()
    assert lines[0] == f"{data_dir}: node 1 of cluster lab (id {CLUSTER_ID}), members at version 4"
    assert lines[3].split() == ["zookeeper", "4", "term", "2", "term", "3", "0", "0,", "1,", "2"]
    assert lines[4].split() == ["cluster", "3", "term", "2", "term", "2", "0", "0,", "1,", "2"]
    assert "Other voters: 0, 2." in lines
    assert any(line.startswith("Warning: group 1: the last entry is from term 2") for line in lines)
    assert "- writes that only the lost members had are lost, even if they were acknowledged;" in lines
    assert "- former members cannot join it with their data" in result.output


def test_recover_creates_new_single_node_cluster(data_dir: Path) -> None:
    result = recover("--data", data_dir, stdin="y\n")
    assert result.exit_code == 0, result.output
    identity = load_identity(data_dir)
    assert identity.recovered_from == CLUSTER_ID
    assert identity.cluster_id not in ("", CLUSTER_ID)
    assert identity.incarnation != INCARNATIONS[1]
    assert f"its previous contents are in {data_dir}/before-recovery-1" in result.output
    assert (data_dir / "before-recovery-1" / "identity.json").exists()
    assert identity.cluster_id in result.output
    assert '  1 = "10.0.0.2:3181"\n' in result.output
    settings = re.search(r"  cluster = .*?\n\n", result.output, re.DOTALL)
    assert settings is not None
    assert make_config(tomllib.loads(settings[0])).join, (
        "the node must not form a new cluster if it loses its data directory"
    )
    assert "quorate member add ID HOST:PORT" in result.output


def test_an_interrupted_recovery_is_finished_by_the_same_command(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("quorate.storage.rebuild.execute_plan", lambda *_: 1 / 0)
        assert isinstance(recover("--data", data_dir, "--yes").exception, ZeroDivisionError)
    result = recover("--data", data_dir)
    assert result.exit_code == 0, result.output
    assert result.output.startswith(f"finished an interrupted recovery in {data_dir} (a new cluster was made by")
    assert f"cluster lab has a new id, {load_identity(data_dir).cluster_id}, and one member: node 1." in result.output
    assert '  1 = "10.0.0.2:3181"\n' in result.output


def test_yes_skips_confirmation(data_dir: Path) -> None:
    assert recover("--data", data_dir, "--yes").exit_code == 0
    assert load_identity(data_dir).recovered_from == CLUSTER_ID


def test_recover_bumps_the_zxid_and_expires_sessions(data_dir: Path) -> None:
    started_us = int(time.time()) * 1_000_000
    result = recover("--data", data_dir, "--yes")
    assert "Revisions were advanced to " in result.output
    with closing(PosixDisk(data_dir)) as disk:
        store = zookeeper_state(disk)
    assert started_us < store.zxid < 2**53 and not store.sessions


def test_data_directory_is_taken_from_config_file(data_dir: Path, tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('cluster = "lab"\nnode = 1\ndata = "data"\n[members]\n0 = "h:1"\n1 = "127.0.0.1:9"\n')
    result = recover("--config", file, "--yes")
    assert result.exit_code == 0, result.output
    assert '  1 = "127.0.0.1:9"\n' in result.output
    assert recover("--config", tmp_path / "none", "--yes").exit_code == 78


def test_node_directory_of_quorate_up_is_accepted(data_dir: Path, tmp_path: Path) -> None:
    assert recover("--data", tmp_path, "--yes").exit_code == 0
    assert load_identity(data_dir).recovered_from == CLUSTER_ID


def test_directory_of_running_node_is_not_modified(data_dir: Path) -> None:
    with closing(PosixDisk(data_dir)):
        before = read_files(data_dir)
        result = recover("--data", data_dir, "--yes")
        assert read_files(data_dir) == before
    assert result.exit_code == 1
    assert "is in use by a running node" in result.output
    assert "nothing was changed" in result.output


def test_different_node_id_is_rejected(data_dir: Path) -> None:
    before = read_files(data_dir)
    result = recover("--data", data_dir, "--node", "2", "--yes")
    assert result.exit_code == 1
    assert "belongs to node 1, not to node 2" in result.output
    assert read_files(data_dir) == before


def test_quarantined_data_can_be_recovered(data_dir: Path) -> None:
    with closing(PosixDisk(data_dir)) as disk:
        assert quarantine(disk, "a snapshot was corrupt") == "damaged-1"
    hint = recover("--data", data_dir, "--yes")
    assert hint.exit_code == 1
    assert f"quorate recover --data {data_dir}/damaged-1" in hint.output
    with closing(PosixDisk(data_dir)):
        in_use = recover("--data", data_dir / "damaged-1", "--yes")
    assert in_use.exit_code == 1
    assert "is in use by a running node" in in_use.output
    result = recover("--data", data_dir / "damaged-1", "--yes")
    assert result.exit_code == 0, result.output
    assert f'  data = "{data_dir}/damaged-1"' in result.output
    assert load_identity(data_dir / "damaged-1").recovered_from == CLUSTER_ID


def test_corrupt_data_is_rejected_with_hint(data_dir: Path) -> None:
    with closing(PosixDisk(data_dir)) as disk:
        quarantine(disk, "a flipped bit")
    corrupt_wal(data_dir / "damaged-1")
    before = read_files(data_dir / "damaged-1")
    result = recover("--data", data_dir / "damaged-1", "--yes")
    assert result.exit_code == 1
    assert "cannot be recovered: log/" in result.output
    assert "Use another survivor's data directory, or a backup: quorate snapshot restore" in result.output
    after = read_files(data_dir / "damaged-1")
    assert {name: after[name] for name in before} == before


def test_missing_options_are_usage_errors() -> None:
    assert recover().exit_code == 2


def test_unrelated_directory_is_rejected(tmp_path: Path) -> None:
    result = recover("--data", tmp_path, "--yes")
    assert result.exit_code == 1
    assert "is not a node's data directory" in result.output
