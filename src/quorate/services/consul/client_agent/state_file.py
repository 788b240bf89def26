"""The files in a client agent's data directory: its node ID, and the state that must survive a restart."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.log_throttle import LogLimiter
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import OutcomeUnknownError
from quorate.services.consul.store.acl_rows import Mode
from quorate.services.consul.store.catalog_rows import Check, Service
from quorate.services.consul.uuids import UUID
from quorate.storage.datadir.atomic_rename import (
    encode_with_checksum,
    replace_file,
    verify_checksum,
    write_partial_async,
)
from quorate.storage.disk.api import Disk

_log = logging.getLogger(__name__)

NODE_ID_FILE: Final = "node-id"
"""Consul has the same file, so a host keeps its ID if it keeps its data directory."""
STATE_FILE: Final = "agent-state.json"
EARLY_FORMATS: Final = (15, 22)
"""The released formats before `FIRST` that had client agents. Their state file has the same layout."""
SAVE_TIMEOUT_S: Final = 7.0
SAVE_INTERVAL_MS: Final = 5_000
"""The delay for changes that no request waits for, and before a failed write is repeated."""


class CorruptStateError(Exception):
    """A file in the agent's data directory is damaged."""


class TtlStatus(msgspec.Struct, frozen=True, array_like=True):
    """The last heartbeat of a TTL check, and the Unix time at which it was received."""

    status: str
    output: str
    time_ms: int


class SavedState(msgspec.Struct, frozen=True):
    """Everything that an agent has received through its API. Each service and check is paired with its token."""

    format: int = format_version.FIRST
    """The oldest format that has this layout, so that an agent can be rolled back."""
    services: tuple[tuple[Service, str], ...] = ()
    checks: tuple[tuple[Check, str], ...] = ()
    ttl_statuses: dict[str, TtlStatus] = {}
    tokens: dict[str, str] = {}
    acl_mode: Mode = Mode.DISABLED
    """The servers' mode. An agent that restarts during an outage must not forget that ACLs are enabled."""
    file_token_digests: dict[str, str] = {}
    """For each of `tokens`, the digest of the token in the files that it overrides."""


class _FormatHeader(msgspec.Struct):
    format: int


def load_node_id(disk: Disk, new_id: str) -> str:
    """Return the stored node ID, or store and return `new_id`. Raises `CorruptStateError` or `OSError`."""
    if not disk.exists(NODE_ID_FILE):
        replace_file(disk, NODE_ID_FILE, new_id.encode())
    node_id = disk.read(NODE_ID_FILE).decode(errors="replace").strip()
    if not UUID.fullmatch(node_id):
        raise CorruptStateError(f"{NODE_ID_FILE} does not contain a UUID; delete it to get a new ID")
    return node_id


def load_state(disk: Disk) -> SavedState:
    """Return the saved state. Raises `CorruptStateError`, `UnknownFormatError` or `OSError`."""
    if not disk.exists(STATE_FILE):
        return SavedState()
    try:
        content = verify_checksum(disk.read(STATE_FILE), "state")
        version = msgspec.json.decode(content, type=_FormatHeader).format
        format_version.check(STATE_FILE, version, *EARLY_FORMATS, *format_version.readable())
        return msgspec.json.decode(content, type=SavedState)
    except (ValueError, msgspec.MsgspecError) as error:
        advice = "delete it, and repeat the registrations that were made through the API"
        raise CorruptStateError(f"{STATE_FILE} is corrupt ({error}); {advice}") from None


class StateWriter(Component):
    """Replaces the state file in the background, so that checks and heartbeats continue on a full or slow disk."""

    def __init__(self, backend: Backend, disk: Disk, collect: Callable[[], SavedState]) -> None:
        super().__init__(backend)
        self._disk = disk
        self._collect = collect
        self._saved: SavedState | None = None
        self._next_result: asyncio.Future[OSError | None] | None = None
        """The outcome of the next write, if one has been requested."""
        self._task: asyncio.Task[None] | None = None
        self._next_save_ms = 0
        self._log_limiter = LogLimiter(interval_ms=60_000, max_lines=1)

    async def save(self) -> None:
        """Return when the current state is durable, or raise `OutcomeUnknownError`."""
        result = self.start_save()
        await asyncio.wait([result], timeout=SAVE_TIMEOUT_S)
        if problem := result.result() if result.done() else "the disk does not respond":
            raise OutcomeUnknownError(f"the agent cannot save its state: {problem}")

    def start_save(self) -> asyncio.Future[OSError | None]:
        loop = asyncio.get_running_loop()
        if self._next_result is None:
            self._next_result = loop.create_future()
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._write_while_requested())
        return self._next_result

    def tick(self, now_ms: int) -> None:
        if now_ms >= self._next_save_ms:
            self._next_save_ms = now_ms + SAVE_INTERVAL_MS
            self.start_save()

    async def _write_while_requested(self) -> None:
        while (result := self._next_result) is not None:
            self._next_result = None
            try:
                if (state := self._collect()) != self._saved:
                    self._saved = None  # After a failure, the file may have either content.
                    path = await write_partial_async(self._disk, STATE_FILE, encode_with_checksum(state, "state"))
                    self._disk.rename(path, STATE_FILE)
                    await self._disk.sync_directory_async("")
                    self._saved = state
                result.set_result(None)
            except OSError as error:
                if self._log_limiter.allow(None, self.backend.group.now_ms()) is not None:
                    _log.error("cannot save %s, so a restart would lose recent registrations: %s", STATE_FILE, error)
                result.set_result(error)
