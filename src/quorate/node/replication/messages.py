"""The messages that nodes exchange outside the consensus protocol, and the payload format of log entries.

A payload contains the leader's timestamp and the batches that it collected in one event loop iteration, both its own
and forwarded ones. Each batch is identified by `(origin, boot_id, sequence)`, which the originating node uses to find
its waiters. The log index would not be enough, because after a leader change a different entry may occupy the index at
which a node expected its own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from functools import reduce
from operator import or_
from typing import Annotated, Any, Final, TypeAlias, get_args

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.format_version import FIRST, NEWEST, UnknownFormatError
from quorate.common.runtime.framing import FrameError
from quorate.consensus.api.membership import CONFIG_PREFIX, Configuration
from quorate.consensus.api.replica import ConsensusProtocol, Message
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX
from quorate.node.monitoring.event_log import ClusterEvent
from quorate.node.replication.snapshot_header import LogMark
from quorate.storage.backup import BackupGroup

MAX_CACHED_PAYLOADS: Final = 16
"""The number of decoded payloads to cache between their arrival and their application. Older ones are decoded again."""

REPORT_INTERVAL_MS: Final = 500
"""The interval at which a node sends `AppliedIndexes`."""

SLOW_HEARTBEAT_FACTOR: Final = 12
"""Multiplies the interval of `NodeHeartbeat` between unrelated peers, by default to 1 s."""

BoundedInt: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=MAX_TERM_OR_INDEX)]
"""A non-negative integer from a peer, bounded so that it is safe to use in arithmetic."""


class Batch(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Commands that one node proposes together for the replicated log, with an ID by which it finds their waiters."""

    origin: int
    boot_id: int
    """Chosen at random when the process starts, so that batches from before a restart match no waiters."""
    sequence: int
    commands: list[bytes]


