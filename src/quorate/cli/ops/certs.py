"""`quorate certs`: creates a certificate authority and issues certificates, for users without their own PKI."""

from __future__ import annotations

import datetime
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from click.decorators import FC

from quorate.cli.common.errors import CliError
from quorate.cli.common.tables import render_table
from quorate.common.security.ca import (
    CA_FILE_STEM,
    CRL_FILE,
    CertificateAuthority,
    CertificateError,
    CertificateInfo,
    describe_certificate,
    list_certificates,
    load_certificate,
)
from quorate.common.security.certificate_identity import EXPIRY_WARNING_S, IDENTITY_KINDS, IdentityKind
from quorate.common.security.revocation import RevocationList, RevocationListError, format_serial, parse_serial

DEFAULT_CERTS_DIR = Path("quorate-certs")
CA_VALIDITY_DAYS = 3650
NODE_VALIDITY_DAYS = 365
USER_VALIDITY_DAYS = 90

EPILOG = """\b
Create a CA and certificates for three nodes and a client:
  quorate certs authority production
  quorate certs node 0 db1.example 10.0.0.1
  quorate certs node 1 db2.example 10.0.0.2
  quorate certs node 2 db3.example 10.0.0.3
  quorate certs client ann

Give each node and client ca.pem and its own certificate and key. Do not distribute ca.key, and preferably keep it
offline: anyone who has it can impersonate any node or user.
"""

directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_CERTS_DIR,
    show_default=True,
    metavar="DIR",
    help="Directory that contains the certificates.",
)


def days_option(default: int) -> Callable[[FC], FC]:
    return click.option(
        "--days",
        type=click.IntRange(1, 36500),
        metavar="N",
        default=default,
        show_default=True,
        help="Validity period in days.",
    )


@click.group(epilog=EPILOG)
def certs() -> None:
    """Create and revoke certificates for nodes, clients and operators."""


@certs.command()
@click.argument("cluster")
@directory_option
@days_option(CA_VALIDITY_DAYS)
def authority(cluster: str, directory: Path, days: int) -> None:
    """Create the certificate authority for a cluster.

    CLUSTER is the cluster name in the nodes' configuration.
    """
    with _translate_errors(directory):
        CertificateAuthority.create(directory, cluster, days)
    click.echo(f"{directory / CA_FILE_STEM}.pem  copy this to every node and client")
    click.echo(f"{directory / CA_FILE_STEM}.key  keep this secret: it signs certificates")
    click.echo(f"{directory / CRL_FILE} the list of revoked certificates, for tls.crl on every node")


@certs.command()
@click.argument("node_id", metavar="NODE", type=click.IntRange(0))
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@directory_option
@days_option(NODE_VALIDITY_DAYS)
def node(node_id: int, hosts: tuple[str, ...], directory: Path, days: int) -> None:
    """Issue a node certificate.

    NODE is the node ID, and each HOST is a host name or IP address of the node. Run the command again to renew the
    certificate or change its hosts.
    """
    _issue(directory, "node", str(node_id), hosts, days)


@certs.command("data-node")
@click.argument("node_id", metavar="NODE", type=click.IntRange(0))
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@directory_option
@days_option(NODE_VALIDITY_DAYS)
def data_node(node_id: int, hosts: tuple[str, ...], directory: Path, days: int) -> None:
    """Issue a certificate for a data node.

    Its holder can join as the data node NODE, host shards and remove itself, but cannot act as a core node or an
    operator. No HOST may be a name by which clients reach core nodes.
    """
    _issue(directory, "data-node", str(node_id), hosts, days)


@certs.command()
@click.argument("name")
@directory_option
@days_option(USER_VALIDITY_DAYS)
def client(name: str, directory: Path, days: int) -> None:
    """Issue a client certificate.

    NAME is the user name in the etcd API.
    """
    _issue(directory, "client", name, (), days)


@certs.command()
@click.argument("name")
@click.option("--observer", is_flag=True, help="Grant read-only access.")
@directory_option
@days_option(USER_VALIDITY_DAYS)
def operator(name: str, observer: bool, directory: Path, days: int) -> None:
    """Issue a certificate for a cluster operator."""
    _issue(directory, "observer" if observer else "operator", name, (), days)


