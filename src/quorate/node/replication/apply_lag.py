"""Delays a node's next large command until the other voters have applied its previous one.

A client gets its response as soon as its own node has applied the command. If it could send the next large command
immediately, slower nodes would build up a growing backlog, and the writes of their clients would queue behind all of
it. Each node that applies a large command therefore notifies the node where the command originated.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.consensus.api.replica import NodeId, Replica
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import Batch
from quorate.services.api import LARGE_COMMAND_BYTES

MAX_APPLY_WAIT_MS: Final = 250
"""The maximum time to wait for slow nodes to apply a large command."""


class ApplyLagGate:
    """Delays the submitting node's next large command until connected voters apply its last one, or a timeout."""

    def __init__(self, group_id: int, node_id: NodeId, replica: Replica, host: GroupHost) -> None:
        self._group_id = group_id
        self._node_id = node_id
        self._replica = replica
        self._host = host
        self._awaited_index = 0
        """The index of the last entry with a large command from this node, or 0 if there is nothing to wait for."""
        self._deadline_ms = 0

    def before_apply(self, index: int, batches: Sequence[Batch]) -> list[NodeId]:
        """Record an entry that is about to be applied, and return the other nodes that have large commands in it.

        Pass the result to `notify_applied` once the entry has been applied.
        """
        origins = [batch.origin for batch in batches if max(map(len, batch.commands), default=0) >= LARGE_COMMAND_BYTES]
        if self._node_id in origins:
            self._awaited_index = index
            self._deadline_ms = self._host.now_ms() + MAX_APPLY_WAIT_MS
        return [origin for origin in origins if origin != self._node_id]

    def notify_applied(self, origins: Sequence[NodeId]) -> None:
        """Notify the nodes that submitted large commands that their entry has been applied here."""
        for origin in origins:
            self._host.send_applied_indexes(origin)

    def followers_caught_up(self) -> bool:
        """Return whether all connected voters have applied this node's last large command, or the wait timed out."""
        if self._awaited_index:
            voters = self._replica.configuration().voters
            timed_out = self._host.now_ms() >= self._deadline_ms
            if timed_out or self._host.have_applied(self._group_id, self._awaited_index, voters):
                self._awaited_index = 0
        return not self._awaited_index

    def just_caught_up(self) -> bool:
        """Return whether `followers_caught_up` has become true since it was last checked."""
        return self._awaited_index > 0 and self.followers_caught_up()
