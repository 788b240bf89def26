"""The messages between the routers of two nodes.

Delivery is at most once (`RouterHost.send_message`), so the sender retries.

To add a request between shards, define it and its response with unused tags, add them to `RequestBody` and
`ResponseBody`, and register a handler in `ObjectsRouter`.
"""

from __future__ import annotations

import asyncio
import enum
from typing import Final, TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.indexes import Query
from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    CallBatch,
    CancelWork,
    Catalogue,
    LeaderOperation,
    ObjectName,
    ObjectState,
    Problem,
    ReadObject,
    ReplicaOperation,
    RunTransaction,
    TransactionResult,
)
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.task_info import TaskFilter
from quorate.services.api import RejectReason
from quorate.services.common.schema_registry import AccessRule, SchemaFence
from quorate.services.common.shard_map import FIRST_SHARD, MoveObstacle, ShardId, ShardMap, SlotMove, SlotSpans
from quorate.services.common.table import Row
from quorate.services.objects.execution.quota import Purpose
from quorate.services.objects.execution.result import ObjectReadOptions, RequestResult
from quorate.services.objects.store.commands import Attempt, Prepare, Reconcile, Resolve, Slot, StoredTask, Task
from quorate.services.objects.store.state import Aborted, ApplyResult
from quorate.services.sharded import RouterHost


class ForwardRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Requests that the leader execute a method call, a transaction or a deletion."""

    call_id: int
    """Matches the response to this request. The sender starts at a random value, so ids are not reused after a
    restart.
    """
    target: ObjectName
    call: LeaderOperation
    timeout_ms: int
    """The time that remains until the caller's deadline."""
    attempt: int = 1
    """The number of times that this node has sent the request, including this time."""
    is_retry: bool = False
    """Whether the request was sent before, possibly by the client to another node."""
    shard: ShardId = FIRST_SHARD


class ForwardResponse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The leader's response to a forwarded method call or transaction on replicated objects."""

    call_id: int
    value: bytes
    problem: Problem | None
    token: int
    """The session token if it is only a log index of the first shard, as it is until a slot has moved."""
    attempt: int
    sharded_token: SessionToken | None = None
    """Any other session token."""
    key_parameter: str | None = None