class Payload(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The content of a replicated log entry: a timestamp and one or more batches of commands."""

    time_ms: BoundedInt
    """Unix time on the leader's clock. It is clamped before stores see it, so that it never decreases."""
    batches: list[Batch]
    format: int = FIRST
    """The format with which stores apply the entry (`Store.cluster_format`). Like `time_ms`, it is clamped so that it
    never decreases.
    """


class Forward(Message, frozen=True, array_like=True, tag="Forward", gc=False):
    """A follower's request, never retransmitted, that the leader of `term` append a batch of commands to the log."""

    term: int
    batch: Batch
    format: int = FIRST
    """The sender's format, which the commands may need. The leader may not have learned of the switch yet."""


class ForwardRejected(Message, frozen=True, array_like=True, tag="ForwardRejected", gc=False):
    """Tells a follower that the batch of commands that it forwarded to the leader was not appended to the log.

    If `disk_full` is false, the node is no longer the leader or does not know the sender as a member.
    """

    boot_id: int
    sequence: int
    disk_full: bool


class ServiceMessage(Message, frozen=True, array_like=True, tag="ServiceMessage", gc=False):
    """An opaque message from a service's frontend to the same service's frontend on another node."""

    content: bytes


class DiskStatus(Message, frozen=True, array_like=True, tag="DiskStatus", gc=False):
    """Reports the sender's `SpaceLimits`, so that its peers can reject the commands that no quorum can store."""

    write_bytes: int
    cleanup_bytes: int
    lacks_descriptors: bool = False
    """Whether the limits are due to a lack of file descriptors, and not of space."""


class SnapshotRequest(Message, frozen=True, array_like=True, tag="SnapshotRequest", gc=False):
    """Asks the leader for a snapshot of at most `max_bytes`, because the sender has no space to catch up otherwise."""

    commit_index: BoundedInt
    max_bytes: BoundedInt


class PauseForwarding(Message, frozen=True, array_like=True, tag="PauseForwarding", gc=False):
    """Asks a follower to stop forwarding commands in this term, because the leader is about to transfer leadership."""

    term: int


class ForwardingPaused(Message, frozen=True, array_like=True, tag="ForwardingPaused", gc=False):
    """A follower's confirmation, before a leadership transfer, that none of its forwarded commands is in flight."""

    term: int


class ResumeForwarding(Message, frozen=True, array_like=True, tag="ResumeForwarding", gc=False):
    """Tells a follower to resume forwarding commands, because the leadership transfer in this term was abandoned."""

    term: int


class ChecksumRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The leader's request for the checksum of one part of the store, computed at exactly the given log index."""

    index: int
    part: bytes
    """The name of the part in a store of version `format`. Stores of other versions do not respond."""
    format: int


class Checksum(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A replica's checksum of one part of its store at one log index, sent in response to a `ChecksumRequest`."""

    index: int
    part_name_crc: int
    """The CRC-32 of the part's name."""
    value: int


class LogSummary(Message, frozen=True, array_like=True, tag="LogSummary", gc=False):
    """Describes the sender's log, so that the receiver can detect lost history (see `history_check`)."""

    term: BoundedInt
    commit_index: BoundedInt
    last_index: BoundedInt
    marks: tuple[LogMark, ...]
    """All marks from the first of these up to `commit_index`."""
    conflict: tuple[str, BoundedInt] | None
    """The receiver's incarnation and an index at which its log differs, if the sender has found a conflict."""


class QuotaReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's own storage quota for one service."""

    limit_bytes: int
    used_bytes: int


class AppliedIndexes(Message, frozen=True, array_like=True, tag="AppliedIndexes", gc=False):
    """A node's periodic report of its applied index in each group, used to measure lag and to detect corruption."""

    applied: dict[int, int]
    """Groups that are asleep are left out. Their last reported index still holds."""
    checksum_requests: Mapping[int, ChecksumRequest] = {}
    """New checksum requests for the groups that the sender leads."""
    checksums: Mapping[int, Checksum] = {}
    """The sender's latest checksum for each group."""
    membership_version: int = 0
    """The version of the membership that the sender has applied."""
    format: int = FIRST
    """The format that the sender writes. The other members adopt it."""
    quotas: Mapping[str, QuotaReport] | None = None
    """The quota of each service that the sender replicates. Only the periodic report has them."""
    leaders: Mapping[int, int | None] = {}
    """In the periodic report, the leader that the sender knows for each group in `applied`."""
    is_lagging: bool | None = None
    """In the periodic report, whether any replica of the sender lags."""


class BootstrapPeers(Message, frozen=True, array_like=True, tag="BootstrapPeers", gc=False):
    """During cluster bootstrap, lists the founding members and incarnations that the sender has met and persisted."""

    incarnations: dict[int, str]


class Stopping(Message, frozen=True, array_like=True, tag="Stopping", gc=False):
    """Tells the peers that the sending node is shutting down gracefully and no longer accepts leadership."""


class StatusRequest(Message, frozen=True, array_like=True, tag="StatusRequest", gc=False):
    """Requests a peer's status and recent events for display in the sender's web console."""

    after_ms: int
    """The sender already has the events up to this time."""
    wants_samples: bool


class StatusResponse(Message, frozen=True, array_like=True, tag="StatusResponse", gc=False):
    """A peer's response to a `StatusRequest`: its status, recent events and metric samples for the web console."""

    status: bytes
    """The node status, encoded as JSON."""
    events: list[ClusterEvent]
    samples: bytes
    """The metric samples, encoded as JSON, or empty."""


class TransferRequest(Message, frozen=True, array_like=True, tag="TransferRequest", gc=False):
    """Asks a group's leader, on behalf of an operator, to transfer leadership to `target`."""

    target: int


# Peers repeat a `Fitness` in every heartbeat, so its size is limited. A cluster has at most 100 members.
_NodeList: TypeAlias = Annotated[tuple[int, ...], msgspec.Meta(max_length=512)]
_ServiceName: TypeAlias = Annotated[str, msgspec.Meta(max_length=256)]


class Fitness(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's report of how well it could lead (see `node.leaders.policy`). The defaults describe a healthy node."""

    unreachable: _NodeList = ()
    """The peers that the node does not reach in both directions."""
    outside_core: _NodeList = ()
    """The members outside the best healthy core that contains the node (see `node.leaders.core`)."""
    lost_quorums: int = 0
    """The number of replica sets without a majority in that core."""
    failing_services: Annotated[tuple[_ServiceName, ...], msgspec.Meta(max_length=16)] = ()
    space_shortage: int = 0
    """See `space_policy.space_shortage`."""
    is_stalling: bool = False
    has_stalled: bool = False


class NodeHeartbeat(Message, frozen=True, array_like=True, tag="NodeHeartbeat", gc=False):
    """Shows a peer that the sender is alive, in place of the heartbeats of all sleeping groups (see `quiescence`).

    It also reports the sender's links (see `connectivity`). All lists are empty in a healthy cluster.
    """

    is_slow: bool = False
    """Whether the next one follows after `SLOW_HEARTBEAT_FACTOR` intervals."""
    hears_recipient: bool = True
    """Whether data from the recipient is arriving at the sender."""
    fitness: Fitness = Fitness()
    cut_off: Mapping[int, Fitness] = {}
    """The peers that the sender reaches, and that report not to reach the recipient."""
    is_receiving_backlog: bool = False
    """Whether the recipient's heartbeats wait behind a frame that is still arriving at the sender."""


class Sleep(Message, frozen=True, array_like=True, tag="Sleep", gc=False):
    """Tells a follower that the leader of `term` stops sending heartbeats, because its log is idle at `index`."""

    term: int
    index: int


class WakeUp(Message, frozen=True, array_like=True, tag="WakeUp", gc=False):
    """Wakes the receiver's replica, because the sender's replica has woken, cannot sleep or is being removed."""


class ReplicaEnvelope(Message, frozen=True, array_like=True, tag="ReplicaEnvelope", gc=False):
    """A group's encoded message, with the IDs of the two replicas. Both are 0 for a message without an envelope."""

    sender_replica: BoundedInt
    recipient_replica: BoundedInt
    content: bytes


class OpenedEnvelope(Message, frozen=True, array_like=True, gc=False):
    """A received `ReplicaEnvelope` whose content has been decoded. It is never sent."""

    sender_replica: int
    recipient_replica: int
    message: Message


def seal(sender_replica: int, recipient_replica: int, message: Message) -> ReplicaEnvelope:
    return ReplicaEnvelope(sender_replica, recipient_replica, msgspec.msgpack.encode(message))


class ServiceQuery(Message, frozen=True, array_like=True, tag="ServiceQuery", gc=False):
    """Asks a member, on behalf of an operator, which services it runs."""

    query_id: int
    check: str
    """The name of a service that the operator is about to enable, or empty."""
    directory_version: int = 0
    """If this is not 0, it asks for `ServiceReport.replicas` as of at least this version of the directory."""
    pause_side_effects: bool = False
    """Asks the member to start no activities for a while, because it is about to be removed."""


class ReplicaReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of a shard's replica on the sender of a `ServiceReport`, for `node.sharding.recovery`."""

    group: int
    identity: str
    """The name under which configurations list the replica."""
    configuration: Configuration
    """The latest configuration in the replica's log."""
    is_settled_leader: bool
    """Whether the replica is a ready leader that has committed `configuration`."""
    term: BoundedInt
    commit_index: BoundedInt
    last_term: BoundedInt
    last_index: BoundedInt
    revision: BoundedInt
    summary: LogSummary
    is_in_conflict: bool = False

    @property
    def position(self) -> tuple[int, int]:
        """The end of the log, which is greater for a more up-to-date one."""
        return self.last_term, self.last_index


class LedShard(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A shard that the sender of a `ServiceReport` leads, with the counters of its store and frontend."""

    group: int
    term: int
    stats: dict[str, int]


class EventualReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How far the sender of a `ServiceReport` has replicated its eventually consistent objects."""

    lag_ms: int
    divergent_slots: int
    handoff_slots: int
    shard_count: int
    """The number of shards that the sender replicates according to its own slot map, or 0 before the first reshard.
    A drained node starts its handoff only when it learns of the new placement.
    """


class ServiceReport(Message, frozen=True, array_like=True, tag="ServiceReport", gc=False):
    """A member's response to a `ServiceQuery`."""

    query_id: int
    addresses: dict[str, str]
    """The address at which clients reach each service that the member knows, or would reach it once it is enabled."""
    groups: dict[str, int]
    """The group of each service that the member runs."""
    serving: list[int]
    """The groups that have a leader and accept clients on the member."""
    problems: dict[str, str]
    """The reason for each enabled service that the member cannot serve, and for the one in `check` if it could not."""
    led_shards: tuple[LedShard, ...] = ()
    """Empty if the sender's release has no sharding."""
    eventual: EventualReport | None = None
    """None if the sender has no eventually consistent classes or data."""
    has_router: bool = True
    """False if the sender does not run the objects service, for example because its configuration names no code."""
    replicas: tuple[ReplicaReport, ...] | None = None
    """None unless the query asked for the replicas of shards, and the sender has followed its directory version."""
    running_attempts: int = 0
    """The attempts of activities and outbound requests whose outcomes the sender has not logged yet."""


class ShardReport(Message, frozen=True, array_like=True, tag="ShardReport", gc=False):
    """A node's periodic report for the placement of shards and leaders (see `node.sharding.controller`)."""

    terms: dict[int, int]
    """The term of each shard that the sender leads, by group ID. With a preferred leader zone, of every group."""
    is_full: bool
    """Whether the sender has reached its storage quota."""
    can_lead: bool
    """Whether the sender accepts more leaderships."""
    lacks_snapshot_space: bool = False
    """Whether a snapshot from a leader does not fit on the sender's disk. Its WAL may still have space."""
    quota_bytes: int = 0
    """The sender's own storage quota."""
    shard_bytes: Mapping[int, int] = {}
    """How much of the quota each of the sender's shards uses. The sizes are rounded up, so they rarely change."""


class BalanceLeader(Message, frozen=True, array_like=True, tag="BalanceLeader", gc=False):
    """Asks the leader of a group in `term` to transfer its leadership. The sender need not hold a replica."""

    group: int
    term: int
    target: int


class BackupStep(IntEnum):
    """The requests of a backup's coordinator to a group's leader (see `node.backup.coordinator`)."""

    RESERVE = 1
    FREEZE = 2
    RESUME = 3
    DESCRIBE = 4
    READ = 5
    KEEP_ALIVE = 6
    RELEASE = 7


class BackupRequest(Message, frozen=True, array_like=True, tag="BackupRequest", gc=False):
    """Asks a group's leader for one step of a consistent cut."""

    cut_id: int
    group: int
    step: BackupStep
    offset: BoundedInt = 0
    """For `READ`, the position in the snapshot file."""


class BackupResponse(Message, frozen=True, array_like=True, tag="BackupResponse", gc=False):
    """The response to a `BackupRequest`."""

    request: BackupRequest
    problem: str = ""
    should_retry: bool = False
    """For `RESERVE`, whether the node made no reservation, so that the coordinator must ask elsewhere or later."""
    snapshot: BackupGroup | None = None
    """For `DESCRIBE`, the snapshot, once it has been written."""
    data: bytes = b""
    """For `READ`, a chunk of the snapshot file. For `RESUME` of the cluster group, its state in the cut."""


NodeMessage: TypeAlias = (
    Forward
    | ForwardRejected
    | ServiceMessage
    | DiskStatus
    | SnapshotRequest
    | PauseForwarding
    | ForwardingPaused
    | ResumeForwarding
    | AppliedIndexes
    | BootstrapPeers
    | Stopping
    | StatusRequest
    | StatusResponse
    | TransferRequest
    | NodeHeartbeat
    | Sleep
    | WakeUp
    | LogSummary
    | ServiceQuery
    | ServiceReport
    | ShardReport
    | BalanceLeader
    | BackupRequest
    | BackupResponse
)


NODE_MESSAGES: Final = frozenset(get_args(NodeMessage))


class PayloadCodec:
    """Encodes and decodes the command payloads of log entries, and caches those decoded for validation."""

    def __init__(self) -> None:
        self.encode = msgspec.msgpack.Encoder().encode
        self._decoder = msgspec.msgpack.Decoder(Payload)
        self._cache: dict[int, tuple[bytes, Payload]] = {}
        """Keyed by the `id` of the encoded bytes, which must therefore be kept alive too."""

    def check(self, data: bytes) -> None:
        """Validate a payload and cache the result, because `decode` usually follows for the same object.

        Raises the same exceptions as `decode`.
        """
        self._cache[id(data)] = data, self._decode(data)
        if len(self._cache) > MAX_CACHED_PAYLOADS:
            del self._cache[next(iter(self._cache))]

    def decode(self, data: bytes) -> Payload:
        """Decode a payload. A committed entry that cannot be decoded stops the node.

        Raises:
            msgspec.DecodeError: The payload is malformed.
            UnknownFormatError: This release cannot read the payload's format.
        """
        cached = self._cache.pop(id(data), None)
        return self._decode(data) if cached is None else cached[1]

    def _decode(self, data: bytes) -> Payload:
        payload = self._decoder.decode(data)
        if not FIRST <= payload.format <= NEWEST:
            format_version.check("a log entry", payload.format, *format_version.readable())
        return payload


def frame_decoder(protocols: Iterable[ConsensusProtocol]) -> msgspec.msgpack.Decoder[list[tuple[int, Message]]]:
    """Return a decoder for a frame's `(group, message)` pairs, which accepts node messages and those of `protocols`.

    The decoder raises `msgspec.DecodeError` for invalid input.
    """
    message_type: Any = _message_type(protocols) | ReplicaEnvelope
    return msgspec.msgpack.Decoder(list[tuple[int, message_type]])


def _message_type(protocols: Iterable[ConsensusProtocol]) -> Any:
    return reduce(or_, (protocol.message_type for protocol in protocols), NodeMessage)


class PeerFrameDecoder:
    """Decodes and validates frames from peers, ensuring that each group receives only messages of its own protocol."""

    def __init__(self, protocols: Collection[ConsensusProtocol], payload_codec: PayloadCodec) -> None:
        """Create a decoder.

        Args:
            protocols: The protocols that a group may use. A peer may send messages before this node has their group.
            payload_codec: The codec that the groups use to apply entries, so that they benefit from its cache.
        """
        self._protocols: dict[int, ConsensusProtocol] = {}
        self._payload_codec = payload_codec
        self._decode = frame_decoder(protocols).decode
        self._decode_content = msgspec.msgpack.Decoder(_message_type(protocols)).decode
        self._allowed_types: dict[int, frozenset[type]] = {}

    def add_group(self, group: int, protocol: ConsensusProtocol) -> None:
        self._protocols[group] = protocol
        self._allowed_types[group] = NODE_MESSAGES.union(get_args(protocol.message_type))

    def remove_group(self, group: int) -> None:
        del self._protocols[group], self._allowed_types[group]

    def read(self, body: bytes) -> list[tuple[int, Message]]:
        """Decode a frame into `(group, message)` pairs.

        Messages for groups that this node does not host are not validated.

        Invalid input raises `msgspec.DecodeError` or `FrameError`, and the caller then closes the connection.
        """
        items = self._decode(body)
        allowed_types = self._allowed_types
        for position, (group, message) in enumerate(items):
            if group not in allowed_types:
                continue
            if type(message) is ReplicaEnvelope:
                envelope, message = message, self._decode_content(message.content)
                items[position] = group, OpenedEnvelope(envelope.sender_replica, envelope.recipient_replica, message)
            if type(message) not in allowed_types[group]:
                raise FrameError(
                    f"group {group} uses {self._protocols[group].name}, which has no message type "
                    f"{type(message).__struct_config__.tag!r}"
                )
            for payload in message.payloads():
                # Once committed, an undecodable entry would crash every node, and would do so again after each restart.
                if payload and payload[:1] != CONFIG_PREFIX:
                    self._check_payload(payload)
        return items

    def _check_payload(self, payload: bytes) -> None:
        try:
            self._payload_codec.check(payload)
        except UnknownFormatError as error:
            raise FrameError(str(error)) from error
