"""Encoding of keys and values, and the `Entry` and `Change` types that reads and watches return."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias, overload

from quorate.net.wire.etcd.etcd_pb2 import KeyValue

if TYPE_CHECKING:
    from quorate.values.stored_records import DroppedMembers

Key: TypeAlias = str | bytes
"""A key or a prefix of keys. Text is encoded as UTF-8."""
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
    """Encode a value for storage.

    Raises:
        TypeError: The value is not bytes, text or JSON-serializable.
        ValueError: It contains NaN or an infinity, which JSON cannot represent. Or it is a pydantic model that
            does not validate to an equal model.
    """
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=to_json_value)
    return text.encode()


def to_json_value(value: object) -> Any:
    """Convert a value that JSON has no type for. This is the `default` hook of `json.dumps`.

    Dates, times and durations become ISO 8601 strings, and UUIDs and decimals their usual text. They carry no type
    marker, so programs in other languages can read them, and stored data never chooses a class. A pydantic model
    becomes the JSON that validates to an equal model, which includes its secrets.

    Raises:
        TypeError: The type is not supported.
        ValueError: A model is invalid, or validating it again would change it.
    """
    # Imported here, like msgspec below, to keep the start of the command line short.
    from datetime import date, time, timedelta
    from decimal import Decimal
    from uuid import UUID

    import msgspec

    if isinstance(value, date | time | timedelta | UUID | Decimal):
        try:
            return msgspec.to_builtins(value)
        except TypeError:  # msgspec rejects subclasses, such as the datetimes of pendulum, pandas and freezegun
            if isinstance(value, date | time):
                return value.isoformat()
            raise
    from quorate.values import pydantic_json

    if pydantic_json.needs_pydantic(type(value)):
        return pydantic_json.encode_stored(value)
    raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def from_json_value(value: Any, as_type: Any) -> Any:
    """Convert a decoded JSON value to `as_type`. Raises `ValueError` if it does not match the type."""
    return _convert(value, as_type)[0]


def _convert(value: Any, as_type: Any) -> tuple[Any, list[DroppedMembers]]:
    """Return the result of `from_json_value`, and the members that the type has no fields for."""
    import msgspec

    from quorate.values import pydantic_json, stored_records

    def validate(hint: Any, item: Any) -> Any:
        if not pydantic_json.needs_pydantic(hint):
            raise TypeError(f"{hint!r} is not a supported type")
        return pydantic_json.decode_stored(hint, item)

    try:
        result = msgspec.convert(value, pydantic_json.json_type(as_type), str_keys=True, dec_hook=validate)
    except msgspec.ValidationError as error:
        raise ValueError(f"the value does not match {as_type!r}: {pydantic_json.with_full_path(error)}") from error
    return result, stored_records.check_members(result, value, as_type, pydantic_json.ignored_members)


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the `range_end` that makes an etcd range match all keys that start with `prefix`."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"


class _PartialReads:
    """Lets an entry remember the members that `json` has dropped, without a field that is compared or stored."""

    __slots__ = ("_dropped",)


@dataclass(frozen=True, slots=True)
class Entry(_PartialReads):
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
    """The revision of the key's last change. Revisions are store-wide, so they also order changes to different keys.

    It is 0 for a write that a transaction has buffered.
    """
    create_revision: int
    version: int
    """The number of writes since the key was created, starting at 1."""
    lease: int
    """The ID of the lease that the key is attached to, or 0 if there is none."""

    @classmethod
    def _from_key_value(cls, item: KeyValue) -> Entry:
        """Create an entry from etcd's `KeyValue` message."""
        return cls(decode_key(item.key), item.value, item.mod_revision, item.create_revision, item.version, item.lease)

    @property
    def text(self) -> str:
        """The value decoded as UTF-8.

        Raises:
            UnicodeDecodeError: The value is not valid UTF-8.
        """
        return self.value.decode()

    @overload
    def json[T](self, as_type: type[T]) -> T: ...

    @overload
    def json(self, as_type: Any = None) -> Any: ...

    def json(self, as_type: Any = None) -> Any:
        """Return the value decoded as JSON.

        Args:
            as_type: The type to convert the value to, such as `datetime`, `list[UUID]`, a dataclass or a pydantic
                model. Without it, datetimes and UUIDs are returned as strings.

        Raises:
            ValueError: The value is not valid JSON, or does not match `as_type`. That includes a record that both lacks
                a field and has an unknown member, because the field may have been renamed.
        """
        value = json.loads(self.value)
        if as_type is None:
            return value
        result, dropped = _convert(value, as_type)
        object.__setattr__(self, "_dropped", dropped)
        return result


def refuse_erasing_members(entry: Entry | None, value: Value) -> None:
    """Raise `ValueError` if `value` writes back a record that `entry.json` has read without some of its members."""
    if not (dropped := getattr(entry, "_dropped", None)):
        return
    from quorate.values.stored_records import json_objects

    assert entry is not None
    try:
        written = Counter(frozenset(members) for members in json_objects(json.loads(encode_value(value))))
    except json.JSONDecodeError, UnicodeDecodeError:
        return
    for record, count in Counter(dropped).items():
        kept_count = sum(number for members, number in written.items() if members >= record.stored)
        if kept_count < count and any(members and members <= record.known for members in written):
            raise ValueError(
                f"{entry.key!r} was not changed: {record.type_name} has no field for the stored member "
                f"`{record.example[:100]}`, so writing it back would erase that. Use the newer class, or change the "
                "result of `entry.json()` without a type"
            )


def stored_revision(entry: Entry) -> int:
    """Return the revision with which a condition compares a key. Raises `ValueError` if the entry has none."""
    if not entry.revision:  # As a condition, 0 would mean that the key is missing.
        raise ValueError(
            f"this entry of {entry.key!r} is a transaction's buffered write: read the key after the commit"
        )
    return entry.revision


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
