"""The MessagePack messages that a node exchanges with its worker process.

    node                                      worker
                                        <-    Catalogue                     once the code is loaded
    SetSchemas(schemas)                 ->                                  before any work, and after each change
    CallBatch(work_id=1, state)         ->                                  calls to one object, in order
                                        <-    BatchResult(work_id=1, state)
    RunTransaction(work_id=2)           ->                                  a function over several objects
                                        <-    ReadObject(work_id=2, target)
    ObjectState(work_id=2, state)       ->
                                        <-    TransactionResult(work_id=2, writes)
    CancelWork(work_id=2)               ->                                  the result is no longer needed
    RunActivity(work_id=3)              ->                                  or OutboundRequest; has side effects
                                        <-    ActivityResult(work_id=3, value)

The node assigns a `work_id` to each work item, and every later message about that item repeats it. Arguments and return
values stay in the JSON that clients send and receive, because only the worker knows their types. Object states are
opaque to the node. If a method raises an exception, its changes are discarded.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, ClassVar, Final, TypeAlias
from urllib.parse import quote, unquote

import msgspec

from quorate.common.retry_policy import DEFAULT_BACKOFF, Backoff
from quorate.common.security.outbound_policy import OutboundPolicy


class ObjectName(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True, forbid_unknown_fields=True):
    """Identifies an object by its class and key. The class name has the form used in URLs, such as `gift_card`."""

    type_name: str
    key: str

    def path(self) -> str:
        """Return the object's URL path, which also names it in task lists and logs."""
        return f"/{self.type_name}/{quote(self.key, safe='')}"


NEWER_SCHEMA: Final = "newer_schema"
"""The `Problem.code` for work that had no effect, because only the code of a later schema can do it."""
VERSION_MISMATCH: Final = "version_mismatch"
"""The `Problem.code` for a call that did not run, because its caller could not read the result."""
NOT_STARTED: Final = "not_started"
"""The `Problem.code` for an attempt of an activity that never began, and therefore does not count."""
UNKNOWN_TARGET: Final = "Unknown"
"""The `Problem.name` for a class, method or transaction that does not exist."""
NO_DEDUPLICATION: Final = "NoDeduplication"
"""The `Problem.name` for a write to an eventually consistent object that may be a retry, and is therefore rejected."""
SESSION_TOO_LARGE: Final = "SessionTooLarge"
"""The `Problem.name` for a request whose session has seen more eventually consistent data than a token can record."""
DISK_FULL: Final = "DiskFull"
"""The `Problem.name` for a write that was not executed, because it does not fit on the disks."""
OUT_OF_DESCRIPTORS: Final = "OutOfDescriptors"
"""The `Problem.name` for a write that was not executed, because a node has no file descriptor for its WAL."""
TIMED_OUT: Final = "the request timed out"
"""The end of the `Problem.message` for an attempt that was not executed in time, for no known reason."""
QUOTA_EXHAUSTED: Final = "the storage quota is exhausted; delete some objects, or raise limits.quota_bytes"
"""A part of the `Problem.message` for an attempt that the quota rejected, even if the request's outcome is unknown."""
REQUEST_REUSED: Final = "RequestReused"
"""The `Problem.name` for a request whose id belongs to another request or caller."""
REPLAY_NOTICE: Final = (
    " (replayed: this error was recorded for an earlier request with the same idempotency key, and the code did not "
    "run again; see retry_failed in the guide to retries)"
)
"""Ends the `Problem.message` of a replayed error."""


