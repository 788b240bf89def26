"""Tests for `quorate certs revoke`, and for loading, reloading and enforcing `tls.crl`."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from quorate.common.security.ca import load_certificate
from quorate.common.security.revocation import format_serial
from quorate.node.config.config import make_config
from quorate.node.security.context import SecurityContext
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.storage.disk.api import Disk
from quorate.storage.disk.memory import MemoryDisk
from tests.support.cli.certs import certs, certs_error
from tests.support.deadlines import scaled
from tests.support.net.tls_echo_server import HOST, ann_client_context, serving


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    for arguments in (("authority", "paris"), ("node", "0", HOST), ("client", "ann"), ("client", "bob")):
        certs(tmp_path, *arguments)
    return tmp_path


def load(directory: Path, client_ca: str = "ca.pem", disk: Disk | None = None) -> SecurityContext:
    files = {"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem", "client_ca": client_ca, "crl": "crl.pem"}
    settings = {"cluster": "paris", "node": 0, "data": str(directory / "data"), "members": {"0": f"{HOST}:3181"}}
    tls = {name: str(directory / file) for name, file in files.items()}
    return SecurityContext.from_config(
        make_config({**settings, "services": ["etcd"], "tls": tls}), disk or MemoryDisk()
    )


def is_revoked(security: SecurityContext, path: Path) -> bool:
    der = ssl.PEM_cert_to_DER_cert(path.read_text())
    [verdict] = {files.credentials.revocation_reason(der) is not None for files in security.tls.values()}
    return verdict


@pytest.mark.parametrize("target", ["ann", "client-ann", "file", "serial"])
def test_certificate_can_be_revoked_after_its_renewal(directory: Path, target: str) -> None:
    stolen, renewed = directory / "stolen.crt", directory / "client-ann.pem"
    shutil.copy(renewed, stolen)
    serial = format_serial(load_certificate(stolen).serial_number)
    certs(directory, "client", "ann")
    output = certs(directory, "revoke", *{"file": [str(stolen)], "serial": ["--serial", serial]}.get(target, [target]))
    security = load(directory)
    assert is_revoked(security, stolen) and not is_revoked(security, directory / "client-bob.pem")
    assert is_revoked(security, renewed) == ("ann" in target) == ("not revoked" not in output)
    assert next(line for line in certs(directory, "list").splitlines() if serial in line).endswith("REVOKED")


def test_revocations_accumulate_and_errors_change_nothing(directory: Path) -> None:
    (directory / "crl.pem").unlink()
    assert "check the number" in certs(directory, "revoke", "--serial", "0a:bc")
    certs(directory, "revoke", "ann", "ann")
    certs(directory, "operator", "bob", "--observer")
    certs(directory / "other", "authority", "paris")
    certs(directory / "other", "client", "eve")
    assert "ambiguous" in certs_error(directory, "revoke", "bob")
    assert "neither a file nor a name" in certs_error(directory, "revoke", "client-bob", "eve")
    assert "cannot revoke itself" in certs_error(directory, "revoke", "ca.pem")
    assert "not issued by" in certs_error(directory, "revoke", "other/client-eve.pem")
    assert certs(directory, "list").count("REVOKED") == 2
    shutil.copy(directory / "other/crl.pem", directory)
    assert "bad signature" in certs_error(directory, "revoke", "ann")


@pytest.mark.parametrize("problem", ["bad signature", "not a trusted CA", "not a revocation list", "cannot be read"])
def test_unusable_list_is_refused_and_the_previous_one_stays(directory: Path, problem: str) -> None:
    certs(directory, "revoke", "ann")
    security, path = load(directory), directory / "crl.pem"
    certs(directory / "other", "authority", "paris" if problem == "bad signature" else "rome")
    content = (directory / "other/crl.pem").read_bytes()
    path.write_bytes(content[:100] if problem == "not a revocation list" else content)
    if problem == "cannot be read":
        path.unlink()
    context = security.tls["etcd"].credentials.context
    [error] = security.reload()
    assert problem in error and security.crl_status()["etcd"].error == error
    assert is_revoked(security, directory / "client-ann.pem")
    assert security.tls["etcd"].credentials.context is not context, "the certificates must still be reloaded"
    with pytest.raises(OSError, match=f"tls.crl: .*{problem}"):
        load(directory)


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("encoding", ["PEM", "DER"])
def test_outdated_openssl_list_revokes_only_its_own_entries(
    directory: Path, encoding: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The client CA has the name of the cluster's CA, and also lists the serial number of the node's certificate."""
    (directory / "ca.cnf").write_text("[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n")
    (directory / "index").touch()
    new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    ca = "ca -config ca.cnf -cert own.crt -keyfile own.key"
    serial = load_certificate(directory / "node-0.pem").serial_number
    for command in (
        f"{new} -subj /CN=paris -keyout own.key -out own.crt",
        f"{new} -subj /CN=eve -keyout eve.key -out eve.crt -CA own.crt -CAkey own.key -set_serial {serial}",
        f"{new} -subj /CN=joe -keyout joe.key -out joe.crt -CA own.crt -CAkey own.key",
        f"{ca} -revoke eve.crt",
        f"{ca} -gencrl -crl_lastupdate 20200101000000Z -crl_nextupdate 20200201000000Z -out own.crl",
        f"crl -in own.crl -outform {encoding} -out own.out",
    ):
        subprocess.run(["openssl", *command.split()], cwd=directory, check=True, capture_output=True)
    certs(directory, "revoke", "ann")
    first = (directory / "crl.pem").read_bytes() if encoding == "PEM" else b""
    (directory / "crl.pem").write_bytes(first + (directory / "own.out").read_bytes())
    security = load(directory, client_ca="own.crt")
    verdicts = [
        is_revoked(security, directory / name) for name in ("eve.crt", "joe.crt", "node-0.pem", "client-ann.pem")
    ]
    assert verdicts == [True, False, False, encoding == "PEM"]
    assert "past its next-update time" in caplog.text


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_revoked_certificate_cannot_resume_its_session(directory: Path, version: ssl.TLSVersion) -> None:
    security, context = load(directory), ann_client_context(directory)
    context.maximum_version = version
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF  # `unwrap` must receive the server's close_notify.

    def connect(port: int, session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bool | None]:
        with (
            socket.create_connection((HOST, port), scaled(10)) as raw,
            context.wrap_socket(raw, server_hostname=HOST, session=session) as tls,
        ):
            tls.sendall(b"x")
            if not tls.recv(1):
                raise ConnectionResetError
            result = tls.session, tls.session_reused
            tls.unwrap()
            return result

    async def scenario() -> None:
        async with serving(security.tls["etcd"].credentials) as (port, seen):
            session, _ = await asyncio.to_thread(connect, port, None)
            session, was_resumed = await asyncio.to_thread(connect, port, session)
            assert was_resumed
            certs(directory, "revoke", "ann")
            security.reload(force=False)  # This keeps the TLS context, which can still decrypt the session ticket.
            with pytest.raises(OSError):
                await asyncio.to_thread(connect, port, session)
            assert len(seen) == 2

    asyncio.run(scenario())


