"""Election timeouts that follow the round trips that the leader measures, between two bounds.

How long a leader may be silent has nothing to do with disks: heartbeats do not wait for them.
An election does.  The candidate syncs its vote for itself, then the voters sync theirs, and
each may first have to wait for a sync that is under way.  So an election gets the time of four
syncs, as long as the last one here took, where that is more than an election timeout.

A candidate cannot measure the voters' disks. If its own disk is fast and theirs are slow, it
would abandon every election just before the votes arrive, and its next request would keep the
voters from starting their own. So each election that times out doubles the time allowed for
the next one, until the group has a leader again.
"""

from __future__ import annotations

from typing import Final

ROUND_TRIPS: Final = 20
"""An election timeout is this many round trips, so that a few late or lost heartbeats elect nobody."""
ELECTION_SYNCS: Final = 4
MAX_ROUND_TRIP_MS: Final = 1 << 20
"""More than this in a message is nonsense."""


class Timing:
    """What a server knows of the group's round trip: by measuring while it leads, from its leader otherwise.

    It is kept through changes of role, since who stands is to be as patient as it was.
    """

    __slots__ = (
        "_backoff",
        "_peak_ms",
        "_smoothed_ms",
        "election_timeout_ms",
        "max_election_timeout_ms",
        "min_election_timeout_ms",
        "round_trip_ms",
        "sync_ms",
    )

    def __init__(self, min_election_timeout_ms: int, max_election_timeout_ms: int) -> None:
        self.min_election_timeout_ms = min_election_timeout_ms
        self.max_election_timeout_ms = max(min_election_timeout_ms, max_election_timeout_ms)
        self.election_timeout_ms = min_election_timeout_ms
        """The one in effect."""
        self.round_trip_ms = 0
        """What is told to followers."""
        self.sync_ms = 0
        """How long the last sync took here."""
        self._smoothed_ms = 0.0
        self._peak_ms = 0
        self._backoff = 1
        """The minimum number of election timeouts allowed for the next election."""

    def patience(self) -> int:
        """How many election timeouts an election gets."""
        wanted_ms = max(ELECTION_SYNCS * self.sync_ms, self._backoff * self.election_timeout_ms)
        return max(1, min(wanted_ms, self.max_election_timeout_ms) // self.election_timeout_ms)

    def election_timed_out(self) -> None:
        """Double the time allowed for the next election. Not called for pre-votes, which wait for no disk."""
        self._backoff = 2 * self.patience()

    def leader_elected(self) -> None:
        """Reset the election backoff."""
        self._backoff = 1

    def measured(self, round_trip_ms: int) -> None:
        """A quorum answered a leader's round.

        Rounds without an answer say nothing: who lost touch must not grow patient with itself.
        """
        if round_trip_ms > self._peak_ms:
            self._peak_ms = round_trip_ms

    def heartbeat(self) -> None:
        """Once per heartbeat of a leader: go half way up to the longest round since the last, an eighth down to it.

        By time and not by rounds, of which there are thousands a second under load.  One
        round that was late counts half, and is forgotten within seconds.
        """
        difference = self._peak_ms - self._smoothed_ms
        self._adopt(self._smoothed_ms + difference / (2 if difference > 0 else 8))
        self._peak_ms = 0

    def told(self, round_trip_ms: int) -> bool:
        """The leader says what it measured; whether that changes the election timeout."""
        return round_trip_ms != self.round_trip_ms and self._adopt(float(round_trip_ms))

    def _adopt(self, round_trip_ms: float) -> bool:
        former_ms = self.election_timeout_ms
        self._smoothed_ms = round_trip_ms
        self.round_trip_ms = round(round_trip_ms)
        wanted_ms = int(ROUND_TRIPS * round_trip_ms)
        self.election_timeout_ms = min(max(wanted_ms, self.min_election_timeout_ms), self.max_election_timeout_ms)
        return self.election_timeout_ms != former_ms
