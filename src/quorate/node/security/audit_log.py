"""The audit log: who asked this node for what, and what came of it.  Each line is a JSON object.

Values and secrets are never in it.  A thread writes it, and what that cannot take in time is left out, so nobody waits.
Nor can strangers fill it until older lines are gone: after a thousand refusals there is one line a second for them.
The next line says how many were left out before it.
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

from quorate.node.config.config import NodeConfig
from quorate.security.principal import ANYBODY, Principal

_log = logging.getLogger(__name__)

NAME: Final = "audit.log"
LIMIT_BYTES: Final = 16 << 20
"""A longer file becomes `audit.log.1`, and that `audit.log.2`."""
KEPT_FILES: Final = 4
"""Beside the newest."""
GATHER_S: Final = 0.05
MAX_WAITING: Final = 20_000
"""Lines that are not written yet."""
REFUSED_AT_ONCE: Final = 1_000
REFUSED_A_SECOND: Final = 1


class Entry(msgspec.Struct, omit_defaults=True):
    """A line.  `time` is in Unix milliseconds until it is written."""

    time: int | str
    listener: str
    user: str
    """Empty for somebody unknown."""
    auth_method: str
    remote_address: str
    """The client's address."""
    operation: str
    details: object = None
    """The request's keys, path or members."""
    outcome: str = ""
    """ "ok", or why not."""
    dropped: int = 0
    """Lines before this one."""


class AuditLog:
    """`services.interface.Audit`."""

    def __init__(self, config: NodeConfig, wall_ms: Callable[[], int]) -> None:
        """Raises OSError that names the setting."""
        self.reads = "reads" in config.audit.requests
        self.writes = "writes" in config.audit.requests
        self._path = config.audit.file or config.data / NAME
        self._wall_ms = wall_ms
        self._loop = asyncio.get_running_loop()
        self._waiting: list[Entry] = []
        self._left_out = 0
        self._due: asyncio.TimerHandle | None = None
        self._writing: asyncio.Future[None] | None = None
        self._has_failed = False
        self._room: float = REFUSED_AT_ONCE
        """For refusals, as of `_room_s`."""
        self._room_s = self._loop.time()
        if config.audit.file is not None:
            try:
                os.close(_open(self._path))
            except OSError as error:
                raise OSError(f"audit.file: {self._path} cannot be written: {error.strerror}") from error

    def note(self, listener: str, who: Principal, origin: str, call: str, about: object, outcome: str) -> None:
        if len(self._waiting) >= MAX_WAITING:
            self._left_out += 1
            return
        left_out, self._left_out = self._left_out, 0
        self._waiting.append(
            Entry(self._wall_ms(), listener, who.name, who.proof, origin, call, about, outcome, left_out)
        )
        self._gather()

    def refuse(self, listener: str, who: Principal, origin: str, call: str, why: str, about: object = None) -> None:
        """Somebody was not let in, or not to this."""
        now_s = self._loop.time()
        self._room = min(REFUSED_AT_ONCE, self._room + (now_s - self._room_s) * REFUSED_A_SECOND)
        self._room_s = now_s
        if self._room < 1:
            self._left_out += 1
            return
        self._room -= 1
        self.note(listener, who, origin, call, about, why)

    def turn_away(self, listener: str, address: object, why: str) -> None:
        """Somebody came without a certificate that is accepted."""
        origin = f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)
        self.refuse(listener, ANYBODY, origin, "connect", why)

    def _gather(self) -> None:
        if self._due is None and self._writing is None:
            self._due = self._loop.call_later(GATHER_S, self._write)

    def _write(self) -> None:
        self._due = None
        entries, self._waiting = self._waiting, []
        self._writing = self._loop.run_in_executor(None, _append, self._path, entries)
        self._writing.add_done_callback(lambda done: self._written(done, len(entries)))

    def _written(self, done: asyncio.Future[None], count: int) -> None:
        self._writing = None
        error = None if done.cancelled() else done.exception()
        if error is not None:
            self._left_out += count
            if not self._has_failed:
                _log.error("the audit log cannot be written, and lines are left out: %s", error)
        self._has_failed = error is not None
        if self._waiting:
            self._gather()

    async def close(self) -> None:
        """Write what is left."""
        while self._writing is not None or self._waiting:
            if self._writing is None:
                if self._due is not None:
                    self._due.cancel()
                self._write()
            assert self._writing is not None
            await asyncio.wait([self._writing])
            await asyncio.sleep(0)  # `_written` comes now


def _append(path: Path, entries: Sequence[Entry]) -> None:
    """Raises OSError."""
    known_s, text = -1, ""
    for entry in entries:
        assert isinstance(entry.time, int)
        time_s, milliseconds = divmod(entry.time, 1000)
        if time_s != known_s:
            known_s, text = time_s, datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        entry.time = f"{text}.{milliseconds:03}Z"
    if path.exists() and path.stat().st_size > LIMIT_BYTES:
        for number in range(KEPT_FILES, 0, -1):
            older = _numbered(path, number - 1)
            if older.exists():
                older.replace(_numbered(path, number))
    with open(_open(path), "ab") as file:
        file.write(msgspec.json.Encoder().encode_lines(entries))


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}") if number else path


def _open(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
