"""Tests for user code that has the names of standard modules, or that a worker process cannot load."""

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
QUEUE = """
import quorate
from secrets import SENDER

def sender() -> str:
    return SENDER

@quorate.activity
def send() -> str:
    import smtplib  # It imports the standard `email`.
    if __name__ == "queue":  # pytest has imported this file in place of the module that a pool needs.
        return sender()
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
import queue, pytest, quorate, socket
from quorate.testing.cluster import Cluster

def check(objects):
    objects.call(queue.Outbox.post, "a")
    assert any(outbox.sender == "ann" for outbox in objects.watch(queue.Outbox, "a"))

@pytest.mark.quorate(objects=[queue.Outbox])
def test_in_process(quorate_objects, quorate_server):
    check(quorate_objects)
    with socket.create_connection(quorate_server.address.split(":")) as connection:
        connection.sendall(b"GET /metrics HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n")
        assert b" 200 " in connection.recv(100)

def test_cluster():
    with Cluster(objects="queue.py") as cluster, quorate.Objects(cluster.objects) as objects:
        check(objects)
"""


def test_fixtures_serve_modules_with_standard_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {"queue": QUEUE, "secrets": "SENDER = 'ann'", "email": "1 / 0", "types": "1 / 0", "test_outbox": TESTS}
    for name, text in {**files, "http": ""}.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # Other plugins would import the standard `queue` first.
    command = [sys.executable, "-P", "-m", "pytest", "-p", "quorate.pytest_plugin"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert "2 passed" in result.stdout, result.stdout + result.stderr


def test_client_can_be_imported_next_to_a_queue_module(tmp_path: Path) -> None:
    (tmp_path / "queue.py").touch()
    command = [sys.executable, "-c", "from quorate import Client, Objects"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=TIMEOUT_S)


def test_serve_shows_why_a_worker_cannot_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The code passes the first check, which has no memory limit. Its name must not disturb `python -m quorate`."""
    monkeypatch.chdir(tmp_path)
    Path("queue.py").write_text("import quorate\nTABLE = bytearray(100 << 20)\nclass Table(quorate.Object): ...")
    ports = {"objects-port": "objects", "etcd-port": "etcd", "peer-port": "peer", "admin-port": "admin"}
    serve = UpCommand(tmp_path, ("serve", "queue.py"), ports)
    serve.start("--nodes=1", f"--set=objects.max_memory_bytes={100 << 20}")
    try:
        assert serve.exit_code() == 1
    finally:
        serve.stop()
    assert "objects.max_memory_bytes" in serve.output()
    assert "queue.py:2: MemoryError" in serve.output() or sys.platform == "darwin"


def test_cluster_shows_why_a_worker_cannot_start(tmp_path: Path) -> None:
    (file := tmp_path / "app.py").write_text("import missing_library")
    with pytest.raises(quorate.CannotStart, match="No module named 'missing_library'"), Cluster(objects=file):
        pass
