"""The PEM files of `[tls]`: what cannot be used is explained, at the start and while a node runs."""

from __future__ import annotations

import datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from quorate.node.config.security import TlsConfig
from quorate.node.security.tls_reloader import TlsFiles, Visitors
from quorate.security.ca import Authority

DAY_S = 86_400


def test_the_end_of_a_renewed_certificate(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path, "lab", 3650)
    cert = authority.issue("node", "0", ["127.0.0.1"], 10)
    files = TlsFiles("etcd", TlsConfig(cert, cert.with_suffix(".key")), Visitors.CLIENTS)
    first_s = files.end_s
    authority.issue("node", "0", ["127.0.0.1"], 30)
    files.refresh()
    assert round((files.end_s - first_s) / DAY_S) == 20


def test_a_certificate_in_openssls_own_form_is_explained_and_changes_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """OpenSSL takes it, and what reads the end of a certificate does not."""
    cert = Authority.create(tmp_path, "lab", 2).issue("node", "0", ["127.0.0.1"], 1)
    tls = TlsConfig(cert, cert.with_suffix(".key"))
    files = TlsFiles("etcd", tls, Visitors.CLIENTS)
    context = files.credentials.context
    cert.write_text(cert.read_text().replace(" CERTIFICATE", " TRUSTED CERTIFICATE"))
    files.refresh()
    assert files.credentials.context is context
    assert "the new certificates of listen.etcd are not used" in caplog.text
    with pytest.raises(OSError, match=r"tls.cert: .* holds no certificate"):
        TlsFiles("etcd", tls, Visitors.CLIENTS)


def revocations() -> bytes:
    """A file that OpenSSL takes for one of authorities, and that holds none."""
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateRevocationListBuilder(x509.Name([]), now, now + datetime.timedelta(days=1))
    revoked = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return revoked.public_bytes(serialization.Encoding.PEM)


def test_a_file_without_authorities_is_explained_and_changes_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    Authority.create(tmp_path, "paris", 2).issue("node", "0", ["127.0.0.1"], 1)
    tls = TlsConfig(tmp_path / "node-0.pem", tmp_path / "node-0.key", client_ca=tmp_path / "ca.pem")
    files = TlsFiles("etcd", tls, Visitors.CLIENTS)
    context = files.credentials.context
    (tmp_path / "ca.pem").write_bytes(revocations())
    files.refresh()
    assert files.credentials.context is context
    assert "the new certificates of listen.etcd are not used" in caplog.text
    with pytest.raises(OSError, match="holds no certificate that can be read"):
        TlsFiles("etcd", tls, Visitors.CLIENTS)
