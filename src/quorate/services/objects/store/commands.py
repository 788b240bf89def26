"""The objects store's commands, such as commit, prepare and sweep, and its row key encodings."""

from __future__ import annotations

import enum
from functools import lru_cache
from typing import Annotated, Final, TypeAlias
from zlib import adler32, crc32

import msgspec

from quorate.objects.protocol.messages import Call, LeaderOperation, ObjectName, Problem, TaskSpec
from quorate.objects.protocol.request_id import check_key, key_of, request_timestamp_ms
from quorate.objects.protocol.schema_parts import SchemaPart, state_part, task_parts
from quorate.objects.protocol.session_token import SessionToken
from quorate.objects.protocol.slots import SLOT_COUNT, has_too_many_values, key_slot
from quorate.services.common.schema_registry import AccessRule, SchemaFence
from quorate.services.common.shard_map import SlotMove, SlotSpans
from quorate.services.common.table import Rows

CHECKSUM_BYTES: Final = 4
TIMESTAMP_BYTES: Final = 6
_MAX_TIMESTAMP_MS: Final = (1 << 8 * TIMESTAMP_BYTES) - 1
OPAQUE_PREFIX: Final = b"\xff" * TIMESTAMP_BYTES
"""Prefix of the result keys of opaque request ids. They sort after all timestamped ones."""

Slot: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=SLOT_COUNT)]
_Counter: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


def object_key(target: ObjectName) -> bytes:
    """Return an object's row key. The objects of one class are adjacent, and sorted by their keys."""
    return f"{target.type_name}\0{target.key}".encode()


def parse_object_key(key: bytes) -> ObjectName:
    type_name, _, name = key.decode().partition("\0")
    return ObjectName(type_name, name)


@lru_cache(maxsize=512)  # Each step of a commit needs the slots of the same few keys.
def object_slot(key: bytes) -> int:
    """Return the slot of the object with this row key."""
    return key_slot(key.partition(b"\0")[2].decode(errors="replace"))


def object_part(key: bytes, state: bytes) -> SchemaPart:
    """Return the part of a schema that code needs to read the object with this row key and state."""
    return state_part(key.partition(b"\0")[0].decode(errors="replace"), state)


def make_result_key(request_id: str) -> bytes:
    """Return the row key of a request's cached result. Timestamped ids sort oldest first, before all opaque ids.

    Raises:
        ValueError: The request id is invalid.
    """
    time_ms = request_timestamp_ms(request_id)
    if time_ms is None:
        return OPAQUE_PREFIX + check_key(key_of(request_id)).encode()
    return timestamped_result_key(time_ms, request_id)


def timestamped_result_key(timestamp_ms: int, request_id: str) -> bytes:
    """Return the same key as `make_result_key`, for a request id whose timestamp is already known."""
    return timestamp_ms.to_bytes(TIMESTAMP_BYTES, "big") + request_id.encode()


def time_prefix(time_ms: int) -> bytes:
    """Encode a time as a key prefix, which is the exclusive upper bound for the keys of all earlier times."""
    return min(max(time_ms, 0), _MAX_TIMESTAMP_MS).to_bytes(TIMESTAMP_BYTES, "big")


def key_timestamp_ms(key: bytes) -> int:
    """Return the Unix time in milliseconds with which a key begins."""
    return int.from_bytes(key[:TIMESTAMP_BYTES], "big")


def _parse_float(text: str) -> float:
    """Return a whole number as an integer, because JSON libraries differ in whether they write 3.0 or 3."""
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 1 << 63 else number


_decode_json: Final = msgspec.json.Decoder(float_hook=_parse_float).decode
_encode_sorted: Final = msgspec.json.Encoder(order="sorted").encode


def normalize_arguments(text: bytes) -> bytes:
    """Return the same bytes for all ways of ordering and formatting one JSON value. Invalid JSON stays unchanged.

    Text with too many values is reduced to its length and the sum of its bytes, without the whitespace. That ignores
    the order of members too, but not how a number or a character is written.
    """
    try:
        if has_too_many_values(text):
            compact = msgspec.json.format(text, indent=-1)
            return b"%d %d" % (len(compact), adler32(compact) & 0xFFFF)
        return _encode_sorted(_decode_json(text))
    except msgspec.DecodeError, RecursionError:
        return text


def request_fingerprint(target: ObjectName, call: LeaderOperation) -> int:
    """Return a checksum of a request's content, which distinguishes a retry from another request with the same id."""
    method = call.method if isinstance(call, Call) else ""
    return crc32(normalize_arguments(call.arguments), crc32(f"{target.type_name}/{target.key}/{method}".encode()))


class CachedResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The replicated result of a request to the objects service, which is returned again if the client retries."""

    value: bytes = b""
    problem: Problem | None = None
    fingerprint: int = 0
    """The `request_fingerprint` of the request."""
    nonce: int = 0
    """A random number that distinguishes the executions of a transaction, which may run several times."""
    slot: Slot | None = None
    """The slot with which the result moves. It is None in a merged result, which every shard must keep."""
    token: SessionToken | None = None
    """The session token of the participants, if the result is that of a two-phase commit."""
    caller: str | None = None
    """The `Call.caller` of the request. It is not part of the fingerprint, because a client can forge a checksum."""
    generation: int = 0
    """The `generation_of` the request's id."""

    def yields_to(self, generation: int, fingerprint: int, caller: str | None) -> bool:
        """Return whether this is a failure that a later generation of the same request may replace.

        A merged result never yields, because other shards keep copies of it, which could come back with a slot move.
        """
        is_same_request = self.fingerprint == fingerprint and self.caller == caller
        return self.problem is not None and self.slot is not None and is_same_request and self.generation < generation


def commit_id(result_key: bytes, encoded_result: bytes) -> bytes:
    """Return the id of the commit that contains this `CachedResult`. Each execution of a request has a different id."""
    return result_key + crc32(encoded_result).to_bytes(CHECKSUM_BYTES, "big")


class TaskRole(enum.IntEnum):
    """Distinguishes the two rows of a task whose name and owner may be on different shards (see `task_index`)."""

    PLAIN = 0
    MARKED = 1
    """A task that takes effect only if its marker still exists."""
    MARKER = 2
    """The marker, which the deletion of the task's owner removes."""
    CLAIM = 3
    """Occurs only in a `Commit`, which then requires and removes the marker."""


