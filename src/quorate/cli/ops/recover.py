"""`quorate recover`: creates a new cluster from one surviving node after the quorum is permanently lost."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.data_format import check_node_format
from quorate.cli.common.errors import CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.ops.config_template import read_template
from quorate.cli.ops.member import NODE_ID_TYPE, parse_peer_address
from quorate.cli.ops.restored_credentials import describe_credentials
from quorate.cli.ops.revision_bump import describe_bump, revision_bump_options
from quorate.cli.ops.snapshot import (
    create_recovery_options,
    describe_resumed_recovery,
    format_next_steps,
    group_names,
)
from quorate.node.config.address import Address
from quorate.node.config.config import NodeConfig
from quorate.node.revision_bump import RevisionBump
from quorate.storage.disk.fsync import restore_ownership

if TYPE_CHECKING:
    from quorate.node.disaster_recovery import RecoveryOptions, RecoverySource
    from quorate.storage.disk.posix import PosixDisk

EPILOG = """\b
Examples:
  quorate recover --data /var/lib/quorate
  quorate recover --config /etc/quorate/node.toml
  quorate recover --data /var/lib/quorate/damaged-1       use quarantined data, if it is readable

Use this only if so many voters are permanently lost that the rest cannot form a quorum. While a majority is alive,
use `quorate member replace`, which loses no data. To start from a backup, use `quorate snapshot restore`.

\b
  1. Stop all remaining nodes.
  2. Find the most up-to-date data directory. Run this command on each one without --yes, and answer no.
     Compare the terms (ballots, epochs) under "written in" first, and then the last indexes. A Paxos log
     with gaps is only usable up to its first gap, so prefer one without gaps.
  3. Recover that directory and start its node.
  4. Empty the other nodes' data directories, and add the nodes with `quorate member add`.
