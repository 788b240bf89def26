"""Tests a cluster, the storage and the build scripts against the known differences of macOS."""

from __future__ import annotations

import errno
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.storage.disk import fsync
from tests.support.installation import macos_imitation
from tests.support.paths import ROOT

COUNTER = """
import quorate

class Counter(quorate.Object):
    value: int = 0

    def add(self) -> int:
        self.value += 1
        return self.value
"""

RESTART_A_NODE = """
import quorate
from counter import Counter
from quorate.testing.cluster import Cluster

with Cluster(objects="counter.py") as cluster, quorate.Objects(cluster.objects, timeout=120) as objects:
    assert objects.call(Counter.add, "a") == 1
    cluster.start(cluster.kill_leader("objects"))
    cluster.wait_ready()
    assert objects.call(Counter.add, "a") == 2
"""

NEWER_THAN_MAKE_3_81 = (
    r"^\.(SHELLFLAGS|ONESHELL|RECIPEPREFIX)|^\w+ *(!=|::=)|^undefine|\$\((file|let) |&:|--output-sync"
)
NEWER_THAN_BASH_3_2 = (
    r"\b(mapfile|readarray|coproc|globstar|wait -n)\b|(declare|local) -[Agn]|\|&|&>>|;&|\[\[ -v|\$\{\w+(\^|,|@|\[-)"
)


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="imitates macOS on Linux")
def test_cluster_uses_full_fsync_and_restarts_a_node(tmp_path: Path) -> None:
    shutil.copy(macos_imitation.__file__, tmp_path / "sitecustomize.py")
    (tmp_path / "counter.py").write_text(COUNTER)
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    subprocess.run([sys.executable, "-c", RESTART_A_NODE], cwd=tmp_path, env=environment, check=True)
    for synced_path in ("/log/0000000000000001.segment", "/log/0000000000000002.segment", "/log\n", "/identity.json"):
        assert synced_path in (tmp_path / "full-syncs").read_text()


def test_no_module_bypasses_full_fsync() -> None:
    files = (ROOT / "src").rglob("*.py")
    assert [file.name for file in files if re.search(rb"os\.f(data)?sync\b", file.read_bytes())] == ["fsync.py"]


def test_build_scripts_avoid_features_of_newer_make_and_bash() -> None:
    assert not re.search(NEWER_THAN_MAKE_3_81, (ROOT / "Makefile").read_text(), re.MULTILINE)
    for script in (ROOT / "Makefile", ROOT / ".ci/run", *ROOT.glob("scripts/*.sh")):
        assert not re.search(NEWER_THAN_BASH_3_2, script.read_text()), script


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delattr("os.posix_fallocate", raising=False)
    file = tmp_path / "file"
    file.write_bytes(b"abc")
    return file


def test_preallocate_falls_back_to_writing_zeros(file: Path) -> None:
    with file.open("r+b") as stream:
        fsync.preallocate(stream.fileno(), 3_000_000)
        fsync.preallocate(stream.fileno(), 10)
    assert file.read_bytes() == b"abc" + bytes(3_000_000 - 3)
    assert file.stat().st_blocks * 512 >= 3_000_000


def test_preallocate_of_a_huge_file_writes_a_bounded_amount(file: Path) -> None:
    with file.open("r+b") as stream:
        fsync.preallocate(stream.fileno(), 1 << 40)
    assert file.stat().st_size == 1 << 40
    assert file.stat().st_blocks * 512 < 100 << 20


def test_preallocate_on_a_full_disk_leaves_the_file_unchanged(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, free_bytes = os.pwrite, [2 << 20]

    def write_until_disk_is_full(descriptor: int, data: bytes, offset: int) -> int:
        if not free_bytes[0]:
            raise OSError(errno.ENOSPC, "no space")
        free_bytes[0] -= min(len(data), free_bytes[0])
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_until_disk_is_full)
    with file.open("r+b") as stream, pytest.raises(OSError, match="no space"):
        fsync.preallocate(stream.fileno(), 3_000_000)
    assert file.read_bytes() == b"abc"
