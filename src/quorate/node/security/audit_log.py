"""Writes who made each request and its outcome as JSON lines from a thread, dropping records instead of blocking.

It never contains values or secrets. A thread writes the file, and records are dropped if it falls behind, so requests
never wait for it. The next record states how many were dropped before it.

Three rules keep a client without permissions from erasing or suppressing other records:

- Every record is truncated to a fixed size.
- Denials are limited per client (`_DenialBudget`).
- A file that consists mostly of failed requests does not push the older files out (`_rotate`).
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

from quorate.common.runtime.fair_share import ClientId, host_of
from quorate.common.security.principal import ANONYMOUS, Principal
from quorate.common.text import escape_controls
from quorate.net.server.connection_budget import ConnectionShare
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
FAILURES_SUFFIX: Final = "failures"
"""`audit.log.failures` is the last full file that consisted mostly of failed requests."""

MAX_FIELD_CHARS: Final = 12_000
"""A longer user name, operation, outcome or list of keys is truncated."""
MAX_DENIAL_FIELD_CHARS: Final = 400
ELLIPSIS: Final = "..."

DENIAL_WINDOW_S: Final = 600.0
"""The following limits on denials apply to each period of this length."""
DENIAL_BYTES_PER_CLIENT: Final = 128 << 10
DENIAL_FLOOD_BYTES: Final = 1 << 20
"""Beyond this total, details are omitted, and the limit of an anonymous client is `FLOOD_BYTES_PER_CLIENT`."""
FLOOD_BYTES_PER_CLIENT: Final = 512
MAX_DENIAL_BYTES: Final = 4 << 20
"""Beyond this total, which takes thousands of addresses, all anonymous clients are over their limit."""
SAMPLE_INTERVAL_S: Final = 1.0
"""One of the denials over the limit is recorded in each interval, and carries the count of the others."""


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


class _DenialBudget:
    """Counts the bytes of denial records that each client of each listener has caused in the current period."""

    def __init__(self) -> None:
        self._bytes_by_client: dict[tuple[str, ClientId], int] = {}
        self._total_bytes = 0
        self._ends_s = 0.0

    @property
    def is_flooded(self) -> bool:
        return self._total_bytes >= DENIAL_FLOOD_BYTES

    def used_bytes(self, listener: str, client: ClientId, now_s: float) -> int:
        if now_s >= self._ends_s:
            self._bytes_by_client, self._total_bytes, self._ends_s = {}, 0, now_s + DENIAL_WINDOW_S
        return self._bytes_by_client.get((listener, client), 0)

    def limit_bytes(self, client: ClientId) -> int:
        if client.user or not self.is_flooded:
            return DENIAL_BYTES_PER_CLIENT
        return FLOOD_BYTES_PER_CLIENT if self._total_bytes < MAX_DENIAL_BYTES else 0

    def charge(self, listener: str, client: ClientId, size_bytes: int) -> None:
        self._bytes_by_client[listener, client] = self._bytes_by_client.get((listener, client), 0) + size_bytes
        self._total_bytes += size_bytes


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
        self.listeners: dict[str, ConnectionShare] = {}
        """The connections of each service, which know whether its clients authenticate."""
        self._denial_budget = _DenialBudget()
        self._sample: tuple[int, AuditRecord] | None = None
        """The last denial over the limit from the client that has used the least, and that client's bytes."""
        self._sample_timer: asyncio.TimerHandle | None = None
        if config.audit.file is not None:
            try:
                os.close(_open_for_append(self._path))
            except OSError as error:
                raise OSError(f"audit.file: {self._path} cannot be written: {error.strerror}") from error

    def add_service(self, service: str, connections: ConnectionShare) -> None:
        """Register a service's connections, replacing those of its previous frontend."""
        self.listeners[service] = connections

    def record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, details: object, outcome: str
    ) -> None:
        """Queue a record for writing. An anonymous client's failure counts as a denial if it could have logged in."""
        if outcome != "ok" and not principal.verified_name:
            connections = self.listeners.get(listener)
            if connections is not None and connections.has_authentication():
                self.record_denial(listener, principal, remote_address, operation, outcome, details)
                return
        record = self._make_record(listener, principal, remote_address, operation, outcome, MAX_FIELD_CHARS)
        record.details = _truncate(details, MAX_FIELD_CHARS)[0]
        self._enqueue(record)

    def _make_record(
        self, listener: str, principal: Principal, remote_address: str, operation: str, outcome: str, max_chars: int
    ) -> AuditRecord:
        return AuditRecord(
            self._wall_ms(),
            listener,
            _shorten(principal.name, max_chars),
            principal.auth_method,
            remote_address,
            _shorten(operation, max_chars),
            outcome=_shorten(outcome, max_chars),
        )

    def _enqueue(self, record: AuditRecord) -> None:
        if len(self._pending) >= MAX_PENDING_RECORDS:
            self._dropped += 1
            return
        record.dropped, self._dropped = self._dropped, 0
        self._pending.append(record)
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
        """Record a request that failed authentication or authorization, unless its client is over its limit."""
        budget, user = self._denial_budget, principal.verified_name
        host = remote_address if listener == "admin" else host_of(remote_address)  # The admin API reports no port.
        client = ClientId(user, "" if user else host)
        record = self._make_record(listener, principal, remote_address, operation, reason, MAX_DENIAL_FIELD_CHARS)
        used_bytes = budget.used_bytes(listener, client, self._loop.time())
        if used_bytes < budget.limit_bytes(client):
            if user or not budget.is_flooded:
                record.details = _truncate(details, MAX_DENIAL_FIELD_CHARS)[0]
            budget.charge(listener, client, len(msgspec.json.encode(record)))
            self._enqueue(record)
            return
        if self._sample is None:
            self._sample_timer = self._loop.call_later(SAMPLE_INTERVAL_S, self._enqueue_sample)
        else:
            self._dropped += 1
        if self._sample is None or used_bytes <= self._sample[0]:
            self._sample = used_bytes, record

    def _enqueue_sample(self) -> None:
        if self._sample is not None:
            (_, record), self._sample = self._sample, None
            self._enqueue(record)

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
        if self._sample_timer is not None:
            self._sample_timer.cancel()
        self._enqueue_sample()
        while self._write_future is not None or self._pending:
            if self._write_future is None:
                if self._flush_timer is not None:
                    self._flush_timer.cancel()
                self._flush()
            assert self._write_future is not None
            await asyncio.wait([self._write_future])
            await asyncio.sleep(0)  # let `_on_written` run


