"""What each peer message implies about its sender's durable state. `durability_checker` verifies these claims.

The following must be durable before a message is sent:

- Raft: the term of every message except pre-votes, which refer to a term that has not started; the vote behind a
  granted `RequestVoteResponse`; the candidate's own vote behind a `RequestVote`; and every entry up to the index that
  an `AppendEntriesResponse` acknowledges.
- ZAB: the accepted epoch of every message; the node that the epoch is promised to, for `AckEpoch` and `NewEpoch`; every
  entry up to the index of an `Ack`; and also the current epoch for `AckLeader`.
- Paxos: the promise for the ballot of every message except pre-votes, and every entry that an `Accepted` covers.

A leader may send entries before its own sync, because it counts itself toward the quorum only afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from quorate.consensus.api.replica import Message
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.hard_state import decode_hard_state as paxos_state
from quorate.consensus.raft import messages as raft
from quorate.consensus.raft.hard_state import decode_hard_state as raft_state
from quorate.consensus.zab import messages as zab
from quorate.consensus.zab.hard_state import decode_hard_state as zab_state

REQUIRED_CLAIM_KINDS: Mapping[str, tuple[str, ...]] = {
    "raft": ("votes", "requests for votes", "acknowledgements"),
    "zab": ("epochs accepted", "epochs proposed", "acknowledgements"),
    "paxos": ("promises", "ballots of candidates", "acknowledgements"),
}
"""The kinds of claims that a trace must contain to be meaningful, by protocol."""


@dataclass(slots=True)
class DurableState:
    """The durable state of one group on one node."""

    state: bytes | None = None
    entries: dict[int, int] = field(default_factory=dict)
    """Maps each entry's index to its term."""
    compacted: int = 0

    def has_entries(self, indexes: Sequence[int]) -> bool:
        return all(index in self.entries for index in indexes if index > self.compacted)

    def has_entries_through(self, index: int) -> bool:
        return self.has_entries(range(self.compacted + 1, index + 1))


@dataclass(frozen=True, slots=True)
class Claim:
    """A condition that the sender's durable state must satisfy."""

    satisfied: bool
    actual: str
    """Describes the actual state, for the report of a violation."""
    kind: str = ""
    """A value from `REQUIRED_CLAIM_KINDS`, or another name under which to count the claim."""


def durability_claims(message: Message, sender: int, to_node: int, disk: DurableState) -> Iterator[Claim]:
    """Yield the claims of a consensus message of any protocol. Node-level messages make no claims."""
    if isinstance(message, raft.RaftMessage):
        yield from _raft_claims(message, to_node, disk)
    elif isinstance(message, zab.ZabMessage):
        yield from _zab_claims(message, sender, to_node, disk)
    elif isinstance(message, paxos.PaxosMessage):
        yield from _paxos_claims(message, disk)


def _raft_claims(message: raft.RaftMessage, to_node: int, disk: DurableState) -> Iterator[Claim]:
    term, vote = raft_state(disk.state)
    if isinstance(message, raft.RequestVote | raft.RequestVoteResponse) and message.pre_vote:
        return
    yield Claim(term >= message.term, f"its durable term is {term}")
    if isinstance(message, raft.RequestVoteResponse) and message.granted:
        satisfied = term > message.term or (term, vote) == (message.term, to_node)
        yield Claim(satisfied, f"its durable state is a vote for {vote} in term {term}", "votes")
    elif isinstance(message, raft.RequestVote):
        yield Claim(vote is not None, "its own vote is not durable", "requests for votes")
    elif isinstance(message, raft.AppendEntriesResponse):
        yield _entries_claim(message.match_index, disk)


def _zab_claims(message: zab.ZabMessage, sender: int, to_node: int, disk: DurableState) -> Iterator[Claim]:
    state = zab_state(disk.state)
    yield Claim(state.accepted_epoch >= message.epoch, f"its durable accepted epoch is {state.accepted_epoch}")
    promised_to = {zab.AckEpoch: to_node, zab.NewEpoch: sender}.get(type(message))
    if promised_to is not None:
        satisfied = state.accepted_epoch > message.epoch or state.promised_to == promised_to
        kind = "epochs accepted" if isinstance(message, zab.AckEpoch) else "epochs proposed"
        yield Claim(satisfied, f"its epoch is durably promised to {state.promised_to}", kind)
    elif isinstance(message, zab.Ack):
        yield _entries_claim(message.index, disk)
        if isinstance(message, zab.AckLeader):
            satisfied = state.current_epoch >= message.epoch
            yield Claim(satisfied, f"its durable current epoch is {state.current_epoch}", "histories accepted")


def _paxos_claims(message: paxos.PaxosMessage, disk: DurableState) -> Iterator[Claim]:
    if isinstance(message, paxos.PreVote | paxos.PreVoteResponse):
        return
    promised = paxos_state(disk.state).promised
    kind = {paxos.Promise: "promises", paxos.Prepare: "ballots of candidates"}.get(type(message), "")
    yield Claim(promised >= message.ballot, f"its durable promise is for ballot {promised}", kind)
    if isinstance(message, paxos.Accepted):
        indexes = range(message.first_index, message.last_index + 1)
        missing = [index for index in indexes if not disk.has_entries([index])]
        yield Claim(not missing, f"entries {missing[:5]} are not durable", "acknowledgements")


def _entries_claim(index: int, disk: DurableState) -> Claim:
    last_index = max(disk.entries, default=0)
    return Claim(disk.has_entries_through(index), f"its last durable entry is {last_index}", "acknowledgements")
