"""Starts `quorate` commands by forking a process that has already imported their modules.

Imports take three quarters of the CPU time that a node needs to start, and `make integration` starts more than a
thousand nodes. A forked process runs the normal entry point, and can be signaled and killed like any other.

`make integration` enables this with QUORATE_TEST_FORK=yes. The smoke tests, the documentation pages and the tests of
`quorate up` and of the deployments always start new interpreters, so they find errors that preloading would hide.

The fork server of `multiprocessing` does not fit, because there is only one. All nodes would share its hash seed, which
would hide a state machine that depends on the order of a set.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

from quorate.common.compilation.finder import use_compiled
from tests.support.paths import ROOT

HASH_SEED_COUNT: Final = 3
POLL_INTERVAL_S: Final = 0.02
MAX_FDS: Final = 4
"""A request carries its connection, stdout, stderr and at most one further file descriptor."""
MAX_REQUEST_BYTES: Final = 1 << 18
NODE_MODULES: Final = ("uvloop", "quorate.cli.run.node", "quorate.node.main")
ADMIN_MODULES: Final = tuple(f"quorate.cli.ops.{name}" for name in ("member", "shard", "snapshot", "status"))


def _startup_variables() -> dict[str, str]:
    """Return the environment variables that take effect only when an interpreter starts."""
    return {name: value for name, value in os.environ.items() if name.startswith(("LD_", "PYTHON"))}


_INITIAL_STARTUP_VARIABLES: Final = _startup_variables()


def is_enabled() -> bool:
    """Return whether tests may fork their processes. On macOS, the system libraries do not survive a fork."""
    is_requested = os.environ.get("QUORATE_TEST_FORK") == "yes"
    return is_requested and sys.platform == "linux" and _startup_variables() == _INITIAL_STARTUP_VARIABLES


class ForkServer:
    """A process from which commands are forked. It exits when the test process does."""

    def __init__(self, kind: str) -> None:
        self._requests, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with server_end:
            command = [sys.executable, "-m", __name__, kind]
            self._process = subprocess.Popen(command, cwd=ROOT, stdin=server_end.fileno(), start_new_session=True)
        atexit.register(self._stop)

    def _stop(self) -> None:
        """Reap the server, which adds the CPU time of its children to that of this process."""
        self._requests.close()
        self._process.kill()
        self._process.wait()

    def start(self, arguments: Sequence[str], fds: Sequence[int]) -> ForkedProcess:
        """Run `quorate ARGUMENTS` in a new session. `fds` become its file descriptors 1, 2 and so on."""
        request = {
            "arguments": [*map(os.fspath, arguments)],
            "directory": os.getcwd(),
            "environment": dict(os.environ),
            "fd_limit": resource.getrlimit(resource.RLIMIT_NOFILE),
        }
        return ForkedProcess(self, self.call(request, fds))

    def call(self, request: dict[str, Any], fds: Sequence[int] = ()) -> Any:
        """Return the server's response. Each request has its own connection, so threads need no lock."""
        connection, server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with connection:
            with server_end:
                socket.send_fds(self._requests, [json.dumps(request).encode()], [server_end.fileno(), *fds])
            response = connection.recv(64)
        assert response, "the fork server has exited; set QUORATE_TEST_FORK=no to run without it"
        return json.loads(response)


class ForkedProcess:
    """A child of a fork server, with the methods of `subprocess.Popen` that tests use."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server = server
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None and (exit_code := self._server.call({"poll": self.pid})) is not None:
            self.returncode = exit_code
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        start_s = time.monotonic()
        while (exit_code := self.poll()) is None:
            if timeout is not None and time.monotonic() - start_s > timeout:
                raise subprocess.TimeoutExpired("quorate", timeout)
            threading.Event().wait(POLL_INTERVAL_S)
        return exit_code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:  # The server reaps a child only in `poll`, so the ID cannot have been reused.
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def server_for_node(node: int) -> ForkServer:
    """Return the server for a node ID. Consecutive IDs get different servers, and thus different hash seeds."""
    return _server(f"node-{node % HASH_SEED_COUNT}")


def run_command(arguments: Sequence[str], timeout_s: float) -> subprocess.CompletedProcess[str]:
    """Run an administrative command like `subprocess.run`. As in production, it uses no compiled modules."""
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        process = _server("admin").start(arguments, [stdout.fileno(), stderr.fileno()])
        try:
            exit_code = process.wait(timeout_s)
        finally:
            process.kill()
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(["quorate", *arguments], exit_code, stdout.read(), stderr.read())


_server = functools.cache(ForkServer)


def _preload(kind: str) -> None:
    modules = ADMIN_MODULES
    gc.disable()
    if kind != "admin":
        use_compiled()
        from quorate.services.registry import SERVICES

        modules = (*NODE_MODULES, *(service.module for service in SERVICES.values()))
    for name in ("quorate.cli.main", *modules):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _serve() -> tuple[dict[str, Any], list[int]]:
    """Answer the requests on stdin until it is closed. Return only in a child, with its request and descriptors."""
    exit_codes: dict[int, int | None] = {}
    with socket.socket(fileno=0) as requests:
        while True:
            message, fds, _, _ = socket.recv_fds(requests, MAX_REQUEST_BYTES, MAX_FDS)
            if not message:
                os._exit(0)
            request = json.loads(message)
            if pid := request.get("poll"):
                if exit_codes[pid] is None and (result := os.waitpid(pid, os.WNOHANG))[0]:
                    exit_codes[pid] = os.waitstatus_to_exitcode(result[1])
                response = exit_codes[pid]
            elif response := os.fork():
                exit_codes[response] = None
            else:
                os.close(fds[0])
                return request, fds[1:]
            with contextlib.suppress(BrokenPipeError):  # The test has timed out.
                os.write(fds[0], json.dumps(response).encode())
            for fd in fds:
                os.close(fd)


def _run_command(request: dict[str, Any], fds: list[int]) -> None:
    os.setsid()
    os.set_inheritable(os.open(os.devnull, os.O_RDONLY), True)  # This takes the lowest free number, that of stdin.
    for number, fd in enumerate(fds, 1):
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    resource.setrlimit(resource.RLIMIT_NOFILE, request["fd_limit"])
    sys.argv[1:] = request["arguments"]
    runpy.run_module("quorate", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _preload(sys.argv[1])
    _run_command(*_serve())
