"""What a group needs from the node around it: their seam."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Protocol

from quorate.consensus.api.replica import Effects, Event, Leadership, Message, NodeId
from quorate.node.replication.messages import PayloadCodec


class GroupHost(Protocol):
    """The node as one of its groups sees it."""

    payloads: PayloadCodec
    """Reads entries, and has done so for those that came from peers a short while ago."""

    def now_ms(self) -> int:
        """The loop's clock in whole milliseconds."""
        ...

    def wall_ms(self) -> int: ...

    def clock(self) -> float:
        """Seconds that also pass within a turn of the loop, for durations."""
        ...

    def format(self) -> int:
        """Return the format of the data directory, which every member reads. New entries are stamped with it."""
        ...

    def request_format(self, format: int) -> None:
        """Start raising `format()` in the background, if it is lower. A flush follows when that is done."""
        ...

    def use_format(self, format: int) -> None:
        """Write down that the folder holds what this format is needed for.  Raises OSError."""
        ...

    def step(self, group_id: int, event: Event) -> Effects:
        """Feed an event to the group's replica; its effects are seen to, and returned to be looked at."""
        ...

    def schedule(self) -> None:
        """See to it that a flush follows in this turn of the loop or the next."""
        ...

    def schedule_in(self, delay_ms: int) -> None:
        """See to it that a flush follows after this time at the latest."""
        ...

    def hurry(self) -> None:
        """Clients of another node wait for the news that their commands are committed."""
        ...

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` once every record that was asked for before this call is durable."""
        ...

    def send(self, group_id: int, to: NodeId, message: Message) -> bool:
        """Send with the next flush, which the caller schedules.  False where the peer is not connected: nothing will be
        sent."""
        ...

    def tell_applied(self, to: NodeId) -> None:
        """Tell another node, with the flush under way, how far this one has applied each group."""
        ...

    def have_applied(self, group_id: int, position: int, nodes: Collection[NodeId]) -> bool:
        """Those of them that are connected have, as far as they have said."""
        ...

    def install_snapshot(self, group_id: int, position: int) -> None:
        """Load the group's snapshot of `position` into its store, then call the group's `restored`."""
        ...

    def led(self, service: str, before: Leadership, after: Leadership) -> None:
        """A group's leadership, as this node sees it, changed."""
        ...

    def hand_over(self, group_id: int, why: str) -> None:
        """Have another node lead the group, if one can."""
        ...

    def outvoted(self, why: str) -> None:
        """A quorum holds other data than this node."""
        ...

    def own_disk_full(self) -> bool:
        """True while this node's log has no room for entries."""
        ...

    def refuses_writes(self) -> bool:
        """True while there is no room for writes here, or not on enough disks for a quorum."""
        ...
