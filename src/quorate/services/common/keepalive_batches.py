"""Batches the keep-alives of a node's sessions or leases into reports, which the leader confirms.

An *id* identifies a session or a lease. Only the leader decides when an id expires, so every other frontend sends it a
*report* of the ids that were active. The report is sent immediately after a *ping* (a keep-alive that the client
expects a response to), and otherwise on the next tick. The leader responds with a *confirmation*.

A ping is answered only when the leader confirms a report that was sent after the ping arrived. Confirming an earlier
report would guarantee less time than the client assumes. Messages can be lost, so ids with unanswered pings are
repeated in every report.

Both messages have the same big-endian layout: the kind (1 byte), a sequence number (8 bytes), and ids (8 bytes each). A
report lists the active ids. A confirmation has the sequence number of the report and lists the ids that are *not*
confirmed.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterable, Sequence

_HEADER = struct.Struct(">BQ")
_REPORT = 1
_CONFIRMATION = 2


class KeepAliveReport(tuple[int, tuple[int, ...]]):
    """A follower's message to the leader: a sequence number and the ids of the sessions or leases that were active."""

    __slots__ = ()


class KeepAliveConfirmation(tuple[int, tuple[int, ...]]):
    """The leader's response to a keep-alive report: its sequence number and the ids that the leader rejected."""

    __slots__ = ()


def encode_report(sequence: int, ids: Collection[int]) -> bytes:
    return _encode(_REPORT, sequence, ids)


def encode_confirmation(sequence: int, rejected: Collection[int]) -> bytes:
    return _encode(_CONFIRMATION, sequence, rejected)


def decode(message: bytes) -> KeepAliveReport | KeepAliveConfirmation:
    """Decode a report or a confirmation. Raise ValueError if `message` is neither."""
    if len(message) < _HEADER.size or (len(message) - _HEADER.size) % 8:
        raise ValueError(
            f"keep-alive message: expected {_HEADER.size} bytes plus a multiple of 8, found {len(message)} bytes"
        )
    kind, sequence = _HEADER.unpack_from(message)
    ids: Sequence[int] = struct.unpack_from(f">{(len(message) - _HEADER.size) // 8}q", message, _HEADER.size)
    if kind == _REPORT:
        return KeepAliveReport((sequence, tuple(ids)))
    if kind == _CONFIRMATION:
        return KeepAliveConfirmation((sequence, tuple(ids)))
    raise ValueError(f"keep-alive message: expected kind {_REPORT} or {_CONFIRMATION}, found {kind}")


def _encode(kind: int, sequence: int, ids: Collection[int]) -> bytes:
    return _HEADER.pack(kind, sequence) + struct.pack(f">{len(ids)}q", *ids)


class KeepAliveBatcher:
    """Collects a frontend's active sessions or leases for the leader, and tracks the pings that await confirmation."""

    __slots__ = ("_pending_pings", "_sequence", "active", "is_urgent")

    def __init__(self) -> None:
        self.active: dict[int, None] = {}
        """Ids that were active since the last report. The frontend inserts them directly."""
        self.is_urgent = False
        """Whether a ping arrived since the last report. If so, the next report should not wait for the tick."""
        self._pending_pings: dict[int, int] = {}
        """Maps each id with an unanswered ping to the sequence number of its first report, or to 0 if not reported
        yet.
        """
        self._sequence = 0

    def record_ping(self, id_: int) -> None:
        """Record a ping. If an earlier ping is still unanswered, both now wait for the next report to be confirmed."""
        self._pending_pings[id_] = 0
        self.is_urgent = True

    def cancel_ping(self, id_: int) -> None:
        """Stop waiting for a confirmation of this id. If it is in `active`, it is still reported."""
        self._pending_pings.pop(id_, None)

    def has_pending(self) -> bool:
        """Return whether there is anything to report."""
        return bool(self.active or self._pending_pings)

    def take_ids(self) -> dict[int, None]:
        """Return the ids that were active or have unanswered pings, and start a new batch."""
        active = self.active
        active.update(dict.fromkeys(self._pending_pings))
        self.active = {}
        self.is_urgent = False
        return active

    def build_report(self) -> tuple[int, bytes] | None:
        """Return the next report's sequence number and encoded bytes, or `None` if there is nothing to report."""
        ids = self.take_ids()
        if not ids:
            return None
        self._sequence += 1
        for id_, sequence in self._pending_pings.items():
            if sequence == 0:
                self._pending_pings[id_] = self._sequence
        return self._sequence, encode_report(self._sequence, ids)

    def confirm(self, confirmation: KeepAliveConfirmation) -> list[int]:
        """Process the leader's confirmation, and return the ids whose pings can now be answered."""
        sequence, ids = confirmation
        rejected = frozenset(ids)
        return self._release(
            id_
            for id_, first_sequence in self._pending_pings.items()
            if 0 < first_sequence <= sequence and id_ not in rejected
        )

    def confirm_locally(self, renewed: Iterable[int]) -> list[int]:
        """Return the ids whose pings the leader can answer itself, given the ids that its expiry queue renewed."""
        return self._release(id_ for id_ in renewed if id_ in self._pending_pings)

    def _release(self, ids: Iterable[int]) -> list[int]:
        released = list(ids)
        for id_ in released:
            del self._pending_pings[id_]
        return released
