"""Helpers for reading TOML settings that collect all validation errors instead of stopping at the first."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from dataclasses import Field, fields
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeVar

RENAMED_KEYS: Mapping[str, str] = MappingProxyType(
    {
        "secret": "secret_file",
        "limits.max_frame_bytes": "limits.max_request_bytes",
        "limits.max_unread_bytes": "limits.max_output_buffer_bytes",
        "limits.max_bytes_in_flight": "limits.max_in_flight_bytes",
        "limits.max_tail_bytes": "limits.max_log_cache_bytes",
        "limits.hold_ms": "limits.leader_wait_timeout_ms",
        "storage.snapshot_log_bytes": "storage.snapshot_threshold_bytes",
        "etcd.history_s": "etcd.auto_compaction_retention_s",
        "objects.call_limit_ms": "objects.call_timeout_ms",
        "objects.memory_bytes": "objects.max_memory_bytes",
        "objects.tokens": "objects.token_file",
        "admin.operators": "admin.operator_token_file",
        "admin.observers": "admin.observer_token_file",
        "admin.hosts": "admin.allowed_hosts",
    }
)
"""Maps each former configuration key to its current name. A former key is rejected with an error that names both."""


_Section = TypeVar("_Section")


class SettingsReader:
    """Reads settings from a node's parsed TOML file, and collects all validation errors instead of raising."""

    def __init__(self, tree: Mapping[str, Any], directory: Path) -> None:
        """Create a reader that resolves relative paths against `directory`."""
        self.tree = tree
        self.problems: list[str] = []
        self.directory = directory

    def report_invalid(self, name: str, value: object, requirement: str) -> None:
        """Record that the value of a setting does not meet `requirement`."""
        formatted = json.dumps(value, default=str) if isinstance(value, str | int | float | bool | list) else str(value)
        self.problems.append(f"{name} = {formatted}: {requirement}")

    def report_missing(self, name: str, hint: str) -> None:
        """Record that a required setting is absent, with a hint on how to set it."""
        self.problems.append(f"{name} is not set: {hint}")

    def read_section(self, name: str) -> dict[str, Any] | None:
        """Return a section, which is empty if absent. Report a problem and return None if the key is not a table."""
        section = self.tree.get(name, {})
        if not isinstance(section, dict):
            self.report_invalid(name, section, f"must be a section, [{name}]")
            return None
        return section

    def read_fields(self, name: str, section_type: type[_Section]) -> _Section | None:
        """Read a section that is declared with the functions of `services.settings`. Return None if it is invalid."""
        section, problem_count = self.read_section(name) or {}, len(self.problems)
        values: dict[str, object] = {}
        for setting in keys_of(section_type):
            if setting.name not in section:
                continue
            key, value, declared = f"{name}.{setting.name}", section[setting.name], setting.metadata
            if "path" in declared:
                value = self.read_path(key, value, declared["path"])
            elif "low" in declared:
                if type(value) is not int or not declared["low"] <= value <= declared["high"]:
                    self.report_invalid(key, value, f"must be an integer from {declared['low']} to {declared['high']}")
            elif isinstance(setting.default, bool):
                if not isinstance(value, bool):
                    self.report_invalid(key, value, "must be true or false")
            elif isinstance(setting.default, tuple):
                if isinstance(value, list | tuple) and all(isinstance(item, str) for item in value):
                    value = tuple(value)
                else:
                    self.report_invalid(key, value, "must be a list of strings")
            elif not isinstance(value, str):
                self.report_invalid(key, value, "must be a string")
            values[setting.name] = value
        return section_type(**values) if len(self.problems) == problem_count else None

    def read_path(self, name: str, value: object, description: str) -> Path | None:
        """Return `value` as an absolute path. Report a problem and return None if it is not a valid path."""
        if not isinstance(value, str) or not value or "\0" in value:
            self.report_invalid(name, value, f"must be the path of a {description}")
            return None
        return (self.directory / value).absolute()


def keys_of(section_type: Any) -> list[Field[Any]]:
    """Return the fields of a section's dataclass that are keys of the configuration file."""
    return [setting for setting in fields(section_type) if setting.metadata.get("is_key", True)]


def render_section(name: str, section: Any, defaults: Any) -> Iterator[str]:
    """Yield the TOML lines of one section, omitting the values that equal those in `defaults`."""
    if section is None or section == defaults:
        return
    yield from ("", f"[{name}]")
    for setting in keys_of(section):
        value = getattr(section, setting.name)
        if value is not None and value != getattr(defaults, setting.name, None):
            yield f"{setting.name} = {toml_value(value)}"


def toml_value(value: int | str | Path | Collection[str]) -> str:
    """Format a value as a TOML literal."""
    # TOML basic strings match JSON strings, except that TOML has no surrogate pairs and requires DEL to be escaped.
    serializable = str(value) if isinstance(value, Path) else value
    return json.dumps(serializable, ensure_ascii=False).replace("\x7f", "\\u007f")
