"""The section `[log]` of the settings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from types import MappingProxyType
from typing import Final

from quorate.node.config.reader import SettingsReader, toml_value
from quorate.runtime.log_config import LogConfig

_ALLOWED: Final = MappingProxyType({"level": ("info", "warning", "error"), "format": ("text", "json")})


def read_log(reader: SettingsReader) -> LogConfig:
    section = reader.section("log") or {}
    values: dict[str, str] = {}
    for name, allowed in _ALLOWED.items():
        value = section.get(name, allowed[0])
        if value in allowed:
            values[name] = value
        else:
            reader.wrong(f"log.{name}", value, f"must be one of {', '.join(allowed)}")
    return LogConfig(**values)


def render_log(log: LogConfig) -> Iterator[str]:
    """The section's lines, as they are read back."""
    changed = [s.name for s in fields(log) if getattr(log, s.name) != s.default]
    if changed:
        yield from ("", "[log]", *(f"{name} = {toml_value(getattr(log, name))}" for name in changed))
