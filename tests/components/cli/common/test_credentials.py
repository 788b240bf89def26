"""Tests for admin credentials: which token is sent to which server, and how authentication errors are reported."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from tests.support.cli.fake_admin_servers import fake_listener, http_response, make_node_status

NON_LOOPBACK_HOST = "0.0.0.0"
"""An address that reaches this machine but is not recognized as a loopback address."""


class RecordingNode:
    """A fake admin server that records the path and bearer token of each request."""

    def __init__(self, error_status: str = "", *, speaks_http: bool = True) -> None:
        self.requests: list[tuple[str, str]] = []
        self.error_status = error_status
        self.speaks_http = speaks_http
        self.admins: list[str] = []

    def __call__(self, request: bytes) -> bytes:
        method, path, *_ = request.decode().split(" ")
        token = re.search(r"^authorization: bearer (.*?)\r$", request.decode(), re.IGNORECASE | re.MULTILINE)
        self.requests.append((f"{method} {path}", token[1] if token else ""))
        if not self.speaks_http:
            return b""
        if method == "GET" and not self.error_status.startswith("401"):
            return http_response(json.dumps(make_node_status(0, self.admins)).encode())
        response = {"problem": "request rejected", "done": True, "version": 2}
        return http_response(json.dumps(response).encode(), self.error_status or "200 OK")


@contextmanager
def serve_node(node: RecordingNode, host: str = "127.0.0.1") -> Iterator[str]:
    with fake_listener(node) as port:
        node.admins = [f"{host}:{port}"]
        yield node.admins[0]


def run(*arguments: str, **variables: str) -> Result:
    return CliRunner().invoke(main, arguments, env=variables)


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Change to a directory that contains a `quorate up` cluster and an operator's token file for other clusters."""
    monkeypatch.chdir(tmp_path)
    Path("quorate-data").mkdir()
    for name, content in {"operators": "of-operators\n", "observers": "of-observers\n"}.items():
        (Path("quorate-data") / name).write_text(content)
    Path("mine").write_text("# for production\nann of-ann\n")


def tokens_by_request(requests: list[tuple[str, str]]) -> Mapping[str, str]:
    return dict(requests)


@pytest.mark.parametrize(
    ("options", "variables", "read_token", "write_token"),
    [
        ((), {}, "of-observers", "of-operators"),
        (("--token-file", "mine"), {}, "of-ann", "of-ann"),
        ((), {"QUORATE_ADMIN_TOKEN_FILE": "mine"}, "of-ann", "of-ann"),
        ((), {"QUORATE_ADMIN_TOKEN": "of-ci"}, "of-ci", "of-ci"),
        ((), {"QUORATE_FENCING_TOKEN": "17"}, "of-observers", "of-operators"),
    ],
)
def test_token_is_taken_from_option_environment_or_cluster_directory(
    options: tuple[str, ...], variables: dict[str, str], read_token: str, write_token: str
) -> None:
    node = RecordingNode()
    with serve_node(node) as admin:
        run("member", "remove", "2", "--no-wait", "--endpoint", admin, *options, **variables)
    assert tokens_by_request(node.requests) == {"GET /status": read_token, "POST /members": write_token}


def test_task_list_uses_operator_token() -> None:
    node = RecordingNode()
    with serve_node(node) as admin:
        run("task", "list", "--endpoint", admin)
    assert [token for request, token in node.requests if request.startswith("GET /tasks")] == ["of-operators"]


def test_backup_uses_operator_token() -> None:
    node = RecordingNode()
    with serve_node(node) as admin:
        run("snapshot", "save", "backup", "--endpoint", admin)
    assert tokens_by_request(node.requests) == {"GET /status": "of-observers", "GET /backup": "of-operators"}


def test_local_cluster_token_is_not_sent_to_remote_host() -> None:
    node = RecordingNode()
    with serve_node(node, NON_LOOPBACK_HOST) as admin:
        assert run("status", "--endpoint", admin).exit_code == 0
    assert {token for _, token in node.requests} == {""}


def test_token_is_not_sent_in_plaintext_to_tls_server() -> None:
    for speaks_http in (False, True):
        node = RecordingNode(speaks_http=speaks_http)
        with serve_node(node, NON_LOOPBACK_HOST) as admin:
            result = run("status", "--endpoint", admin, "--token-file", "mine")
        sent_tokens = tokens_by_request(node.requests)
        assert sent_tokens["GET /livez"] == ""
        assert ("of-ann" in sent_tokens.values()) == speaks_http == (result.exit_code == 0)
        assert speaks_http or "if it uses TLS, pass the certificate of its CA with --ca" in result.output


@pytest.mark.parametrize(
    ("error_status", "command", "message"),
    [
        (
            "401 Unauthorized",
            ("status",),
            "authentication failed. Pass the credentials of an operator or observer (not a client) with --token-file",
        ),
        ("401 Unauthorized", ("leader", "list"), "authentication failed"),
        (
            "403 Forbidden",
            ("member", "remove", "2"),
            "request rejected (pass other credentials with --token-file, or with --cert and --key)",
        ),
        ("421 Misdirected Request", ("member", "remove", "2"), "request rejected. Nothing was changed."),
    ],
)
def test_rejected_request_prints_hint(error_status: str, command: tuple[str, ...], message: str) -> None:
    node = RecordingNode(error_status)
    with serve_node(node) as admin:
        result = run(*command, "--endpoint", admin)
    assert result.exit_code == 1
    assert f"Error: {admin}: {message}" in result.output


def test_missing_or_invalid_credential_files_are_reported(tmp_path: Path) -> None:
    assert "File 'none' does not exist" in run("status", "--ca", "none").output
    assert "--cert and --key must be PEM files" in run("status", "--cert", "mine").output
    Path("empty").write_text("# nobody\n")
    assert "empty contains no token" in run("status", "--token-file", "empty").output