@pytest.mark.parametrize("origin", ["backup", "copy of the CA"])
def test_stale_list_cannot_undo_a_revocation(directory: Path, origin: str) -> None:
    copy = Path(shutil.copytree(directory, directory / "copy"))
    certs(directory, "revoke", "ann")
    security = load(directory)
    if origin == "copy of the CA":
        certs(copy, "revoke", "bob")
    shutil.copy(copy / "crl.pem", directory)
    [error] = security.reload()
    assert "not newer" in error and is_revoked(security, directory / "client-ann.pem")


@pytest.mark.parametrize("loaded_by", ["start", "reload"])
def test_stale_list_is_refused_after_a_restart(directory: Path, loaded_by: str) -> None:
    disk, path = MemoryDisk(), directory / "crl.pem"
    stale, security = path.read_bytes(), load(directory, disk=disk)
    certs(directory, "revoke", "ann")
    if loaded_by == "reload":
        assert not security.reload()
    else:
        load(directory, disk=disk)
    newest = path.read_bytes()
    path.write_bytes(stale)
    with pytest.raises(OSError, match=r"tls\.crl: .*would undo the revocation") as raised:
        load(directory, disk=disk)
    [copy] = disk.list("")
    assert f"delete {directory}/data/{copy} " in str(raised.value)
    path.write_bytes(newest)
    assert is_revoked(load(directory, disk=disk), directory / "client-ann.pem")
    path.write_bytes(stale)
    disk.remove(copy)
    assert not is_revoked(load(directory, disk=disk), directory / "client-ann.pem")


