"""Encoding of keys and values, and the `Entry` and `Change` types that reads and watches return."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, TypeAlias

from quorate.wire.etcd.etcd_pb2 import KeyValue

Key: TypeAlias = str | bytes
Value: TypeAlias = Any
"""Bytes are stored unchanged, text as UTF-8, and anything else as JSON."""


def encode_key(key: Key) -> bytes:
    """Encode a key as UTF-8. With `surrogateescape`, a key from `decode_key` round-trips even if it is not UTF-8."""
    if not isinstance(key, str | bytes | bytearray | memoryview):
        raise TypeError(f"a key must be str or bytes, not {key!r}")  # bytes(3) would silently produce three zero bytes
    data = key.encode("utf-8", "surrogateescape") if isinstance(key, str) else bytes(key)
    if not data:
        raise ValueError("a key must not be empty")
    return data


def decode_key(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def encode_value(value: Value) -> bytes:
    """Encode a value for storage. Raises `TypeError` if it is not bytes, text or JSON-serializable."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the `range_end` that makes an etcd range match all keys that start with `prefix`."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value and metadata, as of one revision of the store.

    Attributes:
        key: The key, decoded as UTF-8.
        value: The raw value. Use `text` or `json` to decode it.
        create_revision: The revision at which the key was created.

    Example:
        ```python
        entry = client.get("stock/apples")
        client.replace(entry, entry.json() - 1)
        ```
    """

    key: str
    value: bytes
    revision: int
    """The revision of the key's last change. Revisions are store-wide, so they also order changes to different keys."""
    create_revision: int
    version: int
    """The number of writes since the key was created, starting at 1."""
    lease: int
    """The ID of the lease that the key is attached to, or 0 if there is none."""

    @classmethod
    def from_key_value(cls, item: KeyValue) -> Entry:
        """Create an entry from etcd's `KeyValue` message."""
        return cls(decode_key(item.key), item.value, item.mod_revision, item.create_revision, item.version, item.lease)

    @property
    def text(self) -> str:
        """The value decoded as UTF-8.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return self.value.decode()

    def json(self) -> Any:
        """Return the value decoded as JSON.

        Raises:
            ValueError: The value is not valid JSON.
        """
        return json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Change:
    """A write or deletion of one key, as reported by a watch.

    Attributes:
        key: The key that changed.
    """

    key: str
    entry: Entry | None
    """The key's new state, or `None` if it was deleted."""
    revision: int
    """The revision of the change."""
