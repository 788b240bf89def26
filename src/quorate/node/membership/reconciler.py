"""Leads groups to where the cluster group wants them, and lets in who may come.

Every node runs this.  The leader of a group steps it towards the goal and reports it
settled; the leader of the cluster group forms the list of members, and takes the steps that
follow from one another.  Whoever is knocked at asks the cluster group to let the node in: a
node that lost its data may know no other member.  All of it is repeated until it is so,
hence may be lost or done twice.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping

from quorate.consensus.api.replica import ChangeMembers, NodeId, Refusal, Role
from quorate.node.config.config import NodeConfig
from quorate.node.membership.peer_admission import Knock, Roster
from quorate.node.monitoring.metrics import Metrics
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.services.membership.commands import (
    AnyCommand,
    Bind,
    Form,
    Member,
    Moved,
    Promote,
    Reached,
    Refill,
    Swap,
    encode,
)
from quorate.services.membership.frontend import ClusterDoor
from quorate.services.membership.store import ClusterStore, Outcome
from quorate.storage.datadir.metadata import Identity

_log = logging.getLogger(__name__)

STEP_INTERVAL_MS = 100
"""How often a group is stepped towards its goal."""
SUBMIT_INTERVAL_MS = 500
"""How often the same command is submitted while nothing comes of it."""
GONE_MS = 1_000
"""A folder takes the place of another only if that has not been heard from for this long."""
UNTOLD_MS = 5_000
"""After so long without a leader in the cluster group, while others know newer members, a node leads no group."""
KNOCK_FRESH_MS = 5_000
"""Who has not tried to come in for this long has given up."""


class Steering:
    """One node's part in every change of the members."""

    def __init__(
        self,
        config: NodeConfig,
        identity: Identity,
        roster: Roster,
        store: ClusterStore,
        door: ClusterDoor,
        groups: Mapping[int, ReplicatedGroup],
        host: GroupHost,
        incoming: Callable[[NodeId], str | None],
        newest_members: Callable[[], int],
        metrics: Metrics,
    ) -> None:
        self._config = config
        self._identity = identity
        self._roster = roster
        self._store = store
        self._door = door
        self._groups = groups
        self._host = host
        self._incoming = incoming
        """The incarnation under which a peer is connected, if it is."""
        self._newest_members = newest_members
        """The version of the list of members that some peer has."""
        self._metrics = metrics
        self._step_ms = 0
        self._submitted: dict[bytes, int] = {}
        """When each command that still matters, encoded, was submitted last."""
        self._heard: dict[NodeId, tuple[str, int]] = {}
        """The incarnation of each member that counts, and when it was last connected, or began to count."""
        self._refusal: str | None = None
        """The last one of the cluster group's: the same again is no news."""
        self._told: dict[int, tuple[int, str]] = {}
        self._told_ms = host.now_ms()
        """Until then this node was told of the newest members, or could expect to be."""

    def tick(self, now_ms: int) -> None:
        if now_ms < self._step_ms:
            return
        self._step_ms = now_ms + STEP_INTERVAL_MS
        for group in self._groups.values():
            if group.leads():
                self._lead(group, now_ms)
        leadership = self._door.leadership
        if leadership.leader is not None or self._newest_members() <= self._store.version:
            self._told_ms = now_ms
        elif now_ms - self._told_ms > UNTOLD_MS:
            self._told_ms = now_ms
            self._give_up_leading()
        if leadership.role is Role.LEADER and leadership.ready:
            self._decide(now_ms)
        self._watch_members(now_ms)
        self._answer_knocks(now_ms)
        self._say_where_we_are(now_ms)

    # --- as leader of a group ----------------------------------------------------------------

    def _lead(self, group: ReplicatedGroup, now_ms: int) -> None:
        store, replica = self._store, group.replica
        if not store.version:
            return
        settled = replica.settled_version()
        if settled == store.version:
            if store.reached.get(group.group_id, settled) < settled:
                self._submit(Reached(group.group_id, settled), now_ms)
        elif replica.configuration().version <= store.version:
            effects = self._host.step(group.group_id, ChangeMembers(store.goal()))
            self._tell(group, store.version, effects.refused)

    def _tell(self, group: ReplicatedGroup, version: int, refused: Refusal | None) -> None:
        """Once for every new reason that keeps a group from its goal."""
        why = "" if refused is None or refused is Refusal.CHANGE_UNDER_WAY else refused.value
        if why and self._told.get(group.group_id) != (version, why):
            self._told[group.group_id] = (version, why)
            _log.info(
                "group %d (%s): waits on its way to version %d of the members: %s",
                group.group_id,
                group.service_name,
                version,
                why,
            )

    def _give_up_leading(self) -> None:
        """Who was removed while it was down is told nothing any more, and would lead a group to old goals for ever."""
        for group in self._groups.values():
            if group.leads():
                group.hand_over("this node does not hear who the members are")

    # --- as leader of the cluster group ------------------------------------------------------

    def _decide(self, now_ms: int) -> None:
        if not self._store.version:
            if self._identity.formation:
                self._submit(self._form(), now_ms)
            return
        step = self._store.next_step()
        if step is not None:
            self._submit(step, now_ms)

    def _form(self) -> Form:
        addresses = {**self._roster.addresses(), self._config.node: str(self._config.members[self._config.node])}
        members = [
            Member(node, addresses.get(node, ""), self._roster.admin(node), incarnation, voter=True)
            for node, incarnation in self._identity.formation.items()
        ]
        return Form(self._identity.cluster_id, members, sorted(self._groups))

    # --- as the one who is knocked at --------------------------------------------------------

    def _answer_knocks(self, now_ms: int) -> None:
        for knock in [*self._roster.knocks.values()]:
            if now_ms - knock.at_ms > KNOCK_FRESH_MS:
                del self._roster.knocks[knock.node]
            else:
                self._answer(knock, now_ms)

    def _watch_members(self, now_ms: int) -> None:
        for node, member in self._store.members.items():
            incarnation, _ = self._heard.get(node, (None, 0))
            if incarnation != member.incarnation or self._incoming(node) == incarnation:
                self._heard[node] = member.incarnation, now_ms

    def _may_live(self, member: Member, now_ms: int) -> bool:
        """The folder that a member came with last: once it is given up, there is no way back."""
        incarnation, heard_ms = self._heard.get(member.node, ("", now_ms))
        return bool(member.incarnation) and (incarnation != member.incarnation or now_ms - heard_ms <= GONE_MS)

    def _answer(self, knock: Knock, now_ms: int) -> None:
        member = self._store.member(knock.node)
        if member is None or member.incarnation == knock.incarnation or self._may_live(member, now_ms):
            return
        if not member.voter:
            self._submit(Bind(knock.node, knock.incarnation, knock.address, knock.admin, knock.known), now_ms)
        elif not self._store.under_way() or self._store.promotion_is_under_way(knock.node):
            # Else it will knock again: one change at a time.
            self._submit(Refill(knock.node, knock.incarnation, knock.address, knock.admin, knock.known), now_ms)

    # --- for itself --------------------------------------------------------------------------

    def _say_where_we_are(self, now_ms: int) -> None:
        """The members must know this node's addresses of today, also when it is down."""
        member = self._store.member(self._config.node)
        if member is None or member.incarnation != self._identity.incarnation:
            return
        config = self._config
        today = (str(config.members[config.node]), str(config.listen.admin), config.called(), config.reachable())
        if (member.address, member.admin, member.name, member.clients) != today:
            self._submit(Moved(config.node, self._identity.incarnation, *today), now_ms)

    def _submit(self, command: AnyCommand, now_ms: int) -> None:
        """Submit it, unless that was done a moment ago."""
        self._submitted = {
            known: at_ms for known, at_ms in self._submitted.items() if now_ms - at_ms < SUBMIT_INTERVAL_MS
        }
        key = encode(command)
        if key in self._submitted or self._door.leadership.leader is None:
            return
        self._submitted[key] = now_ms
        self._door.submit(command).add_done_callback(lambda done: self._answered(command, done))

    def _answered(self, command: AnyCommand, done: asyncio.Future[Outcome]) -> None:
        if done.cancelled() or done.exception() is not None:
            return
        outcome = done.result()
        if outcome.problem is not None:
            if outcome.problem != self._refusal:
                self._refusal = outcome.problem
                _log.warning("the cluster group refuses %s: %s", type(command).__name__, outcome.problem)
        elif outcome.changed and not isinstance(command, Reached | Moved):
            self._metrics.refills += isinstance(command, Refill)
            _log.info("members, version %d: %s", outcome.version, _described(command))


def _described(command: AnyCommand) -> str:
    """In a few words, for the log."""
    if isinstance(command, Form):
        return f"formed by nodes {[member.node for member in command.members]}"
    words = {Bind: "came with its folder", Refill: "lost its folder and is refilled", Promote: "is to vote"}
    if isinstance(command, Bind | Refill | Promote | Swap):
        return f"node {command.node} {words.get(type(command), 'takes the place of the one that it replaces')}"
    return type(command).__name__
