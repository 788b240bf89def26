"""`quorate certs`: what it makes is what TLS takes, and nothing else."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

import pytest
from click.testing import CliRunner
from cryptography import x509

from quorate.cli.main import main
from quorate.security.ca import holder_of, load
from quorate.security.certificate_identity import Holder


def certs(folder: Path, *arguments: str) -> str:
    result = CliRunner().invoke(main, ["certs", *arguments, "--folder", str(folder)])
    assert result.exit_code == 0, result.output
    return result.output


def refused(folder: Path, *arguments: str) -> str:
    result = CliRunner().invoke(main, ["certs", *arguments, "--folder", str(folder)])
    assert result.exit_code == 1
    return result.output


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "certs"
    certs(folder, "authority", "production")
    certs(folder, "node", "0", "db1.example", "10.0.0.1")
    return folder


def context(folder: Path, side: int, name: str) -> ssl.SSLContext:
    made = ssl.SSLContext(side)
    made.load_verify_locations(folder / "ca.pem")
    made.load_cert_chain(folder / f"{name}.pem", folder / f"{name}.key")
    made.verify_mode = ssl.CERT_REQUIRED
    return made


def shake_hands(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> ssl.SSLObject:
    """In memory; the server's end, once both are content.  Raises ssl.SSLError."""
    ways = [ssl.MemoryBIO(), ssl.MemoryBIO()]
    here = server.wrap_bio(ways[0], ways[1], server_side=True)
    there = client.wrap_bio(ways[1], ways[0], server_hostname=host)
    waiting = [there, here]
    while waiting:
        end = waiting.pop(0)
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            waiting.append(end)
    # In TLS 1.3 a client is content before its own certificate was looked at.
    here.write(b"welcome")
    assert there.read() == b"welcome"
    return here


def test_a_node_and_a_client_trust_one_another(folder: Path) -> None:
    certs(folder, "client", "ann")
    server = context(folder, ssl.PROTOCOL_TLS_SERVER, "node-0")
    for host in ("db1.example", "10.0.0.1"):
        seen = shake_hands(server, context(folder, ssl.PROTOCOL_TLS_CLIENT, "client-ann"), host).getpeercert(True)
        assert seen is not None
        assert holder_of(x509.load_der_x509_certificate(seen)) == Holder("production", "client", "ann")


def test_nobody_takes_a_node_for_another_host(folder: Path) -> None:
    server = context(folder, ssl.PROTOCOL_TLS_SERVER, "node-0")
    with pytest.raises(ssl.SSLCertVerificationError, match="db2"):
        shake_hands(server, context(folder, ssl.PROTOCOL_TLS_CLIENT, "node-0"), "db2.example")


def test_a_client_cannot_serve(folder: Path) -> None:
    certs(folder, "client", "ann")
    server = context(folder, ssl.PROTOCOL_TLS_SERVER, "client-ann")
    client = context(folder, ssl.PROTOCOL_TLS_CLIENT, "node-0")
    client.check_hostname = False
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        shake_hands(server, client, "db1.example")


def test_another_authority_of_the_same_name_signs_nothing_for_us(folder: Path, tmp_path: Path) -> None:
    other = tmp_path / "other"
    certs(other, "authority", "production")
    certs(other, "client", "ann")
    client = context(other, ssl.PROTOCOL_TLS_CLIENT, "client-ann")
    client.load_verify_locations(folder / "ca.pem")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context(folder, ssl.PROTOCOL_TLS_SERVER, "node-0"), client, "db1.example")


def test_only_their_owner_reads_keys(folder: Path) -> None:
    assert {path.stat().st_mode & 0o777 for path in folder.glob("*.key")} == {0o600}


def test_only_their_owner_changes_them(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        certs(tmp_path / "open", "authority", "paris")
    finally:
        os.umask(before)
    assert [path.stat().st_mode & 0o022 for path in (tmp_path / "open", *(tmp_path / "open").iterdir())] == [0] * 3


def test_again_renews_the_certificate(folder: Path) -> None:
    before = load(folder / "node-0.pem")
    certs(folder, "node", "0", "db9.example", "--days", "2")
    assert load(folder / "node-0.pem").serial_number != before.serial_number
    line = next(line for line in certs(folder, "list").splitlines() if line.startswith("node-0.pem"))
    assert "db9.example" in line and line.endswith(", soon")


def test_no_certificate_outlives_its_authority(tmp_path: Path) -> None:
    certs(tmp_path / "short", "authority", "brief", "--days", "1")
    certs(tmp_path / "short", "client", "ann")
    ends = {load(path).not_valid_after_utc for path in (tmp_path / "short").glob("*.pem")}
    assert len(ends) == 1


def test_refusals_say_what_to_do(folder: Path, tmp_path: Path) -> None:
    assert "authority NAME" in refused(tmp_path / "none", "client", "ann")
    assert "there already" in refused(folder, "authority", "production")
    assert "letters, digits" in refused(folder, "client", "a/b")
    assert "no host of the name" in refused(folder, "node", "1", "a..b")
    (folder / "ca.key").write_text("nonsense")
    assert "no private key" in refused(folder, "client", "ann")
