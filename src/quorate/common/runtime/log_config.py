"""Configures a node or helper process to log text or JSON lines to standard error, labeled with the node ID."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass, field
from datetime import UTC, datetime


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The `[log]` section: the messages that a node writes to standard error."""

    level: str = field(default="info", metadata={"choices": ("info", "warning", "error")})
    """The minimum severity of the messages to log: `info`, `warning` or `error`."""
    format: str = field(default="text", metadata={"choices": ("text", "json")})
    """Either `text`, or `json` for one JSON object per line."""


def configure_logging(config: LogConfig, node_id: int) -> None:
    """Configure the root logger of this process, labeling every line with `node_id`."""
    text_format = f"%(asctime)s.%(msecs)03d %(levelname)-7s node-{node_id} %(name)s: %(message)s"
    handler = logging.StreamHandler()
    handler.setFormatter(
        _JsonFormatter(node_id) if config.format == "json" else logging.Formatter(text_format, "%Y-%m-%d %H:%M:%S")
    )
    logging.basicConfig(level=config.level.upper(), handlers=[handler])


class _JsonFormatter(logging.Formatter):
    """Formats each log record as a JSON object on one line."""

    def __init__(self, node_id: int) -> None:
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