class Problem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The error code, name and message of a failed method call or transaction on replicated objects."""

    code: str
    """A machine-readable category. docs/reference/errors.md is generated from this list.

    - "object_error": The method or transaction raised an `ObjectError`.
    - "exists": The object to create already exists.
    - "not_found": The object, class, method or transaction does not exist.
    - "invalid": The key, the arguments or a header is invalid.
    - "version_mismatch": The result would contain a class of another version than `quorate-class-versions` names.
    - "too_large": A state, or the total that a transaction reads or writes, exceeds its limit.
    - "too_old": The timestamp in the request id is too far in the past or the future. The field `now_ms` has the
      cluster's time.
    - "failed": The code raised an unexpected exception or ran out of memory. The node's log has the details.
    - "too_long": The call ran for longer than `objects.call_timeout_ms` and was stopped.
    - "conflict": Other requests kept changing the same objects until the deadline. The field `object` names one.
    - "unavailable": There is no leader, too few replicas are reachable, or the disk or a quota is full.
    - "unknown": The deadline passed, and the request may have taken effect. A retry with the same request id is safe,
      except for an eventually consistent object. The field `now_ms` is set if an attempt had the wrong time in its id.
    - "session_lost": No replica has the writes that the session token names, because of a wipe, a restore or a
      shard recovery. The response's token starts a new session.
    - "unauthorized": The bearer token is missing or invalid, or the certificate is an observer's.
    - "forbidden": The class does not allow callers to read, list or delete its objects.
    - "unsupported": The content type of a POST is not `application/json`.
    - "misdirected": The name in the `Host` header is unknown, and is not in `objects.allowed_hosts`.
    - "method_not_allowed": The path does not accept this HTTP method.
    """
    name: str
    """The name of the exception class."""
    message: str
    details: bytes = b"{}"
    """A JSON object with additional fields for the error response."""
    cause: str = ""
    """The message of the unexpected exception that a task raised. It may hold secrets, so only operators see it."""
    node: int | None = None
    """The node that ran the code, if it did so for another node."""


SHOW_ARGUMENTS: Final = "show_arguments"
"""A release that hides a part of a function's arguments disables this operation, which covers older tasks too."""
HIDDEN_ARGUMENTS: Final = ("quorate:arguments", "hidden")
"""A header that marks a scheduled call whose arguments contain secrets, so that task lists omit them."""


ACTIVITY_SCHEME: Final = "activity:"
"""Precedes the name of an activity in `TaskSpec.url`."""
MAX_RESULT_BYTES: Final = 1 << 20
"""The limit on the JSON of an activity's result, and on the body of an HTTP response."""
MAX_JOB_RESULT_BYTES: Final = 256 << 10
MAX_ERROR_CHARS: Final = 500
POST_TIMEOUT_S: Final = 30.0
"""The limit for a whole attempt of an outbound request."""


def activity_name(url: str) -> str:
    """Return the activity that a task runs, or an empty string for any other kind of task."""
    return url.removeprefix(ACTIVITY_SCHEME) if url.startswith(ACTIVITY_SCHEME) else ""


class ActivityOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arguments of `quorate.activity`. They belong to the code, so a rollout also changes pending tasks."""

    attempts: int | None
    timeout_s: float
    concurrency: int | None
    backoff: Backoff = DEFAULT_BACKOFF
    keep_result_s: float = 0
    """How long the result of a job is kept, or 0 if it is discarded."""


class JobSchedule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The arguments of `quorate.periodic`. The queue and the name identify the schedule."""

    name: str
    activity: str
    expression: str
    timezone: str
    queue: str
    arguments: bytes
    is_secret: bool
    """Whether listings must omit the arguments."""


