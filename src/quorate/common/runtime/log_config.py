"""Configures a node or helper process to log text or JSON lines to standard error, labeled with the node ID."""

from __future__ import annotations

import json
import logging
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import cache
from queue import SimpleQueue
from typing import Final

from quorate.common.text import INDENT, escape_controls, escape_record

MAX_BACKLOG_BYTES: Final = 1 << 20
WRITE_WAIT_S: Final = 0.05
"""How long the caller waits for its line, so that the line is normally written before the process can be killed."""
FLUSH_WAIT_S: Final = 2.0
MAX_RELAYED_BYTES: Final = MAX_BACKLOG_BYTES // 2
"""The output of child processes is dropped at this backlog, which leaves room for this process's own messages."""
RELAY_READ_BYTES: Final = 64 << 10
OUTPUT_LOGGER: Final = "quorate.output"
"""In the JSON format, the logger of the lines that a child process prints."""


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The `[log]` section: the messages that a node writes to standard error."""

    level: str = field(default="info", metadata={"choices": ("info", "warning", "error")})
    """The minimum severity of the messages to log: `info`, `warning` or `error`."""
    format: str = field(default="text", metadata={"choices": ("text", "json")})
    """Either `text`, or `json` for one JSON object per line."""


def configure_logging(config: LogConfig, node_id: int | str, relay_key: str = "") -> None:
    """Configure the root logger of this process, labeling every line with a node's ID or an agent's name.

    A child process passes the `relay_key` that its parent gave to `open_output_relay`.
    """
    label = f"node-{node_id}" if isinstance(node_id, int) else node_id
    text_format = f"%(asctime)s.%(msecs)03d %(levelname)-7s {label} %(name)s: %(message)s"
    handler = _stderr_handler()
    handler.line_prefix = relay_key
    handler.setFormatter(
        _JsonFormatter(node_id) if config.format == "json" else TextFormatter(text_format, "%Y-%m-%d %H:%M:%S")
    )
    logging.basicConfig(level=config.level.upper(), handlers=[handler])


def open_output_relay(key: str) -> tuple[int, threading.Thread]:
    """Return a descriptor for a child's output, which the caller must close, and its reader. Raises `OSError`.

    That thread copies the output to standard error, or drops it while that is blocked. This also covers native code and
    the child's own children, and keeps the last lines of a child that is killed.

    Args:
        key: Random text with which the child starts each line of its log. Any other output, such as a `print` of a
            client's text, is rewritten so that it cannot pass for a log record.
    """
    read_fd, write_fd = os.pipe()
    try:
        thread = threading.Thread(target=_relay, args=(read_fd, key, _stderr_handler()), name="log-relay", daemon=True)
        thread.start()
    except RuntimeError as error:
        os.close(read_fd)
        os.close(write_fd)
        raise OSError(str(error)) from error
    return write_fd, thread


def _relay(read_fd: int, key: str, handler: NonBlockingHandler) -> None:
    """Pass on whole lines, so that the output of several processes does not mix within a line."""
    pending = bytearray()
    with open(read_fd, "rb", buffering=0) as pipe:
        while data := pipe.read(RELAY_READ_BYTES):
            lines, newline, rest = data.rpartition(b"\n")
            if newline or len(pending) >= MAX_RELAYED_BYTES:
                handler.relay(bytes(pending) + lines + newline, key)
                pending.clear()
            pending += rest
    if pending:
        handler.relay(bytes(pending), key)


@cache
def _stderr_handler() -> NonBlockingHandler:
    """Return the only handler of this process, whose backlog is bounded however many children come and go."""
    return NonBlockingHandler()


class NonBlockingHandler(logging.Handler):
    """Writes to standard error on a thread, and drops lines if too many are waiting.

    A write blocks while the reader of a pipe is stalled or the disk of a log file hangs. On the event loop, it would
    stop the node or its worker, and all nodes at once if they share a log collector.
    """

    def __init__(self) -> None:
        super().__init__()
        self.line_prefix = ""
        self._queue: SimpleQueue[tuple[bytes, threading.Event]] = SimpleQueue()
        self._queued_bytes = 0
        self._written_bytes = 0
        """Only the thread changes this total, so it needs no lock."""
        self._dropped_count = 0
        threading.Thread(target=self._write_forever, name="log-writer", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        backlog_bytes = self._queued_bytes - self._written_bytes
        if backlog_bytes >= MAX_BACKLOG_BYTES:
            self._dropped_count += 1
            return
        try:
            self._enqueue(self._encode(record)).wait(0 if backlog_bytes else WRITE_WAIT_S)
        except Exception:
            self.handleError(record)

    def relay(self, data: bytes, key: str) -> None:
        """Write the output of a child process, whose log lines start with `key`."""
        lines = "".join(f"{line}\n" for line in self._format_output(data, key)).encode()
        assert self.lock is not None
        with self.lock:
            if self._queued_bytes - self._written_bytes >= MAX_RELAYED_BYTES:
                self._dropped_count += lines.count(b"\n")
                return
            written = self._enqueue(lines)
        written.wait(WRITE_WAIT_S)  # This slows a burst down, so that a working reader loses nothing.

    def flush(self) -> None:
        """Wait a limited time for the queued lines. `logging` calls this when the process exits."""
        self._enqueue(b"").wait(FLUSH_WAIT_S)

    def _format_output(self, data: bytes, key: str) -> Iterator[str]:
        for line in data.decode(errors="backslashreplace").removesuffix("\n").split("\n"):
            output, is_logged, logged = line.partition(key)  # A log line may follow output without a newline.
            if output and isinstance(self.formatter, _JsonFormatter):
                yield self.format(logging.LogRecord(OUTPUT_LOGGER, logging.WARNING, "", 0, output, None, None))
            elif output:
                yield INDENT + escape_record(output)
            if is_logged:
                yield escape_controls(logged, keep="\t")

    def _encode(self, record: logging.LogRecord) -> bytes:
        lines = self.format(record).split("\n")
        return "".join(f"{self.line_prefix}{line}\n" for line in lines).encode(errors="backslashreplace")

    def _enqueue(self, data: bytes) -> threading.Event:
        """Queue data, and return an event that is set when it has been written."""
        if self._dropped_count:
            message = f"dropped {self._dropped_count} log messages, because standard error was blocked"
            notice = logging.LogRecord(__name__, logging.WARNING, "", 0, message, None, None)
            data, self._dropped_count = self._encode(notice) + data, 0
        written = threading.Event()
        self._queued_bytes += len(data)
        self._queue.put((data, written))
        return written

    def _write_forever(self) -> None:
        while True:
            data, written = self._queue.get()
            rest = data
            # `sys.stderr` has a lock, which a blocked write would still hold when the interpreter exits.
            with suppress(OSError):
                while rest:
                    rest = rest[os.write(2, rest) :]
            self._written_bytes += len(data)
            written.set()


class TextFormatter(logging.Formatter):
    """Formats a log record so that no text in its message or its traceback can pass for another record."""

    def format(self, record: logging.LogRecord) -> str:
        if record.exc_info:
            record.exc_text = None  # The loggers of `get_logger` have prepared an indented one for other handlers.
        return escape_record(super().format(record))


class _JsonFormatter(logging.Formatter):
    """Formats each log record as a JSON object on one line."""

    def __init__(self, node_id: int | str) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        timestamp = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = {
            "time": timestamp.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "node": self._node_id,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            fields["stacktrace"] = self.formatException(record.exc_info)
        return json.dumps(fields)
