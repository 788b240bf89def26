"""Tests that a node refuses TLS files which would break its connections, at its start and in a reload."""

from __future__ import annotations

import shutil
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from quorate.common.security.ca import CertificateAuthority, _key_usage, _new_builder, load_certificate
from quorate.net.tls.contexts import check_handshake, peer_client_context, server_context
from quorate.node.config.config import make_config
from quorate.node.security.context import SecurityContext
from quorate.objects.protocol.messages import OutboundRequest
from quorate.objects.worker.outbound import OutboundError, _ConnectingHandler, send_request
from quorate.storage.disk.memory import MemoryDisk
from quorate.storage.s3 import S3Client, S3Error
from tests.support.cli.certs import certs
from tests.support.e2e.certificates import in_days, with_validity
from tests.support.programs import require_modules

PEM = serialization.Encoding.PEM


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    for each in (tmp_path, tmp_path / "other"):
        CertificateAuthority.create(each, "paris", 100).issue("node", "0", ["127.0.0.1"], 50)
    return tmp_path


def load(directory: Path) -> SecurityContext:
    files = {"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem", "client_ca": "ca.pem", "crl": "crl.pem"}
    settings = {"cluster": "paris", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}, "tls": files}
    return SecurityContext.from_config(make_config(settings, directory=directory), MemoryDisk())


def set_validity(directory: Path, name: str, first_day: float, last_day: float) -> None:
    certificate = with_validity(directory, load_certificate(directory / name), first_day, last_day)
    (directory / name).write_bytes(certificate.public_bytes(PEM))


def install(directory: Path, source: str) -> None:
    for suffix in ("pem", "key"):
        shutil.copy(directory / f"{source}.{suffix}", directory / f"node-0.{suffix}")


def install_client_certificate(directory: Path) -> None:
    certs(directory, "client", "ann")
    install(directory, "client-ann")


def install_revoked_certificate(directory: Path) -> None:
    renewed = CertificateAuthority.open(directory).issue("node", "0", ["127.0.0.1"], 50)
    certs(directory, "revoke", str(renewed))


def use_intermediate(directory: Path, *last_days: float) -> None:
    """Issue the node's certificate from an intermediate CA, and append a copy of that CA for each expiry."""
    root, root_key = load_certificate(directory / "ca.pem"), CertificateAuthority.open(directory)._key
    key = ec.generate_private_key(ec.SECP256R1())

    def create_ca(name: x509.Name, public_key: ec.EllipticCurvePublicKey) -> x509.Certificate:
        builder = _new_builder(name, root.subject, public_key, 100)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        return builder.add_extension(_key_usage(signs_certificates=True), critical=True).sign(root_key, hashes.SHA256())

    (directory / "ca.pem").write_bytes(create_ca(root.subject, root_key.public_key()).public_bytes(PEM))
    intermediate = create_ca(x509.Name.from_rfc4514_string("CN=issuing"), key.public_key())
    authority = CertificateAuthority(directory, intermediate, key)
    authority.cluster = "paris"
    path = authority.issue("node", "0", ["127.0.0.1"], 50)
    chain = [with_validity(directory, intermediate, -9, last_day).public_bytes(PEM) for last_day in last_days]
    path.write_bytes(b"".join([path.read_bytes(), *chain]))


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda directory: set_validity(directory, "node-0.pem", -2, -1), "node-0.pem expired on"),
        (lambda directory: set_validity(directory, "node-0.pem", 1, 2), "node-0.pem is not valid before"),
        (lambda directory: set_validity(directory, "ca.pem", -2, -1), "ca.pem expired on"),
        (lambda directory: use_intermediate(directory, -1), "CN=issuing, which expired on"),
        (use_intermediate, "would reject"),
        (lambda directory: install(directory, "other/node-0"), "would reject"),
        (lambda directory: shutil.copy(directory / "other" / "node-0.key", directory), "the key must match"),
        (install_client_certificate, "is not for servers"),
        (install_revoked_certificate, "is revoked"),
    ],
)
def test_every_listener_refuses_unusable_files(directory: Path, damage: Callable[[Path], object], reason: str) -> None:
    security = load(directory)
    contexts = [(files.credentials.context, files.client_context) for files in security.tls.values()]
    originals = {name: (directory / name).read_bytes() for name in ("ca.pem", "node-0.pem", "node-0.key")}
    damage(directory)
    security.reload(force=False)
    assert [reason in files.error for files in security.tls.values()] == [True] * 4
    assert contexts == [(files.credentials.context, files.client_context) for files in security.tls.values()]
    with pytest.raises(OSError, match=reason):
        load(directory)
    for name, content in originals.items():
        (directory / name).write_bytes(content)
    assert not security.reload(force=False) and not any(files.error for files in security.tls.values())


def test_certificate_that_is_revoked_while_in_use_is_reported(directory: Path) -> None:
    security = load(directory)
    certs(directory, "revoke", "node-0")
    security.reload(force=False)
    assert "is revoked" in security.tls["peer"].error and security.crl_status()["peer"].revoked == 1


@pytest.mark.integration
def test_superfluous_expired_cas_are_accepted(directory: Path) -> None:
    security = load(directory)
    use_intermediate(directory, -1, 7)
    set_validity(directory / "other", "ca.pem", -2, -1)
    (directory / "ca.pem").write_bytes((directory / "other/ca.pem").read_bytes() + (directory / "ca.pem").read_bytes())
    assert not security.reload()
    files, now_s = security.tls["peer"], in_days(0).timestamp()
    days = [round((expiry_s - now_s) / 86_400) for expiry_s in (*files.issuer_expiries_s, *files.ca_expiries_s)]
    assert days == [7, 100, -1, 100]


