"""`quorate certs`: creates a certificate authority and issues certificates, for users without their own PKI."""

from __future__ import annotations

import datetime
import json
import os
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from click.decorators import FC

from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath, split_arguments
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.config_template import render_host_config
from quorate.cli.ops.hosts.directories import WHEEL_PATTERN, ClusterDirectories, peer_address
from quorate.common.docs_links import docs_help
from quorate.common.security.ca import (
    CA_FILE_STEM,
    CRL_FILE,
    CertificateAuthority,
    CertificateError,
    CertificateInfo,
    check_application_name,
    check_name,
    describe_certificate,
    list_certificates,
    load_certificate,
)
from quorate.common.security.certificate_identity import (
    EXPIRY_WARNING_S,
    IDENTITY_KINDS,
    CertificateIdentity,
    IdentityKind,
)
from quorate.common.security.ip_addresses import is_loopback
from quorate.common.security.revocation import RevocationList, RevocationListError, format_serial, parse_serial
from quorate.common.user_files import expand_home
from quorate.node.config.config import ConfigError, make_config

DEFAULT_CERTS_DIR = Path("quorate-certs")
CA_VALIDITY_DAYS = 3650
NODE_VALIDITY_DAYS = 365
USER_VALIDITY_DAYS = 90

EPILOG = """\b
Prepare three hosts, an operator and an application:
  quorate certs cluster production db1 db2 db3 --operator ann --client shop

\b
Or create only a CA and certificates for three nodes and a client:
  quorate certs authority production
  quorate certs node 0 db1.example 10.0.0.1
  quorate certs node 1 db2.example 10.0.0.2
  quorate certs node 2 db3.example 10.0.0.3
  quorate certs client shop

Give each node and client ca.pem and its own certificate and key. Do not distribute ca.key, and preferably keep it
offline: anyone who has it can impersonate any node or user.
"""

directory_option = click.option(
    "--dir",
    "directory",
    type=UserPath(path_type=Path, file_okay=False),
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
    """Prepare hosts, and create and revoke certificates."""


@certs.command("cluster", epilog=docs_help("operations/deploy.md"))
@click.argument("cluster")
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True, callback=split_arguments)
@click.option("--operator", metavar="NAME", default="admin", show_default=True, help="Name of the operator.")
@click.option("--client", metavar="NAME", default="app", show_default=True, help="Name of the application.")
@click.option(
    "--wheels",
    "wheel_directory",
    type=UserPath(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Directory with wheels of this version, which the hosts install instead of the published package.",
)
@directory_option
def cluster_(
    cluster: str, hosts: tuple[str, ...], operator: str, client: str, wheel_directory: Path | None, directory: Path
) -> None:
    """Prepare a new cluster for hosts with systemd.

    CLUSTER is its name. Each HOST is the name or IP address by which nodes and clients reach one host.

    The command creates a CA in a new directory. There, each host gets a directory with its configuration, certificates,
    systemd unit and installation script, and the operator and the application get their credentials.
    """
    members = dict(enumerate(map(peer_address, hosts)))
    if len(set(members.values())) < len(members):
        raise CliError("a host is listed twice: each node needs its own host.")
    if len({is_loopback(peer.host) for peer in members.values()}) > 1:
        raise CliError(
            "other hosts cannot connect to a loopback address: use such addresses for all hosts or for none."
        )
    if "." in cluster:
        raise CliError(f"{cluster!r} looks like a host: give the cluster's name first, without dots.")
    if len(hosts) == 2:
        raise CliError("two nodes tolerate no failure: give the cluster's name first, and then three or five hosts.")
    with _translate_errors(directory):
        check_name("the cluster name", cluster)
        check_name("the operator name", operator)
        check_application_name(client, operator)
        make_config(tomllib.loads(render_host_config(cluster, 0, members)), {"join": False})
    wheels = sorted(wheel_directory.glob(WHEEL_PATTERN)) if wheel_directory else []
    if wheel_directory and not wheels:
        raise CliError(f"{wheel_directory} contains no {WHEEL_PATTERN}.")
    holders: list[tuple[IdentityKind, str, list[str], int]] = [
        *(("node", str(node_id), [peer.host], NODE_VALIDITY_DAYS) for node_id, peer in members.items()),
        ("operator", operator, [], USER_VALIDITY_DAYS),
        ("client", client, [], USER_VALIDITY_DAYS),
    ]
    rows = []
    with _create_atomically(directory) as root, _translate_errors(directory):
        ca = CertificateAuthority.create(root, cluster, CA_VALIDITY_DAYS)
        directories = ClusterDirectories(root, members, wheels)
        for kind, name, host_names, days in holders:
            ca.issue(kind, name, host_names, days)
            written = directories.write(CertificateIdentity(cluster, kind, name))
            rows.append([str(directory / written.relative_to(root)), f"{kind} {name}"])
    echo(render_table(["directory", "for"], rows))
    echo(
        f"\nKeep {directory / CA_FILE_STEM}.key secret, and off the hosts.\n"
        "Copy each host's directory to it, and run its `install.sh --bootstrap` as root.\n"
        f"Then source the operator's env.sh, and run `quorate auth enable {client}`."
    )


@contextmanager
def _create_atomically(directory: Path) -> Iterator[Path]:
    """Yield an empty, private directory, which becomes `directory` only if the block succeeds."""
    if os.path.lexists(directory):
        raise CliError(f"{directory} already exists, and nothing was changed. Name a new directory with --dir.")
    directory.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".quorate-", dir=directory.parent) as parent:
        root = Path(parent, directory.name)
        root.mkdir(0o700)
        yield root
        root.rename(directory)  # This fails if another process has put files there meanwhile.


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
    echo(f"{directory / CA_FILE_STEM}.pem  copy this to every node and client")
    echo(f"{directory / CA_FILE_STEM}.key  keep this secret: it signs certificates")
    echo(f"{directory / CRL_FILE} the list of revoked certificates, for tls.crl on every node")


