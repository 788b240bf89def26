"""Builds the operations with which one write claims a batch of jobs, and deletes the jobs that have succeeded."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from quorate.client.jobs.function_job import PREFETCHED
from quorate.client.worker.slots import TakenJob
from quorate.net.wire.etcd.etcd_pb2 import Compare, DeleteRangeRequest, KeyValue, RequestOp, TxnRequest

MAX_OPERATIONS: Final = 120
"""etcd's limit is 128, and a write also has a read and the marker that makes it safe to resend."""
MAX_DELETIONS: Final = 60


def delete_ops(finished: list[TakenJob]) -> tuple[list[RequestOp], int]:
    """Sort the jobs. Return the deletions for as many of the first ones as fit into a write, and their number.

    No condition is needed, because the key of a taken job is never used again.
    """
    finished.sort(key=attrgetter("number"))
    operations, start = list[RequestOp](), 0
    while start < len(finished) and len(operations) < MAX_DELETIONS:
        end = start + 1
        while end < len(finished) and finished[end].number == finished[end - 1].number + 1:
            end += 1
        range_end = finished[end - 1].key + b"\0" if end - start > 1 else b""
        operations.append(
            RequestOp(request_delete_range=DeleteRangeRequest(key=finished[start].key, range_end=range_end))
        )
        start = end
    return operations, start


def claim_txn(
    chosen: Sequence[tuple[TakenJob, KeyValue]], session_id: bytes, first_number: int, *, is_range: bool
) -> TxnRequest:
    """Give the jobs their keys and numbers, and return the conditions and changes that take all of them or none.

    The numbers are below `first_number + 2 * MAX_OPERATIONS`. With `is_range`, the jobs must have been adjacent. One
    deletion then removes them, unless another job has appeared between them, which saves the nodes much work.
    """
    root = chosen[0][0].policy.root
    id_start, prefix = len(root + b"waiting/"), root + b"taken/%b/%d" % (session_id, first_number)
    prefixes, numbers = (prefix + b"/", prefix + PREFETCHED + b"/"), [first_number, first_number + MAX_OPERATIONS]
    txn = TxnRequest()
    add_compare, add_change = txn.compare.add, txn.success.add
    if is_range:
        first, end = chosen[0][1].key, chosen[-1][1].key + b"\0"
        newest = max(item.mod_revision for _, item in chosen)
        add_compare(key=first, range_end=end, target=Compare.MOD, result=Compare.LESS, mod_revision=newest + 1)
        add_change(request_delete_range=DeleteRangeRequest(key=first, range_end=end))
    for job, item in chosen:
        key, kind = item.key, job.prefetch_us > 0
        job.id = key[id_start:]
        job.key, job.number = prefixes[kind] + job.id, numbers[kind]
        numbers[kind] += 1
        add_compare(key=key, target=Compare.MOD, mod_revision=item.mod_revision)
        if not is_range:
            add_change().request_delete_range.key = key
        put = add_change().request_put
        put.key, put.value = job.key, item.value
    return txn
