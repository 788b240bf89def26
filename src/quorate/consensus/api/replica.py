"""The interface between a node and a consensus protocol: a replica takes events and returns effects.

Raft, Multi-Paxos and ZAB all implement `Replica`. A replica does no I/O. `step(event, now_ms)` updates its state and
returns the `Effects` that the node must carry out. The node does so in the following order, which is the entire
durability contract (`docs/internals/design.md`, section 4):

1. Append `records` to the WAL, and send `messages`, which need not wait for the disk.
2. Once the records are durable, send `messages_after_persist` and deliver a `Persisted(ticket)` event.
3. Apply the `committed` entries in order.

A *ticket* numbers the writes of one step. Tickets only increase, so if an entry is written, truncated and written
again, the completion of the first write cannot be mistaken for that of the second.

The caller supplies time and randomness. Times are milliseconds on a monotonic clock and cannot be compared between
nodes.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

import msgspec

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry, Record, RecoveredState

NodeId: TypeAlias = int


class Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Base class of all consensus messages, which are sent between nodes as MessagePack arrays."""

    def payloads(self) -> Sequence[bytes]:
        """Return the payloads of the log entries in this message."""
        return ()

    def payload_bytes(self) -> int:
        """Return the number of payload bytes that the receiver would have to store at once.

        A node must drop the message if its disk cannot hold them.
        """
        return sum(map(len, self.payloads()))

    def backlog_index(self) -> int:
        """Return the index of this message's first entry if it is already committed, and otherwise 0.

        A quorum has stored such an entry, so a node that is short of disk space may drop the message.
        """
        return 0

    def inherited_entries(self) -> Sequence[Entry]:
        """Return the entries in this message that the receiver stores only if it wins its election.

        A node must drop the message if its disk cannot hold them.
        """
        return ()

    def is_acknowledgement(self) -> bool:
        """Return whether the receiver counts this message toward a quorum, as it does a vote or an acknowledgement.

        A replica ignores such a message if its latest configuration lists the sender under a different incarnation.
        """
        return False

    def is_read_index_request(self) -> bool:
        """Return whether this message asks the leader for a read index, which a learner may do too."""
        return False

    def is_leadership_transfer(self) -> bool:
        """Return whether this message transfers leadership to the receiver. A node that is shutting down ignores it."""
        return False

    def is_commit_notification(self) -> bool:
        """Return whether this message only announces the commit index.

        The node may delay such a message and send it with the next one, unless a client is waiting for it.
        """
        return False


# --- Events: the inputs of a replica ---------------------------------------------------------


class Tick(msgspec.Struct, frozen=True, gc=False):
    """A consensus replica's timer event, due at `Replica.deadline_ms()`. An early tick is harmless."""


class Receive(msgspec.Struct, frozen=True):
    """An event that gives a consensus replica a peer's message, which may be lost, late, duplicated or reordered."""

    sender: NodeId
    message: Message
    incarnation: str = ""
    """The ID of the sender's data directory (see `membership`)."""


class Propose(msgspec.Struct, frozen=True, gc=False):
    """An event that asks the leader to append a command batch to the log.

    The replica sets `Effects.rejected` if it is not a ready leader or cannot take proposals at the moment.
    """

    payload: bytes


class ReadIndex(msgspec.Struct, frozen=True, gc=False):
    """An event that requests the log index that a store must have applied before it serves a linearizable read.

    Any node can make this request. The result appears under the same `read_id` in `Effects.reads_confirmed` or
    `Effects.reads_failed`. The node chooses the IDs and must not reuse one within a process.
    """

    read_id: int


class Persisted(msgspec.Struct, frozen=True, gc=False):
    """An event that tells a consensus replica that its WAL records up to and including `ticket` are durable."""

    ticket: int
    sync_ms: int = 0
    """The duration of the most recent disk sync."""


class Compacted(msgspec.Struct, frozen=True, gc=False):
    """An event reporting that this node saved a durable snapshot at `index`, so the log can be compacted up to it."""

    index: int
    term: int
    """The term of the entry at `index`, which may have been evicted while the snapshot was written."""
    cache_sharers: int = 1
    """The number of groups, including this one, that divide `max_log_cache_bytes` among them."""


class EvictEntries(msgspec.Struct, frozen=True, gc=False):
    """An event allowing the replica to drop the entries up to `index` from memory, because all members have them.

    They stay in the WAL. If a new member later needs an evicted entry, the node must answer `SendSnapshot` with a
    snapshot that reaches at least the index before `Status.first_index`.
    """

    index: int


