"""Tests activities that hang, crash and outlive their node, and responses to real HTTP requests, with real nodes."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.support.e2e.cluster import eventually
from tests.support.e2e.json_requests import request_json
from tests.support.e2e.up_command import NODES, UpCommand

pytestmark = pytest.mark.processes

CODE = """
import asyncio, os, re, time
from pathlib import Path
from typing import Any

import quorate
from django.conf import settings  # a lazy proxy, which the loader must not evaluate


@quorate.activity(attempts=1, timeout=600)
def hold(file: str) -> int:
    Path(file).write_text(f"{os.getpid()} {os.getppid()}")
    while Path(file).exists():
        time.sleep(0.05)
    return 0


@quorate.activity(attempts=1, timeout=0.2)
def hang(how: str) -> None:
    time.sleep(600) if how == "sleep" else re.match("(a+)+b", "a" * 99)  # The match holds the GIL.


@quorate.activity(attempts=1, timeout=600)
async def block_loop(file: str) -> int:
    return hold(file)


@quorate.activity(attempts=2)
async def crash(unused: str) -> None:
    if quorate.current_activity().attempt == 1:
        os._exit(1)
    raise quorate.ObjectError("declined")


@quorate.activity(attempts=1, timeout=1)
async def hang_in_thread(unused: str) -> None:
    await asyncio.to_thread(time.sleep, 600)


@quorate.activity(attempts=1)
def use_clients(key: str) -> str:
    with quorate.Client() as client, client.lock(key), quorate.Objects() as objects:
        return objects.get(Job, key).key


@quorate.activity(attempts=1)
def get_process_id(text: str) -> int:
    print(text)
    return os.getpid()


@quorate.activity(attempts=1)
def lose_connection(file: str) -> None:
    from django.conf import settings
    from django.db import connection

    if not settings.configured:
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file}})
    connection.cursor().execute("select 1")
    connection.connection.close()


@quorate.activity(attempts=1, timeout=600)
async def block_loop(file: str) -> int:
    return hold(file)


@quorate.activity(attempts=2)
async def lose_shared_connection(file: str) -> None:
    from asgiref.sync import sync_to_async

    await sync_to_async(lose_connection)(file)


LEAKED = []


@quorate.activity(attempts=2, backoff=quorate.Backoff(0))
def leak(unused: str) -> int:
    while quorate.current_activity().attempt == 1:
        LEAKED.append(bytes(64 << 20))
    return os.getpid()


class Job(quorate.Object):
    outcome: str = ""

    def start(self, name: str, argument: str) -> None:
        task = self.later().post(argument) if name == "post" else self.later().run(globals()[name], argument)
        task.then(Job._done, on_error=Job._failed)

    def _done(self, result: Any) -> None:
        self.outcome += repr(result)

    def _failed(self, failure: quorate.TaskFailure) -> None:
        self.outcome += f"{failure.error} {failure.outcome_unknown}{failure.details.get('body', '')}"
