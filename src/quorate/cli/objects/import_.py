"""`quorate import`: writes the lines of an export to a cluster. It needs no record of its progress to be repeated."""

from __future__ import annotations

import asyncio
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import IO

import click

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.endpoints import endpoint_option
from quorate.cli.common.errors import CliError, CommandInterruptedError
from quorate.cli.common.paths import UserFile
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.terminal import echo
from quorate.cli.objects.session import RepairSession, parse_record, unknown_outcome
from quorate.common.docs_links import docs_help
from quorate.common.text import escape_controls
from quorate.common.user_files import read_lines
from quorate.objects.protocol.repair_messages import (
    MAX_WRITE_OBJECTS,
    ObjectRecord,
    WriteMode,
    WriteRequest,
    WriteResponse,
    names_fit_audit_record,
)

MAX_BATCH_BYTES = 256 << 10

EPILOG = """\b
Examples:
  quorate import shop.jsonl
  jq -c 'select(.key == "17")' orders.jsonl | quorate import - --overwrite

\b
Exit codes:
  0    every line was imported, or already matched its object
  1    some lines were refused, and all others were imported
  3    the command stopped at a line whose outcome is unknown
  69   the cluster could not be reached
  130  the command was interrupted

An unreadable file also gives exit code 1. It is safe to repeat an import.
""" + docs_help("guides/object-repair.md")


@click.command("import", epilog=EPILOG)
@click.argument("file", type=UserFile("rb"))
@click.option("--overwrite", is_flag=True, help="Also replace the objects that have changed since the export.")
@endpoint_option
def import_(endpoints: Endpoints, file: IO[bytes], overwrite: bool) -> None:
    """Import objects from the JSON Lines of an export.

    Creates the missing objects, and updates those that have not changed since the export. Hidden fields keep their
    stored values. FILE may be - for the standard input.
    """
    job = _Import(RepairSession(endpoints), "overwrite" if overwrite else "import")
    try:
        job.run(file)
    except KeyboardInterrupt:
        raise CommandInterruptedError("the import was interrupted. Repeat the command to complete it.") from None
    except OSError as error:
        raise CliError(f"the import stopped, because {file.name} cannot be read: {error.strerror}") from error
    finally:
        echo(job.summary())
    if job.counts["conflict"]:
        raise CliError("some objects have changed since the export. To discard those changes, add --overwrite.")
    if job.counts["invalid"]:
        raise CliError("some lines were refused, and all others were imported. Correct or remove those lines.")


class _Import:
    """Sends one batch of lines at a time, and counts their outcomes."""

    def __init__(self, session: RepairSession, mode: WriteMode) -> None:
        self._session = session
        self._mode: WriteMode = mode
        self._progress = ProgressDisplay(sys.stderr)
        self._read_bytes = 0
        self.counts: Counter[str] = Counter()

    def summary(self) -> str:
        done = ", ".join(f"{self.counts[outcome]:,} {outcome}" for outcome in ("created", "updated", "unchanged"))
        return f"{done}, {self.counts['invalid'] + self.counts['conflict']:,} refused"

    def run(self, file: IO[bytes]) -> None:
        size_bytes = None
        with suppress(OSError):
            size_bytes = os.fstat(file.fileno()).st_size if file.seekable() else None
        # The file is read outside the event loop, where Ctrl-C also interrupts the wait for a pipe.
        with self._progress, asyncio.Runner() as runner:
            for batch in self._batches(file):
                runner.run(self._write(batch))
                self._progress.update(lambda: f"importing: {self.summary()}", self._read_bytes, size_bytes)

    def _batches(self, file: IO[bytes]) -> Iterator[dict[int, ObjectRecord]]:
        """Yield records by line number. The objects of a batch are written concurrently, so their keys must differ."""
        batch: dict[int, ObjectRecord] = {}
        start_bytes = 0
        for number, line in enumerate(read_lines(file), 1):
            self._read_bytes += len(line)
            if not line.strip():
                continue
            try:
                record = parse_record(line)
            except ValueError as error:
                self._count(number, "invalid", str(error))
                continue
            if batch and (
                len(batch) == MAX_WRITE_OBJECTS
                or self._read_bytes - start_bytes > MAX_BATCH_BYTES
                or not names_fit_audit_record([*batch.values(), record])
                or any(each.key == record.key for each in batch.values())
            ):
                yield batch
                batch, start_bytes = {}, self._read_bytes - len(line)
            batch[number] = record
        if batch:
            yield batch

    async def _write(self, batch: dict[int, ObjectRecord]) -> None:
        response = await self._session.request("write", WriteRequest([*batch.values()], self._mode), WriteResponse)
        for (number, record), result in zip(batch.items(), response.results, strict=True):
            self._count(
                number, result.outcome, result.problem and f"{record.class_name} {record.key!r}: {result.problem}"
            )
        if self.counts["unknown"]:
            raise unknown_outcome(f"the import stopped at line {max(batch)}")

    def _count(self, number: int, outcome: str, problem: str) -> None:
        self.counts[outcome] += 1
        if problem:
            self._progress.clear()
            echo(f"line {number}: {escape_controls(problem)}", err=True)
