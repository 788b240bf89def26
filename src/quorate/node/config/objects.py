"""The section `[objects]`: the user's code, and what it may take."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from quorate.node.config.reader import SettingsReader, toml_value


@dataclass(frozen=True, slots=True)
class ObjectsConfig:
    """The same on every node of a cluster."""

    code: Path | None = None
    """The file with the classes, absolute."""
    token_file: Path | None = None
    """File with a token in each line; callers need one of them.  None: whoever can connect may call."""
    call_timeout_ms: int = field(default=5_000, metadata={"low": 100, "high": 600_000})
    """A method that takes longer is stopped, and its process with it."""
    max_memory_bytes: int = field(default=1 << 30, metadata={"low": 64 << 20, "high": 1 << 40})
    """What the process with the user's code may have."""
    idempotency_retention_s: int = field(default=86_400, metadata={"low": 1, "high": 365 * 86_400})
    """How long the result of a request with an opaque `Idempotency-Key` is kept."""
    idempotency_cache_bytes: int = field(default=256 << 20, metadata={"low": 1 << 10, "high": 1 << 40})
    """New opaque keys are refused while their cached results take this much memory."""


def read_objects(reader: SettingsReader, is_served: bool) -> ObjectsConfig:
    section = reader.section("objects") or {}
    values: dict[str, Any] = {}
    if "code" in section:
        values["code"] = reader.path("objects.code", section["code"], "Python file")
    elif is_served:
        reader.missing("objects.code", "name the Python file with the classes that are to be served")
    if "token_file" in section:
        values["token_file"] = reader.path(
            "objects.token_file", section["token_file"], "file with a token in each line"
        )
    for setting in fields(ObjectsConfig):
        if setting.metadata and setting.name in section:
            value, low, high = section[setting.name], setting.metadata["low"], setting.metadata["high"]
            if isinstance(value, int) and not isinstance(value, bool) and low <= value <= high:
                values[setting.name] = value
            else:
                reader.wrong(f"objects.{setting.name}", value, f"must be a whole number from {low} to {high}")
    return ObjectsConfig(**values)


def render_objects(objects: ObjectsConfig) -> Iterator[str]:
    """The section's lines, as they are read back."""
    changed = [s.name for s in fields(objects) if getattr(objects, s.name) != s.default]
    if changed:
        yield from ("", "[objects]")
        for name in changed:
            value = getattr(objects, name)
            yield f"{name} = {toml_value(value) if isinstance(value, Path) else value}"
