"""Tests that certificates created by `quorate certs` pass TLS verification only for their intended use."""

from __future__ import annotations

import json
import os
import ssl
from pathlib import Path

import pytest
from cryptography import x509

from quorate.common.security.ca import identity_of, list_certificates, load_certificate
from quorate.common.security.certificate_identity import CertificateIdentity
from tests.support.cli.certs import certs, certs_error


@pytest.fixture
def cert_dir(tmp_path: Path) -> Path:
    cert_dir = tmp_path / "certs"
    certs(cert_dir, "authority", "production")
    certs(cert_dir, "node", "0", "db1.example", "10.0.0.1")
    return cert_dir


def tls_context(cert_dir: Path, side: int, name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(side)
    context.load_verify_locations(cert_dir / "ca.pem")
    context.load_cert_chain(cert_dir / f"{name}.pem", cert_dir / f"{name}.key")
    context.verify_mode = ssl.CERT_REQUIRED
    return context


def handshake(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> ssl.SSLObject:
    """Complete a TLS handshake in memory and return the server side.

    Raises `ssl.SSLError` if either side rejects it.
    """
    buffers = [ssl.MemoryBIO(), ssl.MemoryBIO()]
    server_side = server.wrap_bio(buffers[0], buffers[1], server_side=True)
    client_side = client.wrap_bio(buffers[1], buffers[0], server_hostname=host)
    pending = [client_side, server_side]
    while pending:
        end = pending.pop(0)
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            pending.append(end)
    # In TLS 1.3, the client finishes its handshake before the server has verified the client certificate.
    server_side.write(b"welcome")
    assert client_side.read() == b"welcome"
    return server_side


def test_node_and_client_authenticate_each_other(cert_dir: Path) -> None:
    certs(cert_dir, "client", "ann")
    server = tls_context(cert_dir, ssl.PROTOCOL_TLS_SERVER, "node-0")
    for host in ("db1.example", "10.0.0.1"):
        peer_cert = handshake(server, tls_context(cert_dir, ssl.PROTOCOL_TLS_CLIENT, "client-ann"), host).getpeercert(
            True
        )
        assert peer_cert is not None
        assert identity_of(x509.load_der_x509_certificate(peer_cert)) == CertificateIdentity(
            "production", "client", "ann"
        )


def test_node_certificate_is_rejected_for_other_host(cert_dir: Path) -> None:
    server = tls_context(cert_dir, ssl.PROTOCOL_TLS_SERVER, "node-0")
    with pytest.raises(ssl.SSLCertVerificationError, match="db2"):
        handshake(server, tls_context(cert_dir, ssl.PROTOCOL_TLS_CLIENT, "node-0"), "db2.example")


def test_client_certificate_cannot_be_used_by_server(cert_dir: Path) -> None:
    certs(cert_dir, "client", "ann")
    server = tls_context(cert_dir, ssl.PROTOCOL_TLS_SERVER, "client-ann")
    client = tls_context(cert_dir, ssl.PROTOCOL_TLS_CLIENT, "node-0")
    client.check_hostname = False
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        handshake(server, client, "db1.example")


def test_other_ca_with_same_name_is_not_trusted(cert_dir: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    certs(other, "authority", "production")
    certs(other, "client", "ann")
    client = tls_context(other, ssl.PROTOCOL_TLS_CLIENT, "client-ann")
    client.load_verify_locations(cert_dir / "ca.pem")
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(tls_context(cert_dir, ssl.PROTOCOL_TLS_SERVER, "node-0"), client, "db1.example")


def test_keys_are_readable_only_by_owner(cert_dir: Path) -> None:
    assert {path.stat().st_mode & 0o777 for path in cert_dir.glob("*.key")} == {0o600}


def test_files_are_writable_only_by_owner(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        certs(tmp_path / "open", "authority", "paris")
    finally:
        os.umask(before)
    assert [path.stat().st_mode & 0o022 for path in (tmp_path / "open", *(tmp_path / "open").iterdir())] == [0] * 4


def test_rerunning_command_renews_certificate(cert_dir: Path) -> None:
    before = load_certificate(cert_dir / "node-0.pem")
    certs(cert_dir, "node", "0", "db9.example", "--days", "2")
    assert load_certificate(cert_dir / "node-0.pem").serial_number != before.serial_number
    line = next(line for line in certs(cert_dir, "list").splitlines() if line.startswith("node-0.pem"))
    assert "db9.example" in line and line.endswith(", expires soon")


def test_no_certificate_outlives_its_authority(tmp_path: Path) -> None:
    certs(tmp_path / "short", "authority", "brief", "--days", "1")
    certs(tmp_path / "short", "client", "ann")
    expiry_times = {certificate.not_after for certificate in list_certificates(tmp_path / "short")}
    assert len(expiry_times) == 1


def test_errors_explain_the_problem(cert_dir: Path, tmp_path: Path) -> None:
    assert "authority NAME" in certs_error(tmp_path / "none", "client", "ann")
    assert "already exists" in certs_error(cert_dir, "authority", "production")
    assert "letters, digits" in certs_error(cert_dir, "client", "a/b")
    assert "invalid host name" in certs_error(cert_dir, "node", "1", "a..b")
    (cert_dir / "ca.key").write_text("nonsense")
    assert "does not contain a readable private key" in certs_error(cert_dir, "client", "ann")


def test_list_as_json_includes_revocations_without_a_file(cert_dir: Path) -> None:
    certs(cert_dir, "revoke", "node-0", "--serial", "1234")
    document = json.loads(certs(cert_dir, "list", "--json"))
    by_file = {certificate["file"]: certificate for certificate in document["certificates"]}
    node, certificate = by_file["node-0.pem"], load_certificate(cert_dir / "node-0.pem")
    assert (node["kind"], node["name"], node["hosts"]) == ("node", "0", ["db1.example", "10.0.0.1"])
    assert node["not_after"] == certificate.not_valid_after_utc.isoformat()
    assert (node["revoked"], by_file["ca.pem"]["revoked"]) == (True, False)
    assert {*document["revoked_serials"]} == {node["serial"], "1234"}
