"""The messages that Raft servers exchange, and their validation.

Each RPC in the thesis is a pair of one-way messages here, because the network may lose, duplicate or reorder either
half. Every message carries a term, which is the sender's own except in pre-votes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message
from quorate.consensus.common.election_timeout import MAX_EXTENSION_MS
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX, is_valid_configuration


class RaftMessage(Message, frozen=True, array_like=True, gc=False):
    """Base class of all Raft messages."""

    term: int


class RequestVote(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.RequestVote"):
    """A candidate's request for a vote or a pre-vote (thesis, figure 3.1).

    If `pre_vote` is set, `term` is the term in which the candidate *would* campaign, and the request changes no state
    (section 9.6). If `transfer` is set, the leader asked the candidate to campaign, so voters respond even though that
    leader is alive (section 3.10).
    """

    last_index: int
    last_term: int
    pre_vote: bool
    transfer: bool = False


class RequestVoteResponse(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.RequestVoteResponse"):
    """A voter's response to `RequestVote`.

    A granted pre-vote echoes the requested term. All other responses carry the voter's own term.
    """

    granted: bool
    pre_vote: bool

    def is_acknowledgement(self) -> bool:
        return True


class AppendEntries(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.AppendEntries"):
    """A leader's request to append entries. Without entries, it serves as a heartbeat or a probe.

    `entries` follow the entry at `previous_index`. `round` is the leader's current heartbeat round (see
    `common.read_index`), and `timeout_extension_ms` extends the election timeout (see `common.election_timeout`).
    """

    previous_index: int
    previous_term: int
    commit_index: int
    round: int
    entries: tuple[Entry, ...] = ()
    timeout_extension_ms: int = 0

    def payloads(self) -> Sequence[bytes]:
        return [entry.payload for entry in self.entries]

    def backlog_index(self) -> int:
        return self.entries[0].index if self.entries and self.entries[0].index <= self.commit_index else 0


class AppendEntriesResponse(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.AppendEntriesResponse"):
    """A follower's acknowledgement that its log matches the leader's and is durable up to `match_index`."""

    round: int
    match_index: int

    def is_acknowledgement(self) -> bool:
        return True


class AppendEntriesRejection(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.AppendEntriesRejection"):
    """A follower's response to `AppendEntries` when its log lacks the leader's entry at `rejected_index`.

    `hint_index` is the last index at which the follower's log could match, and `hint_term` is the term of its entry
    there. If the sender's term is higher than the receiver's, only `term` is meaningful.
    """

    round: int
    rejected_index: int
    hint_index: int
    hint_term: int

    def is_acknowledgement(self) -> bool:
        return True


class Commit(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.Commit"):
    """A leader's notification that the log is committed up to `commit_index`, which the receiver is known to have."""

    commit_index: int

    def is_commit_notification(self) -> bool:
        return True


class TimeoutNow(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.TimeoutNow"):
    """A leader's request that an up-to-date voter campaign immediately, in order to transfer leadership to it."""

    def is_leadership_transfer(self) -> bool:
        return True


class ReadIndexRequest(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.ReadIndexRequest"):
    """A follower's request to the leader for the read index of a linearizable read.

    Read IDs are reused after a restart. `read_nonce` is chosen at random when the replica is created, so that an old
    response cannot confirm a new read.
    """

    read_nonce: int
    read_id: int

    def is_read_index_request(self) -> bool:
        return True


class ReadIndexResponse(RaftMessage, frozen=True, array_like=True, gc=False, tag="raft.ReadIndexResponse"):
    """The leader's response to `ReadIndexRequest`. An index of -1 means that the read could not be confirmed."""

    read_nonce: int
    read_id: int
    index: int


AnyMessage: TypeAlias = (
    RequestVote
    | RequestVoteResponse
    | AppendEntries
    | AppendEntriesResponse
    | AppendEntriesRejection
    | Commit
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexResponse
)


def is_valid(message: RaftMessage) -> bool:
    """Return whether a correct server could have sent the values in `message`.

    Data from the network can decode to arbitrary integers. The replica ignores messages that fail this check.
    """
    if not 0 <= message.term <= MAX_TERM_OR_INDEX:
        return False
    if isinstance(message, AppendEntries):
        return _is_valid_append(message)
    if isinstance(message, AppendEntriesResponse):
        return message.round >= 0 and 0 <= message.match_index <= MAX_TERM_OR_INDEX
    if isinstance(message, AppendEntriesRejection):
        return message.round >= 0 and 0 <= message.hint_index <= message.rejected_index <= MAX_TERM_OR_INDEX
    if isinstance(message, RequestVote):
        return 0 <= message.last_index <= MAX_TERM_OR_INDEX and 0 <= message.last_term < max(message.term, 1)
    return not isinstance(message, ReadIndexResponse) or message.index <= MAX_TERM_OR_INDEX


def _is_valid_append(message: AppendEntries) -> bool:
    """Check that the entries are contiguous and that their terms neither decrease nor exceed the leader's term."""
    index = message.previous_index
    term = message.previous_term
    if not (0 <= index <= MAX_TERM_OR_INDEX and 0 <= message.commit_index <= MAX_TERM_OR_INDEX):
        return False
    if not (0 <= message.round <= MAX_TERM_OR_INDEX and 0 <= message.timeout_extension_ms <= MAX_EXTENSION_MS):
        return False
    if term < 0 or (index == 0) != (term == 0):
        return False
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term or entry.term == 0:
            return False
        if entry.payload.startswith(CONFIG_PREFIX) and not is_valid_configuration(entry.payload):
            return False
        term = entry.term
    return term <= message.term
