"""The interface between a node and the services that it hosts, such as etcd and ZooKeeper.

A service has two parts. Its `Store` is the replicated state machine, which is deterministic and has the same state on
every replica. Its `Frontend` is the listener for clients on one node. The frontend decodes requests into commands,
submits them to its `Group`, and encodes the results as responses.

The node provides the `Group`, which replicates the commands and applies them to the store. The group calls the
frontend's `on_...` methods on the event loop's thread, and never from inside a call that the frontend makes to the
group.

Commands and results are opaque to the node. A *waiter* is any object that the frontend submits with a command and gets
back with the result, typically the connection and a request ID. Waiters never leave the node.

A frontend whose protocol can change the membership also uses the interface in `cluster_admin`.
"""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol, TypeAlias, cast, runtime_checkable

import msgspec

from quorate.common.runtime.histogram import Histogram
from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.random_source import RandomSource
from quorate.common.runtime.scheduler import Scheduler
from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.common.security.principal import Principal
from quorate.common.security.required_credentials import RequiredCredentials
from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.server.connection_budget import ConnectionShare
from quorate.net.server.request_metrics import RequestMetrics
from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.admin import GroupStatus
from quorate.services.cluster_admin import ClusterAdmin
from quorate.services.common.browse import DataBrowser
from quorate.services.common.quota import StorageQuota
from quorate.services.settings import ClientLimits

Waiter: TypeAlias = Any
Result: TypeAlias = Any