"""


class Jobs:
    """Starts jobs on a cluster, and waits for their outcomes."""

    def __init__(self, command: UpCommand) -> None:
        self.directory = command.data.parent
        self.ports = [command.ports["objects"] + node for node in range(NODES)]

    def start(self, key: str, name: str, argument: object = "") -> str:
        request_json(f"http://localhost:{self.ports[0]}/job/{key}/start", {"name": name, "argument": str(argument)})
        return key

    def outcome(self, key: str) -> str:
        def read() -> str:
            for port in self.ports:
                with suppress(OSError):
                    return str(request_json(f"http://localhost:{port}/job/{key}")["outcome"])
            return ""

        return eventually(read, f"job {key} has no outcome")

    def hold(self, file: Path, activity: str = "hold") -> list[int]:
        """Start an activity that runs until the file is deleted. Return the ids of its process and its node."""
        self.start(file.name, activity, file)
        eventually(lambda: file.exists() and file.read_text(), "the activity has not started")
        return [int(word) for word in re.findall(r"\d+", file.read_text())]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Jobs]:
    file = tmp_path_factory.mktemp("jobs") / "jobs.py"
    file.write_text(CODE)
    command = UpCommand(
        file.parent, ("serve", str(file)), {"objects-port": "objects", "peer-port": "peer", "admin-port": "admin"}
    )
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name in ("QUORATE_URL", "QUORATE_OBJECTS_URL", "PYTHONUNBUFFERED"):
                patch.delenv(name, raising=False)
            command.start()
        command.wait_until_ready()
        yield Jobs(command)
    finally:
        command.stop()


def test_stuck_process_is_killed_after_its_other_attempts(jobs: Jobs, tmp_path: Path) -> None:
    process_id, _ = jobs.hold(tmp_path / "long")
    for how in ("sleep", "match"):
        assert jobs.outcome(jobs.start(how, "hang", how)) == "Timeout True"
    jobs.hold(tmp_path / "blocked", "block_loop")
    assert jobs.outcome(jobs.start("crash", "crash")) == "ObjectError True"
    (tmp_path / "long").unlink()
    (tmp_path / "blocked").unlink()
    assert jobs.outcome("long") == jobs.outcome("blocked") == "0"
    eventually(lambda: not Path(f"/proc/{process_id}").exists(), "the stuck process is still running")


@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not count memory that is never touched")
def test_retry_after_the_memory_limit_gets_its_own_process(jobs: Jobs) -> None:
    first, _ = jobs.hold(file := jobs.directory / "beside-leak")
    retry = int(jobs.outcome(jobs.start("leak", "leak")))
    shared = int(jobs.outcome(jobs.start("after-leak", "get_process_id")))
    assert len({first, retry, shared}) == 3
    file.unlink()
    assert jobs.outcome(file.name) == "0"


def test_thread_that_an_async_activity_leaves_behind_is_killed(jobs: Jobs) -> None:
    process_id = int(jobs.outcome(jobs.start("before", "get_process_id")))
    assert jobs.outcome(jobs.start("thread", "hang_in_thread")) == "Timeout True"
    assert int(jobs.outcome(jobs.start("after", "get_process_id"))) != process_id


def test_printed_lines_reach_the_log(jobs: Jobs) -> None:
    jobs.outcome(jobs.start("print", "get_process_id", "a printed line"))
    assert any("a printed line" in log.read_text() for log in jobs.directory.glob("*/node-*/node.log"))


def test_clients_in_an_activity_reach_its_own_cluster(jobs: Jobs) -> None:
    assert jobs.outcome(jobs.start("clients", "use_clients", "clients")) == "'clients'"


@pytest.mark.parametrize("name", ["lose_connection", "lose_shared_connection"])
def test_django_reconnects_to_its_database(jobs: Jobs, name: str) -> None:
    for key in (f"{name}-1", f"{name}-2"):
        assert jobs.outcome(jobs.start(key, name, jobs.directory / "database")) == "None"


def test_callbacks_receive_response_bodies(jobs: Jobs) -> None:
    responses = {
        "json": [(200, b'{"id": 1}', 0)],
        "text": [(200, b"ok", 0)],
        "declined": [(402, b'"!"', 0)],
        "large": [(200, b"1" * (2 << 20), 0)],
        "truncated": [(200, b"12", 1), (200, b"123", 0)],
    }

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            status, body, missing_bytes = responses[self.path[1:]].pop(0)
            self.send_response(status)
            self.send_header("content-length", str(len(body) + missing_bytes))
            self.end_headers()
            with suppress(OSError):
                self.wfile.write(body)

        def log_message(self, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        keys = [jobs.start(key, "post", f"http://127.0.0.1:{server.server_port}/{key}") for key in responses]
        outcomes = [jobs.outcome(key) for key in keys]
        server.shutdown()
    assert outcomes == ["{'id': 1}", "'ok'", "HTTPError False!", "TooLarge True", "123"]


def test_attempt_on_a_killed_node_has_an_unknown_outcome(jobs: Jobs, tmp_path: Path) -> None:
    _, node_process_id = jobs.hold(tmp_path / "lost")
    os.kill(node_process_id, signal.SIGKILL)
    assert jobs.outcome("lost") == "Interrupted True"
