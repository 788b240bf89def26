"""As whom commands speak to admin listeners: whose token goes where, and what a refusal says."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from tests.support.cli.fake_admin_servers import http, listener, status_of

ELSEWHERE = "0.0.0.0"
"""Leads back to this machine, and is not known for it."""


class Node:
    """Takes down who asks: the path of each request, and the token."""

    def __init__(self, refusal: str = "", *, speaks: bool = True) -> None:
        self.heard: list[tuple[str, str]] = []
        self.refusal = refusal
        self.speaks = speaks
        self.admins: list[str] = []

    def __call__(self, request: bytes) -> bytes:
        method, path, *_ = request.decode().split(" ")
        token = re.search(r"^authorization: bearer (.*?)\r$", request.decode(), re.IGNORECASE | re.MULTILINE)
        self.heard.append((f"{method} {path}", token[1] if token else ""))
        if not self.speaks:
            return b""
        if method == "GET" and not self.refusal.startswith("401"):
            return http(json.dumps(status_of(0, self.admins)).encode())
        answer = {"problem": "so it is", "done": True, "version": 2}
        return http(json.dumps(answer).encode(), self.refusal or "200 OK")


@contextmanager
def heard_by(node: Node, host: str = "127.0.0.1") -> Iterator[str]:
    with listener(node) as port:
        node.admins = [f"{host}:{port}"]
        yield node.admins[0]


def run(*arguments: str, **variables: str) -> Result:
    return CliRunner().invoke(main, arguments, env=variables)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where `quorate up` has a cluster, and an operator keeps a token for others."""
    monkeypatch.chdir(tmp_path)
    Path("quorate-data").mkdir()
    for name, content in {"operators": "of-operators\n", "observers": "of-observers\n"}.items():
        (Path("quorate-data") / name).write_text(content)
    Path("mine").write_text("# for production\nann of-ann\n")


def tokens(heard: list[tuple[str, str]]) -> Mapping[str, str]:
    return dict(heard)


@pytest.mark.parametrize(
    ("options", "variables", "looks", "changes"),
    [
        ((), {}, "of-observers", "of-operators"),
        (("--token-file", "mine"), {}, "of-ann", "of-ann"),
        ((), {"QUORATE_ADMIN_TOKEN_FILE": "mine"}, "of-ann", "of-ann"),
        ((), {"QUORATE_ADMIN_TOKEN": "of-ci"}, "of-ci", "of-ci"),
        ((), {"QUORATE_FENCING_TOKEN": "17"}, "of-observers", "of-operators"),
    ],
)
def test_where_a_token_comes_from(
    options: tuple[str, ...], variables: dict[str, str], looks: str, changes: str
) -> None:
    node = Node()
    with heard_by(node) as admin:
        run("member", "remove", "2", "--no-wait", "--endpoint", admin, *options, **variables)
    assert tokens(node.heard) == {"GET /status": looks, "POST /members": changes}


def test_a_backup_takes_an_operators_token() -> None:
    node = Node()
    with heard_by(node) as admin:
        run("snapshot", "save", "backup", "--endpoint", admin)
    assert tokens(node.heard) == {"GET /status": "of-observers", "GET /backup": "of-operators"}


def test_a_token_of_this_machine_stays_here() -> None:
    node = Node()
    with heard_by(node, ELSEWHERE) as admin:
        assert run("status", "--endpoint", admin).exit_code == 0
    assert {token for _, token in node.heard} == {""}


def test_a_token_is_not_said_in_the_clear_to_who_speaks_tls() -> None:
    for speaks in (False, True):
        node = Node(speaks=speaks)
        with heard_by(node, ELSEWHERE) as admin:
            result = run("status", "--endpoint", admin, "--token-file", "mine")
        said = tokens(node.heard)
        assert said["GET /livez"] == ""
        assert ("of-ann" in said.values()) == speaks == (result.exit_code == 0)
        assert speaks or "if it speaks TLS, say with --ca who signs its certificate" in result.output


@pytest.mark.parametrize(
    ("refusal", "command", "said"),
    [
        ("401 Unauthorized", ("status",), "the node does not know you. Say who you are with --token-file"),
        ("401 Unauthorized", ("leader", "list"), "the node does not know you"),
        ("403 Forbidden", ("member", "remove", "2"), "so it is (--token-file, or --cert and --key, say who you are)"),
        ("421 Misdirected Request", ("member", "remove", "2"), "so it is. Nothing was changed."),
    ],
)
def test_a_refusal_says_what_to_do(refusal: str, command: tuple[str, ...], said: str) -> None:
    node = Node(refusal)
    with heard_by(node) as admin:
        result = run(*command, "--endpoint", admin)
    assert result.exit_code == 1
    assert f"Error: {admin}: {said}" in result.output


def test_files_that_are_none_are_named(tmp_path: Path) -> None:
    assert "File 'none' does not exist" in run("status", "--ca", "none").output
    assert "--cert and --key must be PEM files" in run("status", "--cert", "mine").output
    Path("empty").write_text("# nobody\n")
    assert "empty holds no token" in run("status", "--token-file", "empty").output
