"""Exposes encoded state to migrations as plain lists and dicts, and restores the classes of the values they keep.

The values that a migration sees are None, bool, int, float, str, bytes, list and dict. Unlike `Plain` values, they
contain no markers and share no containers. The markers are stored separately, so a value that the migration keeps or
moves gets its class back. The dict of a record also names its class in `CLASS_MEMBER`, so that a copy keeps it.

A `same` marker counts only mutable objects, and the bytes do not distinguish a list from a tuple, or a frozen dataclass
from a mutable one. `shared_positions` therefore records, during encoding, which container each marker refers to.
"""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.msgpack import Ext

from quorate._stored_names import stored_name
from quorate.values.models import is_model
from quorate.values.struct_codecs import fields_of
from quorate.values.type_codecs import (
    FACTORY_FALLBACK_PREFIX,
    REFERENCE_MARKER,
    DecodedObjects,
    OptionalKey,
    Plain,
    SerializationError,
    TypeCodec,
    UntypedValue,
    decode_marker,
    find_subclass,
    object_id,
    sorted_items,
)

CLASS_MEMBER: Final = "$class"
"""Names the class of a stored record, if the declared type does not determine it."""

_SCALAR_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes})
_DICT_CLASSES: Final = (Counter, OrderedDict, defaultdict)
_COLLECTION_NAMES: Final = frozenset(cls.__name__ for cls in (list, tuple, set, frozenset, dict, *_DICT_CLASSES))

_Markers: TypeAlias = tuple[tuple[Any, ...], ...]
"""The markers around a value, outermost first. Each is a name and its arguments, without the value."""


def shared_positions(
    values: Sequence[Any], mutable_ids: Collection[int], omitted: Mapping[Any, Collection[str]]
) -> list[int]:
    """Return, for each `same` marker in order, the position of its target among all encoded containers.

    Args:
        values: The fields of the state, in encoding order.
        mutable_ids: The IDs of the mutable objects, as collected during encoding.
        omitted: The fields of each class that were not encoded.
    """
    positions: dict[int, int] = {}
    targets: list[int] = []
    count = 0
    stack = [*reversed(values)]
    while stack:
        value = stack.pop()
        children = _children(value, omitted.get(type(value), ()))
        if children is None:
            continue
        if object_id(value) in positions:
            targets.append(positions[object_id(value)])
            continue
        if object_id(value) in mutable_ids:
            positions[object_id(value)] = count
        count += 1
        if isinstance(value, set | frozenset):  # its items are never shared
            count += _count_containers(children, omitted)
        elif not {*map(type, children)} <= _SCALAR_TYPES:
            stack += reversed(children)
    return targets


def _count_containers(values: Sequence[Any], omitted: Mapping[Any, Collection[str]]) -> int:
    contents = [_children(value, omitted.get(type(value), ())) for value in values]
    return sum(1 + _count_containers(children, omitted) for children in contents if children is not None)


def _children(value: Any, omitted: Collection[str]) -> Sequence[Any] | None:
    """Return the contents of a container in encoding order, or `None` for any other value."""
    if type(value) in _SCALAR_TYPES or isinstance(value, enum.Enum):
        return None
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, set | frozenset):
        return [*value]
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value) or is_model(type(value)):
        return [getattr(value, field.name) for field in fields_of(type(value)) if field.name not in omitted]
    return None


