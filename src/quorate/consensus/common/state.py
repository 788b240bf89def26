"""Replica state that all protocols and roles share: log indexes, durability, membership and snapshots.

Each protocol extends `ReplicaState` with its hard state and with a `send` method, which decides whether a message must
wait for a disk write. Raft and ZAB do so through `log_state.LogState`, because their logs have no gaps.

Three indexes describe the progress of the log. `commit_index` marks the entries that are known to be committed, and
`durable_index` marks those on the local disk. Either can be ahead of the other. An entry is delivered for applying only
when it is both committed and durable, and `delivered_index` marks the last such entry.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import TypeAlias

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import PhasedQuorum
from quorate.consensus.api.records import CompactedThrough, RecoveredState
from quorate.consensus.api.replica import Effects, InstallSnapshot, Message, NodeId, ReplicaConfig
from quorate.consensus.common.config_history import recover_config_history
from quorate.consensus.common.election_timeout import AdaptiveElectionTimeout
from quorate.consensus.common.log import MemoryLog

QuorumFactory: TypeAlias = Callable[[Configuration], PhasedQuorum]


class ReplicaState:
    """Base class for the log indexes, membership and pending effects that a consensus replica keeps across roles."""

    def __init__(
        self,
        config: ReplicaConfig,
        recovered: RecoveredState,
        random: RandomSource,
        now_ms: int,
        log: MemoryLog,
        quorum_of: QuorumFactory = Configuration.quorum,
    ) -> None:
        """Restore the state from `recovered`.

        `quorum_of` maps a configuration to its quorum rule, by default a majority.
        """
        self.config = config
        self.node_id = config.node_id
        self.random = random
        self.now_ms = now_ms
        self.quorum_of = quorum_of
        self.timing = AdaptiveElectionTimeout(config.election_timeout_ms, config.max_election_timeout_ms)
        self.log = log
        self.compacted_index = recovered.compacted.index
        self.commit_index = recovered.compacted.index
        """The highest index that is known to be committed. It may be ahead of `durable_index`."""
        self.delivered_index = recovered.compacted.index
        """The highest index that has been delivered for applying. Entries are delivered when they are committed and
        durable.
        """
        self.durable_index = recovered.compacted.index
        """All entries up to and including this index are durable on this node."""
        self.effects = Effects()
        self.persisted_ticket = 0
        self._last_ticket = 0
        self._promise_ticket = 0
        """The ticket of the write that saved the latest promise: Raft's term and vote, ZAB's accepted epoch or Paxos's
        ballot.
        """
        self._promise_changed = False
        self.config_history = recover_config_history(config.initial_configuration, recovered)
        self.quorum: PhasedQuorum
        """The quorum rule. This and the following attributes are derived from the latest configuration in the log."""
        self.voters: tuple[NodeId, ...]
        """All voters. During joint consensus, this includes both the old and the new voters."""
        self.peers: tuple[NodeId, ...]
        """All other members, including learners."""
        self.incarnations: dict[NodeId, str]
        """The incarnation of each member. A node that loses its data directory, and with it its votes, gets a new
        incarnation.
        """
        self.is_voter: bool
        """Whether this node is a voter under its current incarnation."""
        self._apply_latest_config()

    # --- Step lifecycle ------------------------------------------------------------------

    def begin_step(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.effects = Effects()

    @abstractmethod
    def finish_step(self) -> Effects:
        """Assign a ticket to this step's writes, deliver the entries that are safe to apply, and return the effects."""

    @abstractmethod
    def on_persisted(self, ticket: int) -> None:
        """Record that all writes up to and including `ticket` are durable."""

    # --- Persisting before sending -------------------------------------------------------

    @property
    @abstractmethod
    def current_term(self) -> int:
        """This server's Raft term, accepted ZAB epoch or promised Paxos ballot."""

    def promise_is_durable(self) -> bool:
        """Return whether the latest term, vote or promise has reached the disk."""
        return not self._promise_changed and self._promise_ticket <= self.persisted_ticket

    @abstractmethod
    def send(self, to: NodeId, message: Message) -> None:
        """Send a message once the state that it reveals is durable. No other method makes this decision."""

    def accepted_index(self) -> int:
        """Return the index up to which a leader may count its own log toward a quorum."""
        return self.durable_index

    # --- Membership ----------------------------------------------------------------------

    def _apply_latest_config(self) -> None:
        """Put the latest configuration into effect immediately, and report it in the effects."""
        latest = self.config_history.latest
        self.quorum = self.quorum_of(latest)
        self.voters = tuple(sorted({*latest.voters, *latest.old_voters}))
        self.peers = tuple([node for node in latest.members if node != self.node_id])
        self.incarnations = {**latest.learners, **latest.old_voters, **latest.voters}
        self.is_voter = latest.voter_incarnation(self.node_id) == self.config.incarnation
        self.effects.configuration = latest

    @property
    def configuration(self) -> Configuration:
        return self.config_history.latest

    def is_config_change_pending(self) -> bool:
        """Return whether the latest configuration is joint or is not known to be committed."""
        return self.configuration.is_joint or self.config_history.latest_index > self.commit_index

    def can_campaign(self) -> bool:
        """Return whether this server may start an election.

        Voters may, and so may a server whose removal might be uncommitted, although it does not count its own vote. Its
        log may be the only one that contains the removal, in which case no other server can be elected (Raft thesis,
        section 4.2.2).
        """
        if self.is_voter:
            return True
        previous_incarnation = self.config_history.previous.voter_incarnation(self.node_id)
        return self.is_config_change_pending() and previous_incarnation == self.config.incarnation

    def is_sole_voter(self) -> bool:
        """Return whether this server is the only voter, so that no other server can be the leader."""
        return self.is_voter and self.voters == (self.node_id,)

    # --- Log -----------------------------------------------------------------------------

    def commit(self, index: int) -> bool:
        """Advance the commit index to `index`, and return whether it changed."""
        if index <= self.commit_index:
            return False
        assert index <= self.log.last_index, (index, self.log.last_index)
        if self.commit_index < self.config_history.latest_index <= index:
            self.effects.configuration = self.configuration
        self.commit_index = index
        return True

    # --- Snapshots -----------------------------------------------------------------------

    def compact(self, index: int, term: int, cache_sharers: int = 1) -> None:
        """Compact the log after the node saved a snapshot at `index`.

        A snapshot older than the latest one is ignored.
        """
        assert index <= self.delivered_index, (index, self.delivered_index)
        if index <= self.compacted_index:
            return
        assert self.log.term_at(index) in (term, None), (index, term)
        self.compacted_index = index
        configuration = self.config_history.compact(index)
        self.effects.records.append(CompactedThrough(index, term, configuration.encode()))
        self.log.compact(index, self.config.max_log_cache_bytes // cache_sharers)

    def evict(self, index: int) -> None:
        """Drop the entries up to `index` from memory. Unlike `compact`, this changes nothing on disk."""
        assert index <= self.delivered_index, (index, self.delivered_index)
        self.log.compact(index, 0)

    def install_snapshot(self, index: int, term: int, configuration: Configuration) -> None:
        """Install a leader's snapshot and its configuration. `index` must be beyond the local commit index."""
        assert index > self.commit_index, (index, self.commit_index)
        previous_config, was_pending = self.configuration, self.is_config_change_pending()
        self._replace_through(index, term, configuration)
        self.effects.records.append(CompactedThrough(index, term, configuration.encode()))
        self.effects.install = InstallSnapshot(index, term)
        self.compacted_index = index
        self.commit_index = index
        self.delivered_index = index
        if self.configuration != previous_config or self.is_config_change_pending() != was_pending:
            self._apply_latest_config()

    @abstractmethod
    def _replace_through(self, index: int, term: int, configuration: Configuration) -> None:
        """Replace the log up to `index` with a snapshot.

        Also decide which later entries to keep, and update `durable_index`.
        """

    # --- Randomized timeouts -------------------------------------------------------------

    def random_election_timeout_ms(self) -> int:
        """Return a random duration of one to two election timeouts, so that servers rarely campaign at once."""
        timeout_ms = self.timing.election_timeout_ms
        return self.random.randrange(timeout_ms, 2 * timeout_ms)

    def random_election_duration_ms(self) -> int:
        """Return a random time limit for an election, extended for slow disks and after failed elections."""
        return self.random_election_timeout_ms() * self.timing.election_multiplier()
