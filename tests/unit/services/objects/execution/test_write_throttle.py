"""Large commits do not hold up small ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from quorate.services.api import Group, Refused, Waiter
from quorate.services.objects.execution.write_throttle import MAX_UNDER_WAY_BYTES, MAX_WAITING_BYTES, Submissions
from quorate.services.objects.store.store import Result

LARGE = MAX_UNDER_WAY_BYTES


class Log:
    """A group that keeps what was submitted, in order."""

    def __init__(self) -> None:
        self.submitted: list[tuple[bytes, Waiter]] = []
        self.others_lag = False

    def is_followed(self) -> bool:
        return not self.others_lag

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], generation: int | None = None) -> None:
        self.submitted += zip(commands, waiters, strict=True)

    def names(self) -> bytes:
        return bytes([command[0] for command, _ in self.submitted])


class Told:
    def __init__(self) -> None:
        self.outcomes: list[Result | Refused | None] = []

    def applied(self, result: Result) -> None:
        self.outcomes.append(result)

    def refused(self, why: Refused) -> None:
        self.outcomes.append(why)

    def lost(self) -> None:
        self.outcomes.append(None)


def make(relieved: Callable[[], None] = lambda: None) -> tuple[Log, Submissions]:
    log = Log()
    return log, Submissions(cast(Group, log), relieved)


def test_small_commits_come_between_large_ones() -> None:
    log, submissions = make()
    told = Told()
    for name in b"ABC":
        submissions.submit(bytes([name]) * LARGE, told)
    submissions.submit(b"d", told)
    assert log.names() == b"Ad"
    ends: list[Callable[[Any], None]] = [
        lambda large: large.applied(7),
        lambda large: large.refused(Refused.DISK_FULL),
        lambda large: large.lost(),
    ]
    for end, names in zip(ends, (b"AdB", b"AdBC", b"AdBC"), strict=True):
        end(next(waiter for _, waiter in reversed(log.submitted) if waiter is not told))
        assert log.names() == names
    assert told.outcomes == [7, Refused.DISK_FULL, None]


def test_a_commit_that_rests_on_a_large_one_does_not_overtake_it() -> None:
    log, submissions = make()
    for name in b"AB":
        submissions.submit(bytes([name]) * LARGE, Told())
    submissions.submit(b"c", Told(), follows=True)
    assert log.names() == b"A"
    log.submitted[0][1].applied(1)
    log.submitted[1][1].applied(2)
    assert log.names() == b"ABc"


def test_no_more_calls_are_taken_while_much_waits() -> None:
    relieved: list[bool] = []
    log, submissions = make(lambda: relieved.append(submissions.is_congested()))
    for _ in range(MAX_WAITING_BYTES // LARGE + 2):
        assert not submissions.is_congested()
        submissions.submit(bytes(LARGE), Told())
    assert submissions.is_congested()
    log.submitted[0][1].applied(1)
    log.submitted[1][1].applied(2)
    assert relieved == [False]


def test_a_commit_of_many_rows_waits_until_all_nodes_have_applied_the_last() -> None:
    log, submissions = make()
    for name in (b"a", b"b"):
        submissions.submit(name, Told(), rows=1_000)
    log.others_lag = True
    log.submitted[0][1].applied(1)
    submissions.submit(b"c", Told(), rows=2)
    assert log.names() == b"ac"
    log.others_lag = False
    submissions.resume()
    assert log.names() == b"acb"
