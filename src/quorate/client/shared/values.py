"""How keys and values of Python programs become bytes, and what comes back."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, TypeAlias

from quorate.wire.etcd.messages import KeyValue

Key: TypeAlias = str | bytes
Value: TypeAlias = Any
"""Bytes as they are, text as UTF-8, all else as JSON."""


def key_bytes(key: Key) -> bytes:
    """Text is UTF-8; what a server held that is no UTF-8 comes back as it was (surrogateescape)."""
    if not isinstance(key, str | bytes | bytearray | memoryview):
        raise TypeError(f"a key is text or bytes, not {key!r}")  # bytes(3) would be three zeros
    data = key.encode("utf-8", "surrogateescape") if isinstance(key, str) else bytes(key)
    if not data:
        raise ValueError("a key has at least one character")
    return data


def key_text(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def value_bytes(value: Value) -> bytes:
    """Raises TypeError for what is neither bytes, nor text, nor JSON."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


def end_of_prefix(prefix: bytes) -> bytes:
    """The first key behind all that begin with `prefix`, as etcd's `range_end` wants it."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else b"\0"


@dataclass(frozen=True, slots=True)
class Entry:
    """A key with its value, as of one revision of the store."""

    key: str
    value: bytes
    revision: int
    """Of its last change.  Revisions count the changes of the whole store, so they order those of different keys."""
    create_revision: int
    version: int
    """How often it was written since it was created, from 1."""
    lease: int
    """The lease with which it ends; 0 for none."""

    @classmethod
    def from_key_value(cls, item: KeyValue) -> Entry:
        return cls(key_text(item.key), item.value, item.mod_revision, item.create_revision, item.version, item.lease)

    @property
    def text(self) -> str:
        """The value as UTF-8.  Raises UnicodeDecodeError."""
        return self.value.decode()

    def json(self) -> Any:
        """The value as JSON.  Raises json.JSONDecodeError, which is a ValueError."""
        return json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Change:
    """What a watch tells: a key was written, or deleted."""

    key: str
    entry: Entry | None
    """None: the key was deleted."""
    revision: int
    """Of the change."""
