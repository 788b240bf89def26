"""Decides a node's health, by turning the measurements in its status document into a list of conditions.

The health checks, the metrics, `quorate status`, `quorate doctor` and the console all read that list. Services add
their own conditions (see `services.monitoring`). Checks that compare several nodes are in the CLI.
`readiness` decides which problems of a replica fail `/readyz`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.common.docs_links import docs_link
from quorate.common.security.required_credentials import listener_of
from quorate.common.text import pluralize
from quorate.net.wire.admin import Condition, GroupStatus, HealthCheck, NodeStatus, Severity
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.monitoring.readiness import is_isolated, replica_duty, replica_states
from quorate.services.monitoring import ConditionType
from quorate.services.registry import SERVICES

_NOT_SERVING: Final = (HealthCheck.READY, HealthCheck.READY_EVENTUAL, HealthCheck.QUORUM)
_BROKEN: Final = (*_NOT_SERVING, HealthCheck.HEALTH)
_BEHIND: Final = (HealthCheck.READY, HealthCheck.QUORUM)
_UNAVAILABLE: Final = (HealthCheck.READY, HealthCheck.HEALTH)
_NETWORK_ADVICE: Final = "check the other nodes, and the network between the peer ports"
_LAG_ADVICE: Final = "wait, or check the node's disk, CPU and network"

NODE_FAILED: Final = ConditionType(
    "node_failed",
    Severity.CRITICAL,
    (HealthCheck.LIVE, *_BROKEN),
    "An error has halted the node.",
    "read the node's log, and restart it",
)
EXCLUDED: Final = ConditionType(
    "excluded",
    Severity.CRITICAL,
    _BROKEN,
    "The cluster no longer accepts the node, for example because it was recovered without it.",
    "stop the node",
)
NOT_MEMBER: Final = ConditionType(
    "not_member",
    Severity.WARNING,
    _BROKEN,
    "The node is forming or joining a cluster.",
    "check the node's process, log and admin address",
)
RESYNCING: Final = ConditionType(
    "resyncing", Severity.WARNING, _NOT_SERVING, "The node lost its data, and copies it from its peers.", _LAG_ADVICE
)
STOPPING: Final = ConditionType("stopping", Severity.WARNING, (HealthCheck.QUORUM,), "The node is shutting down.")
DISK_HUNG: Final = ConditionType(
    "disk_hung",
    Severity.CRITICAL,
    _BROKEN,
    "An fsync does not return, so the node has disconnected from its peers.",
    "repair or reattach the disk (see `dmesg`), after which the node resumes; or replace the node",
)
_DISK_ADVICE: Final = "delete data or grow the volume, but never delete files from log/ or snapshots/"
DISK_LOW: Final = ConditionType(
    "disk_low", Severity.WARNING, (), "The disk is nearly full, so the node will soon reject writes.", _DISK_ADVICE
)
DISK_FULL: Final = ConditionType(
    "disk_full",
    Severity.CRITICAL,
    (HealthCheck.QUORUM, HealthCheck.HEALTH),
    "Only the reserve is left on the disk, so the node rejects writes that add data. It stays ready for deletions.",
    _DISK_ADVICE,
)
OUT_OF_DESCRIPTORS: Final = ConditionType(
    "out_of_descriptors",
    Severity.CRITICAL,
    (HealthCheck.QUORUM, HealthCheck.HEALTH),
    "The node has no file descriptor for its next WAL segment, so it rejects writes that add data.",
    "raise the open file limit (`ulimit -n`, or LimitNOFILE= in the systemd unit), and see `ls -l /proc/PID/fd`",
)
CONNECTION_LIMIT_REACHED: Final = ConditionType(
    "connection_limit_reached",
    Severity.WARNING,
    (),
    "A service is at its connection limit, or has refused or evicted a connection for that reason in the last minute.",
    "look for a client that leaks connections, or raise limits.max_connections and the open file limit",
)
BACKUP_FAILING: Final = ConditionType(
    "backup_failing",
    Severity.WARNING,
    (),
    "The last attempt to list, save or delete scheduled backups failed.",
    "check the backup destination and settings",
)
PEER_UNREACHABLE: Final = ConditionType(
    "peer_unreachable", Severity.WARNING, (), "The link to at least one member is closed or silent.", _NETWORK_ADVICE
)
ISOLATED: Final = ConditionType(
    "isolated",
    Severity.CRITICAL,
    _UNAVAILABLE,
    "A node of a sharded cluster reaches no leader of the cluster group, and either no peer or no leader at all.",
    _NETWORK_ADVICE,
)
NO_SERVICE: Final = ConditionType(
    "no_service",
    Severity.INFO,
    (HealthCheck.READY,),
    "No service runs on the node.",
    "enable a service, or reshard the cluster if this is a data node",
)
SERVICE_FAILING: Final = ConditionType(
    "service_failing",
    Severity.CRITICAL,
    (HealthCheck.READY_EVENTUAL, HealthCheck.HEALTH, HealthCheck.SERVICE, HealthCheck.QUORUM),
    "The node cannot serve an enabled service, for example because its port is in use.",
    "fix the error in the node's log, then restart it if needed",
)
CREDENTIALS_MISSING: Final = ConditionType(
    "credentials_missing",
    Severity.CRITICAL,
    (HealthCheck.READY, HealthCheck.READY_EVENTUAL, HealthCheck.HEALTH),
    "The cluster requires a credential that the node has no setting for, so it refuses all clients of that service. "
    "The node stays ready if its configuration declares the credential to be optional.",
    "add the setting that the message names, and restart the node",
)
CREDENTIALS_DIFFER: Final = ConditionType(
    "credentials_differ",
    Severity.WARNING,
    (),
    "The node serves clients without a credential that another member requires, as during a restart that adds it.",
    "give every node the same credential settings",
)
SERVICE_STARTING: Final = ConditionType(
    "service_starting", Severity.WARNING, _NOT_SERVING, "The listener of a service is not open yet.", _LAG_ADVICE
)
QUOTA_REACHED: Final = ConditionType(
    "quota_reached", Severity.CRITICAL, (), "A service has reached its storage quota, and rejects writes that add data."
)
NO_LEADER: Final = ConditionType(
    "no_leader",
    Severity.CRITICAL,
    _UNAVAILABLE,
    "Neither the node nor a peer that it reaches knows a leader of the group. The node stays ready during a brief "
    "election, and in the cluster group, a failing service, a shard in which it does not vote, or a lost or new shard.",
    _NETWORK_ADVICE,
)
LEADER_UNREACHABLE: Final = ConditionType(
    "leader_unreachable",
    Severity.CRITICAL,
    _UNAVAILABLE,
    "A peer reports a leader of the group, but the node does not hear from that leader. The node stays ready in the "
    "same cases as for `no_leader`.",
    _NETWORK_ADVICE,
)
LEADER_NOT_READY: Final = ConditionType(
    "leader_not_ready",
    Severity.CRITICAL,
    (HealthCheck.READY,),
    "The node was elected, but does not accept requests yet. It stays ready if the group is a shard or failing.",
    "see the troubleshooting guide",
)
CATCHING_UP: Final = ConditionType(
    "catching_up",
    Severity.WARNING,
    _BEHIND,
    "A replica has not applied a read index since it started. The node stays ready if the replica belongs to a lost "
    "or new shard, or is a learner of a shard or the cluster group on a node that votes elsewhere.",
    _LAG_ADVICE,
)
LAGGING: Final = ConditionType(
    "lagging",
    Severity.WARNING,
    _BEHIND,
    "A replica has been behind a peer for longer than the grace period. The node stays ready in the same cases as for "
    "`no_leader`, if it lacks disk space or file descriptors, or if the group's other voters lag too.",
    _LAG_ADVICE,
)
DIVERGED: Final = ConditionType(
    "diverged",
    Severity.CRITICAL,
    _UNAVAILABLE,
    "The voters of a group hold different data. The node stays ready unless it serves the suspect data.",
    "see the troubleshooting guide",
)
HISTORY_LOST: Final = ConditionType(
    "history_lost",
    Severity.WARNING,
    (),
    "Within the last hour, a voter returned with fewer entries than it had acknowledged, as after a disk rollback.",
    f"follow {docs_link('operations/disaster-recovery.md#a-voter-has-lost-acknowledged-entries')}",
)
HISTORY_CONFLICT: Final = ConditionType(
    "history_conflict",
    Severity.CRITICAL,
    (HealthCheck.READY,),
    "The node and a peer have committed different entries. The node stays ready if its own history has a leader.",
    f"wipe no node, and follow {docs_link('operations/disaster-recovery.md#committed-entries-conflict')}",
)

CONDITION_TYPES: Final = (
    NODE_FAILED,
    EXCLUDED,
    NOT_MEMBER,
    RESYNCING,
    STOPPING,
    DISK_HUNG,
    DISK_LOW,
    DISK_FULL,
    OUT_OF_DESCRIPTORS,
    CONNECTION_LIMIT_REACHED,
    BACKUP_FAILING,
    PEER_UNREACHABLE,
    ISOLATED,
    NO_SERVICE,
    SERVICE_FAILING,
    CREDENTIALS_MISSING,
    CREDENTIALS_DIFFER,
    SERVICE_STARTING,
    QUOTA_REACHED,
    NO_LEADER,
    LEADER_UNREACHABLE,
    LEADER_NOT_READY,
    CATCHING_UP,
    LAGGING,
    DIVERGED,
    HISTORY_LOST,
    HISTORY_CONFLICT,
    *(declared for spec in SERVICES.values() for declared in spec.monitoring.condition_types),
)


def find_conditions(status: NodeStatus) -> tuple[Condition, ...]:
    """Return the conditions that follow from a node's measurements, with causes before their symptoms."""
    return (
        *_node_conditions(status),
        *(condition for spec in SERVICES.values() for condition in spec.monitoring.find_conditions(status)),
        *_network_conditions(status),
        *_replica_conditions(status),
        *_service_conditions(status),
    )


