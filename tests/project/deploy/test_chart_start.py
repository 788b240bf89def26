"""Tests the script that starts the chart's pods. Stubs that print their variables replace the programs."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

from quorate.node.security.tls_reloader import MIN_SECRET_BYTES
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.posix import PosixDisk
from tests.support.helm import CHART

pytestmark = pytest.mark.integration


class RefusedError(Exception):
    """The script has not started its program."""


@dataclass
class Volume:
    path: Path
    log: str = ""

    def start(self, generation: int, command: str = "node", **overrides: str) -> dict[str, str]:
        """Run the script as node 1, and return the variables that its program receives."""
        variables = {
            "PATH": str(self.path),
            "TMPDIR": str(self.path),
            "QUORATE_DATA": str(self.path / f"generation-{generation}"),
            "QUORATE_NODE": "1",
            "QUORATE_JOIN": "true",
            "CHART_ABANDONED_GENERATIONS": "[]",
            "CHART_MAINTENANCE_NODE": "0",
            "CHART_BOOTSTRAP_WARNING": "bootstrap is true",
        }
        script = [sys.executable, str(CHART / "files" / "start.py"), command]
        result = subprocess.run(script, env=variables | overrides, capture_output=True, text=True)
        self.log = result.stderr
        if result.returncode:
            raise RefusedError(result.stderr)
        return dict(line.split("=", 1) for line in result.stdout.splitlines())

    def run_node(self, generation: int, *, is_member: bool = True) -> Path:
        """Leave the files of a node that has run in the generation, and return the one that stands for its data."""
        directory = Path(self.start(generation)["QUORATE_DATA"])
        with closing(PosixDisk(directory)) as disk:
            Identity.create(disk, "production", 1, "a" * 32, "raft", cluster_id="b" * 32 if is_member else "")
        (directory / "data").write_text(f"written in {generation}")
        return directory / "data"


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    for name in ("quorate", "sleep"):
        (tmp_path / name).write_text("#!/bin/sh\nexec /usr/bin/env\n")
        (tmp_path / name).chmod(0o755)
    return Volume(tmp_path)


def test_older_generation_starts_only_after_all_newer_ones_are_abandoned(volume: Volume) -> None:
    volume.run_node(2)
    volume.start(9)
    (volume.path / "generation-10").mkdir()  # Restored, but never started.
    with pytest.raises(RefusedError, match="has seen generation 10"):
        volume.start(2)
    with pytest.raises(RefusedError, match="has seen generation 9"):
        volume.start(2, CHART_ABANDONED_GENERATIONS="[10]")
    volume.start(2, CHART_ABANDONED_GENERATIONS="[9,10]")
    with pytest.raises(RefusedError, match=r"9 was abandoned. Set `generation: 2`.* into generation 11"):
        volume.start(9)
    assert (volume.path / "generation-10").exists()


def test_data_of_a_chart_without_generations_is_generation_0(volume: Volume) -> None:
    with closing(PosixDisk(volume.path / "data")) as disk:
        Identity.create(disk, "production", 1, "a" * 32, "raft", cluster_id="b" * 32)
    identity = (volume.path / "data" / "identity.json").read_bytes()
    volume.start(1, "copy")
    assert (volume.path / "generation-1" / "identity.json").read_bytes() == identity
    directory = Path(volume.start(0, CHART_ABANDONED_GENERATIONS="[1]")["QUORATE_DATA"])
    with closing(PosixDisk(directory)) as disk:
        assert disk.read("identity.json") == identity


def test_bootstrap_warns_and_cannot_return(volume: Volume) -> None:
    assert volume.start(0, QUORATE_JOIN="false")["QUORATE_JOIN"] == "false"
    assert volume.log == "WARNING: bootstrap is true\n"
    volume.start(0)
    assert not volume.log
    assert volume.start(0, QUORATE_JOIN="false")["QUORATE_JOIN"] == "true"


def test_later_generation_ignores_a_config_map_that_was_rolled_back(volume: Volume) -> None:
    assert volume.start(1, QUORATE_JOIN="false")["QUORATE_JOIN"] == "true"


def test_only_the_maintenance_node_starts_with_restored_data(volume: Volume) -> None:
    (volume.path / "generation-1").mkdir()
    with pytest.raises(RefusedError, match="was restored on node 1"):
        volume.start(1)
    volume.start(1, CHART_MAINTENANCE_NODE="1")
    volume.start(1)


def test_maintenance_needs_an_unused_generation_and_leaves_no_mark(volume: Volume) -> None:
    for generation in (0, 1):
        volume.start(generation + 1, "maintenance")
        volume.start(generation)
        with pytest.raises(RefusedError, match=f"Set `generation: {generation + 1}`"):
            volume.start(generation, "maintenance")


def test_peer_secret_depends_on_the_generation_and_the_configured_secret(volume: Volume) -> None:
    configured = volume.path / "secret"
    configured.write_text("x" * MIN_SECRET_BYTES)
    starts = [volume.start(1), volume.start(2), volume.start(2, QUORATE_SECRET_FILE=str(configured))]
    secrets = {Path(variables["QUORATE_SECRET_FILE"]).read_text().strip() for variables in starts}
    assert len(secrets) == 3 and min(map(len, secrets)) >= MIN_SECRET_BYTES


def test_second_recovery_copies_the_latest_data(volume: Volume) -> None:
    volume.run_node(0)
    volume.run_node(1)
    volume.run_node(2, is_member=False)
    with pytest.raises(RefusedError, match="no data of generation 2"):
        volume.start(3, "copy")
    volume.start(3, "copy", CHART_ABANDONED_GENERATIONS="[2]")
    assert (volume.path / "generation-3" / "data").read_text() == "written in 1"
    with pytest.raises(RefusedError, match="already exists"):
        volume.start(3, "copy")


def test_abandoning_the_only_copy_can_be_undone(volume: Volume) -> None:
    volume.run_node(1)
    volume.start(0, CHART_ABANDONED_GENERATIONS="[1]")
    volume.run_node(0, is_member=False)
    with pytest.raises(RefusedError, match="1 was abandoned"):
        volume.start(1, CHART_ABANDONED_GENERATIONS="[1]")
    volume.start(1)
    with pytest.raises(RefusedError, match="has seen generation 1"):
        volume.start(0)


def test_failed_copy_can_be_repeated(volume: Volume) -> None:
    unreadable = volume.run_node(0).with_name("unreadable")
    unreadable.symlink_to("missing")
    with pytest.raises(RefusedError):
        volume.start(1, "copy")
    assert not (volume.path / "generation-1").exists()
    unreadable.unlink()
    (volume.path / "partial-copy").mkdir()  # As after a killed pod.
    volume.start(1, "copy")
    assert (volume.path / "generation-1" / "data").exists()


def test_rollback_to_the_maintenance_revision_says_how_to_resume(volume: Volume) -> None:
    volume.run_node(1)
    with pytest.raises(RefusedError, match=r"`maintenance\.enabled` to false"):
        volume.start(1, "maintenance")
