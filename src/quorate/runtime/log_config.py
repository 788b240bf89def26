"""What a node, and the processes beside it, log to standard error."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from datetime import UTC, datetime


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The section `[log]` of the settings."""

    level: str = "info"
    """Lines that matter less are left out."""
    format: str = "text"
    """"json": each line is an object."""


def set_up_logging(log: LogConfig, node: int) -> None:
    """Of this process.  `node`: who says it."""
    text = f"%(asctime)s.%(msecs)03d %(levelname)-7s node-{node} %(name)s: %(message)s"
    handler = logging.StreamHandler()
    handler.setFormatter(_JsonLines(node) if log.format == "json" else logging.Formatter(text, "%Y-%m-%d %H:%M:%S"))
    logging.basicConfig(level=log.level.upper(), handlers=[handler])


class _JsonLines(logging.Formatter):
    def __init__(self, node: int) -> None:
        super().__init__()
        self._node = node

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line = {
            "time": time.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "node": self._node,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["stacktrace"] = self.formatException(record.exc_info)
        return json.dumps(line)