class FindLeader(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Requests a node's `LeaderStatus` of the shard, now and whenever its replica's leadership changes."""

    shard: ShardId


class LeaderStatus(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """The leader of a shard according to the sender, which names itself only if it is ready."""

    shard: ShardId
    leader: NodeId | None
    term: int


class FindShard(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Requests a `ShardLocation` from any node, because the sender's slot map or replica sets may be stale."""

    shard: ShardId
    map_version: int


class ShardLocation(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The replicas of a shard according to the sender, and its slot map if that is newer than the requester's."""

    shard: ShardId
    replicas: tuple[NodeId, ...]
    shard_map: ShardMap | None


class HandOver(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Carries one step of some work to the worker of a node with newer code. See `schemas.newer_code`."""

    session_id: int
    step: int
    work: CallBatch | RunTransaction | ObjectState | CancelWork | None
    """None requests the node's `Catalogue`."""


class HandOverResponse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The worker's next message after a `HandOver`."""

    session_id: int
    step: int
    output: Catalogue | BatchResult | ReadObject | TransactionResult | None
    """None if the node cannot run the work or has lost it, unless `is_running`."""
    is_running: bool = False
    """Whether the step was a duplicate, and its response will follow."""


class ChangedFunctions(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Precedes a node's other messages during a rollout, in case the receiver has not heard of the new schema yet."""

    schema_count: int
    """The number of registered schemas that the sender knows."""
    names: tuple[str, ...]
    """See `CodeRoutes.changed`."""


class DueActivity(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """A due task with side effects. As a message, it offers the task to a node with newer code."""

    key: bytes
    revision: int
    task: StoredTask


# --- requests between shards (`shard_client`) ----------------------------------------------------------


class SubmitCommand(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Requests that a shard's leader replicate an encoded store command. The response is a `CommandOutcome`."""

    command: bytes
    rows: int = 0
    """The number of rows that the command writes, from which its cost is estimated."""
    obeys_quota: bool = False
    """Whether the command is a `Commit` that a full storage quota must abort."""
    is_task_outcome: bool = False
    """Whether the command is a `Commit` that completes an activity, whose growth the quota must count."""


class CommandOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The outcome of one `SubmitCommand`, which is unknown if both `result` and `rejection` are None."""

    result: ApplyResult | None
    rejection: RejectReason | None
    index: int
    """A log index of the shard that includes the command, if it was applied."""
    version: int
    """The shard's `Ownership.version` at that index."""


class ReadCall(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=101):
    """Requests that any replica run a read-only call. The response is a `ReadOutcome`."""

    target: ObjectName
    call: ReplicaOperation
    options: ObjectReadOptions
    timeout_ms: int


class ReadOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=101):
    """The response to a `ReadCall`."""

    result: RequestResult | None
    """None if the call turned out to have effects."""


class ScanKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=102):
    """Requests the row keys of any replica's objects in [start, end). The response is `ScannedKeys`."""

    start: bytes
    end: bytes
    limit: int
    """The maximum number of rows to examine."""
    options: ObjectReadOptions
    query: Query | None = None
    """If set, the range and the response hold positions instead of row keys, and `limit` counts matches."""


class ScannedKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=102):
    """The keys that a replica has found in the slots that its shard owned at that moment."""

    sizes: dict[bytes, int]
    """The size of each object's state, by row key."""
    resume_key: bytes | None
    """The key from which the range was not examined, or None if all of it was. In a descending scan, the range
    below this key was not examined.
    """
    slots: tuple[tuple[int, int], ...]
    """The owned slots, as pairs of the first slot and the slot after the last one."""
    result: RequestResult
    """Carries the session token and the consistency level."""


class ScanTasks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=103):
    """Requests any replica's tasks with ids in [start, end). The response is `ScannedTasks`."""

    start: bytes
    end: bytes
    limit: int
    """The maximum number of rows to examine."""
    state: TaskFilter | None
    options: ObjectReadOptions
    target: ObjectName | None = None
    """See `matches_filter`."""


class ScannedTasks(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=103):
    """The response to `ScanTasks`, with the tasks of the slots that the shard owned at that moment."""

    tasks: dict[bytes, StoredTask]
    """The tasks by id, without their headers and without large bodies."""
    last_key: bytes | None
    """The last id that was examined, or None if the whole range was."""
    slots: tuple[tuple[int, int], ...]
    disabled: tuple[AccessRule, ...] = ()
    """The access rules in the shard's fence."""


class ScanParts(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=110):
    """Requests that a shard's leader log a fence and scan for parts of schemas. The response is `ScannedParts`."""

    parts: tuple[SchemaPart, ...]
    fence: SchemaFence


class ScannedParts(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=110):
    """The requested parts that have data on a shard, and the slots that the shard owned throughout its scan."""

    parts: tuple[SchemaPart, ...]
    slots: tuple[tuple[int, int], ...]


class PollWrites(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=130):
    """Requests the keys that a shard has written after a revision, from any replica. The response is `PolledWrites`."""

    revision: int | None
    """The revision of the previous response, if there was one."""


class PolledWrites(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=130):
    """The row keys of the objects that may have changed up to a revision of the shard."""

    revision: int
    keys: tuple[bytes, ...] | None
    """None if any object may have changed or left the shard."""


class RunTask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """Requests that an object's leader run and prepare a scheduled call. The response is a `TaskOutcome`."""

    target: ObjectName
    call: Call
    claim: tuple[Task, ...]
    """The claim of the task's marker, if it has one, followed by the marker of its next run."""
    primary_slot: Slot
    deadline_ms: int
    """These two fields are those of the `Attempt`."""


class FindTask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """Checks whether a task with this name and target may be pending. The response is a `TaskOutcome`."""

    task: Task


class TaskStatus(enum.IntEnum):
    """The kind of a `TaskOutcome`."""

    DONE = 0
    """The call's effects were logged, or the task that was looked for may exist."""
    ABSENT = 1
    """The marker, or the task that was looked for, does not exist."""
    FAILED = 2
    """The call failed in a way that leaves the task pending, or the task that was looked for is a dead letter."""
    RETRY = 3
    """The call must be sent again, or the task that was looked for will not run at its marker's position."""
    WRONG_SHARD = 4


class TaskOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """The response to `RunTask` and `FindTask`."""

    status: TaskStatus
    problem: Problem | None = None
    attempt_id: bytes = b""
    value: bytes = b""
    """The return value of the call, as JSON."""


class ReadObjects(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """Requests the objects that a transaction reads from a shard's leader. The response is `ObjectRows`."""

    targets: tuple[ObjectName, ...]
    yields_to_locks: bool
    """Whether to refuse with a conflict if another transaction holds an advisory lock on one of the objects."""
    lock_id: int = 0
    """Unless this is 0, first take an advisory lock on the objects, which `PreparePart` or `ReleaseObjects` ends."""
    needs_read_index: bool = False
    """Whether the read must be linearizable. A transaction validates its reads later instead."""


class ObjectRows(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """The revision and state of each object by row key, or None for a missing one. It may omit all but the first."""

    rows: dict[bytes, Row | None]
    refusal: Aborted | None = None


class ReleaseObjects(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """Releases the advisory lock of a `ReadObjects`. The response is an empty `Vote`."""

    lock_id: int


class ValidateReads(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """Requests a leader's `Vote` on whether objects still have these revisions after a read index."""

    reads: tuple[tuple[bytes, int], ...]


class PreparePart(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=23):
    """Requests that a participant's leader log a `Prepare`, and then release an advisory lock. It sends a `Vote`."""

    prepare: Prepare
    lock_id: int
    purpose: Purpose | None = None
    """The purpose of the whole transaction, by which the participant applies its quota."""


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """A participant's response to the coordinator of a transaction. It agrees unless it has a refusal or is full."""

    refusal: Aborted | None = None
    token: SessionToken = NO_TOKEN
    """The session token of the state in which it agreed."""
    is_over_quota: bool = False
    is_disk_full: bool = False


class ResolveAttempts(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=24):
    """Tells a participant the outcomes of attempts. It responds with an empty `Vote` once it has applied them."""

    outcomes: tuple[Resolve, ...]


class AskOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=25):
    """Requests that the primary decide an attempt. The response is the `CommandOutcome` of a `Decide`."""

    attempt: Attempt


class OfferSlots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """Checks whether the target of a move could adopt the slots now. The response is an `OfferOutcome`."""

    move: SlotMove
    size_bytes: int
    """How much of the target's quota the rows would use."""


class OfferOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=60):
    """The response to `OfferSlots`."""

    obstacle: MoveObstacle


class ReconcileSlots(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """Requests that a shard's leader log a `Reconcile` during a recovery. The response is a `ReconcileOutcome`."""

    command: Reconcile


class ReconcileOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=61):
    """The state of a shard after a `Reconcile`."""

    slots: SlotSpans
    """See `State.held_slots`."""
    ownership_version: int
    lost_slots: SlotSpans
    in_doubt_count: int
    """The number of transactions that were prepared before the shard's epoch began, and are not resolved yet."""
    first_index: int
    """See `RecoveryState.first_index`."""


RequestBody: TypeAlias = (
    ReadObjects
    | ReleaseObjects
    | ValidateReads
    | PreparePart
    | ResolveAttempts
    | AskOutcome
    | ReadCall
    | ScanKeys
    | ScanTasks
    | ScanParts
    | SubmitCommand
    | RunTask
    | FindTask
    | OfferSlots
    | ReconcileSlots
    | PollWrites
)
ResponseBody: TypeAlias = (
    ObjectRows
    | Vote
    | ReadOutcome
    | ScannedKeys
    | ScannedTasks
    | ScannedParts
    | CommandOutcome
    | TaskOutcome
    | OfferOutcome
    | ReconcileOutcome
    | PolledWrites
)


class ShardRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Carries a request to a replica of a shard. A request that is sent again keeps its `call_id`."""

    call_id: int
    shard: ShardId
    body: RequestBody


class ShardResponse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Carries the response to a `ShardRequest`."""

    call_id: int
    body: ResponseBody | None
    """None if the node could not finish the request."""
    was_refused: bool = False
    """Whether the node did not even start the request, because it has no replica or is not the leader."""


PeerMessage: TypeAlias = (
    ForwardRequest
    | ForwardResponse
    | FindLeader
    | LeaderStatus
    | FindShard
    | ShardLocation
    | HandOver
    | HandOverResponse
    | ChangedFunctions
    | DueActivity
    | ShardRequest
    | ShardResponse
)


class PeerMessenger:
    """Sends messages to the routers of other nodes, batched per node and loop iteration."""

    def __init__(self, host: RouterHost) -> None:
        self._host: Final = host
        self.preamble: ChangedFunctions | None = None
        self._outbox: dict[NodeId, list[PeerMessage]] = {}
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(list[PeerMessage]).decode

    def send(self, node: NodeId, message: PeerMessage) -> None:
        if not self._outbox:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outbox.setdefault(node, []).append(message)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for node, messages in outbox.items():
            if self.preamble is not None:
                messages.insert(0, self.preamble)
            self._host.send_message(node, self._encode(messages))

    def decode(self, data: bytes) -> list[PeerMessage]:
        """Decode a batch of messages. Raises `ValueError` if the data is invalid."""
        try:
            return self._decode(data)
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid message from another node's objects router: {error}") from error
