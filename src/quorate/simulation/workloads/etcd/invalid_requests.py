"""Requests that no member can carry out: once the faults are over, each is refused at once and does not time out."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.etcd.records import Finding, Request
from quorate.simulation.workloads.etcd.client import Client
from quorate.simulation.workloads.etcd.txn_compares import MISSING
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import CompactionRequest, PutRequest, RangeRequest

RETRY_LIMIT_S: Final = 20.0
"""A membership change may still be in progress. If it removes the leader, the election takes seconds on slow disks."""
RETRY_DELAY_S: Final = 0.2
FAR: Final = 1_000


async def see_refusals(client: Client, revision: int) -> None:
    """`revision` is the present one.  Nobody needs the past any more."""
    await client.etcd.do(CompactionRequest(revision=revision))
    impossible: list[tuple[Request, EtcdError]] = [
        (RangeRequest(key=MISSING, revision=revision + FAR), EtcdError.FUTURE_REVISION),
        (RangeRequest(key=MISSING, revision=revision + FAR, serializable=True), EtcdError.FUTURE_REVISION),
        (PutRequest(key=MISSING, ignore_value=True), EtcdError.KEY_NOT_FOUND),
    ]
    if revision > 1:
        impossible.append((RangeRequest(key=MISSING, revision=revision - 1), EtcdError.COMPACTED))
    for request, error in impossible:
        await _see_refusal(client, request, error)


async def _see_refusal(client: Client, request: Request, error: EtcdError) -> None:
    recorder = client.world.recorder
    deadline_s = recorder.now_s() + RETRY_LIMIT_S
    while recorder.now_s() < deadline_s:
        if (await client.etcd.do(request)).error is error:
            recorder.coverage["requests refused at once"] += 1
            return
        await asyncio.sleep(RETRY_DELAY_S)
    text = f"{type(request).__name__} was not refused as {error.name}, though all is well"
    recorder.late.append(Finding("refusals", text, recorder.now_s(), client.name))
