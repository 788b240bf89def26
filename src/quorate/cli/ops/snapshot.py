"""`quorate snapshot`: saves and inspects backups, and restores one as a new cluster."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re
import secrets
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from textwrap import dedent
from typing import TYPE_CHECKING

import click

from quorate.cli.common.admin_client import AccessDeniedError, AdminRequestError, Endpoints, fetch_backup
from quorate.cli.common.cluster_status.formatting import format_shards
from quorate.cli.common.endpoints import endpoint_option, find_node
from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.progress import ProgressDisplay, spinner
from quorate.cli.common.tables import format_bytes, render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.backup_source import open_backup
from quorate.cli.ops.config_template import (
    NodeSpec,
    Settings,
    default_template,
    listening_addresses,
    read_template,
    render_node_config,
    start_command,
)
from quorate.cli.ops.member import NODE_ID_TYPE, parse_peer_address
from quorate.cli.ops.migration import etcd_snapshot
from quorate.cli.ops.migration.etcd_snapshot import is_etcd_file, load_etcd_file
from quorate.cli.ops.migration.zookeeper_data_dir import load_zookeeper_dir
from quorate.cli.ops.restored_credentials import added_credentials, describe_credentials
from quorate.cli.ops.revision_bump import describe_bump, revision_bump_options
from quorate.common.addresses import show_address
from quorate.common.text import split_list
from quorate.node.config.address import Address, parse_address
from quorate.node.config.config import NodeConfig, config_to_dict
from quorate.node.config.protocols import strip_quorum_sizes
from quorate.node.revision_bump import RevisionBump
from quorate.services.membership.commands import Member, NodeLabels
from quorate.storage.datadir.atomic_rename import REASON_FILE_NAME
from quorate.storage.disk.fsync import restore_ownership, sync_directory
from quorate.storage.s3 import S3Client, S3Error, is_url

if TYPE_CHECKING:
    from quorate.node.disaster_recovery import RecoveryOptions, RecoveryResult, RecoverySource
    from quorate.services.api import RestorableStore
    from quorate.services.membership.store import ClusterStore
    from quorate.storage.backup import BackupInfo, BackupReceiver

NODE_CHECK_INTERVAL_S = 15.0
"""If no data arrives for this long, the download checks that the node still responds."""

EPILOG = """\b
Examples:
  quorate snapshot save backup-2026-11-21.quorate
  quorate snapshot inspect backup-2026-11-21.quorate
  quorate snapshot restore backup-2026-11-21.quorate --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181

A backup is a single checksummed file with a snapshot of every group. It is taken from one node while the cluster is
running, and contains the state that the node had applied at that time. In a sharded cluster, the node collects all
shards, as of one instant. Eventually consistent objects are merged from all reachable replicas.