class Store(Protocol):
    """The interface of a service's replicated state machine, which applies commands and provides snapshots.

    The effect of `apply` must depend only on the store's state, the commands and the timestamp that it is given.

    Example:
        ```python
        store = service.create_store()
        results = []
        while len(results) < len(commands):
            results += store.apply(commands[len(results) :], time_ms)
        ```
    """

    cluster_format: int
    """The format version (`format_version`) that the store uses to apply commands and write snapshots.
    The group raises it before the same command on every replica, so releases that behave differently can run in one
    cluster.
    """

    @property
    def format(self) -> int:
        """The version of the store's internal representation.

        Two stores that have the same version and have applied the same commands are equal. They also return the same
        part names and checksums.
        """
        ...

    def apply(self, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        """Apply the commands of one batch in order.

        A call must return within a few milliseconds. If a command needs longer, the store stops early and returns fewer
        results than commands. The caller later calls again with the remaining commands, and the store resumes the first
        of them where it stopped. Frontends must not read the store until that command has a result. The stopping point
        must depend on counts, never on a clock.

        A command that fails produces an error *result*. An exception stops the node.

        Args:
            commands: The encoded commands.
            time_ms: Unix time in milliseconds, as stamped by a leader. It never decreases between calls.

        Returns:
            One result for each command that was completed, in order.

        Raises:
            UndecodableCommandError: `check_commands` would refuse a command. A frontend must never submit such a one.
        """
        ...

    def check_commands(self, commands: Sequence[bytes]) -> None:
        """Check that commands from the log are ones that this release writes, without changing the store.

        A node calls this for its log at startup, and for forwarded commands. A request that a command carries unchanged
        is not checked: if it is malformed, `apply` returns an error result, so that no client can stop a node.

        Args:
            commands: The encoded commands of one batch.

        Raises:
            UndecodableCommandError: A command is not one that this release writes.
        """
        ...

    def snapshot(self) -> SnapshotChunks:
        """Start a snapshot of the current state.

        The snapshot reflects the state at the time of this call, even if commands are applied between two chunks. At
        most one snapshot is open at a time. Producing a chunk must take at most a few milliseconds.

        Returns:
            The chunks of the snapshot. The caller always closes them, and does so early if it abandons the snapshot.
        """
        ...

    def restore(self) -> SnapshotLoader:
        """Start replacing the whole state with that of a snapshot.

        Returns:
            A loader for the snapshot's chunks. The store is not used until `SnapshotLoader.finish` has returned.
        """
        ...

    def checksum_parts(self) -> Iterator[bytes]:
        """Iterate over the parts into which the state is divided for corruption checks.

        Together, they must cover all replicated state. The iterator must remain valid if commands are applied between
        two steps.

        Returns:
            The opaque names of the parts, from the first to the last.
        """
        ...

    def checksum(self, part: bytes) -> int:
        """Compute the checksum of one part of the state, in about a millisecond.

        Args:
            part: A name from `checksum_parts`, possibly from another replica's store.

        Returns:
            A value that is the same on equal stores.
        """
        ...

    def stats(self) -> dict[str, int]:
        """Return counters for status and metrics by name, such as the number of sessions or the last zxid."""
        ...


class RestorableStore(Store, Protocol):
    """The interface of a store that `quorate snapshot restore` and `quorate recover` can prepare for a new cluster."""

    def current_revision(self) -> int:
        """Return the number that `prepare_restore` advances, such as the zxid."""
        ...

    def prepare_restore(self, revision_bump: int) -> None:
        """Account for the writes that clients may have seen but this state lacks.

        This runs offline and must be deterministic. Afterwards the store is used only to take a snapshot.

        Args:
            revision_bump: How far to advance the revision. If it is not 0, clients must also be forced to read
                the state again. 0 means that no write was lost.
        """
        ...


@runtime_checkable
class ShrinkableStore(Protocol):
    """A store whose clients can recover from a full disk by deleting data."""

    def is_cleanup(self, command: bytes) -> bool:
        """Return whether a command deletes data, is needed for that, or completes work that was already admitted.

        A full disk still accepts such commands, so they must add no data beyond that of the admitted work.
        The result must depend only on the command, which may be malformed.
        """
        ...


class ProtectableStore(Protocol):
    """A store that holds its own access control, such as users or ACLs, which the admin listener must not bypass."""

    def stored_credentials(self) -> tuple[str, ...]:
        """Return a name of the form `LISTENER.KIND` for each kind of access control that is in force.

        A change of the names makes a scheduled backup due. A restored cluster keeps requiring those that
        `common.security.required_credentials` defines.
        """
        ...


def stored_credentials(store: Store) -> tuple[str, ...]:
    """Return the result of `ProtectableStore.stored_credentials`, or nothing for any other store."""
    return cast(ProtectableStore, store).stored_credentials() if hasattr(type(store), "stored_credentials") else ()


class SnapshotChunks(Protocol):
    """An iterator over the chunks of a store's snapshot, whose state the store retains until `close` is called.

    Example:
        ```python
        with contextlib.closing(store.snapshot()) as chunks:
            for chunk in chunks:
                await writer.write(chunk)
        ```
    """

    def __iter__(self) -> Iterator[bytes]: ...

    def close(self) -> None:
        """Release the state that the store retains for this snapshot."""


class SnapshotLoader(Protocol):
    """The interface for loading a snapshot into a store, one chunk at a time.

    The chunks must have the order and the boundaries with which `Store.snapshot` produced them.

    Example:
        ```python
        loader = store.restore()
        for chunk in chunks:
            loader.feed(chunk)
        loader.finish()
        ```
    """

    def feed(self, chunk: bytes) -> None:
        """Load the next chunk.

        Args:
            chunk: One complete chunk of the snapshot.

        Raises:
            ValueError: The bytes are not a chunk of this kind of snapshot.
            UnknownFormatError: The chunk was written in a format that this release cannot read.
        """
        ...

    def finish(self) -> None:
        """Complete the load. Afterwards the store holds the snapshot's state.

        Raises:
            ValueError: Some chunks are missing.
        """
        ...


class RejectReason(enum.Enum):
    """The reason why a group rejected a command. A rejected command was not applied and never will be."""

    NO_LEADER = "no leader is known"
    DISK_FULL = "the disk is full; delete data, or grow the volume"
    OUT_OF_DESCRIPTORS = "too many open files: a node has no file descriptor for its WAL; raise its open file limit"
    STOPPING = "the node is stopping"
    OVERLOADED = "too many commands are queued"


STORAGE_SHORTAGES: Final = (RejectReason.DISK_FULL, RejectReason.OUT_OF_DESCRIPTORS)
"""The reasons why a WAL cannot grow. They have the same effects, but different remedies."""


class Cost(NamedTuple):
    """An estimate of the work that a command causes on every replica, beyond what its size suggests."""

    operations: int
    """The number of operations that each take about as long as a small write."""
    scanned: int = 0
    """The number of stored items that the command examines. Commands that scan are rate-limited."""


CostFunction: TypeAlias = Callable[[bytes], Cost | None]
"""Returns the cost of a command, or None if its size says enough."""


class Flows(msgspec.Struct, frozen=True):
    """Divides a frontend's commands into *flows*, which share the group's capacity fairly when commands must queue.

    The group calls these functions only if it cannot admit a whole batch at once.

    Example:
        ```python
        by_connection = Flows(lambda request: request.connection, lambda _, request: request.connection.is_open)
        ```
    """

    flow_of: Callable[[Waiter], Hashable] = lambda _: None
    """Returns the key of a waiter's flow, usually its connection."""
    recheck: Callable[[bytes, Waiter], bool] = lambda _command, _waiter: True
    """Called with a queued command and its waiter, at least once before the command leaves the queue. It returns False
    to withdraw the command, whose waiter is then not returned in any other way. It must not submit commands.
    """
    is_ordered: bool = True
    """If False, a small command without a cost may overtake the queued commands of its own flow."""


SINGLE_FLOW: Final = Flows()
"""Puts all commands in the flow with the key None."""


class ConsistencyLevel(enum.Enum):
    """The consistency guarantee of a read (see docs/guides/read-consistency.md)."""

    STRONG = "strong"
    """The read is linearizable: it reflects everything that any node had returned to a client before the read began."""
    BOUNDED = "bounded"
    """The data is no older than `ReadOptions.max_age_ms`."""
    SESSION = "session"
    """The read reflects everything that this client has written or seen."""
    EVENTUAL = "eventual"
    """The read returns this node's local state, which may be arbitrarily stale."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The consistency that a client requests for a read.

    Example:
        ```python
        group.read(ReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=500), on_readable)
        ```
    """

    level: ConsistencyLevel = ConsistencyLevel.STRONG
    max_age_ms: int = 0
    """The maximum staleness of a bounded read, in milliseconds."""
    token: int = 0
    """For a session read, the highest session token that the client has received."""


class ReadInfo(msgspec.Struct, frozen=True, gc=False):
    """The consistency level, staleness and session token with which a replica serves a read."""

    level: ConsistencyLevel
    """The requested level, or `STRONG` if a read index was needed to reach that level."""
    age_ms: int | None
    """An upper bound on the staleness in milliseconds, or None if it is unknown. The store reflects everything that any
    node had returned to a client this long before the call.
    """
    token: int
    """The session token for the client's next request."""


class Group(Protocol):
    """The interface through which a frontend submits commands to its consensus group and performs consistent reads.

    Attributes:
        node_id: The ID of this node.
        leadership: This node's current view of its role, the leader and the term.
        random: The source of randomness to use, so that simulations are reproducible.

    Example:
        ```python
        # The result arrives in `Frontend.on_applied`, together with the waiter.
        group.submit([command], [request], flows=by_connection)
        if group.defer_if_backlogged(request.connection, transport.resume_reading):
            transport.pause_reading()
        ```
    """

    node_id: NodeId
    leadership: Leadership
    random: RandomSource

    def submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Waiter],
        term: int | None = None,
        flows: Flows = SINGLE_FLOW,
        cost: CostFunction | None = None,
    ) -> bool:
        """Replicate commands and apply them on every node.

        The commands of one flow are applied in the order of submission. Each waiter is returned exactly once, through
        `Frontend.on_applied`, `Frontend.on_rejected` or `Frontend.on_outcome_unknown`. When a command is lost or finds
        no leader or no room in the queue, the later commands that its flow has submitted by then fail too. A full disk
        or an ended `term` can fail a single command, as an error result does.

        This works on any node, because followers forward commands to the leader. While no leader is known, commands
        wait for up to `limits.leader_wait_timeout_ms` and are then rejected.

        Args:
            commands: The encoded commands. There must be at least one.
            waiters: One waiter for each command.
            term: If given, the commands are valid only while this node is the leader in this term. Those that are not
                yet in flight when that leadership ends are rejected. None of them can therefore be applied after a read
                index of a later leader has completed.
            flows: Assigns each command to a flow. One batch may mix many flows.
            cost: Estimates the work of each command. Omit it if the batch has only simple commands, which is faster.

        Returns:
            False if a command had to be queued, so that its flow may now be backlogged.
        """
        ...

    def defer_if_backlogged(self, flow: Hashable, resume: Callable[[], None]) -> bool:
        """Return whether the frontend should stop reading from a flow's client, because too much is queued.

        Args:
            flow: The key of the flow.
            resume: If the result is True, this is called once when the frontend may continue.
        """
        ...

    def read_index(self, callback: Callable[[bool], None]) -> None:
        """Invoke `callback` once this node has applied everything that was committed before this call.

        Args:
            callback: Receives True when a linearizable read can be served. It receives False if the read index could
                not be confirmed, because there is no leader or the leader changed.
        """
        ...

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        """Invoke `callback` once the store satisfies the requested consistency level.

        If the store already satisfies it, `callback` runs before this method returns.

        Args:
            options: The requested consistency.
            callback: Receives a `ReadInfo` and must read the store before it returns. It receives None if the level
                could not be reached, because there is no leader or the leader changed.
        """
        ...

    def session_token(self) -> int:
        """Return a session token for the current state. A read with this token sees a state that is at least as new."""
        ...

    def format(self) -> int:
        """Return the format (`format_version`) that the cluster has adopted. Every member can read it.

        A command that is submitted afterwards is applied with at least this format. Until the group applies an entry,
        `Store.cluster_format` can be lower.
        """
        ...

    def has_space_for(self, size_bytes: int) -> bool:
        """Return whether the disks would accept writes of this size now. Ask before work that needs later steps."""
        ...

    def storage_shortage(self) -> RejectReason:
        """Return which of `STORAGE_SHORTAGES` to report for a write that did not fit."""
        ...

    def expedite_commit_notifications(self) -> None:
        """On the leader, tell the followers about new commits at once, because their clients may read the results.

        Otherwise, the notification waits for about a millisecond, so that the next entry can carry it.
        """
        ...

    def send_message(self, node: NodeId, message: bytes) -> None:
        """Send a best-effort message to this service's frontend on another node, or on this one.

        The message is delivered to `Frontend.on_message` at most once, and it may be lost.

        Args:
            node: The ID of the receiving node.
            message: The encoded message.
        """
        ...

    def quorum_contact_ms(self) -> int | None:
        """Return the latest time at which this node is known to have been the leader. See `Replica.quorum_contact_ms`.

        Returns:
            A time in milliseconds on the clock of `now_ms`, or None if this node is not a ready leader.
        """
        ...

    def now_ms(self) -> int:
        """Return the node's monotonic time, which is the event loop's clock, in whole milliseconds."""
        ...

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds according to this node's clock."""
        ...

    def describe(self) -> GroupStatus:
        """Return the group's status, such as its log indexes and members, for the frontend's status commands."""
        ...


