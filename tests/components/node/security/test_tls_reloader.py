"""Tests for loading and reloading the PEM files of `[tls]`, including the errors for unusable files."""

from __future__ import annotations

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from quorate.common.security.ca import CertificateAuthority, _new_builder, load_certificate
from quorate.node.config.security import TlsConfig
from quorate.node.security.tls_reloader import ClientCertPolicy, TlsFiles

DAY_S = 86_400


def test_expiry_is_updated_after_a_certificate_is_renewed(tmp_path: Path) -> None:
    authority = CertificateAuthority.create(tmp_path, "lab", 3650)
    cert = authority.issue("node", "0", ["127.0.0.1"], 10)
    files = TlsFiles("etcd", TlsConfig(cert, cert.with_suffix(".key")), ClientCertPolicy.CLIENTS)
    old_expiry_s = files.expiry_s
    authority.issue("node", "0", ["127.0.0.1"], 30)
    files.refresh()
    assert round((files.expiry_s - old_expiry_s) / DAY_S) == 20


def test_trusted_certificate_format_is_rejected_and_the_old_context_kept(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """OpenSSL accepts its own TRUSTED CERTIFICATE format, but the parser that reads the expiry date does not."""
    cert = CertificateAuthority.create(tmp_path, "lab", 2).issue("node", "0", ["127.0.0.1"], 1)
    tls = TlsConfig(cert, cert.with_suffix(".key"))
    files = TlsFiles("etcd", tls, ClientCertPolicy.CLIENTS)
    context = files.credentials.context
    cert.write_text(cert.read_text().replace(" CERTIFICATE", " TRUSTED CERTIFICATE"))
    files.refresh()
    assert files.credentials.context is context
    assert "cannot reload the certificates of listen.etcd, keeping the previous ones" in caplog.text
    with pytest.raises(OSError, match=r"tls.cert: .* does not contain a certificate"):
        TlsFiles("etcd", tls, ClientCertPolicy.CLIENTS)


def revocation_list_pem() -> bytes:
    """Return a revocation list, which OpenSSL accepts as a CA file although it contains no certificates."""
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateRevocationListBuilder(x509.Name([]), now, now + datetime.timedelta(days=1))
    revoked = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return revoked.public_bytes(serialization.Encoding.PEM)


def test_ca_file_without_certificates_is_rejected_and_the_old_context_kept(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    CertificateAuthority.create(tmp_path, "paris", 2).issue("node", "0", ["127.0.0.1"], 1)
    tls = TlsConfig(tmp_path / "node-0.pem", tmp_path / "node-0.key", client_ca=tmp_path / "ca.pem")
    files = TlsFiles("etcd", tls, ClientCertPolicy.CLIENTS)
    context = files.credentials.context
    (tmp_path / "ca.pem").write_bytes(revocation_list_pem())
    files.refresh()
    assert files.credentials.context is context
    assert "cannot reload the certificates of listen.etcd, keeping the previous ones" in caplog.text
    with pytest.raises(OSError, match="contains no readable certificate"):
        TlsFiles("etcd", tls, ClientCertPolicy.CLIENTS)


def test_certificate_of_the_own_intermediate_ca_stays_trusted_as_long_as_its_root(tmp_path: Path) -> None:
    """Otherwise every reload closes the connections between nodes, and aborts the snapshots that they are sending."""
    root = CertificateAuthority.create(tmp_path, "lab", 2)
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=issuing")
    intermediate = (
        _new_builder(name, load_certificate(tmp_path / "ca.pem").subject, key.public_key(), 2)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(root._key, hashes.SHA256())
    )
    authority = CertificateAuthority(tmp_path, intermediate, key)
    cert, peer_cert = (authority.issue("node", node, ["127.0.0.1"], 1) for node in "01")
    cert.write_bytes(cert.read_bytes() + intermediate.public_bytes(serialization.Encoding.PEM))
    peer_der = load_certificate(peer_cert).public_bytes(serialization.Encoding.DER)
    tls = TlsConfig(cert, cert.with_suffix(".key"), ca=tmp_path / "ca.pem")
    files = TlsFiles("peer", tls, ClientCertPolicy.NODES)
    assert not files.refresh(force=True) and files.credentials.is_trusted(peer_der)
    CertificateAuthority.create(tmp_path / "new", "lab", 2)
    (tmp_path / "new" / "ca.pem").replace(tmp_path / "ca.pem")
    assert not files.refresh() and not files.credentials.is_trusted(peer_der)
