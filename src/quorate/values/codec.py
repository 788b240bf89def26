"""Serializes a call's arguments by position and an object's attributes by name, as their type annotations specify."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, get_origin

import msgspec

from quorate.values.plain_values import PlainState, shared_positions
from quorate.values.schema import CodecBuilder, describe_hint
from quorate.values.struct_codecs import Additions, FieldCodecs
from quorate.values.type_codecs import (
    ENCODED_REFERENCE_MARKER,
    ContainerCodec,
    DecodedObjects,
    NotInLayout,
    Plain,
    SeenObjects,
    SerializationError,
    TypeCodec,
    back_reference,
)

VERIFY_BATCH_SIZE: Final = 1000
"""The number of items of a large dict or list that are verified per step."""

_DECODE_ERRORS: Final = (TypeError, ValueError, LookupError, AttributeError, RecursionError)


def build_codecs(hints: Mapping[str, Any], error_prefix: str, builder: CodecBuilder) -> dict[str, TypeCodec]:
    """Return a codec for each annotation in `hints`.

    Raises:
        TypeError: A type cannot be serialized identically on every node. The message starts with `error_prefix` and the
            name.
    """
    codecs: dict[str, TypeCodec] = {}
    for name, hint in hints.items():
        try:
            codecs[name] = builder.codec_for(hint)
        except TypeError as error:
            raise TypeError(f"{error_prefix}{name}: {error}") from error
    return codecs


class ArgumentsCodec:
    """Serializes the arguments of a replicated method call by position, according to their type annotations.

    The encoding has no names, so a later version of the signature may only add parameters at the end. An object that is
    passed twice is decoded as two separate objects.
    """

    def __init__(self, hints: Mapping[str, Any], error_prefix: str) -> None:
        """Build the codecs of the parameters. Raises `TypeError` like `build_codecs`."""
        codecs = build_codecs(hints, error_prefix, CodecBuilder())
        self._names = [*codecs]
        self._codecs = [*codecs.values()]

    def encode(self, values: Sequence[Any]) -> bytes:
        """Encode one value for each parameter. Raises `SerializationError`."""
        return _pack(_encode_in_columns(partial(self._encode_values, values), None)[0])

    def _encode_values(self, values: Sequence[Any], seen: SeenObjects) -> list[Plain]:
        plain_values: list[Plain] = []
        try:
            for codec, value in zip(self._codecs, values, strict=True):
                plain_values.append(codec.encode(value, seen))
        except SerializationError as error:
            raise error.prepend_path(self._names[len(plain_values)]) from None
        except RecursionError as error:
            raise SerializationError("the value is nested too deeply") from error
        return plain_values

    def decode(self, data: bytes | msgspec.Raw) -> list[Any]:
        """Decode the arguments, of which there may be fewer if an older signature encoded them.

        Raises `SerializationError`.
        """
        return _decode_in_columns(self._decode_values, bytes(data))

    def _decode_values(self, plain_values: Plain, decoded: DecodedObjects) -> list[Any]:
        if len(plain_values) > len(self._codecs):
            raise SerializationError(f"Expected at most {len(self._codecs)} values, got {len(plain_values)}")
        return [codec.decode(plain, decoded) for codec, plain in zip(self._codecs, plain_values, strict=False)]


class AttributesCodec:
    """Serializes the annotated attributes of a class, which make up its state, by name."""

    def __init__(
        self,
        hints: Mapping[str, Any],
        error_prefix: str,
        additions: Additions | None = None,
        *,
        builder_class: type[CodecBuilder] = CodecBuilder,
    ) -> None:
        """Build the codecs of the attributes. Raises `TypeError` like `build_codecs`.

        With `additions`, the codec reads and writes an earlier layout, and encoding can also raise `NotInLayout`.
        """
        self._additions = additions
        builder = builder_class(additions)
        self._codecs = build_codecs(hints, error_prefix, builder)
        self.lost_unset_count = builder.lost_unset_count
        fields = ", ".join(f"{name!r}: {describe_hint(hint)}" for name, hint in hints.items())
        self.schema_text = f"{{{fields}}} {builder.record_fields()}"
        """A description of all names and types, which is equal for equal declarations."""
        self.is_immutable = all(codec.is_immutable for codec in self._codecs.values())
        """Whether all values are immutable."""
        self._fields = FieldCodecs(self._codecs, None, additions)

    def encode(self, values: Mapping[str, Any]) -> bytes:
        """Encode the attributes. Equal values produce equal bytes. Raises `SerializationError`."""
        return _pack(_encode_in_columns(partial(self._to_plain, values), {})[0])

    def encode_for_migration(self, values: Mapping[str, Any]) -> tuple[bytes, list[int]]:
        """Return the same bytes as `encode`, and the `shared_positions` that `PlainState` needs.

        Raises `SerializationError`.
        """
        plain, seen = _encode_in_columns(partial(self._to_plain, values), {})
        data = _pack(plain)
        if ENCODED_REFERENCE_MARKER not in data:
            return data, []
        added = {} if self._additions is None else self._additions.fields
        omitted = {get_origin(annotation) or annotation: fields for annotation, fields in added.items()}
        stored = [values[name] for name in self._fields.stored_names]
        return data, shared_positions(stored, seen, omitted)

    def decode_migrated(self, state: PlainState) -> dict[str, Any]:
        """Convert the plain fields of a migrated state to the declared types. Raises `SerializationError`."""
        try:
            return dict(self._fields.decode(state.untyped_fields(), []))
        except SerializationError:
            raise
        except _DECODE_ERRORS as error:
            raise SerializationError(f"{type(error).__name__}: {error}") from error

    def decode(self, data: bytes) -> dict[str, Any]:
        """Decode the attributes in `data`, of which there may be fewer if an older class encoded them.

        Raises `SerializationError`.
        """
        return _decode_in_columns(lambda plain, decoded: dict(self._fields.decode(plain, decoded)), data)

    def encode_and_verify(self, values: Mapping[str, Any]) -> tuple[bytes, Iterator[int]]:
        """Return the same bytes as `encode`, and an iterator that verifies them in short steps.

        Each step decodes and re-encodes some of the data, and yields the number of bytes verified so far. The iterator
        raises `SerializationError` if the round trip produces different bytes.
        """
        plain, _ = _encode_in_columns(partial(self._to_plain, values), {})
        data = _pack(plain)
        return data, self._verify_round_trip(plain, data)

    def _to_plain(self, values: Mapping[str, Any], seen: Any) -> dict[str, Plain]:
        omitted_ids = None if self._additions is None else self._additions.omitted_ids
        if omitted_ids:
            omitted_ids.clear()
        try:
            plain = self._fields.encode(values, seen)
        except RecursionError as error:
            raise SerializationError("the value is nested too deeply") from error
        if omitted_ids and len({*omitted_ids}.difference(seen)) < len(omitted_ids):
            raise NotInLayout  # an added field shares its list or dict with another field
        return plain

    def _verify_round_trip(self, plain: dict[str, Plain], data: bytes) -> Iterator[int]:
        decoded: DecodedObjects = []
        seen: dict[int, int] = {}
        has_references = ENCODED_REFERENCE_MARKER in data
        verified_bytes = _header_bytes(plain)
        for name, field_value in plain.items():
            verified_bytes += len(_pack(name))
            codec = self._codecs[name]
            decode, encode = codec.decode, codec.encode
            is_batched = False
            if isinstance(codec, ContainerCodec) and codec.supports_batches and type(field_value) in (dict, list):
                is_batched = True
                decode, encode = codec.decode_items, codec.encode_items
                # Add a placeholder for the dict or list itself, which also has a reference number.
                decoded.append(type(field_value)())
                back_reference(decoded[-1], seen)
                verified_bytes += _header_bytes(field_value)
            for batch in _split_batches(field_value) if is_batched else [field_value]:
                packed = _pack(batch)
                expected = packed[_header_bytes(batch) :] if is_batched else packed
                if (
                    not data.startswith(expected, verified_bytes)
                    or _pack(encode(_unpack(decode, packed, decoded), seen)) != packed
                ):
                    raise SerializationError(f"`{name}` would be decoded as a different value")
                if not has_references:
                    decoded.clear()
                    seen.clear()
                verified_bytes += len(expected)
                yield verified_bytes


def _encode_in_columns[T](encode: Callable[[SeenObjects], T], fallback: SeenObjects) -> tuple[T, Any]:
    """Return the result of `encode`, and the `SeenObjects` that it has filled.

    Columns know neither the numbers of shared objects nor the path of an error. These cases take a second pass in the
    order of the values, with `fallback`.
    """
    seen: set[int] = set()
    try:
        return encode(seen), seen
    except SerializationError:
        pass
    return encode(fallback), fallback


def _decode_in_columns[T](decode: Callable[[Plain, DecodedObjects], T], data: bytes) -> T:
    """Like `_unpack`. References and errors take a pass in the order of the values, as in `_encode_in_columns`."""
    if ENCODED_REFERENCE_MARKER not in data:
        try:
            return _unpack(decode, data, deque(maxlen=0))
        except SerializationError:
            pass
    return _unpack(decode, data, [])


def _unpack[T](decode: Callable[[Plain, DecodedObjects], T], data: bytes | msgspec.Raw, decoded: DecodedObjects) -> T:
    """Parse MessagePack `data` and pass it to `decode`, converting decoding errors to `SerializationError`."""
    try:
        return decode(msgspec.msgpack.decode(data), decoded)
    except SerializationError:
        raise
    except _DECODE_ERRORS as error:
        raise SerializationError(f"{type(error).__name__}: {error}") from error


def _split_batches(container: dict[Plain, Plain] | list[Plain]) -> Iterator[dict[Plain, Plain] | list[Plain]]:
    if isinstance(container, list):
        for start in range(0, len(container), VERIFY_BATCH_SIZE):
            yield container[start : start + VERIFY_BATCH_SIZE]
    else:
        items = iter(container.items())
        while batch := dict(islice(items, VERIFY_BATCH_SIZE)):
            yield batch


def _header_bytes(container: Collection[Plain]) -> int:
    """Return the size of the MessagePack header that precedes the items of a dict or list."""
    return 1 if len(container) < 16 else 3 if len(container) < 1 << 16 else 5


def _pack(plain: Plain) -> bytes:
    """Encode a plain value as MessagePack. Raises `SerializationError`."""
    try:
        return msgspec.msgpack.encode(plain)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise SerializationError(str(error)) from error
