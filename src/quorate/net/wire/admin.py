"""The JSON responses of the admin API, which a node encodes and the CLI decodes (see docs/reference/admin-api.md).

`NodeStatus` is the status document, from which the health checks, the metrics and the web console are derived too.
Scripts and the console depend on the field names. Give a new field a default, so that the CLI can still read the
previous release during a rolling upgrade. This module imports no other part of Quorate, so that the CLI starts quickly.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec

MAX_SCHEMA_CHECK_BYTES: Final = 4 << 20
"""The largest body of `POST /schemas/check`. A schema repeats a class for each method that takes or returns it, so 40
methods with a nested argument and result already need about 200 KiB.
"""


class Severity(enum.StrEnum):
    """How urgent a condition is. The alerts use the same words."""

    INFO = "info"
    """The state may be intended."""
    WARNING = "warning"
    """The node is degraded, or in a transition that should end without help."""
    CRITICAL = "critical"
    """Requests fail, or data is at risk."""


class HealthCheck(enum.StrEnum):
    """A question about a node, to which a condition can make the answer no."""

    LIVE = "livez"
    READY = "readyz"
    READY_EVENTUAL = "readyz/eventual"
    HEALTH = "health"
    SERVICE = "service"
    """Whether the node can execute the requests of the condition's subject at all."""
    QUORUM = "quorum"
    """Whether the node's replicas of the condition's subject can be relied on while another node stops."""


class Condition(msgspec.Struct, frozen=True):
    """One problem that a node reports about itself (see docs/reference/conditions.md).

    It states its own consequences, so that a reader can handle a code that it does not know.
    """

    code: str
    severity: Severity
    subject: str
    """The name of a service or a group, or empty for the whole node."""
    message: str
    advice: str = ""
    fails: tuple[str, ...] = ()
    """The values of the `HealthCheck`s that fail because of this condition."""


class MemberStatus(msgspec.Struct, frozen=True):
    """One cluster member's addresses, connectivity and voting status.

    `admin` is empty until the two nodes have connected.
    """

    node: int
    peer: str
    admin: str | None = None
    connected: bool = False
    """Whether messages pass in both directions between the reporting node and this member."""
    voter: bool = True
    resyncing: bool = False
    """Whether the member lost its data directory. It votes again once it has caught up."""
    leaving: bool = False
    """Whether the member was removed, but some group has not applied the removal yet."""
    incarnation: str | None = None
    """Identifies the member's data directory. Empty if the member has never joined."""
    replaces: int | None = None
    """The member that this one will replace as a voter. The other member leaves in the same step."""
    data_node: bool = False
    """Whether the member hosts only shards. It votes in those, but `voter` is false."""

    @property
    def role(self) -> str:
        """The role that operators see. A member that has lost its data is "resyncing" only while it is connected."""
        if self.leaving:
            return "leaving"
        if self.resyncing and self.connected:
            return "resyncing"
        if self.data_node:
            return "data"
        return "voter" if self.voter else "learner"


class MembershipStatus(msgspec.Struct, frozen=True):
    """The cluster's membership version and the consensus groups that have not adopted it."""

    version: int = 0
    pending_groups: Mapping[str, int] = {}
    """Maps each group that has not reached `version` to its current version."""
    cluster_id: str | None = None


class DirectoryStatus(msgspec.Struct, frozen=True):
    """The group IDs in the group directory that a node has applied. Both are empty before `FormCluster`."""

    groups: tuple[int, ...] = ()
    next_group: int = 0

    def is_dropped(self, group: int) -> bool:
        return group < self.next_group and group not in self.groups


