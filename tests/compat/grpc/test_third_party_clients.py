"""Tests for the gRPC server with other clients: grpc-go (etcdctl), @grpc/grpc-js, curl and nghttp.

A test is skipped if its client is not installed. `scripts/install-peers.sh` installs all of them except grpc-js, which
the tests install with npm.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.net.grpc.api import Call, Method, ServerOptions, UnaryMethod
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.status import Code
from tests.support.deadlines import scaled
from tests.support.net.grpc_echo_service import TIMEOUT_S, EchoService, ServerThread
from tests.support.programs import report_missing, require_program

GRPC_JS = "@grpc/grpc-js@1"
NPM_TIMEOUT_S = scaled(60.0)


@pytest.fixture
def server() -> Iterator[ServerThread]:
    with ServerThread(ServerOptions(drain_timeout_s=1.0)) as running:
        yield running


def run(
    *command: str | Path, directory: Path | None = None, timeout_s: float = TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "ETCDCTL_API": "3"}
    return subprocess.run(
        list(map(str, command)), capture_output=True, text=True, timeout=timeout_s, cwd=directory, env=environment
    )


# --- curl --------------------------------------------------------------------------------------


def curl(server: ServerThread, path: str, directory: Path, message: bytes | None, *options: str) -> tuple[str, bytes]:
    """Send a request with curl, and return the printed headers and trailers, and the body."""
    body = directory / "body"
    body.write_bytes(b"")
    command = [require_program("curl"), "-sS", "--http2-prior-knowledge", "-D", "-", "-o", str(body), *options]
    if message is not None:
        (directory / "question").write_bytes(message)
        command += ["--data-binary", f"@{directory / 'question'}"]
    result = run(*command, f"http://{server.target}{path}")
    assert result.returncode == 0, result.stderr
    return result.stdout, body.read_bytes()


GRPC_HEADERS = ("-H", "content-type: application/grpc", "-H", "te: trailers")
BROTLI = ("-H", "grpc-encoding: br")


@pytest.mark.parametrize("size", [0, 5, 70_000, 1_000_000])
def test_curl_posts_a_message_and_gets_it_back(server: ServerThread, tmp_path: Path, size: int) -> None:
    request_body = encode_message(bytes(size))
    headers, body = curl(server, "/test.Echo/Echo", tmp_path, request_body, *GRPC_HEADERS)
    assert headers.startswith("HTTP/2 200")
    assert "content-type: application/grpc" in headers
    assert "grpc-status: 0" in headers
    assert body == request_body


@pytest.mark.parametrize(
    ("path", "message", "options", "status", "expected_text"),
    [
        ("/nothing.Here/Call", b"\0\0\0\0\0", GRPC_HEADERS, "200", "grpc-status: 12"),
        ("/test.Echo/Echo", b"\0\0\0\0\0", ("-H", "content-type: application/json"), "415", "content-type"),
        ("/test.Echo/Echo", None, (), "405", 'unexpected method "GET"'),
        ("/test.Echo/Echo", b"\0\0\0\0\5abc", GRPC_HEADERS, "200", "unexpected EOF"),
        ("/test.Echo/Echo", b"\7\0\0\0\0", GRPC_HEADERS, "200", "received unexpected payload format 7"),
        ("/test.Echo/Echo", b"\0\0\0\0\0" * 2, GRPC_HEADERS, "200", "cardinality violation"),
        ("/test.Echo/Echo", b"", GRPC_HEADERS, "200", "grpc-message: EOF"),
        ("/test.Echo/Echo", b"\0\xff\xff\xff\xff", GRPC_HEADERS, "200", "larger than max (4294967295 vs. 2097152)"),
        ("/test.Echo/Echo", b"\0\0\0\0\0", GRPC_HEADERS + BROTLI, "200", "accept-encoding: identity,gzip"),
    ],
)  # fmt: skip
def test_curl_receives_descriptive_errors(
    server: ServerThread,
    tmp_path: Path,
    path: str,
    message: bytes | None,
    options: tuple[str, ...],
    status: str,
    expected_text: str,
) -> None:
    headers, body = curl(server, path, tmp_path, message, *options)
    assert headers.startswith(f"HTTP/2 {status}")
    assert expected_text in headers
    assert body == b""


def test_curl_with_http_1_is_disconnected(server: ServerThread) -> None:
    result = run(
        require_program("curl"), "-sS", "--http1.1", "--max-time", "20", f"http://{server.target}/test.Echo/Echo"
    )
    assert result.returncode not in (0, 28)


# --- nghttp2 -----------------------------------------------------------------------------------


def test_nghttp_accepts_frames_and_trailers(server: ServerThread, tmp_path: Path) -> None:
    request_body = tmp_path / "question"
    request_body.write_bytes(encode_message(bytes(100_000)))
    url = f"http://{server.target}/test.Echo/Echo"
    fields = ("-H:method: POST", "-Hcontent-type: application/grpc", "-Hte: trailers")
    result = run(require_program("nghttp"), "-v", "--null-out", *fields, "-d", request_body, url, url, "-m", "3")
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("grpc-status: 0") == 6
    assert "error_code=NO_ERROR" in result.stdout
    assert "PROTOCOL_ERROR" not in result.stdout


# --- grpc-go -----------------------------------------------------------------------------------


class FakeEtcdService(EchoService):
    """A minimal etcd KV service in which Put succeeds and Range fails."""

    def methods(self) -> dict[str, Method]:
        return {"/etcdserverpb.KV/Put": UnaryMethod(self.put), "/etcdserverpb.KV/Range": UnaryMethod(self.fail_range)}

    def put(self, call: Call, message: bytes) -> None:
        self.events.put(("put", message))
        call.reply(b"")

    def fail_range(self, call: Call, message: bytes) -> None:
        call.fail(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")


def test_etcdctl_calls_and_reads_statuses() -> None:
    etcdctl = require_program("etcdctl")
    with ServerThread(ServerOptions(drain_timeout_s=1.0), service=FakeEtcdService()) as server:
        result = run(etcdctl, "--endpoints", server.target, "put", "key", "value")
        assert (result.returncode, result.stdout) == (0, "OK\n"), result.stderr
        assert server.service.wait_for("put") == b"\n\x03key\x12\x05value"
        result = run(etcdctl, "--endpoints", server.target, "get", "key")
        assert "etcdserver: mvcc: required revision has been compacted" in result.stderr
        result = run(etcdctl, "--endpoints", server.target, "compaction", "1")
        assert "unknown method Compact for service etcdserverpb.KV" in result.stderr
        result = run(etcdctl, "--endpoints", server.target, "lease", "list")
        assert "unknown service etcdserverpb.Lease" in result.stderr


# --- @grpc/grpc-js -----------------------------------------------------------------------------


@pytest.fixture(scope="session")
def grpc_js(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A temporary directory in which grpc-js is installed for Node.js."""
    directory = tmp_path_factory.mktemp("grpc-js")
    npm = require_program("npm")
    require_program("node")
    try:
        result = run(npm, "install", "--no-audit", "--no-fund", GRPC_JS, directory=directory, timeout_s=NPM_TIMEOUT_S)
        assert result.returncode == 0
    except AssertionError, subprocess.TimeoutExpired:
        report_missing(f"{GRPC_JS}, which npm could not fetch")
    return directory


def test_grpc_js_makes_unary_and_streaming_calls(server: ServerThread, grpc_js: Path) -> None:
    script = Path(__file__).with_name("grpc_js_client.js")
    result = run(require_program("node"), script, server.target, directory=grpc_js)
    assert result.returncode == 0, result.stderr
    results = dict(json.loads(line) for line in result.stdout.splitlines())
    assert results == {
        "unary": "hello",
        "large": 1 << 20,
        "error": [5, "schön 100 %"],
        "missing": [12, "unknown method Missing for service test.Echo"],
        "deadline": 4,
        "server stream": ["x", "x", "x", 0],
        "bidi": ["one", "two", 0],
        "bidi error": [10],
        "client stream": "onetwo",
        "many": True,
    }
    server.service.wait_for("over")
