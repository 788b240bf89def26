"""Tests for TLS on the gRPC server: ALPN negotiation of HTTP/2, with and without client certificates."""

from __future__ import annotations

import re
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest

from quorate.common.security.tls_context import default_context
from quorate.net.grpc.api import ServerOptions
from quorate.net.tls import server as tls_server
from quorate.net.tls.contexts import EncryptedKeyError
from tests.support.grpc_tls import server_context
from tests.support.net.certificates import Certificates
from tests.support.net.grpc_echo_service import HOST, TIMEOUT_S, ServerThread

ECHO = "/test.Echo/Echo"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(params=["asyncio", "uvloop"])
def server(request: pytest.FixtureRequest, certificates: Certificates) -> Iterator[ServerThread]:
    tls = certificates.server_context(require_client_cert=False)
    with ServerThread(ServerOptions(drain_timeout_s=1.0), tls, on_uvloop=request.param == "uvloop") as running:
        yield running


@pytest.fixture(params=["asyncio", "uvloop"])
def strict_server(request: pytest.FixtureRequest, certificates: Certificates) -> Iterator[ServerThread]:
    """A server that requires client certificates."""
    tls = certificates.server_context(require_client_cert=True)
    with ServerThread(ServerOptions(drain_timeout_s=1.0), tls, on_uvloop=request.param == "uvloop") as running:
        yield running


def failure_code(channel: Any) -> grpc.StatusCode:
    with channel, pytest.raises(grpc.RpcError) as raised:
        channel.unary_unary(ECHO)(b"hello", timeout=TIMEOUT_S)
    error: Any = raised.value
    code: grpc.StatusCode = error.code()
    return code


@pytest.mark.integration
def test_calls_over_tls(server: ServerThread, certificates: Certificates) -> None:
    with certificates.channel(server) as client:
        message = bytes(1_000_000)
        assert client.unary_unary(ECHO)(message, timeout=TIMEOUT_S) == message
        assert list(client.stream_stream("/test.Echo/Bidi")(iter([b"1", b"2"]), timeout=TIMEOUT_S)) == [b"1", b"2"]
        flood = client.unary_stream("/test.Echo/Flood")(b"500", timeout=TIMEOUT_S)
        assert sum(map(len, flood)) == 5_000_000


def test_a_client_that_trusts_another_authority_does_not_connect(
    server: ServerThread, certificates: Certificates
) -> None:
    assert failure_code(certificates.channel(server, authority="theirs")) is grpc.StatusCode.UNAVAILABLE


def test_only_clients_with_trusted_certificates_are_admitted(
    strict_server: ServerThread, certificates: Certificates
) -> None:
    with certificates.channel(strict_server, "client-of-ours") as client:
        assert client.unary_unary("/test.Echo/Principal")(b"", timeout=TIMEOUT_S) == b"client-of-ours"
    assert failure_code(certificates.channel(strict_server)) is grpc.StatusCode.UNAVAILABLE
    assert failure_code(certificates.channel(strict_server, "client-of-theirs")) is grpc.StatusCode.UNAVAILABLE
    assert strict_server.server.counters.calls == 1


def test_alpn_selects_http2_and_old_tls_versions_are_rejected(server: ServerThread, certificates: Certificates) -> None:
    context = default_context(ca=certificates.path("ours.pem"))
    context.set_alpn_protocols(["http/1.1", "h2"])
    with (
        socket.create_connection((HOST, server.port)) as raw,
        context.wrap_socket(raw, server_hostname=HOST) as wrapped,
    ):
        assert wrapped.selected_alpn_protocol() == "h2"
        assert wrapped.version() in ("TLSv1.2", "TLSv1.3")
    with pytest.warns(DeprecationWarning):
        context.maximum_version = ssl.TLSVersion.TLSv1_1
        context.minimum_version = ssl.TLSVersion.TLSv1
    with (
        socket.create_connection((HOST, server.port)) as raw,
        pytest.raises(OSError),
        context.wrap_socket(raw, server_hostname=HOST),
    ):
        pass


def test_plaintext_and_silent_connections_are_closed(certificates: Certificates) -> None:
    tls = certificates.server_context(require_client_cert=False)
    with ServerThread(ServerOptions(handshake_timeout_s=0.2, drain_timeout_s=1.0), tls) as server:
        with socket.create_connection((HOST, server.port), TIMEOUT_S) as plain:
            plain.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert until_closed(plain)
        with socket.create_connection((HOST, server.port), TIMEOUT_S) as silent:
            assert until_closed(silent)
        with certificates.channel(server) as client:
            assert client.unary_unary(ECHO)(b"hello", timeout=TIMEOUT_S) == b"hello"


def until_closed(connection: socket.socket) -> bool:
    """Read until the peer closes the connection and return `True`. Raise `TimeoutError` if it stays open."""
    try:
        while connection.recv(4096):
            pass
    except ConnectionResetError:
        pass
    return True


def test_missing_certificate_or_mismatched_key_is_an_error(certificates: Certificates, tmp_path: Path) -> None:
    with pytest.raises(OSError):
        server_context(tmp_path / "no.pem", certificates.path("server.key"))
    with pytest.raises(OSError):
        server_context(certificates.path("server.pem"), certificates.path("ours.key"))


@pytest.mark.parametrize("openssl_command", ["pkey", "ec"])
def test_encrypted_key_is_rejected_with_its_path(
    certificates: Certificates, tmp_path: Path, openssl_command: str
) -> None:
    """By default, OpenSSL prompts for the passphrase, or reports "Invalid argument" if there is no terminal."""
    encrypted = tmp_path / "encrypted.key"
    command = [
        "openssl",
        openssl_command,
        "-in",
        "server.key",
        "-aes128",
        "-passout",
        "pass:secret",
        "-out",
        str(encrypted),
    ]
    subprocess.run(command, cwd=certificates.directory, check=True, capture_output=True, timeout=TIMEOUT_S)
    with pytest.raises(EncryptedKeyError, match=re.escape(f"{encrypted} is encrypted")):
        server_context(certificates.path("server.pem"), encrypted)


def test_silent_connections_do_not_block_other_clients(
    server: ServerThread, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_server, "MAX_PENDING_HANDSHAKES", 2)
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection((HOST, server.port), TIMEOUT_S)) for _ in range(4)]
        assert [connection.recv(1) for connection in silent[:2]] == [b"", b""], "the oldest connections must be closed"
        with certificates.channel(server) as client:
            assert client.unary_unary(ECHO)(b"hello", timeout=TIMEOUT_S) == b"hello"


def test_non_tls_input_closes_connection(server: ServerThread) -> None:
    with socket.create_connection((HOST, server.port), TIMEOUT_S) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
        while connection.recv(100):
            pass  # The server may send a TLS alert first.
