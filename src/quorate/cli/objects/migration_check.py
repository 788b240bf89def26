"""Loads every stored object with code that is not deployed yet, for `quorate schema check --migrate`.

The cluster only sends the states. The code runs in a worker process on this machine, under the same supervisor as on a
node, so a migration that hangs or crashes fails only its own object.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import msgspec

from quorate.cli.common.errors import CliError
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.objects.session import RepairSession
from quorate.objects.model.schema import parse_schema
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.protocol.repair_messages import RepairRefused, RepairWork, ScanRequest, StoredPage
from quorate.objects.supervision.supervisor import ChildProcess, WorkerOptions, WorkerProcess, spawn_subprocess
from quorate.services.common.table import Row
from quorate.services.objects.repair.editor import run_repair
from quorate.services.objects.workers.client import WorkerClient

POLL_INTERVAL_S = 0.1


class FailedObject(msgspec.Struct):
    """An object that the code cannot load."""

    class_name: str
    key: str
    error: str


class MigrationReport(msgspec.Struct):
    """The number of objects that were loaded, and the failures among them."""

    checked: int = 0
    failed: list[FailedObject] = []


async def check_migration(session: RepairSession, file: Path) -> MigrationReport:
    """Load all strongly consistent objects with the code at an absolute path. Raises `CliError`."""
    processes: list[ChildProcess] = []

    async def spawn(options: WorkerOptions, pipe: WorkerPipe) -> ChildProcess:
        processes.append(await spawn_subprocess(options, pipe))
        return processes[-1]

    worker = WorkerClient(WorkerProcess(WorkerOptions(file), spawn=spawn))
    await worker.start()
    task = asyncio.create_task(_load_all(session, worker))
    try:
        while not (await asyncio.wait([task], timeout=POLL_INTERVAL_S))[0]:
            if worker.is_failing():
                raise CliError(f"a worker process cannot load {file}")
        return task.result()
    finally:
        task.cancel()
        await worker.stop()
        for process in processes:
            await process.wait()  # asyncio prints a warning if a killed process ends after its event loop.


async def _load_all(session: RepairSession, worker: WorkerClient) -> MigrationReport:
    await worker.loaded.wait()
    catalogue, report = worker.catalogue, MigrationReport()
    assert catalogue is not None
    with ProgressDisplay(sys.stderr) as progress:
        for name, described in parse_schema(catalogue.schema).classes.items():
            after: str | None = None if name in catalogue.eventual else ""
            while after is not None:
                page = await session.request("scan", ScanRequest(name, after), StoredPage)
                if page.schemas is not None:
                    worker.set_schemas([*page.schemas.schemas, catalogue.schema])
                for key, row in page.rows.items():
                    report.checked += 1
                    if error := await _find_error(worker, ObjectName(name, key), row):
                        report.failed.append(FailedObject(described.name, key, error))
                    progress.update(lambda: f"checked {report.checked:,} objects, {len(report.failed):,} failed")
                after = page.next
    return report


async def _find_error(worker: WorkerClient, target: ObjectName, row: Row) -> str:
    try:
        record = (await run_repair(worker, target, row, RepairWork())).current
    except RepairRefused as error:
        return str(error)
    assert record is not None
    return record.error
