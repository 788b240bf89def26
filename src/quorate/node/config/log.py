"""Reads the `[log]` section of the configuration, which sets the logging level and format."""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

from quorate.common.runtime.log_config import LogConfig
from quorate.node.config.reader import SettingsReader

_ALLOWED_VALUES: Final = MappingProxyType({"level": ("info", "warning", "error"), "format": ("text", "json")})


def read_log(reader: SettingsReader) -> LogConfig:
    """Read the `[log]` section. Invalid values are reported to `reader`."""
    section = reader.read_section("log") or {}
    values: dict[str, str] = {}
    for name, allowed in _ALLOWED_VALUES.items():
        value = section.get(name, allowed[0])
        if value in allowed:
            values[name] = value
        else:
            reader.report_invalid(f"log.{name}", value, f"must be one of {', '.join(allowed)}")
    return LogConfig(**values)
