"""Batched linearizable reads that need no log entry, known as ReadIndex (Raft thesis, section 6.4).

Before it serves a read, a leader must confirm that it has not been replaced. It numbers its heartbeat *rounds* for this
purpose. Each replication message carries the current round, and the peer echoes it in the response. Once a quorum has
echoed round r, no other leader can have been elected before r began. Otherwise a member of that quorum would have voted
for the other leader and would have responded with a higher term.

A read therefore waits for a round that begins after the read arrived. Its read index is the commit index at the start
of that round. Reads that arrive while a batch is in flight share the next round, so under load there is one round per
round trip, regardless of the number of reads.

A follower's read often needs no round. The follower sends its request after the read arrived, so the term in the
request proves as much as an echo would. If the leader and that follower form a quorum, as they do among three voters,
the leader responds at once (`BaseLeader.receive_read_index_request`). A later read needs a request of its own.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Final

from quorate.consensus.api.replica import NodeId

MAX_READ_EXTENSION_MS: Final = 5_000


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read index request that is waiting on the leader for confirmation by a quorum.

    `node` made the request. `read_nonce` is that node's nonce, or `None` if the request is local to the leader.
    """

    read_id: int
    node: NodeId
    read_nonce: int | None


@dataclass(frozen=True, slots=True)
class _ReadBatch:
    """The linearizable reads that one of the leader's heartbeat rounds confirms, and their read index."""

    round: int
    index: int
    reads: list[PendingRead]


class HeartbeatRounds:
    """Numbers a leader's heartbeat rounds and tracks the reads that wait for a quorum to acknowledge them."""

    def __init__(self) -> None:
        self.current = 0
        self.contact_ms: int | None = None
        """The start time of the latest round that a quorum has acknowledged."""
        self._start_times: deque[tuple[int, int]] = deque()
        self._waiting: list[PendingRead] = []
        self._batches: deque[_ReadBatch] = deque()

    def add_read(self, read: PendingRead) -> None:
        self._waiting.append(read)

    def needs_round(self) -> bool:
        """Return whether a round should start now, because reads are waiting and no batch is in flight."""
        return bool(self._waiting) and not self._batches

    def begin(self, now_ms: int, read_index: int | None) -> int:
        """Start a round, attach the waiting reads to it, and return its number.

        `read_index` is the index that those reads must observe. It is `None` until the leader's no-op entry is
        committed, in which case the reads keep waiting.
        """
        self.current += 1
        self._start_times.append((self.current, now_ms))
        if read_index is not None and self._waiting:
            self._batches.append(_ReadBatch(self.current, read_index, self._waiting))
            self._waiting = []
        return self.current

    def confirm(self, quorum_round: int) -> list[tuple[PendingRead, int]]:
        """Record that a quorum acknowledged `quorum_round`, and return the confirmed reads with their read indexes."""
        while self._start_times and self._start_times[0][0] <= quorum_round:
            self.contact_ms = self._start_times.popleft()[1]
        confirmed: list[tuple[PendingRead, int]] = []
        while self._batches and self._batches[0].round <= quorum_round:
            batch = self._batches.popleft()
            confirmed.extend([(read, batch.index) for read in batch.reads])
        return confirmed

    def fail_all(self) -> list[PendingRead]:
        """Remove and return all unconfirmed reads. Called when the leader steps down."""
        failed = [read for batch in self._batches for read in batch.reads] + self._waiting
        self._batches.clear()
        self._waiting = []
        return failed


class ForwardedReads:
    """Tracks the read index requests that a follower has forwarded to its leader, until they complete or expire.

    A request expires after an election timeout, which reflects the round trips of the fastest quorum. A more distant
    follower would never get a response in time, so a late response extends its timeout. A lost one does not.
    """

    def __init__(self) -> None:
        self._expiry_ms: dict[int, int] = {}
        """Expiry times by read ID. Reads are assumed to have equal timeouts, so insertion order is also expiry
        order.
        """
        self.next_expiry_ms: int | None = None
        """No read expires before this time. It can be too early, because responses do not update it."""
        self.extension_ms = 0
        """The time to add to the election timeout. It decays by a millisecond with each response."""
        self._overdue: tuple[int, int] | None = None
        """The ID and the expiry time of one read whose response may still arrive."""

    def add(self, read_id: int, expiry_ms: int) -> None:
        self._expiry_ms[read_id] = expiry_ms
        if self.next_expiry_ms is None:
            self.next_expiry_ms = expiry_ms

    def pop(self, read_id: int) -> bool:
        """Remove a read after its response arrived, and return whether it was still pending."""
        return self._expiry_ms.pop(read_id, None) is not None

    def record_response(self, read_id: int, now_ms: int) -> None:
        """Adapt `extension_ms` to the arrival time of a response."""
        overdue = self._overdue
        if overdue is not None and overdue[0] == read_id:
            self.extension_ms = min(self.extension_ms + 2 * (now_ms - overdue[1]), MAX_READ_EXTENSION_MS)
            self._overdue = None
        elif self.extension_ms:
            self.extension_ms -= 1

    def pop_expired(self, now_ms: int) -> list[int]:
        """Remove the reads that have expired by `now_ms`, and return their IDs."""
        expired: list[int] = []
        self.next_expiry_ms = None
        for read_id, expiry_ms in self._expiry_ms.items():
            if expiry_ms > now_ms:
                self.next_expiry_ms = expiry_ms
                break
            expired.append(read_id)
            if self._overdue is None or now_ms - self._overdue[1] > MAX_READ_EXTENSION_MS:
                self._overdue = read_id, expiry_ms
        for read_id in expired:
            del self._expiry_ms[read_id]
        return expired

    def pop_all(self) -> list[int]:
        read_ids = list(self._expiry_ms)
        self._expiry_ms.clear()
        self.next_expiry_ms = None
        return read_ids
