"""Encodes versions of keys as etcd `KeyValue` messages. The value comes last, so that it is copied only once."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.net.wire.etcd.fast_encode import varint, varint_size
from quorate.services.etcd.mvcc.key_value import KeyVersion


def encode_key_value(version: KeyVersion) -> bytes:
    """Encode a `KeyValue` message. As in watch events, a tombstone has only `key` and `mod_revision`."""
    value = version.value
    metadata = _encode_without_value(version)
    return b"%b\x2a%b%b" % (metadata, varint(len(value)), value) if value else metadata


def encode_field(tag: bytes, version: KeyVersion) -> bytes:
    """Encode a `KeyValue` message as a field of another message."""
    return encode_field_prefix(tag, version, False) + version.value


def encode_fields(tag: bytes, versions: Sequence[KeyVersion], keys_only: bool) -> bytes:
    """Encode a repeated `KeyValue` field."""
    parts: list[bytes] = []
    for version in versions:
        parts.append(encode_field_prefix(tag, version, keys_only))
        if not keys_only:
            parts.append(version.value)
    return b"".join(parts)


def encode_field_prefix(tag: bytes, version: KeyVersion, keys_only: bool) -> bytes:
    """Encode a `KeyValue` field up to the content of its value. With `keys_only`, that is the whole field."""
    metadata, value_bytes = _encode_without_value(version), len(version.value)
    if keys_only or not value_bytes:
        return b"%b%b%b" % (tag, varint(len(metadata)), metadata)
    length = varint(value_bytes)
    return b"%b%b%b\x2a%b" % (tag, varint(len(metadata) + 1 + len(length) + value_bytes), metadata, length)


def _encode_without_value(version: KeyVersion) -> bytes:
    key, create_revision, mod_revision, lease = (
        version.key,
        version.create_revision,
        version.mod_revision,
        version.lease,
    )
    length, modified = varint(len(key)), varint(mod_revision)
    if not create_revision:
        return b"\x0a%b%b\x18%b" % (length, key, modified)
    created = modified if create_revision == mod_revision else varint(create_revision)
    encoded = b"\x0a%b%b\x10%b\x18%b\x20%b" % (length, key, created, modified, varint(version.version))
    return b"%b\x30%b" % (encoded, varint(lease)) if lease else encoded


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
