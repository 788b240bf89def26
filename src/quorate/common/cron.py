"""Cron expressions with time zones, for object tasks and the client's cron recipe.

Both users apply the same policy: missed runs are coalesced into one run, which starts as soon as possible, and runs of
one schedule never overlap. This module only computes times, and reads no clock.
"""

from datetime import UTC, datetime, tzinfo
from types import MappingProxyType
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

_NICKNAMES = MappingProxyType(
    {
        "@yearly": "0 0 1 1 *",
        "@annually": "0 0 1 1 *",
        "@monthly": "0 0 1 * *",
        "@weekly": "0 0 * * 0",
        "@daily": "0 0 * * *",
        "@midnight": "0 0 * * *",
        "@hourly": "0 * * * *",
    }
)
_SYNTAX = (
    "expected five fields (minute, hour, day of month, month, day of week) as in '0 3 * * *', "
    f"six fields that start with the second, or one of {', '.join(_NICKNAMES)}"
)
_MAX_LENGTH = 1024
_REFERENCE_TIME = datetime(2027, 1, 1, tzinfo=UTC)


class CronSchedule:
    """The times that match a cron expression in a time zone.

    Daylight saving changes are handled as in Debian's cron. A fixed time of day occurs once on every matching day:
    right after the change if the clock skips it, and only the first time if the clock repeats it. An expression whose
    minute or hour starts with `*` follows the clock.

    Args:
        expression: Five fields, six fields that start with the second, or a nickname such as `@daily`.
        timezone: An IANA name such as `Europe/Berlin`.

    Raises:
        ValueError: The expression is invalid or never matches, or the time zone is unknown.
    """

    def __init__(self, expression: str, timezone: str = "UTC") -> None:
        if not isinstance(expression, str) or len(expression) > _MAX_LENGTH:
            raise ValueError(f"invalid cron expression {expression!r:.80}: {_SYNTAX}")
        self.expression = expression
        self.timezone = timezone
        self.zone = _load_zone(timezone)
        fields = _NICKNAMES.get(expression.strip().lower(), expression).split()
        try:
            times = CronSim(" ".join(fields), _REFERENCE_TIME)
        except CronSimError as error:
            raise ValueError(f"invalid cron expression {expression!r}: {str(error).lower()}; {_SYNTAX}") from None
        # cronsim applies Debian's rules only to five fields, so this class adds the seconds itself.
        self._minute_expression = " ".join(fields[-5:])
        self._seconds = sorted(times.seconds)
        # Reject an expression that never matches. cronsim searches 50 years, which include every possible calendar.
        self.next_after_ms(int(_REFERENCE_TIME.timestamp()) * 1000)

    def __repr__(self) -> str:
        return f"CronSchedule({self.expression!r}, {self.timezone!r})"

    def next_after_ms(self, unix_ms: int) -> int:
        """Return the first matching time that is strictly later than `unix_ms`, in milliseconds since the epoch."""
        before_this_minute = datetime.fromtimestamp(unix_ms // 60_000 * 60 - 1, self.zone)
        # While an hour repeats, cronsim also returns times from the first pass, which are in the past.
        for minute in CronSim(self._minute_expression, before_this_minute):
            start = int(minute.timestamp())
            for second in self._seconds:
                if (start + second) * 1000 > unix_ms:
                    return (start + second) * 1000
        raise ValueError(f"invalid cron expression {self.expression!r}: it never matches a time in {self.timezone}")


def _load_zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)  # Falls back to the tzdata package if the system has no database.
    except ZoneInfoNotFoundError, ValueError, TypeError, OSError:
        raise ValueError(f"unknown time zone {name!r}: expected an IANA name such as 'Europe/Berlin'") from None
