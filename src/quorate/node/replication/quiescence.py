"""Puts idle consensus groups to sleep, so that they cost no timers and no messages.

A sleeping replica receives no ticks. In place of the heartbeats of all sleeping groups, each node sends every peer one
`NodeHeartbeat` per interval. CockroachDB calls this quiescence, and TiKV calls it hibernation.

    leader      sends `Sleep` once the group has been idle for `IDLE_MS` and all live peers have its whole log
    follower    sleeps if it is idle and has applied that log, and otherwise responds with `WakeUp`

Any event wakes a replica. A leader that wakes sends heartbeats, which wake its followers, and a follower that wakes
sends `WakeUp` to its leader. When a peer falls silent, returns, connects or disconnects, all groups with a replica on
it wake. These are the only circumstances in which a `Sleep` or `WakeUp` can be lost.

A replica that wakes first receives a `Wake` event with the time of each peer's last node heartbeat. Its timers
therefore expire when they would have if the group had stayed awake.

Node heartbeats also stand in for the responses of a follower that is still receiving a backlog, because on a slow link
one frame can outlast the election timeout. Its leader receives `Wake`, so that it does not step down, unless the other
voters could form a quorum without it. Their links may be faster. They may be just as slow, so the successor receives
`Wake` until it is ready. Otherwise, the elections would never end.

Unrelated peers (see `PeerTracker.unrelated_peers`) get far fewer node heartbeats, because no election depends on them.
Each heartbeat announces its rate, so two nodes need not agree on whether they are related.

Safety does not depend on any of this. To the protocol, sleep is a period without ticks, and `Wake` only postpones
timeouts. Node heartbeats do not advance `quorum_contact_ms`, and do not confirm reads.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection
from itertools import islice
from typing import Final

from quorate.consensus.api.replica import Event, NodeId, Receive, Role, Wake
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.config import TimingConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupDriver
from quorate.node.replication.messages import REPORT_INTERVAL_MS, SLOW_HEARTBEAT_FACTOR, NodeHeartbeat, Sleep, WakeUp
from quorate.node.replication.outbox import Outbox

IDLE_MS: Final = 3 * REPORT_INTERVAL_MS
"""A leader puts its group to sleep after this time without activity. A follower requires half of it, which is still
enough to have reported its final applied index.
"""
SLEEPING_GROUPS_PER_TICK: Final = 4
"""Sleeping groups take turns at the node's tick, so that slow housekeeping such as automatic compaction continues."""


