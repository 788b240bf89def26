"""Converts datetimes that have a `ZoneInfo` to and from RFC 9557 text: `2027-10-31T02:30:00+01:00[Europe/Berlin]`.

The offset fixes the instant, and so tells the two equal local times apart that occur when clocks are set back.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any, Final
from zoneinfo import ZoneInfo

ZONED_PATTERN: Final = r"^(\d{4}-\d\d-\d\dT[\d:.]+(?:Z|[+-][\d:]+))\[([A-Za-z0-9_+/-]{1,64})\]$"
_ZONED_TEXT: Final = re.compile(ZONED_PATTERN)


def is_zoned(value: Any) -> bool:
    """Return whether a value is a datetime in a named time zone."""
    return isinstance(value, datetime) and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key is not None


def format_zoned(value: Any) -> str:
    return f"{value.isoformat()}[{value.tzinfo.key}]"


def may_have_zones(json: bytes) -> bool:
    return b']"' in json


def parse_zoned(value: Any) -> Any:
    """Return the datetime for RFC 9557 text, and any other value unchanged. Raises `ValueError`.

    If this machine's rules for the zone give another offset, the instant is kept, so that all nodes agree on it.
    """
    if not isinstance(value, str) or not value.endswith("]") or (match := _ZONED_TEXT.match(value)) is None:
        return value
    instant = datetime.fromisoformat(match[1])
    try:
        zone = ZoneInfo(match[2])
        for fold in (0, 1):  # `astimezone` would change a local time that the clocks skip
            if (local := instant.replace(tzinfo=zone, fold=fold)).utcoffset() == instant.utcoffset():
                return local
        return instant.astimezone(zone)
    except LookupError, OSError, OverflowError:
        raise ValueError(f"Unknown time zone `{match[2]}`, or a time outside its range") from None
