"""Records the consensus messages, candidacies and leaderships of a service's replicas by wrapping them.

A node is constructed with a set of protocols. Those returned by `ConsensusRecorder.wrap_protocols` build the real
replica and wrap it in a `RecordingReplica`. Only the consensus messages of the service's group are recorded, not those
of the cluster group or any other traffic. `ClusterTestbed` counts the bytes of all traffic between nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    Event,
    Message,
    NodeId,
    Replica,
    ReplicaConfig,
    Status,
)
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.raft import messages as raft
from quorate.consensus.zab import messages as zab

ELECTION_MESSAGES = (
    raft.RequestVote,
    raft.RequestVoteResponse,
    paxos.PreVote,
    paxos.PreVoteResponse,
    paxos.Prepare,
    paxos.Promise,
    paxos.Rejected,
    zab.Notification,
    zab.Leading,
    zab.FollowerInfo,
    zab.NewEpoch,
    zab.AckEpoch,
)
"""The message types used to elect a leader, from the first pre-vote to the last promise."""


def campaign_term(message: Message) -> int | None:
    """Return the term in which the sender is campaigning, or `None` for a pre-vote or any other message.

    This is the term of a vote request in Raft, the phase 1 ballot in Paxos, and the proposed epoch in ZAB.
    """
    match message:
        case raft.RequestVote(pre_vote=False):
            return message.term
        case paxos.Prepare():
            return message.ballot
        case zab.NewEpoch(established=False):
            return message.epoch
        case _:
            return None


@dataclass(frozen=True, slots=True)
class LeadershipRecord:
    """A protocol benchmark's record of when a node became a leader that was ready for writes, and in which term."""

    at_s: float
    node: NodeId
    term: int


class ConsensusRecorder:
    """Collects message counts, candidacies and leaderships from all nodes of a protocol benchmark, in true time."""

    def __init__(self) -> None:
        self.messages: Counter[str] = Counter()
        """Number of messages sent in the service's group, by class name."""
        self.election_messages = 0
        self.candidacies: dict[tuple[NodeId, int], None] = {}
        """The (node, term) of every candidacy, excluding pre-votes."""
        self.leaderships: list[LeadershipRecord] = []
        """The leaderships that became ready, in order."""
        self.timeout_spread = 1.0
        """The fraction of the protocol's election timeout range to use, starting at its lower end. Production uses 1.
        With a value near 0, all nodes campaign at almost the same time.
        """

    def wrap_protocols(
        self, protocols: Mapping[str, ConsensusProtocol], node: NodeId, true_s: Callable[[], float]
    ) -> Mapping[str, ConsensusProtocol]:
        """Return protocols for one incarnation of a node, which record its first group (the service's).

        `true_s` returns the true time on the node's machine.
        """
        incarnation = _Incarnation(self, node, true_s)
        return MappingProxyType({name: _with_recording(protocol, incarnation) for name, protocol in protocols.items()})

    def on_step(self, node: NodeId, effects: Effects, now_s: Callable[[], float]) -> None:
        """Record the messages and any new leadership in the effects of one replica step."""
        for send in (*effects.messages, *effects.messages_after_persist):
            message = send.message
            self.messages[type(message).__name__] += 1
            if isinstance(message, ELECTION_MESSAGES):
                self.election_messages += 1
                term = campaign_term(message)
                if term is not None:
                    self.candidacies[node, term] = None
        leadership = effects.leadership
        if leadership is not None and leadership.ready:
            record = LeadershipRecord(now_s(), node, leadership.term)
            if not self.leaderships or (self.leaderships[-1].node, self.leaderships[-1].term) != (
                record.node,
                record.term,
            ):
                self.leaderships.append(record)


@dataclass(slots=True)
class _Incarnation:
    """The context that a protocol benchmark's recording replicas use during one incarnation of a node."""

    recorder: ConsensusRecorder
    node: NodeId
    true_s: Callable[[], float]
    groups_built: int = 0
    """Number of replicas built so far."""


def _with_recording(protocol: ConsensusProtocol, incarnation: _Incarnation) -> ConsensusProtocol:
    def build(config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> Replica:
        incarnation.groups_built += 1
        if incarnation.groups_built > 1:
            return protocol.build(config, recovered, random, now_ms)
        return RecordingReplica(
            protocol.build(config, recovered, _NarrowedRandom(random, incarnation.recorder), now_ms), incarnation
        )

    return replace(protocol, build=build)


class _NarrowedRandom:
    """A random source that narrows a benchmarked replica's range of election timeouts by `timeout_spread`.

    Ranges that start at 0 are left unchanged, because replicas use those for unique numbers rather than timeouts.
    """

    def __init__(self, random: RandomSource, recorder: ConsensusRecorder) -> None:
        self._random = random
        self._recorder = recorder

    def randrange(self, start: int, stop: int) -> int:
        value = self._random.randrange(start, stop)
        return value if start == 0 else start + int((value - start) * self._recorder.timeout_spread)


class RecordingReplica:
    """A `Replica` wrapper that reports the effects of each step to a protocol benchmark's `ConsensusRecorder`."""

    def __init__(self, replica: Replica, incarnation: _Incarnation) -> None:
        self.deadline_ms: Callable[[], int] = replica.deadline_ms
        self.status: Callable[[], Status] = replica.status
        self.configuration: Callable[[], Configuration] = replica.configuration
        self.configuration_at: Callable[[int], Configuration] = replica.configuration_at
        self.log_after: Callable[[int], RecoveredState] = replica.log_after
        self.entries_between = replica.entries_between
        self.committed_config_version: Callable[[], int] = replica.committed_config_version
        self.quorum_contact_ms: Callable[[], int | None] = replica.quorum_contact_ms
        self.uncommitted_bytes: Callable[[], int] = replica.uncommitted_bytes
        self._replica = replica
        self._incarnation = incarnation

    def step(self, event: Event, now_ms: int) -> Effects:
        effects = self._replica.step(event, now_ms)
        self._incarnation.recorder.on_step(self._incarnation.node, effects, self._incarnation.true_s)
        return effects