FILE can be `s3://BUCKET/KEY` if the s3 extra is installed. Credentials come from the usual AWS sources, and the file
passes through TMPDIR.
"""

skip_hash_check_option = click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept an etcd database that has no checksum, or ZooKeeper data that does not match its tree digest or "
    "whose logs appear to be incomplete.",
)
s3_endpoint_option = click.option(
    "--s3-endpoint",
    default="",
    envvar="QUORATE_BACKUP_S3_ENDPOINT",
    metavar="URL",
    help="The S3-compatible server, if FILE is an s3:// URL.  [default: QUORATE_BACKUP_S3_ENDPOINT, AWS_ENDPOINT_URL, "
    "or Amazon S3]",
)
log_dir_option = click.option(
    "--data-log-dir",
    "log_dir",
    type=UserPath(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="ZooKeeper's dataLogDir, if FILE is a ZooKeeper dataDir that does not contain the transaction logs.",
)


@click.group(epilog=EPILOG)
def snapshot() -> None:
    """Save, inspect and restore backups."""


@contextmanager
def _temporary_copy(url: str) -> Iterator[Path]:
    """Yield a private path for a copy of an S3 object, and report the errors of the block as `CliError`."""
    with tempfile.TemporaryDirectory(prefix="quorate-") as directory:
        path = Path(directory, Path(url).name)
        try:
            yield path
        except S3Error as error:
            raise CliError(str(error)) from error


@contextmanager
def _local_file(location: str, s3_endpoint: str) -> Iterator[Path]:
    """Yield the path of FILE, after downloading it if it is a URL."""
    if not is_url(location):
        yield Path(location)
        return
    with _temporary_copy(location) as path:
        with spinner(sys.stderr, f"downloading {show_address(location)} ..."):
            S3Client(s3_endpoint).download(location, path)
        try:
            yield path
        except CliError as error:
            raise CliError(str(error).replace(str(path), location)) from error


# --- save ------------------------------------------------------------------------------------


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot save backup.quorate
  quorate snapshot save backup.quorate --endpoint 10.0.0.2:4181 --force
  quorate snapshot save s3://backups/before-upgrade.quorate
  quorate snapshot save rest.quorate --partial    save the healthy shards while others have lost their quorum

FILE is created only after the backup is complete, verified and synced to disk. An interrupted save leaves no file.
"""
)
@click.argument("location", metavar="FILE", type=UserPath())
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists, once the new backup is complete.")
@click.option("--partial", "is_partial", is_flag=True, help="Omit the shards that have no leader, instead of failing.")
@s3_endpoint_option
@endpoint_option
def save(location: str, force: bool, is_partial: bool, s3_endpoint: str, endpoints: Endpoints) -> None:
    """Save a backup of a running cluster to FILE."""
    if is_url(location):
        if location.endswith("/") or location.count("/") < 3:
            raise click.UsageError(f"{location} does not name a file: expected s3://BUCKET/KEY")
        with _temporary_copy(location) as path:
            client = S3Client(s3_endpoint)
            if not force and client.exists(location):
                raise CliError(f"{location} already exists. Choose another name, or overwrite it with --force.")
            info = _save_file(path, False, is_partial, endpoints)
            with spinner(sys.stderr, f"uploading {location} ..."):
                client.upload(path, location)
    else:
        info = _save_file(Path(location), force, is_partial, endpoints)
    echo(f"saved {location}: {format_bytes(info.size_bytes)}, all checksums are valid\n\n{describe_backup(info)}")
    _warn_about_missing_data(info)


def _save_file(file: Path, force: bool, is_partial: bool, endpoints: Endpoints) -> BackupInfo:
    from quorate.storage.backup import BackupReceiver, CorruptBackupError

    if file.exists() and not force:
        raise CliError(f"{file} already exists. Choose another name, or overwrite it with --force.")
    target = file.with_name(f"{file.name}.new") if file.exists() else file
    try:
        if target != file:
            target.unlink(missing_ok=True)
        receiver = BackupReceiver(target)
        try:
            asyncio.run(_download_backup(endpoints, receiver, is_partial))
            info = receiver.finish()
        finally:
            receiver.abort()
        if target != file:
            target.replace(file)
            sync_directory(file.parent)
    except CorruptBackupError as error:
        raise CliError(
            f"the backup is incomplete or corrupt ({error.reason}); nothing was saved. Check the node's log, and try "
            "again or use another node with --endpoint."
        ) from error
    except OSError as error:
        raise CliError(f"cannot write {error.filename or file}: {error.strerror}") from error
    return info


def _warn_about_missing_data(info: BackupInfo) -> None:
    if info.header.omitted_groups:
        echo(f"warning: {describe_partial(info)}. Restoring it needs --partial", err=True)
    for node in info.skipped_nodes:
        echo(
            f"warning: node {node} was unreachable or could not serve objects, so the backup lacks any writes to "
            "eventually consistent objects that only it held",
            err=True,
        )


def _omitted_shards(info: BackupInfo) -> list[int]:
    from quorate.node.backup.shard_recovery import shards_of

    return [shard for group, shard in shards_of(_members_of(info)).items() if group in info.header.omitted_groups]


def describe_partial(info: BackupInfo) -> str:
    return (
        f"the backup is partial: it lacks the objects and tasks of {format_shards(_omitted_shards(info))}, and "
        "transactions that involved them may be incomplete"
    )


