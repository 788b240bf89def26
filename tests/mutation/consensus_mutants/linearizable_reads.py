"""Mutants of linearizable reads (Raft thesis, section 6.4)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_READ_INDEX: Final = "quorate.consensus.common.read_index"
_BASE_FOLLOWER: Final = "quorate.consensus.common.base_follower"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"
_RAFT_REPLICA: Final = "quorate.consensus.raft.replica"
_GROUP: Final = "quorate.node.replication.group"
_CONNECTION: Final = "quorate.services.zookeeper.server.connection"

MUTANTS: Final = (
    Mutant(
        "read_index_before_noop_commits",
        "Linearizable reads: a new leader serves reads at a stale index before its no-op entry commits",
        (Change(_BASE_LEADER, "return self.state.commit_index >= self.noop_index", "return True"),),
        check="read index",
    ),
    Mutant(
        "deposed_leader_serves_reads",
        "Linearizable reads: a deposed leader serves stale data because it skips the heartbeat round",
        (
            Change(
                _READ_INDEX,
                "while self._batches and self._batches[0].round <= quorum_round:",
                "while self._batches:",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_confirmed_by_older_round",
        "Linearizable reads: a read index is confirmed by a heartbeat round that began before the request",
        (
            Change(
                _READ_INDEX,
                "self._batches.append(_ReadBatch(self.current, read_index, self._waiting))",
                "self._batches.append(_ReadBatch(self.current - 1, read_index, self._waiting))",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_below_commit_index",
        "Linearizable reads: a leader with a slow disk uses a read index below what followers have applied",
        (
            Change(
                _BASE_LEADER,
                "index = state.commit_index if self._is_noop_committed() else None",
                "index = state.delivered_index if self._is_noop_committed() else None",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_served_before_apply",
        "Linearizable reads: a read is served before the local store has applied up to the read index",
        (
            Change(
                _GROUP,
                "ready = [item for item in self._confirmed_reads if item[0] <= self.applied_index]",
                "ready = list(self._confirmed_reads)",
            ),
            Change(
                _GROUP,
                "self._confirmed_reads = [item for item in self._confirmed_reads if item[0] > self.applied_index]",
                "self._confirmed_reads = []",
            ),
        ),
        check=("serving before catch-up", "linearizable reads"),
    ),
    Mutant(
        "failed_read_index_treated_as_confirmed",
        "Linearizable reads: a partitioned node treats a failed read index as confirmed and serves stale data",
        (Change(_GROUP, "(read_id):\n                callback(False)", "(read_id):\n                callback(True)"),),
        check=("serving before catch-up", "linearizable reads"),
    ),
    Mutant(
        "follower_uses_own_commit_as_read_index",
        "Linearizable reads: a follower uses its own commit index as the read index",
        (
            Change(
                _BASE_FOLLOWER,
                """timeout_ms = state.timing.election_timeout_ms + self.forwarded_reads.extension_ms
        self.forwarded_reads.add(read_id, state.now_ms + timeout_ms)
        self._send_read_index_request(leader, read_id)
""",
                "state.effects.reads_confirmed.append(ReadIndexConfirmed(read_id, state.commit_index))\n",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_response_accepted_after_restart",
        "Linearizable reads: a restarted follower accepts a read index meant for its previous process",
        (
            Change(
                _BASE_FOLLOWER,
                "if read_nonce != self.read_nonce:",
                "if False:",
            ),
        ),
        service="etcd",  # most etcd reads use a read index,
        check="read index",
    ),
    Mutant(
        "stale_term_acks_confirm_reads",
        "Linearizable reads: a re-elected leader counts acknowledgements from its earlier term",
        (
            Change(
                _RAFT_REPLICA,
                "self._reject_stale(sender, message)\n",
                """self._reject_stale(sender, message)
                if isinstance(message, AppendEntriesResponse) and isinstance(self._role, Leader):
                    self._role.on_ack(sender, message.round, message.match_index)
""",
            ),
        ),
        service="etcd",
        check="read index",
    ),
    Mutant(
        "step_down_drops_read_index_requests",
        "Every request gets a response: a leader that steps down leaves read index requests unanswered",
        (Change(_BASE_LEADER, "for read in self.rounds.fail_all():", "for read in list[PendingRead]():"),),
        check="liveness",
    ),
    Mutant(
        "sync_without_read_index",
        "A read after sync is up to date: sync returns immediately, without a read index",
        (
            Change(
                _CONNECTION,
                "self.context.group.read_index(partial(self._finish_sync, xid, body))",
                "self._finish_sync(xid, body, True)",
            ),
        ),
        check="linearizable reads",
    ),
)
