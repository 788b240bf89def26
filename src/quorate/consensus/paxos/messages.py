"""The messages that Multi-Paxos servers exchange, and their validation.

These are the messages of the papers, extended to cover many slots at once. Every message carries a ballot. A leader or
candidate sends its own ballot, and a response echoes the ballot of the request. The exceptions are `Rejected` and a
negative `PreVoteResponse`, which carry the ballot that their sender has promised.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message
from quorate.consensus.common.election_timeout import MAX_EXTENSION_MS
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX, is_valid_configuration


class PaxosMessage(Message, frozen=True, array_like=True, gc=False):
    """Base class of all Multi-Paxos messages."""

    ballot: int


class AcceptedValue(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value that a Multi-Paxos acceptor last accepted in a slot, and the ballot under which it did so.

    Paxos Made Simple calls this the acceptor's highest-numbered proposal.
    """

    entry: Entry
    ballot: int


class PreVote(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.PreVote"):
    """A Multi-Paxos candidate's query whether an acceptor would promise `ballot`. It changes no state.

    `commit_index` is the candidate's commit index. An acceptor rejects the pre-vote if it has compacted slots after
    that index.
    """

    commit_index: int


class PreVoteResponse(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.PreVoteResponse"):
    """An acceptor's response to `PreVote`. A granted pre-vote echoes the requested ballot."""

    granted: bool

    def is_acknowledgement(self) -> bool:
        return True


class Prepare(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Prepare"):
    """A candidate's request for a promise that covers all slots from `first_index` on (phase 1a).

    If `transfer` is set, the leader asked the candidate to campaign, so acceptors respond even though that leader is
    alive.
    """

    first_index: int
    transfer: bool = False


class Promise(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Promise"):
    """An acceptor's promise, with the values that it accepted from `first_index` to `last_index` (phase 1b).

    A promise can span several messages, the last of which has `complete` set. Entries up to `commit_index` are chosen.

    This message is not marked with `is_acknowledgement`. The candidate checks the sender's incarnation itself, because
    phase 1 may reveal a newer configuration.
    """

    commit_index: int
    first_index: int
    last_index: int
    complete: bool
    accepted: tuple[AcceptedValue, ...] = ()

    def payloads(self) -> Sequence[bytes]:
        return [value.entry.payload for value in self.accepted]

    def payload_bytes(self) -> int:
        return 0  # A candidate only reads these values. It stores them later, if it wins.

    def inherited_entries(self) -> Sequence[Entry]:
        return [value.entry for value in self.accepted]


class Rejected(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Rejected"):
    """An acceptor's rejection of `rejected_ballot`. The `ballot` field holds the ballot that it has promised.

    If `rejected_ballot` is the higher of the two, the candidate asked for slots that the acceptor has already
    compacted.
    """

    rejected_ballot: int

    def is_acknowledgement(self) -> bool:
        return True


class Accept(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Accept"):
    """A leader's proposal of values for consecutive slots (phase 2a). Without entries, it serves as a heartbeat.

    `sent_index` is the last slot that the leader has sent to the receiver, including this message, so any gap up to it
    indicates a lost message. `round` is the leader's current heartbeat round (see `common.read_index`), and
    `timeout_extension_ms` extends the election timeout (see `common.election_timeout`).
    """

    sent_index: int
    commit_index: int
    round: int
    entries: tuple[Entry, ...] = ()
    timeout_extension_ms: int = 0

    def payloads(self) -> Sequence[bytes]:
        return [entry.payload for entry in self.entries]

    def backlog_index(self) -> int:
        return self.entries[0].index if self.entries and self.entries[0].index <= self.commit_index else 0


class Accepted(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Accepted"):
    """An acceptor's acknowledgement of the slots from `first_index` to `last_index` (phase 2b).

    The slots are durable, and each was accepted under this ballot or is known to be chosen.
    """

    round: int
    first_index: int
    last_index: int

    def is_acknowledgement(self) -> bool:
        return True


class Missing(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Missing"):
    """A Multi-Paxos follower's report that it lacks slots which the leader has sent, starting at `first_index`."""

    round: int
    first_index: int

    def is_acknowledgement(self) -> bool:
        return True


class Chosen(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.Chosen"):
    """A Multi-Paxos leader's notification that all slots up to `commit_index`, which the receiver has, are chosen."""

    commit_index: int

    def is_commit_notification(self) -> bool:
        return True


class TimeoutNow(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.TimeoutNow"):
    """A leader's request that an up-to-date voter campaign immediately, in order to transfer leadership to it."""

    def is_leadership_transfer(self) -> bool:
        return True


class ReadIndexRequest(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.ReadIndexRequest"):
    """A follower's request to the leader for the read index of a linearizable read.

    Read IDs are reused after a restart. `read_nonce` is chosen at random when the replica is created, so that an old
    response cannot confirm a new read.
    """

    read_nonce: int
    read_id: int

    def is_read_index_request(self) -> bool:
        return True


class ReadIndexResponse(PaxosMessage, frozen=True, array_like=True, gc=False, tag="paxos.ReadIndexResponse"):
    """The leader's response to `ReadIndexRequest`. An index of -1 means that the read could not be confirmed."""

    read_nonce: int
    read_id: int
    index: int


AnyMessage: TypeAlias = (
    PreVote
    | PreVoteResponse
    | Prepare
    | Promise
    | Rejected
    | Accept
    | Accepted
    | Missing
    | Chosen
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexResponse
)


def is_valid(message: PaxosMessage) -> bool:
    """Return whether a correct server could have sent the values in `message`.

    Data from the network can decode to arbitrary integers. The replica ignores messages that fail this check.
    """
    if not 0 <= message.ballot <= MAX_TERM_OR_INDEX:
        return False
    if isinstance(message, Accept):
        return _is_valid_accept(message)
    if isinstance(message, Accepted):
        return message.round >= 0 and 1 <= message.first_index <= message.last_index + 1 <= MAX_TERM_OR_INDEX
    if isinstance(message, Chosen):
        return 0 <= message.commit_index <= MAX_TERM_OR_INDEX
    if isinstance(message, Promise):
        return _is_valid_promise(message)
    if isinstance(message, Missing):
        return message.round >= 0 and 1 <= message.first_index <= MAX_TERM_OR_INDEX
    if isinstance(message, Prepare):
        return 1 <= message.first_index <= MAX_TERM_OR_INDEX
    if isinstance(message, PreVote):
        return 0 <= message.commit_index <= MAX_TERM_OR_INDEX
    if isinstance(message, Rejected):
        return 0 <= message.rejected_ballot <= MAX_TERM_OR_INDEX
    return not isinstance(message, ReadIndexResponse) or message.index <= MAX_TERM_OR_INDEX


def _is_valid_accept(message: Accept) -> bool:
    """Check that the entries are contiguous and that no entry's term exceeds the leader's ballot."""
    if not (0 <= message.commit_index <= MAX_TERM_OR_INDEX and 0 <= message.sent_index <= MAX_TERM_OR_INDEX):
        return False
    if not (0 <= message.round <= MAX_TERM_OR_INDEX and 0 <= message.timeout_extension_ms <= MAX_EXTENSION_MS):
        return False
    index = message.entries[0].index - 1 if message.entries else 0
    if index < 0 or index + len(message.entries) > message.sent_index:
        return False
    for entry in message.entries:
        index += 1
        if entry.index != index or not 1 <= entry.term <= message.ballot:
            return False
        if entry.payload.startswith(CONFIG_PREFIX) and not is_valid_configuration(entry.payload):
            return False
    return True


def _is_valid_promise(message: Promise) -> bool:
    """Check that the entries are in order and in range, and have consistent ballots.

    Each entry must have `term <= accepted ballot < promised ballot`.
    """
    first, last = message.first_index, message.last_index
    if not (1 <= first <= last + 1 <= MAX_TERM_OR_INDEX and 0 <= message.commit_index <= MAX_TERM_OR_INDEX):
        return False
    previous_index = first - 1
    for value in message.accepted:
        entry = value.entry
        if not previous_index < entry.index <= last or not 1 <= entry.term <= value.ballot < message.ballot:
            return False
        if entry.payload.startswith(CONFIG_PREFIX) and not is_valid_configuration(entry.payload):
            return False
        previous_index = entry.index
    return True
