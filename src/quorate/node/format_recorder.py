"""Raises the format in a data directory's identity file before the node stores data that needs it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from quorate.common.runtime import format_version
from quorate.node.runtime import NodeRuntime
from quorate.storage.datadir.metadata import Identity

_log = logging.getLogger(__name__)

FORMAT_RETRY_MS = 5_000

_FORMAT_UPGRADED_MESSAGE = (
    "the data directory now uses format %d: releases of Quorate that do not support it will reject the directory"
)


class FormatRecorder:
    """Owns the format of a node's data directory. It calls `on_attempted` after each write in the background."""

    def __init__(self, *, identity: Identity, runtime: NodeRuntime, on_attempted: Callable[[], None]) -> None:
        self._identity = identity
        self._runtime = runtime
        self._on_attempted = on_attempted
        self._requested = self._retry_ms = 0
        self._durable_format: int | None = None
        """The previous format while a write waits for the disk, because `identity.format` may not be durable yet."""
        self._is_stopped = False
        self.task: asyncio.Task[None] | None = None
        """The latest write, which must finish before the data directory is closed."""

    def format(self) -> int:
        """Return the durably recorded format, which every member can read. New entries are stamped with it."""
        return self._identity.format if self._durable_format is None else self._durable_format

    def limit(self, version: int) -> int:
        """Return a format that a peer has named, or the newest one of this release if that is older."""
        return min(version, format_version.NEWEST)

    def record(self, version: int) -> None:
        """Record that data in this format is about to be written, or has just been written. Blocks. Raises OSError."""
        if version > self._identity.format:
            self._identity.upgrade_format(version)
            _log.info(_FORMAT_UPGRADED_MESSAGE, version)

    def request(self, version: int) -> None:
        """Like `record`, but in the background. `PeerReports.tick` calls this periodically, which retries a failure.

        All nodes change their format at about the same moment, so on slow disks a blocking write would cost the leader
        its quorum.
        """
        self._requested = max(self._requested, version)
        if self._requested <= self.format() or self._is_stopped or self._runtime.now_ms() < self._retry_ms:
            return
        if self.task is None or self.task.done():
            self.task = self._runtime.spawn(self._save(), "save-format")

    async def _save(self) -> None:
        version, self._durable_format = self._requested, self._identity.format
        try:
            await self._identity.upgrade_format_async(version)
        except OSError as error:
            self._retry_ms = self._runtime.now_ms() + FORMAT_RETRY_MS
            _log.warning("cannot record format %d in the data directory, will retry: %s", self._requested, error)
        else:
            _log.info(_FORMAT_UPGRADED_MESSAGE, version)
        finally:
            self._durable_format = None
        self._on_attempted()

    def stop(self) -> None:
        """Start no further write."""
        self._is_stopped = True
