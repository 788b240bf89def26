"""Tests that clients use rotated certificate files for new connections."""

from __future__ import annotations

import asyncio
import shutil
import ssl
from pathlib import Path

import pytest
import uvloop

from quorate.client.shared.config import tls_context
from quorate.common.security.ca import CertificateAuthority
from tests.support.event_loops import LoopFactory, run


def create_authority(directory: Path) -> Path:
    authority = CertificateAuthority.create(directory, "lab", 10)
    authority.issue("node", "0", ["127.0.0.1"], 10)
    authority.issue("client", "app", [], 10)
    return directory


async def is_accepted(context: ssl.SSLContext, directory: Path) -> bool:
    """Return whether the client and a server with the certificates in `directory` trust each other."""
    server_context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=directory / "ca.pem")
    server_context.load_cert_chain(directory / "node-0.pem", directory / "node-0.key")
    server_context.verify_mode = ssl.CERT_REQUIRED
    server_context.set_alpn_protocols(["h2"])

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(writer.get_extra_info("ssl_object").selected_alpn_protocol().encode())
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0, ssl=server_context) as server:
        try:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=context)
            try:
                return await reader.read() == b"h2"
            finally:
                writer.close()
        except OSError:
            return False


@pytest.mark.parametrize("build", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_new_connections_use_rotated_files(
    tmp_path: Path, build: LoopFactory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = create_authority(tmp_path / "old"), create_authority(tmp_path / "new")
    active = shutil.copytree(old, tmp_path / "used")
    monkeypatch.chdir(active)
    context = tls_context({"ca": "ca.pem", "cert": "client-app.pem", "key": "client-app.key"})
    context.set_alpn_protocols(["h2"])
    monkeypatch.chdir(tmp_path)

    async def rotate() -> None:
        assert (await is_accepted(context, old), await is_accepted(context, new)) == (True, False)
        (active / "client-app.key").unlink()
        assert await is_accepted(context, old)
        shutil.copy(new / "client-app.key", active)
        assert await is_accepted(context, old)
        assert "cannot reload the TLS certificates" in caplog.text
        shutil.copy(new / "client-app.pem", active)
        shutil.copy(new / "ca.pem", active)
        assert (await is_accepted(context, old), await is_accepted(context, new)) == (False, True)

    run(build, rotate())