class Task(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The objects store's record of a scheduled method call, transaction or HTTP request, with its attempt count."""

    spec: TaskSpec
    origin: bytes = b""
    """The row key of the object that scheduled the task, or empty if a transaction function did."""
    attempts: int = 0
    """The number of failed attempts so far."""
    slot: Slot | None = None
    """The primary slot of the transaction that scheduled the task, if nothing else determines its `task_slot`."""
    role: TaskRole = TaskRole.PLAIN
    predecessor: bytes = b""
    """The id of the task whose callback or next run this is. See `execution.task_outcomes`."""


class AttemptFailure(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The error of a task's latest failed attempt."""

    error: str
    time_ms: int
    is_permanent: bool = False
    """Makes the task a dead letter, or a marker that of a dead letter (see `task_index`)."""
    node: int | None = None
    """The node that ran the attempt."""
    operator_error: str = ""
    """Replaces `error` for operators, if the problem had a `Problem.cause`."""


class StoredTask(Task, frozen=True, array_like=True, gc=False):
    """A row of the tasks table, which adds the history of its attempts to the `Task` that a commit scheduled."""

    failure: AttemptFailure | None = None
    attempt_id: int = 0
    """Identifies the attempt with side effects that has started and not ended, or is 0. See `tasks.activity_runner`."""
    outcome_unknown: bool = False
    """Whether an earlier attempt may have taken effect."""
    needs_isolation: bool = False
    """Whether an attempt was in a process that crashed or got stuck. The task may be the cause or a victim."""
    kept_position_ms: int | None = None
    """The `position_ms` of a task that was postponed, and for which later calls must wait."""
    is_cancelled: bool = False
    """Whether the row remains only until its running attempt ends (see `task_table`)."""
    node: int | None = None
    started_ms: int = 0
    """Where and when the attempt with `attempt_id` has started."""
    first_due_ms: int = 0
    """The due time of the next attempt before it was postponed without being counted, or 0."""


class Attempt(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Identifies one run of two-phase commit. Each execution of a transaction is a new attempt."""

    id: bytes
    primary_slot: Slot
    """The owner of this slot decides the outcome."""
    deadline_ms: int
    """The attempt cannot commit once the primary's `ObjectsStore.clock_ms` has passed this time."""


class Commit(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1, forbid_unknown_fields=True):
    """An objects store command that atomically applies the effects of method calls or of a transaction.

    The store rejects the whole commit if an object in `reads` has changed, if a request in `results` already has a
    result that it cannot supersede or is too old, or if a task in `completed_tasks` is no longer pending. It also
    rejects a commit that touches a slot of another shard or conflicts with a lock.
    """

    reads: tuple[tuple[bytes, int | bytes], ...]
    """Pairs of object key and expected version. The version is a revision (0 for a missing object), or the `commit_id`
    of the commit that wrote the object.
    """
    writes: tuple[tuple[bytes, bytes | None], ...] = ()
    """Pairs of object key and new state. A state of None deletes the object."""
    results: tuple[tuple[bytes, bytes], ...] = ()
    """Pairs of result key and encoded `CachedResult`."""
    tasks: tuple[Task, ...] = ()
    completed_tasks: tuple[str, ...] = ()
    """The ids of the tasks that this commit completes."""
    deleted: tuple[bytes, ...] = ()
    """Keys of the objects whose tasks are cancelled, before `tasks` are added.

    This is not derived from `writes`, because an object may be deleted and created again in one commit.
    """
    slot: Slot | None = None
    """The slot of `results` and `completed_tasks`: the object's for a call or deletion, and the primary slot for a
    transaction. A shard that does not own all slots refuses results without it.
    """
    attempt: Attempt | None = None
    """Makes this the primary's part of a two-phase commit, which decides the attempt.

    Any result but `WRONG_SHARD` for the primary slot is final. The command may be sent again: until `Forget`, it
    succeeds without effect if the attempt has committed. After that, it is a `DUPLICATE` or `TASK_NOT_PENDING`.
    """
    participants: tuple[int, ...] = ()
    """The shards that have prepared `attempt`."""
    forbidden_by: AccessRule | None = None
    """For a client's deletion, the access rule that rejects the commit if it is in the shard's fence."""


def parts_of(commit: Commit) -> list[SchemaPart]:
    """Return the parts of schemas that code needs to read the states and tasks that a commit stores."""
    states = [object_part(key, state) for key, state in commit.writes if state is not None]
    return states + [part for task in commit.tasks for part in task_parts(task.spec)]


class Prepare(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12, forbid_unknown_fields=True):
    """Validates a participant's part of a cross-shard commit, and locks what it reads and writes until `Resolve`.

    It must be logged at most once, because a duplicate after `Resolve` could be resolved as committed again.
    """

    attempt: Attempt
    commit: Commit
    """It has no `results`, `completed_tasks` or `attempt`, which belong to the primary."""


class Resolve(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13, forbid_unknown_fields=True):
    """Applies or discards a prepared commit and releases its locks. It succeeds without effect if there is none."""

    attempt_id: bytes
    is_committed: bool


class Decide(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14, forbid_unknown_fields=True):
    """Asks the primary for an attempt's outcome, and aborts the attempt if it is undecided.

    The result is a revision if the attempt has committed, and `ATTEMPT_ABORTED` if it has not or was forgotten.
    """

    attempt: Attempt


class Forget(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15, forbid_unknown_fields=True):
    """Deletes commit decisions that all participants have resolved. Other IDs are ignored."""

    attempt_ids: tuple[bytes, ...]


class Postpone(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2, forbid_unknown_fields=True):
    """An objects store command that reschedules a task after a failed attempt."""

    task_id: str
    due_ms: int
    is_failure: bool = True
    """If False, the attempt is not counted, because it only lacked another shard."""
    failure: AttemptFailure | None = None
    """Replaces the task's latest failure."""
    attempt_id: int = 0
    """The command applies only if this is the task's `attempt_id`, and ends that attempt."""
    outcome_unknown: bool = False
    successors: tuple[Task, ...] = ()
    """If there are any, they replace the task, which has failed permanently."""
    slot: Slot | None = None
    """The task's slot, if the sender must be able to tell a task that has moved from one that is gone."""
    needs_isolation: bool = False
    keeps_position: bool = False
    """Whether the later calls to the same object wait for this one, although it shows a `failure`."""


class StartAttempt(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22, forbid_unknown_fields=True):
    """Records that an attempt with side effects is about to start, or renews the lease of one that is running."""

    task_id: str
    revision: int
    """The attempt starts only if the task's row still has this revision."""
    attempt_id: int
    slot: Slot | None = None
    """See `Postpone.slot`."""
    is_renewal: bool = False
    """A full disk accepts a renewal, but starts no attempt."""
    node: int | None = None


class RetryTask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20, forbid_unknown_fields=True):
    """Makes a task that has failed due at once, with the same id. It does not affect a task that has never failed."""

    task_id: str


class CancelTask(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21, forbid_unknown_fields=True):
    """Removes a pending task or a dead letter."""

    task_id: str


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10, forbid_unknown_fields=True):
    """An objects store command that deletes a bounded amount of obsolete data, and may correct the store's time.

    It does not increment the revision.
    """

    expire_before_ms: int
    """Results with opaque ids that were stored before this Unix time are deleted."""
    time_ms: int | None = None
    """Replaces the store's time, which an earlier leader with a fast clock has advanced."""
    horizon_ms: int = 0
    """Results with earlier timestamped ids are evicted before their time, and such ids are rejected from now on."""


class EnableOutbound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=11, forbid_unknown_fields=True):
    """Lets a restored cluster run activities and send HTTP requests again. It does not increment the revision."""


