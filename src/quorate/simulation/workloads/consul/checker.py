"""Checks the sessions, locks and result indexes that the Consul workload's clients observed.

All times are true times. A request takes effect between the time when it was sent and the time when its response
arrived, and each check assumes the instant that favors the server.

- "session lifetime": A session lasts for twice its TTL after a confirmed renewal was sent, unless it is destroyed or
  bound to an agent that can fail.
- "mutual exclusion" and "lock delay": Of two sessions that held a lock, one can have lost it before the other got it.
  If the first did not release the lock, its lock delay can have passed as well.
- "missed change": All responses for one path with the same index have the same body, on any node. Otherwise a query
  that blocks on that index would sleep through the change.
- "index order": A linearizable read never has a lower index than a read that completed before it started.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, combinations
from typing import Final

from quorate.simulation.runtime.violation import Violation

TTL_FACTOR: Final = 2
"""Consul ends a session after this multiple of its TTL."""
CLOCK_MARGIN: Final = 0.95
"""The fraction of a duration that must pass in true time, because the servers' clocks may run fast."""


@dataclass(slots=True)
class SessionRecord:
    """What the owner of a session knows about its lifetime."""

    id: str
    client: str
    ttl_s: float
    lock_delay_s: float
    renewed_s: float
    """When the latest successful renewal, or the request that created the session, was sent."""
    is_bound: bool = False
    """Whether the session ends when its node fails, which can happen at any time."""
    destroyed_s: float = math.inf
    """When the first request to destroy the session was sent."""
    seen_ended_s: float = math.inf
    """When the first response arrived that showed that the session had ended."""

    def earliest_end_s(self) -> float:
        lifetime_s = 0.0 if self.is_bound else TTL_FACTOR * self.ttl_s * CLOCK_MARGIN
        return min(self.destroyed_s, self.renewed_s + lifetime_s)


@dataclass(slots=True)
class Hold:
    """The period in which a session held a lock. A session holds each lock at most once."""

    lock: str
    session: SessionRecord
    acquired_s: float
    """When the response arrived that granted the lock."""
    confirmed_s: float
    """When the latest request was sent that found the session to be the holder."""
    released_s: float = math.inf
    """When the first request to release the lock was sent."""

    def earliest_free_s(self, *, with_delay: bool) -> float:
        """Return the earliest time at which another session can have acquired the lock."""
        delay_s = self.session.lock_delay_s * CLOCK_MARGIN if with_delay else 0.0
        return min(self.released_s, max(self.confirmed_s, self.session.earliest_end_s()) + delay_s)


@dataclass(frozen=True, slots=True)
class IndexedRead:
    """A response with an `X-Consul-Index` header."""

    client: str
    sent_s: float
    received_s: float
    index: int
    body: bytes
    is_linearizable: bool


@dataclass(slots=True)
class ConsulHistory:
    """The observations of all clients, except for the operations that go to the linearizability checker."""

    sessions: list[SessionRecord] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    reads: defaultdict[str, list[IndexedRead]] = field(default_factory=lambda: defaultdict(list))
    """The reads of each path, in the order in which their responses arrived."""

    def violations(self) -> Iterator[Violation]:
        yield from _check_sessions(self.sessions)
        yield from _check_holds(self.holds)
        for path, reads in self.reads.items():
            yield from _check_bodies(path, reads)
            yield from _check_index_order(path, reads)


def _check_sessions(sessions: Sequence[SessionRecord]) -> Iterator[Violation]:
    for session in sessions:
        if session.seen_ended_s < session.earliest_end_s():
            text = (
                f"session {session.id} with a TTL of {session.ttl_s} s had ended at {session.seen_ended_s:.3f} s, "
                f"although a request sent at {session.renewed_s:.3f} s created or renewed it"
            )
            yield Violation("session lifetime", text, session.client, session.seen_ended_s)


def _check_holds(holds: Sequence[Hold]) -> Iterator[Violation]:
    for first, second in combinations(sorted(holds, key=lambda hold: hold.acquired_s), 2):
        if first.lock != second.lock:
            continue
        for check, with_delay in (("mutual exclusion", False), ("lock delay", True)):
            free_s = first.earliest_free_s(with_delay=with_delay)
            if second.acquired_s < free_s and first.acquired_s < second.earliest_free_s(with_delay=with_delay):
                text = (
                    f"session {second.session.id} had acquired {second.lock} at {second.acquired_s:.3f} s, but session "
                    f"{first.session.id} of {first.session.client}, with a lock delay of {first.session.lock_delay_s} "
                    f"s, blocked it from {first.acquired_s:.3f} s until at least {free_s:.3f} s"
                )
                yield Violation(check, text, second.session.client, second.acquired_s)
                break


def _check_bodies(path: str, reads: Sequence[IndexedRead]) -> Iterator[Violation]:
    first_by_index: dict[int, IndexedRead] = {}
    for read in reads:
        first = first_by_index.setdefault(read.index, read)
        if first.body != read.body:
            text = f"{path} returned {first.body!r} and then {read.body!r}, both with index {read.index}"
            yield Violation("missed change", text, read.client, read.received_s)


def _check_index_order(path: str, reads: Sequence[IndexedRead]) -> Iterator[Violation]:
    reads = sorted(reads, key=lambda read: read.received_s)
    received_s = [read.received_s for read in reads]
    highest = [*accumulate((read.index for read in reads), max, initial=1)]
    for read in reads:
        floor = highest[bisect_left(received_s, read.sent_s)] if read.is_linearizable else 1
        if read.index < floor:
            text = f"{path} returned index {read.index} at {read.received_s:.3f} s, expected at least {floor}"
            yield Violation("index order", text, read.client, read.received_s)
