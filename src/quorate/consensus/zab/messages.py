"""The messages that ZAB servers exchange, named as in the paper and in ZooKeeper, and their validation.

The paper assumes TCP connections. Here every message may be lost, duplicated or reordered, so messages that depend on
ordering identify the entry or round that they refer to. Every message carries its sender's accepted epoch, which for a
leader is the epoch that it leads. The exception is `TakeOver`, which carries the epoch of the old leader.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, NodeId
from quorate.consensus.common.election_timeout import MAX_EXTENSION_MS
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX, is_valid_configuration


class ZabMessage(Message, frozen=True, array_like=True, gc=False):
    """Base class of all ZAB messages."""

    epoch: int


# --- Leader election ---------------------------------------------------------------------


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False, repr_omit_defaults=True):
    """A vote for `node` in a ZAB leader election, with the current epoch and last zxid of that node.

    Votes are ordered by (current epoch, zxid, node ID), and the greatest vote wins.
    """

    current_epoch: int
    term: int
    index: int
    """Together, `term` and `index` are the zxid of the node's last entry."""
    node: NodeId
    deprioritized: bool = False
    """If set, this vote ranks below every vote that is not deprioritized."""

    def __lt__(self, other: Vote) -> bool:
        return self._rank() < other._rank()

    def __gt__(self, other: Vote) -> bool:
        return self._rank() > other._rank()

    def _rank(self) -> tuple[bool, int, int, int, NodeId]:
        return not self.deprioritized, self.current_epoch, self.term, self.index, self.node


