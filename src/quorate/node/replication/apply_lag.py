"""Large commands: a node's next one waits until the other nodes have applied the last.

Whoever sent it is answered once his own node has applied it.  If he could send the next one then, slower nodes would
have ever more of them to apply, and the writes of their clients would wait behind all.  So each node that has applied a
large command tells the node that it came from.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.consensus.api.replica import NodeId, Replica
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import Batch
from quorate.services.api import LARGE_COMMAND_BYTES

MAX_FOLLOWING_MS: Final = 250
"""Who needs longer is not waited for."""


class Following:
    """Of one group."""

    def __init__(self, group_id: int, node_id: NodeId, replica: Replica, host: GroupHost) -> None:
        self._group_id = group_id
        self._node_id = node_id
        self._replica = replica
        self._host = host
        self._position = 0
        """Of the last entry with a large command of this node; 0: all have applied it."""
        self._until_ms = 0

    def begin(self, position: int, batches: Sequence[Batch]) -> list[NodeId]:
        """An entry is about to be applied.  Returns who else has sent large commands in it, for `tell`."""
        senders = [batch.origin for batch in batches if max(map(len, batch.commands), default=0) >= LARGE_COMMAND_BYTES]
        if self._node_id in senders:
            self._position = position
            self._until_ms = self._host.now_ms() + MAX_FOLLOWING_MS
        return [sender for sender in senders if sender != self._node_id]

    def tell(self, senders: Sequence[NodeId]) -> None:
        """The entry is applied."""
        for sender in senders:
            self._host.tell_applied(sender)

    def is_over(self) -> bool:
        """All nodes have applied what this one's clients sent."""
        if self._position:
            voters = self._replica.configuration().voters
            is_late = self._host.now_ms() >= self._until_ms
            if is_late or self._host.have_applied(self._group_id, self._position, voters):
                self._position = 0
        return not self._position

    def has_ended(self) -> bool:
        """As `is_over`, where it was not when somebody last asked."""
        return self._position > 0 and self.is_over()
