"""Decides when a cluster may adopt a newer format."""

from __future__ import annotations

from quorate.common.runtime.format_version import OLDEST
from quorate.net.peer.transport import PeerTransport
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.replication.group import ReplicatedGroup


def find_common_format(admission: PeerAdmission, group: ReplicatedGroup, transport: PeerTransport) -> int:
    """Return the newest format that every member is known to read.

    Only the leader of the cluster `group` decides, once it has applied its whole log. Another node may have an
    outdated list of members, and overlook one that runs an older release.
    """
    others = admission.other_members()
    if others is None or not group.is_ready_leader() or group.applied_index < group.replica.status().last_index:
        return OLDEST
    links = [transport.links.get(node) for node in others]
    newest_formats = [link.peer_formats[1] if link is not None and link.is_connected else OLDEST for link in links]
    return min([admission.local_identity().formats[1], *newest_formats])
