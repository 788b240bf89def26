"""Builds codecs from type annotations, and rejects the types that cannot be replicated safely.

A set is rejected because its iteration order can differ between replicas. `Any` and unparameterized containers are
rejected because decoding would have to look up a name among all classes.
"""

from __future__ import annotations

import annotationlib
import collections
import dataclasses
import enum
import inspect
import re
import types
import typing
from collections import abc
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import update_wrapper
from operator import methodcaller
from typing import Annotated, Any, Final, Literal, TypeVar, Union, get_args, get_origin

import msgspec

from quorate._stored_names import stored_module, stored_name
from quorate.values import type_codecs
from quorate.values.models import derives_from, is_model, model_fields, stored_type
from quorate.values.struct_codecs import Additions, RecordCodec, fields_of
from quorate.values.type_codecs import TypeCodec

_SCALAR_TYPES: Final[Mapping[Any, tuple[type, ...]]] = types.MappingProxyType(
    {
        type(None): (type(None),),
        bool: (bool,),
        int: (int, bool),
        float: (float, int, bool),
        str: (str,),
        bytes: (bytes,),
    }
)
"""Maps each declared class to the classes that type checkers allow for its values."""

TEXT_TYPES: Final = frozenset(
    {
        ("datetime", "datetime"),
        ("datetime", "date"),
        ("datetime", "time"),
        ("datetime", "timedelta"),
        ("decimal", "Decimal"),
        ("uuid", "UUID"),
    }
)
"""Listed by module and name, because deterministic code must not import modules that offer clocks or randomness."""

_SEQUENCE_TYPES: Final = frozenset({abc.Sequence, abc.Collection, abc.Iterable})
_DICT_TYPES: Final = types.MappingProxyType(
    {
        **dict.fromkeys(
            (dict, abc.Mapping, abc.MutableMapping),
            (dict, collections.defaultdict, collections.Counter, collections.OrderedDict),
        ),
        collections.defaultdict: (collections.defaultdict,),
        collections.OrderedDict: (collections.OrderedDict,),
        collections.Counter: (collections.Counter,),
    }
)
CONSTRAINT_NAMES: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")
_UNSUPPORTED_BASES: Final = (int, float, str, bytes, list, tuple, dict, set, frozenset, BaseException)