class MemberList(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's members and membership version in the response to `GET /members`."""

    cluster: str
    cluster_id: str | None = None
    version: int
    pending_groups: Mapping[str, int]
    members: tuple[MemberStatus, ...]

    def member(self, node: int) -> MemberStatus | None:
        return next((member for member in self.members if member.node == node), None)


class ServiceMemberStatus(msgspec.Struct, frozen=True):
    """The state of one service on one member in the response to `GET /services`."""

    node: int
    state: str
    """One of "starting", "serving", "failed", "stopping" and "stopped", or "unknown" without a response."""
    address: str | None = None
    problem: str | None = None


class ServiceStatus(msgspec.Struct, frozen=True):
    """One service of the cluster in the response to `GET /services`."""

    name: str
    enabled: bool
    group: int | None
    protocol: str | None
    members: tuple[ServiceMemberStatus, ...]

    def problems(self) -> list[str]:
        """Return a message for each member that cannot serve the service."""
        return [f"node {m.node} cannot serve {self.name}: {m.problem}" for m in self.members if m.state == "failed"]


class ServiceList(msgspec.Struct, frozen=True):
    """The response to `GET /services`."""

    services: tuple[ServiceStatus, ...]


class ShardStatus(msgspec.Struct, frozen=True):
    """One shard in the admin API's `GET /shards`."""

    shard: int
    group: int
    slot_count: int
    slots: tuple[tuple[int, int], ...]
    """The first and last slot of each range."""
    replicas: tuple[int, ...]
    """The nodes that hold a replica once the pending change has finished."""
    adding: tuple[int, ...]
    """Those of `replicas` that are still catching up."""
    removing: tuple[int, ...]
    """The nodes that keep their replica only until the pending change has finished."""
    is_pinned: bool
    """Whether an operator has moved the shard since the last rebalance."""
    leader: int | None = None
    stats: Mapping[str, int] = {}
    """The leader's counters, such as `objects`, `size_bytes` and `calls`. Empty if no leader responded."""
    needs_repair: bool = False
    """Whether a replica is about to be added, removed or moved to follow the placement rules."""
    move_obstacle: str | None = None
    """Why slots cannot leave the shard yet: the name of a `MoveObstacle` in lower case, such as "disk_full"."""


class ShardNodeStatus(msgspec.Struct, frozen=True):
    """One member in the admin API's `GET /shards`."""

    node: int
    host: str
    zone: str
    replica_count: int
    """Includes incoming and outgoing replicas, so a drain has finished when this is 0."""
    is_draining: bool
    is_balanced: bool
    """False while the node may still receive replicas as its share."""
    is_reachable: bool = False
    obstacle: str | None = None
    """Why the node cannot take a new replica, such as "is not a voter yet"."""
    is_handing_off: bool = False
    """Whether the node still holds eventually consistent objects for slots that it no longer replicates."""
    running_attempts: int = 0
    """The number of activities and outbound HTTP requests that the node is running."""


class ReshardStatus(msgspec.Struct, frozen=True):
    """The number of shards that a running reshard leads to, and how many slots it has moved."""

    shard_count: int
    moved_slots: int
    total_slots: int
    is_cancelled: bool = False


class RecoveryStatus(msgspec.Struct, frozen=True):
    """The progress or the result of the latest `quorate shard recover`."""

    lost_nodes: tuple[int, ...]
    shards: tuple[int, ...]
    """The shards that were rebuilt from a survivor."""
    lost_slots: tuple[tuple[int, int], ...]
    """The first and last slot of each range whose contents were lost. It is known only at the end."""
    is_finished: bool
    revision: int
    """The highest revision to which a shard has jumped."""


class ShardList(msgspec.Struct, frozen=True):
    """The shards and their placement in the response to `GET /shards`."""

    map_version: int
    """This is 0 if the service has never been resharded."""
    shards: tuple[ShardStatus, ...]
    nodes: tuple[ShardNodeStatus, ...]
    reshard: ReshardStatus | None
    replica_count: int
    """The number of replicas that each shard should have."""
    leader_zone: str
    has_eventual_objects: bool = False
    recovery: RecoveryStatus | None = None

    def final_shard_count(self) -> int:
        """Return the number of shards once the reshard in progress, if any, has finished."""
        return len(self.shards) if self.reshard is None else self.reshard.shard_count


class GroupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One node's role, term and log progress in one consensus group."""

    group: int
    service: str
    shard: int | None = None
    name: str
    """The service's name, or for example `objects/3` for one of its shards."""
    protocol: str = "raft"
    role: str
    leader: int | None
    term: int
    term_label: str = ""
    """The term in the protocol's own terminology, such as `epoch 7`."""
    ready: bool
    serving: bool = True
    """Whether the node is serving clients."""
    has_applied_read_index: bool = True
    """Whether the replica has caught up, by applying a read index that it obtained since it started."""
    lagging: bool = False
    """Whether the replica has been behind a peer for longer than the grace period."""
    all_voters_lag: bool = False
    """If `lagging`, whether each other connected voter reports that it lags too, in any group."""
    is_electing: bool = False
    """Whether the replica has only just lost its leader, and reaches enough voters to elect another."""
    reported_leader: int | None = None
    """If `leader` is None, the leader according to a connected peer."""
    has_unheard_quorum: bool = False
    """If `leader` is None, whether a quorum of the voters is running, but this node has no report from them."""
    awaits_slots: bool = False
    """Whether this is a new shard, to which a reshard has not moved any slot yet."""
    asleep: bool = False
    """Whether the group is idle and sends no heartbeats of its own."""
    protocol_state: Mapping[str, int | str] = {}
    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    old_voters: tuple[int, ...] = ()
    """The outgoing voters during joint consensus, when decisions need a majority of both sets. Otherwise empty."""
    membership_version: int = 0
    """The version of the committed configuration, or -1 during a reconfiguration."""
    commit_index: int
    applied_index: int
    last_index: int = 0
    match_indexes: Mapping[str, int] = {}
    """On a leader, the last index that each peer has persisted."""
    caught_up: tuple[int, ...] = ()
    """On a leader, the responsive peers that have stored all entries that were committed at the last heartbeat."""
    snapshot_index: int = 0
    snapshot_bytes: int = 0
    queued_write_cost: int = 0
    in_flight_write_cost: int = 0
    corruption_checks: int = 0
    divergent_voters: tuple[int, ...] = ()
    """Voters whose data differs from that of the majority. In a tie, all voters are listed."""
    history_losses: int = 0
    """The number of times that this node has seen a voter return with fewer entries than it had acknowledged."""
    voters_with_lost_history: tuple[int, ...] = ()
    """The voters that have done so within the last hour."""
    conflicting_peers: tuple[int, ...] = ()
    """The peers whose committed entries conflict with those of this node."""
    store: Mapping[str, Any] = {}
    """Statistics about the service's replicated state."""
    frontend: Mapping[str, Any] = {}
    """Statistics about the service's clients on this node."""

    def term_name_and_value(self) -> tuple[str, str]:
        """Return the protocol's name for a term and the current value, such as `("term", "7")`."""
        name, _, value = (self.term_label or f"term {self.term}").partition(" ")
        return name, value


class RegisteredSchema(msgspec.Struct, frozen=True):
    """One schema of the object code that the cluster has registered."""

    number: int
    digest: str
    nodes: tuple[int, ...]
    """The members that run the schema, or ran it when they went down."""
    retired: tuple[str, ...]
    """The classes and methods of this schema that have no data, so that new code need not read them."""
    release: str = ""
    """The release that introduced the schema. A rollback repeats it."""
    release_count: int = 1
    """The number of successive releases that share the schema."""


class SchemaStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The registered schemas as far as one node knows them, and whether that node's code is accepted."""

    version: int = 0
    """Increases with every change of `registered`."""
    registered: tuple[RegisteredSchema, ...] = ()
    number: int | None = None
    """The schema that the node runs."""
    is_pending: bool = False
    """Whether the code is loaded, but neither accepted nor refused yet."""
    refusal: str | None = None
    """Why the node's code must not run."""
    is_refusal_final: bool = False
    """Whether the code was refused although no member runs other code any more."""
    superseded: int | None = None
    """The schema of the node's code, if the node hands on all requests only because the cluster runs a later one."""
    is_rollback_due: bool = False
    """Whether the node is registering its schema again, because no member runs a later one any more."""
    is_code_awaited: bool = False
    """Whether an operator has rolled back to a schema that no member has run since."""
    stranded: tuple[str, ...] = ()
    """The classes and functions whose objects or tasks need code that was rolled back."""
    held_rules: tuple[tuple[str, str], ...] = ()
    """The class and operation of each access rule that is in force although no member's code declares it."""
    unreadable: tuple[str, ...] = ()
    """The first few objects whose migration has failed on the node."""


class ClientProblem(msgspec.Struct, frozen=True):
    """A difference between the code of a client and that of the nodes."""

    reason: str
    affects: tuple[str, ...]
    """The functions, and the classes whose reads, queries or deletions are affected."""

    def __str__(self) -> str:
        return f"{self.reason} (affects {', '.join(self.affects)})"


class ClientReport(msgspec.Struct, frozen=True):
    """The effect of a release on clients, compared with the code that the members run."""

    order: Literal["any", "nodes_first", "clients_first", "none"] = "any"
    """The order of deployment in which no request fails."""
    old_clients: tuple[ClientProblem, ...] = ()
    """Why old clients can fail with new nodes."""
    new_clients: tuple[ClientProblem, ...] = ()
    """Why new clients can fail with old nodes."""
    reset_fields: tuple[ClientProblem, ...] = ()
    """The added fields whose values are lost if an old client sends back a record that it has received."""


class SchemaCheck(msgspec.Struct, frozen=True):
    """The response to `POST /schemas/check`."""

    compatible: bool
    number: int | None = None
    """The number of the schema if it is already registered."""
    problems: tuple[str, ...] = ()
    clients: ClientReport = ClientReport()


class EventualStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one node's eventually consistent objects."""

    objects: int = 0
    size_bytes: int = 0
    lag_ms: int = 0
    """The age of the node's oldest write that some replica has not confirmed."""
    divergent_slots: int = 0
    handoff_slots: int = 0
    unreplicated_slots: int = 0
    """The slots with writes that no other replica is known to have."""
    repairs: int = 0


class RouterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One node's router of a service that can be sharded."""

    service: str
    group: int
    """The group of the first shard."""
    serving: bool
    map_version: int
    """This is 0 if the service has never been resharded."""
    shards: Mapping[str, int]
    """The group of each shard, by shard ID."""
    remaining_slots: int = 0
    """The number of slots that a reshard has yet to move."""
    frontend: Mapping[str, Any]
    schemas: SchemaStatus = SchemaStatus()
    eventual: EventualStatus | None = None
    """None if the node has neither eventually consistent classes nor such data."""


class BackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One node's view of the scheduled backups."""

    destination: str
    interval_s: int
    last_success_s: int
    """The Unix time of the newest backup that the node has seen, or 0."""
    failures: int = 0
    problem: str | None = None

    def is_overdue(self, now_s: float) -> bool:
        """Return whether no backup has succeeded for two intervals, as the alert `QuorateBackupOverdue` does."""
        return not self.last_success_s or now_s - self.last_success_s > 2 * self.interval_s


class CrlStatus(msgspec.Struct, frozen=True):
    """The certificate revocation list that a listener enforces."""

    digest: str
    """Equal for two lists that revoke the same certificates."""
    revoked: int
    next_update_s: float | None = None
    error: str = ""
    """Why the node has refused the file's current content, if it has."""


class QuotaStatus(msgspec.Struct, frozen=True):
    """The storage quota of one service on one node."""

    used_bytes: int
    limit_bytes: int
    """The quota that the node enforces, which is the smallest among the nodes that replicate the same data."""
    own_limit_bytes: int
    """The quota from the node's configuration or memory limit."""

    @property
    def is_reached(self) -> bool:
        """Whether the service rejects writes that add data."""
        return self.used_bytes >= self.limit_bytes


class CredentialStatus(msgspec.Struct, frozen=True):
    """The credentials that a node requires of its callers, by names such as `objects.token`."""

    required: tuple[str, ...] = ()
    """Those that the node's configuration or the cluster requires."""
    missing: Mapping[str, str] = {}
    """Those that the node cannot check, each with the remedy. It refuses all callers of their listeners."""
    unenforced: tuple[str, ...] = ()
    """Those that only other members require, as during a rolling restart that adds them."""
    optional: tuple[str, ...] = ()
    """Those that the node's configuration declares to be optional."""
    is_recorded: bool = True
    """False while the cluster has yet to learn that the node's credential settings have changed."""


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status document of one node, which is the response to `GET /status`.

    `role`, `leader` and `term` describe the first group.
    """

    version: str = "?"
    cluster: str
    cluster_id: str | None = None
    recovered: bool = False
    """Whether `quorate recover` or `quorate snapshot restore` created the cluster on this node."""
    exclusion: str | None = None
    """Why the cluster no longer accepts this node, for example because it was recovered without it."""
    state: str = "member"
    """One of "forming", "joining" and "member"."""
    waiting_for: str | None = None
    node: int
    incarnation: str = ""
    protocol: str
    format: int = 0
    """The format that the node writes."""
    readable_formats: tuple[int, ...] = ()
    """The oldest and the newest format that the node's release reads."""
    membership: MembershipStatus = MembershipStatus()
    failure: str | None = None
    """The error that has halted the node."""
    stopping: bool = False
    """The node is shutting down gracefully, during which it still responds and votes."""
    pid: int = 0
    uptime_s: float = 0.0
    role: str
    leader: int | None
    term: int
    ready: bool
    protocol_state: Mapping[str, int | str] = {}
    members: tuple[MemberStatus, ...]
    groups: tuple[GroupStatus, ...]
    """The service groups, followed by the cluster group. Empty while the node is forming or joining."""
    routers: tuple[RouterStatus, ...] = ()
    conditions: tuple[Condition, ...] = ()
    """The node's problems, which it derives from the other fields. Readers should not interpret those again."""
    loading_services: tuple[str, ...] = ()
    """The enabled services whose replica this node has yet to start."""
    service_problems: Mapping[str, str] = {}
    """The reason for each enabled service that the node cannot serve."""
    quotas: Mapping[str, QuotaStatus] = {}
    """The storage quota of each service that runs on the node."""
    memory_limit_bytes: int | None = None
    """The memory limit of the node's cgroup or machine, if it is known."""
    client_memory_bytes: int = 0
    """The value of `limits.memory_bytes`, or the default that the node has derived."""
    wal_bytes: int = 0
    wal_segments: int = 0
    disk_available_bytes: int = 0
    """The free space, including the node's reserve for its next snapshot."""
    disk_needed_bytes: int = 0
    """The space that the next snapshots may need. Writes stop when no more than this is available."""
    disk_low: bool = False
    disk_full: bool = False
    disk_hung: bool = False
    """An fsync has not returned for several seconds, so the node has disconnected from its peers."""
    out_of_descriptors: bool = False
    """The node rejects writes, because it has no file descriptor for its next WAL segment."""
    peers_out_of_descriptors: tuple[int, ...] = ()
    """The reachable peers that report the same. They may be unable to accept a connection on their admin port."""
    reached_connection_limits: Mapping[str, int] = {}
    """The connection limit of each service that is at its limit, or has exceeded it in the last minute."""
    wal_fsync_ms: float = 0.0
    wal_fsync_in_thread: bool = False
    directory: DirectoryStatus = DirectoryStatus()
    backup: BackupStatus | None = None
    settings: Mapping[str, Any] | None = None
    """The node's configuration, in the shape of the TOML file. It holds paths of secrets, never secrets."""
    protections: Mapping[str, tuple[str, ...]] = {}
    """Maps each listener to the mechanisms that restrict access to it."""
    credentials: CredentialStatus = CredentialStatus()
    trusted_cas: Mapping[str, tuple[str, ...]] = {}
    """Maps each listener to the SHA-256 fingerprints of the CAs that it trusts."""
    crls: Mapping[str, CrlStatus] = {}
    """Maps each listener that has `tls.crl` to the revocation list in force."""
    certificate_expiry_s: Mapping[str, float] = {}
    """Maps each listener to the expiry time of its certificate, in Unix time."""
    issuer_expiries_s: Mapping[str, tuple[float, ...]] = {}
    """Maps each listener to the expiry times of the intermediate and root CAs on which its certificate depends."""
    ca_expiries_s: Mapping[str, tuple[float, ...]] = {}
    """Maps each listener to the expiry times of the CAs that it trusts."""
    tls_errors: Mapping[str, str] = {}
    """Maps each listener that has refused the current content of its certificate, key or CA file to the reason."""
    event_loop_max_stall_ms: float = 0.0
    event_loop_recent_stalls: int = 0
    """The number of event loop stalls of at least 50 ms in the last ten minutes."""
    endpoints: Mapping[str, str] = {}

    def services(self) -> list[str]:
        """Return the names of the groups' services and of those that the node only routes."""
        return [*dict.fromkeys(part.service for parts in (self.groups, self.routers) for part in parts)]

    def failing(self, check: HealthCheck) -> list[Condition]:
        """Return the conditions because of which a check fails. It passes if there are none."""
        return [condition for condition in self.conditions if check in condition.fails]

    def has_condition(self, code: str) -> bool:
        return any(condition.code == code for condition in self.conditions)

    def eventual(self) -> EventualStatus | None:
        """Return the state of the eventually consistent objects, or None if the node has no such classes or data."""
        return next((router.eventual for router in self.routers if router.eventual is not None), None)

    def code_hash(self) -> int | None:
        """Return the hash of the node's object classes, 0 if they are not loaded, or None if it serves no objects."""
        frontends = [router.frontend for router in self.routers] + [group.frontend for group in self.groups]
        return next((frontend["code_hash"] for frontend in frontends if "code_hash" in frontend), None)


class ConsoleStatus(NodeStatus, frozen=True, kw_only=True):
    """The status document with the latency and CPU statistics that only the web console shows."""

    at_ms: int
    """The node's Unix time."""
    syncs: int
    sync_s: float
    """The number and the total duration of the WAL's fsyncs."""
    writes_ms: tuple[float, float] | None
    """The median and the 99th percentile of the write latencies since the last report, or None without writes."""
    cpu_s: float
    leaderless_since_ms: Mapping[str, int] = {}
    """Maps the name of each group that has no leader to the Unix time at which this node noticed that."""


class Diagnostics(msgspec.Struct, frozen=True):
    """The admin API's response to `GET /diagnostics`. See `quorate.node.monitoring.diagnostics`."""

    received_ms: int
    responded_ms: int
    """The node's Unix time when it received the request and when it responded."""
    live_peers: tuple[int, ...]
    """The peers whose heartbeats reach the node."""
    free_bytes: int | None = None
    fsync_ms: float | None = None
    disk_error: str | None = None
    """Why `fsync_ms`, and possibly `free_bytes`, could not be measured."""


class QuorumSummary(msgspec.Struct, frozen=True):
    """The voters, quorum size and fault tolerance of the cluster, before or after a change. All lists are sorted."""

    voters: list[int]
    learners: list[int]
    quorum: int
    """The number of voters that must agree."""
    tolerated: int
    """The number of failures that the voters and every shard tolerate, starting with all voters reachable."""
    unreachable: list[int]
    """The voters that are currently unreachable."""
    spare: int
    """The number of additional voters that may fail now. A negative value is the number of voters missing for a
    quorum.
    """


class ChangeResponse(msgspec.Struct, frozen=True):
    """The admin API's response to a requested change: what the node did or, in a dry run, would do."""

    done: bool = False
    changed: bool = False
    """Like `done`, but also false if a service was already in the requested state or the replicas were balanced."""
    version: int = 0
    """For `/members` and `/transfer`, the membership version after the request."""
    lines: tuple[str, ...] = ()
    problem: str | None = None
    """The reason why the change is impossible."""
    danger: str | None = None
    """The risk that the change carries. A dangerous change is made only if it is forced."""
    before: QuorumSummary | None = None
    after: QuorumSummary | None = None
    """For `/members` and `/transfer`, the quorum without and with the change."""
    replicas_to_drain: int = 0
    """If positive, the removal must be repeated once this many replicas have moved off the node."""
    attempts_to_drain: int = 0
    """If positive, the removal must be repeated every few seconds until the node's running activities have ended."""
    leader: int | None = None
    """The group's leader, if the request must be sent there instead."""
    leader_admin: str | None = None
