"""The keys of function jobs, and the operations that change their state.

Function jobs have the states of plain jobs (see `quorate.client.jobs.job`) below a prefix of their own, because earlier
clients would drop the members of their records. With F for `quorate/queues/NAME/functions`, there are these keys:

```text
F/waiting/..., F/later/..., F/dead/...               as for plain jobs
F/dedup/DEDUP_ID/FUNCTION                            as for plain jobs, but each function has its own IDs
F/taken/SESSION/NUMBER/RANK/ID                       held by a worker that had a free slot for it
F/taken/SESSION/NUMBER-prefetched/RANK/ID            held by a worker that may not have started it
F/delayed/RANK/ID                                    holds `F/later/TIME/`, so that the ID leads to the job
F/outcome/RANK/ID                                    a result or a cancellation, until its lease expires
F/workers/SESSION                                    a running worker, on its session's lease
```

Taking a job leaves its record unchanged. An attempt is counted when it has failed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from quorate.client.jobs.job import WORKER_LOST, QueuePolicy
from quorate.client.shared.values import encode_key
from quorate.common.retry_policy import DEFAULT_BACKOFF, RetryPolicy
from quorate.common.runtime.random_source import RandomSource
from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest, KeyValue, PutRequest, RequestOp
from quorate.net.wire.job_records import (
    FunctionRecord,
    decode_record,
    encode_record,
    finish_function_op,
    job_id_of,
    move_job_op,
)

PREFETCHED: Final = b"-prefetched"
_NO_LIMIT: Final = RetryPolicy(None, DEFAULT_BACKOFF)


def stored_function_id(job_id: str) -> bytes:
    """Reverse `public_function_id`."""
    return encode_key(job_id.replace("-", "/", 1))


class FunctionPolicy(QueuePolicy):
    """The key layout of one queue's function jobs. Each function has its own retry policy."""

    def __init__(self, name: str, wall_clock: Callable[[], float], random: RandomSource) -> None:
        super().__init__(name, _NO_LIMIT, wall_clock, random)
        self.root += b"functions/"
        self.index_prefix = self.root + b"delayed/"
        self.outcome_prefix = self.root + b"outcome/"
        self.workers_prefix = self.root + b"workers/"
        self.retries_by_function: Mapping[str, RetryPolicy] = {}
        """Set by a worker. If it lacks a function, the worker that next takes the job enforces the limit."""

    def promote_op(self, job: KeyValue) -> RequestOp:
        operation = super().promote_op(job)
        operation.request_txn.success.append(self._delete_index_op(job_id_of(job)))
        return operation

    def _delete_index_op(self, job_id: bytes) -> RequestOp:
        return RequestOp(request_delete_range=DeleteRangeRequest(key=self.index_prefix + job_id))

    def move_ops(self, job: KeyValue, record: FunctionRecord, delay_s: float | None) -> tuple[RequestOp, RequestOp]:
        """Return two operations that each requeue a taken job, or make it a dead letter if `delay_s` is None.

        The second is for a full quota. It stores no error, and no delay, which would add a key to the index.
        """
        job_id = job_id_of(job)
        key = self.dead_key(job_id) if delay_s is None else self.waiting_key(job_id)
        bare = replace(record, error="", error_class="", traceback="", failed_ms=0, unreadable_ms=0)
        if_full = move_job_op(job, key, encode_record(bare))
        if not delay_s:
            return move_job_op(job, key, encode_record(record)), if_full
        ready_ms = self.now_ms() + int(delay_s * 1000)
        prefix = self.delayed_prefix(ready_ms)
        operation = move_job_op(job, prefix + job_id, encode_record(replace(record, ready_ms=ready_ms)))
        operation.request_txn.success.add(request_put=PutRequest(key=self.index_prefix + job_id, value=prefix))
        return operation, if_full

    def count_failure(
        self, record: FunctionRecord, error: str, traceback: str = "", error_class: str = ""
    ) -> FunctionRecord:
        record = replace(record, error=error, error_class=error_class, traceback=traceback)
        return replace(record, attempts=record.attempts + 1, failed_ms=self.now_ms())

    def retry_delay_s(self, record: FunctionRecord) -> float | None:
        """Return the delay after a job's latest failure, or None if it has no attempt left."""
        return self.retries_by_function.get(record.function, _NO_LIMIT).delay_s(record.attempts, self._random)

    def recover_ops(self, job: KeyValue) -> tuple[RequestOp, RequestOp]:
        """Count a failed attempt, unless the dead worker had prefetched the job and so may never have started it."""
        record = decode_record(job.value)
        record.losses += 1
        if job.key.rsplit(b"/", 3)[1].endswith(PREFETCHED):
            return self.move_ops(job, record, 0.0)
        record = self.count_failure(record, WORKER_LOST)
        return self.move_ops(job, record, self.retry_delay_s(record))

    def finish_op(self, job: KeyValue, outcome: bytes, lease: int) -> RequestOp:
        """Return an operation that replaces an unchanged job, in any state, with its outcome, which is its last put."""
        return finish_function_op(self.root, job, outcome, lease)
