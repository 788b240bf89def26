"""Codecs for the types that only the state of an object may have: sets, JSON values and times with a named zone.

The order of a set and the rules of a zone can differ between nodes. That rules them out for a state machine, whose code
runs on every replica. The method of an object runs on one node, which replicates the result.
"""

from __future__ import annotations

import operator
import sys
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from decimal import Decimal
from itertools import chain, compress
from typing import Any, Final, get_args, get_origin

import msgspec

from quorate.values.accepted_types import Use, check_type
from quorate.values.columns import map_items
from quorate.values.declared_types import UNDECLARED, DeclaredType, is_record
from quorate.values.models import stored_type
from quorate.values.schema import CodecBuilder
from quorate.values.type_codecs import (
    DecodedObjects,
    DictCodec,
    ListCodec,
    Plain,
    ScalarCodec,
    SeenObjects,
    SerializationError,
    TextCodec,
    TypeCodec,
    UnionCodec,
    back_reference,
    encode_marker,
    register_new,
    sorted_items,
)
from quorate.values.zoned_times import format_zoned, is_zoned, parse_zoned

MAX_JSON_DEPTH: Final = 64
"""Decoding and migrating need more stack frames than encoding, so a deeper value could be stored but not loaded."""
_JSON_SCALARS: Final = (type(None), bool, int, float, str)


class ObjectCodecBuilder(CodecBuilder):
    """Builds the codecs for the state of an object. They check types, and leave constraints to `Constraints`."""

    def codec_for(self, annotation: Any) -> TypeCodec:
        annotation = stored_type(annotation)
        cls, type_args = get_origin(annotation) or annotation, get_args(annotation)
        if cls is Final and type_args:
            return self.codec_for(type_args[0])
        if cls is Any:
            return JsonValueCodec()
        if cls is datetime:
            return ZonedDatetimeCodec(cls, self.subclass_codec)
        if cls is Decimal:
            return FiniteDecimalCodec(cls, self.codec_for)
        is_set = cls in (set, frozenset, abc.Set, abc.MutableSet)
        if not type_args and (is_set or cls in (object, list, dict)):
            raise TypeError(
                "the type is not specific enough to decode: give item types, as in dict[str, int], or use "
                "quorate.JsonValue"
            )
        if cls is abc.Set:
            return self._union_codec((set[type_args[0]], frozenset[type_args[0]]))  # type: ignore[valid-type]
        if is_set:
            return SetCodec(frozenset if cls is frozenset else set, self.codec_for(type_args[0]), self.subclass_codec)
        return super().codec_for(annotation)

    def _scalar_codec(self, declared_types: Sequence[Any]) -> TypeCodec:
        accepted = super()._scalar_codec(declared_types).classes
        classes = tuple(cls for cls in accepted if cls is not bool or bool in declared_types)
        codec_class = FloatCodec if float in declared_types and int not in declared_types else ScalarCodec
        return codec_class(classes, self.subclass_codec)

    def subclass_codec(self, subclass: type) -> TypeCodec:
        if subclass is bool or subclass is datetime:  # Clients could not read their JSON as a number or a date.
            raise TypeError(f"convert it with {'int()' if subclass is bool else '.date()'}")
        check_type(subclass, subclass.__name__, Use.STATE)
        return self.codec_for(subclass)

    def _union_codec(self, type_args: Sequence[Any]) -> TypeCodec:
        return JsonValueCodec() if Any in type_args else super()._union_codec(type_args)

    def _annotated_codec(self, annotation: Any, extras: Sequence[Any]) -> TypeCodec:
        return self.codec_for(annotation)


class ZonedDatetimeCodec(TextCodec):
    """Encodes a datetime that may also have a `ZoneInfo`."""

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if value.tzinfo is UTC and not value.fold:  # The usual zone needs no round trip to check it.
            return msgspec.to_builtins(value)
        if not is_zoned(value):
            return super()._encode(value, seen)
        return encode_marker("fold", format_zoned(value)) if value.fold else format_zoned(value)

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        return super()._decode(parse_zoned(plain), decoded)


class FiniteDecimalCodec(TextCodec):
    """Refuses infinity and NaN, which would spread through every later sum, and which an index cannot order."""

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if not value.is_finite():
            raise SerializationError("a Decimal must not be infinite or NaN: use None")
        return super()._encode(value, seen)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        return (TextCodec if all(map(Decimal.is_finite, values)) else TypeCodec)._encode_column(self, values, seen)


