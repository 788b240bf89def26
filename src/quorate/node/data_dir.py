"""Opens a node's data directory and checks that its identity and protocols match the configuration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field

from quorate.common.docs_links import docs_link
from quorate.consensus.api.records import RecoveredState
from quorate.node.config.address import NO_ADDRESS
from quorate.node.config.config import NodeConfig, config_to_dict
from quorate.node.config.protocols import (
    CLUSTER_GROUP,
    CLUSTER_SERVICE,
    fixed_membership_reason,
    format_protocols,
    parse_protocols,
    parse_stored_protocols,
)
from quorate.node.replication.decode_check import apply_entries, decoding
from quorate.node.sharding.local_log import is_local_group
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import SERVICES
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, Identity, IdentityMismatchError, is_old_directory
from quorate.storage.datadir.quarantine import has_quarantined_member, quarantine_at_next_start
from quorate.storage.disk.api import Disk, DiskFullError
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotStore
from quorate.storage.wal.errors import WalSyncError
from quorate.storage.wal.log import WriteAheadLog
from quorate.storage.wal.recovery import TornTail

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class DataDirectory:
    """A node's open data directory: its identity, WAL, snapshots and the state recovered from them."""

    identity: Identity
    wal: WriteAheadLog
    snapshots: SnapshotStore
    recovered: dict[int, RecoveredState]
    """The state recovered from the WAL, by group ID, until that group starts."""
    local_logs: dict[int, RecoveredState]
    """Likewise for the pseudo-groups of `sharding.local_log`."""
    metadata: Mapping[int, bytes]
    """The metadata recovered from the WAL, by group ID (see `groups.metadata`)."""
    protocols: Mapping[str, str]
    """The name of the consensus protocol, by configured service. The group directory overrides it."""
    torn_tail: TornTail | None
    is_writable: bool
    """Whether `enable_writes` has run. A member first loads all of its data, so that a directory that cannot be loaded
    is left unmodified.
    """
    _snapshot_indexes: dict[int, int] = field(init=False)

    def __post_init__(self) -> None:
        logs = self.recovered | self.local_logs
        self._snapshot_indexes = {group: log.compacted.index for group, log in logs.items()}

    def latest_members(self, members: ClusterStore) -> ClusterStore:
        """Return a copy of the cluster group's snapshot with all recovered entries applied, committed or not."""
        latest_members = ClusterStore.deserialize(members.serialize(), members.cluster_format)
        apply_entries(latest_members, self.recovered.get(CLUSTER_GROUP, RecoveredState()).entries)
        return latest_members

    def enable_writes(self) -> None:
        """Make the directory writable. Idempotent. Raises `DiskFullError`, `WalSyncError` or `OSError`."""
        if not self.is_writable:
            self.is_writable = True
            _prepare_for_writes(self.wal, self.snapshots, self.torn_tail)
            # A crash can leave a snapshot that the WAL has not recorded, or its predecessor. On a small disk, that file
            # would take the space of every later snapshot.
            for group, index in self._snapshot_indexes.items():
                with suppress(OSError):  # The group's next snapshot tries again.
                    self.snapshots.remove_others(group, index)


async def convert_if_old(config: NodeConfig, disk: Disk) -> None:
    """Convert the directory if it is older than `format_version.FIRST`. Raises the errors of `convert_directory`."""
    if not is_old_directory(disk):
        return
    from quorate.conversion.directory import convert_directory
    from quorate.conversion.refusal import check_convertible

    if disk.exists(IDENTITY_FILE_NAME):
        admin = {} if config.listen.admin == NO_ADDRESS else {"admin": str(config.listen.admin)}
        check_convertible(disk.read(IDENTITY_FILE_NAME), config_to_dict(config) | {"listen": admin})
    try:
        archive_dir = await convert_directory(disk, config.storage.segment_bytes, (config.cluster, config.node))
    except (OSError, WalSyncError) as error:
        advice = ". It needs free space for a second copy of the data" if isinstance(error, DiskFullError) else ""
        raise OSError(
            f"the conversion of the data directory failed: {error}. Nothing is lost, and the next start finishes "
            f"it{advice}"
        ) from error
    _log.warning(
        "converted the data directory; its old files are in %s, which you can delete once the cluster works (see %s)",
        config.data / archive_dir,
        docs_link("operations/upgrade.md#data-of-formats-before-26"),
    )


