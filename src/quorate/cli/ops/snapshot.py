"""`quorate snapshot`: backups of a running cluster, and a new cluster out of one."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.admin_client import Endpoints, NoAnswer, NotAllowed, fetch_backup
from quorate.cli.common.endpoints import endpoint_option, find_node
from quorate.cli.common.errors import CommandError
from quorate.cli.common.progress import ProgressLine
from quorate.cli.common.tables import render_table, show_bytes
from quorate.cli.ops import etcd_snapshot
from quorate.cli.ops.config_template import NodeSpec, default_template, read_template, render_node_config, start_command
from quorate.cli.ops.etcd_snapshot import is_etcd_file, load_etcd_file
from quorate.cli.ops.member import NODE, peer_address
from quorate.cli.ops.revision_bump import describe_bump, revision_bump_options
from quorate.node.config.address import Address, parse_address
from quorate.node.config.config import NodeConfig, settings_of
from quorate.storage.datadir.atomic_rename import REASON_NAME
from quorate.storage.disk.fsync import left_to_owner, sync_folder

if TYPE_CHECKING:
    from quorate.node.disaster_recovery import Found, NewNode, Recovery
    from quorate.services.api import RestorableStore
    from quorate.storage.backup import BackupInfo, BackupReceiver

OF_ETCD = "etcd"
"""What a cluster is called that was etcd's, whose files have no name in them."""
SILENCE_S = 30.0
"""A backup from which nothing comes for so long is given up."""

EPILOG = """\b
Examples:
  quorate snapshot save backup-2026-11-21.quorate
  quorate snapshot inspect backup-2026-11-21.quorate
  quorate snapshot restore backup-2026-11-21.quorate --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181

A backup is one file with every group's snapshot, checksummed as a whole. It is taken while
the cluster serves, from one node, and holds what that node had applied by then.
"""


@click.group(epilog=EPILOG)
def snapshot() -> None:
    """Save a backup of a running cluster, look into one, make a new cluster of one."""


# --- save ------------------------------------------------------------------------------------


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot save backup.quorate
  quorate snapshot save backup.quorate --endpoint 10.0.0.2:4181 --force

The file appears only when it is whole, verified and durable; a save that was cut short leaves nothing.
"""
)
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@click.option("--force", is_flag=True, help="Replace FILE where it is there, once the new one is whole.")
@endpoint_option
def save(file: Path, force: bool, endpoints: Endpoints) -> None:
    """Save a backup of the whole cluster to FILE while it serves."""
    from quorate.storage.backup import BackupReceiver, CorruptBackup

    if file.exists() and not force:
        raise CommandError(f"{file} is there already. Choose another name, or replace it with --force.")
    target = file.with_name(f"{file.name}.new") if file.exists() else file
    try:
        if target != file:
            target.unlink(missing_ok=True)
        receiver = BackupReceiver(target)
        try:
            asyncio.run(_fetch(endpoints, receiver))
            info = receiver.finish()
        finally:
            receiver.abandon()
        if target != file:
            target.replace(file)
            sync_folder(file.parent)
    except CorruptBackup as error:
        raise CommandError(
            f"what came is not a whole backup ({error.reason}); nothing was kept. "
            "The node's log says why it ended; try again, or ask another node with --endpoint."
        ) from error
    except OSError as error:
        raise CommandError(f"cannot write {error.filename or file}: {error.strerror}") from error
    click.echo(f"saved {file}: {show_bytes(info.size_bytes)}, all checksums are right\n\n{as_text(info)}")


async def _fetch(endpoints: Endpoints, receiver: BackupReceiver) -> None:
    admin, status = await find_node(endpoints)
    size_bytes = 0
    progress = ProgressLine(sys.stderr)

    def take(data: bytes) -> None:
        nonlocal size_bytes
        size_bytes += len(data)
        receiver.write(data)
        progress.show(lambda: f"{show_bytes(size_bytes)} from node {status.node}")

    try:
        await fetch_backup(admin, endpoints.access, SILENCE_S, take)
    except NotAllowed as error:
        raise CommandError(f"{admin}: {error}") from error
    except NoAnswer as error:
        raise CommandError(
            f"node {status.node} ({admin}) gave no whole backup: {error}; nothing was kept. "
            "Try again, or ask another node with --endpoint."
        ) from error
    finally:
        progress.clear()


# --- inspect ---------------------------------------------------------------------------------


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot inspect backup.quorate
  quorate snapshot inspect backup.quorate --json && echo sound
"""
)
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@click.option("--json", "as_json", is_flag=True, help="Print it as JSON.")
def inspect(file: Path, as_json: bool) -> None:
    """Verify that a backup is intact and loads, and show what it holds.  Exit code 1 if it cannot be restored."""
    if is_etcd_file(file):
        store = load_etcd_file(file, skip_hash_check=False)
        data, text = etcd_snapshot.as_data(file, store), etcd_snapshot.as_text(file, store)
        click.echo(json.dumps(data, indent=2) if as_json else f"{file}: its checksum is right\n\n{text}")
        return
    info, _ = load_backup(file)
    click.echo(
        json.dumps(as_data(info), indent=2) if as_json else f"{file}: all checksums are right\n\n{as_text(info)}"
    )


