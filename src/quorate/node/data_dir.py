"""A node's data folder: whose it is, what it runs on, what its log holds, and when it is given up."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from quorate.consensus.api.records import Recovered
from quorate.node.config.config import SERVICE_GROUPS, NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP, protocol_text, protocols_in, protocols_of, why_members_stay
from quorate.node.disaster_recovery import apply_entries
from quorate.node.replication.decode_check import decoding
from quorate.node.replication.snapshotter import DamagedData
from quorate.services.membership.store import ClusterStore
from quorate.storage.datadir.metadata import FILE_NAME, Identity, IdentityMismatch
from quorate.storage.datadir.quarantine import set_aside_at_next_start, was_set_aside
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import Snapshots
from quorate.storage.wal.log import Log
from quorate.storage.wal.recovery import TornTail

_log = logging.getLogger(__name__)

_NEW_FORMAT = "format %d from now on: a release of Quorate that does not read it will refuse this folder"


@dataclass(slots=True)
class OpenFolder:
    """A folder in use by its node."""

    identity: Identity
    log: Log
    snapshots: Snapshots
    recovered: Mapping[int, Recovered]
    """Group -> what its records come to."""
    protocols: Mapping[str, str]
    """Service -> what its group runs on."""
    torn: TornTail | None
    is_written: bool
    """A member's is not, until all that a start reads was read: what cannot be read is not touched."""
    is_saving_format: bool = False
    """`raise_format` is waiting for the disk, so `identity.format` may not be durable yet."""
    _durable_format: int = 0

    def check_services(self, members: ClusterStore, served: Mapping[int, str]) -> None:
        """Which services a cluster has is decided when it is formed.  Raises IdentityMismatch.

        `members` are those of the snapshot, `served` is group -> service by the settings.
        """
        known = ClusterStore.of(members.content(), members.common_format)
        apply_entries(known, self.recovered.get(CLUSTER_GROUP, Recovered()).entries)
        there = set(known.groups) - {CLUSTER_GROUP}
        if not there:
            # A log that does not know yet how the cluster was formed may hold something of its groups.
            there = {*served, *self.recovered} - {CLUSTER_GROUP}
        if there != served.keys():
            names = {group: service for service, group in SERVICE_GROUPS.items()}
            formed_with = [names.get(group, f"group {group}") for group in sorted(there)]
            raise IdentityMismatch(
                f"the cluster of this data folder was formed to serve {' and '.join(formed_with)}, these settings say "
                f"{' and '.join(served.values())}: set services = {json.dumps(formed_with)}"
            )

    def format(self) -> int:
        """Return the format that is durably recorded in the identity file."""
        return self._durable_format if self.is_saving_format else self.identity.format

    async def raise_format(self, new: int) -> None:
        """Like `use_format`, but without blocking the event loop. Run one call at a time. Raises OSError.

        All nodes change their format at about the same moment, so on slow disks a blocking write would cost the
        leader its quorum.
        """
        self._durable_format, self.is_saving_format = self.identity.format, True
        try:
            await self.identity.raise_format_aside(new)
        finally:
            self.is_saving_format = False
        _log.info(_NEW_FORMAT, new)

    def use_format(self, new: int) -> None:
        """Something that needs this format is about to be written, or was just now.  Raises OSError."""
        if new > self.identity.format:
            self.identity.raise_format(new)
            _log.info(_NEW_FORMAT, new)

    def begin_to_write(self) -> None:
        """Once more does nothing.  Raises DiskFull, LogSyncFailed, OSError."""
        if not self.is_written:
            self.is_written = True
            _begin_to_write(self.log, self.snapshots, self.torn)


def open_folder(
    disk: Disk, config: NodeConfig, services: Iterable[str], new_incarnation: Callable[[], str]
) -> OpenFolder:
    """Read the folder of a member, which has to `begin_to_write`; or make another folder that of this node.

    Raises IdentityMismatch, before anything is written, where the settings do not fit the folder; UnknownFormat,
    DamagedData, DamagedIdentity, CorruptLog, all of these before anything is written; LogSyncFailed, OSError.
    """
    known = Identity.load(disk)
    if known is not None:
        known.check(config.cluster, config.node)
    protocols = _protocols_for(known, config.protocol, services)
    log, recovery = Log.read(disk, segment_bytes=config.storage.segment_bytes)
    if known is not None and recovery.fresh:
        raise DamagedData("this data folder has been in use, but its log is gone: what the node voted is forgotten")
    if known is None and recovery.groups:
        raise DamagedData("the log belongs to a node, but its identity is gone: of which cluster it is, nobody knows")
    snapshots = Snapshots(disk)
    if known is not None and known.cluster_id:
        return OpenFolder(known, log, snapshots, recovery.groups, protocols, recovery.torn, is_written=False)
    # The log first, so that a first start which is cut short leaves no identity without a log.
    _begin_to_write(log, snapshots, recovery.torn)
    identity = Identity.open(disk, config.cluster, config.node, new_incarnation(), protocol_text(protocols))
    return OpenFolder(identity, log, snapshots, recovery.groups, protocols, None, is_written=True)


def _begin_to_write(log: Log, snapshots: Snapshots, torn: TornTail | None) -> None:
    log.resume()
    snapshots.remove_unfinished()
    if torn is not None:
        _log.warning("cut a torn tail of %d bytes from %s at offset %d", torn.bytes_cut, torn.file, torn.offset)


def give_up(disk: Disk, protocol: str, why: str) -> bool:
    """Have the data of a node that runs set aside when it starts again.  False where it is better kept.

    A node whose data was set aside before keeps it: what comes again has another cause, and would fill the disk.
    """
    if why_members_stay(protocol) is not None or was_set_aside(disk):
        return False
    try:
        set_aside_at_next_start(disk, why)
    except OSError as error:
        _log.error("the data cannot be set aside: %s", error)
        return False
    return True


def _protocols_for(identity: Identity | None, wanted: str | None, services: Iterable[str]) -> dict[str, str]:
    """Service -> protocol on a node with this data folder, whose settings say what `protocols_of` takes.

    A cluster keeps what it was made with, be that what the settings say, or left out there.
    Raises IdentityMismatch where they say something else.  Of services that the folder's
    cluster does not have, or not any more, nothing is said here.
    """
    chosen = protocols_of(wanted, services)
    if identity is None or not identity.cluster_id:
        return chosen
    with decoding(FILE_NAME):
        made_with = protocols_in(identity.protocol, chosen)
    if wanted is not None and any(chosen[service] != name for service, name in made_with.items()):
        raise IdentityMismatch(
            f"the cluster of this data folder was made with the protocol {identity.protocol}, these settings say "
            f'{protocol_text(chosen)}, and a cluster keeps its protocol for good: set protocol = "{identity.protocol}"'
        )
    return chosen | made_with
