"""An append-only file of a campaign's finished runs, from which an interrupted campaign resumes.

The file is in JSON Lines format. The first line holds the campaign's settings and the identity of the code, and each
further line holds one run. A line counts only if it ends with a newline, so a torn last line is discarded.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import BinaryIO

from quorate.common.platforms import IS_POSIX
from quorate.simulation.runner.campaign import Summary
from quorate.simulation.runner.code_identity import code_identity
from quorate.simulation.runner.process_pool import DIED
from quorate.simulation.runtime.plan import Plan
from quorate.storage.disk import fsync

if IS_POSIX:
    import fcntl

MAX_HEADER_BYTES = 64 << 10


class JournalError(Exception):
    """A campaign journal cannot be read or written, or belongs to a different campaign."""


class Journal:
    """The open journal of one campaign. Use `open_journal` to create one."""

    def __init__(self, path: Path, file: BinaryIO) -> None:
        self.finished: dict[int, Summary] = {}
        """The runs that the file held when it was opened, by seed."""
        self.elapsed_s = 0.0
        """The real time that the campaign had taken when the last of those runs finished."""
        self._path = path
        self._file = file

    def append(self, summary: Summary, elapsed_s: float) -> None:
        """Record a finished run durably. Raise `JournalError` if that fails."""
        if summary.check == DIED:
            return  # The cause may lie outside the run, such as a shutdown, so a resumed campaign tries it again.
        fields = asdict(replace(summary, coverage=dict(summary.coverage)))
        del fields["plan"]
        with _convert_os_errors(self._path):
            self._write(_encode({"seed": summary.plan.seed, "elapsed_s": elapsed_s, **fields}))

    def load(self, header: Mapping[str, object], plan_for_seed: Callable[[int], Plan]) -> None:
        """Read the finished runs and discard a torn last line, or write `header` if the file is new."""
        self._file.seek(0)
        first = self._file.readline(MAX_HEADER_BYTES)  # The rest is read only if the file is this campaign's journal.
        is_complete = first.endswith(b"\n")
        if not is_complete and _encode(header).startswith(first):
            self._write(_encode(header)[len(first) :])
            return
        self._check_header(first if is_complete else b"", json.loads(_encode(header)))
        content = self._file.read()
        *lines, torn = content.split(b"\n")
        for number, line in enumerate(lines, start=2):
            try:
                fields = dict(json.loads(line))
                seed, self.elapsed_s = fields.pop("seed"), fields.pop("elapsed_s")
                self.finished[seed] = Summary(plan_for_seed(seed), **fields)
            except (ValueError, KeyError, TypeError) as error:
                raise JournalError(f"line {number} of {self._path} is corrupt; delete that line") from error
        self._file.truncate(len(first) + len(content) - len(torn))

    def _check_header(self, line: bytes, expected: Mapping[str, object]) -> None:
        try:
            found = json.loads(line)
        except ValueError:
            found = None
        if not isinstance(found, dict) or "code" not in found:
            raise JournalError(f"{self._path} is not a campaign journal")
        for name, value in expected.items():
            if found.get(name) != value:
                raise JournalError(
                    f"{self._path} belongs to a different campaign: {name} was {json.dumps(found.get(name))} and is "
                    f"now {json.dumps(value)}. Use the same options and code, or another file."
                )

    def _write(self, data: bytes) -> None:
        while data:
            data = data[self._file.write(data) :]
        fsync.sync(self._file.fileno())


@contextmanager
def open_journal(path: Path, settings: Mapping[str, object], plan_for_seed: Callable[[int], Plan]) -> Iterator[Journal]:
    """Open and lock a campaign's journal, creating it if necessary.

    Args:
        path: The journal's file.
        settings: Every option that affects the results, as JSON values.
        plan_for_seed: Generates the plan of a finished run again, because the file does not store plans.

    Raises:
        JournalError: The file is unusable, is in use, or was written with other settings or code.
    """
    with _convert_os_errors(path):
        file = path.open("a+b", buffering=0)
    with file:
        journal = Journal(path, file)
        with _convert_os_errors(path):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            journal.load({"code": code_identity(), **settings}, plan_for_seed)
        yield journal


@contextmanager
def _convert_os_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except BlockingIOError as error:
        raise JournalError(f"{path} is in use by another campaign") from error
    except OSError as error:
        raise JournalError(f"cannot use {path} as a journal: {error.strerror}") from error


def _encode(fields: Mapping[str, object]) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"