class Quiescence:
    """Tracks which of a node's groups are awake and which peers are alive, and moves groups in and out of sleep."""

    def __init__(
        self,
        *,
        driver: GroupDriver,
        outbox: Outbox,
        timing: TimingConfig,
        links: PeerTransport,
        connectivity: Connectivity,
        unrelated_peers: Callable[[], Collection[NodeId]],
    ) -> None:
        self._driver = driver
        self._outbox = outbox
        self._loop = asyncio.get_running_loop()
        self._timing = timing
        self._links = links
        self._connectivity = connectivity
        self._unrelated_peers = unrelated_peers
        self._slow_heartbeats: dict[NodeId, tuple[NodeHeartbeat, int]] = {}
        """The last heartbeat to each peer that was told to expect slow ones, and the time of the next."""
        self._silence_ms = 2 * timing.election_timeout_ms // 3
        """A peer is silent after this time: at least two heartbeat intervals, and one less than an election timeout."""
        self.awake: dict[int, ReplicatedGroup] = {}
        """The groups that are awake, by ID."""
        self._activity: dict[int, tuple[int, int]] = {}
        """The last `activity_count` of each awake group, and the time at which it was first seen."""
        self._sleeping: OrderedDict[int, tuple[ReplicatedGroup, int]] = OrderedDict()
        """The sleeping groups in the order of their next ticks, each with the time at which it fell asleep."""
        self._heard_ms: dict[NodeId, int] = {}
        """The time of the last node heartbeat from each live peer."""
        self._silent_at_ms: dict[NodeId, int] = {}
        """The time at which each live peer counts as silent."""
        self._peer_lost_ms = 0
        self._next_heartbeat_ms = 0
        self._timer: asyncio.TimerHandle | None = None

    def add_group(self, group: ReplicatedGroup) -> None:
        self.awake[group.group_id] = group
        self.keep_awake(group.group_id)

    def remove_group(self, group_id: int) -> None:
        """Forget a group. It wakes first, so that its peers go on to notice that this replica is gone."""
        self.keep_awake(group_id)
        for peer in self.awake.pop(group_id).replica.configuration().members:
            self._send(group_id, peer, WakeUp())
        del self._activity[group_id]

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    # --- falling asleep ----------------------------------------------------------------------

    def tick(self, now_ms: int) -> list[ReplicatedGroup]:
        """Put idle groups to sleep, and return those that are due for periodic work."""
        if self._timer is None:
            self._on_timer(now_ms)
        for group in [*self.awake.values()]:
            if self._measure_idle_ms(group, now_ms) >= IDLE_MS and self._can_stop_heartbeats(group, now_ms):
                for peer in group.replica.status().caught_up:
                    self._send(group.group_id, peer, Sleep(group.leadership.term, group.applied_index))
                self._sleep(group, now_ms)
        due = [*self.awake.values()]
        for group, _ in [*islice(self._sleeping.values(), SLEEPING_GROUPS_PER_TICK)]:
            self._sleeping.move_to_end(group.group_id)
            due.append(group)
            if not group.is_idle():
                self.keep_awake(group.group_id)
        return due

    def _measure_idle_ms(self, group: ReplicatedGroup, now_ms: int) -> int:
        """Return how long an awake group has been idle. Sampling this at each tick keeps it off the request path."""
        count, since_ms = self._activity[group.group_id]
        if count != group.activity_count() or not group.is_idle():
            self._activity[group.group_id] = group.activity_count(), now_ms
            return 0
        return now_ms - since_ms

    def _can_stop_heartbeats(self, group: ReplicatedGroup, now_ms: int) -> bool:
        """Return whether this node leads the group, and its live peers form a quorum and have the whole log.

        A peer that is down does not keep the group awake, because its return wakes the group.
        """
        replica = group.replica
        contact_ms = group.quorum_contact_ms()
        if contact_ms is None or contact_ms <= max(self._peer_lost_ms, now_ms - self._timing.election_timeout_ms):
            return False  # No quorum of the peers that are still alive has responded.
        status = replica.status()
        live_peers = {peer for peer in status.match_indexes if peer in self._heard_ms}
        return (
            status.transfer_target is None
            and replica.committed_config_version() >= 0
            and group.applied_index == status.last_index
            and live_peers == set(status.caught_up)
            and all(status.match_indexes[peer] == status.last_index for peer in live_peers)
        )

    def on_sleep(self, leader: NodeId, group: ReplicatedGroup, request: Sleep) -> None:
        """Follow the leader into sleep, or wake it again."""
        self._wake(group.group_id)
        now_ms, leadership = self._driver.now_ms(), group.leadership
        if (
            (leadership.leader, leadership.term) == (leader, request.term)
            and leader in self._heard_ms
            and group.applied_index == request.index
            and self._measure_idle_ms(group, now_ms) >= IDLE_MS // 2
        ):
            self._sleep(group, now_ms)
        else:
            self._send(group.group_id, leader, WakeUp())

    def _sleep(self, group: ReplicatedGroup, now_ms: int) -> None:
        group.sleep()
        del self.awake[group.group_id], self._activity[group.group_id]
        self._sleeping[group.group_id] = group, now_ms

    # --- waking ------------------------------------------------------------------------------

    def wake_for(self, group: ReplicatedGroup, event: Event) -> bool:
        """Wake a sleeping group for an event, or return False if the event must be dropped instead.

        Responses to the leader's last heartbeats are dropped. Otherwise it could never sleep with distant followers.
        """
        if isinstance(event, Receive) and group.leadership.role is Role.LEADER and event.message.is_acknowledgement():
            slept_ms = self._driver.now_ms() - self._sleeping[group.group_id][1]
            if slept_ms < self._timing.election_timeout_ms:
                return False
        self._wake(group.group_id)
        return True

    def keep_awake(self, group_id: int) -> None:
        """Wake a group if it sleeps, and restart its idle period."""
        self._wake(group_id)
        if group_id in self.awake:
            self._activity[group_id] = self.awake[group_id].activity_count(), self._driver.now_ms()

    def wake_all(self) -> None:
        """Wake all groups and restart their idle periods, so that each appears in another `AppliedIndexes` report."""
        for group_id in [*self.awake, *self._sleeping]:
            self.keep_awake(group_id)

    def wake_groups_on(self, peer: NodeId) -> None:
        """Like `wake_all`, but only for the groups that have a replica on the peer."""
        for group in [*self.awake.values(), *(group for group, _ in self._sleeping.values())]:
            if group.has_replica_on(peer):
                self.keep_awake(group.group_id)

    def _wake_sleeping(self, peer: NodeId) -> None:
        """Wake the groups that have a replica on the peer, without restarting any idle period.

        The load of many awake groups can delay node heartbeats, and must not keep those groups awake in turn.
        """
        for group, _ in [*self._sleeping.values()]:
            if group.has_replica_on(peer):
                self._wake(group.group_id)

    def _wake(self, group_id: int) -> None:
        if group_id not in self._sleeping:
            return
        group, _ = self._sleeping.pop(group_id)
        group.wake()
        self.add_group(group)
        # If a heartbeat is older than this, this node has stalled, and newer ones may be waiting in its sockets.
        oldest_ms = self._driver.now_ms() - self._silence_ms
        self._driver.step(group_id, Wake({peer: max(heard_ms, oldest_ms) for peer, heard_ms in self._heard_ms.items()}))
        leader = group.leadership.leader
        if leader is not None and leader != group.node_id:
            self._send(group_id, leader, WakeUp())

    # --- node heartbeats ---------------------------------------------------------------------

    def live_peers(self) -> list[NodeId]:
        """Return the peers whose node heartbeats are arriving."""
        return [*self._heard_ms]

    def on_heartbeat(self, peer: NodeId, heartbeat: NodeHeartbeat) -> None:
        if peer not in self._heard_ms:
            self._wake_sleeping(peer)
        now_ms = self._heard_ms[peer] = self._driver.now_ms()
        self._silent_at_ms[peer] = now_ms + self._silence_ms * (SLOW_HEARTBEAT_FACTOR if heartbeat.is_slow else 1)
        self._connectivity.on_heartbeat(peer, heartbeat)
        if heartbeat.is_receiving_backlog:
            others = self._connectivity.reachable.difference(heartbeat.fitness.unreachable)
            for group in [*self.awake.values()]:
                if group.leadership.role is not Role.LEADER or not group.has_replica_on(peer):
                    continue
                if not (group.leadership.ready and group.replica.configuration().quorum().is_quorum(others)):
                    self._driver.step(group.group_id, Wake({peer: now_ms}))

    def on_connected(self, peer: NodeId) -> None:
        """Wake the peer's groups, after a heartbeat. Behind a backlog, the first one could take seconds to arrive."""
        if self._timer is not None:
            self._send(CLUSTER_GROUP, peer, self._connectivity.heartbeat_for(peer, is_slow=False))
        self.wake_groups_on(peer)

    def on_peer_lost(self, peer: NodeId) -> None:
        """Wake the groups that have a replica on a peer, because a connection to it has closed."""
        self.wake_groups_on(peer)
        self._forget_peer(peer)

    def _forget_peer(self, peer: NodeId) -> None:
        self._heard_ms.pop(peer, None)
        self._silent_at_ms.pop(peer, None)
        self._slow_heartbeats.pop(peer, None)
        self._peer_lost_ms = self._driver.now_ms()

    def _on_timer(self, due_ms: int) -> None:
        """Send the node heartbeats if they are due, and detect silent peers."""
        now_ms = max(self._driver.now_ms(), due_ms)  # The loop's clock is rounded down.
        deadlines_ms = self._silent_at_ms.values()
        if any(deadline_ms <= now_ms for deadline_ms in deadlines_ms):
            # Read the sockets first, because it may be this node that has stalled.
            self._loop.call_soon(self._loop.call_soon, self._drop_silent_peers, now_ms)
        if now_ms >= self._next_heartbeat_ms:
            # Leaders send their heartbeats at the same multiples, so all of them share one frame per peer.
            interval_ms = self._timing.heartbeat_interval_ms
            self._next_heartbeat_ms = (now_ms // interval_ms + 1) * interval_ms
            self._connectivity.on_heartbeat_interval(now_ms)
            self._send_heartbeats(now_ms)
        due_ms = min([self._next_heartbeat_ms, *(deadline_ms for deadline_ms in deadlines_ms if deadline_ms > now_ms)])
        self._timer = self._loop.call_at(due_ms / 1000, self._on_timer, due_ms)

    def _send_heartbeats(self, now_ms: int) -> None:
        unrelated, interval_ms = self._unrelated_peers(), self._timing.heartbeat_interval_ms
        for peer, link in self._links.links.items():
            heartbeat = self._connectivity.heartbeat_for(peer, is_slow=peer in unrelated)
            if not heartbeat.is_slow:
                self._slow_heartbeats.pop(peer, None)
                self._send(CLUSTER_GROUP, peer, heartbeat)
                continue
            previous = self._slow_heartbeats.get(peer)
            if link.is_connected and (previous is None or heartbeat != previous[0] or now_ms >= previous[1]):
                self._slow_heartbeats[peer] = heartbeat, (now_ms // interval_ms + SLOW_HEARTBEAT_FACTOR) * interval_ms
                self._send(CLUSTER_GROUP, peer, heartbeat)

    def _drop_silent_peers(self, now_ms: int) -> None:
        for peer, silent_at_ms in [*self._silent_at_ms.items()]:
            if now_ms >= silent_at_ms:
                self._wake_sleeping(peer)
                self._forget_peer(peer)

    def _send(self, group_id: int, peer: NodeId, message: NodeHeartbeat | Sleep | WakeUp) -> None:
        if self._outbox.send(group_id, peer, message):
            self._driver.schedule()
