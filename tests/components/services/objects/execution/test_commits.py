"""Tests that large commits do not delay small ones, unless the small ones depend on them, or overshoot the quota."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, cast

import msgspec

from quorate.node.replication.admission import BACKLOG_BYTES, WINDOW
from quorate.services.objects.execution.commits import COMMIT_FLOW, FutureWaiter, submit_commit
from quorate.services.objects.store.commands import Forget
from quorate.services.objects.store.state import Aborted, AbortReason
from tests.support.fake_groups import FakeGroupBase


def command_with(content: bytes) -> bytes:
    """Return a valid command that ends with `content`."""
    return msgspec.msgpack.encode(Forget((content,)))


class FakeGroup(FakeGroupBase):
    """A group that records the last byte of each admitted command."""

    def __init__(self) -> None:
        self.names = b""
        self.waiters: list[Any] = []

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        self.names += commands[0][-1:]
        self.waiters += waiters

    def commit(self, command: bytes, rows: int = 1, is_dependent: bool = False) -> None:
        submit_commit(cast(Any, self), command_with(command), cast(Any, object()), rows, is_dependent=is_dependent)

    def apply_all(self) -> bytes:
        self.release(self.waiters)
        self.admission.flush()
        return self.names


def test_small_commit_overtakes_large_ones_unless_it_is_dependent() -> None:
    group = FakeGroup()
    for name in (b"A", b"B", b"C"):
        group.commit(name * WINDOW)
    group.commit(b"d", is_dependent=True)
    group.commit(b"e")
    assert [group.names, group.apply_all(), group.apply_all()] == [b"Ae", b"AeB", b"AeBCd"]


def test_commits_are_backlogged_until_their_queue_drains() -> None:
    group, resumed = FakeGroup(), list[int]()
    for _ in range(BACKLOG_BYTES // WINDOW + 1):
        assert not group.defer_if_backlogged(COMMIT_FLOW, lambda: resumed.append(0))
        group.commit(bytes(WINDOW))
    assert group.defer_if_backlogged(COMMIT_FLOW, lambda: resumed.append(group.admission.queued_bytes))
    while group.admission.queued_bytes:
        group.apply_all()
    assert len(resumed) == 1 and 0 < resumed[0] < BACKLOG_BYTES // 2


def test_commit_of_many_rows_waits_for_the_previous_one() -> None:
    group = FakeGroup()
    for name in (b"a", b"b"):
        group.commit(name, rows=1_000)
    group.commit(b"c", rows=2)
    assert [group.names, group.apply_all()] == [b"ac", b"acb"]


def test_queued_commits_are_aborted_once_the_quota_is_reached() -> None:
    async def check() -> None:
        group, waiters = FakeGroup(), [FutureWaiter() for _ in range(4)]
        for name, waiter in zip((b"A", b"B", b"C"), waiters, strict=False):
            submit_commit(
                cast(Any, group), command_with(name * WINDOW), waiter, 1, is_over_quota=lambda: len(group.names) >= 2
            )
        submit_commit(cast(Any, group), command_with(b"D" * WINDOW), waiters[3], 1, is_over_quota=lambda: False)
        assert [group.apply_all(), group.apply_all()] == [b"AB", b"ABD"]
        assert waiters[2].future.result() == Aborted(AbortReason.OVER_QUOTA)

    asyncio.run(check())