async def _download_backup(endpoints: Endpoints, receiver: BackupReceiver, is_partial: bool) -> None:
    admin, status = await find_node(endpoints)
    size_bytes = 0
    progress = ProgressDisplay(sys.stderr)

    def on_data(data: bytes) -> None:
        nonlocal size_bytes
        size_bytes += len(data)
        receiver.write(data)
        progress.update(lambda: f"{format_bytes(size_bytes)} from node {status.node}")

    try:
        await fetch_backup(admin, endpoints.credentials, NODE_CHECK_INTERVAL_S, on_data, is_partial=is_partial)
    except AccessDeniedError as error:
        raise CliError(f"{admin}: {error}") from error
    except AdminRequestError as error:
        raise CliError(
            f"node {status.node} ({admin}) did not send a complete backup: {receiver.failure_reason() or error}; "
            "nothing was saved. Try again, or use another node with --endpoint."
        ) from error
    finally:
        progress.clear()


# --- inspect ---------------------------------------------------------------------------------


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot inspect backup.quorate
  quorate snapshot inspect backup.quorate --json && echo ok
"""
)
@click.argument("location", metavar="FILE", type=UserPath())
@click.option("--json", "as_json", is_flag=True, help="Print the summary as JSON.")
@skip_hash_check_option
@log_dir_option
@s3_endpoint_option
def inspect(location: str, as_json: bool, skip_hash_check: bool, log_dir: Path | None, s3_endpoint: str) -> None:
    """Verify a backup and summarize its contents.

    FILE can also be an etcd snapshot or a ZooKeeper data directory.

    Exits with code 1 if the backup cannot be restored.
    """
    with _local_file(location, s3_endpoint) as file:
        if is_zookeeper_dir(file, log_dir):
            loaded = load_zookeeper_dir(file, log_dir, skip_hash_check=skip_hash_check)
            echo(json.dumps(loaded.summary, indent=2) if as_json else loaded.text)
            return
        if is_etcd_file(file):
            store = load_etcd_file(file, skip_hash_check=skip_hash_check)
            data, text = etcd_snapshot.snapshot_to_dict(file, store), etcd_snapshot.describe_snapshot(file, store)
            echo(json.dumps(data, indent=2) if as_json else f"{location}: the checksum is valid\n\n{text}")
            return
        with open_backup(file) as (_, info, _):
            echo(
                json.dumps(backup_to_dict(info), indent=2)
                if as_json
                else f"{location}: all checksums are valid\n\n{describe_backup(info)}"
            )
            _warn_about_missing_data(info)


def is_zookeeper_dir(file: Path, log_dir: Path | None) -> bool:
    """Return whether `file` is to be read as a ZooKeeper data directory. If not, reject `--data-log-dir`."""
    if log_dir is not None and not file.is_dir():
        raise click.UsageError(f"--data-log-dir needs a ZooKeeper data directory, but {file} is not a directory")
    return file.is_dir()


def backup_to_dict(info: BackupInfo) -> dict[str, object]:
    """Return the output of `quorate snapshot inspect --json`."""
    from quorate.node.backup.shard_recovery import shards_of

    header, shards = info.header, shards_of(_members_of(info))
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
                "index": group.index,
                "term": group.term,
                "size_bytes": group.size_bytes,
                **({"shard": shards[group.group]} if group.group in shards else {}),
            }
            for group in info.groups
        ],
        **({"eventual_bytes": sum(info.local_bytes.values())} if info.local_bytes else {}),
        **({"omitted_shards": _omitted_shards(info)} if header.omitted_groups else {}),
        **({"skipped_nodes": info.skipped_nodes} if info.skipped_nodes else {}),
    }


def _members_of(info: BackupInfo) -> ClusterStore:
    """Return the cluster group's state in the header. It only labels the output, so it is empty if unreadable."""
    from quorate.common.runtime.format_version import UnknownFormatError
    from quorate.services.membership.store import ClusterStore

    try:
        return ClusterStore.deserialize(info.header.members)
    except ValueError, UnknownFormatError:
        return ClusterStore()


