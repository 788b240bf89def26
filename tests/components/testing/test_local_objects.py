"""Tests for local objects with a key, and for `scheduled_tasks`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import quorate
from quorate.testing import ScheduledTask, as_caller, scheduled_tasks


@dataclass
class Note:
    text: str
    written_at: datetime


class Diary(quorate.Object):
    pages: int = 0

    def _add(self, note: Note, *, copies: int = 1) -> None: ...


@quorate.transaction
async def archive(t: quorate.Transaction, year: int) -> None: ...


def test_tasks_are_shown_as_the_values_that_were_passed() -> None:
    diary, note = Diary(key="a/b ü", pages=3), Note("hello", quorate.now())
    diary.later(0.5, name="add").call(Diary._add, diary.key, note)
    diary.later(timedelta(minutes=1)).run(archive, year=2020)
    diary.later().post("https://example.com/a", {"pages": diary.pages}, {"X-Trace": "7"})
    diary.later().post("https://example.com/b")
    diary.later(name="add").cancel()
    assert scheduled_tasks(diary) == [
        ScheduledTask(delay=0.5, name="add", method=Diary._add, key="a/b ü", arguments={"note": note}),
        ScheduledTask(delay=60, method=archive, arguments={"year": 2020}),
        ScheduledTask(url="https://example.com/a", body={"pages": 3}, headers={"X-Trace": "7"}),
        ScheduledTask(url="https://example.com/b"),
        ScheduledTask(name="add", cancel=True),
    ]
    assert repr(scheduled_tasks(diary)[1]) == "ScheduledTask(delay=60.0, method=archive, arguments={'year': 2020})"


def test_arguments_that_a_server_would_reject_are_reported() -> None:
    diary = Diary(key="ann")
    year: Any = "last"
    diary.later().run(archive, year)
    with pytest.raises(TypeError, match="archive has invalid arguments"):
        scheduled_tasks(diary)


def test_caller_is_set_inside_the_block() -> None:
    diary = Diary(key="ann")
    with as_caller("bob"):
        inside = diary.caller
    assert (inside, diary.caller) == ("bob", None)


def test_now_is_the_system_clock_without_a_server() -> None:
    assert datetime.now(UTC) <= quorate.now() <= datetime.now(UTC)
