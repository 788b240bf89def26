"""Holds a group's state at one index while the group applies later entries (see `ReplicatedGroup.pin`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from itertools import chain

import msgspec

from quorate.node.replication.snapshot_header import SnapshotHeader
from quorate.services.api import SnapshotChunks
from quorate.storage.snapshots import SnapshotInfo, SnapshotStream


class PinnedSnapshot:
    """A group's state at one index, which the store retains until `close`."""

    def __init__(
        self, *, index: int, term: int, log_bytes: int, header: SnapshotHeader, chunks: SnapshotChunks
    ) -> None:
        self.index = index
        self.term = term
        self.log_bytes = log_bytes
        """The size of the entries between the previous snapshot and this one."""
        self.header = header
        self.chunks: Iterable[bytes] = chunks
        self._open_chunks: SnapshotChunks | None = chunks
        self._is_behind: Callable[[], bool] | None = None

    def hold_writes_while(self, is_behind: Callable[[], bool]) -> None:
        """Keep the group's leader from proposing whenever `is_behind` returns True, until the group is unpinned."""
        self._is_behind = is_behind

    def holds_writes(self) -> bool:
        return self._is_behind is not None and self._is_behind()

    def stream(self, group_id: int, service: str) -> SnapshotStream:
        """Return the contents of the snapshot file, without writing one. They are readable until `close`."""
        info = SnapshotInfo(group_id, self.index, self.term, service, 0, "")
        return SnapshotStream(info, chain([msgspec.msgpack.encode(self.header)], self.chunks))

    def close(self) -> None:
        """Release the store's retained state. Idempotent."""
        if self._open_chunks is not None:
            self._open_chunks.close()
            self._open_chunks = None


class Pin:
    """The context manager that `ReplicatedGroup.pin` returns. Entering it waits until the state has been captured."""

    def __init__(self, index: int, on_exit: Callable[[], None]) -> None:
        self.index = index
        self._on_exit = on_exit
        self._snapshot: PinnedSnapshot | None = None
        self._captured = asyncio.Event()

    def on_captured(self, snapshot: PinnedSnapshot) -> None:
        self._snapshot = snapshot
        self._captured.set()

    def holds_writes(self) -> bool:
        return self._snapshot is not None and self._snapshot.holds_writes()

    async def __aenter__(self) -> PinnedSnapshot:
        try:
            await self._captured.wait()
        except BaseException:
            await self.__aexit__()
            raise
        assert self._snapshot is not None
        return self._snapshot

    async def __aexit__(self, *exception: object) -> None:
        if self._snapshot is not None:
            self._snapshot.close()
        self._on_exit()