def resolve_hints(target: Any, error_prefix: str, local_namespace: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the resolved annotations of a class or function.

    Args:
        target: The class or function.
        error_prefix: The text with which an error message starts.
        local_namespace: For a method, the types that are defined in the body of its class.

    Raises:
        TypeError: An annotation cannot be resolved.
    """
    if is_model(target):
        return {field.name: field.type for field in model_fields(target)}
    try:
        return typing.get_type_hints(target, None, local_namespace, include_extras=True)
    except NameError as error:
        raise TypeError(
            f"{error_prefix}: an annotation uses a name that is not defined in its module: {error}"
        ) from error
    except TypeError as error:
        raise TypeError(
            f"{error_prefix}: an annotation is not a type (a method named `list`, for example, hides the builtin): "
            f"{error}"
        ) from error


def wraps_with_hints(function: Callable[..., Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return `functools.wraps(function)`, which also keeps the annotations that code has set after the definition."""

    def decorate(wrapper: Callable[..., Any]) -> Callable[..., Any]:
        update_wrapper(wrapper, function)
        wrapper.__annotate__ = lambda format: annotationlib.get_annotations(function, format=format)
        return wrapper

    return decorate


def describe_hint(hint: Any) -> str:
    """Return the `repr` of an annotation, with unions written as `A | B`, also inside other types.

    Nodes of different releases compare hashes of this text, so it must not change.
    """
    if get_origin(hint) in (Union, types.UnionType):
        return " | ".join(map(_describe_member, get_args(hint)))
    text = repr(hint)
    for type_arg in filter(get_args, get_args(hint)):
        text = text.replace(repr(type_arg), describe_hint(type_arg), 1)
    return _with_stored_names(text, hint)


def _with_stored_names(text: str, hint: Any) -> str:
    """Replace the Python names in the `repr` of an annotation, for the classes that are stored under other names."""
    for part in (get_origin(hint) or hint, *get_args(hint)):
        cls = part if isinstance(part, type) else type(part)  # A `Literal` can hold the members of an enum.
        path = re.escape(f"{cls.__module__}.{cls.__qualname__}")
        if (stored_module(cls), stored_name(cls)) != (cls.__module__, cls.__qualname__):
            text = re.sub(rf"\b{path}\b", f"{stored_module(cls)}.{stored_name(cls)}", text)
            text = re.sub(rf"(<enum '|<){cls.__name__}\b", rf"\g<1>{stored_name(cls)}", text)
    return text


def _describe_member(hint: Any) -> str:
    if hint is types.NoneType:
        return "None"
    return _with_stored_names(inspect.formatannotation(hint), hint) if isinstance(hint, type) else describe_hint(hint)


class CodecBuilder:
    """Builds a `TypeCodec` for a type annotation, reusing one codec per record type to support recursive types."""

    def __init__(self, additions: Additions | None = None, *, ignores_unknown_fields: bool = False) -> None:
        """With `additions`, the codecs read and write an earlier layout."""
        self._additions = additions
        self._ignores_unknown_fields = ignores_unknown_fields
        self._record_codecs: dict[Any, RecordCodec] = {}
        self.has_mutable_types = False
        """Whether any annotation so far contains a list, a dict, or a record that is not frozen and hashable."""

    def codec_for(self, annotation: Any) -> TypeCodec:
        """Return the codec for `annotation`. If it is unsupported, raise a `TypeError` that suggests an alternative."""
        annotation = stored_type(annotation)
        origin, type_args = get_origin(annotation), get_args(annotation)
        if origin is Annotated:
            return self._annotated_codec(type_args[0], type_args[1:])
        if origin is Literal:
            return self._literal_codec(type_args)
        if origin in (Union, types.UnionType):
            return self._union_codec(type_args)
        if isinstance(annotation, typing.NewType):
            return self.codec_for(annotation.__supertype__)
        if annotation is None:
            return self.codec_for(type(None))
        declared_type = origin or annotation
        if declared_type in (set, frozenset, abc.Set, abc.MutableSet):
            raise TypeError("a set's iteration order can differ between nodes; use dict[..., None]")
        if annotation in (Any, object, *_DICT_TYPES, *_SEQUENCE_TYPES, list, tuple):
            raise TypeError(
                "the type is not specific enough to decode: avoid Any, and give item types, as in dict[str, int]"
            )
        if not isinstance(declared_type, type):
            raise TypeError(f"{annotation} cannot be serialized")
        return self._class_codec(declared_type, annotation, type_args)

    def lost_unset_count(self) -> int:
        """Return a number that grows whenever one of the codecs drops the unset fields of a model."""
        return sum([codec.lost_unset_count for codec in self._record_codecs.values()])

    def record_fields(self) -> dict[str, list[str]]:
        """Return the field names of each dataclass and Struct that has been encountered."""
        return {
            describe_hint(declared_type): [
                field.name for field in fields_of(get_origin(declared_type) or declared_type)
            ]
            for declared_type in self._record_codecs
        }

    def _scalar_codec(self, declared_types: Sequence[Any]) -> TypeCodec:
        classes = [cls for declared_type in declared_types for cls in _SCALAR_TYPES[declared_type]]
        return type_codecs.ScalarCodec(tuple(dict.fromkeys(classes)), self.subclass_codec)

    def subclass_codec(self, subclass: type) -> TypeCodec:
        """Return the codec for the values of a subclass of the declared class, or raise `TypeError`."""
        return self.codec_for(subclass)

    def _class_codec(self, declared_type: type, annotation: Any, type_args: Sequence[Any]) -> TypeCodec:
        if declared_type in _SCALAR_TYPES:
            return self._scalar_codec([declared_type])
        if (declared_type.__module__, declared_type.__qualname__) in TEXT_TYPES:
            return type_codecs.TextCodec(declared_type, self.subclass_codec)
        if issubclass(declared_type, enum.Enum):
            added = () if self._additions is None else self._additions.members.get(declared_type, ())
            return type_codecs.EnumCodec(declared_type, self.subclass_codec, added)
        if declared_type in (list, abc.MutableSequence):
            self.has_mutable_types = True
            return type_codecs.ListCodec(self.codec_for(type_args[0]), self.subclass_codec)
        if declared_type in _SEQUENCE_TYPES:
            return self._union_codec((list[type_args[0]], tuple[type_args[0], ...]))  # type: ignore[valid-type]
        if declared_type is tuple:
            if type_args[1:] == (Ellipsis,):
                return type_codecs.VariadicTupleCodec(self.codec_for(type_args[0]), self.subclass_codec)
            return type_codecs.FixedTupleCodec([*map(self.codec_for, type_args)], self.subclass_codec)
        if declared_type in _DICT_TYPES:
            self.has_mutable_types = True
            key, item = (type_args[0], int) if declared_type is collections.Counter else type_args
            return type_codecs.DictCodec(
                self.codec_for(key), self.codec_for(item), _DICT_TYPES[declared_type], self.subclass_codec
            )
        if issubclass(declared_type, tuple) and hasattr(declared_type, "_fields"):
            hints = field_hints(annotation)
            untyped = next((name for name in declared_type._fields if name not in hints), None)
            if untyped is not None:
                raise TypeError(
                    f"{declared_type.__qualname__}.{untyped} has no type annotation; derive the class from "
                    "typing.NamedTuple"
                )
            return type_codecs.FixedTupleCodec(
                [self.codec_for(hints[name]) for name in declared_type._fields], self.subclass_codec, declared_type
            )
        if issubclass(declared_type, msgspec.Struct) or (
            dataclasses.is_dataclass(declared_type) and not issubclass(declared_type, _UNSUPPORTED_BASES)
        ):
            return self._record_codec(declared_type, annotation)
        if is_model(declared_type):
            return self._record_codec(declared_type, annotation)
        if derives_from(declared_type, "SecretStr", "SecretBytes"):
            plain_type = str if derives_from(declared_type, "SecretStr") else bytes
            return type_codecs.WrapperCodec(
                declared_type, plain_type, methodcaller("get_secret_value"), self.subclass_codec
            )
        if derives_from(declared_type, "AnyUrl"):
            return type_codecs.WrapperCodec(declared_type, str, str, self.subclass_codec)
        raise TypeError(f"{declared_type.__qualname__} cannot be serialized; use a dataclass")

    def _record_codec(self, declared_type: type, annotation: Any) -> TypeCodec:
        if annotation not in self._record_codecs:
            record = self._record_codecs[annotation] = RecordCodec(
                declared_type, self.subclass_codec, self._ignores_unknown_fields
            )
            self.has_mutable_types |= not record.has_value_semantics
            try:
                hints = field_hints(annotation)
                record.set_field_codecs(
                    {field.name: self.codec_for(hints[field.name]) for field in fields_of(declared_type)},
                    self._additions,
                    annotation,
                )
            except BaseException:
                del self._record_codecs[annotation]
                raise
        return self._record_codecs[annotation]

    def _literal_codec(self, values: Sequence[Any]) -> TypeCodec:
        if not {type(type_codecs.literal_value(value)) for value in values} <= {type(None), bool, int, str, bytes}:
            raise TypeError(
                "a Literal may contain only None, booleans, integers, strings and bytes, or StrEnum and IntEnum members"
            )
        return type_codecs.LiteralCodec(values, self.subclass_codec)

    def _union_codec(self, type_args: Sequence[Any]) -> TypeCodec:
        scalars = [type_arg for type_arg in type_args if type_arg in _SCALAR_TYPES]
        members = [self.codec_for(type_arg) for type_arg in type_args if type_arg not in _SCALAR_TYPES]
        if scalars:
            members.insert(0, self._scalar_codec(scalars))
        return members[0] if len(members) == 1 else type_codecs.UnionCodec(members, self.subclass_codec)

    def _annotated_codec(self, annotation: Any, extras: Sequence[Any]) -> TypeCodec:
        codec = self.codec_for(annotation)
        constraints = [
            extra
            for extra in extras
            if isinstance(extra, msgspec.Meta) and any(getattr(extra, name) is not None for name in CONSTRAINT_NAMES)
        ]
        if not constraints:
            return codec
        # Omit the item types, because the items are checked by their own codecs.
        outer = get_origin(annotation) if get_origin(annotation) in (list, tuple, dict) else annotation
        return type_codecs.ConstrainedCodec(codec, Annotated[(outer, *constraints)], self.subclass_codec)


def field_hints(annotation: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with type variables substituted. Raises `TypeError`."""
    declared_type = get_origin(annotation) or annotation
    if is_model(declared_type):  # pydantic has already substituted them
        return resolve_hints(declared_type, declared_type.__qualname__)
    hints: dict[str, Any] = {}
    for base, bindings in _bases_with_bindings(declared_type, get_args(annotation)):
        base_hints = resolve_hints(base, base.__qualname__)
        for name in inspect.get_annotations(base):
            hints[name] = _substitute(base_hints[name], bindings)
    return hints


def required_keys(typed_dict: Any) -> set[str]:
    """Return the required keys of a `TypedDict`. `__required_keys__` ignores the qualifiers in string annotations."""
    declared = (get_origin(typed_dict) or typed_dict).__required_keys__
    return {
        name
        for name, hint in field_hints(typed_dict).items()
        if get_origin(hint) is typing.Required or (name in declared and get_origin(hint) is not typing.NotRequired)
    }


def _bases_with_bindings(declared_type: type, type_args: Sequence[Any]) -> Iterator[tuple[type, Mapping[Any, Any]]]:
    """Yield each class in the MRO, starting with the most basic, together with the bindings of its type variables."""
    bindings_by_class = {
        declared_type: dict(zip(getattr(declared_type, "__parameters__", ()), type_args, strict=False))
    }
    for derived in declared_type.__mro__:
        for base in vars(derived).get("__orig_bases__", ()):
            origin = get_origin(base)
            if isinstance(origin, type):
                base_args = [_substitute(type_arg, bindings_by_class.get(derived, {})) for type_arg in get_args(base)]
                bindings_by_class[origin] = dict(zip(getattr(origin, "__parameters__", ()), base_args, strict=False))
    for base in reversed(declared_type.__mro__):
        yield base, bindings_by_class.get(base, {})


def _substitute(hint: Any, bindings: Mapping[Any, Any]) -> Any:
    """Replace the type variables in `hint` that have a binding."""
    if isinstance(hint, TypeVar):
        return bindings.get(hint, hint)
    variables = () if isinstance(hint, type) else getattr(hint, "__parameters__", ())
    return hint[tuple(bindings.get(variable, variable) for variable in variables)] if variables else hint