class SnapshotReceived(msgspec.Struct, frozen=True, gc=False):
    """An event reporting that a peer's snapshot has been fully received and is durable, but is not yet installed.

    `term` is the term in which the sender leads, taken from its `SendSnapshot` effect. `index_term` is the term of the
    entry at `index`.
    """

    sender: NodeId
    term: int
    index: int
    index_term: int
    configuration: bytes
    """The encoded configuration in effect at `index`."""


class SnapshotSent(msgspec.Struct, frozen=True, gc=False):
    """An event that tells a consensus replica that its snapshot transfer to `peer` has succeeded or failed.

    `index` is the index of the snapshot that the peer received, or `None` if the transfer failed.
    """

    peer: NodeId
    index: int | None


class PeerDisconnected(msgspec.Struct, frozen=True, gc=False):
    """An event reporting that `peer` closed its connection, which suggests but does not prove that it crashed."""

    peer: NodeId


class Wake(msgspec.Struct, frozen=True):
    """An event reporting that the group exchanged no heartbeats because it was idle, or because a link was busy.

    `heard_ms` holds the time at which each peer's node was last known to be reachable. The replica measures its
    timeouts from then. This is no evidence of leadership, so it does not affect reads or `quorum_contact_ms`.
    """

    heard_ms: Mapping[NodeId, int]


class ChangeMembers(msgspec.Struct, frozen=True):
    """An event that asks the leader to take the next step toward the `target` membership configuration.

    Each event takes at most one step, so the node repeats it until `Replica.committed_config_version()` equals the
    target's version. New members first become learners. Future voters must then catch up, and the request fails with
    `Rejection.NOT_CAUGHT_UP` until they have. Finally, joint consensus replaces the old voters with the new ones.

    `target` must not be joint. It is rejected as `Rejection.OUTDATED` if the latest configuration has a higher version,
    or has the same version, is committed and final, and differs from `target`. Any other target is rejected as
    `Rejection.CHANGE_IN_PROGRESS` while the latest configuration is joint or uncommitted.
    """

    target: Configuration
    successors: tuple[NodeId, ...] = ()
    """The voters that the leader prefers as its successor, if the change removes it."""


class TransferLeadership(msgspec.Struct, frozen=True, gc=False):
    """An event that asks the leader to transfer leadership to another voter.

    If `target` is `None`, the leader picks the most up-to-date voter that is not in `avoid`. A pending transfer to a
    node in `avoid` is redirected to another voter or cancelled. A target that lags too far or does not respond is
    rejected with `Rejection.NOT_CAUGHT_UP`.

    The leader accepts no proposals during the transfer. If the transfer does not complete within an election timeout,
    the leader abandons it and continues to lead.
    """

    target: NodeId | None = None
    avoid: tuple[NodeId, ...] = ()


Event: TypeAlias = (
    Tick
    | Receive
    | Propose
    | ReadIndex
    | Persisted
    | Compacted
    | EvictEntries
    | SnapshotReceived
    | SnapshotSent
    | PeerDisconnected
    | Wake
    | ChangeMembers
    | TransferLeadership
)


# --- Effects: the outputs of a replica -------------------------------------------------------


class Send(msgspec.Struct, frozen=True):
    """A consensus replica's request that its node send a message to a peer, which is never the replica itself."""

    to: NodeId
    message: Message


class SendSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A consensus replica's request that its node send the latest snapshot to a peer that needs compacted entries.

    The node streams the snapshot in chunks over a separate connection.
    """

    to: NodeId
    term: int


class InstallSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A consensus replica's request that its node replace the local store with the received snapshot at `index`.

    Later entries follow in `Effects.committed`.
    """

    index: int
    term: int


class ReadIndexConfirmed(msgspec.Struct, frozen=True, gc=False):
    """The result of a `ReadIndex` request: reads are linearizable once the local store has applied `index`."""

    read_id: int
    index: int


class Role(enum.Enum):
    """The role of a node in its consensus group, in terms that are common to Raft, Multi-Paxos and ZAB.

    `Status.protocol_state` has the protocol's own name for it.
    """

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


