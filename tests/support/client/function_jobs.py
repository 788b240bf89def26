"""Activities for the tests of function jobs, and a worker that changes a job's state only when a test tells it to."""

from __future__ import annotations

from decimal import Decimal

from pydantic import SecretStr

import quorate
from quorate.client.kv.expiry import expiry_leases
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, RequestOp
from quorate.net.wire.job_records import decode_record, delete_job_op, job_id_of, move_job_op
from quorate.net.wire.queue_stats import read_directory


@quorate.activity
def send_receipt(order: str) -> None:
    pass


@quorate.activity(keep_result=60)
async def add_tax(total: Decimal) -> Decimal:
    return total * Decimal("1.2")


@quorate.activity(keep_result=60)
def log_in(password: SecretStr) -> list[int]:
    return []


class ManualWorker:
    """Moves the function jobs of a queue with the operations of `FunctionPolicy`, in the session of its client."""

    def __init__(self, queue: quorate.Queue) -> None:
        self._run = queue._current_portal.run
        self._context = queue._wrapped._context
        self._policy = queue._wrapped._function_policy

    def read(self, directory: str) -> list[KeyValue]:
        return [*self._run(self._context.etcd.range(read_directory(self._policy.root + directory.encode()))).kvs]

    def take(self) -> KeyValue:
        job, session = self.read("waiting/")[0], self._run(self._context.sessions.get_shared(10))
        directory = f"taken/{session.id.decode()}/{job.mod_revision}/"
        self._commit(move_job_op(job, self._policy.root + directory.encode() + job_id_of(job), job.value))
        return next(each for each in self.read(directory) if job_id_of(each) == job_id_of(job))

    def succeed(self, job: KeyValue, result: bytes | None) -> None:
        if result is None:
            self._commit(delete_job_op(job))
        else:
            lease = self._run(self._grant_lease())
            self._commit(self._policy.finish_op(job, b'{"result":%b}' % result, lease))

    async def _grant_lease(self) -> int:
        return await expiry_leases(self._context, 600).get_lease()

    def fail(self, job: KeyValue, *, delay_s: float | None = None, error: str = "OSError: down") -> None:
        """Delay a taken job, or make it a dead letter."""
        record = self._policy.count_failure(decode_record(job.value), error, "Traceback: line 1")
        record.losses, record.isolated = 1, True
        self._commit(self._policy.move_ops(job, record, delay_s)[0])

    def promote(self) -> None:
        self._commit(self._policy.promote_op(self.read("later/")[0]))

    def _commit(self, operation: RequestOp) -> None:
        self._run(self._context.commit([operation]))
