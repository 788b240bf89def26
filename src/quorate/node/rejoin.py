"""Starts a node and, if its data is corrupt, quarantines the data and rejoins the cluster with an empty directory.

The corrupt data may include votes or entries that this node acknowledged, so nothing in the directory is reused. It is
quarantined, not deleted. The other members see a new incarnation, admit it as a learner, resync it, and then promote it
to a voter again (docs/internals/membership.md).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

from quorate.common.docs_links import docs_link
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import fixed_membership_reason
from quorate.node.data_dir import convert_if_old
from quorate.node.node import Node
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, CorruptIdentityError, Identity, read_identity
from quorate.storage.datadir.quarantine import quarantine
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import CorruptSnapshotError
from quorate.storage.wal.errors import CorruptWalError

_log = logging.getLogger(__name__)

CORRUPTION_ERRORS = (CorruptWalError, CorruptSnapshotError, CorruptDataError, CorruptIdentityError)
"""Errors for data that is missing or fails a checksum. Intact data that does not decode raises `UnknownFormatError`."""


async def start_node(config: NodeConfig, disk: Disk, create_node: Callable[[NodeConfig], Node]) -> Node:
    """Create and start a node. If its data is corrupt, quarantine the data and retry with an empty directory.

    If `config` does not specify a protocol, the retry uses that of the quarantined directory. An old directory is
    converted first. If its WAL or a snapshot is corrupt, it is refused, so that its own release still finds it.

    Raises one of `CORRUPTION_ERRORS` if the node cannot be resynced (see `can_resync`), and any other error of `Node`
    or `Node.start`.
    """
    await convert_if_old(config, disk)
    peer_addresses = known_peer_addresses(config, disk)
    can_rejoin, is_rejoining = can_resync(config, disk), False
    identity = _try_read_identity(disk)
    while True:
        node: Node | None = None
        try:
            node = create_node(config)
            if is_rejoining:
                node.remember_addresses(peer_addresses)
            await node.start()
            return node
        except CORRUPTION_ERRORS as error:
            if node is not None:
                await node.stop()
            if not can_rejoin:
                raise
            quarantine_dir, is_rejoining = quarantine(disk, str(error)), True
            if identity is not None and config.protocol is None:
                config = replace(config, protocol=identity.protocol)
            _log.error(
                "corrupt data: %s; it was quarantined in %s, and this node restarts empty: it will rejoin as a "
                "learner, resync from its peers and become a voter again "
                f"(see {docs_link('operations/troubleshoot.md')})",
                error,
                quarantine_dir,
            )
        except BaseException:
            if node is not None:
                await node.stop()
            raise


def known_peer_addresses(config: NodeConfig, disk: Disk) -> dict[int, str]:
    """Return the addresses of the other members, from the data directory if it has any, otherwise from `config`."""
    identity = _try_read_identity(disk)
    if identity is not None and identity.addresses:
        addresses = dict(identity.addresses)
    else:
        addresses = {node: str(address) for node, address in config.members.items()}
    addresses.pop(config.node, None)
    return addresses


def can_resync(config: NodeConfig, disk: Disk) -> bool:
    """Return whether the cluster has other voters and allows membership changes, so that this node can rejoin it.

    The identity file takes precedence over the configuration.
    """
    identity = _try_read_identity(disk)
    voters = set(identity.voters) if identity is not None else set()
    protocol = identity.protocol if identity is not None and identity.cluster_id else config.protocol
    if protocol is not None and fixed_membership_reason(protocol) is not None:
        return False
    return bool((voters or set(config.members)) - {config.node})


def _try_read_identity(disk: Disk) -> Identity | None:
    """Return the stored identity, even if the directory is marked for quarantine, or None if it is unreadable."""
    try:
        return read_identity(disk, IDENTITY_FILE_NAME)
    except OSError, CorruptIdentityError, UnknownFormatError:
        return None