@certs.command()
@click.argument("targets", metavar="[NAME|FILE]...", nargs=-1)
@click.option(
    "--serial", "serials", metavar="HEX", multiple=True, help="Revoke the certificate with this serial number."
)
@directory_option
def revoke(targets: tuple[str, ...], serials: tuple[str, ...], directory: Path) -> None:
    """Add certificates to the revocation list, crl.pem.

    A NAME, such as client-shop or shop, revokes all of that holder's certificates, including those that a renewal has
    replaced. A FILE or --serial revokes only one. Afterwards, install crl.pem as tls.crl on every node.
    """
    if not targets and not serials:
        raise click.UsageError("Give a name, a certificate file or --serial.")
    with _translate_errors(directory):
        ca, known = CertificateAuthority.open(directory), list_certificates(directory)
        chosen: dict[int, CertificateInfo | None] = {}
        for text in serials:
            if (serial := parse_serial(text)) is None:
                raise click.BadParameter(f"{text!r} is not a hexadecimal serial number", param_hint="--serial")
            chosen[serial] = next((certificate for certificate in known if certificate.serial == serial), None)
        for target in targets:
            chosen |= {certificate.serial: certificate for certificate in _select(ca, known, target)}
        count = ca.revoke(chosen)
        revoked = _revoked_serials(directory)
    for serial, found in chosen.items():
        holder = f"which is not in {directory}: check the number" if found is None else _format_subject(found)
        click.echo(f"revoked {format_serial(serial)}, {holder}")
    holders = {found.identity for found in chosen.values() if found is not None and found.identity is not None}
    for other in known:
        if other.identity in holders and other.serial not in revoked:
            click.echo(f"not revoked: {other.path}, another certificate of {_format_subject(other)}")
    click.echo(f"Install {directory / CRL_FILE} ({count} revoked in total) as tls.crl on every node.")


def _select(ca: CertificateAuthority, known: list[CertificateInfo], target: str) -> list[CertificateInfo]:
    """Return the certificates that a holder's name or a file stands for."""
    by_name = [c for c in known if c.identity is not None and target in (c.identity.file_stem, c.identity.name)]
    if len(names := sorted({c.identity.file_stem for c in by_name if c.identity is not None})) > 1:
        raise CliError(f"{target} is ambiguous: use {' or '.join(names)}.")
    path = next((path for path in (Path(target), ca.directory / target) if path.is_file()), None)
    candidates = by_name or ([] if path is None else [describe_certificate(path)])
    if not candidates:
        raise CliError(f"{target} is neither a file nor a name in {ca.directory}. See `quorate certs list`.")
    for certificate in candidates:
        if not ca.has_issued(load_certificate(certificate.path)):
            raise CliError(f"{certificate.path} was not issued by the CA in {ca.directory}.")
    return candidates


def _revoked_serials(directory: Path) -> list[int]:
    if not (directory / CRL_FILE).exists():
        return []
    revocations = RevocationList(directory / CRL_FILE, [load_certificate(directory / f"{CA_FILE_STEM}.pem")])
    return [entry.serial_number for crl in revocations.lists for entry in crl]


@certs.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print the certificates as JSON.")
@directory_option
def list_(directory: Path, as_json: bool) -> None:
    """List certificates with their serial numbers, expiry dates and revocations."""
    with _translate_errors(directory):
        certificates, revoked = list_certificates(directory), _revoked_serials(directory)
    if not certificates:
        raise CliError(f"{directory} contains no certificates. Start with `quorate certs authority NAME`.")
    if as_json:
        described = [
            {
                "file": str(certificate.path.relative_to(directory)),
                "kind": certificate.identity and certificate.identity.kind,
                "name": certificate.identity and certificate.identity.name,
                "hosts": certificate.hosts,
                "serial": format_serial(certificate.serial),
                "not_after": certificate.not_after.isoformat(),
                "revoked": certificate.serial in revoked,
            }
            for certificate in certificates
        ]
        click.echo(json.dumps({"certificates": described, "revoked_serials": [*map(format_serial, revoked)]}, indent=2))
        return
    now = datetime.datetime.now(datetime.UTC)
    rows = [
        [
            str(certificate.path.relative_to(directory)),
            _format_subject(certificate),
            ", ".join(certificate.hosts) or "-",
            format_serial(certificate.serial),
            "REVOKED" if certificate.serial in revoked else _format_expiry(certificate, now),
        ]
        for certificate in certificates
    ]
    listed = {certificate.serial for certificate in certificates}
    rows += [["-", "-", "-", format_serial(serial), "REVOKED"] for serial in revoked if serial not in listed]
    click.echo(render_table(["file", "for", "hosts", "serial", "valid until"], rows))


def _issue(directory: Path, kind: IdentityKind, name: str, hosts: tuple[str, ...], days: int) -> None:
    assert kind in IDENTITY_KINDS
    with _translate_errors(directory):
        path = CertificateAuthority.open(directory).issue(kind, name, hosts, days)
    click.echo(f"{path}\n{path.with_suffix('.key')}")


def _format_subject(certificate: CertificateInfo) -> str:
    if certificate.identity is None:
        return "the authority" if certificate.path.stem == CA_FILE_STEM else "-"
    return f"{certificate.identity.kind} {certificate.identity.name}"


def _format_expiry(certificate: CertificateInfo, now: datetime.datetime) -> str:
    day = f"{certificate.not_after:%Y-%m-%d}"
    if certificate.not_after <= now:
        return f"{day}, EXPIRED"
    return f"{day}, expires soon" if certificate.not_after - now < datetime.timedelta(seconds=EXPIRY_WARNING_S) else day


@contextmanager
def _translate_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except (CertificateError, RevocationListError) as error:
        raise CliError(str(error)) from error
    except FileNotFoundError as error:
        raise CliError(
            f"{error.filename} does not exist. Create a CA with `quorate certs authority NAME --dir {directory}`."
        ) from error
