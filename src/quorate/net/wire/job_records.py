"""The stored records of a queue's jobs, and the operations that retry or discard a job.

Both the client and the web console use them. The functions do no I/O. See `quorate.client.jobs` for the keys.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from quorate.net.wire.etcd.etcd_pb2 import Compare, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest
from quorate.net.wire.queue_stats import FUNCTIONS, due_ms

MAX_ID_LENGTH: Final = 100
"""Users see only this much of an ID, so that it fits their database columns. Its first 31 characters are unique."""
MAX_COUNT_BYTES: Final = 16
"""How much a record can grow by its attempt count."""
CANCELLED: Final = b'{"cancelled":true}'
CANCELLATION_TTL_S: Final = 86_400
"""How long the cluster remembers that a job was cancelled, discarded or purged."""


@dataclass(frozen=True, slots=True)
class JobRecord:
    """The stored value of a job's key: the payload, the attempt count and the last error."""

    value: Any
    attempts: int = 0
    """How many times the job has been taken."""
    error: str = ""
    """Why the last attempt failed."""
    ready_ms: int = 0
    """The Unix time from which a worker could take the job. Earlier clients drop this member and the following ones."""
    failed_ms: int = 0
    """When the job became a dead letter."""
    traceback: str = ""

    def encode(self, default: Callable[[object], Any] | None = None) -> bytes:
        """Encode the record as JSON. Raises `TypeError` if the payload is neither bytes nor JSON-serializable."""
        is_bytes = isinstance(self.value, bytes | bytearray | memoryview)
        record: dict[str, Any] = {"base64": b64encode(self.value).decode()} if is_bytes else {"value": self.value}
        for name in "attempts", "error", "ready_ms", "failed_ms", "traceback":
            if member := getattr(self, name):
                record[name] = member
        # A lone surrogate has no UTF-8 encoding.  Its backslash escape is valid JSON and decodes to the same text.
        text = json.dumps(record, ensure_ascii=False, separators=(",", ":"), default=default)
        return text.encode(errors="backslashreplace")

    def with_next_attempt(self) -> JobRecord:
        return replace(self, attempts=self.attempts + 1)

    def moved_to(self, key: bytes) -> JobRecord:
        """Return the record with the time of a delayed job's key. It gains no time, which would make it larger."""
        return replace(self, ready_ms=self.ready_ms and (due_ms(key) or self.ready_ms))

    @classmethod
    def decode(cls, data: bytes) -> JobRecord:
        """Decode a stored value. Data in any other format is treated as a payload of raw bytes."""
        try:
            record = json.loads(data)
            value = b64decode(record["base64"]) if "base64" in record else record["value"]
            attempts, error = int(record.get("attempts", 0)), str(record.get("error", ""))
            times_ms = int(record.get("ready_ms", 0)), int(record.get("failed_ms", 0))
            return cls(value, attempts, error, *times_ms, str(record.get("traceback", "")))
        except ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError:
            return cls(data)


class FunctionRecord(msgspec.Struct, omit_defaults=True, gc=False):
    """The stored value of a function job's key, as JSON. The counts are always present, so they fit a full quota."""

    function: str
    arguments: msgspec.Raw
    ready_ms: int
    """The Unix time from which a worker could take the job."""
    attempts: int
    """The number of failed attempts."""
    losses: int
    """How often a worker died while it held the job."""
    isolated: bool = False
    """Whether the latest attempt crashed, so that the next one needs a process of its own."""
    secret: bool = False
    """Whether listings must omit the arguments."""
    unchecked: bool = False
    """Whether the producer did not have the function, and so could not check the arguments."""
    trace: dict[str, str] | None = None
    """The W3C trace headers of the producer's span."""
    error: str = ""
    error_class: str = ""
    """The module and name of the exception's class, if the function has raised one."""
    traceback: str = ""
    failed_ms: int = 0
    unreadable_ms: int = 0
    """When a worker first found that the arguments do not match its code."""


encode_record: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(FunctionRecord).decode


