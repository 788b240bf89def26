"""Keeps the recent cluster events and load samples that this node observed, for the console's timeline.

The reason for a leader change is inferred from earlier events: the previous leader announced its shutdown, its
connection was lost, or it was silent for too long. A leader that transfers leadership knows the exact reason, and
records it in a separate event afterwards.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from quorate.consensus.api.replica import Leadership, NodeId

MAX_EVENTS: Final = 200
MAX_SAMPLES: Final = 120
SAMPLE_INTERVAL_MS: Final = 5_000
"""With `MAX_SAMPLES`, this covers ten minutes."""
NO_NODE: Final = -1

# Event kinds. Nodes exchange these values and the console reads them, so they must not change.
EVENT_PEER_CONNECTED: Final = "peer_connected"
"""The peer `node` connected."""
EVENT_PEER_DISCONNECTED: Final = "peer_disconnected"
"""The connection to the peer `node` was lost."""
EVENT_PEER_STOPPING: Final = "peer_stopping"
"""The peer `node` announced its shutdown."""
EVENT_LEADER_ELECTED: Final = "leader_elected"
"""`node` became the leader of `service`. The reason is one of the `REASON_*` constants."""
EVENT_LEADERSHIP_TRANSFERRED: Final = "leadership_transferred"
"""This node transferred the leadership of `service` to `node`. The reason is one of `metrics.TRANSFER_REASONS`."""
EVENT_MEMBER_ADDED: Final = "member_added"
"""`node` joined the cluster."""
EVENT_MEMBER_PROMOTED: Final = "member_promoted"
"""The learner `node` became a voter."""
EVENT_MEMBER_REMOVED: Final = "member_removed"
"""`node` was removed from the cluster."""
EVENT_STALL: Final = "stall"
"""This node stalled long enough to risk an election. The reason is the value of a `StallCause`."""

# Reasons for `EVENT_LEADER_ELECTED`. These values must not change either.
REASON_FIRST_LEADER: Final = "first_leader"
"""This node knows of no previous leader."""
REASON_REELECTED: Final = "reelected"
"""The previous leader was elected again in a new term."""
REASON_STEPPED_DOWN: Final = "stepped_down"
"""This node was the previous leader."""
REASON_LEADER_STOPPED: Final = "leader_stopped"
"""The previous leader announced its shutdown."""
REASON_LEADER_DISCONNECTED: Final = "leader_disconnected"
"""The connection to the previous leader was lost."""
REASON_LEADER_TIMED_OUT: Final = "leader_timed_out"
"""This node saw neither a shutdown nor a lost connection, so the leader timed out or transferred its role."""


class ClusterEvent(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """An event on the console's timeline, such as a leader change, a lost peer or a stall.

    `kind` and `reason` are plain strings, because a peer that runs another version may send unknown values.
    """

    at_ms: int
    """Unix time in milliseconds on this node's clock. It is unique among the node's events."""
    kind: str
    """One of the `EVENT_*` constants."""
    service: str = ""
    node: NodeId = NO_NODE
    term: int = 0
    previous_leader: NodeId = NO_NODE
    """The previous leader, for `EVENT_LEADER_ELECTED`."""
    reason: str = ""
    """The cause of an election, transfer or stall. The `EVENT_*` constants document the possible values."""
    duration_ms: int = 0
    """How long the group had no leader, or how long the stall lasted."""


class LoadSample(msgspec.Struct, frozen=True, gc=False):
    """A periodic sample of a node's cumulative request and fsync counters, for the history in the console's charts."""

    at_ms: int
    requests: dict[str, int]
    """The number of requests, by service."""
    syncs: int
    sync_s: float


class EventLog:
    """A node's bounded in-memory history of cluster events and load samples, for the web console's timeline."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self.events: deque[ClusterEvent] = deque(maxlen=MAX_EVENTS)
        self.samples: deque[LoadSample] = deque(maxlen=MAX_SAMPLES)
        self._listeners: list[Callable[[], None]] = []
        self._leaders: dict[str, tuple[NodeId, int]] = {}
        """The last known leader and its term, by service."""
        self.leaderless_since_ms: dict[str, int] = {}
        self._absent_peers: dict[NodeId, str] = {}
        """Maps each absent peer to `REASON_LEADER_DISCONNECTED` or `REASON_LEADER_STOPPED`, in case it was a leader."""
        self._members: dict[NodeId, bool] = {}
        """Maps each member to whether it is a voter."""

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each event is recorded."""
        self._listeners.append(listener)

    def record(
        self,
        kind: str,
        service: str = "",
        node: NodeId = NO_NODE,
        term: int = 0,
        previous_leader: NodeId = NO_NODE,
        reason: str = "",
        duration_ms: int = 0,
    ) -> None:
        """Append a `ClusterEvent` with a unique timestamp, and call the listeners."""
        last_ms = self.events[-1].at_ms if self.events else 0
        at_ms = max(self._wall_ms(), last_ms + 1)
        self.events.append(ClusterEvent(at_ms, kind, service, node, term, previous_leader, reason, duration_ms))
        for listener in self._listeners:
            listener()

    def events_since(self, at_ms: int) -> list[ClusterEvent]:
        return [event for event in self.events if event.at_ms > at_ms]

    # --- peers and membership ----------------------------------------------------------------

    def on_peer_connected(self, peer: NodeId) -> None:
        self._absent_peers.pop(peer, None)
        self.record(EVENT_PEER_CONNECTED, node=peer)

    def on_peer_lost(self, peer: NodeId) -> None:
        if peer not in self._absent_peers:
            self._absent_peers[peer] = REASON_LEADER_DISCONNECTED
            self.record(EVENT_PEER_DISCONNECTED, node=peer)

    def on_peer_stopping(self, peer: NodeId) -> None:
        self._absent_peers[peer] = REASON_LEADER_STOPPED
        self.record(EVENT_PEER_STOPPING, node=peer)

    def on_members_changed(self, members: Mapping[NodeId, bool]) -> None:
        """Record the differences from the previous membership. The initial membership produces no events.

        `members` maps each member to whether it is a voter.
        """
        before, self._members = self._members, {**members}
        if not before:
            return
        for node in members.keys() - before.keys():
            self.record(EVENT_MEMBER_ADDED, node=node)
        for node in before.keys() - members.keys():
            self.record(EVENT_MEMBER_REMOVED, node=node)
        for node, is_voter in members.items():
            if is_voter and before.get(node) is False:
                self.record(EVENT_MEMBER_PROMOTED, node=node)

    # --- leadership --------------------------------------------------------------------------

    def on_leadership_changed(self, service: str, this_node: NodeId, after: Leadership) -> None:
        """Record an event if the group has a new leader or term, including how long it had no leader."""
        previous = self._leaders.get(service)
        if after.leader is None:
            self.leaderless_since_ms.setdefault(service, self._wall_ms())
        elif previous != (after.leader, after.term):
            self._leaders[service] = after.leader, after.term
            since_ms = self.leaderless_since_ms.pop(service, None)
            leaderless_ms = 0 if since_ms is None or previous is None else self._wall_ms() - since_ms
            previous_leader = NO_NODE if previous is None else previous[0]
            reason = self._leader_change_reason(previous_leader, after.leader, this_node)
            self.record(EVENT_LEADER_ELECTED, service, after.leader, after.term, previous_leader, reason, leaderless_ms)
        else:
            self.leaderless_since_ms.pop(service, None)

    def _leader_change_reason(self, previous_leader: NodeId, leader: NodeId, this_node: NodeId) -> str:
        if previous_leader == NO_NODE:
            return REASON_FIRST_LEADER
        if previous_leader == leader:
            return REASON_REELECTED
        if previous_leader == this_node:
            return REASON_STEPPED_DOWN
        return self._absent_peers.get(previous_leader, REASON_LEADER_TIMED_OUT)
