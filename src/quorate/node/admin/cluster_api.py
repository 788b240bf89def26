"""What clients of a service ask of the cluster itself: `services.interface.Cluster`, as the admin listener does it."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.handshake_messages import HandshakeRefused
from quorate.net.peer.probe import probe
from quorate.node.admin.api import NodeApi
from quorate.node.admin.operations import PROBE_TIMEOUT_S, CannotChange, Operations, has_everything
from quorate.node.config.address import parse_address
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.security.authorizer import Gate
from quorate.security.principal import Principal
from quorate.services.api import Member, NotDone, WhyNot
from quorate.services.membership.commands import Add, Promote, Remove
from quorate.services.membership.safety_check import Transfer, judge

PATIENCE_S: Final = 2.0
"""For what soon passes by itself: etcd's tools wait for an answer for five seconds."""

_log = logging.getLogger(__name__)


class DoorRequests:
    """For the door of one service."""

    def __init__(self, node: NodeApi, service: str, gate: Gate) -> None:
        self._node = node
        self._operations = Operations(node)
        self._service = service
        self._gate = gate

    def permits(self, who: Principal) -> bool:
        return self._gate.permits(who, self._service)

    def operator_by_token(self, token: str) -> Principal | None:
        return self._gate.operator_by_token(token)

    def members(self) -> Sequence[Member]:
        return [
            Member(
                member.node,
                member.address,
                member.voter or member.refilling,
                member.name,
                dict(member.clients).get(self._service, ""),
            )
            for member in self._node.members.members.values()
        ]

    async def catch_up(self) -> bool:
        await self._operations.first_moment()
        return bool(self._node.members.version) and await has_everything(self._group_of(CLUSTER_GROUP))

    async def add(self, address: str, *, votes: bool) -> NodeId:
        node = await self._who_is_at(address)
        await self._change(Add(0, node, address, votes=votes))
        _log.info("node %d was added at %s: its settings say join = true and node = %d", node, address, node)
        return node

    async def promote(self, node: NodeId) -> None:
        await self._change(Promote(0, node))

    async def remove(self, node: NodeId) -> None:
        await self._change(Remove(0, node))

    async def _change(self, change: Add | Promote | Remove) -> None:
        operations = self._operations
        try:
            decision = await operations.change(change, patience_s=PATIENCE_S)
            if isinstance(change, Remove) and decision.refusal is not None and decision.verdict.after.spare == 0:
                # Of etcd's three members one may go while the others are there: so its manual replaces a member.
                decision = await operations.change(change, force=True)
        except CannotChange as error:
            raise NotDone(WhyNot.FORBIDDEN, str(error)) from error
        if decision.refusal is not None:
            is_danger = decision.refusal == decision.verdict.danger
            why = WhyNot.UNKNOWN if decision.is_unknown else WhyNot.DANGEROUS if is_danger else WhyNot.FORBIDDEN
            raise NotDone(why, decision.refusal)

    async def _who_is_at(self, address: str) -> NodeId:
        """The node that listens there and waits to be let in; else an id that nobody ever had."""
        local = self._node.local_identity()
        try:
            parsed = parse_address(address)
            portrait = await probe((parsed.host, parsed.port), self._node.handshake, PROBE_TIMEOUT_S)
            if portrait.cluster == local.cluster and portrait.node not in self._node.members.members:
                return portrait.node
        except (HandshakeRefused, OSError, TimeoutError, ValueError):
            pass
        store = self._node.members
        return max([*store.members, *store.leaving, *store.removed.values()]) + 1

    async def hand_over(self, node: NodeId) -> None:
        group = self._group()
        if not group.leads():
            raise NotDone(WhyNot.NOT_LEADER, "this node does not lead")
        if node == group.node_id:
            return
        neighbours = self._node.neighbours
        problem = judge(self._node.members, Transfer(node), neighbours.alive(), neighbours.lags()).problem
        problem = problem or await self._node.hand_overs.hand_over(group, "request", "a client asked for it", node)
        if problem is not None:
            raise NotDone(WhyNot.FORBIDDEN, problem)

    def free_log(self) -> bool:
        return bool(self._node.snapshotter.ask())

    def _group(self) -> ReplicatedGroup:
        return next(group for group in self._node.groups() if group.service_name == self._service)

    def _group_of(self, group_id: int) -> ReplicatedGroup:
        return next(group for group in self._node.groups() if group.group_id == group_id)
