"""Checks the values and keys that users write against their declared types, and converts them to the stored form.

A server decodes and encodes entries without knowing their types, and replicas compare the resulting bytes. A stored
value is therefore a scalar: None, a boolean, a number or a string stands for itself, and any other value is stored as
the bytes of its MessagePack encoding.

Nodes may run different code. A record's fields that this code does not declare are ignored when it is read, and are
carried over when it is replaced.

Only immutable types are allowed. A change to a list that was read from a register could not be detected or replicated.
Clients read values as JSON, so a value must also survive that conversion. Otherwise, one write could make every later
read of its object fail, and every list that includes the object.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from functools import cached_property
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, Union, get_args, get_origin

import msgspec

from quorate.values.declared_types import has_non_finite_decimal
from quorate.values.schema import CONSTRAINT_NAMES, CodecBuilder, describe_hint
from quorate.values.type_codecs import MAX_INT, MIN_INT

_SELF_ENCODING_TYPES: Final = frozenset({NoneType, bool, int, float, str})
_KEY_CLASS_NAMES: Final = frozenset({"builtins.str", "builtins.int", "uuid.UUID", "datetime.date"})
"""Classes whose equal values have equal encodings. Deterministic code must not import `uuid` or `datetime`."""
_CODEC_ERRORS: Final = (TypeError, ValueError, LookupError, AttributeError, OverflowError, RecursionError)


class TypeMismatchError(Exception):
    """Raised when stored or merged data was written with a type other than the declared one."""


class ValueCodec:
    """Converts the values of one immutable type to and from their stored form."""

    def __init__(self, hint: Any, label: str) -> None:
        """Build the codec. `label` names the field in error messages. Raises `TypeError` for an unsupported type."""
        self.hint = hint
        self._label = label
        self._base = _base_type(hint)
        advice = "use a string, a number, an enum, a date, a tuple or a frozen dataclass"
        if (get_origin(self._base) or self._base) in (set, frozenset):
            raise TypeError(f"{label}: a set cannot be an element or a value; {advice}")
        builder = CodecBuilder(ignores_unknown_fields=True)
        try:
            self._codec = builder.codec_for(hint)
        except TypeError as error:
            raise TypeError(f"{label}: {error}") from error
        if builder.has_mutable_types:
            raise TypeError(f"{label}: {format_type(hint)} is mutable, so changes to a value would be lost; {advice}")
        self.schema_text = f"{describe_hint(hint)} {builder.record_fields()}"
        """A description of all names and types, which is equal for equal declarations."""
        self.has_records = bool(builder.record_fields())
        self._trusted_type = hint if hint in (str, int, bool) else None
        """The declared type, if a stored value of exactly that type needs no conversion."""

    def is_key_type(self) -> bool:
        """Return whether equal values have the same stored form, and can be the keys of a JSON object."""
        base = self._base
        if get_origin(base) is Literal:
            return {*map(type, get_args(base))} in ({str}, {int})
        return isinstance(base, type) and (
            issubclass(base, enum.Enum) or f"{base.__module__}.{base.__qualname__}" in _KEY_CLASS_NAMES
        )

    def encode(self, value: Any) -> Any:
        """Return the stored form of a value. Raises `TypeError` if the value does not match the type."""
        if type(value) is self._trusted_type and (
            value.isascii() if type(value) is str else MIN_INT <= value <= MAX_INT
        ):
            return value
        try:
            value = self._without_subclass(value)
            plain = self._codec.encode(value, None)
            packed = msgspec.msgpack.encode(plain)  # also rejects a string that is not valid Unicode
            stored = plain if type(plain) in _SELF_ENCODING_TYPES else packed
            if self.decode(stored) not in {value}:  # the set also rejects a value that is not hashable
                raise ValueError("a copy of the value is not equal to it")
            self._check_json(value)
        except _CODEC_ERRORS as error:
            raise TypeError(f"{self._label} cannot store this {type(value).__name__}: {error}") from error
        return stored

    def decode(self, stored: Any) -> Any:
        """Return the value that has this stored form. Raises `TypeMismatchError`."""
        if type(stored) is self._trusted_type:
            return stored
        try:
            return self._codec.decode(msgspec.msgpack.decode(stored) if type(stored) is bytes else stored, [])
        except _CODEC_ERRORS as error:
            raise TypeMismatchError(
                f"{self._label} holds a value that was not written as {format_type(self.hint)}"
            ) from error

    def keep_unknown_fields(self, stored: Any, previous: Any) -> Any:
        """Return a stored value, completed with the fields that newer code gave to the value that it replaces."""
        if not self.has_records or type(stored) is not bytes or type(previous) is not bytes:
            return stored
        decode = msgspec.msgpack.decode
        return msgspec.msgpack.encode(self._codec.keep_unknown_fields(decode(stored), decode(previous)))

    def decode_many(self, stored_values: Collection[Any]) -> Collection[Any]:
        """Return the result of `decode` for each value, in the same order."""
        if {*map(type, stored_values)} == {self._trusted_type}:
            return stored_values
        return [*map(self.decode, stored_values)]

    def decode_sorted(self, stored_values: Collection[Any]) -> list[Any]:
        """Return the distinct values in ascending order, or in the order of their encodings if they have no order."""
        if self._trusted_type is not None:
            # Unlike a set, a dict keeps the order of writing, which is often almost sorted.
            return sorted(dict.fromkeys(self.decode_many(stored_values)))
        # Equal values can differ, as 1.0 and 1 do. Sorting the encodings makes every replica choose the same one.
        values = [*dict.fromkeys(map(self.decode, sorted(stored_values, key=msgspec.msgpack.encode)))]
        try:
            return sorted(values)
        except TypeError:
            return values

    @cached_property
    def _json_decoder(self) -> msgspec.json.Decoder[Any] | None:
        try:
            return msgspec.json.Decoder(self.hint)
        except TypeError:
            return None  # only a `Replica` can use a type that has no JSON form, such as `str | bytes`

    def _check_json(self, value: Any) -> None:
        """Raise `ValueError` if a client could not read this value, such as infinity, or a `datetime` in a `date`."""
        if self._json_decoder is None:
            return
        try:
            encoded = msgspec.json.encode(value)
            if (b"Infinity" in encoded or b"NaN" in encoded) and has_non_finite_decimal(value):
                raise ValueError("a Decimal must not be infinite or NaN")
            if self._json_decoder.decode(encoded) != value:
                raise ValueError("the result is another value")
        except ValueError as error:
            raise ValueError(f"it cannot be read back from JSON as {format_type(self.hint)}: {error}") from error

    def _without_subclass(self, value: Any) -> Any:
        """Convert a value such as `True` or a `StrEnum` member to the declared class, so that equal keys match."""
        if self._base is str and isinstance(value, str):
            return str.__str__(value)
        if self._base is int and isinstance(value, int):
            return int(value)
        if self._base is float and isinstance(value, int | float):
            return float(value)
        return value


def format_type(hint: Any) -> str:
    """Return an annotation as text that omits module names, documentation, and the order of a union's members."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        constraints = [
            f"{name}={getattr(extra, name)!r}"
            for extra in arguments[1:]
            if isinstance(extra, msgspec.Meta)
            for name in CONSTRAINT_NAMES
            if getattr(extra, name) is not None
        ]
        return format_type(arguments[0]) + (f"({', '.join(constraints)})" if constraints else "")
    if origin is Literal:
        return f"Literal[{', '.join(sorted(map(repr, arguments)))}]"
    if origin is None:
        name = "None" if hint is NoneType else getattr(hint, "__qualname__", repr(hint))
        return f"{name}({format_type(hint.__supertype__)})" if isinstance(hint, NewType) else name
    if origin in (Union, UnionType):
        return " | ".join(sorted(map(format_type, arguments), key=lambda text: (text == "None", text)))
    return f"{origin.__name__}[{', '.join(map(format_type, arguments))}]"


def _base_type(hint: Any) -> Any:
    """Return the type without `Annotated` and `NewType`."""
    if get_origin(hint) is Annotated:
        return _base_type(get_args(hint)[0])
    return _base_type(hint.__supertype__) if isinstance(hint, NewType) else hint
