"""Writes who made each request and its outcome as JSON lines from a thread, dropping records instead of blocking.

It never contains values or secrets. A thread writes the file, and records are dropped if it falls behind, so requests
never wait for it. Denials are rate-limited to one per second after a burst of 1,000, so that unauthenticated clients
cannot push older records out of the rotated files. The next record states how many were dropped before it.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from quorate.common.runtime.token_bucket import TokenBucket
from quorate.common.security.principal import ANONYMOUS, Principal
from quorate.node.config.config import NodeConfig

_log = logging.getLogger(__name__)

DEFAULT_FILE_NAME: Final = "audit.log"
MAX_FILE_BYTES: Final = 16 << 20
"""A larger file is rotated: it becomes `audit.log.1`, the previous `audit.log.1` becomes `audit.log.2`, and so on."""
MAX_ROTATED_FILES: Final = 4
"""The number of files that are kept in addition to the current one."""
FLUSH_DELAY_S: Final = 0.05
MAX_PENDING_RECORDS: Final = 20_000
"""The maximum number of unwritten records. Further records are dropped."""
DENIAL_BURST: Final = 1_000
DENIALS_PER_SECOND: Final = 1


class AuditRecord(msgspec.Struct, omit_defaults=True):
    """One line of the audit log: who requested which operation, and its outcome.

    `time` is in Unix milliseconds until the writer thread formats it.
    """

    time: int | str
    listener: str
    user: str
    """Empty for an unauthenticated client."""
    auth_method: str
    remote_address: str
    """The client's address."""
    operation: str
    details: object = None
    """The request's keys, path or members."""
    outcome: str = ""
    """"ok", or the reason for the failure."""
    dropped: int = 0
    """The number of records that were dropped before this one."""


class AuditLog:
    """Appends records of who made each request to a rotating file from a thread, dropping them on overload."""

    def __init__(self, config: NodeConfig, wall_ms: Callable[[], int]) -> None:
        """Create the audit log. Raises OSError if `audit.file` is set and cannot be written."""
        self.logs_reads = "reads" in config.audit.requests
        self.logs_writes = "writes" in config.audit.requests
        self._path = config.audit.file or config.data / DEFAULT_FILE_NAME
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._pending: list[AuditRecord] = []
        self._dropped = 0
        self._flush_timer: asyncio.TimerHandle | None = None
        self._write_future: asyncio.Future[None] | None = None
        self._has_failed = False
        self._denial_budget = TokenBucket(DENIAL_BURST, DENIALS_PER_SECOND)
        if config.audit.file is not None:
            try:
                os.close(_open_for_append(self._path))
            except OSError as error:
                raise OSError(f"audit.file: {self._path} cannot be written: {error.strerror}") from error

    def record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, details: object, outcome: str
    ) -> None:
        """Queue a record for writing, or drop it if too many are pending."""
        if len(self._pending) >= MAX_PENDING_RECORDS:
            self._dropped += 1
            return
        dropped, self._dropped = self._dropped, 0
        self._pending.append(
            AuditRecord(
                self._wall_ms(),
                listener,
                principal.name,
                principal.auth_method,
                remote_address,
                operation,
                details,
                outcome,
                dropped,
            )
        )
        self._schedule_flush()

    def record_denial(
        self,
        listener: str,
        principal: Principal,
        remote_address: str,
        operation: str,
        reason: str,
        details: object = None,
    ) -> None:
        """Record a request that failed authentication or authorization, subject to the rate limit."""
        self._denial_budget.refill(self._loop.time())
        if self._denial_budget.tokens < 1:
            self._dropped += 1
            return
        self._denial_budget.consume()
        self.record(listener, principal, remote_address, operation, details, reason)

    def record_rejected_connection(self, listener: str, address: object, reason: str) -> None:
        """Record a connection that was rejected because it had no acceptable certificate."""
        origin = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)
        self.record_denial(listener, ANONYMOUS, origin, "connect", reason)

    def _schedule_flush(self) -> None:
        if self._flush_timer is None and self._write_future is None:
            self._flush_timer = self._loop.call_later(FLUSH_DELAY_S, self._flush)

    def _flush(self) -> None:
        self._flush_timer = None
        entries, self._pending = self._pending, []
        self._write_future = self._loop.run_in_executor(None, _append, self._path, entries)
        self._write_future.add_done_callback(lambda future: self._on_written(future, len(entries)))

    def _on_written(self, future: asyncio.Future[None], count: int) -> None:
        self._write_future = None
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._dropped += count
            if not self._has_failed:
                _log.error("cannot write the audit log, so records are being dropped: %s", error)
        self._has_failed = error is not None
        if self._pending:
            self._schedule_flush()

    async def close(self) -> None:
        """Flush all pending records."""
        while self._write_future is not None or self._pending:
            if self._write_future is None:
                if self._flush_timer is not None:
                    self._flush_timer.cancel()
                self._flush()
            assert self._write_future is not None
            await asyncio.wait([self._write_future])
            await asyncio.sleep(0)  # let `_on_written` run


def _append(path: Path, entries: Sequence[AuditRecord]) -> None:
    """Append records to the file, after rotating it if it is too large. Runs in a thread. Raises OSError."""
    formatted_s, timestamp = -1, ""
    for entry in entries:
        assert isinstance(entry.time, int)
        time_s, milliseconds = divmod(entry.time, 1000)
        if time_s != formatted_s:
            formatted_s, timestamp = time_s, datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        entry.time = f"{timestamp}.{milliseconds:03}Z"
    if path.exists() and path.stat().st_size > MAX_FILE_BYTES:
        for number in range(MAX_ROTATED_FILES, 0, -1):
            older = _rotated_path(path, number - 1)
            if older.exists():
                older.replace(_rotated_path(path, number))
    with open(_open_for_append(path), "ab") as file:
        file.write(msgspec.json.Encoder().encode_lines(entries))


def _rotated_path(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}") if number else path


def _open_for_append(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
