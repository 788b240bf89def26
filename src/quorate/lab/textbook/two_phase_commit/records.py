"""Log records that the two-phase commit coordinator and participants persist.

A record is either appended to a local log on disk or replicated as a command in a group's log. The protocol is the same
in both cases. Each record names the *incarnation* that wrote it, and records from a superseded incarnation are ignored
(see `states`).
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from quorate.lab.textbook.two_phase_commit.messages import Address, TransactionId


class Record(msgspec.Struct, frozen=True, array_like=True):
    """Base class of the two-phase commit log records."""

    incarnation: int


class IncarnationStarted(Record, frozen=True, array_like=True, tag="IncarnationStarted"):
    """The first two-phase commit log record of an incarnation, which fences off all earlier incarnations.

    It is ignored unless exactly `preceding_records` records were accepted before it.
    """

    preceding_records: int


class Committed(Record, frozen=True, array_like=True, tag="Committed"):
    """The two-phase commit coordinator's log record of a commit. Aborts are not logged (presumed abort)."""

    number: int
    participants: tuple[Address, ...]


class Forgotten(Record, frozen=True, array_like=True, tag="Forgotten"):
    """The two-phase commit coordinator's end record, logged once all participants have acknowledged the commit."""

    number: int


class Prepared(Record, frozen=True, array_like=True, tag="Prepared"):
    """A two-phase commit participant's prepare record, with everything needed to commit or abort after a crash."""

    transaction: TransactionId
    participants: tuple[Address, ...]
    finished_below: int
    reads: tuple[str, ...]
    writes: dict[str, bytes | None]
    """The new value of each written key, or None to delete the key."""
    result: bytes


class Resolved(Record, frozen=True, array_like=True, tag="Resolved"):
    """A two-phase commit participant's log record of a commit, which applies the prepared writes, or of an abort.

    An abort record may appear without a preceding `Prepared`. It guarantees that the participant never votes yes on
    that transaction.
    """

    transaction: TransactionId
    committed: bool


AnyRecord: TypeAlias = IncarnationStarted | Committed | Forgotten | Prepared | Resolved
