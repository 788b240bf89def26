"""Tracks the objects that this node's code has failed to migrate, for the condition `migration_failed`.

A repair may go through any node, and this one may have no replica of the object. It therefore polls the rows of the
objects that it has recorded, and loads each new revision once.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Final

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.repair_messages import RepairRefused, RepairUnavailable, RepairWork
from quorate.services.common.table import Row
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.repair.editor import TIMEOUT_S, ObjectEditor, run_repair
from quorate.services.objects.workers.client import WorkerClient

MAX_OBJECTS: Final = 100
POLL_INTERVAL_S: Final = 3.0


class UnreadableObjects:
    """The objects whose migration has failed on this node, and that have not been repaired or deleted since."""

    def __init__(self, editor: ObjectEditor, worker: WorkerClient, tasks: BackgroundTasks) -> None:
        self._editor: Final = editor
        self._worker: Final = worker
        self._tasks: Final = tasks
        self._checked_revisions: Final[dict[ObjectName, int]] = {}
        self._suspects: Final[dict[ObjectName, None]] = {}
        self._is_polling = False

    def __len__(self) -> int:
        return len(self._checked_revisions)

    def examples(self) -> tuple[str, ...]:
        return tuple([f"{target.type_name} {target.key!r}" for target in islice(self._checked_revisions, 3)])

    def add(self, target: ObjectName) -> None:
        if len(self) < MAX_OBJECTS:
            self._checked_revisions.setdefault(target, 0)
        self._start_polling()

    def suspect(self, target: ObjectName) -> None:
        """Add an object if loading it alone fails too. A worker that hangs or dies cannot report the cause."""
        if len(self) + len(self._suspects) < MAX_OBJECTS:
            self._suspects[target] = None
        self._start_polling()

    def _start_polling(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._tasks.spawn(self._poll())

    async def _poll(self) -> None:
        while self._checked_revisions or self._suspects:
            await asyncio.sleep(POLL_INTERVAL_S)
            for target in self._checked_revisions | self._suspects:
                with suppress(TimeoutError, RepairRefused, RepairUnavailable):
                    await self._check(target)
                self._suspects.pop(target, None)
        self._is_polling = False

    async def _check(self, target: ObjectName) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            row = (await self._editor.read_rows([target]))[target]
        if row is not None and (row[0] == self._checked_revisions.get(target) or not await self._can_load(target, row)):
            self._checked_revisions[target] = row[0]
        else:
            self._checked_revisions.pop(target, None)

    async def _can_load(self, target: ObjectName, row: Row) -> bool:
        try:
            record = (await run_repair(self._worker, target, row, RepairWork())).current
        except RepairRefused:  # The worker has hung or ended.
            return False
        return record is None or not record.error