class Rejection(enum.Enum):
    """The reason why a consensus replica rejected a request. Nothing was appended, so it is safe to retry."""

    NOT_LEADER = "this node is not the leader of the group"
    OVERLOADED = "too many bytes are waiting to be committed"
    UNSUPPORTED = "the protocol does not support this request"
    CHANGE_IN_PROGRESS = "an earlier membership change is not committed yet"
    NOT_CAUGHT_UP = "the node has not caught up"
    OUTDATED = "the membership has changed since this request was made"
    NOT_A_VOTER = "the target must be a voter other than the leader"
    TRANSFERRING = "a leadership transfer is in progress"


class Leadership(msgspec.Struct, frozen=True):
    """This node's view of its role, the current leader and the current term.

    `ready` is true only on the leader, from the step in which its no-op entry is delivered for applying. At that point,
    all entries that earlier leaders committed have been delivered as well.
    """

    role: Role
    """This node's role."""
    leader: int | None
    """The ID of the leader, or `None` if this node knows none."""
    term: int
    """The Raft term, Paxos ballot or ZAB epoch."""
    ready: bool = False
    """Whether this node is the leader and can serve requests."""


class Effects(msgspec.Struct):
    """The output of one step of a consensus replica: records to persist, messages to send and entries to apply.

    Each list is ordered. The module docstring specifies the order of persisting, sending and applying.
    """

    # Every step creates one, and a struct is several times faster to create than a dataclass.
    records: list[Record] = msgspec.field(default_factory=list)
    ticket: int = 0
    """The ticket for `records` and `messages_after_persist`, or 0 if both are empty."""
    messages: list[Send] = msgspec.field(default_factory=list)
    messages_after_persist: list[Send] = msgspec.field(default_factory=list)
    install: InstallSnapshot | None = None
    """A snapshot to install before applying `committed`."""
    committed: list[Entry] = msgspec.field(default_factory=list)
    """The next entries to apply. They are contiguous and durable on this node, and each is delivered once per process.

    An entry with an empty payload only advances the applied index. Examples are a leader's no-op entry and a void
    Multi-Paxos entry, which has term 0.
    """
    reads_confirmed: list[ReadIndexConfirmed] = msgspec.field(default_factory=list)
    reads_failed: list[int] = msgspec.field(default_factory=list)
    snapshots: list[SendSnapshot] = msgspec.field(default_factory=list)
    leadership: Leadership | None = None
    """Set if the role, leader, term or readiness changed in this step."""
    configuration: Configuration | None = None
    """The latest configuration, if it changed or was committed in this step."""
    rejected: Rejection | None = None
    """Set if a `Propose`, `ChangeMembers` or `TransferLeadership` event was rejected."""


@dataclass(frozen=True, slots=True)
class Status:
    """A consensus replica's role, members and log indexes, for status pages and metrics. -1 means unknown."""

    role: Role
    leader: NodeId | None
    term: int
    ready: bool
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    first_index: int
    """The index of the first entry that is still in memory."""
    last_index: int
    commit_index: int
    durable_index: int
    """The log is durable on this node up to and including this index."""
    protocol_state: dict[str, int | str]
    """The state in the protocol's own vocabulary, for example `{"term": 7, "voted_for": 1}`."""
    match_indexes: dict[NodeId, int]
    """On a leader, the highest index up to which each peer is known to have stored the log durably."""
    caught_up: tuple[NodeId, ...] = ()
    """On a leader, the responsive peers that have all entries that were committed at the last heartbeat."""
    transfer_target: NodeId | None = None
    """The target of the leadership transfer in progress, if any."""


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """The identity, initial membership, timeouts and size limits of a consensus replica."""

    node_id: NodeId
    initial_configuration: Configuration
    """The configuration that applies until the log contains one. It must be the same on all founding members. Nodes
    that join later use `NO_CONFIGURATION`.
    """
    incarnation: str = ""
    """The ID of this node's data directory. The node campaigns and counts its own vote only if a configuration lists it
    with this incarnation.
    """
    election_timeout_ms: int = 400
    """The minimum election timeout. It grows with the round-trip time, up to `max_election_timeout_ms`.

    A follower campaigns after a random period of one to two election timeouts without contact from its leader.
    """
    max_election_timeout_ms: int = 4_000
    heartbeat_interval_ms: int = 80
    max_in_flight_bytes: int = 16 << 20
    """The limit on payload bytes that have been sent to one peer but not yet acknowledged."""
    max_message_bytes: int = 1 << 20
    """The limit on payload bytes in one message. A single larger entry is sent alone."""
    max_uncommitted_bytes: int = 64 << 20
    """The limit on uncommitted bytes, above which a leader rejects proposals with `Rejection.OVERLOADED`."""
    group_id: int = 0
    """Identifies the replica's group to code that wraps replicas, such as the simulator. Protocols do not use it."""
    max_log_cache_bytes: int = 32 << 20
    """The payload bytes of compacted entries to keep in memory for lagging peers. A peer that needs older entries
    receives a snapshot.
    """