def decode_record(data: bytes) -> FunctionRecord:
    """Decode a stored value. Data in any other format names no function, so no worker takes it."""
    try:
        return _decode(data)
    except msgspec.DecodeError, RecursionError:
        return FunctionRecord("", msgspec.Raw(b"{}"), 0, 0, 0, error="the stored value is not a function job")


def job_id_of(job: KeyValue) -> bytes:
    """Return the job's ID, which is the `RANK/ID` suffix of its key."""
    return b"/".join(job.key.rsplit(b"/", 2)[1:])


def public_id(job_id: bytes) -> str:
    """Return the form of a job's ID that users see."""
    return job_id[:MAX_ID_LENGTH].decode(errors="surrogateescape")


def without_growth(job: KeyValue, record: JobRecord) -> bytes:
    """Encode a job's changed record, or keep its stored value if the result is larger by more than an attempt count.

    Only a value that another tool wrote grows that much, by its conversion to a record. A full quota may refuse that.
    """
    data = record.encode()
    return data if len(data) <= len(job.value) + MAX_COUNT_BYTES else job.value


def public_function_id(job_id: bytes) -> str:
    """Return the form of a function job's ID that users see. It has no slash, so it fits into a URL or a file name."""
    return public_id(job_id).replace("/", "-", 1)


def move_job_op(job: KeyValue, key: bytes, value: bytes, on_failure: list[RequestOp] | None = None) -> RequestOp:
    """Return an operation that moves a job to `key` if it is unchanged, and otherwise executes `on_failure`."""
    operation = TxnRequest(
        compare=[compare_unchanged(job)],
        success=[delete_job_op(job), RequestOp(request_put=PutRequest(key=key, value=value))],
        failure=on_failure or [],
    )
    return RequestOp(request_txn=operation)


def compare_unchanged(job: KeyValue) -> Compare:
    """Return a condition that holds if the job's key has not been modified or moved since it was read."""
    return Compare(key=job.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=job.mod_revision)


def delete_job_op(job: KeyValue) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=job.key))


def is_function_job(root: bytes, job: KeyValue) -> bool:
    """Return whether a job of the queue with the key prefix `root` calls a function."""
    return job.key.startswith(root + FUNCTIONS)


def finish_function_op(functions_root: bytes, job: KeyValue, outcome: bytes, lease: int) -> RequestOp:
    """Return an operation that replaces an unchanged job, in any state, with its outcome, which is its last put."""
    job_id = job_id_of(job)
    changes = [delete_job_op(job)]
    if job.key.startswith(functions_root + b"later/"):
        changes.append(RequestOp(request_delete_range=DeleteRangeRequest(key=functions_root + b"delayed/" + job_id)))
    put = PutRequest(key=functions_root + b"outcome/" + job_id, value=outcome, lease=lease)
    changes.append(RequestOp(request_put=put))
    return RequestOp(request_txn=TxnRequest(compare=[compare_unchanged(job)], success=changes))


def retry_op(root: bytes, job: KeyValue, now_ms: int) -> RequestOp:
    """Return an operation that makes an unchanged job wait again, with all its attempts."""
    if is_function_job(root, job):
        old = decode_record(job.value)
        new = FunctionRecord(
            old.function, old.arguments, now_ms, 0, 0, secret=old.secret, unchecked=old.unchecked, trace=old.trace
        )
        root, value = root + FUNCTIONS, encode_record(new) if old.function else job.value
    else:
        value = without_growth(job, JobRecord(JobRecord.decode(job.value).value, ready_ms=now_ms))
    return move_job_op(job, root + b"waiting/" + job_id_of(job), value)


def discard_op(root: bytes, job: KeyValue, lease: int) -> RequestOp:
    """Return an operation that deletes an unchanged job. With a lease, a function job leaves a marker."""
    if not is_function_job(root, job):
        return RequestOp(request_txn=TxnRequest(compare=[compare_unchanged(job)], success=[delete_job_op(job)]))
    operation = finish_function_op(root + FUNCTIONS, job, CANCELLED, lease)
    if not lease:
        del operation.request_txn.success[-1]
    return operation
