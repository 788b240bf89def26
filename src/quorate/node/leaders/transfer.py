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
from collections.abc import Callable, Mapping

from quorate.consensus.api.replica import NodeId, Role, TransferLeadership
from quorate.net.peer.transport import PeerTransport
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import PauseForwarding, ResumeForwarding, TransferRequest
from quorate.node.replication.outbox import Outbox
from quorate.node.runtime import NodeRuntime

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
        runtime: NodeRuntime,
        groups: Mapping[int, ReplicatedGroup],
        driver: Driver,
        outbox: Outbox,
        links: PeerTransport,
        on_transferred: Callable[[ReplicatedGroup, str], None],
        max_election_timeout_ms: int,
    ) -> None:
        """`on_transferred(group, trigger)` is called after each successful transfer."""
        self._runtime = runtime
        self._groups = groups
        self._driver = driver
        self._outbox = outbox
        self._links = links
        self._on_transferred = on_transferred
        self._max_election_timeout_ms = max_election_timeout_ms

    def request(self, group: ReplicatedGroup, leader: NodeId, target: NodeId) -> bool:
        """Ask `leader` to transfer the group's leadership to `target`. Return False if `leader` is not connected."""
        sent = self._outbox.send(group.group_id, leader, TransferRequest(target))
        self._driver.schedule()
        return sent

    def start_for_service(self, group_id: int, reason: str) -> None:
        """Start transferring a group's leadership to any available node, because its service has asked for that."""

        async def transfer() -> None:
            if (group := self._groups.get(group_id)) is not None:
                await self.transfer(group, "code", reason)

        self._runtime.spawn(transfer(), "leader-transfer")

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
            target: One of the group's voters, or None to let the replica choose the best one.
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
        """Like `transfer`, but first wait briefly if another transfer is running or the leader is not ready yet."""
        deadline_ms = self._driver.now_ms() + timeout_ms
        while (  # noqa: ASYNC110 - the transfer itself polls too
            (group.is_transferring or (group.leadership.role is Role.LEADER and not group.leadership.ready))
            and _available_voters(group, self._links)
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
                peer in group.paused_peers or not _is_available(links, peer) for peer in peers
            ):
                break
            if not _available_voters(group, links):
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
        links = self._links
        successor: NodeId | None = None
        deadline_ms = self._driver.now_ms() + wait_ms + TRANSFER_MARGIN_MS
        while self._driver.now_ms() < deadline_ms:
            leadership = group.leadership
            if leadership.term != term and leadership.leader not in (None, group.node_id):
                return None
            if leadership.leader == group.node_id and leadership.term != term:
                return "this node was elected again"
            available = _available_voters(group, links)
            if not available:
                return NO_AVAILABLE_VOTER
            if leadership.term == term and successor not in available:
                unavailable = tuple(voter for voter in group.replica.configuration().voters if voter not in available)
                if target in unavailable and target != group.node_id:
                    return f"node {target} is stopping or disconnected"
                effects = self._driver.step(group.group_id, TransferLeadership(target, avoid=unavailable))
                if effects.rejected is not None:
                    return effects.rejected.value
                successor = group.replica.status().transfer_target
            await asyncio.sleep(POLL_INTERVAL_S)
        return "the target did not become the leader in time"


def _available_voters(group: ReplicatedGroup, links: PeerTransport) -> list[NodeId]:
    """Return the other voters that are connected and not stopping."""
    return [voter for voter in group.replica.configuration().voters if _is_available(links, voter)]


def _is_available(links: PeerTransport, peer: NodeId) -> bool:
    link = links.links.get(peer)
    return link is not None and link.is_available()
