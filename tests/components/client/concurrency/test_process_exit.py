"""Tests that clients work until a process has ended, and never keep it from ending."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import sysconfig
from contextlib import closing, suppress
from http.client import HTTPConnection
from types import SimpleNamespace
from unittest.mock import Mock
from weakref import WeakValueDictionary

import pytest

import quorate
from quorate.client.concurrency import finalizer
from quorate.common.runtime import interpreter
from tests.support.client.visits import Visits
from tests.support.deadlines import scaled
from tests.support.paths import ROOT
from tests.support.programs import require_modules

pytestmark = pytest.mark.quorate(objects=[Visits])

TIMEOUT_S = scaled(60)
APP = "tests.support.client.wsgi_app"


def addresses_by_name(server: quorate.Server) -> list[str]:
    return [each.replace("127.0.0.1", "localhost") for each in (server.address, server.objects, server.zookeeper)]


def assert_released(*locks: str) -> None:
    with quorate.Client() as client:
        for name in locks:
            with client.lock(name, timeout=0):
                pass


@pytest.mark.parametrize(
    "mode",
    [
        "plain",
        *(pytest.param(mode, marks=pytest.mark.integration) for mode in ("late", "fork", "gevent")),
    ],
)
def test_clients_connect_by_name_after_the_main_thread(quorate_server: quorate.Server, mode: str) -> None:
    if not interpreter.has_tested_stdlib():
        pytest.skip("this Python closes the clients earlier")
    command = [sys.executable, "-m", "tests.support.client.exiting_app", mode, *addresses_by_name(quorate_server)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    steps = ["exit"] if mode == "late" else ["main", "thread", "exit"]
    assert (result.returncode, result.stdout.split()) == (0, steps), result.stderr
    assert "Traceback" not in result.stderr
    assert_released(*steps)


def test_client_stays_open_when_the_exit_handlers_are_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    """`multiprocessing` does this in a child, after a hook of `os.register_at_fork` may have created a client."""
    handlers: list[object] = []
    monkeypatch.setattr(finalizer, "atexit", SimpleNamespace(register=handlers.append))
    monkeypatch.setattr(finalizer, "_BY_PROCESS", WeakValueDictionary())
    client, close = Mock(), Mock()
    finalizer.close_automatically(client, close)
    handlers.clear()
    close.assert_not_called()


def test_untested_python_closes_clients_in_the_exit_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "TESTED_VERSIONS", frozenset())
    monkeypatch.setattr(finalizer, "atexit", atexit := Mock())
    monkeypatch.setattr(finalizer, "_BY_PROCESS", WeakValueDictionary())
    client, close = Mock(), Mock()
    finalizer.close_automatically(client, close)
    atexit.register.call_args.args[0]()
    close.assert_called_once()


def test_untested_python_refuses_gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interpreter, "TESTED_VERSIONS", frozenset())
    monkeypatch.setitem(sys.modules, "gevent.monkey", Mock())
    with pytest.raises(RuntimeError, match="does not support gevent on"), quorate.Client() as client:
        client.get("key")


def serve_one_request_and_stop(server: quorate.Server, command: list[str]) -> None:
    """Run a web server, in whose command `{}` stands for the descriptor of its listening socket."""
    etcd, objects, _ = addresses_by_name(server)
    variables = {**os.environ, "QUORATE_URL": etcd, "QUORATE_OBJECTS_URL": objects, "PYTHONPATH": str(ROOT)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, address = listener.fileno(), listener.getsockname()
        command = [argument.format(fd) for argument in command]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, env=variables, pass_fds=[fd], start_new_session=True
        )
    try:
        with closing(HTTPConnection(address[0], address[1], timeout=TIMEOUT_S)) as connection:
            connection.request("GET", "/", headers={"Connection": "close"})
            assert connection.getresponse().read() == b"ok"
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    finally:
        with suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert_released("held")


@pytest.mark.integration
@pytest.mark.parametrize("options", ["--py-call-uwsgi-fork-hooks", "--lazy-apps --threads=2"])
def test_uwsgi_stops(quorate_server: quorate.Server, options: str) -> None:
    require_modules("pyuwsgi")
    command = [
        os.path.join(sysconfig.get_path("scripts"), "uwsgi"),
        "--master",
        "--need-app",
        "--http-socket=fd://{}",
        f"--module={APP}",
    ]
    # Any other shutdown skips the exit handlers of a worker that is still finishing the request.
    graceful = ["--hook-master-start=unix_signal:15 gracefully_kill_them_all", "--worker-reload-mercy=600"]
    serve_one_request_and_stop(quorate_server, [*command, *graceful, *options.split()])


@pytest.mark.integration
@pytest.mark.parametrize("options", ["--preload --threads=2", "--worker-class=gevent"])
def test_gunicorn_stops(quorate_server: quorate.Server, options: str) -> None:
    require_modules("gunicorn")
    command = [sys.executable, "-m", "gunicorn", "--bind=fd://{}", "--timeout=600", "--graceful-timeout=600"]
    serve_one_request_and_stop(quorate_server, [*command, *options.split(), APP])


def test_request_in_the_uwsgi_master_warns(quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(masterpid=os.getpid, opt={}))
    with quorate.Client() as client, pytest.warns(RuntimeWarning, match="lazy-apps"):
        client.get("key")