class Replica(Protocol):
    """The sans-I/O interface of one node's Raft, Multi-Paxos or ZAB replica, which turns events into effects.

    Example:
        ```python
        config = ReplicaConfig(node_id=1, initial_configuration=Configuration.make(1, {1: ""}))
        replica = PROTOCOLS["raft"].build(config, RecoveredState(), random.Random(0), 0)
        effects = replica.step(Tick(), now_ms=0)  # The only voter campaigns immediately.
        # Write effects.records to disk, and then report that they are durable.
        effects = replica.step(Persisted(effects.ticket), now_ms=1)
        assert replica.status().role is Role.LEADER
        ```
    """

    def step(self, event: Event, now_ms: int) -> Effects:
        """Process one event.

        Any message of the protocol's message type is safe to pass in, regardless of its contents.

        Args:
            event: The event to process.
            now_ms: The current time in milliseconds on a monotonic clock.

        Returns:
            The effects that the node must carry out.

        Raises:
            AssertionError: An internal invariant was violated, which indicates a bug.
        """
        ...

    def deadline_ms(self) -> int:
        """Return the time at which the next `Tick` is due."""
        ...

    def status(self) -> Status: ...

    def configuration(self) -> Configuration:
        """Return the latest configuration in the log, which is in effect whether or not it is committed."""
        ...

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration that was in effect at a log index.

        Args:
            index: An applied index that is not before the latest snapshot.

        Returns:
            The configuration, or `NO_CONFIGURATION` if this node joined later and its log has none up to `index`.
        """
        ...

    def log_after(self, index: int) -> RecoveredState:
        """Return the entries that follow a committed index, or the latest snapshot if that is newer.

        They need not be committed or durable, and must not have been evicted. `compacted` has the index and term of the
        entry that precedes them.
        """
        ...

    def entries_between(self, first: int, last: int) -> Sequence[Entry]:
        """Return the entries from `first` to `last` inclusive, even if a snapshot covers them.

        The range must lie between `Status.first_index` and `Status.commit_index`.
        """
        ...

    def committed_config_version(self) -> int:
        """Return the version of the latest configuration, or -1 if it is uncommitted or joint."""
        ...

    def quorum_contact_ms(self) -> int | None:
        """Return the latest local time at which this replica is known to have been the leader.

        A quorum has responded to messages that were sent at or after this time, so no other leader can have been
        elected before it.

        Returns:
            The time in milliseconds, or `None` if this replica is not a ready leader or has no such time yet.
        """
        ...

    def uncommitted_bytes(self) -> int:
        """Return the bytes that are proposed but not yet committed, for backpressure. This is 0 except on a leader."""
        ...


@dataclass(frozen=True, slots=True)
class ConsensusProtocol:
    """Describes a consensus protocol to the node: how to decode its messages and create its replicas."""

    name: str
    message_type: Any
    """A union of `Message` subclasses, for msgspec decoders."""
    build: Callable[[ReplicaConfig, RecoveredState, RandomSource, int], Replica]
    """Creates a replica in the follower role from `(config, recovered, random, now_ms)`.

    The replica assumes that the store was restored from the snapshot at `recovered.compacted.index`. It delivers later
    entries in `Effects.committed` once it knows that they are committed.
    """
    term_of: Callable[[bytes | None], int]
    """Returns the term in an encoded hard state, or 0 for `None`. Raises `InvalidStateError` if the state is
    invalid.
    """
    describe_term: Callable[[int], str]
    """Formats a term in the protocol's own vocabulary, as one word and a number, such as "term 7" or "epoch 7"."""
    allows_gaps: bool
    """Whether the protocol accepts entries out of order, so that a recovered log may have gaps."""
    hard_state_for_term: Callable[[int], bytes]
    """Returns an encoded hard state with the given term and no vote. Used to restore a cluster from a backup."""
