"""Parses and formats durations in Go's notation, such as "1m30s" or "0.5s"."""

from __future__ import annotations

import re
from types import MappingProxyType
from typing import Final

MILLISECOND_NS: Final = 1_000_000
SECOND_NS: Final = 1_000_000_000
_UNITS_NS: Final = MappingProxyType(
    {
        "ns": 1,
        "us": 1_000,
        "\N{MICRO SIGN}s": 1_000,
        "\N{GREEK SMALL LETTER MU}s": 1_000,
        "ms": MILLISECOND_NS,
        "s": SECOND_NS,
        "m": 60 * SECOND_NS,
        "h": 3_600 * SECOND_NS,
    }
)
_TERM: Final = re.compile(r"([0-9]*)(?:\.([0-9]*))?([^0-9.]*)")
_MAX_CHARS: Final = 100


def parse_duration_ns(text: str) -> int:
    """Return the nanoseconds of a duration, which may be negative. Raise `ValueError` with Go's text if invalid."""
    invalid = f"time: invalid duration {text[:_MAX_CHARS]}"
    terms = text[1:] if text.startswith(("-", "+")) else text
    if terms == "0":
        return 0
    if not terms or len(terms) > _MAX_CHARS:
        raise ValueError(invalid)
    total_ns = 0
    for match in _TERM.finditer(terms):
        if not match[0]:
            break
        whole, fraction, unit = match.groups("")
        if not whole and not fraction:
            raise ValueError(invalid)
        if not unit:
            raise ValueError(f"time: missing unit in duration {text}")
        if unit not in _UNITS_NS:
            raise ValueError(f"time: unknown unit {unit} in duration {text}")
        total_ns += int(whole + fraction) * _UNITS_NS[unit] // 10 ** len(fraction)
    if total_ns >= 1 << 63:
        raise ValueError(invalid)
    return -total_ns if text.startswith("-") else total_ns


def format_duration(duration_ns: int) -> str:
    """Return a duration as Go prints it, such as "1h0m0s" or "1.5ms"."""
    if duration_ns <= 0:
        return f"-{format_duration(-duration_ns)}" if duration_ns else "0s"
    if duration_ns < SECOND_NS:
        unit = next(unit for unit in ("ms", "\N{MICRO SIGN}s", "ns") if duration_ns >= _UNITS_NS[unit])
        return _decimal(duration_ns, _UNITS_NS[unit]) + unit
    minutes, rest_ns = divmod(duration_ns, 60 * SECOND_NS)
    hours = f"{minutes // 60}h" if minutes >= 60 else ""
    return f"{hours}{f'{minutes % 60}m' if minutes else ''}{_decimal(rest_ns, SECOND_NS)}s"


def _decimal(value: int, unit: int) -> str:
    return f"{value // unit}.{str(unit + value % unit)[1:]}".rstrip("0").rstrip(".")
