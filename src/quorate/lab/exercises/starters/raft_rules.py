"""Exercise: Raft's voting and commit rules.

Real Raft replicas ask your rules whom to vote for and what to commit. They must never lose a committed entry, and must
commit writes while a majority is running. Messages can be lost, late or duplicated, and nodes can crash. The replica
stores the term, the vote and the log, so your rules need no state. The code below is wrong. To see why, run:

    quorate exercise check raft_rules.py
"""

from typing import Any

EXERCISE = "raft-rules"


class Rules:
    def can_vote(self, voter: Any, candidate: Any) -> bool:
        """Return whether the voter may vote for the candidate. Both have these attributes:

            id          the node's number, from 1
            term        its current term
            voted_for   the id of the node that it has voted for in that term, or None
            last_index  the index of the last entry in its log, or 0
            last_term   the term of that entry, or 0

        If the candidate's term was higher, the voter has already moved to that term.
        """
        if candidate.term < voter.term:
            return False
        if voter.voted_for not in (None, candidate.id):
            return False
        # The longer log has seen more.
        return bool(candidate.last_index >= voter.last_index)

    def can_commit(self, entry_term: int, leader_term: int, copies: int, cluster_size: int) -> bool:
        """Return whether the leader may commit an entry, and with it all earlier ones.

        `copies` is the number of nodes that have the entry on disk, including the leader.
        """
        # An entry on a majority cannot be lost.
        return copies > cluster_size // 2
