"""Helpers for reading TOML settings that collect all validation errors instead of stopping at the first."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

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


class SettingsReader:
    """Reads settings from a node's parsed TOML file, and collects all validation errors instead of raising."""

    def __init__(self, tree: Mapping[str, Any], directory: Path) -> None:
        """Create a reader that resolves relative paths against `directory`."""
        self.tree = tree
        self.problems: list[str] = []
        self._directory = directory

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

    def read_path(self, name: str, value: object, description: str) -> Path | None:
        """Return `value` as an absolute path. Report a problem and return None if it is not a valid path."""
        if not isinstance(value, str) or not value or "\0" in value:
            self.report_invalid(name, value, f"must be the path of a {description}")
            return None
        return (self._directory / value).absolute()


def toml_value(value: int | str | Path | Collection[str]) -> str:
    """Format a value as a TOML literal."""
    # TOML basic strings match JSON strings, except that TOML has no surrogate pairs and requires DEL to be escaped.
    serializable = str(value) if isinstance(value, Path) else value
    return json.dumps(serializable, ensure_ascii=False).replace("\x7f", "\\u007f")
