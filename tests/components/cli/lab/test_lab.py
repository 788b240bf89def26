"""Tests `quorate lab` and its HTTP API with a real server process."""

from __future__ import annotations

import json
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from quorate.lab.interactive.systems import PROTOCOLS
from tests.support.cli.runner import invoke_cli, spawn_cli
from tests.support.deadlines import scaled


@pytest.fixture(scope="module")
def port() -> Iterator[int | None]:
    with spawn_cli("", "lab", "--port", "0", "--no-browser") as server:
        assert server.stdout is not None
        yield urlsplit(server.stdout.readline().split()[-1]).port
        server.send_signal(signal.SIGINT)
        assert server.communicate(timeout=scaled(60))[1] == b""
        assert server.returncode == 0


def post(port: int, link: str, action: str = "", headers: dict[str, str] | None = None) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        body = json.dumps({"link": link, "action": action})
        connection.request("POST", "/-/view", body, {"content-type": "application/json", **(headers or {})})
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.mark.parametrize(
    "link",
    [
        "protocol=zab&compare=multi-paxos&seed=7&actions=step:150,write,crash:1,step:50&at=180",
        "protocol=crdt&compare=floodset&actions=write:1,write:2,step:60",
        "scenario=raft&at=5",
        "scenario=choosing&at=5",
    ],
)
@pytest.mark.integration
def test_server_and_command_line_give_the_same_digest(port: int, link: str) -> None:
    view = json.loads(post(port, link, "step")[1])
    result = invoke_cli("", "lab", "--replay", f"http://127.0.0.1:{port}/#{view['link']}")
    assert (result.exit_code, result.output.splitlines()[-1]) == (0, f"Digest: {view['digest']}")


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_every_protocol_opens_by_name_and_can_be_broken(protocol: str) -> None:
    assert invoke_cli("", "lab", protocol, "--replay").exit_code == 0
    assert "Violation: " in invoke_cli("", "lab", protocol, "--broken", "--replay").output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("multipaxos", "Did you mean 'multi-paxos'?"),
        ("xyz", "Run 'quorate demo' to list the scenarios"),
        ("--broken", "needs the name of a scenario or a protocol"),
        ("protocol=raft --broken", "needs the name of a scenario or a protocol"),
    ],
)
def test_wrong_name_or_combination_gets_a_hint(arguments: str, message: str) -> None:
    result = invoke_cli("", "lab", *arguments.split())
    assert (result.exit_code, message in result.output) == (2, True)


def test_replay_explains_a_violation() -> None:
    result = invoke_cli("", "lab", "--replay", "scenario=raft&broken=1")
    assert result.exit_code == 1
    assert "Violation: " in result.output


@pytest.mark.parametrize(
    ("link", "message"),
    [
        ("protocol=os.system", "unknown protocol"),
        ("scenario=support.script", "unknown scenario"),
        ("scenario=raft&seed=1", "unknown field 'seed'"),
        ("story=crdt", "unknown story"),
        ("story=raft&at=0", "from 1 to 11"),
        ("story=raft&seed=1", "unknown field 'seed'"),
        ("nodes=8", "from 3 to 7"),
        ("seed=-1", "seed must be a number"),
        ("seed=1&seed=2", "twice"),
        ("off=gravity", "unknown rule"),
        ("actions=crash:6", "from 1 to 5"),
        ("actions=write:1:<b>", "expected write"),
        ("actions=drop:1:2", "no field 'compare'"),
        ("actions=step:999999999", "at most 10,000 steps"),
        ("actions=step&at=2", "from 0 to 1"),
        pytest.param("actions=" + "heal," * 7_000, "at most 32,000 characters", id="oversized"),
    ],
)
def test_invalid_link_gets_a_clear_error(port: int, link: str, message: str) -> None:
    status, text = post(port, link)
    assert (status, message in text) == (400, True)
    result = invoke_cli("", "lab", link)
    assert (result.exit_code, message in result.output) == (2, True)


def test_oversized_request_line_gets_a_clear_error(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(b"GET /?" + b"a" * 20_000)
        assert b"the URL and the headers are too long" in connection.recv(1_000)


def test_other_origins_are_refused(port: int) -> None:
    assert post(port, "", headers={"origin": f"http://127.0.0.1:{port}"})[0] == 200
    for origin in ("http://example.com", "http://127.0.0.1:1", "null"):
        assert post(port, "", headers={"origin": origin})[0] == 403
    assert post(port, "", headers={"host": "example.com", "origin": "http://example.com"})[0] == 421
    assert post(port, "", headers={"content-type": "text/plain"})[0] == 415
    if sys.platform == "linux":  # macOS has only one loopback address.
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", port))


@pytest.mark.integration
def test_port_in_use_gets_advice(port: int) -> None:
    assert "it is in use. Choose another with --port" in invoke_cli("", "lab", "--port", str(port)).output
