"""Replica logic that all protocols share: dispatching events to the current role and reporting leadership.

A replica is always a leader, a follower or a participant in an election. Each of these roles is a separate object that
is replaced when the role changes. Data that must survive a role change lives in a `ReplicaState`.

Each protocol extends `BaseReplica` with its message dispatch and its role transitions.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar, Final, Generic, Protocol, TypeAlias, TypeVar

from quorate.consensus.api.membership import Configuration, InvalidConfigurationError, decode_configuration
from quorate.consensus.api.records import CompactedThrough, Entry, RecoveredState
from quorate.consensus.api.replica import (
    ChangeMembers,
    Compacted,
    Effects,
    Event,
    EvictEntries,
    Leadership,
    NodeId,
    PeerDisconnected,
    Persisted,
    Propose,
    ReadIndex,
    Receive,
    Rejection,
    Role,
    SnapshotReceived,
    SnapshotSent,
    Status,
    Tick,
    TransferLeadership,
    Wake,
)
from quorate.consensus.common.base_follower import BaseFollower
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.read_index import PendingRead
from quorate.consensus.common.state import ReplicaState
from quorate.consensus.common.validation import MAX_NON_MEMBER_TERM_JUMP, MAX_TERM_JUMP, MAX_TERM_OR_INDEX

MAX_READ_NONCE: Final = 1 << 31


class ElectionRole(Protocol):
    """The timer interface through which a replica drives a role that takes part in an election, such as a candidate."""

    def deadline_ms(self) -> int: ...

    def tick(self) -> bool:
        """Return whether the election has timed out, so that a new one should start."""
        ...


StateT = TypeVar("StateT", bound=ReplicaState)
AnyRole: TypeAlias = BaseFollower[Any] | ElectionRole | BaseLeader[Any, Any]


class BaseReplica(Generic[StateT]):
    """Base class of the Raft, Multi-Paxos and ZAB replicas, which dispatches each event to the current role.

    It implements `quorate.consensus.api.replica.Replica`.
    """

    _MIN_SNAPSHOT_TERM: ClassVar[int] = 1
    """The lowest valid term for the last entry of a snapshot."""

    def __init__(self, state: StateT) -> None:
        self._state = state
        self._read_nonce = state.random.randrange(0, MAX_READ_NONCE)
        """A random number that distinguishes this replica's forwarded reads from those sent before a restart."""
        follower = self._initial_role()
        if state.is_sole_voter():
            # No other node can be the leader, so campaign immediately.
            follower.election_deadline_ms = state.now_ms
        self._role: AnyRole = follower
        self._reported_leadership = self._leadership()
        self._reported_role: AnyRole = self._role

    @abstractmethod
    def _initial_role(self) -> BaseFollower[StateT]: ...

    # --- The `Replica` interface ---------------------------------------------------------

    def step(self, event: Event, now_ms: int) -> Effects:
        state = self._state
        state.begin_step(now_ms)
        if isinstance(event, Receive):
            if (
                state.incarnations.get(event.sender, event.incarnation) == event.incarnation
                or not event.message.is_acknowledgement()
            ):
                self._receive(event)
        elif isinstance(event, Persisted):
            state.timing.record_sync(event.sync_ms)
            self._on_persisted(event.ticket)
        elif isinstance(event, Propose):
            role = self._role
            state.effects.rejected = (
                role.propose(event.payload) if isinstance(role, BaseLeader) else Rejection.NOT_LEADER
            )
        elif isinstance(event, Tick):
            self._tick()
        else:
            self._handle_infrequent_event(event)
        effects = state.finish_step()
        if effects.configuration is not None or self._may_have_new_leadership():
            leadership = self._leadership()
            if leadership != self._reported_leadership:
                effects.leadership = self._reported_leadership = leadership
                if leadership.leader is not None:
                    state.timing.on_leader_elected()
            self._reported_role = self._role
        return effects

    def deadline_ms(self) -> int:
        role = self._role
        return role.heartbeat_deadline_ms if isinstance(role, BaseLeader) else role.deadline_ms()

    def status(self) -> Status:
        state, role = self._state, self._role
        leadership = self._leadership()
        return Status(
            role=leadership.role,
            leader=leadership.leader,
            term=state.current_term,
            ready=leadership.ready,
            voters=state.voters,
            learners=tuple(state.configuration.learners),
            first_index=state.log.base_index + 1,
            last_index=state.log.last_index,
            commit_index=state.commit_index,
            durable_index=state.durable_index,
            protocol_state=self._protocol_state() | {"election_timeout_ms": state.timing.election_timeout_ms},
            match_indexes=role.peer_match_indexes() if isinstance(role, BaseLeader) else {},
            caught_up=role.caught_up_peers() if isinstance(role, BaseLeader) else (),
            transfer_target=role.transfer_target() if isinstance(role, BaseLeader) else None,
        )

    @abstractmethod
    def _protocol_state(self) -> dict[str, int | str]:
        """Return the state in the protocol's own vocabulary, for `Status.protocol_state`."""

    def configuration(self) -> Configuration:
        return self._state.configuration

    def configuration_at(self, index: int) -> Configuration:
        return self._state.config_history.at(index)

    def log_after(self, index: int) -> RecoveredState:
        log, index = self._state.log, max(index, self._state.compacted_index)
        entries = tuple(log.between(index + 1, log.last_index))
        return RecoveredState(None, CompactedThrough(index, log.term_at(index) or 0), entries)

    def entries_between(self, first: int, last: int) -> Sequence[Entry]:
        return self._state.log.between(first, last)

    def committed_config_version(self) -> int:
        return -1 if self._state.is_config_change_pending() else self._state.configuration.version

    def quorum_contact_ms(self) -> int | None:
        role = self._role
        return role.rounds.contact_ms if isinstance(role, BaseLeader) and role.is_ready() else None

    def uncommitted_bytes(self) -> int:
        return self._role.uncommitted_bytes if isinstance(self._role, BaseLeader) else 0

    # --- Event handlers ------------------------------------------------------------------

    @abstractmethod
    def _receive(self, event: Receive) -> None: ...

    def _handle_infrequent_event(self, event: Event) -> None:
        state, role = self._state, self._role
        if isinstance(event, ReadIndex):
            self._on_read_index(event.read_id)
        elif isinstance(event, Compacted):
            state.compact(event.index, event.term, event.cache_sharers)
        elif isinstance(event, EvictEntries):
            state.evict(event.index)
        elif isinstance(event, SnapshotReceived):
            self._on_snapshot_received(event)
        elif isinstance(event, SnapshotSent):
            if isinstance(role, BaseLeader):
                role.on_snapshot_sent(event.peer, event.index)
        elif isinstance(event, PeerDisconnected):
            if isinstance(role, BaseLeader):
                role.on_peer_disconnected(event.peer)
            else:
                self._on_peer_disconnected(event.peer)
        elif isinstance(event, Wake):
            if isinstance(role, BaseLeader):
                role.on_wake(event.heard_ms)
            elif isinstance(role, BaseFollower) and role.leader is not None and role.leader in event.heard_ms:
                role.on_wake(event.heard_ms[role.leader])
        else:
            assert isinstance(event, ChangeMembers | TransferLeadership), event
            state.effects.rejected = self._handle_admin_request(event)

    def _handle_admin_request(self, event: ChangeMembers | TransferLeadership) -> Rejection | None:
        role = self._role
        if not isinstance(role, BaseLeader):
            return Rejection.NOT_LEADER
        if isinstance(event, ChangeMembers):
            role.successors = event.successors
            return role.change_members(event.target)
        return role.transfer_to(event.target, event.avoid)

    def _tick(self) -> None:
        role = self._role
        if isinstance(role, BaseLeader):
            if not role.tick():
                self._step_down()
        elif role.tick():
            self._begin_election()

    def _on_persisted(self, ticket: int) -> None:
        self._state.on_persisted(ticket)
        role = self._role
        if isinstance(role, BaseLeader):
            role.on_persisted()
        elif not isinstance(role, BaseFollower):
            self._check_election_result()

    def _on_read_index(self, read_id: int) -> None:
        role = self._role
        if isinstance(role, BaseLeader):
            role.request_read_index(PendingRead(read_id, self._state.node_id, None))
        elif isinstance(role, BaseFollower):
            role.forward_read(read_id)
        else:
            self._state.effects.reads_failed.append(read_id)

    def _on_snapshot_received(self, event: SnapshotReceived) -> None:
        # The snapshot's metadata came from the network, so validate it like a message.
        if not self._MIN_SNAPSHOT_TERM <= event.index_term <= event.term <= MAX_TERM_OR_INDEX:
            return
        if not 1 <= event.index <= MAX_TERM_OR_INDEX or event.sender == self._state.node_id:
            return
        try:
            encoded = event.configuration
            configuration = decode_configuration(encoded) if encoded else self._state.config.initial_configuration
        except InvalidConfigurationError:
            return
        if event.term > self._state.current_term and self._is_implausible_term(event.sender, event.term):
            return
        follower = self._follow_snapshot_sender(event.sender, event.term)
        if follower is not None:
            follower.install_snapshot(event, configuration)

    def _is_implausible_term(self, sender: NodeId, term: int) -> bool:
        """Return whether `term` is so far ahead of this node's term that the message must be invalid."""
        state = self._state
        if sender in state.incarnations:
            return term > state.current_term + MAX_TERM_JUMP
        return term > (state.log.term_at(state.log.last_index) or 0) + MAX_NON_MEMBER_TERM_JUMP

    # --- Role transitions ----------------------------------------------------------------

    @abstractmethod
    def _step_down(self) -> None:
        """Give up leadership, because the leader has lost its quorum or is no longer a voter."""

    @abstractmethod
    def _begin_election(self) -> None:
        """Start an election, because the leader has been silent for too long or the previous election failed."""

    @abstractmethod
    def _on_peer_disconnected(self, peer: NodeId) -> None:
        """Handle a closed connection to `peer`, which may be the leader, while this node is not the leader."""

    @abstractmethod
    def _check_election_result(self) -> None:
        """Change role if the election is decided.

        This also runs after each disk write, since the local vote may now count.
        """

    @abstractmethod
    def _follow_snapshot_sender(self, sender: NodeId, term: int) -> BaseFollower[StateT] | None:
        """Follow the node that sent a snapshot as the leader of `term`. Return `None` if it must not be followed."""

    def _exit_role(self) -> None:
        """Fail the reads that are pending in the current role, before the role is replaced."""
        role = self._role
        if isinstance(role, BaseLeader | BaseFollower):
            role.fail_reads()

    # --- Reporting leadership to the node ------------------------------------------------

    def _leadership(self) -> Leadership:
        state, role = self._state, self._role
        if isinstance(role, BaseLeader):
            return Leadership(Role.LEADER, state.node_id, state.current_term, role.is_ready())
        if isinstance(role, BaseFollower):
            return Leadership(
                Role.FOLLOWER if state.is_voter else Role.LEARNER, role.known_leader(), state.current_term
            )
        return Leadership(Role.CANDIDATE if state.can_campaign() else Role.LEARNER, None, state.current_term)

    def _may_have_new_leadership(self) -> bool:
        """Return whether the leadership may have changed. This cheap check is false on almost every step.

        A role object lasts for at most one term, during which only a leader's readiness and a follower's leader can
        change. Voter status can change too, but `step` detects that through `Effects.configuration`.
        """
        role = self._role
        if role is not self._reported_role:
            return True
        if isinstance(role, BaseLeader):
            return not self._reported_leadership.ready and role.is_ready()
        return isinstance(role, BaseFollower) and role.leader != self._reported_leadership.leader