class PlainState:
    """Exposes an object's encoded state as plain values, which a migration edits before decoding with new types."""

    def __init__(self, data: bytes, shared: Sequence[int]) -> None:
        """Decode a state, given its `shared_positions`.

        Dict keys must not be tuples or records, which replicated objects do not allow.
        """
        self._shared = iter(shared)
        self._containers: list[Any] = []
        self._in_progress: set[int] = set()
        """The IDs of the containers that are still being filled."""
        self._markers: dict[object, tuple[Any, _Markers]] = {}
        """The values that had markers, by ID or by (parent ID, key). Keeping them alive keeps their IDs unique."""
        self._copy_groups: dict[int, tuple[Any, int]] = {}
        """Maps the ID of a shared container, or of a copy of it, to that container and the ID of the original."""
        self._restored: dict[int, tuple[Any, Any]] = {}
        """Maps the ID of an original to the first member of its group that was decoded, and the result."""
        self._converting: dict[int, int] = {}
        """Maps the ID of a value that is being converted to the index of its result in `decoded`."""
        self._stored_classes: Counter[str] = Counter()
        """The number of records that were stored with each class name."""
        self._decoded_classes: Counter[str] = Counter()
        self._guessed_classes: list[tuple[type, TypeCodec]] = []
        """The classes that the migration's new containers have become without naming one, each with its codec."""
        self._untrusted_classes: set[str] = set()
        """The values that the application's own dicts have under `CLASS_MEMBER`. A client may have chosen them."""
        self.fields: dict[str, Any] = {}
        self._fill(self.fields, msgspec.msgpack.decode(data).items())

    def class_of(self, container: Any) -> str:
        """Return the name of the class that was stored with a list or dict, or an empty string."""
        return next((arguments[0] for marker, *arguments in self._markers_of(container, None) if marker == "class"), "")

    def add_field(self, record: Any, key: str | int, data: bytes) -> None:
        """Add an encoded value to one of the state's records. If the record is a list, `key` must be its length."""
        if isinstance(record, list):
            record.append(None)
        self._fill(record, [(OptionalKey(key) if isinstance(key, str) else key, msgspec.msgpack.decode(data))])

    # --- to plain values ---------------------------------------------------------------------

    def _fill(self, parent: Any, items: Any) -> None:
        for key, plain in items:
            parent[key] = self._save_markers(*self._resolve(plain), (object_id(parent), key))
            if key == CLASS_MEMBER:
                self._untrusted_classes.add(str(parent[key]))

    def _save_markers(self, value: Any, markers: _Markers, location: object) -> Any:
        if markers:
            # Python interns small numbers and single characters, so only their location identifies them.
            is_unique = isinstance(value, list | dict) or (isinstance(value, str) and len(value) > 1)
            self._markers[object_id(value) if is_unique else location] = value, markers
        return value

    def _resolve(self, plain: Plain) -> tuple[Any, _Markers]:
        """Convert an encoded value to a plain value, and return it with the markers that were removed from it."""
        if isinstance(plain, list | tuple):
            return self._fill_container([None] * len(plain), None, plain), ()
        if isinstance(plain, dict):
            return self._fill_container({}, [*plain], [*plain.values()]), ()
        if type(plain) is not Ext:
            return plain if type(plain) in _SCALAR_TYPES else msgspec.to_builtins(plain), ()
        marker, *args = decode_marker(plain)
        if marker == "int":
            return int.from_bytes(args[0], "big", signed=True), ()
        if marker == "pairs":
            return self._fill_container({}, args[0], args[1]), ()
        if marker == REFERENCE_MARKER:
            if (position := next(self._shared, None)) is None:
                raise SerializationError("the state does not record which of its values is used in two places")
            copy = self._copy(self._containers[position])
            return copy, self._markers_of(copy, None)
        value, markers = self._resolve(args[-1])
        if marker == "class" and isinstance(value, dict | list) and args[0] not in _COLLECTION_NAMES:
            self._stored_classes[args[0]] += 1
            if isinstance(value, dict):
                value[OptionalKey(CLASS_MEMBER)] = args[0]
        return value, ((marker, *args[:-1]), *markers)

    def _fill_container(self, container: Any, plain_keys: Sequence[Plain] | None, items: Sequence[Plain]) -> Any:
        self._containers.append(container)
        self._in_progress.add(object_id(container))
        keys: Sequence[Any] = range(len(items))
        if plain_keys is not None:
            resolved = [self._resolve(key) for key in plain_keys]
            keys = [self._save_markers(key, markers, (object_id(container), key, "key")) for key, markers in resolved]
            if len({*keys}) < len(keys):
                raise SerializationError("two keys of a dict have different types but the same plain value")
        self._fill(container, zip(keys, items, strict=True))
        self._in_progress.remove(object_id(container))
        return container

    def _copy(self, original: Any) -> Any:
        """Copy a shared container with its markers. A reference cycle is kept as it is."""
        if not isinstance(original, list | dict) or object_id(original) in self._in_progress:
            return original
        copy = original.copy()
        _, group = self._copy_groups.setdefault(object_id(original), (original, object_id(original)))
        self._copy_groups[object_id(copy)] = copy, group
        self._in_progress.add(object_id(original))
        for key, item in original.items() if isinstance(original, dict) else enumerate(original):
            copy[key] = self._copy(item)
            for key_suffix in ((), ("key",)):
                if (entry := self._markers.get((object_id(original), key, *key_suffix))) is not None:
                    self._markers[(object_id(copy), key, *key_suffix)] = entry
        self._in_progress.remove(object_id(original))
        return self._save_markers(copy, self._markers_of(original, None), None)

    # --- from plain values -------------------------------------------------------------------

    def untyped_fields(self) -> dict[str, Plain]:
        """Return the current `fields` as input for `TypeCodec.decode`."""
        fields: dict[str, Plain] = self._wrap_items(self.fields)
        return fields

    def _markers_of(self, value: Any, location: object) -> _Markers:
        marked_value, markers = self._markers.get(object_id(value)) or self._markers.get(location) or (None, ())
        return markers if marked_value is value or (type(marked_value) is type(value) and marked_value == value) else ()

    def _wrap_untyped(self, value: Any, location: object) -> Plain:
        if type(value) is OptionalKey:
            return value
        markers = self._markers_of(value, location)
        return value if not markers and type(value) in _SCALAR_TYPES else _MigratedValue(self, value, markers)

    def _wrap_items(self, value: Any) -> Plain:
        """Return a new container whose items are converted once their codecs are known."""
        parent = object_id(value)
        if isinstance(value, dict):
            return {
                self._wrap_untyped(key, (parent, key, "key")): self._wrap_untyped(item, (parent, key))
                for key, item in value.items()
                if not _is_class_key(key)
            }
        if isinstance(value, list | tuple):
            return [self._wrap_untyped(item, (parent, index)) for index, item in enumerate(value)]
        return value

    def decode_value(self, value: Any, markers: _Markers, codec: TypeCodec, decoded: DecodedObjects) -> Any:
        """Convert one value to the codec's type. Copies that are still equal become one shared object again."""
        index = self._converting.get(object_id(value), len(decoded))
        if index < len(decoded) and isinstance(decoded[index], codec.classes):
            return decoded[index]  # a reference cycle
        _, group = self._copy_groups.get(object_id(value), (None, None))
        if group in self._restored:
            # A second reference has no `class` marker, so converting it could pick another member of a union.
            first, shared = self._restored[group]
            if first == value and _is_encodable(shared, codec):
                return shared
        if isinstance(value, dict) and CLASS_MEMBER in value:
            markers = self._named_class(value, codec) or markers
        self._converting[object_id(value)] = len(decoded)
        result = self._convert(value, markers, codec, decoded)
        self._converting.pop(object_id(value), None)
        if self._stored_classes:
            self._decoded_classes[stored_name(type(result))] += 1
            if type(value) in (dict, list) and not markers and object_id(value) not in self._stored_ids:
                self._guessed_classes.append((type(result), codec))
        if group is not None:
            # Inside a reference cycle, `_is_encodable` fails because the enclosing objects are not complete yet.
            first, shared = self._restored.setdefault(group, (value, result))
            if shared is not result and first == value and type(shared) is type(result) and shared == result:
                return shared
        return result

    @cached_property
    def _stored_ids(self) -> set[int]:
        return {*map(object_id, self._containers), *self._copy_groups}

    def check_classes_kept(self) -> None:
        """After decoding, raise `SerializationError` if a missing record may have been rebuilt as another class."""
        for name in self._stored_classes - self._decoded_classes:
            for guessed, codec in self._guessed_classes:
                if find_subclass(codec.classes, name) not in (None, guessed):
                    raise SerializationError(
                        f"a stored {name} may have been rebuilt as {guessed.__qualname__}: change the records in "
                        f"place, give each new dict a `{CLASS_MEMBER}`, or construct the instances"
                    )

    def _named_class(self, record: dict[Any, Any], codec: TypeCodec) -> _Markers:
        """Return the marker for a dict's `CLASS_MEMBER`, unless that is an ordinary key of the application."""
        name, is_marker = record[CLASS_MEMBER], any(map(_is_class_key, record))
        if not is_marker and any(issubclass(cls, dict) for cls in codec.classes):
            return ()
        if name in self._untrusted_classes and not (is_marker and name in self._stored_classes):
            raise SerializationError(
                f"`{CLASS_MEMBER}` may come from the data in a stored dict, so it cannot select `{name}`: remove the "
                "key, or construct the instance"
            )
        if not is_marker:
            record[OptionalKey(CLASS_MEMBER)] = record.pop(CLASS_MEMBER)
        if name not in self._stored_classes and find_subclass(codec.classes, name) is None:
            raise SerializationError(f"Expected `{codec}` or a subclass in `{CLASS_MEMBER}`, got `{name}`")
        return (("class", name),)

    def _convert(self, value: Any, markers: _Markers, codec: TypeCodec, decoded: DecodedObjects) -> Any:
        if type(value) not in _SCALAR_TYPES and type(value) not in (list, dict):
            # The migration may have built a value of the declared type already.
            return value if _is_encodable(value, codec) else self._convert(*_as_plain(value), codec, decoded)
        for index, (marker, *arguments) in enumerate(markers):
            # A marker that does not apply to the new type is dropped.
            if marker == "class" and (value_type := find_subclass(codec.classes, arguments[0])) is not None:
                return self._convert(value, markers[index + 1 :], codec.codec_for(value_type), decoded)
            if marker in codec.markers:
                if marker == "defaultdict" and arguments[0] is not None:
                    arguments = [FACTORY_FALLBACK_PREFIX + arguments[0]]
                return codec.decode_marked(marker, [*arguments, self._wrap_items(value)], decoded)
        plain = self._wrap_items(value)
        if type(plain) is dict and not codec.accepts(plain):
            for marker in [value_type.__name__ for value_type in _DICT_CLASSES if value_type.__name__ in codec.markers]:
                return codec.decode_marked(marker, [FACTORY_FALLBACK_PREFIX, plain], decoded)
        return codec.decode(plain, decoded)