def load_backup(file: Path) -> tuple[BackupInfo, Found]:
    """Verify the checksums of a backup and load every snapshot in it.  Raises CommandError, UnknownFormat."""
    from quorate.node.disaster_recovery import CannotRecover, examine_backup
    from quorate.node.main import create_store
    from quorate.storage.backup import CorruptBackup, inspect

    try:
        return inspect(file), examine_backup(file, create_store)
    except CannotRecover as error:
        raise CommandError(f"{file}: {error}. It cannot be restored; use another backup.") from error
    except CorruptBackup as error:
        raise CommandError(f"{error}. It cannot be restored; use another backup.") from error
    except OSError as error:
        raise CommandError(f"cannot read {file}: {error.strerror}") from error


def as_data(info: BackupInfo) -> dict[str, object]:
    """The JSON of `--json`."""
    header = info.header
    return {
        "cluster": header.cluster,
        "cluster_id": header.cluster_id,
        "protocol": header.protocol,
        "version": header.quorate_version,
        "created_ms": header.created_ms,
        "size_bytes": info.size_bytes,
        "groups": [
            {
                "group": group.group,
                "service": group.service,
                "index": group.position,
                "term": group.generation,
                "size_bytes": group.size_bytes,
            }
            for group in info.groups
        ],
    }


