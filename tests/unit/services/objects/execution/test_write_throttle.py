"""Tests for `WriteThrottle`, which keeps large commits from delaying small ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, cast

from quorate.services.api import Group, RejectReason, Waiter
from quorate.services.objects.execution.write_throttle import MAX_IN_FLIGHT_BYTES, MAX_QUEUED_BYTES, WriteThrottle
from quorate.services.objects.store.store import ApplyResult

LARGE = MAX_IN_FLIGHT_BYTES


class FakeGroup:
    """A group that records submitted commands in order."""

    def __init__(self) -> None:
        self.submitted: list[tuple[bytes, Waiter]] = []
        self.followers_lag = False

    def followers_caught_up(self) -> bool:
        return not self.followers_lag

    def submit(self, commands: Sequence[bytes], waiters: Sequence[Waiter], term: int | None = None) -> None:
        self.submitted += zip(commands, waiters, strict=True)

    def names(self) -> bytes:
        return bytes([command[0] for command, _ in self.submitted])


class RecordingWaiter:
    """A waiter that records each outcome."""

    def __init__(self) -> None:
        self.outcomes: list[ApplyResult | RejectReason | None] = []

    def on_applied(self, result: ApplyResult) -> None:
        self.outcomes.append(result)

    def on_rejected(self, reason: RejectReason) -> None:
        self.outcomes.append(reason)

    def on_outcome_unknown(self) -> None:
        self.outcomes.append(None)


def make_throttle(on_drained: Callable[[], None] = lambda: None) -> tuple[FakeGroup, WriteThrottle]:
    group = FakeGroup()
    return group, WriteThrottle(cast(Group, group), on_drained)


def test_small_commits_overtake_queued_large_ones() -> None:
    group, throttle = make_throttle()
    recorder = RecordingWaiter()
    for name in b"ABC":
        throttle.submit(bytes([name]) * LARGE, recorder)
    throttle.submit(b"d", recorder)
    assert group.names() == b"Ad"
    completions: list[Callable[[Any], None]] = [
        lambda large: large.on_applied(7),
        lambda large: large.on_rejected(RejectReason.DISK_FULL),
        lambda large: large.on_outcome_unknown(),
    ]
    for complete, names in zip(completions, (b"AdB", b"AdBC", b"AdBC"), strict=True):
        complete(next(waiter for _, waiter in reversed(group.submitted) if waiter is not recorder))
        assert group.names() == names
    assert recorder.outcomes == [7, RejectReason.DISK_FULL, None]


def test_dependent_commit_does_not_overtake_a_large_one() -> None:
    group, throttle = make_throttle()
    for name in b"AB":
        throttle.submit(bytes([name]) * LARGE, RecordingWaiter())
    throttle.submit(b"c", RecordingWaiter(), is_dependent=True)
    assert group.names() == b"A"
    group.submitted[0][1].on_applied(1)
    group.submitted[1][1].on_applied(2)
    assert group.names() == b"ABc"


def test_throttle_is_overloaded_until_its_queue_drains() -> None:
    overloaded_at_drain: list[bool] = []
    group, throttle = make_throttle(lambda: overloaded_at_drain.append(throttle.is_overloaded()))
    for _ in range(MAX_QUEUED_BYTES // LARGE + 2):
        assert not throttle.is_overloaded()
        throttle.submit(bytes(LARGE), RecordingWaiter())
    assert throttle.is_overloaded()
    group.submitted[0][1].on_applied(1)
    group.submitted[1][1].on_applied(2)
    assert overloaded_at_drain == [False]


def test_commit_of_many_rows_waits_until_followers_apply_the_previous_one() -> None:
    group, throttle = make_throttle()
    for name in (b"a", b"b"):
        throttle.submit(name, RecordingWaiter(), rows=1_000)
    group.followers_lag = True
    group.submitted[0][1].on_applied(1)
    throttle.submit(b"c", RecordingWaiter(), rows=2)
    assert group.names() == b"ac"
    group.followers_lag = False
    throttle.resume()
    assert group.names() == b"acb"