@certs.command()
@click.argument("node_id", metavar="NODE", type=click.IntRange(0))
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True, callback=split_arguments)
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
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True, callback=split_arguments)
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
        if directories := ClusterDirectories.open(directory):
            directories.copy_revocation_list()
    for serial, found in chosen.items():
        holder = f"which is not in {directory}: check the number" if found is None else _format_subject(found)
        echo(f"revoked {format_serial(serial)}, {holder}")
    holders = {found.identity for found in chosen.values() if found is not None and found.identity is not None}
    for other in known:
        if other.identity in holders and other.serial not in revoked:
            echo(f"not revoked: {other.path}, another certificate of {_format_subject(other)}")
    echo(f"Install {directory / CRL_FILE} ({count} revoked in total) as tls.crl on every node.")


def _select(ca: CertificateAuthority, known: list[CertificateInfo], target: str) -> list[CertificateInfo]:
    """Return the certificates that a holder's name or a file stands for."""
    by_name = [c for c in known if c.identity is not None and target in (c.identity.file_stem, c.identity.name)]
    if len(names := sorted({c.identity.file_stem for c in by_name if c.identity is not None})) > 1:
        raise CliError(f"{target} is ambiguous: use {' or '.join(names)}.")
    path = next((path for path in (Path(expand_home(target)), ca.directory / target) if path.is_file()), None)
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
        echo(json.dumps({"certificates": described, "revoked_serials": [*map(format_serial, revoked)]}, indent=2))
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
    echo(render_table(["file", "for", "hosts", "serial", "valid until"], rows))


def _issue(directory: Path, kind: IdentityKind, name: str, hosts: tuple[str, ...], days: int) -> None:
    assert kind in IDENTITY_KINDS
    # A data node needs the configuration and code of the objects service, which the directories lack.
    directories = None if kind == "data-node" else ClusterDirectories.open(directory)
    if directories and kind == "node":
        directories.add_member(int(name), hosts[0])
    namesake = {"client": "operator", "operator": "client"}.get(kind)
    is_renewal = (directory / f"{kind}-{name}.pem").exists()
    if namesake and not is_renewal and (directory / f"{namesake}-{name}.pem").exists():
        raise CliError(f"the {namesake} {name} exists, and both would be the same etcd user: choose another name.")
    with _translate_errors(directory):
        ca = CertificateAuthority.open(directory)
        path = ca.issue(kind, name, hosts, days)
    echo(f"{path}\n{path.with_suffix('.key')}")
    if directories:
        echo(f"{directories.write(CertificateIdentity(ca.cluster, kind, name))}/")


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
    except (CertificateError, ConfigError, RevocationListError) as error:
        raise CliError(str(error)) from error
    except FileNotFoundError as error:
        raise CliError(
            f"{error.filename} does not exist. Create a CA with `quorate certs authority NAME --dir {directory}`."
        ) from error