def as_text(info: BackupInfo) -> str:
    header = info.header
    created = datetime.fromtimestamp(header.created_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    rows = [
        [g.service, f"{g.position:,}", str(g.generation), show_bytes(g.size_bytes)]
        for g in sorted(info.groups, key=lambda g: (g.group == 0, g.group))
    ]
    right = frozenset({"position", "generation", "size"})
    table = render_table(["service", "position", "generation", "size"], rows, right=right)
    return (
        f"cluster {header.cluster} (id {header.cluster_id}, {header.protocol}), saved {created} "
        f"by Quorate {header.quorate_version}\n\n{table}"
    )


# --- restore ---------------------------------------------------------------------------------


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot restore backup.quorate --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181
  quorate snapshot restore backup.quorate --data lab --node 0 --peer 127.0.0.1:3181 --cluster rehearsal
  quorate snapshot restore etcd.db --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181    out of an etcd

FILE is what `quorate snapshot save` has written, or `etcdctl snapshot save` on a real etcd.
Nothing is written unless FILE loads. Revisions are advanced, so that fencing tokens never go backwards.
The new cluster has an id of its own, so no node of the old one can ever join it, and one node.
Start that, then let it grow: `quorate member add`.
"""
)
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@click.option(
    "--data",
    required=True,
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="The node's data folder, new or empty.",
)
@click.option("--node", "node_id", required=True, type=NODE, metavar="ID", help="The node's id.")
@click.option(
    "--peer", required=True, callback=peer_address, metavar="HOST:PORT", help="Where other nodes will reach it."
)
@click.option(
    "--cluster", metavar="NAME", help=f"The new cluster's name.  [default: as in the backup; {OF_ETCD} for one of etcd]"
)
@click.option("--skip-hash-check", is_flag=True, help="Take a database of etcd that has no checksum.")
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="The configuration of a former node. The printed configuration copies its listeners, TLS and other settings.",
)
@revision_bump_options
def restore(
    file: Path,
    data: Path,
    node_id: int,
    peer: Address,
    cluster: str | None,
    skip_hash_check: bool,
    config: Path | None,
    revision_bump: int,
) -> None:
    """Make a new cluster of one node out of a backup."""
    template = None if config is None else read_template(config, node_id)
    if is_etcd_file(file):
        store = load_etcd_file(file, skip_hash_check=skip_hash_check)
        click.echo(restored(file, data, new_node(node_id, peer, revision_bump, cluster or OF_ETCD), store, template))
    else:
        _, found = load_backup(file)  # before DIR is made
        click.echo(restored(file, data, new_node(node_id, peer, revision_bump, cluster), found, template))


def restored(file: Path, data: Path, new: NewNode, source: Found | RestorableStore, template: NodeConfig | None) -> str:
    """Restore a backup that was verified, or finish what was interrupted; returns what to do next.

    `source` is the loaded backup, or the store that was loaded from a snapshot of etcd.  Raises CommandError.
    """
    from quorate.node.disaster_recovery import CannotRecover, Found, finish, restore_backup, restore_store
    from quorate.storage.backup import CorruptBackup, FolderNotEmpty
    from quorate.storage.datadir.metadata import DamagedIdentity, IdentityMismatch
    from quorate.storage.disk.posix import DataFolderInUse, RealDisk

    try:
        with left_to_owner(data), closing(RealDisk(data)) as disk:
            if (recovery := finish(disk)) is not None:
                return finished(recovery, data, template)
            if isinstance(source, Found):
                recovery = asyncio.run(restore_backup(disk, file, source, new))
            else:
                recovery = asyncio.run(restore_store(disk, "etcd", source, new, f"restored from {file.name}, of etcd"))
    except DataFolderInUse as error:
        raise CommandError(f"a running node holds {data}. Choose a new or empty folder.") from error
    except FolderNotEmpty as error:
        raise CommandError(f"{data}: {error}. Choose a new or empty folder.") from error
    except (CannotRecover, CorruptBackup, DamagedIdentity, IdentityMismatch) as error:
        raise CommandError(f"{data}: {error}") from error
    except OSError as error:
        raise CommandError(f"cannot restore to {error.filename or data}: {error.strerror or error}") from error
    bump = describe_bump(recovery.services, new.revision_bump)
    return f"restored {file} to {data}\n\n{bump}{what_next(recovery, data, template)}"


def new_node(node: int | None, peer: Address | None, revision_bump: int, cluster: str | None = None) -> NewNode:
    from quorate.node.disaster_recovery import NewNode

    return NewNode(
        secrets.token_hex(16), secrets.token_hex(16), node, str(peer) if peer else None, cluster, revision_bump
    )


def finished(recovery: Recovery, data: Path, template: NodeConfig | None) -> str:
    """For people, after `recovery.finish`."""
    why = (data / recovery.kept / REASON_NAME).read_text().strip()
    return (
        f"finished what was interrupted in {data} ({why}); what was there before is in {data / recovery.kept}\n\n"
        f"{what_next(recovery, data, template)}"
    )


def what_next(recovery: Recovery, data: Path, template: NodeConfig | None) -> str:
    """Return instructions for starting the new cluster's node.  `template` is a former node's configuration."""
    members = {recovery.node: parse_address(recovery.peer)}
    spec = NodeSpec(
        recovery.cluster, recovery.node, str(data.absolute()), recovery.protocol, recovery.services, members
    )
    settings = default_template(spec) if template is None else settings_of(template)
    if template is not None:
        note = f"The other settings are those of node {template.node}: the new node needs the files they name."
    else:
        access = (
            "These settings require client certificates."
            if "tls" in settings
            else "WARNING: with these settings, every user of this machine can read and change all data."
        )
        note = (
            f"{access}\nThe data does not record how the old nodes were configured. Copy their [listen], [tls] "
            "(with client_ca), [admin],\n[audit], secret and limits. The option --config FILE copies them for you."
        )
    if "objects" in recovery.services:
        note += (
            "\n\nOutbound HTTP requests of objects are PAUSED, so that a rehearsal cannot repeat them. "
            "If this cluster replaces\nthe original one, start it and run:\n\n  quorate outbound enable"
        )
    return f"""\
cluster {recovery.cluster} has a new id, {recovery.cluster_id}, and one member: node {recovery.node}.
Start it with these settings in a file, as  {start_command(recovery.services, settings)}

{render_node_config(spec, settings)}

{note}

Then let the cluster grow again, each further node with an empty folder and join = true:

  quorate member add ID HOST:PORT"""
