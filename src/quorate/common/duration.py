"""Converts the durations that the public API accepts. Internal code uses only numbers, with the unit in their names."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from math import ceil
from typing import Any, TypeAlias, overload

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a `timedelta`."""


@overload
def to_seconds(duration: Duration) -> float: ...


@overload
def to_seconds(duration: None) -> None: ...


def to_seconds(duration: Duration | None) -> float | None:
    """Convert a `timedelta` to seconds. Any other value is returned unchanged, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def to_milliseconds(duration_ms: int | timedelta) -> int:
    """Convert the value of a parameter whose name ends with `_ms`. A `timedelta` is rounded up."""
    return ceil(duration_ms / timedelta(milliseconds=1)) if isinstance(duration_ms, timedelta) else duration_ms


def convert_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert each `timedelta` among a node's settings to the unit with which the setting's name ends."""
    converted = {**settings}
    for name, value in settings.items():
        if isinstance(value, timedelta) and name.endswith(("_ms", "_s")):
            number = to_milliseconds(value) if name.endswith("_ms") else to_seconds(value)
            converted[name] = number if number % 1 else int(number)
    return converted
