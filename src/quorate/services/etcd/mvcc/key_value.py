"""The immutable record of one version of an etcd key."""

from __future__ import annotations

from typing import Final

import msgspec

VERSION_OVERHEAD_BYTES: Final = 256
"""The bytes charged for a version in addition to its key and value. This is etcd's estimate, and is close to the actual
memory overhead.
"""


class KeyVersion(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The immutable state of a key after one put or deletion. A `version` of 0 marks a tombstone (a deletion).

    Versions are compared and hashed by value. Two versions in one store differ unless a transaction wrote the same key
    twice.
    """

    key: bytes
    value: bytes
    create_revision: int
    """The revision that created the key, or 0 for a tombstone."""
    mod_revision: int
    """The revision of this change."""
    version: int
    """The number of puts since the key was created, starting at 1, or 0 for a tombstone."""
    lease: int
    """The ID of the attached lease, or 0 if there is none."""


def tombstone(key: bytes, revision: int) -> KeyVersion:
    """Return the version that records the deletion of `key` at `revision`."""
    return KeyVersion(key, b"", 0, revision, 0, 0)


def size_bytes(version: KeyVersion) -> int:
    """Return the number of bytes that `version` counts against the storage quota."""
    return VERSION_OVERHEAD_BYTES + len(version.key) + len(version.value)