class Frontend(Protocol):
    """The interface of a service's client-facing server on one node, which receives the outcomes of its commands.

    The node calls `start`, `open` and `stop`, in that order. The group reports events through the `on_...` methods.

    Example:
        ```python
        frontend = service.create_frontend(store, group, FrontendConfig("127.0.0.1", 2379))
        await frontend.start()
        await frontend.open()  # Once the node has caught up.
        ...
        await frontend.stop()
        ```
    """

    async def start(self) -> None:
        """Bind the listening address. The node calls this once the store has been restored.

        Raises:
            OSError: The address cannot be bound.
        """
        ...

    async def open(self) -> None:
        """Start serving clients.

        The node calls this once it has applied everything that was committed before it started. Until then connections
        are refused, so that clients try other nodes.

        Raises:
            OSError: The socket cannot start listening.
        """
        ...

    async def stop(self) -> None:
        """Stop listening, send the responses that can still be sent, and close all connections."""
        ...

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        """Handle the results of a batch that the store has applied.

        This is called for every batch in log order, including batches from other nodes. It directly follows
        `Store.apply`, with no other call to the frontend in between. A frontend can rely on this: whenever else it
        reads the store, it has already been notified of every change that it can see.

        Args:
            results: The results of the applied commands, in order.
            waiters: One waiter for each result, or None if this frontend is not waiting for the batch.
        """
        ...

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        """Handle commands that were not applied and never will be.

        Args:
            waiters: The waiters of the rejected commands.
            reason: The reason for the rejection.
        """
        ...

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        """Handle commands whose outcome is unknown. They may have been applied, or may still be applied later.

        Args:
            waiters: The waiters of those commands.
        """
        ...

    def on_restored(self) -> None:
        """Discard everything derived from the old state, because a snapshot from a peer has replaced the store."""
        ...

    def on_leadership_change(self, leadership: Leadership) -> None:
        """Handle a change of this node's role, the leader, the term or the leader's readiness.

        Args:
            leadership: The new value of `Group.leadership`.
        """

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a message that a frontend sent with `Group.send_message`.

        Args:
            sender: The ID of the sending node.
            message: The encoded message.

        Raises:
            ValueError: The message cannot be decoded. The group logs the error and drops the message.
        """
        ...

    def tick(self, now_ms: int) -> None:
        """Run periodic work. The node calls this about every 50 ms, and less often while the group sleeps.

        Args:
            now_ms: The current value of `Group.now_ms`.
        """
        ...

    def is_idle(self) -> bool:
        """Return whether the group may sleep, because nothing needs a punctual `tick` or a fresh `quorum_contact_ms`.

        A command or a read index wakes the group. The default is never to sleep.
        """
        return False

    def stats(self) -> dict[str, int]:
        """Return counters for status and metrics by name, such as connections, requests and watches."""
        ...

    def data_browser(self) -> DataBrowser | None:
        """Return the view of the service's data for the console's data browser, or None if the service has none."""
        ...


@runtime_checkable
class OutboundResumer(Protocol):
    """A frontend whose requests to external systems stay paused after a backup is restored, until it resumes them.

    A restore pauses these requests.
    """

    async def enable_outbound(self) -> bool:
        """Resume outbound requests on all nodes.

        Returns:
            False if the change could not be confirmed. It is safe to retry.
        """
        ...


class NodeMetricsView(Protocol):
    """A read-only view of the node's metrics, for frontends that export them under their own names."""

    @property
    def wal_fsync(self) -> Histogram:
        """The latency of the WAL's fsync calls."""

    @property
    def leader_changes(self) -> Mapping[str, int]:
        """The number of leader changes, by service name."""
        ...