def open_data_dir(
    disk: Disk, config: NodeConfig, services: Collection[str], new_incarnation: Callable[[], str]
) -> DataDirectory:
    """Open the data directory, and initialize it if the node is not a member of a cluster yet.

    A member's directory is only read. The caller must call `DataDirectory.enable_writes` once it has loaded the data.

    Raises:
        IdentityMismatchError: The configuration does not match the directory. Nothing has been written.
        UnknownFormatError: This release cannot read the data. Nothing has been written.
        CorruptDataError: The WAL or the identity file is missing. Nothing has been written.
        CorruptIdentityError: The identity file is corrupt. Nothing has been written.
        CorruptWalError: The WAL is corrupt. Nothing has been written.
        WalSyncError: The WAL could not be synced.
        OSError: Another I/O operation failed.
    """
    stored_identity = Identity.load(disk)
    if stored_identity is not None:
        stored_identity.check_owner(config.cluster, config.node)
    protocols = _resolve_protocols(stored_identity, config.protocol, services)
    wal, recovery = WriteAheadLog.read(disk, segment_bytes=config.storage.segment_bytes)
    if stored_identity is not None and recovery.is_new:
        raise CorruptDataError(
            "this data directory has been used before, but its WAL is missing, so the node's votes are lost"
        )
    if stored_identity is None and recovery.groups:
        raise CorruptDataError(
            "the data directory has a WAL but no identity file, so it is unknown which cluster it belongs to"
        )
    snapshots = SnapshotStore(disk)
    if stored_identity is None:
        _check_no_snapshots(snapshots)
    groups = {group: log for group, log in recovery.groups.items() if not is_local_group(group)}
    local_logs = {group: log for group, log in recovery.groups.items() if is_local_group(group)}
    if stored_identity is not None and stored_identity.cluster_id:
        return DataDirectory(
            stored_identity,
            wal,
            snapshots,
            groups,
            local_logs,
            recovery.metadata,
            protocols,
            recovery.torn_tail,
            is_writable=False,
        )
    # Create the WAL first, so that an interrupted first start cannot leave an identity file without a WAL.
    _prepare_for_writes(wal, snapshots, recovery.torn_tail)
    identity = Identity.open(disk, config.cluster, config.node, new_incarnation(), format_protocols(protocols))
    return DataDirectory(identity, wal, snapshots, groups, local_logs, {}, protocols, None, is_writable=True)


def _check_no_snapshots(snapshots: SnapshotStore) -> None:
    """Refuse a directory in which only snapshots remain, because a new member would take them for its own."""
    leftovers = [info for group in sorted(snapshots.groups()) for info in snapshots.list_snapshots(group)]
    for info in leftovers:
        # Data of another format must raise UnknownFormatError, so that it is not quarantined.
        with suppress(CorruptSnapshotError), closing(snapshots.open(info)) as slices:
            next(slices, None)
    if leftovers:
        raise CorruptDataError(
            "the data directory has snapshots but no identity file, so it is unknown which cluster it belongs to"
        )


def _prepare_for_writes(wal: WriteAheadLog, snapshots: SnapshotStore, torn_tail: TornTail | None) -> None:
    wal.resume()
    snapshots.remove_partial_files()
    if torn_tail is not None:
        _log.warning(
            "truncated a torn tail of %d bytes from %s at offset %d",
            torn_tail.discarded_bytes,
            torn_tail.file,
            torn_tail.offset,
        )


def schedule_quarantine(disk: Disk, protocol: str, reason: str) -> bool:
    """Mark a running node's data to be quarantined at the next start. Return False if the data is kept instead.

    The data is kept if the membership is fixed, because the node could not rejoin. It is also kept if the node has been
    quarantined before: a recurring problem has another cause, and repeated quarantines would fill the disk.
    """
    if fixed_membership_reason(protocol) is not None or has_quarantined_member(disk):
        return False
    try:
        quarantine_at_next_start(disk, reason)
    except OSError as error:
        _log.error("cannot quarantine the data: %s", error)
        return False
    return True


def _resolve_protocols(
    identity: Identity | None, protocol_setting: str | None, services: Collection[str]
) -> dict[str, str]:
    """Return the protocol of each service, given the data directory and the `protocol` setting.

    A cluster keeps the protocols that it was bootstrapped with, so the setting must match them or be omitted. Otherwise
    this raises `IdentityMismatchError`.
    """
    # After a quarantine, the setting comes from the old directory, and may name a service that has since been disabled.
    named = parse_protocols(protocol_setting, {*services, *SERVICES})
    configured = {service: name for service, name in named.items() if service in (*services, CLUSTER_SERVICE)}
    if identity is None or not identity.cluster_id:
        return configured
    with decoding(IDENTITY_FILE_NAME):
        stored = parse_stored_protocols(identity.protocol, configured)
    if protocol_setting is not None and any(configured[service] != name for service, name in stored.items()):
        raise IdentityMismatchError(
            f"this data directory belongs to a cluster that uses the protocol {identity.protocol}, but the "
            f"configuration specifies {format_protocols(configured)}, and a cluster cannot change its protocol: set "
            f'protocol = "{format_protocols(stored)}"'
        )
    return configured | stored
