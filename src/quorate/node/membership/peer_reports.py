"""Exchanges the periodic report between nodes, and passes each of its parts to the component that owns it."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from quorate.common.runtime.format_version import OLDEST
from quorate.consensus.api.replica import NodeId
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.format_recorder import FormatRecorder
from quorate.node.membership.common_format import find_common_format
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_status import PeerTracker, applied_indexes
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import REPORT_INTERVAL_MS, AppliedIndexes, ChecksumRequest
from quorate.services.membership.directory import replica_identity


class PeerReports:
    """Sends and receives `AppliedIndexes`, which also carries the format, the quotas and the corruption checks."""

    def __init__(
        self,
        *,
        driver: Driver,
        admission: PeerAdmission,
        links: PeerTransport,
        groups: Mapping[int, ReplicatedGroup],
        peer_status: PeerTracker,
        formats: FormatRecorder,
        quotas: QuotaTracker,
    ) -> None:
        self._driver = driver
        self._admission = admission
        self._links = links
        self._groups = groups
        self._awake_groups = driver.quiescence.awake
        self._peer_status = peer_status
        self._formats = formats
        self._quotas = quotas
        self._next_report_ms = 0
        self._reported_format = OLDEST

    def on_report(self, peer: NodeId, incarnation: str, report: AppliedIndexes) -> None:
        self._peer_status.on_report(peer, report)
        if report.quotas is not None:
            self._quotas.on_report(peer, report.quotas)
        if report.format > self._formats.format() and peer in (self._admission.other_members() or ()):
            self._formats.request(min(report.format, self._admission.local_identity().formats[1]))
        for group_id in report.applied:
            group = self._groups.get(group_id)
            if group is None:
                continue
            replica_id = 0 if group.replica_set is None else group.replica_set.replica_ids.get(peer, 0)
            identity = replica_identity(incarnation, replica_id)
            if group.history.is_in_conflict(peer, identity):
                continue  # Its checksums must not make this node discard its data.
            group.history.on_stored(peer, identity, report.applied[group_id])
            if group_id in report.checksum_requests and _shares_checksums(group, peer):
                group.on_checksum_request(report.checksum_requests[group_id])
            if group_id in report.checksums:
                group.corruption_checker.on_checksum(peer, identity, report.checksums[group_id])
            group.check_apply_lag()
            self._peer_status.on_applied(group, report.applied[group_id])

    def tick(self, now_ms: int) -> None:
        """Send the report if it is due."""
        if not self._quotas.has_urgent_change(is_asleep=not self._awake_groups) and now_ms < self._next_report_ms:
            return
        self._next_report_ms = now_ms + REPORT_INTERVAL_MS
        self._formats.request(find_common_format(self._admission, self._groups[CLUSTER_GROUP], self._links))
        for group in self._awake_groups.values():
            if group.is_ready_leader():
                group.history.record_acknowledgements()
        requests = self._start_corruption_checks(now_ms)
        latest_checksums = {
            group_id: group.corruption_checker.local_checksum() for group_id, group in self._awake_groups.items()
        }
        checksums = {group_id: checksum for group_id, checksum in latest_checksums.items() if checksum is not None}
        membership_version = self._admission.membership_version
        self._quotas.update(self._links.links)
        applied, quotas = applied_indexes(self._awake_groups), self._quotas.report()
        leaders = {group_id: group.leadership.leader for group_id, group in self._awake_groups.items()}
        is_lagging = self._peer_status.is_lagging()
        message = AppliedIndexes(
            applied, requests, checksums, membership_version, self._formats.format(), quotas, leaders, is_lagging
        )
        # A new connection or membership wakes the cluster group.
        concerns_all = CLUSTER_GROUP in applied or message.format != self._reported_format
        self._reported_format = message.format
        skipped = () if concerns_all else self._peer_status.unrelated_peers()
        for peer, link in self._links.links.items():
            if peer not in skipped:
                link.enqueue((CLUSTER_GROUP, self._report_for(peer, message)))
        self._driver.schedule()

    def _report_for(self, peer: NodeId, report: AppliedIndexes) -> AppliedIndexes:
        """Return the report without the checksums and requests that the peer must not see."""
        requests, checksums, groups = report.checksum_requests, report.checksums, self._groups
        return replace(
            report,
            checksum_requests={each: requests[each] for each in requests if _shares_checksums(groups[each], peer)},
            checksums={each: checksums[each] for each in checksums if _shares_checksums(groups[each], peer)},
        )

    def _start_corruption_checks(self, now_ms: int) -> dict[int, ChecksumRequest]:
        """Start the corruption checks that are due on this node, and return the requests to send to the peers."""
        connected, requests = self._peer_status.connected_nodes(), {}
        for group_id, group in self._awake_groups.items():
            request = group.corruption_checker.tick(now_ms, connected, group.is_ready_leader())
            if request is not None:
                requests[group_id] = request
                group.on_checksum_request(request)
        return requests


def _shares_checksums(group: ReplicatedGroup, peer: NodeId) -> bool:
    """Return whether a peer may take part in a group's corruption checks. A data node may do so only for shards.

    A request names keys or sessions, and the checksum of a chosen key reveals a value that is short or can be guessed.
    """
    return group.replica_set is not None or group.replica.configuration().is_voter(peer)
