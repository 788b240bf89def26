"""Defines the stored form of an object's state, its limits, and the errors for a state that cannot be read or written.

A state is deterministic MessagePack together with a schema number and the class version. `reflection.ObjectType`
converts instances to and from this form.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cached_property
from math import inf
from typing import Any, Final

import msgspec

from quorate.objects.protocol.schema_parts import NO_SCHEMA
from quorate.values.codec import AttributesCodec
from quorate.values.plain_values import PlainState
from quorate.values.type_codecs import SerializationError, decode_marker

Upgrade = Callable[[PlainState], PlainState]
"""Runs a class's migration on a state, and returns that state. Raises `SchemaMismatchError`."""

MAX_STATE_BYTES: Final = 1 << 20

FLOAT_MARKER: Final = 0xCB
"""The byte that starts a 64-bit float in MessagePack."""
_NON_FINITE_PATTERN: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")


class SchemaMismatchError(Exception):
    """Raised when a stored state cannot be decoded by the current version of its class."""

    def __init__(self, summary: str, detail: str = "") -> None:
        super().__init__(f"{summary}: {detail}" if detail else summary)
        self.summary = summary
        """The part that callers may see. The detail can contain exception text and stored values."""


class NewerSchema(BaseException):
    """Abandons work that meets data of a later schema, or that could only write data of a retired one."""


class TooLarge(Exception):
    """Raised when an object's encoded state exceeds `MAX_STATE_BYTES`. Clients see this class name in responses."""

    def __init__(self, size: int) -> None:
        super().__init__(
            f"the state would be {size} bytes, but the limit is {MAX_STATE_BYTES}: split it across several objects"
        )


class StateFormats:
    """The encodings of one class's states. Without registered schemas there is only one, which has every field."""

    def __init__(self, codec: AttributesCodec) -> None:
        self._codec = codec

    @cached_property
    def writers(self) -> Sequence[tuple[int, AttributesCodec]]:
        """The number and the codec of each schema in which a state may be written, oldest first."""
        return [(NO_SCHEMA, self._codec)]

    def reader(self, number: int) -> AttributesCodec:
        """Return the codec for the states of a schema. Raises `NewerSchema` or `SchemaMismatchError`."""
        return self._codec

    def needs_upgrade(self, number: int, version: int) -> bool:
        """Return whether the code of a schema already needed its `__upgrade__` for a state of this class version."""
        return False

    def add_omitted_fields(self, number: int, state: PlainState) -> None:
        """Complete a state of an older class version with the fields that this version gained after that schema."""

    def migrate(self, number: int, load: Callable[[], PlainState], upgrade: Upgrade) -> dict[str, Any]:
        """Return the current fields for a state of an older class version, of which `load` returns a new copy."""
        fields = self.reader(number).decode_migrated(migrated := upgrade(load()))
        migrated.check_classes_kept()
        return fields


class StoredObject(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of an object: the schema number, the class version and the encoded fields."""

    schema: int
    """Comes first, where `schema_parts.state_part` finds it."""
    version: int
    fields: msgspec.Raw
    shared: Sequence[int] = ()
    """See `plain_values.shared_positions`. Omitted if nothing is shared, unless index entries follow."""

    def to_plain(self, formats: StateFormats, edit: Callable[[PlainState], None] | None = None) -> PlainState:
        state = PlainState(bytes(self.fields), self.shared)
        formats.add_omitted_fields(self.schema, state)
        if edit is not None:
            edit(state)
        return state


def check_finite(state: bytes) -> None:
    """Raise `SerializationError` if the state contains infinity or NaN.

    JSON cannot represent these values, so callers could read neither the object nor a list that contains it.
    """
    if _NON_FINITE_PATTERN.search(state):  # the pattern can also match other data, so decode to be sure
        for name, value in msgspec.msgpack.decode(state).items():
            if _has_non_finite(value):
                raise SerializationError(f"`{name}` is infinite or NaN, which JSON cannot represent: use None")


def _has_non_finite(value: Any) -> bool:
    if isinstance(value, msgspec.msgpack.Ext):
        return _has_non_finite(decode_marker(value))
    if isinstance(value, dict):
        return any(map(_has_non_finite, [*value, *value.values()]))
    return (
        any(map(_has_non_finite, value)) if isinstance(value, list | tuple) else value != value or value in (inf, -inf)
    )
