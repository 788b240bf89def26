"""Reads the votes and the replication progress that a node keeps in its memory.

Like a debugger, this module reads private attributes. The page thus shows what the real code has counted, and the
protocols need no accessors that only the laboratory would use.
"""

from __future__ import annotations

from quorate.consensus.api.replica import Replica
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.base_replica import BaseReplica
from quorate.consensus.common.pre_vote import BaseCandidate
from quorate.consensus.paxos.candidate import Candidate as PaxosCandidate
from quorate.consensus.zab.discovery import Discovery
from quorate.consensus.zab.looking import Looking
from quorate.lab.textbook.single_decree_paxos import Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.proposer import Phase
from quorate.lab.textbook.two_phase_commit import Coordinator
from quorate.player.frames import ProgressView, TallyView
from quorate.player.text import Text


def role_of(replica: Replica) -> object:
    assert isinstance(replica, BaseReplica)
    return replica._role


def replication_progress(role: object) -> list[ProgressView]:
    peers = role._progress_by_id if isinstance(role, BaseLeader) else {}
    return [ProgressView(peer, each.next_index, each.match_index) for peer, each in sorted(peers.items())]


def election_tallies(role: object) -> list[TallyView]:
    """Return the support that a role of Raft, Multi-Paxos or ZAB has collected, including the node's own."""
    name: Text | str
    refused: list[int] = []
    match role:
        case BaseCandidate():
            name = Text("promises") if isinstance(role, PaxosCandidate) else Text("votes")
            name = Text("pre-votes") if role.pre_vote else name
            granted, refused = role._voters_with(granted=True), role._voters_with(granted=False)
        case Looking():
            name = Text("votes for {node}", node=role.vote.node)
            granted = [node for node, vote in role._votes.items() if vote == role.vote]
        case Discovery(epoch=None):
            name, granted = "CEPOCH", [*role._follower_infos]
        case Discovery():
            name, granted, refused = "ACK-E", [*role.acks], [*role._voters_ahead]
        case _:
            return []
    return [TallyView(name, len(role.state.voters) // 2 + 1, sorted({role.state.node_id, *granted}), sorted(refused))]


def paxos_tallies(proposer: Proposer, learner: Learner) -> list[TallyView]:
    """Return an active proposer's promises, and the acceptances of the ballot that is closest to a majority."""
    tallies, needed = [], len(proposer._acceptors.members) // 2 + 1
    if proposer.phase in (Phase.PREPARE, Phase.ACCEPT):
        tallies.append(TallyView(Text("promises"), needed, sorted(proposer._promises)))
    if ballots := {node: accepted.ballot for node, accepted in sorted(learner._latest_accepted.items())}:
        best = max(sorted(ballots.values(), reverse=True), key=[*ballots.values()].count)
        granted = [node for node, ballot in ballots.items() if ballot == best]
        tallies.append(TallyView(f"Accepted {best.round}.{best.node}", needed, granted))
    return tallies


def yes_votes(coordinator: Coordinator) -> dict[int, list[str]]:
    """Return the participants that have voted yes, for each undecided transaction by its number."""
    return {number: [*transaction.results] for number, transaction in coordinator._voting.items()}