def _node_conditions(status: NodeStatus) -> Iterator[Condition]:
    node = f"node {status.node}"
    if status.failure is not None:
        yield NODE_FAILED.report(f"{node} has failed: {status.failure}")
    if status.exclusion is not None:
        yield EXCLUDED.report(f"{node} is excluded: {status.exclusion}")
    if status.state != "member":
        yield NOT_MEMBER.report(f"{node} is {status.state}: {status.waiting_for or 'waiting for the other nodes'}")
    if any(member.node == status.node and member.resyncing for member in status.members):
        yield report_resync(status.node)
    if status.stopping:
        yield STOPPING.report(f"{node} is shutting down")
    if status.disk_hung:
        yield DISK_HUNG.report(f"{node} is not serving: its disk is hung")
    if status.disk_full:
        yield DISK_FULL.report(f"{node} is rejecting writes: its disk is full")
    elif status.disk_low:
        yield DISK_LOW.report(f"{node} will soon reject writes: its disk is nearly full")
    if status.out_of_descriptors:
        yield report_out_of_descriptors(status.node)
    for service, limit in status.reached_connection_limits.items():
        yield CONNECTION_LIMIT_REACHED.report(
            f"{node} has reached its connection limit of {limit:,} for {service}", service
        )
    if status.backup is not None and status.backup.problem:
        yield BACKUP_FAILING.report(f"backups are FAILING on {node}: {status.backup.problem}")


