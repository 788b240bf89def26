"""Creates certificate authorities and certificates, and checks whether a TLS handshake accepts them."""

from __future__ import annotations

import asyncio
import ssl
import subprocess
from pathlib import Path
from typing import Any

import grpc

from quorate.common.security.ca import CertificateAuthority
from tests.support.grpc_tls import server_context
from tests.support.net.grpc_echo_service import HOST, TIMEOUT_S, ServerThread
from tests.support.programs import require_program


class Certificates:
    """Creates two CAs, `ours` and `theirs`, with a client certificate each.

    `ours` also signs a server certificate for 127.0.0.1.
    """

    def __init__(self, directory: Path) -> None:
        require_program("openssl")
        self.directory = directory
        for authority in ("ours", "theirs"):
            self._openssl(
                "req", "-x509", *self._new_key(authority), "-subj", f"/CN={authority}", "-out", f"{authority}.pem"
            )
            self._sign(f"client-of-{authority}", authority)
        self._sign("server", "ours")

    def _new_key(self, name: str) -> list[str]:
        return ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", f"{name}.key"]

    def _sign(self, name: str, authority: str) -> None:
        self._openssl("req", *self._new_key(name), "-subj", f"/CN={name}", "-out", f"{name}.request")
        (self.directory / "extensions").write_text(f"subjectAltName=IP:{HOST}\n")
        ca_options = ("-CA", f"{authority}.pem", "-CAkey", f"{authority}.key", "-CAcreateserial")
        self._openssl(
            "x509", "-req", "-in", f"{name}.request", *ca_options, "-extfile", "extensions", "-out", f"{name}.pem"
        )

    def _openssl(self, *command: str) -> None:
        subprocess.run(["openssl", *command], cwd=self.directory, check=True, capture_output=True, timeout=TIMEOUT_S)

    def path(self, name: str) -> Path:
        return self.directory / name

    def server_context(self, *, require_client_cert: bool) -> ssl.SSLContext:
        client_ca = self.path("ours.pem") if require_client_cert else None
        return server_context(self.path("server.pem"), self.path("server.key"), client_ca)

    def channel(self, server: ServerThread, client: str | None = None, authority: str = "ours") -> Any:
        credentials = grpc.ssl_channel_credentials(
            self.path(f"{authority}.pem").read_bytes(),
            self.path(f"{client}.key").read_bytes() if client else None,
            self.path(f"{client}.pem").read_bytes() if client else None,
        )
        return grpc.secure_channel(server.target, credentials, options=[("grpc.use_local_subchannel_pool", 1)])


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
