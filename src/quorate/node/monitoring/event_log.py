"""What happened to the cluster lately, as this node saw it: for the console's time line.

Why another node leads is told from what was seen just before: its predecessor said that it stops, the connection to it
was lost, or it was not heard for too long.  A leader that hands over knows its reason better, and says it behind that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from quorate.consensus.api.replica import Leadership, NodeId

MAX_HAPPENINGS: Final = 200
MAX_SAMPLES: Final = 120
SAMPLE_INTERVAL_MS: Final = 5_000
"""Ten minutes are kept."""
NOBODY: Final = -1


class Happening(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """`what` it was:

    started, found, lost, stops    a node: this one; a peer was connected, was lost, said that it stops
    led, handed                    `node` leads `service`; the former leader knows why
    added, promoted, removed       a member
    slow                           `why`: disk or loop; so slow that others may soon take this node for gone
    """

    at_ms: int
    """Unix time by this node's clock.  No two of one node have the same."""
    what: str = msgspec.field(name="what")
    service: str = ""
    node: NodeId = NOBODY
    generation: int = 0
    former: NodeId = msgspec.field(default=NOBODY, name="former")
    """Who led before."""
    why: str = msgspec.field(default="", name="why")
    """Of `led`: first, stops, lost, silent, yields, again.  Of `handed`: one of `metrics.HANDOVER_REASONS`."""
    took_ms: int = 0
    """So long nobody led, or something stood still."""


class Sample(msgspec.Struct, frozen=True, gc=False):
    """Counts since the node started, so that a page that is opened has a past to draw."""

    at_ms: int
    requests: dict[str, int]
    """By service."""
    syncs: int
    sync_s: float


class Chronicle:
    """Keeps the last of both."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self.happenings: deque[Happening] = deque(maxlen=MAX_HAPPENINGS)
        self.samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self.heard: Callable[[], None] = lambda: None
        """Called after each that is noted."""
        self._leaders: dict[str, tuple[NodeId, int]] = {}
        """Service -> the last leader, and its generation."""
        self._leaderless_ms: dict[str, int] = {}
        self._gone: dict[NodeId, str] = {}
        """Peers that are not there -> why."""
        self._members: dict[NodeId, bool] = {}
        """-> whether it votes."""

    def note(
        self,
        what: str,
        service: str = "",
        node: NodeId = NOBODY,
        generation: int = 0,
        former: NodeId = NOBODY,
        why: str = "",
        took_ms: int = 0,
    ) -> None:
        last_ms = self.happenings[-1].at_ms if self.happenings else 0
        at_ms = max(self._wall_ms(), last_ms + 1)
        self.happenings.append(Happening(at_ms, what, service, node, generation, former, why, took_ms))
        self.heard()

    def since(self, at_ms: int) -> list[Happening]:
        return [happening for happening in self.happenings if happening.at_ms > at_ms]

    # --- nodes -------------------------------------------------------------------------------

    def found(self, peer: NodeId) -> None:
        self._gone.pop(peer, None)
        self.note("found", node=peer)

    def lost(self, peer: NodeId) -> None:
        if peer not in self._gone:
            self._gone[peer] = "lost"
            self.note("lost", node=peer)

    def stops(self, peer: NodeId) -> None:
        self._gone[peer] = "stops"
        self.note("stops", node=peer)

    def members_changed(self, now: Mapping[NodeId, bool]) -> None:
        """-> whether it votes.  Those with which a cluster is formed are no news."""
        before, self._members = self._members, {**now}
        if not before:
            return
        for node in now.keys() - before.keys():
            self.note("added", node=node)
        for node in before.keys() - now.keys():
            self.note("removed", node=node)
        for node, votes in now.items():
            if votes and before.get(node) is False:
                self.note("promoted", node=node)

    # --- leaders -----------------------------------------------------------------------------

    def led(self, service: str, this_node: NodeId, after: Leadership) -> None:
        """The leadership of a group, as this node sees it, has become another."""
        former = self._leaders.get(service)
        if after.leader is None:
            self._leaderless_ms.setdefault(service, self._wall_ms())
        elif former != (after.leader, after.generation):
            self._leaders[service] = after.leader, after.generation
            since_ms = self._leaderless_ms.pop(service, None)
            took_ms = 0 if since_ms is None or former is None else self._wall_ms() - since_ms
            leader = NOBODY if former is None else former[0]
            why = self._why(leader, after.leader, this_node)
            self.note("led", service, after.leader, after.generation, leader, why, took_ms)
        else:
            self._leaderless_ms.pop(service, None)

    def _why(self, former: NodeId, leader: NodeId, this_node: NodeId) -> str:
        if former == NOBODY:
            return "first"
        if former == leader:
            return "again"
        return "yields" if former == this_node else self._gone.get(former, "silent")
