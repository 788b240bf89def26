"""Divides the etcd store's keys, history and leases into parts for corruption checks, and reads the data of a part.

A part must have the same data on every replica, however far its compactor has come. The parts therefore cover only the
versions that a read or a watch can still return.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final, TypeAlias

import msgspec

from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace

_PART_ITEMS: Final = 500
_PART_BYTES: Final = 1 << 20
"""A part gets no more versions once their values exceed this size."""


class PartKind(enum.IntEnum):
    """The kind of data in a part. The values are sent to other nodes."""

    KEYS = 0
    """The current versions. The part's key is the first one, and its only number is their count."""
    HISTORY = 1
    """The changes since the compacted revision. The numbers are a revision, an offset within it, and a count."""
    LEASES = 2
    """The numbers are the IDs of the leases."""
    AUTH = 3


Part: TypeAlias = tuple[PartKind, bytes, list[int]]


def key_parts(keyspace: Keyspace) -> Iterator[Part]:
    start = b""
    while True:
        versions = _current_versions(keyspace, start, _PART_ITEMS + 1)
        count = _part_size([len(version.value) for version in versions])
        yield PartKind.KEYS, start, [count]
        if count >= len(versions):
            return
        start = versions[count].key


def history_part(keyspace: Keyspace, compacted_revision: int, revision: int, offset: int) -> tuple[Part, int, int]:
    """Return the part that starts at an offset within a revision, and the revision and offset of the next one.

    The returned revision is 0 if there is no next part.
    """
    changes = _changes(keyspace, compacted_revision, revision, offset, _PART_ITEMS + 1)
    count = _part_size([len(version.value) + (0 if base is None else len(base.value)) for version, base in changes])
    part = PartKind.HISTORY, b"", [revision, offset, count]
    if count >= len(changes):
        return part, 0, 0
    next_revision = changes[count][0].mod_revision
    covered_count = sum([version.mod_revision == next_revision for version, _ in changes[:count]])
    return part, next_revision, covered_count + (offset if next_revision == revision else 0)


def lease_parts(keyspace: Keyspace) -> Iterator[Part]:
    lease_ids = [*keyspace.leases]
    for start in range(0, len(lease_ids), _PART_ITEMS):
        yield PartKind.LEASES, b"", lease_ids[start : start + _PART_ITEMS]


def encode_data(keyspace: Keyspace, compacted_revision: int, part: Part) -> bytes:
    """Return the data of a part of the keys, the history or the leases."""
    kind, key, numbers = part
    if kind is PartKind.KEYS:
        return msgspec.msgpack.encode(_current_versions(keyspace, key, numbers[0]))
    if kind is PartKind.HISTORY:
        return msgspec.msgpack.encode(_changes(keyspace, compacted_revision, numbers[0], numbers[1], numbers[2]))
    leases = [keyspace.leases.get(lease_id) for lease_id in numbers]
    return msgspec.msgpack.encode([(lease.lease_id, lease.ttl_s, lease.epoch) for lease in leases if lease is not None])


def _part_size(sizes: Sequence[int]) -> int:
    """Return how many items form a part, given their sizes in bytes."""
    totals = accumulate(sizes[:_PART_ITEMS])
    return next((count for count, total in enumerate(totals, 1) if total > _PART_BYTES), _PART_ITEMS)


def _current_versions(keyspace: Keyspace, start: bytes, limit: int) -> list[KeyVersion]:
    """Return the current versions of up to `limit` keys, starting at `start`."""
    versions = map(keyspace.latest, keyspace.live_keys.take(start, None, limit))
    return [version for version in versions if version is not None]


def _changes(
    keyspace: Keyspace, compacted_revision: int, revision: int, offset: int, limit: int
) -> list[tuple[KeyVersion, KeyVersion | None]]:
    """Return up to `limit` changes, each with the version that it replaced if that is older than the compaction."""
    if revision < compacted_revision:
        return []
    changes: list[tuple[KeyVersion, KeyVersion | None]] = []
    for version in keyspace.history.read_slice(revision, offset, offset + limit):
        is_readable = version.mod_revision > compacted_revision > 0
        base = keyspace.get_at(version.key, version.mod_revision - 1) if is_readable else None
        changes.append((version, base if base is not None and base.mod_revision < compacted_revision else None))
    return changes
