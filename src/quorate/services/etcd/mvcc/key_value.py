"""The immutable record of one version of a key, and its encoding as an etcd `KeyValue` message."""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.net.wire.etcd.fast_encode import varint, varint_size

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


def encode_key_value(version: KeyVersion) -> bytes:
    """Encode a `KeyValue` message. As in watch events, a tombstone has only `key` and `mod_revision`."""
    value = version.value
    if not value:
        return encode_without_value(version)
    if version.lease:
        return b"%b\x2a%b%b" % (encode_without_value(version), varint(len(value)), value)
    # Most reads take this path, so it inlines `encode_without_value` and formats the message in one operation.
    key, create_revision, mod_revision = version.key, version.create_revision, version.mod_revision
    mod_varint = varint(mod_revision)
    create_varint = mod_varint if create_revision == mod_revision else varint(create_revision)
    parts = (varint(len(key)), key, create_varint, mod_varint, varint(version.version), varint(len(value)), value)
    return b"\x0a%b%b\x10%b\x18%b\x20%b\x2a%b%b" % parts


def encode_without_value(version: KeyVersion) -> bytes:
    """Encode a `KeyValue` message without its value, as for a `keys_only` request."""
    key, create_revision, mod_revision = version.key, version.create_revision, version.mod_revision
    mod_varint = varint(mod_revision)
    if not create_revision:
        return b"\x0a%b%b\x18%b" % (varint(len(key)), key, mod_varint)
    create_varint = mod_varint if create_revision == mod_revision else varint(create_revision)
    parts = (varint(len(key)), key, create_varint, mod_varint, varint(version.version))
    encoded = b"\x0a%b%b\x10%b\x18%b\x20%b" % parts
    return encoded + b"\x30" + varint(version.lease) if version.lease else encoded


def encoded_size(version: KeyVersion, keys_only: bool) -> int:
    """Return the length of the `KeyValue` message of a version that is not a tombstone, without encoding it."""
    key_bytes = len(version.key)
    size = 4 + varint_size(key_bytes) + key_bytes
    size += varint_size(version.create_revision) + varint_size(version.mod_revision) + varint_size(version.version)
    if version.lease:
        size += 1 + varint_size(version.lease)
    if version.value and not keys_only:
        size += 1 + varint_size(len(version.value)) + len(version.value)
    return size