def trust_only_intermediate(directory: Path) -> tuple[Path, Path, Path]:
    """Make a new intermediate CA the trust anchor, and return the paths of the certificate, its key and that CA."""
    use_intermediate(directory, 7)
    cert, ca = directory / "node-0.pem", directory / "ca.pem"
    chain = cert.read_bytes()
    cert.write_bytes(chain + ca.read_bytes())
    ca.write_bytes(x509.load_pem_x509_certificates(chain)[1].public_bytes(PEM))
    return cert, directory / "node-0.key", ca


def test_intermediate_ca_is_a_trust_anchor_that_excludes_its_siblings(directory: Path) -> None:
    for name in ("ca.pem", "ca.key"):
        shutil.copy(directory / name, directory / "other")
    cert, key, ca = trust_only_intermediate(directory)
    sibling = trust_only_intermediate(directory / "other")[:2]
    files = load(directory).tls["peer"]
    assert files.loaded.issuers == [load_certificate(ca)], "the root's expiry does not matter"
    assert not files.credentials.is_trusted(load_certificate(sibling[0]).public_bytes(serialization.Encoding.DER))
    check_handshake(server_context(cert, key, ca), peer_client_context(cert, key, ca))
    for server, client in ((sibling, (cert, key)), ((cert, key), sibling)):
        with pytest.raises(ssl.SSLError):
            check_handshake(server_context(*server, ca), peer_client_context(*client, ca))


def test_requests_of_objects_trust_an_intermediate_ca(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cert, key, ca = trust_only_intermediate(directory)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    with TCPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = server_context(cert, key).wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.handle_request, daemon=True).start()
        opener = build_opener(_ConnectingHandler(lambda *address: socket.create_connection(address)), ProxyHandler({}))
        with pytest.raises(HTTPError, match="501") as response:  # The server has no handler, but the handshake worked.
            opener.open(f"https://127.0.0.1:{server.server_address[1]}")
        response.value.close()


def test_requests_of_objects_verify_the_host_behind_a_proxy(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cert, key, ca = trust_only_intermediate(directory)
    tunnels = []

    class Proxy(BaseHTTPRequestHandler):
        """Acts as the destination too, which has no handler."""

        def do_CONNECT(self) -> None:
            tunnels.append((self.path, self.headers["Proxy-Authorization"]))
            self.send_response(403 if self.path.endswith(":25") else 200)
            self.end_headers()
            with suppress(OSError), server_context(cert, key).wrap_socket(self.connection, server_side=True) as tls:
                BaseHTTPRequestHandler(tls, self.client_address, self.server)

    def send(host: str) -> int:
        threading.Thread(target=proxy.handle_request, daemon=True).start()
        return send_request(OutboundRequest(1, f"https://{host}/", b"", ())).status

    with TCPServer(("127.0.0.1", 0), Proxy) as proxy:
        monkeypatch.setenv("SSL_CERT_FILE", str(ca))
        monkeypatch.setenv("https_proxy", f"http://a:b@127.0.0.1:{proxy.server_address[1]}")
        monkeypatch.setenv("no_proxy", "other.example")
        assert send("127.0.0.1") == 501
        with pytest.raises(OutboundError, match="mismatch"):
            send("[2001:db8::1]:8443")
        with pytest.raises(OutboundError, match="status 403"):
            send("127.0.0.1:25")
    assert tunnels[:2] == [("127.0.0.1:443", "Basic YTpi"), ("[2001:db8::1]:8443", "Basic YTpi")]


@pytest.mark.integration
def test_backups_to_s3_trust_an_intermediate_ca(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_modules("s3fs")
    cert, key, ca = trust_only_intermediate(directory)
    for name, value in {"CA_BUNDLE": ca, "ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b", "MAX_ATTEMPTS": 1}.items():
        monkeypatch.setenv(f"AWS_{name}", str(value))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with TCPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        server.socket = server_context(cert, key).wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            with pytest.raises(S3Error, match=r"Unsupported method|Not Implemented"):  # The handshake worked.
                S3Client(f"https://127.0.0.1:{server.server_address[1]}").delete("s3://bucket/key")
        finally:
            server.shutdown()


def test_refused_certificate_is_loaded_once_it_becomes_valid(
    directory: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    security = load(directory)
    set_validity(directory, "node-0.pem", -1, 2)
    with monkeypatch.context() as patch:
        patch.setattr("quorate.common.security.validity.date_problem", lambda _: "is not valid yet")
        assert security.reload(force=False) and security.reload(force=False)
    assert caplog.text.count("cannot reload the certificates of listen.peer") == 1
    assert not security.reload(force=False) and security.tls["peer"].expiry_s < in_days(3).timestamp()


@pytest.mark.parametrize("serials", [[], [7]])
def test_outdated_list_replaces_a_current_one_only_to_revoke_more(directory: Path, serials: list[int]) -> None:
    security, authority = load(directory), CertificateAuthority.open(directory)
    entries = [x509.RevokedCertificateBuilder(serial, in_days(-2)).build() for serial in serials]
    builder = x509.CertificateRevocationListBuilder(
        authority._certificate.subject, in_days(-2), in_days(-1), [], entries
    )
    (directory / "crl.pem").write_bytes(builder.sign(authority._key, hashes.SHA256()).public_bytes(PEM))
    assert bool(security.reload()) == (not serials)
    assert security.crl_status()["peer"].revoked == len(serials)
