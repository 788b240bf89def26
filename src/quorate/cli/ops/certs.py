"""`quorate certs`: certificates for those who have no authority of their own."""

from __future__ import annotations

import datetime
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from click.decorators import FC

from quorate.cli.common.errors import CommandError
from quorate.cli.common.tables import render_table
from quorate.security.ca import AUTHORITY, Authority, CertificateError, Issued, listed
from quorate.security.certificate_identity import KINDS, RENEWAL_S, Kind

FOLDER = Path("quorate-certs")
AUTHORITY_DAYS = 3650
NODE_DAYS = 365
PERSON_DAYS = 90

EPILOG = """\b
From nothing to certificates for three nodes and a client:
  quorate certs authority production
  quorate certs node 0 db1.example 10.0.0.1
  quorate certs node 1 db2.example 10.0.0.2
  quorate certs node 2 db3.example 10.0.0.3
  quorate certs client ann
\b
Each node gets ca.pem and its own two files; a client gets ca.pem and its own two. ca.key stays here,
or better on a machine without a network: whoever has it can be anybody.
"""

folder_option = click.option(
    "--folder",
    type=click.Path(path_type=Path, file_okay=False),
    default=FOLDER,
    show_default=True,
    metavar="DIR",
    help="Where the certificates are.",
)


def days_option(default: int) -> Callable[[FC], FC]:
    return click.option(
        "--days",
        type=click.IntRange(1, 36500),
        metavar="N",
        default=default,
        show_default=True,
        help="How long it is valid.",
    )


@click.group(epilog=EPILOG)
def certs() -> None:
    """Make certificates for nodes, clients and operators."""


@certs.command()
@click.argument("cluster")
@folder_option
@days_option(AUTHORITY_DAYS)
def authority(cluster: str, folder: Path, days: int) -> None:
    """Make the certificate authority of CLUSTER, the name in its nodes' settings."""
    with _explained(folder):
        Authority.create(folder, cluster, days)
    click.echo(f"{folder / AUTHORITY}.pem  for every node and client")
    click.echo(f"{folder / AUTHORITY}.key  keep it secret: it signs certificates")


@certs.command()
@click.argument("node_id", metavar="NODE", type=click.IntRange(0))
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@folder_option
@days_option(NODE_DAYS)
def node(node_id: int, hosts: tuple[str, ...], folder: Path, days: int) -> None:
    """Make the certificate of a node. NODE is its id, each HOST a name or address where others reach it.

    Run it again to renew the certificate, or to change its hosts.
    """
    _issue(folder, "node", str(node_id), hosts, days)


@certs.command()
@click.argument("name")
@folder_option
@days_option(PERSON_DAYS)
def client(name: str, folder: Path, days: int) -> None:
    """Make the certificate of a client. To etcd's API, NAME is the user."""
    _issue(folder, "client", name, (), days)


@certs.command()
@click.argument("name")
@click.option("--observer", is_flag=True, help="May look, and change nothing.")
@folder_option
@days_option(PERSON_DAYS)
def operator(name: str, observer: bool, folder: Path, days: int) -> None:
    """Make the certificate of somebody who runs the cluster."""
    _issue(folder, "observer" if observer else "operator", name, (), days)


@certs.command("list")
@folder_option
def list_(folder: Path) -> None:
    """Show the certificates of a folder, and when they end."""
    with _explained(folder):
        issued = listed(folder)
    if not issued:
        raise CommandError(f"{folder} holds no certificates. `quorate certs authority NAME` makes the first.")
    now = datetime.datetime.now(datetime.UTC)
    rows = [[each.path.name, _holder(each), ", ".join(each.hosts) or "-", _end(each, now)] for each in issued]
    click.echo(render_table(["file", "for", "hosts", "valid until"], rows))


def _issue(folder: Path, kind: Kind, name: str, hosts: tuple[str, ...], days: int) -> None:
    assert kind in KINDS
    with _explained(folder):
        path = Authority.open(folder).issue(kind, name, hosts, days)
    click.echo(f"{path}\n{path.with_suffix('.key')}")


def _holder(issued: Issued) -> str:
    if issued.holder is None:
        return "the authority" if issued.path.stem == AUTHORITY else "-"
    return f"{issued.holder.kind} {issued.holder.name}"


def _end(issued: Issued, now: datetime.datetime) -> str:
    day = f"{issued.not_after:%Y-%m-%d}"
    if issued.not_after <= now:
        return f"{day}, EXPIRED"
    return f"{day}, soon" if issued.not_after - now < datetime.timedelta(seconds=RENEWAL_S) else day


@contextmanager
def _explained(folder: Path) -> Iterator[None]:
    try:
        yield
    except CertificateError as error:
        raise CommandError(str(error)) from error
    except FileNotFoundError as error:
        raise CommandError(
            f"{error.filename} is not there. `quorate certs authority NAME --folder {folder}` makes an authority."
        ) from error