class Notification(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.Notification"):
    """The message in which a ZAB server announces its vote in one round of leader election.

    `looking` is false if the sender has left the election and settled on this vote.
    """

    round: int
    vote: Vote
    looking: bool

    def is_acknowledgement(self) -> bool:
        return True


class Leading(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.Leading"):
    """An established ZAB leader's response to a server that is looking for a leader."""


# --- Discovery (phase 1) -----------------------------------------------------------------


class FollowerInfo(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.FollowerInfo"):
    """A ZAB server's request to follow the receiver, which reports the sender's accepted epoch (CEPOCH).

    `promised_to` is the leader from which it accepted that epoch, or -1 for none.
    """

    promised_to: NodeId

    def is_acknowledgement(self) -> bool:
        return True


class NewEpoch(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.NewEpoch"):
    """A ZAB leader's request that a follower accept `epoch` (NEWEPOCH).

    `established` is true if the sender has finished discovery and already leads the epoch.
    """

    established: bool


class AckEpoch(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.AckEpoch"):
    """A ZAB follower's promise to reject earlier epochs, with its current epoch and last zxid (ACK-E)."""

    current_epoch: int
    term: int
    index: int

    def is_acknowledgement(self) -> bool:
        return True


# --- Synchronization and broadcast (phases 2 and 3) ----------------------------------------


class LeaderMessage(ZabMessage, frozen=True, array_like=True, gc=False):
    """Base class of the synchronization, proposal and ping messages, which only an established ZAB leader sends.

    `previous_term` and `previous_index` are the zxid of the leader's entry that precedes the message's contents.
    `round` is the leader's current heartbeat round (see `common.read_index`).
    """

    round: int
    previous_index: int
    previous_term: int


class Truncate(LeaderMessage, frozen=True, array_like=True, gc=False, tag="zab.Truncate"):
    """A ZAB leader's instruction to discard the entries after `previous_index`, which its history lacks (TRUNC)."""


class Diff(LeaderMessage, frozen=True, array_like=True, gc=False, tag="zab.Diff"):
    """A batch of entries from earlier epochs that a ZAB leader sends to synchronize a follower (DIFF)."""

    entries: tuple[Entry, ...]

    def payloads(self) -> Sequence[bytes]:
        return [entry.payload for entry in self.entries]


class NewLeader(LeaderMessage, frozen=True, array_like=True, gc=False, tag="zab.NewLeader"):
    """The no-op entry that ends a ZAB leader's initial history and asks the follower to accept it (NEWLEADER)."""

    entries: tuple[Entry, ...]
    """Contains only the epoch's no-op entry."""


class Propose(LeaderMessage, frozen=True, array_like=True, gc=False, tag="zab.Propose"):
    """A ZAB leader's proposal of new entries in its epoch, together with its commit index (PROPOSE)."""

    commit_index: int
    entries: tuple[Entry, ...]

    def payloads(self) -> Sequence[bytes]:
        return [entry.payload for entry in self.entries]

    def backlog_index(self) -> int:
        return self.entries[0].index if self.entries and self.entries[0].index <= self.commit_index else 0


class Ping(LeaderMessage, frozen=True, array_like=True, gc=False, tag="zab.Ping"):
    """A ZAB leader's heartbeat, which also probes the follower's log.

    `timeout_extension_ms` extends the election timeout (see `common.election_timeout`).
    """

    commit_index: int
    timeout_extension_ms: int = 0


class UpToDate(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.UpToDate"):
    """A ZAB leader's notice that its initial history and entries up to `commit_index` are committed (UPTODATE).

    In the paper, this is the commit that follows ACK-LD.
    """

    commit_index: int


class Commit(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.Commit"):
    """A ZAB leader's notification that the log is committed up to `commit_index`, which the receiver has (COMMIT)."""

    commit_index: int

    def is_commit_notification(self) -> bool:
        return True


class Ack(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.Ack"):
    """A ZAB follower's acknowledgement that its history matches the leader's and is durable up to `index` (ACK)."""

    round: int
    index: int

    def is_acknowledgement(self) -> bool:
        return True


class AckLeader(Ack, frozen=True, array_like=True, gc=False, tag="zab.AckLeader"):
    """A ZAB follower's acknowledgement that the initial history and the new current epoch are durable (ACK-LD)."""


class OutOfSync(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.OutOfSync"):
    """A ZAB follower's response when its history lacks the leader's entry at `rejected_index`.

    `hint_index` is the last index at which the follower's history could match, and `hint_term` is the epoch of its
    entry there.
    """

    round: int
    rejected_index: int
    hint_index: int
    hint_term: int

    def is_acknowledgement(self) -> bool:
        return True


# --- Leadership transfer and linearizable reads --------------------------------------------


class TransferRequest(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.TransferRequest"):
    """A ZAB leader's request that a follower with its whole history take over and lead the next epoch."""

    def is_leadership_transfer(self) -> bool:
        return True


class TakeOver(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.TakeOver"):
    """A request from the target of a ZAB leadership transfer that the receiver follow it without an election."""


class ReadIndexRequest(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.ReadIndexRequest"):
    """A follower's request to the leader for the read index of a linearizable read.

    Read IDs are reused after a restart. `read_nonce` is chosen at random when the replica is created, so that an old
    response cannot confirm a new read.
    """

    read_nonce: int
    read_id: int

    def is_read_index_request(self) -> bool:
        return True


class ReadIndexResponse(ZabMessage, frozen=True, array_like=True, gc=False, tag="zab.ReadIndexResponse"):
    """The leader's response to `ReadIndexRequest`. An index of -1 means that the read could not be confirmed."""

    read_nonce: int
    read_id: int
    index: int


AnyMessage: TypeAlias = (
    Notification
    | Leading
    | FollowerInfo
    | NewEpoch
    | AckEpoch
    | Truncate
    | Diff
    | NewLeader
    | Propose
    | Ping
    | UpToDate
    | Commit
    | Ack
    | AckLeader
    | OutOfSync
    | TransferRequest
    | TakeOver
    | ReadIndexRequest
    | ReadIndexResponse
)


# --- Validation --------------------------------------------------------------------------


def is_valid(message: ZabMessage) -> bool:
    """Return whether a correct server could have sent the values in `message`.

    Data from the network can decode to arbitrary integers. The replica ignores messages that fail this check.
    """
    if not 0 <= message.epoch <= MAX_TERM_OR_INDEX:
        return False
    if isinstance(message, LeaderMessage):
        return _is_valid_leader_message(message)
    if isinstance(message, Ack):
        return message.round >= 0 and 0 <= message.index <= MAX_TERM_OR_INDEX
    if isinstance(message, OutOfSync):
        indexes_in_range = 0 <= message.hint_index <= message.rejected_index <= MAX_TERM_OR_INDEX
        return message.round >= 0 and indexes_in_range and 0 <= message.hint_term <= message.epoch
    if isinstance(message, Commit | UpToDate):
        return 0 <= message.commit_index <= MAX_TERM_OR_INDEX
    if isinstance(message, AckEpoch):
        return _is_valid_history(message, message.epoch)
    if isinstance(message, Notification):
        return 0 <= message.round <= MAX_TERM_OR_INDEX and _is_valid_history(message.vote, MAX_TERM_OR_INDEX)
    return not isinstance(message, ReadIndexResponse) or message.index <= MAX_TERM_OR_INDEX


def _is_valid_history(history: AckEpoch | Vote, epoch: int) -> bool:
    epochs_in_range = 0 <= history.term <= epoch and 0 <= history.current_epoch <= epoch
    return epochs_in_range and 0 <= history.index <= MAX_TERM_OR_INDEX and (history.index == 0) == (history.term == 0)


def _is_valid_leader_message(message: LeaderMessage) -> bool:
    """Check that the entries are contiguous and that their epochs never decrease and suit the message type."""
    index, term, epoch = message.previous_index, message.previous_term, message.epoch
    if not (0 <= message.round <= MAX_TERM_OR_INDEX and 0 <= index <= MAX_TERM_OR_INDEX and 0 <= term <= epoch):
        return False
    if (index == 0) != (term == 0) or epoch == 0:
        return False
    if isinstance(message, NewLeader):
        return term < epoch and message.entries == (Entry(index + 1, epoch, b""),)
    if isinstance(message, Truncate):
        return term < epoch
    if isinstance(message, Ping):
        return 0 <= message.commit_index <= MAX_TERM_OR_INDEX and 0 <= message.timeout_extension_ms <= MAX_EXTENSION_MS
    if isinstance(message, Propose):
        if term != epoch or not 0 <= message.commit_index <= MAX_TERM_OR_INDEX:
            return False
        return _are_valid_entries(message.entries, index, epoch, epoch)
    assert isinstance(message, Diff), message
    return _are_valid_entries(message.entries, index, max(term, 1), epoch - 1)


def _are_valid_entries(entries: tuple[Entry, ...], index: int, min_epoch: int, max_epoch: int) -> bool:
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < min_epoch:
            return False
        if entry.payload.startswith(CONFIG_PREFIX) and not is_valid_configuration(entry.payload):
            return False
        min_epoch = entry.term
    return bool(entries) and min_epoch <= max_epoch
