"""Bounds on the cluster's revision at any given time, derived from the revisions that clients observed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator

from quorate.checking.etcd.descriptions import is_change
from quorate.checking.etcd.records import History


class RevisionBounds:
    """Computes lower and upper bounds on the committed revision at a given time from an etcd history.

    A member reports only revisions that it has applied, and every applied revision is committed.
    """

    def __init__(self, history: History) -> None:
        self._times: list[float] = []
        self._revisions: list[int] = []
        """Parallel to `_times`. Both lists are ascending."""
        highest = 0
        for at, revision in sorted(_observed_revisions(history)):
            if revision > highest:
                highest = revision
                self._times.append(at)
                self._revisions.append(revision)
        self.latest = highest
        """The highest revision that any client observed."""
        changes = sorted((call.invoked_at, call.revision) for call in history.calls if is_change(call))
        self._change_times = [at for at, _ in changes]
        self._min_later_revisions: list[int] = []
        """Parallel to `_change_times`: the lowest revision among that change and all changes invoked later."""
        lowest = highest + 1
        for _, revision in reversed(changes):
            lowest = min(lowest, revision)
            self._min_later_revisions.append(lowest)
        self._min_later_revisions.reverse()

    def lower_bound(self, time: float) -> int:
        """Return the highest revision observed before `time`.

        A linearizable request sent then must not see an older one.
        """
        index = bisect_left(self._times, time)
        return self._revisions[index - 1] if index else 0

    def first_seen(self, revision: int) -> float:
        """Return the earliest time at which a client observed `revision` or a later one."""
        return self._times[bisect_left(self._revisions, revision)]

    def upper_bound(self, time: float) -> int:
        """Return the highest revision that can exist at `time`, which is below that of every change invoked later."""
        index = bisect_left(self._change_times, time)
        return self._min_later_revisions[index] - 1 if index < len(self._min_later_revisions) else self.latest


def _observed_revisions(history: History) -> Iterator[tuple[float, int]]:
    """Yield `(time, revision)` for every response to a call, keep-alive or watch."""
    for call in history.calls:
        if call.response is not None and call.returned_at is not None:
            yield call.returned_at, call.revision
    for keep_alive in history.keep_alives:
        yield keep_alive.returned_at, keep_alive.revision
    for watch in history.watches:
        for delivery in watch.deliveries:
            response = delivery.response
            last_event_revision = response.events[-1].kv.mod_revision if response.events else 0
            yield delivery.at, max(response.header.revision, last_event_revision)