def _is_class_key(key: object) -> bool:
    return type(key) is OptionalKey and key == CLASS_MEMBER


def _is_encodable(value: Any, codec: TypeCodec) -> bool:
    try:
        codec.encode(value, {})
    except SerializationError:
        return False
    return True


def _as_plain(value: Any) -> tuple[Any, _Markers]:
    """Convert the outer layer of a value that does not have the declared type. Raises `TypeError`.

    The items keep their identity, and therefore their markers.
    """
    markers = (("class", stored_name(type(value))),)
    if isinstance(value, dict):
        return dict(value), (
            (type(value).__name__, *([FACTORY_FALLBACK_PREFIX] if isinstance(value, defaultdict) else [])),
        )
    if isinstance(value, list | tuple):
        return list(value), markers
    if isinstance(value, set | frozenset):
        return sorted_items(value, repr), markers
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        tag = {} if config.tag is None else {config.tag_field: config.tag}
        fields = {**tag, **{field.encode_name: getattr(value, field.name) for field in fields_of(type(value))}}
        return [*fields.values()] if config.array_like else fields, markers
    if dataclasses.is_dataclass(value) or is_model(type(value)):
        return {field.name: getattr(value, field.name) for field in fields_of(type(value))}, markers
    return msgspec.to_builtins(value, builtin_types=(bytes,)), ()


class _MigratedValue(UntypedValue):
    """A plain value from a state migration, with its type markers, that is converted once its codec is known."""

    def __init__(self, state: PlainState, value: Any, markers: _Markers) -> None:
        self._state = state
        self._value = value
        self._markers = markers

    def decode_as(self, codec: TypeCodec, decoded: DecodedObjects) -> Any:
        return self._state.decode_value(self._value, self._markers, codec, decoded)
