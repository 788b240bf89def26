"""Runs the Python client of an earlier commit in another process, to test recipes beside it during a rollout.

In `tests/components/client`, call the fixture `earlier_client` with a server's address:

    old = earlier_client(server.address)
    assert old.run("client.counter('orders').add()") == 1

The source comes from the repository's history, so mark such tests with `integration`: `make test` must also
work in a shallow clone and in an unpacked source distribution.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT

EARLIER_COMMIT = "41f6f3406"

_INTERPRETER = """
import ast, json, sys
import quorate

assert quorate.__file__.startswith(sys.argv[2]), quorate.__file__
responses, sys.stdout = sys.stdout, sys.stderr
with quorate.Client(sys.argv[1]) as client:
    names = {"__name__": "__main__", "quorate": quorate, "client": client}
    for line in sys.stdin:
        try:
            module = ast.parse(json.loads(line))
            last = module.body.pop().value if isinstance(module.body[-1], ast.Expr) else None
            exec(compile(module, "<test>", "exec"), names)
            response = {"value": last and eval(compile(ast.Expression(last), "<test>", "eval"), names)}
        except Exception as error:
            response = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(response, default=str), file=responses, flush=True)
"""


class EarlierClientError(Exception):
    """The earlier client raised an exception. The message starts with the name of its class."""


class EarlierClient:
    """An interpreter in which `quorate` is the earlier package, and `client` is its blocking client."""

    def __init__(self, source: Path, address: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-c", _INTERPRETER, address, str(source)],
            env={**os.environ, "PYTHONPATH": str(source)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, code: str) -> Any:
        """Run statements, and return the value of the final expression after a trip through JSON."""
        self.start(code)
        return self.result()

    def start(self, code: str) -> None:
        """Start to run statements without waiting for them. Call `result` afterwards."""
        print(json.dumps(code), file=self.process.stdin, flush=True)

    def result(self) -> Any:
        assert self.process.stdout is not None
        response = json.loads(self.process.stdout.readline())
        if "error" in response:
            raise EarlierClientError(response["error"])
        return response["value"]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def _unpack_source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.getbasetemp() / EARLIER_COMMIT
    if not directory.exists():
        archive = subprocess.check_output(["git", "archive", EARLIER_COMMIT, "src"], cwd=ROOT)
        directory.mkdir()
        subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory / "src"


@pytest.fixture
def earlier_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], EarlierClient]]:
    """Return a function that starts an `EarlierClient` for an address. The processes end with the test."""
    with ExitStack() as stack:

        def start(address: str) -> EarlierClient:
            client = EarlierClient(_unpack_source(tmp_path_factory), address)
            stack.enter_context(client.process)
            stack.callback(client.kill)
            return client

        yield start
