"""The interface through which a consensus group uses the node that hosts it."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from quorate.consensus.api.replica import Effects, Event, Leadership, Message, NodeId
from quorate.node.replication.messages import PayloadCodec
from quorate.node.storage.space_policy import SpaceLimits


class GroupHost(Protocol):
    """The interface through which a consensus group uses its node's clocks, flushes, messaging and disk status."""

    payload_codec: PayloadCodec
    """Decodes entry payloads, and caches those that recently arrived from peers."""

    def now_ms(self) -> int:
        """Return the event loop's time in whole milliseconds."""
        ...

    def wall_ms(self) -> int: ...

    def clock(self) -> float:
        """Return a time in seconds for measuring durations.

        Unlike `now_ms`, it also advances within a loop iteration.
        """
        ...

    def format(self) -> int:
        """Return the format of the data directory, which every member can read. New entries are stamped with it."""
        ...

    def request_format(self, format: int) -> None:
        """Start upgrading `format()` in the background, if it is lower than `format`.

        A flush follows when that is done.
        """
        ...

    def record_format(self, format: int) -> None:
        """Record that the data directory contains data that requires this format.

        Raises:
            OSError: The format cannot be recorded.
        """
        ...

    def step(self, group_id: int, event: Event) -> Effects:
        """Pass an event to the group's replica. The host executes the effects, and returns them for inspection only."""
        ...

    def mark_ready(self, group_id: int) -> None:
        """Schedule a flush, and include the group in every flush until `ReplicatedGroup.has_queued_work` is false."""
        ...

    def schedule(self) -> None:
        """Schedule a flush for this event loop iteration or the next. It visits only the groups that are ready."""
        ...

    def schedule_in(self, delay_ms: int) -> None:
        """Schedule a flush to run within `delay_ms`."""
        ...

    def expedite_commit_notifications(self) -> None:
        """Send commit notifications without delay, because clients of another node are waiting for them."""
        ...

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Invoke `callback` once all records that were appended before this call are durable."""
        ...

    def send(self, group_id: int, to: NodeId, message: Message) -> bool:
        """Queue a message for the next flush, which the caller must schedule.

        Returns:
            False if the peer is not connected, in which case the message is dropped.
        """
        ...

    def send_applied_indexes(self, to: NodeId) -> None:
        """Send this node's applied index of each group to a peer, as part of the current flush."""
        ...

    def have_applied(self, group_id: int, index: int, nodes: Collection[NodeId]) -> bool:
        """Return whether all connected `nodes`, except those with a full disk, report that they applied `index`."""
        ...

    def reported_index(self, group_id: int, peer: NodeId) -> int:
        """Return the applied index that a peer has last reported, or 0 if it is not connected."""
        ...

    def install_snapshot(self, group_id: int, index: int) -> None:
        """Load the snapshot at `index` into the group's store, then call `ReplicatedGroup.on_snapshot_loaded`."""
        ...

    def on_leadership_change(self, name: str, before: Leadership, after: Leadership) -> None:
        """Handle a change in this node's view of the leadership of the group with this `ReplicatedGroup.name`."""
        ...

    def transfer_leadership(self, group_id: int, reason: str) -> None:
        """Start transferring the group's leadership to another node, if one is available."""
        ...

    def on_diverged(self, reason: str) -> None:
        """Handle a corruption check that found this node's data to differ from that of a quorum."""
        ...

    def space_limits(self, group_id: int) -> SpaceLimits:
        """Return the size of the commands that the disks of this node and of a quorum of the group can store now."""
        ...