def test_list_is_enforced_although_the_disk_is_full(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    security = load(directory, disk=SimulatedDisk(capacity_bytes=0))
    certs(directory, "revoke", "ann")
    assert not security.reload() and is_revoked(security, directory / "client-ann.pem")
    assert "a restart may accept an older revocation list" in caplog.text


def test_newer_list_can_drop_an_entry(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    copy = Path(shutil.copytree(directory, directory / "copy"))
    certs(directory, "revoke", "ann")
    security = load(directory)
    certs(copy, "revoke", "bob")
    certs(copy, "revoke", "bob")
    shutil.copy(copy / "crl.pem", directory)
    assert not security.reload() and not is_revoked(security, directory / "client-ann.pem")
    assert "no longer revokes 1 " in caplog.text


@pytest.mark.integration
def test_list_of_a_ca_is_needed_until_the_ca_is_removed(directory: Path) -> None:
    new = directory / "new"
    certs(new, "authority", "paris")
    certs(new, "node", "0", HOST)
    certs(directory, "revoke", "ann")
    for name in ("ca.pem", "crl.pem"):
        (directory / name).write_bytes((new / name).read_bytes() + (directory / name).read_bytes())
    disk = MemoryDisk()
    security = load(directory, disk=disk)
    shutil.copy(new / "crl.pem", directory)  # A file that is truncated after its first list is the same.
    [error] = security.reload(force=False)
    assert "has no list of" in error and is_revoked(security, directory / "client-ann.pem")
    shutil.copy(new / "ca.pem", directory)
    assert security.reload() and is_revoked(security, directory / "client-ann.pem"), "the node still needs the old CA"
    for name in ("node-0.pem", "node-0.key"):
        shutil.copy(new / name, directory)
    assert load(directory, disk=disk).crl_status()["etcd"].revoked == 0, "a node that restarts at this point"
    assert not security.reload(force=False) and security.crl_status()["etcd"].revoked == 0


def test_list_is_read_again_after_its_permissions_change(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    security, path = load(directory), directory / "crl.pem"
    changed_ns = path.stat().st_ctime_ns
    while path.stat().st_ctime_ns == changed_ns:  # File times advance in ticks.
        path.chmod(0o640)
    with caplog.at_level("INFO"):
        security.reload(force=False)
    assert "reloaded the revocation list" in caplog.text


@pytest.mark.parametrize("change", ["revocation", "removal of the CA", "renewal"])
def test_handshake_in_progress_is_checked_against_the_reloaded_files(directory: Path, change: str) -> None:
    security, incoming, outgoing = load(directory), ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = ann_client_context(directory).wrap_bio(incoming, outgoing, server_hostname=HOST)
    if change == "revocation":
        certs(directory, "revoke", "ann")
    elif change == "removal of the CA":
        certs(directory / "new", "authority", "paris")
        certs(directory / "new", "node", "0", HOST)
        for name in ("ca.pem", "crl.pem", "node-0.pem", "node-0.key"):
            shutil.copy(directory / "new" / name, directory)

    async def scenario() -> None:
        async with serving(security.tls["etcd"].credentials) as (port, seen):
            reader, writer = await asyncio.open_connection(HOST, port)
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                    break
                writer.write(outgoing.read())
                incoming.write(await reader.read(1 << 16))
            assert not security.reload()  # The client has not yet sent its certificate.
            writer.write(outgoing.read())
            await reader.read(1)
            writer.close()
            assert bool(seen) == (change == "renewal")

    asyncio.run(scenario())
