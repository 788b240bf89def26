"""Reconciles each group's configuration with the membership in the cluster group, and admits joining nodes.

Every node runs a reconciler. The leader of each group moves that group toward the target configuration and reports when
it is committed. The leader of the cluster group creates the initial membership and submits automatic follow-up steps,
such as promotions. Any node that receives a join request submits it to the cluster group, because a node that has lost
its data may know no other member.

Every step is repeated until it has taken effect, so each one must tolerate being lost or duplicated.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence

from quorate.consensus.api.replica import ChangeMembers, NodeId, Rejection, Role
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_admission import JoinRequest, PeerAdmission
from quorate.node.monitoring.metrics import NodeMetrics
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.quiescence import Quiescence
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.membership.commands import (
    AnyCommand,
    BindIncarnation,
    CredentialReport,
    FormCluster,
    JoinDataNode,
    Member,
    NodeLabels,
    Promote,
    ReportCredentials,
    Resync,
    SetLabels,
    Swap,
    UpdateAddresses,
    VersionReached,
    encode,
)
from quorate.services.membership.directory import GroupRecord, ReplicaSet
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore, MembershipResult
from quorate.services.registry import SERVICES, listeners_of
from quorate.storage.datadir.metadata import Identity

_log = logging.getLogger(__name__)

STEP_INTERVAL_MS = 100
"""The interval between reconciliation steps."""
SUBMIT_INTERVAL_MS = 500
"""The interval at which a command that has had no effect is resubmitted."""
INCARNATION_TIMEOUT_MS = 1_000
"""A member's new data directory is accepted only after the old one has been disconnected for this long."""
STALE_MEMBERSHIP_TIMEOUT_MS = 5_000
"""The membership is stale after this long without a cluster group leader, if peers report a newer one."""
JOIN_REQUEST_TTL_MS = 5_000
"""A join request expires if the node has not repeated it for this long."""
_UNLOGGED_COMMANDS = (VersionReached, UpdateAddresses, SetLabels, ReportCredentials)