class Callback(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A method of the scheduling object that receives a task's result or failure."""

    path: str
    parameter: str
    """The name of the parameter that receives it, or empty if there is none."""
    schema: int = 0
    """The number of the schema that describes the parameters."""
    arguments: bytes = b"{}"
    """The extra arguments of `then`, as a JSON object."""
    is_secret: bool = False
    """Whether task lists must omit the extra arguments."""

    def body(self, value: bytes) -> bytes:
        """Return all arguments as a JSON object, given the JSON of the task's result or failure."""
        extra = msgspec.json.decode(self.arguments, type=dict[str, msgspec.Raw])
        return msgspec.json.encode({**extra, self.parameter: msgspec.Raw(value)} if self.parameter else extra)


MAX_TRACE_DEPTH: Final = 32
"""A chain of tasks starts a new trace after this many steps, so a task that reschedules itself has bounded traces."""
_TRACEPARENT: Final = re.compile(
    r"(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(-.*)?"
)
"""Versions after 00 may append fields."""
_TRACESTATE: Final = re.compile(r"[\t\x20-\x7e]{1,512}")


class TraceContext(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The W3C trace context of the span that caused a call or task. See `quorate.objects.worker.tracing`."""

    traceparent: str
    tracestate: str = ""
    depth: int = 0
    """The number of executions between the client's request and this work."""

    @staticmethod
    def from_headers(headers: Mapping[str, str], depth: int = 0) -> TraceContext | None:
        """Return the context in HTTP headers. The W3C specification requires ignoring an invalid header."""
        parent, state = headers.get("traceparent", ""), headers.get("tracestate", "")
        if not _TRACEPARENT.fullmatch(parent):
            return None
        return TraceContext(f"00{parent[2:55]}", state if _TRACESTATE.fullmatch(state) else "", depth)

    def headers(self) -> dict[str, str]:
        return {"traceparent": self.traceparent, **({"tracestate": self.tracestate} if self.tracestate else {})}

    def as_link(self) -> TraceContext:
        """Return a context whose work starts a new trace, with a link to this span."""
        return TraceContext(self.traceparent, self.tracestate, MAX_TRACE_DEPTH)


class TaskSpec(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Describes a scheduled task: a method call, a transaction, an activity or an outbound HTTP request."""

    due_ms: int
    """The Unix time at which the task becomes due."""
    url: str
    """A path such as `/stock/apples/add` for a call or transaction, `activity:NAME`, or the URL of a request."""
    body: bytes
    """The arguments or the request body, as JSON."""
    headers: tuple[tuple[str, str], ...] = ()
    name: str = ""
    """If set, this task replaces the pending task with the same name and origin. With an empty `url`, it only cancels
    that task.
    """
    origin: ObjectName | None = None
    """Within a transaction, the object that scheduled the task, or None if the transaction function itself did."""
    is_timer: bool = False
    """Whether the task was scheduled with a delay, a time or a cron expression."""
    schema: int = 0
    """The number of the schema that describes the arguments. See `schema_parts`."""
    on_result: Callback | None = None
    on_error: Callback | None = None
    cron: str = ""
    """The cron expression of a recurring task. Each run is a task of its own, and schedules the next when it ends."""
    timezone: str = ""
    callback_of: str = ""
    """If this task is a callback, the redacted URL of the task whose result or failure it delivers."""
    is_orphan: bool = False
    """Whether the object that receives the callback was deleted, which makes the callback a dead letter."""
    trace: TraceContext | None = None
    is_detached: bool = False
    """Whether this run of a cron task has failed or was cancelled, so that it no longer continues the schedule."""
    cron_start_ms: int = 0
    """The delay or time declared with `cron`, negated if it had passed. It identifies an unchanged declaration."""
    schedule: str = ""
    """If this task is the callback of a cron run, the name of that schedule, which limits its dead letters."""
    related: tuple[ObjectName, ...] = ()
    """The objects under which a task of `Transaction.later` is listed. They do not affect how it runs."""

    def argument_bytes(self) -> int:
        """Return the size of the user's data in this task and its callbacks."""
        key_bytes = sum([len(each.key.encode()) for each in self.related])
        return (
            key_bytes + len(self.body) + sum([len(each.arguments) for each in (self.on_result, self.on_error) if each])
        )

    def has_callbacks(self) -> bool:
        return self.on_result is not None or self.on_error is not None

    def needs_result(self) -> bool:
        """Return whether a callback receives the result."""
        return self.on_result is not None and bool(self.on_result.parameter)

    def owner(self, origin: ObjectName | None) -> ObjectName | None:
        """Return the object whose deletion cancels this task, given the object that scheduled it.

        An object owns its timers and its calls to itself. A call that a transaction scheduled belongs to its target.
        Other tasks are immediate effects of a committed call, such as a refund, and must outlive the object.
        """
        if origin is not None and self.is_timer:
            return origin
        parts = self.url.split("/")
        if len(parts) != 4 or parts[0]:
            return None
        target = ObjectName(unquote(parts[1]), unquote(parts[2]))
        return target if origin is None or origin == target else None


ClassVersions: TypeAlias = tuple[tuple[str, int], ...]
"""Class names, in the form used in URLs, with their versions. Names with `$` are those of `known_fields`."""


class Call(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """A call of a replicated object's method, with its arguments."""

    method: str
    arguments: bytes
    """A JSON object that maps parameter names to values."""
    request_id: str = ""
    """The request id, which is the same for all retries."""
    task_name: str = ""
    """Set if this call is a task that the target object scheduled under a name, which lets the object cancel it."""
    caller: str | None = None
    """The name that the receiving node authenticated, which is empty for an anonymous client. It is None for a task."""
    schema: int = 0
    """The `TaskSpec.schema` of a task, or 0 for a client's call."""
    trace: TraceContext | None = None
    has_callback: bool = False
    """Whether a callback receives the result, which then keeps its secrets."""
    task_label: str = ""
    """Names the task and its objects in log lines. It is empty for a client's call."""
    versions: ClassVersions = ()
    """The versions that the caller can read in the result. A class that is not listed may have any version."""


class TransactionCall(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """A client's call of a transaction, whose name is the key of the request's target. See `Call` for the fields."""

    arguments: bytes
    request_id: str = ""
    caller: str | None = None
    trace: TraceContext | None = None
    versions: ClassVersions = ()


class Deletion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Deletes an object, without running user code."""

    arguments: ClassVar[bytes] = b""
    request_id: str = ""
    caller: str | None = None
    """See `Call.caller`. It is None for an operator, to whom the access rules do not apply."""


class ReadFields(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Returns an object's fields as JSON."""

    arguments: ClassVar[bytes] = b""


class ReadIndexEntries(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Returns the encoded index entries that the worker's code computes for an object."""

    arguments: ClassVar[bytes] = b""


class Repair(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Shows an object to an operator, or validates an operator's edit. It is alone in its batch."""

    arguments: bytes
    """A `RepairWork` as JSON, which keeps its decimals exact."""


LeaderOperation: TypeAlias = Call | TransactionCall | Deletion
"""The operations that a shard's leader executes once for each request id."""
ReplicaOperation: TypeAlias = Call | ReadFields
"""The operations that any replica can run for a client."""
WorkerOperation: TypeAlias = Call | ReadFields | ReadIndexEntries | Repair
"""The operations that a worker runs on one object."""

READ_FIELDS: Final = ReadFields()


class CallBatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="CallBatch"):
    """Asks the worker to run calls on one object in order, each on the state that the previous call produced."""

    work_id: int
    target: ObjectName
    revision: int
    """The revision of the state, or 0 if the object does not exist."""
    state: bytes | None
    """None if the worker should use its cached state (`cache_tag`), or if the object does not exist (`revision` 0)."""
    calls: tuple[WorkerOperation, ...]
    cache_tag: int = 0
    """The `BatchResult.cache_tag` of the execution that produced the state to use."""
    replica: str = ""
    """For an eventually consistent object, the node's replica ID. See `quorate.objects.protocol.eventual`."""


class CallResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The worker's result for one method call in a batch: its value or error, and the tasks that it scheduled."""

    value: bytes = b""
    """The return value, as JSON."""
    problem: Problem | None = None
    has_changed: bool = False
    """Whether this call changed the object's state."""
    tasks: tuple[TaskSpec, ...] = ()
    class_version: int = 0
    """For a read of the fields, the version of the class that has encoded them. That may be another node's class."""


class BatchResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="BatchResult"):
    """The worker's response to a `CallBatch`: one result per call, and the object's new state."""

    work_id: int
    results: tuple[CallResult, ...]
    """The results, in call order. The worker stops before a call that needs the earlier ones to be committed first, so
    there may be fewer results than calls. The node sends the remaining calls again after the commit.
    """
    state: bytes | None = None
    """The state after the last call, or None if no call changed it."""
    needs_state: bool = False
    """True if no call ran because the worker no longer has the state in its cache."""
    problem: Problem | None = None
    """Set if the whole batch failed because a call timed out or ended the worker process. The node then runs the calls
    one at a time, so that only the offending call fails.
    """
    duration_s: float = 0.0
    cache_tag: int = 0
    """Identifies the state that this execution left in the worker's cache, or is 0 if it left none. One work item can
    be executed more than once, with different results, so the work id cannot identify that state.
    """
    unreadable: ObjectName | None = None
    """The stored object that the code could not migrate or decode."""


class ReadObject(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="ReadObject"):
    """Asks the node for the state of an object that a running transaction needs."""

    work_id: int
    target: ObjectName


class ObjectState(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="ObjectState"):
    """Supplies an object's state to a transaction. A missing object has revision 0 and the state None."""

    work_id: int
    target: ObjectName
    revision: int | None
    """None if the commit that wrote this state is still in flight, so that its revision is not assigned yet."""
    state: bytes | None


class RunTransaction(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="RunTransaction"):
    """Asks the worker to run a transaction function."""

    work_id: int
    transaction: str
    arguments: bytes
    request_id: str = ""
    prefetched: tuple[ObjectState, ...] = ()
    """States that the transaction will probably read. Each of them saves a `ReadObject` round trip."""
    key_slot: int | None = None
    """The slot into which generated keys must fall, so that creating an object involves no further shard."""
    caller: str | None = None
    """See `Call.caller`."""
    schema: int = 0
    """See `Call.schema`."""
    trace: TraceContext | None = None
    has_callback: bool = False
    """See `Call.has_callback`."""
    task_label: str = ""
    """See `Call.task_label`."""
    versions: ClassVersions = ()
    """See `Call.versions`."""


class ObjectWrite(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transaction's write to one object. A state of None deletes the object."""

    target: ObjectName
    state: bytes | None
    was_deleted: bool = False
    """Whether the transaction deleted the object, even if it created it again afterwards."""


class TransactionResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="TransactionResult"):
    """The result of a transaction, to be committed atomically if none of the objects that it read has changed."""

    work_id: int
    value: bytes = b""
    problem: Problem | None = None
    writes: tuple[ObjectWrite, ...] = ()
    tasks: tuple[TaskSpec, ...] = ()
    unused_prefetches: tuple[ObjectName, ...] = ()
    """The prefetched objects that the transaction did not read."""
    needs_revision: bool = False
    """The transaction was abandoned because it read a revision that is not assigned yet (`ObjectState.revision`)."""
    unreadable: ObjectName | None = None
    """The stored object that the code could not migrate or decode."""


class CancelWork(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="CancelWork"):
    """Tells the worker to abandon a work item whose result is no longer needed."""

    work_id: int


class OutboundRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="OutboundRequest"):
    """Asks the worker to send the HTTP request of a task that is due. The node never sends these itself."""

    work_id: int
    url: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()
    """The headers as the task stores them. See `quorate.objects.model.outbound`."""
    policy: OutboundPolicy = OutboundPolicy()
    secrets_dir: str = ""
    needs_result: bool = False
    needs_error: bool = False
    """Whether a callback receives the body of a successful response, or of any other. Otherwise, it is not read."""
    trace: TraceContext | None = None
    task_label: str = ""
    """See `Call.task_label`."""

    @property
    def timeout_s(self) -> float:
        return POST_TIMEOUT_S


class RunActivity(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="RunActivity"):
    """Asks the worker to run one attempt of an activity."""

    work_id: int
    activity: str
    arguments: bytes
    schema: int
    """See `Call.schema`."""
    task_id: str
    attempt: int
    timeout_s: float
    needs_result: bool
    """Whether a callback receives the result, or a job keeps it. Otherwise, it is discarded."""
    trace: TraceContext | None = None
    is_isolated: bool = False
    """Whether the attempt needs a process of its own. See `objects.supervision.activity_pool`."""
    task_label: str = ""
    """See `Call.task_label`."""
    is_job: bool = False
    """Whether this is a job of `quorate worker`, and not an object's task."""
    token: int = 0
    """The job's fencing token."""


ActivityWork: TypeAlias = RunActivity | OutboundRequest


class ActivityResult(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="ActivityResult"):
    """The outcome of one attempt of an activity or outbound request."""

    work_id: int
    value: bytes = b""
    """The result or the response body as JSON, if it is needed."""
    problem: Problem | None = None
    is_final: bool = False
    """Whether a failed attempt must not be retried."""
    outcome_unknown: bool = False
    """Whether a failed attempt may have taken effect, or still may."""
    is_stuck: bool = False
    """Whether only the end of the process can stop the attempt, or free its memory."""
    is_secret: bool = False
    """Whether task lists must omit the result."""
    trace: TraceContext | None = None
    """The context of the attempt's span, which becomes the parent of the callback."""
    has_crashed: bool = False
    """Whether the process ended during the attempt."""
    error: str = ""
    """For a failed job, one short line that starts with the name of the error."""
    traceback: str = ""
    """For a failed job, the end of the traceback, if there is one."""
    is_unreadable: bool = False
    """Whether a job did not start, because the code lacks its activity or cannot decode its arguments."""
    error_class: str = ""
    """For a job that has raised an exception, the module and name of its class."""


def failed_result(work_id: int, problem: Problem, **fields: Any) -> ActivityResult:
    """Return the result of a failure that the `Problem` describes completely, unlike an exception of user code."""
    error = f"{problem.name}: {problem.message}" if problem.message else problem.name
    return ActivityResult(work_id, problem=problem, error=error[:MAX_ERROR_CHARS], **fields)


def timeout_result(work: ActivityWork, *, is_stuck: bool, traceback: str = "") -> ActivityResult:
    subject = work.activity if isinstance(work, RunActivity) else "the request"
    problem = Problem("too_long", "Timeout", f"{subject} timed out after {work.timeout_s:g} s")
    return failed_result(work.work_id, problem, outcome_unknown=True, is_stuck=is_stuck, traceback=traceback)


class SetSchemas(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="SetSchemas"):
    """Gives the worker the registered schemas, which determine how it reads and writes states and tasks."""

    schemas: tuple[str, ...]
    """The JSON of each schema, in the order of registration."""
    retired: tuple[tuple[int, str], ...] = ()
    """The number and name of each `SchemaPart` that must not be written."""
    stranded: tuple[tuple[int, str], ...] = ()
    """Likewise for the parts whose data must wait for the newer code that was rolled back."""
    number: int = 0
    """The number of the node's schema, if it is registered. Later ones may differ only in defaults of parameters."""


class Catalogue(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="Catalogue"):
    """Lists the classes and transactions that a worker has loaded. It is the worker's first message."""

    digest: str
    """A hash of the source, the class versions and the declared types. It should be equal on all nodes of a cluster."""
    type_names: tuple[str, ...]
    transactions: tuple[str, ...]
    openapi: bytes
    """The OpenAPI 3.1 document, as JSON."""
    disabled: tuple[tuple[str, str], ...] = ()
    """The (class, operation) pairs that callers may not use.

    The operations are "read", "list" and "delete", which includes cancelling and retrying tasks. "change_tasks" marks
    an explicit `allow_delete=False`, and forbids nothing more. The operation `SHOW_ARGUMENTS` has a function's
    `SchemaPart.name` in place of the class.
    """
    eventual: tuple[str, ...] = ()
    """The names in `type_names` that belong to eventually consistent classes."""
    schema: str = ""
    """The JSON of the code's `quorate.objects.model.schema.Schema`."""
    activities: dict[str, ActivityOptions] = {}
    schedules: tuple[JobSchedule, ...] = ()


ToWorker: TypeAlias = CallBatch | RunTransaction | ObjectState | CancelWork | ActivityWork | SetSchemas
FromWorker: TypeAlias = Catalogue | BatchResult | ReadObject | TransactionResult | ActivityResult
