"""Defines, reads and writes the `[objects]` section of the configuration."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

from quorate.node.config.reader import SettingsReader, toml_value


@dataclass(frozen=True, slots=True)
class ObjectsConfig:
    """The `[objects]` section: the user's object code and its resource limits. Use the same values on every node."""

    code: Path | None = None
    """The path of the Python file that defines the object classes. Required if `services` includes `objects`."""
    token_file: Path | None = None
    """The path of a file of bearer tokens, with `TOKEN` or `NAME TOKEN` on each line. If set, callers must present one
    of the tokens. If unset, any client that can connect may call objects.
    """
    call_timeout_ms: int = field(default=5_000, metadata={"low": 100, "high": 600_000})
    """Milliseconds that a method call may run. A call that takes longer is aborted, and its worker process is
    terminated.
    """
    max_memory_bytes: int = field(default=1 << 30, metadata={"low": 64 << 20, "high": 1 << 40})
    """The memory limit, in bytes, of a worker process that runs the user's code."""
    idempotency_retention_s: int = field(default=86_400, metadata={"low": 1, "high": 365 * 86_400})
    """Seconds for which the result of a request with an opaque `Idempotency-Key` is kept. A retry within this time
    receives the stored result instead of running again.
    """
    idempotency_cache_bytes: int = field(default=256 << 20, metadata={"low": 1 << 10, "high": 1 << 40})
    """The memory budget, in bytes, for the stored results of opaque idempotency keys. While it is used up, requests
    with new opaque keys are rejected.
    """


def read_objects(reader: SettingsReader, is_enabled: bool) -> ObjectsConfig:
    """Read the `[objects]` section. `code` is required only if the service is enabled."""
    section = reader.read_section("objects") or {}
    values: dict[str, Any] = {}
    if "code" in section:
        values["code"] = reader.read_path("objects.code", section["code"], "Python file")
    elif is_enabled:
        reader.report_missing("objects.code", "specify the Python file that defines the object classes")
    if "token_file" in section:
        values["token_file"] = reader.read_path(
            "objects.token_file", section["token_file"], "file with one token per line"
        )
    for setting in fields(ObjectsConfig):
        if setting.metadata and setting.name in section:
            value, low, high = section[setting.name], setting.metadata["low"], setting.metadata["high"]
            if isinstance(value, int) and not isinstance(value, bool) and low <= value <= high:
                values[setting.name] = value
            else:
                reader.report_invalid(f"objects.{setting.name}", value, f"must be an integer from {low} to {high}")
    return ObjectsConfig(**values)


def render_objects(objects: ObjectsConfig) -> Iterator[str]:
    """Yield the TOML lines of the section, omitting default values."""
    changed = [setting.name for setting in fields(objects) if getattr(objects, setting.name) != setting.default]
    if changed:
        yield from ("", "[objects]")
        for name in changed:
            value = getattr(objects, name)
            yield f"{name} = {toml_value(value) if isinstance(value, Path) else value}"