class SetFence(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=30, forbid_unknown_fields=True):
    """Sets the parts of schemas for which the store rejects commits. It does not increment the revision."""

    fence: SchemaFence


class Drain(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16, forbid_unknown_fields=True):
    """Stops granting locks in the slots of a move. It replaces any earlier `Drain`, so an empty range cancels that."""

    move: SlotMove


class Release(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17, forbid_unknown_fields=True):
    """Gives up the slots of a move and freezes their rows. It fails with `LOCKED` while a transaction locks one."""

    move: SlotMove


class SourceState(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The `ObjectsStore` attributes of a move's source that its target must catch up with."""

    revision: _Counter
    clock_ms: _Counter
    evicted: tuple[tuple[_Counter, _Counter], ...]
    outbound_paused: bool
    fence: SchemaFence = SchemaFence()
    era: _Counter = 0
    min_session_era: _Counter = 0


class Adopt(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18, forbid_unknown_fields=True):
    """Stores one part of the rows of moving slots on the target. It succeeds without effect once the move is complete.

    It fails with `LOCKED` while the target has released rows of its own to purge.
    """

    move: SlotMove
    objects: Rows = []
    results: Rows = []
    tasks: Rows = []
    decisions: Rows = []
    stored_ms: dict[bytes, _Counter] = {}
    """For each opaque key in `results`, the time at which its retention began."""
    source: SourceState | None = None
    """Marks the last part, with which the target takes ownership. All other parts must have been applied."""


class Purge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19, forbid_unknown_fields=True):
    """Deletes rows of released slots, given their keys, after the target has adopted them."""

    move: SlotMove
    objects: list[bytes] = []
    results: list[bytes] = []
    tasks: list[bytes] = []
    decisions: list[bytes] = []
    stored_ms: dict[bytes, _Counter] = {}
    """For each opaque key in `results`, its time in `ResultCache.opaque_index`."""
    is_last: bool = False
    """Whether no row is left, which ends the move on the source."""


class Reconcile(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40, forbid_unknown_fields=True):
    """Ends the slot moves up to `version` during a shard recovery, and assigns the shard its slots (see `recovery`)."""

    version: _Counter
    slots: SlotSpans | None = None
    """The slots that the shard owns from now on. It deletes the rows of all others. None only seals the shard."""
    map_version: _Counter = 0
    """The version of the slot map from which `slots` were derived."""
    min_revision: _Counter = 0
    """The shard's revision advances to this one, because it may take back slots that had later revisions elsewhere."""
    era: _Counter = 0
    """See `RecoveryState.era`."""


MoveCommand: TypeAlias = Drain | Release | Adopt | Purge
TaskCommand: TypeAlias = RetryTask | CancelTask
Command: TypeAlias = (
    Commit
    | Postpone
    | StartAttempt
    | Sweep
    | EnableOutbound
    | SetFence
    | Prepare
    | Resolve
    | Decide
    | Forget
    | MoveCommand
    | TaskCommand
    | Reconcile
)


def is_cleanup(command: object) -> bool:
    """Return whether a full disk accepts a command, because it deletes data or completes work that was admitted.

    That work is a prepared transaction, a running activity, a slot move whose target has accepted the offer, or a shard
    recovery.
    """
    if isinstance(command, Prepare):
        return adds_nothing(command.commit)
    if isinstance(command, Commit):
        if command.completed_tasks and not (command.reads or command.writes or command.results):
            return True  # The outcome of an activity, whose successors replace its task.
        return adds_nothing(command) and (command.attempt is not None or _may_delete_object(command))
    if isinstance(command, StartAttempt):
        return command.is_renewal
    if isinstance(command, Postpone):
        return command.attempt_id != 0
    return isinstance(
        command, Resolve | Decide | Forget | Drain | Release | Adopt | Purge | Reconcile | Sweep | CancelTask | SetFence
    )


def _may_delete_object(commit: Commit) -> bool:
    """Return False if the deleted objects are all missing. The results of such commits could use up the reserve."""
    versions = dict(commit.reads)
    return any(versions.get(key) != 0 for key, _ in commit.writes)


def adds_nothing(commit: Commit) -> bool:
    """Return whether a commit stores no object and no task."""
    return not commit.tasks and all(state is None for _, state in commit.writes)
