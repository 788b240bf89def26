"""Encodes versions of keys as etcd `KeyValue` messages. The value comes last, so that it is copied only once."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.net.wire.etcd.fast_encode import integer_field, varint, varint_size
from quorate.services.etcd.mvcc.key_value import KeyVersion


def encode_field(tag: bytes, version: KeyVersion) -> bytes:
    """Encode a `KeyValue` message as a field of another message."""
    value = version.value
    return encode_field_prefix(tag, version, len(value)) + value


def encode_fields(tag: bytes, versions: Sequence[KeyVersion], keys_only: bool) -> bytes:
    """Encode a repeated `KeyValue` field."""
    parts: list[bytes] = []
    for version in versions:
        value = b"" if keys_only else version.value
        parts.append(encode_field_prefix(tag, version, len(value)))
        parts.append(value)
    return b"".join(parts)


def encode_field_prefix(tag: bytes, version: KeyVersion, value_bytes: int) -> bytes:
    """Encode a `KeyValue` field up to the content of a value of this size.

    As in watch events, a tombstone has only `key` and `mod_revision`.
    """
    key, create_revision, mod_revision = version.key, version.create_revision, version.mod_revision
    key_length, modified = varint(len(key)), varint(mod_revision)
    size = 2 + len(key_length) + len(key) + len(modified)
    if not create_revision:
        return b"%b%b\x0a%b%b\x18%b" % (tag, varint(size), key_length, key, modified)
    created = modified if create_revision == mod_revision else varint(create_revision)
    number, lease = varint(version.version), integer_field(6, version.lease)
    value_tag, value_length = (b"\x2a", varint(value_bytes)) if value_bytes else (b"", b"")
    size += 2 + len(created) + len(number) + len(lease) + len(value_tag) + len(value_length) + value_bytes
    return b"%b%b\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        tag, varint(size), key_length, key, created, modified, number, lease, value_tag, value_length
    )  # fmt: skip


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