def group_names(members: ClusterStore, services: dict[int, str]) -> dict[int, str]:
    """Return the name to show for each group, given its service: `etcd`, or `objects/3` for a shard."""
    from quorate.node.backup.shard_recovery import shards_of

    shards = shards_of(members)
    return {group: f"{name}/{shards[group]}" if group in shards else name for group, name in services.items()}


def describe_backup(info: BackupInfo) -> str:
    header = info.header
    names = group_names(_members_of(info), {group.group: group.service for group in info.groups})
    created = datetime.fromtimestamp(header.created_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    rows = [
        [names[g.group], f"{g.index:,}", str(g.term), format_bytes(g.size_bytes)]
        for g in sorted(info.groups, key=lambda g: (g.group == 0, g.group))
    ]
    if info.local_bytes:
        rows.append(["eventual objects", "-", "-", format_bytes(sum(info.local_bytes.values()))])
    numeric_columns = frozenset({"index", "term", "size"})
    table = render_table(["service", "index", "term", "size"], rows, right_aligned=numeric_columns)
    return (
        f"cluster {header.cluster} (id {header.cluster_id}, {header.protocol}), saved {created} "
        f"by Quorate {header.quorate_version}\n\n{table}"
    )


# --- restore ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ImportedStore:
    """A store that was loaded from the files of etcd or ZooKeeper."""

    service: str
    """The service that will serve it, and the default name of the cluster."""
    kind: str
    """What it was loaded from, such as `etcd snapshot`."""
    store: RestorableStore


def _parse_members(
    context: click.Context, option: click.Parameter, values: Sequence[str]
) -> list[tuple[Member, NodeLabels]]:
    members = []
    for value in (",".join(split_list(each)) for each in values):
        if not re.fullmatch(r"[0-9]+=[^,]+(,role=(core|data)|,(zone|host)=[\w.-]{1,63})*", value, re.ASCII):
            raise click.BadParameter(f"expected ID=HOST:PORT[,role=data][,zone=NAME][,host=NAME], not {value!r}")
        (node, address), *pairs = [part.partition("=")[::2] for part in value.split(",")]
        node_id, peer = NODE_ID_TYPE.convert(int(node), option, context), parse_peer_address(context, option, address)
        labels = dict(pairs)
        is_data_node = labels.pop("role", "core") == "data"
        member = Member(node_id, str(peer), "", secrets.token_hex(16), voter=True, is_data_node=is_data_node)
        members.append((member, NodeLabels(**labels)))
    return members


@snapshot.command(
    epilog="""\b
Examples:
  quorate snapshot restore backup.quorate --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181
  quorate snapshot restore backup.quorate --data lab --node 0 --peer 127.0.0.1:3181 --cluster rehearsal
  quorate snapshot restore etcd.db --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181    migrate from etcd
  quorate snapshot restore /var/lib/zookeeper --data /var/lib/quorate --node 0 --peer 10.0.0.1:3181

FILE is a backup from `quorate snapshot save`, a snapshot of etcd from `etcdctl snapshot save`, or the dataDir of a
stopped ZooKeeper 3.8 or 3.9 server. Nothing is written unless FILE loads successfully. Revisions are advanced, so that
fencing tokens never go backwards.

The new cluster has one node and a new ID, so nodes of the old cluster cannot join it with their data. Start that
node, and then add more with `quorate member add`.

If the shards do not fit on one node, list all new nodes with --member. DIR then receives a data directory and a
configuration file for each of them.
"""
)
@click.argument("location", metavar="FILE", type=UserPath())
@click.option(
    "--data",
    required=True,
    type=UserPath(path_type=Path),
    metavar="DIR",
    help="Data directory of the new node. Must be new or empty.",
)
@click.option("--node", "node_id", type=NODE_ID_TYPE, metavar="ID", help="ID of the new node.")
@click.option(
    "--peer",
    callback=lambda context, option, value: None if value is None else parse_peer_address(context, option, value),
    metavar="HOST:PORT",
    help="Address at which other nodes will reach the new node.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    callback=_parse_members,
    metavar="ID=HOST:PORT[,...]",
    help="Divide a sharded backup among several nodes, in place of --node and --peer. Repeat it for each node. The "
    "address may be followed by `,role=data`, `,zone=NAME` and `,host=NAME`.",
)
@click.option(
    "--cluster",
    metavar="NAME",
    help="Name of the new cluster.  [default: the name in the backup, or etcd or zookeeper for an import]",
)
@click.option("--partial", "is_partial", is_flag=True, help="Accept a partial backup. Its omitted shards start empty.")
@skip_hash_check_option
@log_dir_option
@click.option(
    "--config",
    type=UserPath(path_type=Path),
    metavar="FILE",
    help="The configuration of a former node. The printed configuration copies its listeners, TLS and other settings.",
)
@s3_endpoint_option
@revision_bump_options
def restore(
    location: str,
    data: Path,
    node_id: int | None,
    peer: Address | None,
    members: list[tuple[Member, NodeLabels]],
    cluster: str | None,
    is_partial: bool,
    skip_hash_check: bool,
    log_dir: Path | None,
    config: Path | None,
    s3_endpoint: str,
    revision_bump: RevisionBump,
) -> None:
    """Restore a backup as a new cluster."""
    if {node_id is None, peer is None} != {bool(members)}:
        raise click.UsageError("pass either --node and --peer, or --member for each node")
    template = None if config is None else read_template(config, members[0][0].node if members else node_id)
    if template is not None:
        s3_endpoint = s3_endpoint or template.backup.s3_endpoint
    with _local_file(location, s3_endpoint) as file, ExitStack() as stack:
        # Verify the source before creating DIR.
        source: RecoverySource | ImportedStore
        if is_zookeeper_dir(file, log_dir):
            require_empty_target(data)
            loaded = load_zookeeper_dir(file, log_dir, skip_hash_check=skip_hash_check)
            echo(f"{loaded.text}\n")
            source = ImportedStore("zookeeper", "ZooKeeper data directory", loaded.store)
        elif is_etcd_file(file):
            source = ImportedStore("etcd", "etcd snapshot", load_etcd_file(file, skip_hash_check=skip_hash_check))
        else:
            file, info, source = stack.enter_context(open_backup(file))
            if info.header.omitted_groups and not is_partial:
                raise CliError(f"{describe_partial(info)}. Use another backup, or accept the loss with --partial.")
        if isinstance(source, ImportedStore):
            if members:
                raise click.UsageError(f"--member needs a backup of a sharded cluster, not this {source.kind}")
            cluster = cluster or source.service
        elif members:
            echo(_restore_members(file, data, source, members, cluster or source.cluster, template, revision_bump))
            return
        options = create_recovery_options(node_id, peer, revision_bump, cluster)
        echo(run_restore(location, file, data, options, source, template))


def _restore_members(
    file: Path,
    directory: Path,
    source: RecoverySource,
    members: Sequence[tuple[Member, NodeLabels]],
    name: str,
    template: NodeConfig | None,
    revision_bump: RevisionBump,
) -> str:
    """Write a data directory and a configuration for each member, and return the instructions. Raises `CliError`."""
    from quorate.node.cluster_restore import plan_cluster, restore_cluster
    from quorate.node.disaster_recovery import RecoveryError
    from quorate.services.membership.commands import RequireCredentials
    from quorate.storage.backup import CorruptBackupError, DataDirNotEmptyError
    from quorate.storage.disk.posix import DataDirInUseError, PosixDisk

    require_empty_target(directory)
    labels = {member.node: each for member, each in members}
    quota_bytes = None if template is None else template.limits.quota_bytes
    try:
        with spinner(sys.stderr, f"restoring to {directory} ..."), ExitStack() as stack:
            source.check_clock(revision_bump)
            plan, sizes = plan_cluster(file, source, secrets.token_hex(16), [member for member, _ in members], labels)
            plan.execute(RequireCredentials(added_credentials(source, template)))
            fullest = max(sizes, key=sizes.__getitem__)
            if quota_bytes is not None and sizes[fullest] >= quota_bytes:
                raise CliError(
                    f"node {fullest} would hold {format_bytes(sizes[fullest])}, but limits.quota_bytes is "
                    f"{format_bytes(quota_bytes)}; nothing was written. List more members, or raise the quota."
                )
            stack.enter_context(restore_ownership(directory))
            disks = {node: stack.enter_context(closing(PosixDisk(directory / f"node-{node}"))) for node in sizes}
            asyncio.run(restore_cluster(disks, file, source, plan, name, revision_bump))
            settings = _write_configs(directory, source, plan, name, template)
    except (RecoveryError, CorruptBackupError, DataDirNotEmptyError, DataDirInUseError, OSError) as error:
        raise CliError(f"cannot restore to {directory}: {error}") from error
    rows = [
        [str(node), "data" if member.is_data_node else "core", member.address, format_bytes(sizes[node])]
        for node, member in plan.members.items()
    ]
    note = "" if template else "\nWARNING: without --config, the files lack the old nodes' access control and limits."
    return f"""\
restored cluster {name} to {directory}, with the new id {plan.cluster_id}

{render_table(["node", "role", "peer", "objects quota needed"], rows)}

{describe_bump(source.services(), revision_bump)}{describe_credentials(source, template)}\
Move each directory node-ID and its node-ID.toml to that node's machine, and keep no copy of the directory.
Check the paths in the file, and start the node with: {start_command(source.services(), settings)}{note}

Outbound HTTP requests are PAUSED. If this cluster replaces the original one, run: quorate task resume-outbound"""


def _write_configs(
    directory: Path, source: RecoverySource, plan: ClusterStore, name: str, template: NodeConfig | None
) -> Settings:
    """Write the configuration file of each restored member, and return the last one's settings."""
    peers = {node: parse_address(member.address) for node, member in plan.members.items()}
    in_use, protocol = [*peers.values()], strip_quorum_sizes(source.protocol)
    for node, member in plan.members.items():
        data_dir, labels = directory.absolute() / f"node-{node}", plan.sharding.labels[node]
        spec = NodeSpec(name, node, str(data_dir), protocol, source.services(), peers)
        base = default_template(spec) if template is None else config_to_dict(template)
        settings = tomllib.loads(render_node_config(spec, base, in_use))
        settings["role"] = "data" if member.is_data_node else "core"
        settings.setdefault("placement", {}).update(host=labels.host, zone=labels.zone)
        data_dir.with_suffix(".toml").write_text(dedent(render_node_config(spec, settings)) + "\n", encoding="utf-8")
        in_use += listening_addresses(settings)
    return settings


def require_empty_target(data_dir: Path) -> None:
    """Raise `CliError` if the directory has other files, such as ZooKeeper's own, which a rollback needs.

    The files of an earlier or interrupted restore are left for `run_restore` to check.
    """
    from quorate.storage.disk.posix import LOCK_FILE_NAME
    from quorate.storage.rebuild import STAGING_DIR

    names = {path.name for path in data_dir.glob("*")} - {LOCK_FILE_NAME, "lost+found"}
    if names and STAGING_DIR not in names:
        raise CliError(f"{data_dir} is not empty: it contains {min(names)}. Choose a new or empty directory.")


def run_restore(
    location: str,
    file: Path,
    data_dir: Path,
    options: RecoveryOptions,
    source: RecoverySource | ImportedStore,
    template: NodeConfig | None,
) -> str:
    """Restore a verified backup, or finish an interrupted restore, and return the instructions to print.

    `file` is the local copy of `location`.

    Raises:
        CliError: The data directory is in use, is not empty, or cannot be written.
    """
    from quorate.node.disaster_recovery import (
        RecoveryError,
        RecoverySource,
        restore_backup,
        restore_store,
        resume_recovery,
    )
    from quorate.storage.backup import CorruptBackupError, DataDirNotEmptyError
    from quorate.storage.datadir.metadata import CorruptIdentityError, IdentityMismatchError
    from quorate.storage.disk.posix import DataDirInUseError, PosixDisk

    try:
        with (
            spinner(sys.stderr, f"restoring to {data_dir} ..."),
            restore_ownership(data_dir),
            closing(PosixDisk(data_dir)) as disk,
        ):
            if (recovery := resume_recovery(disk)) is not None:
                return describe_resumed_recovery(recovery, data_dir, template)
            if isinstance(source, RecoverySource):
                options = dataclasses.replace(options, required_credentials=added_credentials(source, template))
                recovery = asyncio.run(restore_backup(disk, file, source, options))
            else:
                reason = f"restored from the {source.kind} {file.name}"
                recovery = asyncio.run(restore_store(disk, source.service, source.store, options, reason))
    except DataDirInUseError as error:
        raise CliError(f"{data_dir} is in use by a running node. Choose a new or empty directory.") from error
    except DataDirNotEmptyError as error:
        raise CliError(f"{data_dir}: {error}. Choose a new or empty directory.") from error
    except (RecoveryError, CorruptBackupError, CorruptIdentityError, IdentityMismatchError) as error:
        raise CliError(f"{data_dir}: {error}") from error
    except OSError as error:
        raise CliError(f"cannot restore to {error.filename or data_dir}: {error.strerror or error}") from error
    bump = describe_bump(recovery.services, options.revision_bump)
    auth = describe_credentials(source, template) if isinstance(source, RecoverySource) else ""
    return f"restored {location} to {data_dir}\n\n{bump}{auth}{format_next_steps(recovery, data_dir, template)}"


def create_recovery_options(
    node: int | None, peer: Address | None, revision_bump: RevisionBump, cluster: str | None = None
) -> RecoveryOptions:
    """Return the options for a restore or recovery, with a new random cluster ID and incarnation."""
    from quorate.node.disaster_recovery import RecoveryOptions

    return RecoveryOptions(
        secrets.token_hex(16), secrets.token_hex(16), node, str(peer) if peer else None, cluster, revision_bump
    )


def describe_resumed_recovery(recovery: RecoveryResult, data_dir: Path, template: NodeConfig | None) -> str:
    """Return the message to print after an interrupted restore or recovery has been completed."""
    reason = (data_dir / recovery.archive_dir / REASON_FILE_NAME).read_text().strip()
    return (
        f"finished an interrupted recovery in {data_dir} ({reason}); its previous contents are in "
        f"{data_dir / recovery.archive_dir}\n\n{format_next_steps(recovery, data_dir, template)}"
    )


def format_next_steps(recovery: RecoveryResult, data_dir: Path, template: NodeConfig | None) -> str:
    """Return instructions for starting the new cluster's node. `template` is a former node's configuration."""
    members = {recovery.node: parse_address(recovery.peer)}
    spec = NodeSpec(
        recovery.cluster, recovery.node, str(data_dir.absolute()), recovery.protocol, recovery.services, members
    )
    settings = default_template(spec) if template is None else config_to_dict(template)
    if template is not None:
        note = f"The other settings are those of node {template.node}: the new node needs the files they name."
    else:
        security_note = (
            "These settings require client certificates."
            if "tls" in settings
            else "WARNING: these settings require no credentials, and data before format 27 records no required ones.\n"
            "Every user of this machine can read and change all data that the cluster does not protect by itself."
        )
        note = (
            f"{security_note}\nThe data does not record how the old nodes were configured. Copy their [listen], [tls] "
            "(with client_ca), [admin],\n[audit], [limits], [consul] and secret_file, or pass --config FILE."
        )
    if "objects" in recovery.services or "consul" in recovery.services:
        note += (
            "\n\nOutbound HTTP requests of objects and Consul checks are PAUSED, in case this is a rehearsal. "
            "If this cluster replaces\nthe original one, start it and run:\n\n  quorate task resume-outbound"
        )
    return f"""\
cluster {recovery.cluster} has a new id, {recovery.cluster_id}, and one member: node {recovery.node}.
Save these settings as FILE, and start the node with: {start_command(recovery.services, settings)}

{render_node_config(spec, settings)}

{note}

Then add more nodes, each with an empty data directory and join = true:

  quorate member add ID HOST:PORT"""