class MembershipReconciler:
    """Carries out this node's part of membership changes: reconfigures the groups it leads and admits joining nodes."""

    def __init__(
        self,
        *,
        driver: Driver,
        config: NodeConfig,
        identity: Identity,
        admission: PeerAdmission,
        store: ClusterStore,
        frontend: ClusterFrontend,
        quiescence: Quiescence,
        space: DiskSpace,
        founding_records: Sequence[GroupRecord],
        connected_incarnation: Callable[[NodeId], str | None],
        newest_membership_version: Callable[[], int],
        runs_groups: Callable[[NodeId, Collection[int]], bool],
        poll_drain: Callable[[NodeId], bool],
        best_successors: Callable[[ReplicatedGroup, Collection[NodeId]], list[NodeId]],
        due_credential_report: Callable[[], CredentialReport | None],
        metrics: NodeMetrics,
    ) -> None:
        self._driver = driver
        self._config = config
        self._identity = identity
        self._admission = admission
        self._store = store
        self._frontend = frontend
        self._quiescence = quiescence
        self._space = space
        self._founding_records = sorted(founding_records, key=lambda record: record.group)
        self._connected_incarnation = connected_incarnation
        """Returns the incarnation with which a peer is connected, or None if it is not connected."""
        self._newest_membership_version = newest_membership_version
        """Returns the newest membership version that any peer has reported."""
        self._runs_groups = runs_groups
        self._poll_drain = poll_drain
        """Pauses a member's activities, and returns whether the running ones have ended."""
        self._best_successors = best_successors
        self._due_credential_report = due_credential_report
        self._metrics = metrics
        self._next_step_ms = 0
        self._submitted_at_ms: dict[bytes, int] = {}
        """The time at which each recent command was last submitted, keyed by its encoding."""
        self._last_seen: dict[NodeId, tuple[str, int]] = {}
        """Each member's recorded incarnation, and the time at which it was last connected or first recorded."""
        self._last_rejection: str | None = None
        """The cluster group's last rejection, which is kept to avoid logging it repeatedly."""
        self._logged_rejections: dict[int, tuple[int, str]] = {}
        self._up_to_date_ms = self._driver.now_ms()
        """The last time at which this node had the newest membership, or had a leader to receive it from."""
        self.is_membership_stale = False
        """If so, this node must not lead: it would steer its groups toward an outdated configuration forever."""

    def tick(self, now_ms: int) -> None:
        """Run one reconciliation step, at most once every `STEP_INTERVAL_MS`."""
        if now_ms < self._next_step_ms:
            return
        self._next_step_ms = now_ms + STEP_INTERVAL_MS
        # A membership change wakes all groups, and `_reconcile_group` keeps each one awake until it is done.
        for group in [*self._quiescence.awake.values()]:
            if group.is_ready_leader():
                self._reconcile_group(group, now_ms)
        leadership = self._frontend.leadership
        if leadership.leader is not None or self._newest_membership_version() <= self._store.version:
            self._up_to_date_ms = now_ms
        self.is_membership_stale = now_ms - self._up_to_date_ms > STALE_MEMBERSHIP_TIMEOUT_MS
        if leadership.role is Role.LEADER and leadership.ready:
            self._advance_membership(now_ms)
        self._update_last_seen(now_ms)
        self._process_join_requests(now_ms)
        self._publish_own_record(now_ms)

    # --- as leader of a group ----------------------------------------------------------------

    def _reconcile_group(self, group: ReplicatedGroup, now_ms: int) -> None:
        """Move a group toward the target configuration, or report that it has committed that configuration."""
        store, replica = self._store, group.replica
        if group.group_id not in store.group_versions:
            return  # The group was dropped, or the store is still behind after a restart.
        target_version = store.group_configuration_version(group.group_id)
        if replica.committed_config_version() == target_version:
            if (report := store.progress_report(group.group_id)) is not None:
                self._quiescence.keep_awake(group.group_id)
                self._submit(report, now_ms)
        elif replica.configuration().version <= target_version:
            self._quiescence.keep_awake(group.group_id)
            target = store.group_configuration(group.group_id)
            if group.group_id == CLUSTER_GROUP and any(map(self._needs_leaving_node, replica_sets(store).values())):
                reason = "a leaving node has a shard's only replica, and must learn from this group to hand it over"
            elif self._space.can_change_voters(group, target.voters):
                change = ChangeMembers(target, tuple(self._best_successors(group, target.voters)))
                rejection = self._driver.step(group.group_id, change).rejected
                reason = "" if rejection is None or rejection is Rejection.CHANGE_IN_PROGRESS else rejection.value
            else:
                reason = "too few of its voters have the disk space to catch up; delete data or grow their volumes"
            self._log_rejection(group, target_version, reason)

    def _needs_leaving_node(self, replica_set: ReplicaSet) -> bool:
        """Return whether a leaving node may be a shard's only voter. It may have become one in an unreported move."""
        has_one_voter = min(len(replica_set.nodes), len(replica_set.reached_nodes)) <= 1
        return has_one_voter and not self._store.leaving.keys().isdisjoint(replica_set.replica_ids)

    def _log_rejection(self, group: ReplicatedGroup, version: int, reason: str) -> None:
        """Log why a group cannot move to the target configuration, once for each version and reason."""
        if reason and self._logged_rejections.get(group.group_id) != (version, reason):
            self._logged_rejections[group.group_id] = (version, reason)
            message = "group %d (%s): waiting to move to membership version %d: %s"
            _log.info(message, group.group_id, group.service_name, version, reason)

    # --- as leader of the cluster group ------------------------------------------------------

    def _advance_membership(self, now_ms: int) -> None:
        """Submit the command that forms the cluster, or the next automatic promotion or swap."""
        if not self._store.version:
            if self._identity.founders:
                self._submit(self._build_form_command(), now_ms)
            return
        command = self._store.next_automatic_command(self._has_all_replicas)
        if isinstance(command, Swap) and not self._poll_drain(self._store.members[command.node].replaces):
            return
        if command is not None:
            self._submit(command, now_ms)

    def _has_all_replicas(self, node: NodeId) -> bool:
        """Return whether a learner runs every group that is on all members.

        A node holds no replica of a service that it does not know. Its promotion would never finish, and would block
        all other membership changes.
        """
        store = self._store
        if store.members[node].is_data_node:
            return self._runs_groups(node, [CLUSTER_GROUP])
        return self._runs_groups(node, [group for group in store.groups if store.replica_set(group) is None])

    def _build_form_command(self) -> FormCluster:
        addresses = {**self._admission.addresses(), self._config.node: str(self._config.members[self._config.node])}
        members = [
            Member(node, addresses.get(node, ""), self._admission.admin_address(node), incarnation, voter=True)
            for node, incarnation in self._identity.founders.items()
        ]
        return FormCluster(self._identity.cluster_id, members, self._founding_records)

    # --- join requests -----------------------------------------------------------------------

    def _process_join_requests(self, now_ms: int) -> None:
        for request in [*self._admission.join_requests.values()]:
            if now_ms - request.received_ms > JOIN_REQUEST_TTL_MS:
                self._admission.drop_join_request(request.node)
            elif request.is_new_data_node:
                self._submit(JoinDataNode(request.node, request.incarnation, request.address, request.admin), now_ms)
            else:
                self._process_join_request(request, now_ms)

    def _update_last_seen(self, now_ms: int) -> None:
        for node, member in self._store.members.items():
            incarnation, _ = self._last_seen.get(node, (None, 0))
            if incarnation != member.incarnation or self._connected_incarnation(node) == incarnation:
                self._last_seen[node] = member.incarnation, now_ms

    def _may_be_alive(self, member: Member, now_ms: int) -> bool:
        """Return whether the member's recorded data directory may still be in use. Replacing it is irreversible."""
        incarnation, last_seen_ms = self._last_seen.get(member.node, ("", now_ms))
        return bool(member.incarnation) and (
            incarnation != member.incarnation or now_ms - last_seen_ms <= INCARNATION_TIMEOUT_MS
        )

    def _process_join_request(self, request: JoinRequest, now_ms: int) -> None:
        """Register a member's new data directory once the old one is gone. A voter is demoted and resynced."""
        member = self._store.member(request.node)
        if member is None or member.incarnation == request.incarnation or self._may_be_alive(member, now_ms):
            return
        if not member.voter:
            self._submit(
                BindIncarnation(
                    request.node, request.incarnation, request.address, request.admin, request.previous_incarnation
                ),
                now_ms,
            )
        elif self._store.is_promotion_pending(request.node) or self._can_resync(request.node):
            self._submit(
                Resync(request.node, request.incarnation, request.address, request.admin, request.previous_incarnation),
                now_ms,
            )

    def _can_resync(self, node: NodeId) -> bool:
        """Return whether a voter's data directory can be retired now. Otherwise the node retries its request.

        Only one change may be in progress. Each of the node's shards must also have a quorum without it, because the
        old directory may turn up again. The store itself rejects the change for shards with fewer than three voters.
        """
        store = self._store
        if store.pending_groups():
            return False
        live = {self._config.node} | {
            other for other, member in store.members.items() if self._connected_incarnation(other) == member.incarnation
        }
        for shard, replica_set in replica_sets(store).items():
            voters = {*store.shard_voters}.intersection(replica_set.reached_nodes)
            if node in voters and len(voters) > 2 and len(voters & live) <= len(voters) // 2:
                problem = f"node {node} cannot be resynced until shard {shard} has a quorum"
                if problem != self._last_rejection:
                    self._last_rejection = problem
                    _log.warning("%s", problem)
                return False
        return True

    # --- this node's own record --------------------------------------------------------------

    def _publish_own_record(self, now_ms: int) -> None:
        """Publish this node's addresses, name, labels and credentials, so that they are known even while it is down."""
        member = self._store.member(self._config.node)
        if member is None or member.incarnation != self._identity.incarnation:
            return
        config = self._config
        services = self._store.directory.filter_services(SERVICES) or config.services
        if member.is_data_node:
            services = config.services
        current = (
            str(config.members[config.node]),
            str(config.listen.admin),
            config.display_name(),
            config.advertised_addresses(listeners_of(services)),
        )
        if (member.address, member.admin, member.name, member.client_addresses) != current:
            self._submit(UpdateAddresses(config.node, self._identity.incarnation, *current), now_ms)
        labels = NodeLabels(config.placement.host, config.placement.zone)
        if self._store.sharding.labels.get(config.node, NodeLabels()) != labels:
            self._submit(SetLabels(config.node, self._identity.incarnation, labels), now_ms)
        if (report := self._due_credential_report()) is not None:
            self._submit(ReportCredentials(config.node, self._identity.incarnation, report), now_ms)

    def _submit(self, command: AnyCommand, now_ms: int) -> None:
        """Submit a command to the cluster group, unless it was submitted recently or there is no leader."""
        self._submitted_at_ms = {
            encoded: at_ms for encoded, at_ms in self._submitted_at_ms.items() if now_ms - at_ms < SUBMIT_INTERVAL_MS
        }
        key = encode(command)
        if key in self._submitted_at_ms or self._frontend.leadership.leader is None:
            return
        self._submitted_at_ms[key] = now_ms
        self._frontend.submit(command).add_done_callback(lambda future: self._on_result(command, future))

    def _on_result(self, command: AnyCommand, future: asyncio.Future[MembershipResult]) -> None:
        if future.cancelled() or future.exception() is not None:
            return
        result = future.result()
        if result.problem is not None:
            if result.problem != self._last_rejection:
                self._last_rejection = result.problem
                _log.warning("the cluster group rejected %s: %s", type(command).__name__, result.problem)
        elif result.changed and not isinstance(command, _UNLOGGED_COMMANDS):
            self._metrics.member_resyncs += isinstance(command, Resync)
            _log.info("membership version %d: %s", result.version, _describe_command(command))


def _describe_command(command: AnyCommand) -> str:
    """Return a short description of a command for the log."""
    if isinstance(command, FormCluster):
        return f"formed by nodes {[member.node for member in command.members]}"
    descriptions = {
        BindIncarnation: "joined with its data directory",
        Resync: "lost its data directory and is being resynced",
        JoinDataNode: "joined as a data node",
        Promote: "is being promoted to voter",
    }
    if isinstance(command, BindIncarnation | JoinDataNode | Resync | Promote | Swap):
        return (
            f"node {command.node} {descriptions.get(type(command), 'is taking over from the member that it replaces')}"
        )
    return type(command).__name__
