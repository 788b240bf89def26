"""Tests how pytest and worker processes import user code."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from quorate.testing.cluster import Cluster
from tests.support.deadlines import scaled
from tests.support.e2e.up_command import UpCommand

pytestmark = pytest.mark.processes

TIMEOUT_S = scaled(120)
OUTBOX = """
import quorate

def sender() -> str:
    return "ann"

@quorate.activity
def send() -> str:
    import multiprocessing
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(sender)

class Outbox(quorate.Object):
    sender: str = ""

    def post(self) -> None:
        self.later().run(send).then(Outbox.sent)

    def sent(self, sender: str) -> None:
        self.sender = sender
"""
TESTS = """
import mail, pytest, quorate
from quorate.testing.cluster import Cluster

def check(objects):
    objects.call(mail.Outbox.post, "a")
    assert any(outbox.sender == "ann" for outbox in objects.watch(mail.Outbox, "a"))

@pytest.mark.quorate(objects=[mail.Outbox])
def test_in_process(quorate_server):
    with quorate.Objects(timeout=0) as objects:
        check(objects)

def test_cluster():
    with Cluster(objects="mail.py") as cluster, quorate.Objects(cluster.objects) as objects:
        check(objects)
"""


def run_pytest(directory: Path, files: dict[str, str], *options: str) -> str:
    for name, text in files.items():
        (directory / f"{name}.py").write_text(text)
    command = [sys.executable, "-P", "-m", "pytest", *options]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_fixtures_serve_a_module_without_timeouts(tmp_path: Path) -> None:
    assert "2 passed" in run_pytest(tmp_path, {"mail": OUTBOX, "test_outbox": TESTS}, "--quorate-no-timeouts")


def test_plugin_does_not_change_how_an_unrelated_run_imports(tmp_path: Path) -> None:
    test = """
import builtins, pathlib, sys

def test_record(pytestconfig):
    hooks = [each.__module__ for each in (*sys.meta_path, *sys.path_hooks, builtins.__import__)]
    # A module that the plugin has imported would take the place of the user's module with that name.
    modules = sorted(name for name in sys.modules if name.partition(".")[0] != "quorate")
    name = "with" if pytestconfig.pluginmanager.has_plugin("quorate") else "without"
    pathlib.Path(name).write_text(" ".join([*hooks, *sys.path, *modules]))
"""
    for options in (), ("-p", "no:quorate"):
        run_pytest(tmp_path, {"test_imports": test}, *options)
    assert (tmp_path / "with").read_text().split() == (tmp_path / "without").read_text().split()


def test_serve_shows_why_a_worker_cannot_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The code passes the first check, which has no memory limit."""
    monkeypatch.chdir(tmp_path)
    Path("table.py").write_text("import quorate\nTABLE = bytearray(100 << 20)\nclass Table(quorate.Object): ...")
    ports = {"objects-port": "objects", "etcd-port": "etcd", "peer-port": "peer", "admin-port": "admin"}
    serve = UpCommand(tmp_path, ("serve", "table.py"), ports)
    serve.start("--nodes=1", f"--set=objects.max_memory_bytes={100 << 20}")
    try:
        assert serve.exit_code() == 1
    finally:
        serve.stop()
    assert "objects.max_memory_bytes" in serve.log_text()
    assert "table.py:2: MemoryError" in serve.log_text() or sys.platform == "darwin"


def test_cluster_shows_why_a_worker_cannot_start(tmp_path: Path) -> None:
    (file := tmp_path / "app.py").write_text("import missing_library")
    with pytest.raises(quorate.CannotStart, match="No module named 'missing_library'"), Cluster(objects=file):
        pass