def report_out_of_descriptors(node: int) -> Condition:
    """Return the condition of a node without file descriptors. Often only its peers can be asked about it."""
    return OUT_OF_DESCRIPTORS.report(f"node {node} is rejecting writes: it is out of file descriptors")


def report_resync(node: int) -> Condition:
    """Return the condition of a resyncing member. Its peers know of the resync before the member itself does."""
    return RESYNCING.report(f"node {node} is resyncing: it votes again once it has caught up")


def _network_conditions(status: NodeStatus) -> Iterator[Condition]:
    peers = [member for member in status.members if member.node != status.node and not member.leaving]
    if lost := [str(peer.node) for peer in peers if not peer.connected]:
        names = f"{pluralize(len(lost), 'node')} {', '.join(lost)}"
        yield PEER_UNREACHABLE.report(f"node {status.node} has no connection to {names}")
    if is_isolated(status):
        yield ISOLATED.report(f"node {status.node} is isolated: it reaches no leader on another node")


def _replica_conditions(status: NodeStatus) -> Iterator[Condition]:
    for group in status.groups:
        for state in replica_states(status, group):
            duties, code = state.value
            kind = next(kind for kind in CONDITION_TYPES if kind.code == code)
            message = _describe(kind, f"node {status.node}", group)
            yield kind.report(message, group.name, stays_ready=replica_duty(status, group) not in duties)


