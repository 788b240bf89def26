"""The WAL records that a replica asks its node to persist, and the state that is recovered from them.

All protocols use the same records. An *index* identifies an entry in a group's log. The first entry has index 1, so
index 0 means "before the first entry". A *term* is an integer that identifies a period of leadership and only
increases. Paxos calls it a ballot and ZAB calls it an epoch.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from quorate.common.runtime import format_version


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry of the replicated log. Its payload is an opaque command batch, a configuration or empty (a no-op)."""

    index: int
    term: int
    payload: bytes


class SaveState(msgspec.Struct, frozen=True, gc=False):
    """A WAL record that saves a consensus protocol's hard state, such as Raft's term and vote.

    The data is opaque to the storage layer. Each record replaces the previous one.
    """

    data: bytes


class SaveEntry(msgspec.Struct, frozen=True, gc=False):
    """A WAL record that saves a replicated log entry, replacing any earlier entry at the same index.

    Entries may be saved out of index order.
    """

    entry: Entry


class TruncateFrom(msgspec.Struct, frozen=True, gc=False):
    """A WAL record that discards the replicated log's entries at and after `index`."""

    index: int


class CompactedThrough(msgspec.Struct, frozen=True, gc=False):
    """A WAL record stating that a durable snapshot covers the replicated log up to and including `index`.

    `term` is the term of the entry at `index`. Entries at or before `index` need not be recovered. Later entries are
    retained.
    """

    index: int
    term: int
    configuration: bytes = b""
    """The encoded `Configuration` in effect at `index`. Empty means that the initial configuration still applies."""


Record: TypeAlias = SaveState | SaveEntry | TruncateFrom | CompactedThrough


class InvalidStateError(ValueError):
    """Raised when a consensus protocol cannot interpret its recovered state. The node must not vote with it."""


def check_state_format(protocol: str, data: bytes, supported_version: int) -> None:
    """Raise `UnknownFormatError` if this release cannot read the format version of a hard state.

    In every format version, a hard state starts with the version (1 byte) and a term (8 bytes). Shorter data is left
    for the caller to reject.
    """
    if len(data) > 8:
        format_version.check(f"the {protocol} hard state in the WAL", data[0], supported_version)


class RecoveredState(msgspec.Struct, frozen=True):
    """The hard state, snapshot metadata and log entries that were read from the WAL to restart a replica.

    `entries` is sorted by index and has no duplicate indexes and no entries at or before `compacted.index`. It may have
    gaps if the protocol accepts entries out of order. A new group starts from `RecoveredState()`.
    """

    state: bytes | None = None
    compacted: CompactedThrough = CompactedThrough(0, 0)
    entries: tuple[Entry, ...] = ()
    applied_index: int = 0
    """An index that the node had applied before the restart, or 0. The entries up to it are committed, and they were
    durable before the index was recorded. The replica delivers them without waiting for a leader.
    """
