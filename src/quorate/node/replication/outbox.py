"""Batches outgoing peer messages into frames, and decides how soon they are sent.

Every frame costs the receiver one event loop iteration, regardless of its content. Messages therefore wait for others
to the same peer, and the most urgent message determines when all of them are sent:

    LATER       a commit notification; sent after about a millisecond
    THIS_FLUSH  a commit notification that clients of another node wait for; sent before the current flush ends
    IMMEDIATE   a message that a peer waits for; sent before any other work
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from quorate.consensus.api.replica import Message, NodeId, Send
from quorate.net.peer.transport import PeerTransport
from quorate.node.replication.messages import seal

LATER: Final = 0
THIS_FLUSH: Final = 1
IMMEDIATE: Final = 2

COMMIT_NOTIFICATION_DELAY_S = 0.001
EXPEDITE_WINDOW_MS: Final = 100
"""Commit notifications stay urgent for this long after a forwarded command, because more are likely to follow."""


class Outbox:
    """Batches a node's outgoing peer messages into frames, and tracks how urgently they must be sent.

    Messages that must wait for an fsync stay in the driver until it has completed.
    """

    def __init__(self, links: PeerTransport, clock: Callable[[], float]) -> None:
        """`clock` must be the precise clock, in seconds."""
        self._loop = asyncio.get_running_loop()
        self._links = links
        self.urgency = LATER
        """The urgency of the most urgent queued message."""
        self._expedite_until_ms = 0
        """Until this time, clients of other nodes are assumed to be waiting for commit notifications."""
        self._flush_timer: asyncio.TimerHandle | None = None
        self._clock = clock
        self._waiting_since_s: float | None = None
        """The time since which queued messages have been waiting for `_flush_timer`."""
        self._closed = False
        self._replica_ids: dict[int, tuple[int, Mapping[NodeId, int]]] = {}
        """For each group with an explicit replica set, the ID of the local replica and that of each node's replica."""

    def set_replica_ids(self, group_id: int, own_id: int, replica_ids: Mapping[NodeId, int]) -> None:
        """Make the group's messages carry the replica IDs of their sender and recipient."""
        self._replica_ids[group_id] = own_id, replica_ids

    def remove_group(self, group_id: int) -> None:
        self._replica_ids.pop(group_id, None)

    def put(self, group_id: int, send: Send, now_ms: int) -> None:
        """Queue a replica's message. It is dropped if there is no link to the recipient."""
        link = self._links.links.get(send.to)
        if link is None:
            return
        link.enqueue((group_id, self._address(group_id, send.to, send.message) if self._replica_ids else send.message))
        if not send.message.is_commit_notification():
            self.urgency = IMMEDIATE
        elif self.urgency == LATER and now_ms < self._expedite_until_ms:
            self.urgency = THIS_FLUSH

    def send(self, group_id: int, to: NodeId, message: Message) -> bool:
        """Queue a node-level message for the next flush, which the caller must schedule.

        Returns:
            False if the peer is not connected, in which case the message is dropped.
        """
        return self.send_to_node(group_id, to, self._address(group_id, to, message))

    def send_to_node(self, group_id: int, to: NodeId, message: Message) -> bool:
        """Like `send`, but without a replica envelope, for a message that the peer handles even without a replica."""
        link = self._links.links.get(to)
        if link is None or not link.is_connected:
            return False
        link.enqueue((group_id, message))
        self.urgency = IMMEDIATE
        return True

    def is_connected(self, peer: NodeId) -> bool:
        link = self._links.links.get(peer)
        return link is not None and link.is_connected

    def unsent_bytes(self, peer: NodeId) -> int:
        link = self._links.links.get(peer)
        return 0 if link is None else link.unsent_bytes()

    def _address(self, group_id: int, to: NodeId, message: Message) -> Message:
        """Put the message in a `ReplicaEnvelope`, unless both replica IDs are 0."""
        ids = self._replica_ids.get(group_id)
        if ids is None:
            return message
        sender_id, recipient_id = ids[0], ids[1].get(to, 0)
        return seal(sender_id, recipient_id, message) if sender_id or recipient_id else message

    def expedite_commit_notifications(self) -> None:
        """Send commit notifications with the current flush, because clients of another node are waiting for them."""
        self.urgency = max(self.urgency, THIS_FLUSH)
        self._expedite_until_ms = int(self._loop.time() * 1000) + EXPEDITE_WINDOW_MS

    def flush(self) -> None:
        """Send one frame to each peer that has queued messages."""
        if not self._closed:
            self.urgency = LATER
            self._waiting_since_s = None
            self._links.flush()

    def flush_later(self) -> None:
        """Flush after a short delay.

        The next entry usually carries the commit notification, so followers wake up only once.
        """
        if self._waiting_since_s is None and self._links.has_queued:
            self._waiting_since_s = self._clock()
            if self._flush_timer is None:
                self._flush_timer = self._loop.call_later(COMMIT_NOTIFICATION_DELAY_S, self._on_flush_timer)

    def _on_flush_timer(self) -> None:
        self._flush_timer = None
        if self._waiting_since_s is None:
            return
        if self._clock() - self._waiting_since_s < COMMIT_NOTIFICATION_DELAY_S / 2:
            # The timer was started for earlier messages, or the loop's clock was about to reach the next millisecond.
            # A sequential writer's next entry is probably on its way, and would have to wait for the extra frames.
            self._flush_timer = self._loop.call_later(COMMIT_NOTIFICATION_DELAY_S, self._on_flush_timer)
        else:
            self.flush()

    def close(self) -> None:
        """Stop sending messages permanently."""
        self._closed = True
