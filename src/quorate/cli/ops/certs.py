"""`quorate certs`: creates a certificate authority and issues certificates, for users without their own PKI."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from click.decorators import FC

from quorate.cli.common.errors import CommandError
from quorate.cli.common.tables import render_table
from quorate.security.ca import CA_FILE_STEM, CertificateAuthority, CertificateError, CertificateInfo, list_certificates
from quorate.security.certificate_identity import EXPIRY_WARNING_S, IDENTITY_KINDS, IdentityKind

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
    """Create certificates for nodes, clients and operators."""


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


@certs.command("list")
@directory_option
def list_(directory: Path) -> None:
    """List certificates and their expiry dates."""
    with _translate_errors(directory):
        certificates = list_certificates(directory)
    if not certificates:
        raise CommandError(f"{directory} contains no certificates. Start with `quorate certs authority NAME`.")
    now = datetime.datetime.now(datetime.UTC)
    rows = [
        [
            certificate.path.name,
            _format_subject(certificate),
            ", ".join(certificate.hosts) or "-",
            _format_expiry(certificate, now),
        ]
        for certificate in certificates
    ]
    click.echo(render_table(["file", "for", "hosts", "valid until"], rows))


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
    except CertificateError as error:
        raise CommandError(str(error)) from error
    except FileNotFoundError as error:
        raise CommandError(
            f"{error.filename} does not exist. Create a CA with `quorate certs authority NAME --dir {directory}`."
        ) from error