class AuditSink(Protocol):
    """The interface through which a frontend records client requests and access denials in the audit log.

    Example:
        ```python
        if audit.logs_writes:
            audit.record("etcd", principal, "10.0.0.7:51234", "Put", {"key": "/config"}, "ok")
        ```
    """

    @property
    def logs_reads(self) -> bool:
        """Whether read requests should be recorded."""
        ...

    @property
    def logs_writes(self) -> bool:
        """Whether write requests should be recorded."""

    def record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, details: object, outcome: str
    ) -> None:
        """Record a request and its outcome.

        Args:
            listener: The name of the listener that received the request.
            principal: The identity of the client.
            remote_address: The client's address.
            operation: The name of the requested operation.
            details: The affected keys or paths, as JSON-serializable data. It must never contain values.
            outcome: "ok", or the reason for the failure.
        """
        ...

    def record_denial(
        self,
        listener: str,
        principal: Principal,
        remote_address: str,
        operation: str,
        reason: str,
        details: object = None,
    ) -> None:
        """Record that a client was denied access.

        Denials are recorded regardless of `logs_reads` and `logs_writes`. They are limited per client.

        Args:
            listener: The name of the listener that received the request.
            principal: The identity of the client.
            remote_address: The client's address.
            operation: The name of the requested operation.
            reason: The reason for the denial.
            details: The affected keys or paths, as in `record`.
        """
        ...


