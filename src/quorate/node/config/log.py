"""Reads and writes the `[log]` section of the configuration, which sets the logging level and format."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from types import MappingProxyType
from typing import Final

from quorate.node.config.reader import SettingsReader, toml_value
from quorate.runtime.log_config import LogConfig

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


def render_log(log: LogConfig) -> Iterator[str]:
    """Yield the TOML lines of the section, omitting default values."""
    changed = [setting.name for setting in fields(log) if getattr(log, setting.name) != setting.default]
    if changed:
        yield from ("", "[log]", *(f"{name} = {toml_value(getattr(log, name))}" for name in changed))