"""
WARNING = """\
This creates a new one-node cluster with a new ID:
- writes that only the lost members had are lost, even if they were acknowledged;
- writes whose outcome was unknown may take effect;
- former members cannot join it with their data, and this node cannot return to the old cluster.
If a majority of the voters is still alive, use `quorate member replace` instead, which loses no data."""


@click.command(epilog=EPILOG)
@click.option("--data", type=UserPath(path_type=Path), metavar="DIR", help="Data directory of the surviving node.")
@click.option(
    "--config",
    "file",
    type=UserPath(path_type=Path),
    metavar="FILE",
    help="The node's configuration file. Supplies the directory, ID and address, and is the template for the new "
    "configuration.",
)
@click.option(
    "--node",
    "node_id",
    type=NODE_ID_TYPE,
    metavar="ID",
    help="ID of the recovered node.  [default: the ID in the data directory]",
)
@click.option(
    "--peer",
    callback=lambda context, option, value: value and parse_peer_address(context, option, value),
    metavar="HOST:PORT",
    help="Address at which other nodes will reach the node.  [default: its previous address]",
)
@click.option(
    "--accept-partial-transactions",
    is_flag=True,
    help="Recover a sharded cluster although a recent transaction may be applied on only some of its shards.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@revision_bump_options
def recover(
    data: Path | None,
    file: Path | None,
    node_id: int | None,
    peer: Address | None,
    accept_partial_transactions: bool,
    yes: bool,
    revision_bump: RevisionBump,
) -> None:
    """Create a one-node cluster from a survivor after quorum loss.

    Writes that only the lost members had are lost, and former members cannot rejoin with their old data.
    """
    template = None
    if file is not None:
        template = read_template(file, node_id, override_node=True)
        data, node_id, peer = data or template.data, template.node, peer or template.members[template.node]
    if data is None:
        raise click.UsageError(
            "pass the surviving node's data directory with --data DIR, or its configuration with --config FILE"
        )
    options = create_recovery_options(node_id, peer, revision_bump)
    options = replace(options, accepts_partial_transactions=accept_partial_transactions)
    _recover_from_directory(data, options, yes, template)


def _recover_from_directory(data: Path, options: RecoveryOptions, yes: bool, template: NodeConfig | None) -> None:
    from quorate.node.disaster_recovery import inspect_data_dir, resume_recovery
    from quorate.node.disaster_recovery import recover as recover_directory
    from quorate.storage.datadir.metadata import is_old_directory

    directory = find_data_dir(data)
    if template is None and directory != data and (data / "node.toml").exists():
        template = read_template(data / "node.toml", options.node)  # A node directory of `quorate up`.
    check_node_format(directory)
    with _open_disk(directory) as disk:
        if is_old_directory(disk):
            _convert(disk, directory, yes)
        if (interrupted := resume_recovery(disk)) is not None:
            echo(describe_resumed_recovery(interrupted, directory, template))
            return
        source = inspect_data_dir(disk)
        echo(describe_source(source, directory))
        echo(f"\n{WARNING}\n")
        if not yes:
            click.confirm(f"Create a new cluster from {directory}?", abort=True)
        recovery = asyncio.run(recover_directory(disk, source, options, "a new cluster was made by quorate recover"))
    echo(f"recovered {directory}; its previous contents are in {directory / recovery.archive_dir}\n")
    bump, credentials = describe_bump(recovery.services, options.revision_bump), describe_credentials(source, template)
    echo(bump + credentials + format_next_steps(recovery, directory, template))


def _convert(disk: PosixDisk, directory: Path, yes: bool) -> None:
    from quorate.conversion.directory import convert_directory
    from quorate.storage.wal.log import DEFAULT_SEGMENT_BYTES

    if not yes:
        click.confirm(f"{directory} belongs to an older release. Convert it, as its node's start would?", abort=True)
    archive_dir = asyncio.run(convert_directory(disk, DEFAULT_SEGMENT_BYTES))
    echo(f"converted {directory}; its old files are in {directory / archive_dir}\n")


def find_data_dir(directory: Path) -> Path:
    """Return `directory` if it is a data directory, or its `data` subdirectory for a node of `quorate up`.

    Raises:
        CliError: Neither is a data directory.
    """
    for candidate in (directory, directory / "data"):
        if any((candidate / name).exists() for name in ("identity.json", "unfinished.json")):
            return candidate
    quarantined = sorted(directory.glob("damaged-*"))
    if quarantined:
        raise CliError(
            f"{directory} contains no state: its node quarantined the data as corrupt. Check whether that data is "
            f"readable: quorate recover --data {quarantined[-1]}"
        )
    raise CliError(f"{directory} is not a node's data directory. Specify one that contains identity.json and log/.")


@contextmanager
def _open_disk(directory: Path) -> Iterator[PosixDisk]:
    """Open and lock a data directory, and convert storage errors inside the block to `CliError`."""
    from quorate.node.disaster_recovery import RecoveryError
    from quorate.storage.datadir.metadata import CorruptIdentityError, IdentityMismatchError
    from quorate.storage.disk.posix import DataDirInUseError, PosixDisk
    from quorate.storage.rebuild import MissingSnapshotError
    from quorate.storage.snapshots import CorruptSnapshotError
    from quorate.storage.wal.errors import CorruptWalError, WalSyncError

    try:
        with ExitStack() as stack:
            stack.enter_context(restore_ownership(directory))
            if directory.name.startswith("damaged-"):
                # Also lock the directory of the node that quarantined this data. That node must not run while its
                # identity changes.
                stack.enter_context(closing(PosixDisk(directory.absolute().parent)))
            yield stack.enter_context(closing(PosixDisk(directory)))
    except DataDirInUseError as error:
        raise CliError(
            f"{directory} is in use by a running node; nothing was changed. Stop the node first. If it can still "
            "reach a majority, recovery is not needed."
        ) from error
    except (RecoveryError, CorruptWalError, CorruptSnapshotError, CorruptIdentityError, MissingSnapshotError) as error:
        raise CliError(
            f"{directory} cannot be recovered: {error}. Nothing was changed. Use another survivor's data directory, "
            "or a backup: quorate snapshot restore FILE --data EMPTY-DIR --node ID --peer HOST:PORT"
        ) from error
    except IdentityMismatchError as error:
        raise CliError(f"{directory}: {error}. Nothing was changed.") from error
    except (WalSyncError, OSError) as error:
        raise CliError(f"{directory} cannot be used: {error}") from error


def describe_source(source: RecoverySource, directory: Path) -> str:
    """Summarize a survivor's data, so that the operator can choose which node to recover."""
    names = group_names(source.members, {group: record.service for group, record in source.records().items()})
    rows = [
        [
            names[group],
            f"{state.last_index:,}",
            state.protocol.describe_term(state.term),
            state.protocol.describe_term(state.hard_state_term),
            f"{state.snapshot_index:,}",
            ", ".join(str(voter) for voter in state.configuration.voters) or "unknown",
        ]
        for group, state in sorted(source.groups.items(), key=lambda item: (item[0] == 0, item[0]))
    ]
    headers = ["service", "last index", "written in", "last seen", "snapshot", "voters"]
    numeric_columns = frozenset({"last index", "snapshot"})
    lines = [
        f"{directory}: node {source.node} of cluster {source.cluster} (id {source.cluster_id}), "
        f"members at version {source.membership_version()}",
        "",
        render_table(headers, rows, right_aligned=numeric_columns),
        "",
    ]
    other_voters = ", ".join(str(node) for node in source.other_voters())
    lines.append(f"Other voters: {other_voters or 'none'}.")
    if source.has_torn_tail:
        lines.append("The log ends in a write that a crash cut short. It was never acknowledged and will be discarded.")
    lines += [f"Warning: {warning}." for warning in source.data_loss_warnings()]
    return "\n".join(lines)