@dataclass(frozen=True, slots=True)
class FrontendConfig:
    """A frontend's listening address, its limits, and the node facilities that it may use.

    Sizes are in bytes and times are in milliseconds.

    Example:
        ```python
        config = FrontendConfig(host="0.0.0.0", port=2379, limits=ClientLimits(max_connections=1_000))
        ```
    """

    host: str
    port: int
    secondary_addresses: Sequence[tuple[str, int]] = field(default=(), kw_only=True)
    """The further addresses on which the frontend must listen, if the operator has configured several."""
    advertised_address: str = field(default="", kw_only=True)
    """The service's value in `[advertise]`, if it has one."""
    is_own_host: Callable[[str], bool] = field(default=lambda name: False, kw_only=True)
    """Returns whether the node's configuration or certificate has a host name, which must be in lower case."""
    extra_addresses: Mapping[str, Sequence[tuple[str, int]]] = field(default_factory=dict, kw_only=True)
    """The addresses of each of the service's `extra_listeners`, by name. The frontend opens only those that are
    listed, and a simulated node lists none.
    """
    admin_address: str = ""
    """The host:port of the node's admin listener, which the frontend reports to clients on request."""
    limits: ClientLimits = field(default_factory=ClientLimits)
    lease_margin_ms: int = 800
    """The safety margin for time-dependent decisions, such as renewing a lease or a session.

    A leader confirms such a decision only if it had contact with a quorum within this time, and a new leader adds this
    time to all deadlines. It must exceed the heartbeat interval and the round-trip time, or a leader could never
    confirm anything.
    """
    cluster_id: str = ""
    """The unique ID of the cluster, which is the same on all of its nodes."""
    cluster_name: str = ""
    """The configured name of the cluster, as its certificates state it."""
    cluster: ClusterAdmin | None = None
    """Cluster administration. It is None only in tests of frontends that do not use it."""
    credentials: TlsCredentials | None = None
    """The TLS credentials, or None if clients connect in plaintext."""
    required_credentials: RequiredCredentials = field(default_factory=RequiredCredentials, kw_only=True)
    """The credentials that the node requires at the moment. If it cannot check one, `connections` admits nobody."""
    reload_credentials: Callable[[], list[str]] = list
    """Reloads the node's certificates and token files immediately, and returns the errors."""
    outbound_policy: Callable[[], OutboundPolicy] = OutboundPolicy
    """Returns the current policy, which every connection to a destination that a client has chosen must pass."""
    metrics: NodeMetricsView | None = None
    request_metrics: RequestMetrics = field(default_factory=RequestMetrics, kw_only=True)
    """The frontend records the latency and the outcome of every client request here."""
    audit: AuditSink | None = None
    """The audit log. Membership changes and leadership transfers are always recorded, and the sink says which other
    requests to record.
    """
    scheduler: Scheduler = field(default_factory=Scheduler)
    """Runs all work that is too long for one event loop callback. The frontends of a node share it."""
    memory: MemoryBudget = field(default_factory=MemoryBudget)
    """This listener's part of the node's tree of memory budgets."""
    quota: StorageQuota = field(default_factory=StorageQuota)
    """The service's storage quota. The frontend reports its usage there, and enforces it."""
    connections: ConnectionShare = field(default_factory=ConnectionShare)
    """Admits this listener's connections. The open file limit can lower `limits.max_connections` at any time."""
    data_dir: str = ""
    wal_size_bytes: Callable[[], int] = lambda: 0
    """Returns the size of the WAL, which all groups of the node share."""
    is_disk_hung: Callable[[], bool] = lambda: False
    """Returns whether the node's disk has stopped responding. Even a check that needs no leader must fail then."""
    exclusion_reason: Callable[[], str | None] = lambda: None
    """Returns why this node no longer belongs to the cluster, as after a restore without it, or None."""
    unready_reason: Callable[[], str | None] = lambda: None
    """Returns the code of a condition that makes the node unready for this unsharded service, or None.

    The API's readiness check must fail while there is one. The code has no details, so anonymous callers may see it.
    The result follows the group's leadership at once, and other changes within 0.1 s.
    """
    heartbeat_interval_ms: int = 80
    election_timeout_ms: int = 300
    """The node's timing, which the frontend reports to clients on request."""

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """All addresses on which the frontend must listen."""
        return [(self.host, self.port), *self.secondary_addresses]


@dataclass(frozen=True, slots=True)
class Service:
    """The definition of a service: its name, and factories for its store and its frontend.

    Example:
        ```python
        CLUSTER = Service("cluster", ClusterStore, ClusterFrontend)
        ```
    """

    name: str
    create_store: Callable[[], Any]
    """Creates an empty `Store`."""
    create_frontend: Callable[[Any, Group, FrontendConfig], Frontend]
    """Creates a frontend, which is not listening yet, from the store, its group and the configuration."""
    find_problem: Callable[[], Awaitable[str | None]] | None = None
    """Returns why a frontend could not serve on this node, or None. It is called before the service is enabled."""
