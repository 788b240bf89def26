"""Listeners that speak TLS: who is let in, who is still in after a change, and who may speak in the clear."""

from __future__ import annotations

import asyncio
import os
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import uvloop
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA384
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from quorate.net.server.input_scheduler import Turns
from quorate.net.tls.contexts import server_context
from quorate.net.tls.credentials import Credentials
from quorate.net.tls.server import Entrance
from quorate.security.ca import Authority
from quorate.security.certificate_identity import Holder
from quorate.security.principal import ANYBODY, Principal, Proof, principal_of
from tests.support.event_loops import BuildLoop, run
from tests.support.gc_checks import alive, without_collector
from tests.support.net.raw_grpc_clients import until

HOST = "127.0.0.1"
LIMIT_S = 10


class Repeater(asyncio.Protocol):
    """Says everything again; notes who comes."""

    seen: list[Principal]

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.seen.append(principal_of(transport))

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificates of `ours`, and in `other` those of another authority."""
    folder = tmp_path_factory.mktemp("certificates")
    for place in (folder, folder / "other"):
        authority = Authority.create(place, "paris", 10)
        authority.issue("node", "0", [HOST], 10)
        authority.issue("client", "ann", [], 10)
    return folder


def credentials(folder: Path, *, takes_clear: bool = False) -> Credentials:
    context = server_context(folder / "node-0.pem", folder / "node-0.key", folder / "ca.pem")
    return Credentials(context, takes_clear=takes_clear)


def as_ann(folder: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=str(folder / "ca.pem"))
    context.load_cert_chain(folder / "client-ann.pem", folder / "client-ann.key")
    return context


@asynccontextmanager
async def serving(shown: Credentials) -> AsyncIterator[tuple[int, list[Principal]]]:
    """(port, who came)"""
    seen: list[Principal] = []
    repeater = type("Repeater", (Repeater,), {"seen": seen})
    loop = asyncio.get_running_loop()
    entrance = Entrance(shown, Turns(time.perf_counter, loop.call_soon), repeater, 1.0)
    server = await loop.create_server(entrance.arrive, HOST, 0)
    try:
        yield server.sockets[0].getsockname()[1], seen
    finally:
        server.close()
        entrance.close()


async def repeated(port: int, tls: ssl.SSLContext | None, said: bytes = b"hello") -> bytes:
    reader, writer = await asyncio.open_connection(HOST, port, ssl=tls)
    writer.write(said)
    try:
        return await reader.read(len(said))
    finally:
        writer.close()


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def within(request: pytest.FixtureRequest) -> Callable[[Awaitable[None]], None]:
    build: BuildLoop = request.param
    return lambda work: run(build, asyncio.wait_for(work, LIMIT_S))


def test_a_certificate_of_ours_names_its_holder(folder: Path, within: Callable[[Awaitable[None]], None]) -> None:
    async def visit() -> None:
        async with serving(credentials(folder)) as (port, seen):
            assert await repeated(port, as_ann(folder)) == b"hello"
            assert seen == [Principal("ann", Proof.CERTIFICATE, Holder("paris", "client", "ann"))]
            for stranger in (as_ann(folder / "other"), None):
                with pytest.raises(OSError):
                    assert await repeated(port, stranger) == b"" and stranger is None
                    raise ConnectionResetError
            assert len(seen) == 1

    within(visit())


def test_who_is_turned_away_is_noted_with_the_reason(
    folder: Path, within: Callable[[Awaitable[None]], None], tmp_path: Path
) -> None:
    """An operator whose certificate has ended looks for that word."""
    for name in ("ca.pem", "ca.key"):
        (tmp_path / name).write_bytes((folder / name).read_bytes())
    Authority.open(tmp_path).issue("client", "ann", [], 0)
    why: list[str] = []

    async def visit() -> None:
        shown = credentials(folder)
        shown.turned_away = lambda address, reason: why.append(reason)
        async with serving(shown) as (port, _):
            with pytest.raises(OSError):
                assert await repeated(port, as_ann(tmp_path)) == b"hello"
                raise ConnectionResetError

    within(visit())
    assert why == ["certificate has expired"]


def test_a_connection_has_one_handshake(folder: Path) -> None:
    """OpenSSL 3 refuses others by itself, so the option is all that can be seen of it."""
    assert credentials(folder).context.options & ssl.OP_NO_RENEGOTIATION


def test_both_are_served_where_that_is_allowed(folder: Path, within: Callable[[Awaitable[None]], None]) -> None:
    async def visit() -> None:
        async with serving(credentials(folder, takes_clear=True)) as (port, seen):
            much = bytes(range(256)) * 1000
            reader, writer = await asyncio.open_connection(HOST, port)
            writer.write(much)
            assert await reader.readexactly(len(much)) == much
            writer.write(b"more")
            assert await reader.readexactly(4) == b"more"
            writer.close()
            assert await repeated(port, as_ann(folder)) == b"hello"
            assert [principal.name for principal in seen] == ["", "ann"] and seen[0] == ANYBODY

    within(visit())


def test_a_lost_connection_is_freed_at_once(folder: Path, within: Callable[[Awaitable[None]], None]) -> None:
    """Also where the connection above TLS keeps its transport, as `Repeater` does."""

    async def visit() -> None:
        async with serving(credentials(folder, takes_clear=True)) as (port, _):
            with without_collector():
                for tls in (as_ann(folder), None):
                    assert await repeated(port, tls) == b"hello"
                await until(lambda: not alive(Repeater))

    within(visit())


def test_whose_authority_is_withdrawn_is_closed(folder: Path, within: Callable[[Awaitable[None]], None]) -> None:
    async def visit() -> None:
        shown = credentials(folder)
        async with serving(shown) as (port, _):
            reader, writer = await asyncio.open_connection(HOST, port, ssl=as_ann(folder))
            writer.write(b"still here")
            assert await reader.read(100) == b"still here"
            shown.change(shown.context, lambda certificate: True)
            writer.write(b"and now")
            assert await reader.read(100) == b"and now"
            shown.change(credentials(folder / "other").context, lambda certificate: False)
            with pytest.raises(ConnectionResetError):
                assert await reader.read(100) == b""
                raise ConnectionResetError
            writer.close()

    within(visit())


def first_record(key_log: Path, content: bytes) -> bytes:
    """Encrypt the client's first record after a TLS 1.3 handshake with AES-256-GCM (RFC 8446, sections 5.2 and 7.3)."""
    secret = bytes.fromhex(key_log.read_text().split("CLIENT_TRAFFIC_SECRET_0")[1].split()[1])

    def expand(label: bytes, size: int) -> bytes:
        return HKDFExpand(SHA384(), size, bytes((0, size, 6 + len(label))) + b"tls13 " + label + b"\0").derive(secret)

    header = b"\x17\x03\x03" + (len(content) + 16).to_bytes(2, "big")
    return header + AESGCM(expand(b"key", 32)).encrypt(expand(b"iv", 12), content, header)


def test_write_after_an_incomplete_handshake_message_closes_the_connection(
    folder: Path, tmp_path: Path, within: Callable[[Awaitable[None]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL refuses to write until the message is complete. That error must not reach the writer's callback."""
    transports: list[asyncio.Transport] = []
    monkeypatch.setattr(Repeater, "connection_made", lambda _, transport: transports.append(transport))
    context = as_ann(folder)
    context.keylog_filename = str(tmp_path / "keys")

    async def visit() -> None:
        async with serving(credentials(folder)) as (port, _):
            _, writer = await asyncio.open_connection(HOST, port, ssl=context)
            await until(lambda: bool(transports))
            key_update_without_body = b"\x18\0\0\x01" + b"\x16"
            os.write(writer.get_extra_info("socket").fileno(), first_record(tmp_path / "keys", key_update_without_body))
            while not transports[0].is_closing():
                await asyncio.sleep(0.01)
                transports[0].write(b"x")
            writer.transport.abort()

    within(visit())
