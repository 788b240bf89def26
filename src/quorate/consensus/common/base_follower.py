"""Follower logic that all protocols share: the election timer and the forwarding of reads to the leader.

Each protocol extends `BaseFollower` with handlers for its leader's messages.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Generic, TypeVar

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import NodeId, ReadIndexConfirmed, SnapshotReceived
from quorate.consensus.common.read_index import ForwardedReads
from quorate.consensus.common.state import ReplicaState

StateT = TypeVar("StateT", bound=ReplicaState)


class BaseFollower(Generic[StateT]):
    """Base class of the follower role, which runs the election timer and forwards reads to the leader.

    `leader` is `None` while no leader is known.
    """

    def __init__(self, state: StateT, read_nonce: int, leader: NodeId | None = None) -> None:
        """Start the election timer.

        `read_nonce` distinguishes this replica's reads from those sent before a restart.
        """
        self.state = state
        self.read_nonce = read_nonce
        self.leader = leader
        self.forwarded_reads = ForwardedReads()
        self.election_timeout_ms = state.random_election_timeout_ms()
        self.election_deadline_ms = 0
        """The time at which this follower considers its leader lost."""
        self.wait_for_election()

    def known_leader(self) -> NodeId | None:
        """Return the node that is confirmed to be the leader, if any."""
        return self.leader

    # --- Election timer ------------------------------------------------------------------

    def wait_for_election(self) -> None:
        """Restart the election timer with enough time for another node's election to finish."""
        self.election_deadline_ms = (
            self.state.now_ms + self.election_timeout_ms * self.state.timing.election_multiplier()
        )

    def reset_election_timer(self) -> None:
        """Restart the election timer after contact with the leader."""
        self.election_deadline_ms = self.state.now_ms + self.election_timeout_ms

    def on_wake(self, heard_ms: int) -> None:
        """Run the election timer from the last heartbeat of the leader's node."""
        self.election_deadline_ms = max(self.election_deadline_ms, heard_ms + self.election_timeout_ms)

    def schedule_early_election(self) -> None:
        """Make the election timer expire within a quarter of the election timeout.

        It does not expire immediately, so that the other followers have time to notice the loss of the leader too.
        """
        timeout_ms = self.state.timing.election_timeout_ms
        delay_ms = self.state.random.randrange(timeout_ms // 16, timeout_ms // 4 + 1)
        self.election_deadline_ms = min(self.election_deadline_ms, self.state.now_ms + delay_ms)

    def randomize_election_timeout(self) -> None:
        """Restart the timer with a new random timeout, after the leader's round-trip estimate changed the base."""
        self.election_timeout_ms = self.state.random_election_timeout_ms()
        self.reset_election_timer()

    def deadline_ms(self) -> int:
        expiry_ms = self.forwarded_reads.next_expiry_ms
        return self.election_deadline_ms if expiry_ms is None else min(self.election_deadline_ms, expiry_ms)

    def tick(self) -> bool:
        """Fail the forwarded reads that have expired, and return whether it is time to start an election."""
        state = self.state
        expiry_ms = self.forwarded_reads.next_expiry_ms
        if expiry_ms is not None and expiry_ms <= state.now_ms:
            state.effects.reads_failed.extend(self.forwarded_reads.pop_expired(state.now_ms))
        return state.now_ms >= self.election_deadline_ms

    # --- Snapshots -----------------------------------------------------------------------

    @abstractmethod
    def install_snapshot(self, event: SnapshotReceived, configuration: Configuration) -> None:
        """Install the leader's snapshot unless it is stale, and acknowledge it once it is durable."""

    # --- Linearizable reads --------------------------------------------------------------

    def forward_read(self, read_id: int) -> None:
        """Ask the leader for a read index, or fail the read if no leader is known."""
        state, leader = self.state, self.known_leader()
        if leader is None:
            state.effects.reads_failed.append(read_id)
            return
        timeout_ms = state.timing.election_timeout_ms + self.forwarded_reads.extension_ms
        self.forwarded_reads.add(read_id, state.now_ms + timeout_ms)
        self._send_read_index_request(leader, read_id)

    @abstractmethod
    def _send_read_index_request(self, leader: NodeId, read_id: int) -> None: ...

    def receive_read_index_response(self, read_nonce: int, read_id: int, index: int) -> None:
        """Complete a forwarded read. An index of -1 means that the leader could not confirm it."""
        if read_nonce != self.read_nonce:
            return
        self.forwarded_reads.record_response(read_id, self.state.now_ms)
        if not self.forwarded_reads.pop(read_id):
            return
        if index < 0:
            self.state.effects.reads_failed.append(read_id)
        else:
            self._commit_read_index(index)
            self.state.effects.reads_confirmed.append(ReadIndexConfirmed(read_id, index))

    @abstractmethod
    def _commit_read_index(self, index: int) -> None:
        """Commit up to a read index, which the leader has committed, if the local log is known to match up to there.

        The leader's own notification waits for this node's acknowledgement. If another follower was faster, the read
        would wait up to one more round trip for it.
        """

    def fail_reads(self) -> None:
        """Fail all forwarded reads that are still waiting for the leader's response."""
        self.state.effects.reads_failed.extend(self.forwarded_reads.pop_all())
