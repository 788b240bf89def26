"""Copies the failures of user code from the logs of a local cluster's nodes to the terminal."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from quorate.common.text import escape_record

MAX_READ_BYTES: Final = 1 << 20
MAX_FAILURES_PER_READ: Final = 10
_LOGGERS: Final = ("quorate.objects.worker.", "quorate.services.objects.workers.")
"""A worker logs exceptions, and its supervisor logs timeouts and crashes."""
_RECORD_START: Final = re.compile(r'^(?=\d{4}-\d\d-\d\d \d\d:|\{"time": )', re.MULTILINE)
_TEXT_RECORD: Final = re.compile(r"\S+ \S+ (?P<level>\w+) +\S+ (?P<logger>\S+): (?P<message>.*)", re.DOTALL)


class FailureReader:
    """Reads the failures that are appended to one node's log after this object was created."""

    def __init__(self, node: int, log: Path) -> None:
        self._node: Final = node
        self._log: Final = log
        self._offset = 0
        self._last_frames: list[str] = []
        with contextlib.suppress(OSError):
            self._offset = self._log.stat().st_size

    def read(self) -> Iterator[str]:
        """Yield the text to print for each new failure. Raises `OSError`."""
        with self._log.open("rb") as file:
            size_bytes = file.seek(0, os.SEEK_END)
            file.seek(max(min(self._offset, size_bytes), size_bytes - MAX_READ_BYTES))
            text, self._offset = file.read().decode(errors="replace"), file.tell()
        failures = [*filter(None, map(_parse_failure, _RECORD_START.split(text)))]
        for failure in failures[:MAX_FAILURES_PER_READ]:
            lines = failure.split("\n")
            if lines[1:-1] and lines[1:-1] == self._last_frames:
                yield f"node {self._node}: {lines[0]}: {lines[-1].lstrip()} (same traceback)"
            else:
                self._last_frames = lines[1:-1]
                yield f"node {self._node}: " + "\n".join(lines)
        if omitted := len(failures[MAX_FAILURES_PER_READ:]):
            yield f"node {self._node}: {omitted} more failures are in {self._log}"


def _parse_failure(record: str) -> str:
    """Return the message and the traceback of a log record in either format, if it reports a failure of user code."""
    with contextlib.suppress(ValueError, LookupError, TypeError, AttributeError):  # User code can print anything.
        match = _TEXT_RECORD.match(record)
        fields = match.groupdict() if match else json.loads(record.partition("\n")[0])
        if fields["level"].lower() != "info" and fields["logger"].startswith(_LOGGERS):
            text = f"{fields['message']}\n{fields.get('stacktrace', '')}".rstrip()
            return text if match else escape_record(text)  # The text format is escaped already.
    return ""