def convert_integers(values: dict[str, Any], types: Mapping[str, DeclaredType]) -> bool:
    """Replace each `int` that stands for a declared `Decimal` in place, and return whether there was one."""
    visited: dict[int, Any] = {}
    has_converted = False

    def convert(value: Any, declared: DeclaredType) -> Any:
        nonlocal has_converted
        classes = {member.cls for member in (declared.args if declared.is_union else [declared])}
        if type(value) is int and Decimal in classes and classes.isdisjoint({int, float, object}):
            has_converted = True
            return Decimal(value)
        cls: Any = type(value)
        parts = declared.resolve(value).parts(value)
        if cls in (tuple, set, frozenset) or hasattr(cls, "_make"):
            items = [convert(part, part_type) for _, part, part_type in parts]
            return value if all(map(operator.is_, items, value, strict=True)) else getattr(cls, "_make", cls)(items)
        if (is_record(cls) or isinstance(value, list | dict)) and id(value) not in visited:
            visited[id(value)] = value
            set_field = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
            assign: Any = set_field if is_record(cls) else operator.setitem
            for key, part, part_type in parts:
                if (converted := convert(part, part_type)) is not part:
                    assign(value, key, converted)
        return value

    values.update({name: convert(value, types.get(name, UNDECLARED)) for name, value in values.items()})
    return has_converted


def check_fits_float(value: int) -> None:
    """Raise `SerializationError` unless a float can represent an integer exactly."""
    if abs(value) > int(sys.float_info.max) or int(float(value)) != value:
        raise SerializationError("a float cannot hold this integer exactly: declare `int`, or round it with float()")


class FloatCodec(ScalarCodec):
    """Refuses an integer that clients would round, or could not read at all."""

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        return TypeCodec._encode_column(self, values, seen) if type(values[0]) is int else values

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if type(value) is int:
            check_fits_float(value)
        return super()._encode(value, seen)


class SetCodec(TypeCodec):
    """Encodes a set or frozenset as a sorted array. Its items are hashable, so they are never numbered as shared."""

    def __init__(self, value_type: type, item_codec: TypeCodec, build_codec: Callable[[type], TypeCodec]) -> None:
        super().__init__((value_type,), (list, tuple), build_codec)
        self.is_immutable = value_type is frozenset and item_codec.is_immutable
        self._item_codec = item_codec

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        reference = back_reference(value, seen) if type(value) is set else None
        return reference or sorted_items(self._item_codec.encode_many(value, None), msgspec.msgpack.encode)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        register_new(values, seen if type(values[0]) is set else None)
        sets = map_items(values, lambda items: [*self._item_codec.encode_many(items, None)])
        return [sorted_items(items, msgspec.msgpack.encode) for items in sets]

    def _decode(self, plain: Plain, decoded: DecodedObjects) -> Any:
        value = self.classes[0](self._item_codec.decode_many(plain, []))
        if type(value) is set:
            decoded.append(value)
        return value


def check_json_values(values: list[Any]) -> None:
    """Raise `SerializationError` unless values consist of the types that parsing JSON returns, or of subclasses."""
    for depth in range(MAX_JSON_DEPTH + 1):
        classes = [cls for cls in dict.fromkeys(map(type, values)) if not issubclass(cls, _JSON_SCALARS)]
        if not classes:
            return
        if cls := next((cls for cls in classes if not issubclass(cls, list | dict)), None):
            raise SerializationError(f"Expected a JSON value, got `{cls.__qualname__}`: declare its type")
        if depth == MAX_JSON_DEPTH:
            raise SerializationError(f"a JSON value may be nested at most {MAX_JSON_DEPTH} levels deep")
        # A value may contain itself, and must not double the length of each next column.
        containers = {id(each): each for each in compress(values, map(classes.__contains__, map(type, values)))}
        dicts = [each for each in containers.values() if isinstance(each, dict)]
        if not all(issubclass(cls, str) for cls in {*map(type, chain.from_iterable(dicts))}):
            raise SerializationError("the keys in a JSON value must be strings")
        values = [
            *chain.from_iterable(each.values() if isinstance(each, dict) else each for each in containers.values())
        ]


class JsonValueCodec(UnionCodec):
    """Encodes `Any` as a JSON value. It refuses all other classes, because no annotation could name them."""

    def __init__(self, *, is_outermost: bool = True) -> None:
        def refuse(subclass: type) -> TypeCodec:
            raise TypeError("convert it to its base class, or declare its type")

        self._is_outermost = is_outermost
        item = JsonValueCodec(is_outermost=False) if is_outermost else self
        mapping = DictCodec(ScalarCodec((str,), refuse), item, (dict,), refuse)
        super().__init__([ScalarCodec(_JSON_SCALARS, refuse), ListCodec(item, refuse), mapping], refuse)

    def _encode(self, value: Any, seen: SeenObjects) -> Plain:
        if self._is_outermost:
            check_json_values([value])
        return super()._encode(value, seen)

    def _encode_column(self, values: list[Any], seen: SeenObjects) -> list[Plain]:
        if self._is_outermost:
            check_json_values(values)
        return super()._encode_column(values, seen)

    def __str__(self) -> str:
        return "JsonValue"
