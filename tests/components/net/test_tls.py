"""Tests for TLS listeners: client authentication, credential updates and optional plaintext connections."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal
from quorate.net.http1.messages import text_response
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.tls import server
from quorate.net.tls.contexts import server_context
from quorate.net.tls.credentials import TlsCredentials
from tests.support.deadlines import scaled
from tests.support.event_loops import LoopFactory, run
from tests.support.gc_checks import count_instances, gc_disabled
from tests.support.net.raw_grpc_clients import until
from tests.support.net.tls_echo_server import HOST, EchoProtocol, ann_client_context, serving

TIMEOUT_S = scaled(10)


@pytest.fixture(scope="module")
def cert_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with certificates from the trusted CA.

    Its subdirectory `other` has those of an untrusted CA.
    """
    cert_dir = tmp_path_factory.mktemp("certificates")
    for ca_dir in (cert_dir, cert_dir / "other"):
        authority = CertificateAuthority.create(ca_dir, "paris", 10)
        authority.issue("node", "0", [HOST], 10)
        authority.issue("client", "ann", [], 10)
    return cert_dir


def credentials(cert_dir: Path, *, allows_plaintext: bool = False) -> TlsCredentials:
    context = server_context(cert_dir / "node-0.pem", cert_dir / "node-0.key", cert_dir / "ca.pem")
    return TlsCredentials(context, allows_plaintext=allows_plaintext)


async def echo(port: int, tls: ssl.SSLContext | None, message: bytes = b"hello") -> bytes:
    reader, writer = await asyncio.open_connection(HOST, port, ssl=tls)
    writer.write(message)
    try:
        return await reader.read(len(message))
    finally:
        writer.close()


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def run_with_timeout(request: pytest.FixtureRequest) -> Callable[[Awaitable[None]], None]:
    build: LoopFactory = request.param
    return lambda work: run(build, asyncio.wait_for(work, TIMEOUT_S))


def test_trusted_client_certificate_determines_principal(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None]
) -> None:
    async def scenario() -> None:
        async with serving(credentials(cert_dir)) as (port, seen):
            assert await echo(port, ann_client_context(cert_dir)) == b"hello"
            assert seen == [Principal("ann", AuthMethod.CERTIFICATE, CertificateIdentity("paris", "client", "ann"))]
            for untrusted_context in (ann_client_context(cert_dir / "other"), None):
                with pytest.raises(OSError):
                    assert await echo(port, untrusted_context) == b"" and untrusted_context is None
                    raise ConnectionResetError
            assert len(seen) == 1

    run_with_timeout(scenario())


def test_rejected_handshake_is_reported_with_reason(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None], tmp_path: Path
) -> None:
    """An operator whose certificate has expired will search for the word "expired"."""
    for name in ("ca.pem", "ca.key"):
        (tmp_path / name).write_bytes((cert_dir / name).read_bytes())
    CertificateAuthority.open(tmp_path).issue("client", "ann", [], 0)
    reasons: list[str] = []

    async def scenario() -> None:
        server_credentials = credentials(cert_dir)
        server_credentials.on_rejected = lambda address, reason: reasons.append(reason)
        async with serving(server_credentials) as (port, _):
            with pytest.raises(OSError):
                assert await echo(port, ann_client_context(tmp_path)) == b"hello"
                raise ConnectionResetError

    run_with_timeout(scenario())
    assert reasons == ["certificate has expired"]


def test_renegotiation_is_disabled(cert_dir: Path) -> None:
    """OpenSSL 3 rejects client renegotiation by default, so only the option itself can be checked."""
    assert credentials(cert_dir).context.options & ssl.OP_NO_RENEGOTIATION


def test_tls_and_plaintext_are_served_when_plaintext_is_allowed(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None]
) -> None:
    async def scenario() -> None:
        async with serving(credentials(cert_dir, allows_plaintext=True)) as (port, seen):
            payload = bytes(range(256)) * 1000
            reader, writer = await asyncio.open_connection(HOST, port)
            writer.write(payload)
            assert await reader.readexactly(len(payload)) == payload
            writer.write(b"more")
            assert await reader.readexactly(4) == b"more"
            writer.close()
            assert await echo(port, ann_client_context(cert_dir)) == b"hello"
            assert [principal.name for principal in seen] == ["", "ann"] and seen[0] == ANONYMOUS

    run_with_timeout(scenario())


def test_lost_connection_is_freed_without_gc(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None]
) -> None:
    """This holds even if the application protocol keeps a reference to its transport, as `EchoProtocol` does."""

    async def scenario() -> None:
        async with serving(credentials(cert_dir, allows_plaintext=True)) as (port, _):
            with gc_disabled():
                for tls in (ann_client_context(cert_dir), None):
                    assert await echo(port, tls) == b"hello"
                await until(lambda: not count_instances(EchoProtocol))

    run_with_timeout(scenario())