def _describe(kind: ConditionType, node: str, group: GroupStatus) -> str:
    name, peers, voters = group.name, _name_nodes(group.conflicting_peers), _name_nodes(group.voters_with_lost_history)
    return {
        CATCHING_UP: f"{node} has not caught up with {name} since it started",
        NO_LEADER: f"{name}: no leader is known to {node}",
        LEADER_UNREACHABLE: f"{name}: the leader, node {group.reported_leader}, is not reachable from {node}",
        LEADER_NOT_READY: f"{node} is the leader of {name} but is not ready for requests yet",
        LAGGING: f"{node} lags behind its peers in {name}",
        DIVERGED: f"{name}: replicas have diverged; check the data of {_name_nodes(group.divergent_voters)}",
        HISTORY_CONFLICT: f"{name}: the committed history of {node} conflicts with that of {peers}",
        HISTORY_LOST: f"{name}: {voters} has lost history: it returned with less than it had acknowledged",
    }[kind]


def _name_nodes(nodes: tuple[int, ...]) -> str:
    return f"node {' and '.join(map(str, sorted(nodes)))}"


def _service_conditions(status: NodeStatus) -> Iterator[Condition]:
    node = f"node {status.node}"
    is_open = dict.fromkeys(status.loading_services, False)
    is_open |= {group.service: group.serving for group in status.groups if group.group != CLUSTER_GROUP}
    is_open |= {router.service: router.serving for router in status.routers}
    if status.groups and not is_open:
        if any(member.node == status.node and member.data_node for member in status.members):
            cause = "this data node has just joined, or the cluster is not sharded: see `quorate shard reshard`"
        else:
            cause = "it has just joined, or none is enabled"
        yield NO_SERVICE.report(f"no service runs on {node}: {cause}")
    for service, problem in status.service_problems.items():
        yield SERVICE_FAILING.report(f"{node} cannot serve {service}: {problem}", service)
    credentials = status.credentials
    for name, message in credentials.missing.items():
        yield CREDENTIALS_MISSING.report(message, listener_of(name), stays_ready=name in credentials.optional)
    for name in credentials.unenforced:
        yield CREDENTIALS_DIFFER.report(f"{node} does not require {name}, but another member does", listener_of(name))
    if not credentials.is_recorded:
        yield CATCHING_UP.report(f"{node} has not reported its credential settings to the cluster yet")
    for service in is_open:
        if not is_open[service] and service not in status.service_problems:
            yield SERVICE_STARTING.report(f"{node} is still starting {service}", service)
    for service, quota in status.quotas.items():
        if quota.is_reached:
            yield QUOTA_REACHED.report(f"{service} is rejecting writes that add data", service)
