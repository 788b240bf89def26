"""Checks that a healthy etcd cluster rejects invalid requests with the right error instead of timing out."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.lab.checking.etcd.records import Request
from quorate.lab.simulation.workloads.etcd.client import WorkloadClient
from quorate.lab.simulation.workloads.etcd.txn_compares import MISSING_KEY
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, PutRequest, RangeRequest

RETRY_LIMIT_S: Final = 20.0
"""How long to retry until the expected error arrives. A membership change that is still in progress may remove the
leader, and an election takes seconds on slow disks.
"""
RETRY_DELAY_S: Final = 0.2
FUTURE_REVISION_OFFSET: Final = 1_000


async def check_rejections(client: WorkloadClient, revision: int) -> None:
    """Compact the whole history, then check that each invalid request is rejected.

    `revision` is the current revision. Call this only at the end of a run, when no client needs older revisions.
    """
    await client.etcd.call(CompactionRequest(revision=revision))
    invalid_requests: list[tuple[Request, EtcdError]] = [
        (RangeRequest(key=MISSING_KEY, revision=revision + FUTURE_REVISION_OFFSET), EtcdError.FUTURE_REVISION),
        (
            RangeRequest(key=MISSING_KEY, revision=revision + FUTURE_REVISION_OFFSET, serializable=True),
            EtcdError.FUTURE_REVISION,
        ),
        (PutRequest(key=MISSING_KEY, ignore_value=True), EtcdError.KEY_NOT_FOUND),
    ]
    if revision > 1:
        invalid_requests.append((RangeRequest(key=MISSING_KEY, revision=revision - 1), EtcdError.COMPACTED))
    for request, error in invalid_requests:
        await _expect_rejection(client, request, error)


async def _expect_rejection(client: WorkloadClient, request: Request, error: EtcdError) -> None:
    recorder = client.shared.recorder
    deadline_s = recorder.now_s() + RETRY_LIMIT_S
    while recorder.now_s() < deadline_s:
        if (await client.etcd.call(request)).error is error:
            recorder.coverage["invalid requests rejected"] += 1
            return
        await asyncio.sleep(RETRY_DELAY_S)
    text = f"{type(request).__name__} was not rejected with {error.name}, although all faults have ended"
    recorder.report_violation("invalid requests", text, client.name)