def test_connection_is_closed_when_its_ca_is_no_longer_trusted(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None]
) -> None:
    async def scenario() -> None:
        server_credentials = credentials(cert_dir)
        async with serving(server_credentials) as (port, _):
            reader, writer = await asyncio.open_connection(HOST, port, ssl=ann_client_context(cert_dir))
            writer.write(b"still here")
            assert await reader.read(100) == b"still here"
            server_credentials.update(server_credentials.context, lambda certificate: True)
            writer.write(b"and now")
            assert await reader.read(100) == b"and now"
            server_credentials.update(credentials(cert_dir / "other").context, lambda certificate: False)
            with pytest.raises(ConnectionResetError):
                assert await reader.read(100) == b""
                raise ConnectionResetError
            writer.close()

    run_with_timeout(scenario())


def test_session_cannot_be_resumed_after_its_certificate_has_expired(
    cert_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = ann_client_context(cert_dir)

    def connect(port: int, session: ssl.SSLSession | None) -> ssl.SSLSession | None:
        raw = socket.create_connection((HOST, port), TIMEOUT_S)
        with context.wrap_socket(raw, server_hostname=HOST, session=session) as connection:
            connection.sendall(b"x")
            if not connection.recv(1):
                raise ConnectionResetError
            assert connection.session_reused == (session is not None)
            return connection.session

    async def scenario() -> None:
        async with serving(credentials(cert_dir)) as (port, _):
            session = await asyncio.to_thread(connect, port, await asyncio.to_thread(connect, port, None))
            monkeypatch.setattr(server, "time", SimpleNamespace(time=lambda: time.time() + 11 * 86_400))
            with pytest.raises(OSError):
                await asyncio.to_thread(connect, port, session)

    asyncio.run(scenario())


def first_record(key_log: Path, content: bytes) -> bytes:
    """Encrypt the client's first record after a TLS 1.3 handshake with AES-256-GCM (RFC 8446, sections 5.2 and 7.3)."""
    secret = bytes.fromhex(key_log.read_text().split("CLIENT_TRAFFIC_SECRET_0")[1].split()[1])

    def expand(label: bytes, size: int) -> bytes:
        return HKDFExpand(SHA384(), size, bytes((0, size, 6 + len(label))) + b"tls13 " + label + b"\0").derive(secret)

    header = b"\x17\x03\x03" + (len(content) + 16).to_bytes(2, "big")
    return header + AESGCM(expand(b"key", 32)).encrypt(expand(b"iv", 12), content, header)


def test_write_after_an_incomplete_handshake_message_closes_the_connection(
    cert_dir: Path, tmp_path: Path, run_with_timeout: Callable[[Awaitable[None]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL rejects writes until the message is complete. That error must not reach the writer's callback."""
    transports: list[asyncio.Transport] = []
    monkeypatch.setattr(EchoProtocol, "connection_made", lambda _, transport: transports.append(transport))
    context = ann_client_context(cert_dir)
    context.keylog_filename = str(tmp_path / "keys")

    async def scenario() -> None:
        async with serving(credentials(cert_dir)) as (port, _):
            _, writer = await asyncio.open_connection(HOST, port, ssl=context)
            await until(lambda: bool(transports))
            key_update_without_body = b"\x18\0\0\x01" + b"\x16"
            os.write(writer.get_extra_info("socket").fileno(), first_record(tmp_path / "keys", key_update_without_body))
            while not transports[0].is_closing():
                await asyncio.sleep(0.01)
                transports[0].write(b"x")
            writer.transport.abort()

    run_with_timeout(scenario())


@pytest.mark.parametrize("keep_alive_s", [0, 60])
def test_last_http_response_is_not_followed_by_a_reset(
    cert_dir: Path, run_with_timeout: Callable[[Awaitable[None]], None], keep_alive_s: float
) -> None:
    """A reset ends `kubectl port-forward`, through which operators reach the admin port."""

    def request(connection: ssl.SSLSocket, port: int) -> bytes:
        connection.connect((HOST, port))
        connection.sendall(b"GET / HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
        return b"".join(iter(connection.recv, b""))

    async def scenario() -> None:
        http = HttpServer(lambda _: text_response("hello"), HttpOptions(10, 100, keep_alive_s))
        await http.listener.bind(HOST, 0, credentials(cert_dir))
        with ann_client_context(cert_dir).wrap_socket(socket.socket(), server_hostname=HOST) as connection:
            connection.settimeout(TIMEOUT_S)
            assert (await asyncio.to_thread(request, connection, http.listener.port)).endswith(b"hello")
            await asyncio.to_thread(connection.unwrap)
            await until(lambda: not http.connections)
            assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
        await http.stop()

    run_with_timeout(scenario())