def _shorten(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max(0, max_chars)] + ELLIPSIS


def _truncate(details: object, max_chars: int) -> tuple[object, int]:
    """Return JSON data truncated to about `max_chars` characters, and the size of the result."""
    if isinstance(details, str):
        return (text := _shorten(details, max_chars)), len(text) + 3
    if not isinstance(details, dict | list | tuple):
        return details, 5
    items: list[tuple[str, object]] = []
    size = 3
    for name, item in details.items() if isinstance(details, dict) else (("", item) for item in details):
        if size >= max_chars:
            items.append((ELLIPSIS, ELLIPSIS))
            break
        short_name = _shorten(str(name), max_chars - size)
        short_item, item_size = _truncate(item, max_chars - size - len(short_name))
        items.append((short_name, short_item))
        size += len(short_name) + item_size
    return dict(items) if isinstance(details, dict) else [item for _, item in items], size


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
        _rotate(path)
    with open(_open_for_append(path), "ab") as file:
        # JSON allows characters in a string that some readers take for the end of a line or for a control code.
        file.write(escape_controls(msgspec.json.Encoder().encode_lines(entries).decode(), keep="\n").encode())


def _rotate(path: Path) -> None:
    """Move a full file out of the way.

    Any client can cause failed requests. A file that consists mostly of them is therefore set aside, and only its other
    records join the numbered files. A flood thus never costs the record of a request that took effect.
    """
    with path.open("rb") as file:
        kept = b"".join(line for line in file if _may_have_taken_effect(line))
    if 2 * len(kept) >= path.stat().st_size:
        _shift_files(path, 0)
        return
    previous = _rotated_path(path, 1)
    if kept:
        if previous.exists() and previous.stat().st_size + len(kept) > 2 * MAX_FILE_BYTES:
            _shift_files(path, 1)
        with open(_open_for_append(previous), "ab") as file:
            file.write(kept)
    path.replace(path.with_name(f"{path.name}.{FAILURES_SUFFIX}"))


def _may_have_taken_effect(line: bytes) -> bool:
    # A client cannot forge these patterns, because JSON escapes the quotes within a string.
    return b'"outcome":"ok"' in line or (b'"outcome":"unknown' in line and b'"auth_method":"none"' not in line)


def _shift_files(path: Path, first_number: int) -> None:
    """Increase the number of each file from `first_number` on, which replaces the oldest file."""
    for number in range(MAX_ROTATED_FILES, first_number, -1):
        older = _rotated_path(path, number - 1)
        if older.exists():
            older.replace(_rotated_path(path, number))


def _rotated_path(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}") if number else path


def _open_for_append(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
