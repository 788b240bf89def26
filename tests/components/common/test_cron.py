"""Cron expressions, time zones and daylight saving changes."""

import zoneinfo
from datetime import datetime

import pytest

from quorate.common.cron import CronSchedule


def unix_ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    ("expression", "after", "expected"),
    [
        ("0 3 * * *", "2026-01-01 02:59:59.999+01", "2026-01-01 03:00+01"),
        ("0 3 * * *", "2026-01-01 03:00+01", "2026-01-02 03:00+01"),
        ("@monthly", "2026-06-10 12:00+02", "2026-07-01 00:00+02"),
        ("*/20 * * * * *", "2026-01-01 03:00:20+01", "2026-01-01 03:00:40+01"),
        ("0 0 29 2 *", "2026-01-01 00:00+01", "2028-02-29 00:00+01"),
        # The clock skips 02:30.
        ("30 2 * * *", "2026-03-29 01:00+01", "2026-03-29 03:00+02"),
        ("5 30 2 * * *", "2026-03-29 03:00:01+02", "2026-03-29 03:00:05+02"),
        # The clock repeats 02:30.
        ("30 2 * * *", "2026-10-25 02:30+02", "2026-10-26 02:30+01"),
        ("30 2 * * *", "2026-10-25 02:10+01", "2026-10-26 02:30+01"),
        ("0 30 2 * * *", "2026-10-25 02:30+02", "2026-10-26 02:30+01"),
        ("30 * * * *", "2026-10-25 02:30+02", "2026-10-25 02:30+01"),
    ],
)
def test_next_time(expression: str, after: str, expected: str) -> None:
    assert CronSchedule(expression, "Europe/Berlin").next_after_ms(unix_ms(after)) == unix_ms(expected)


@pytest.mark.parametrize("expression", ["", "daily", "@reboot", "61 * * * *", "0 0 30 2 *", "0 0 */31 * 1#2"])
def test_invalid_expression_is_rejected(expression: str) -> None:
    with pytest.raises(ValueError, match="invalid cron expression"):
        CronSchedule(expression)


@pytest.mark.parametrize("timezone", ["Mars/Olympus", "Europe", "", "../etc/passwd"])
def test_unknown_time_zone_is_rejected(timezone: str) -> None:
    with pytest.raises(ValueError, match="unknown time zone"):
        CronSchedule("@daily", timezone)


def test_expression_that_only_matches_a_skipped_hour_is_rejected() -> None:
    with pytest.raises(ValueError, match="never matches"):
        CronSchedule("* 2 * 3 0L", "Europe/Berlin")


def test_time_zones_work_without_a_system_database() -> None:
    zoneinfo.reset_tzpath([])
    try:
        schedule = CronSchedule("@daily", "Asia/Kathmandu")
    finally:
        zoneinfo.reset_tzpath()
    assert schedule.next_after_ms(unix_ms("2026-01-01 12:00Z")) == unix_ms("2026-01-02 00:00+05:45")
