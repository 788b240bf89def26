"""Writes the outcomes of jobs that need more than a deletion: results, retries, dead letters and returns.

These writes are conditional, so they can be repeated, and do nothing if another worker has recovered the job. They are
separate from the claims, because a transaction must not both put and delete the key of a returned job.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError
from quorate.client.jobs.upkeep import MAX_TXN_BYTES
from quorate.client.kv.expiry import ExpiryLeases
from quorate.client.shared.context import ClientContext
from quorate.client.worker.slots import TakenJob
from quorate.common.text import get_logger
from quorate.errors import Unavailable
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import RequestOp, TxnRequest

LOG: Final = get_logger("quorate.worker")
MAX_MOVES: Final = 100
RESULT_WAIT_S: Final = 5.0
"""How long a result waits for room. Waiting forever would stop the worker, which is what frees a full quota."""


class Move(NamedTuple):
    """A conditional operation on a taken job, and its substitute if the quota is full."""

    job: TakenJob
    operation: RequestOp
    if_full: RequestOp
    delay_s: float = 0.0
    """`if_full` cannot delay the job, so the worker holds the job for this long instead."""
    leases: ExpiryLeases | None = None
    """For a result, provides the lease of the operation's last put."""


class MoveWriter:
    """Writes a worker's moves in batches, and retries them through outages."""

    def __init__(
        self,
        context: ClientContext,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        on_written: Callable[[Sequence[Move]], None],
    ) -> None:
        self._etcd = context.etcd
        self._spawn = spawn
        self._on_written = on_written
        self._pending: deque[Move] = deque()
        self._is_writing = False
        self.unwritten = 0
        self.is_urgent: Final = asyncio.Event()
        """While this is set, no job is held for its delay."""

    def add(self, move: Move) -> None:
        self._pending.append(move)
        self.unwritten += 1
        if not self._is_writing:
            self._is_writing = True
            self._spawn(self._write_pending())

    async def _write_pending(self) -> None:
        while self._pending:
            batch, size = list[Move](), 0
            while self._pending and len(batch) < MAX_MOVES:
                size += self._pending[0].operation.ByteSize()
                if batch and size > MAX_TXN_BYTES:
                    break
                batch.append(self._pending.popleft())
            if not await self._write(batch):
                for move in batch:
                    self._spawn(self._write_on_full_quota(move))
        self._is_writing = False

    async def _write_on_full_quota(self, move: Move) -> None:
        """A full quota still admits small growth, so first try the move alone."""
        if await self._write([move]):
            return
        with suppress(TimeoutError):
            await asyncio.wait_for(self.is_urgent.wait(), move.delay_s if move.leases is None else RESULT_WAIT_S)
        if move.leases is not None:
            if await self._write([move]):
                return
            LOG.warning("a job completes without its result, because the cluster's storage quota or disk is full")
        backoff = self._etcd.backoff()
        while not await self._write([Move(move.job, move.if_full, move.if_full)]):
            await backoff.sleep()

    async def _write(self, moves: Sequence[Move]) -> bool:
        """Return False if the cluster has no room for the moves. Raises `EtcdClientError` for a permanent error."""
        backoff = self._etcd.backoff()
        sources = [move.leases for move in moves if move.leases is not None]
        while True:
            try:
                leases = {source: await source.get_lease(sources.count(source)) for source in dict.fromkeys(sources)}
                for move in moves:
                    if move.leases is not None:
                        move.operation.request_txn.success[-1].request_put.lease = leases[move.leases]
                request = TxnRequest(success=[move.operation for move in moves])
                await self._etcd.read(self._etcd.txn, request)  # It is as safe to resend as a read.
            except Unavailable:
                await backoff.sleep()
            except EtcdClientError as error:
                if error.error in STORAGE_ERRORS:
                    return False
                if error.error is EtcdError.LEASE_NOT_FOUND:
                    for source in sources:
                        source.invalidate()
                elif not error.is_transient:
                    raise
                await backoff.sleep()
            else:
                self.unwritten -= len(moves)
                self._on_written(moves)
                return True
