"""Reads settings and gathers what is wrong with them, instead of stopping at the first."""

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
    """Of one file, or what is shaped like one."""

    def __init__(self, tree: Mapping[str, Any], folder: Path) -> None:
        """Relative paths are relative to `folder`."""
        self.tree = tree
        self.problems: list[str] = []
        self._folder = folder

    def wrong(self, name: str, value: object, allowed: str) -> None:
        shown = json.dumps(value, default=str) if isinstance(value, str | int | float | bool | list) else str(value)
        self.problems.append(f"{name} = {shown}: {allowed}")

    def missing(self, name: str, what: str) -> None:
        self.problems.append(f"{name} is not set: {what}")

    def section(self, name: str) -> dict[str, Any] | None:
        """Empty where it is not there; None where it is no section."""
        section = self.tree.get(name, {})
        if not isinstance(section, dict):
            self.wrong(name, section, f"must be a section, [{name}]")
            return None
        return section

    def path(self, name: str, value: object, kind: str) -> Path | None:
        """Absolute."""
        if not isinstance(value, str) or not value or "\0" in value:
            self.wrong(name, value, f"must be the path of a {kind}")
            return None
        return (self._folder / value).absolute()


def toml_value(value: int | str | Path | Collection[str]) -> str:
    # TOML's basic strings are JSON's, but TOML has no surrogate pairs and wants DEL escaped.
    plain = str(value) if isinstance(value, Path) else value
    return json.dumps(plain, ensure_ascii=False).replace("\x7f", "\\u007f")
