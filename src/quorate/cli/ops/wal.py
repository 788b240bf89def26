"""`quorate wal inspect`: prints and verifies the write-ahead log (WAL) of a stopped node."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.data_format import check_node_format
from quorate.cli.common.errors import EXIT_FAILURE, CliError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.tables import format_bytes
from quorate.cli.common.terminal import echo
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.node.config.protocols import strip_quorum_sizes

if TYPE_CHECKING:
    from quorate.storage.disk.posix import PosixDisk
    from quorate.storage.wal.inspection import InspectedRecord

EPILOG = """\b
Examples:
  quorate wal inspect quorate-data/node-0
  quorate wal inspect /var/lib/quorate --verify-only && echo ok

\b
Record kinds:
  state      the protocol's hard state: term and vote (Raft), epochs (ZAB) or promise (Paxos)
  entry      a batch of commands at one index of the group's log
  truncate   discards the entries from an index on, which another leader has replaced
  compacted  a snapshot covers all entries up to an index
  applied    the node has applied all entries up to an index
  discard    discards all earlier records of the group; later ones belong to a new replica
  metadata   the group's service, replica set and shard; for group 0, the last known slot map
  oldest     segments before a given number are no longer needed
  closed     the node shut down cleanly

The term column shows the Raft term, ZAB epoch or Paxos ballot (as round.node) in which an entry was proposed. A
term of - means that the last entry before a snapshot was void. Paxos may write indexes out of order, and the last
entry for an index is the one that counts.

Group 0 is the cluster group, 1 is ZooKeeper, 2 is etcd, 3 is objects and 4 is Consul. Shards and services added later
have groups from 100 on, which `quorate status --json` lists. Groups from 1000000000 on hold this node's
eventually consistent objects.

A torn tail is an unacknowledged write that a crash cut short. The node removes it automatically at startup. Any
other error is corruption, and makes this command exit with code 1.
"""


@click.group(epilog="\b\nExamples:\n  quorate wal inspect quorate-data/node-0")
def wal() -> None:
    """Inspect a node's write-ahead log."""


@wal.command(epilog=EPILOG)
@click.argument("directory", metavar="DIR", type=UserPath(path_type=Path))
@click.option("--verify-only", is_flag=True, help="Print only errors and a summary, not the records.")
def inspect(directory: Path, verify_only: bool) -> None:
    """Print and verify the write-ahead log of a stopped node.

    DIR is the node's data directory, its node-N directory under `quorate up`, or the log directory itself.
    """
    from quorate.storage.disk.posix import DataDirInUseError, PosixDisk

    data_dir, wal_dir_name = find_wal(directory)
    check_node_format(data_dir)
    try:
        disk = PosixDisk(data_dir)
        try:
            is_intact = _print_wal(disk, data_dir, wal_dir_name, verify_only)
        finally:
            disk.close()
    except DataDirInUseError as error:
        raise CliError(
            f"{data_dir} is in use by a running node. Stop the node first, so that its log does not change while it "
            "is read."
        ) from error
    except BrokenPipeError:
        # The reader closed the pipe. Click handles this by exiting quietly.
        raise
    except OSError as error:
        raise CliError(f"cannot read {error.filename or data_dir}: {error.strerror}") from error
    if not is_intact:
        sys.exit(EXIT_FAILURE)


def find_wal(directory: Path) -> tuple[Path, str]:
    """Return the data directory and the name of the WAL directory inside it, or raise `CliError`."""
    for data_dir in (directory, directory / "data"):
        if (data_dir / "log").is_dir():
            return data_dir, "log"
    if any(directory.glob("*.segment")):
        absolute = directory.absolute()
        return absolute.parent, absolute.name
    if any(directory.glob("node-*")):
        raise CliError(
            f"{directory} is the directory of a whole cluster. Specify one node, such as {directory}/node-0."
        )
    raise CliError(
        f"{directory} contains no log. Specify a node's data directory, or a directory with *.segment files."
    )


def _print_wal(disk: PosixDisk, data_dir: Path, wal_dir_name: str, verify_only: bool) -> bool:
    """Print the WAL's records and errors, and return whether it is free of corruption."""
    from quorate.storage.wal.inspection import InspectedRecord, InspectedSegment, WalCorruption, inspect

    term_formatters = {} if verify_only else _load_term_formatters(disk)
    records = segments = corruptions = 0
    for item in inspect(disk, wal_dir_name):
        if isinstance(item, InspectedRecord):
            records += 1
            if not verify_only:
                echo(_format_record(item, term_formatters))
        elif isinstance(item, InspectedSegment):
            segments += 1
            if not verify_only:
                suffix = "" if item.is_started else ", not started"
                echo(f"{data_dir / item.file}: {format_bytes(item.size_bytes)}{suffix}")
                if item.is_started:
                    echo(f"{'offset':>12} {'group':>10} {'kind':<10}{'index':>12} {'term':>11} {'bytes':>9}")
        elif isinstance(item, WalCorruption):
            corruptions += 1
            echo(f"CORRUPT: {data_dir / item.file} at offset {item.offset}: {item.reason}", err=True)
        else:
            echo(f"torn tail: {data_dir / item.file} at offset {item.offset}, {item.discarded_bytes} bytes")
    summary = f"{corruptions} corrupt regions" if corruptions else "all checksums are valid"
    echo(f"{records} records in {segments} segments: {summary}")
    return not corruptions


def _load_term_formatters(disk: PosixDisk) -> dict[int, Callable[[int], str]]:
    """Return a function for each group that formats its terms. The result is empty if the protocol is unknown."""
    from quorate.consensus.registry import PROTOCOLS
    from quorate.node.disaster_recovery import RecoveryError, group_records, inspect_wal
    from quorate.services.membership.store import ClusterStore
    from quorate.storage.datadir.metadata import CorruptIdentityError, Identity, IdentityMismatchError
    from quorate.storage.snapshots import CorruptSnapshotError
    from quorate.storage.wal.errors import CorruptWalError

    try:
        identity = Identity.load(disk)
        records = {} if identity is None else group_records(ClusterStore(), identity.protocol)
    except CorruptIdentityError, IdentityMismatchError, RecoveryError, UnknownFormatError:
        return {}
    # The protocols of later groups are in the group directory. This command must also work if that cannot be read.
    with suppress(RecoveryError, CorruptWalError, CorruptSnapshotError, UnknownFormatError, OSError):
        records |= inspect_wal(disk).records()
    return {group: PROTOCOLS[strip_quorum_sizes(record.protocol)].describe_term for group, record in records.items()}


def _format_record(record: InspectedRecord, term_formatters: Mapping[int, Callable[[int], str]]) -> str:
    term = ""
    if record.term:
        describe = term_formatters.get(record.group, "term {}".format)
        term = describe(record.term).rpartition(" ")[2]
    elif record.kind == "compacted":
        term = "-"
    return (
        f"{record.offset:>12} {record.group:>10} {record.kind:<10}{record.index or '':>12} "
        f"{term:>11} {record.length or '':>9}"
    )
