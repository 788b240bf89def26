"""Mutants of Raft leader election (paper, sections 5.2 and 5.4.1; thesis, section 9.6)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_STATE: Final = "quorate.consensus.raft.state"
_REPLICA: Final = "quorate.consensus.raft.replica"
_CANDIDATE: Final = "quorate.consensus.raft.candidate"

_SCHEDULE_TESTS: Final = "tests/components/consensus/raft/test_raft_rare_schedules.py"

MUTANTS: Final = (
    Mutant(
        "vote_granted_despite_healthy_leader",
        "A healthy leader is not disrupted: its followers still grant pre-votes and votes to other servers",
        (
            Change(
                _REPLICA,
                "if message.term > state.term and not message.transfer and self._leader_is_alive():",
                "if message.term > state.term and False:",
            ),
        ),
        check="pre-vote",
    ),
    Mutant(
        "campaign_without_prevote",
        "An unelectable server causes no disruption: it campaigns repeatedly without a pre-vote",
        (
            Change(
                "quorate.consensus.common.pre_vote",
                """self._exit_role()
        self._role = self._new_candidate(pre_vote=True)
        self._check_election_result()
""",
                "self._campaign()\n",
            ),
        ),
        check="pre-vote",
    ),
    Mutant(
        "election_timeout_ignores_fsync_latency",
        "A cluster with slow disks keeps a leader: the election timeout does not grow with fsync latency",
        (
            Change(
                "quorate.consensus.common.election_timeout",
                "return max(1, min(target_ms, limit_ms) // self.election_timeout_ms)",
                "return 1",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "late_prevotes_counted",
        "Terms do not increase needlessly: pre-vote responses from an earlier term are counted",
        (
            Change(
                _CANDIDATE,
                "if message.pre_vote == self.pre_vote and (not message.granted or message.term == self.term):",
                "if message.pre_vote == self.pre_vote:",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_pre_vote_for_an_earlier_term_is_not_counted",
    ),
    Mutant(
        "vote_without_persisting",
        "Election Safety: the vote is not persisted, so a restarted server votes twice in one term",
        (
            Change(
                _STATE,
                "records.insert(0, SaveState(encode_hard_state(self.term, self.voted_for)))",
                "records.insert(0, SaveState(encode_hard_state(self.term, None)))",
            ),
        ),
        check="durable before sent",
    ),
    Mutant(
        "vote_before_fsync",
        "Election Safety: a vote is sent before it is durable, so a crashed server votes twice in one term",
        (
            Change(
                _STATE,
                "from quorate.consensus.raft.messages import AppendEntriesResponse",
                "from quorate.consensus.raft.messages import AppendEntriesResponse, RequestVoteResponse",
            ),
            Change(
                _STATE,
                """if self.promise_is_durable() and not (
            isinstance(message, AppendEntriesResponse) and message.match_index > self.durable_index
""",
                """if (
            isinstance(message, RequestVoteResponse)
            or self.promise_is_durable()
            and not (isinstance(message, AppendEntriesResponse) and message.match_index > self.durable_index)
""",
            ),
        ),
        check="durable before sent",
    ),
    Mutant(
        "term_not_persisted",
        "currentTerm never decreases: a follower does not persist a new term and loses it on restart",
        (
            Change(
                _STATE,
                """self.voted_for = None
        self._save_state()
""",
                "self.voted_for = None\n",
            ),
        ),
        check="durable before sent",
    ),
    Mutant(
        "vote_twice_in_a_term",
        "Election Safety: a server votes for two candidates in the same term",
        (
            Change(
                _REPLICA,
                """            if state.voted_for not in (None, sender):
                return False
""",
                "",
            ),
            Change(
                _STATE,
                """assert self.voted_for is None or self.voted_for == node, (self.term, self.voted_for, node)
        if self.voted_for is None:
""",
                "if self.voted_for != node:\n",
            ),
        ),
        check="one vote per term",
    ),
    Mutant(
        "skip_up_to_date_check",
        "Leader Completeness: a server whose log lacks committed entries is elected",
        (
            Change(
                _REPLICA,
                "return (message.last_term, message.last_index) >= (state.log.last_term, state.log.last_index)",
                "return True",
            ),
        ),
        check="election restriction",
    ),
    Mutant(
        "compare_logs_by_length_alone",
        "Leader Completeness: a long uncommitted log wins against a shorter one with newer, committed entries",
        (
            Change(
                _REPLICA,
                "return (message.last_term, message.last_index) >= (state.log.last_term, state.log.last_index)",
                "return message.last_index >= state.log.last_index",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_longer_log_of_an_earlier_term_gets_no_vote",
    ),
    Mutant(
        "prevotes_counted_as_votes",
        "Election Safety: late pre-votes are counted as votes and elect a second leader",
        (
            Change(
                _CANDIDATE,
                "if message.pre_vote == self.pre_vote and (not message.granted or message.term == self.term):",
                "if not self.pre_vote or (not message.granted or message.term == self.term):",
            ),
        ),
        check="election by votes",
    ),
    Mutant(
        "term_reused_after_restart",
        "Election Safety: the saved term is one too low, so a restarted server campaigns in that term again",
        (
            Change(
                _STATE,
                "records.insert(0, SaveState(encode_hard_state(self.term, self.voted_for)))",
                "records.insert(0, SaveState(encode_hard_state(self.term - 1, self.voted_for)))",
            ),
        ),
        check="durable before sent",
    ),
)
