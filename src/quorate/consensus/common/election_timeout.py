"""Adapts the election timeout to the measured round-trip and disk sync times, and backs off after failed elections.

A round trip has two parts. The *latency* of the network is the shortest recent round trip. It delays all heartbeats
alike, so it barely extends the timeout. The rest is time spent in queues. That indicates a busy machine, which may soon
stall for much longer, so it counts twentyfold. TCP's retransmission timeout also weights the variation more than the
mean (RFC 6298). By default, a steady round trip of 80 ms gives a timeout of 460 ms, and one that varies between 1 ms
and 80 ms gives 1.6 s.

The time that a leader may be silent does not depend on disks, because heartbeats do not wait for them. The duration of
an election does. The candidate syncs its own vote, then the voters sync theirs, and each may first have to wait for a
sync that is already in progress. An election is therefore allowed four times the duration of the last local sync, if
that is longer than an election timeout.

A candidate cannot measure the voters' disks. If its own disk is fast and theirs are slow, it would abandon every
election just before the votes arrive, and its next request would keep the voters from starting their own. So each
election that times out doubles the time allowed for the next one, until the group has a leader again.

Both extensions end at the maximum election timeout, so that one stalled sync or a few lost messages do not delay a
failover for long. Only a disk that is slow in consecutive syncs extends an election beyond it. Otherwise, every
election would time out if two syncs took longer than the maximum.
"""

from __future__ import annotations

from collections import deque
from typing import Final

QUEUEING_FACTOR: Final = 20
LATENCY_FACTOR: Final = 2
"""An election takes two round trips, and so does a follower's linearizable read if it needs a heartbeat round."""
LATENCY_WINDOW: Final = 16
"""The number of heartbeats for which a delay must persist to count as latency. An idle group sleeps after 18."""
SYNCS_PER_ELECTION: Final = 4
MIN_SYNCS_PER_ELECTION: Final = 3
"""The number of consistently slow syncs that an election may take, even beyond the maximum election timeout."""
MAX_EXTENSION_MS: Final = 1 << 20
"""A message that extends the election timeout by more is invalid."""


class AdaptiveElectionTimeout:
    """Derives the election timeout from the round-trip time, and extends elections after slow syncs or failures.

    The leader measures the round-trip time and sends the result to its followers. The timeout survives role changes, so
    that a candidate uses the same one that it used as a follower.
    """

    __slots__ = (
        "_backoff",
        "_peak_ms",
        "_recent_shortest_ms",
        "_shortest_ms",
        "_smoothed_ms",
        "_sustained_sync_ms",
        "_sync_ms",
        "election_timeout_ms",
        "extension_ms",
        "max_election_timeout_ms",
        "min_election_timeout_ms",
    )

    def __init__(self, min_election_timeout_ms: int, max_election_timeout_ms: int) -> None:
        self.min_election_timeout_ms = min_election_timeout_ms
        self.max_election_timeout_ms = max(min_election_timeout_ms, max_election_timeout_ms)
        self.election_timeout_ms = min_election_timeout_ms
        """The election timeout that is currently in effect."""
        self.extension_ms = 0
        """The time by which a leader tells its followers to extend their minimum election timeout."""
        self._sync_ms = 0
        """The duration of the last local disk sync."""
        self._sustained_sync_ms = 0
        """The shorter of the last two syncs, but at most the maximum election timeout."""
        self._smoothed_ms = 0.0
        self._peak_ms = 0
        self._shortest_ms = MAX_EXTENSION_MS
        self._recent_shortest_ms = deque([0], LATENCY_WINDOW)
        """The shortest round of each recent heartbeat interval."""
        self._backoff = 1
        """The minimum number of election timeouts allowed for the next election."""

    def election_multiplier(self) -> int:
        """Return the number of election timeouts that an election may take."""
        target_ms = max(SYNCS_PER_ELECTION * self._sync_ms, self._backoff * self.election_timeout_ms)
        limit_ms = max(self.max_election_timeout_ms, MIN_SYNCS_PER_ELECTION * self._sustained_sync_ms)
        return max(1, min(target_ms, limit_ms) // self.election_timeout_ms)

    def record_sync(self, sync_ms: int) -> None:
        """Record the duration of a local disk sync."""
        self._sustained_sync_ms = min(sync_ms, self._sync_ms, self.max_election_timeout_ms)
        self._sync_ms = sync_ms

    def on_election_timeout(self) -> None:
        """Double the time allowed for the next election. Not called for pre-votes, which wait for no disk."""
        self._backoff = 2 * self.election_multiplier()

    def on_leader_elected(self) -> None:
        """Reset the election backoff."""
        self._backoff = 1

    def record_round_trip(self, round_trip_ms: int) -> None:
        """Record the time that a quorum took to acknowledge a heartbeat round.

        Unacknowledged rounds are not recorded, so a partitioned leader does not extend its own timeout.
        """
        if round_trip_ms > self._peak_ms:
            self._peak_ms = round_trip_ms
        if round_trip_ms < self._shortest_ms:
            self._shortest_ms = round_trip_ms

    def on_heartbeat(self) -> None:
        """Update the round-trip estimate from the longest round since the previous heartbeat.

        The estimate moves half of the way toward a higher sample and an eighth of the way toward a lower one. A single
        slow round therefore counts half and decays within seconds. The update runs once per heartbeat instead of once
        per round, because there are thousands of rounds per second under load.
        """
        difference = self._peak_ms - self._smoothed_ms
        self._smoothed_ms += difference / (2 if difference > 0 else 8)
        self._recent_shortest_ms.append(self._shortest_ms)
        self._peak_ms, self._shortest_ms = 0, MAX_EXTENSION_MS
        extension_ms = int(QUEUEING_FACTOR * self._smoothed_ms) - self.min_election_timeout_ms
        if extension_ms > 0:
            latency_ms = min(self._recent_shortest_ms)
            queueing_ms = max(self._smoothed_ms - latency_ms, 0.0)
            extension_ms = min(extension_ms, LATENCY_FACTOR * latency_ms + int(QUEUEING_FACTOR * queueing_ms))
        self._set_extension(extension_ms)

    def adopt_extension(self, extension_ms: int) -> bool:
        """Adopt the leader's extension, and return whether the election timeout changed."""
        if extension_ms == self.extension_ms:
            return False
        previous_ms = self.election_timeout_ms
        self._set_extension(extension_ms)
        # If this node becomes the leader, it starts from the same timeout.
        self._smoothed_ms = self.election_timeout_ms / QUEUEING_FACTOR
        return self.election_timeout_ms != previous_ms

    def _set_extension(self, extension_ms: int) -> None:
        self.extension_ms = min(max(extension_ms, 0), self.max_election_timeout_ms - self.min_election_timeout_ms)
        self.election_timeout_ms = self.min_election_timeout_ms + self.extension_ms
