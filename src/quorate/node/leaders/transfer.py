"""Transfers a group's leadership after pausing and draining all nodes' commands, so that no client request fails.

    leader      sends `PauseForwarding` to every connected replica, and holds back its own new commands
    followers   stop forwarding, and send `ForwardingPaused` once none of their commands is in flight
    leader      steps `TransferLeadership`; the target receives the whole log and campaigns immediately
    all nodes   see the new leadership, and send the commands they held back to the new leader

No command is in flight when the leader changes, so none has an unknown outcome, none is rejected, and no connection is
closed.

A peer that is shutting down announces this with `Stopping` and no longer accepts leadership. If it was chosen as the
successor, another voter is chosen. If all other voters are stopping or disconnected, the transfer is abandoned, so that
the shutdown of a whole cluster is not delayed.

None of this is needed for safety, so every wait is short. An unresponsive peer or a hanging disk delays the transfer by
`PAUSE_TIMEOUT_MS`. After that, commands in flight have an unknown outcome, as with any other leader change.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection

from quorate.consensus.api.replica import NodeId, Role, TransferLeadership
from quorate.net.peer.transport import PeerTransport
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import BalanceLeader, PauseForwarding, ResumeForwarding, TransferRequest
from quorate.node.replication.outbox import Outbox

_log = logging.getLogger(__name__)

PAUSE_TIMEOUT_MS = 250
TRANSFER_MARGIN_MS = 250
"""The replica abandons a transfer after an election timeout. The node waits this much longer for the outcome."""
POLL_INTERVAL_S = 0.002
NO_AVAILABLE_VOTER = "all other voters are stopping or disconnected"


class LeaderTransfer:
    """Transfers the leadership of this node's groups to other nodes, after draining the commands in flight."""

    def __init__(
        self,
        *,
        driver: Driver,
        outbox: Outbox,
        links: PeerTransport,
        on_transferred: Callable[[ReplicatedGroup, str], None],
        best_successors: Callable[[ReplicatedGroup, Collection[NodeId]], list[NodeId]],
        max_election_timeout_ms: int,
    ) -> None:
        """`on_transferred(group, trigger)` is called after each successful transfer."""
        self._driver = driver
        self._outbox = outbox
        self._links = links
        self._on_transferred = on_transferred
        self._best_successors = best_successors
        self._max_election_timeout_ms = max_election_timeout_ms

    def request(self, group_id: int, leader: NodeId, request: TransferRequest | BalanceLeader) -> bool:
        """Ask `leader` to transfer a leadership. Return False if `leader` is not connected."""
        sent = self._outbox.send(group_id, leader, request)
        self._driver.schedule()
        return sent

    def is_available(self, peer: NodeId) -> bool:
        """Return whether the peer is connected and not stopping."""
        link = self._links.links.get(peer)
        return link is not None and link.is_available()

    def _available_voters(self, group: ReplicatedGroup) -> list[NodeId]:
        return [*filter(self.is_available, group.replica.configuration().voters)]

    def successors(self, group: ReplicatedGroup) -> list[NodeId]:
        """Return the voters that the policy prefers or, if it finds none ready, all available ones."""
        available = self._available_voters(group)
        return self._best_successors(group, available) or available

    async def transfer(
        self,
        group: ReplicatedGroup,
        trigger: str,
        reason: str,
        target: NodeId | None = None,
        timeout_ms: int | None = None,
    ) -> str | None:
        """Transfer the leadership of `group` to another voter.

        Args:
            group: A group that this node leads.
            trigger: The metrics label, one of `metrics.TRANSFER_REASONS`.
            reason: An explanation for the log.
            target: One of the group's voters, or None for the most up-to-date of `successors`.
            timeout_ms: The time to wait for the new leader. The maximum election timeout is the default and the upper
                limit.

        Returns:
            None if another node is now the leader, otherwise the reason for the failure.
        """
        if not group.is_ready_leader():
            return "this node is not the leader of the group"
        if group.is_transferring:
            return "a leadership transfer is already in progress"
        group.begin_transfer()
        try:
            wait_ms = (
                self._max_election_timeout_ms if timeout_ms is None else min(timeout_ms, self._max_election_timeout_ms)
            )
            error = await self._pause_and_transfer(group, reason, target, wait_ms)
        finally:
            group.end_transfer()
        if error is None:
            self._on_transferred(group, trigger)
        return error

    async def give_up(self, group: ReplicatedGroup, trigger: str, reason: str, timeout_ms: int) -> None:
        """Like `transfer`, but first wait briefly if another transfer is running or this node is taking over."""
        deadline_ms = self._driver.now_ms() + timeout_ms
        while (  # noqa: ASYNC110 - the transfer itself polls too
            (
                group.is_transferring
                or (group.leadership.role in (Role.LEADER, Role.CANDIDATE) and not group.is_ready_leader())
            )
            and self._available_voters(group)
            and self._driver.now_ms() < deadline_ms
        ):
            await asyncio.sleep(POLL_INTERVAL_S)
        await self.transfer(group, trigger, reason, timeout_ms=timeout_ms)

    async def _pause_and_transfer(
        self, group: ReplicatedGroup, reason: str, target: NodeId | None, wait_ms: int
    ) -> str | None:
        links = self._links
        term = group.leadership.term
        start_ms = self._driver.now_ms()
        peers = [peer for peer, link in links.links.items() if link.is_connected and group.has_replica_on(peer)]
        group.proposals.pause()
        for peer in peers:
            self._outbox.send(group.group_id, peer, PauseForwarding(term))
        self._driver.schedule()
        while self._driver.now_ms() < start_ms + PAUSE_TIMEOUT_MS and group.leadership.term == term:
            if group.proposals.is_idle() and all(
                peer in group.paused_peers or not self.is_available(peer) for peer in peers
            ):
                break
            if not self._available_voters(group):
                break
            await asyncio.sleep(POLL_INTERVAL_S)
        error = await self._run_transfer(group, target, term, wait_ms)
        if error is None:
            _log.info(
                "group %d (%s): transferred leadership to node %s in %d ms (%s)",
                group.group_id,
                group.name,
                group.leadership.leader,
                self._driver.now_ms() - start_ms,
                reason,
            )
            return None
        level = logging.INFO if error == NO_AVAILABLE_VOTER else logging.WARNING
        _log.log(level, "group %d (%s): leadership was not transferred: %s", group.group_id, group.name, error)
        group.proposals.resume()
        for peer in peers:
            self._outbox.send(group.group_id, peer, ResumeForwarding(term))
        self._driver.schedule()
        return error

    async def _run_transfer(self, group: ReplicatedGroup, target: NodeId | None, term: int, wait_ms: int) -> str | None:
        """Start the replica's transfer and poll for a new leader.

        Return None on success, or the reason for the failure.
        """
        successor: NodeId | None = None
        deadline_ms = self._driver.now_ms() + wait_ms + TRANSFER_MARGIN_MS
        while self._driver.now_ms() < deadline_ms:
            leadership = group.leadership
            if leadership.term != term and leadership.leader not in (None, group.node_id):
                return None
            if leadership.leader == group.node_id and leadership.term != term:
                return "this node was elected again"
            available = self._available_voters(group)
            if not available:
                return NO_AVAILABLE_VOTER
            if leadership.term == term and successor not in available:
                voters = group.replica.configuration().voters.keys()
                if target in voters - {*available, group.node_id}:
                    return f"node {target} is stopping or disconnected"
                avoid = tuple(voters - (self.successors(group) if target is None else available))
                effects = self._driver.step(group.group_id, TransferLeadership(target, avoid))
                if effects.rejected is not None:
                    return effects.rejected.value
                successor = group.replica.status().transfer_target
            await asyncio.sleep(POLL_INTERVAL_S)
        return "the target did not become the leader in time"
