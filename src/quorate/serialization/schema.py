"""From annotations to forms.

Types are refused that could make replicas differ: a set has no order of its own, and what is declared as anything would
have to be looked up by name among all classes.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import inspect
import types
import typing
from collections import abc
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Any, Final, Literal, TypeVar, Union, get_args, get_origin

import msgspec

from quorate.serialization import type_codecs
from quorate.serialization.struct_codecs import Record, fields_of
from quorate.serialization.type_codecs import Form

_SCALARS: Final[Mapping[Any, tuple[type, ...]]] = types.MappingProxyType(
    {
        type(None): (type(None),),
        bool: (bool,),
        int: (int, bool),
        float: (float, int, bool),
        str: (str,),
        bytes: (bytes,),
    }
)
"""Declared class -> the classes that a value may have, as type checkers see it."""

_TEXTS: Final = frozenset(
    {
        *(("datetime", "datetime"), ("datetime", "date"), ("datetime", "time"), ("datetime", "timedelta")),
        *(("decimal", "Decimal"), ("uuid", "UUID")),
    }
)
"""By module and name: some of these modules have clocks and random sources, which a pure module does not import."""

_SEQUENCES: Final = frozenset({abc.Sequence, abc.Collection, abc.Iterable})
_DICTS: Final = types.MappingProxyType(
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
_BOUNDS: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length")
_OF_BUILTINS: Final = (int, float, str, bytes, list, tuple, dict, set, frozenset, BaseException)


def hints_of(of: Any, what: str, inner: dict[str, Any] | None = None) -> dict[str, Any]:
    """The annotations of a class or function, resolved.  Raises TypeError that begins with `what`.

    `inner`: of a method, the types in the body of its class.
    """
    try:
        return typing.get_type_hints(of, None, inner, include_extras=True)
    except NameError as error:
        raise TypeError(f"{what}: its annotations name something that is not known in its module: {error}") from error
    except TypeError as error:
        raise TypeError(f"{what}: an annotation is no type, as where a method is called `list`: {error}") from error


class Declarations:
    """Annotation -> form; one for each class."""

    def __init__(self) -> None:
        self._records: dict[Any, Record] = {}

    def form_of(self, annotation: Any) -> Form:
        """Raises TypeError, with what to write instead."""
        origin, inner = get_origin(annotation), get_args(annotation)
        if origin is Annotated:
            return self._limited(inner[0], inner[1:])
        if origin is Literal:
            return self._choice(inner)
        if origin in (Union, types.UnionType):
            return self._union(inner)
        if isinstance(annotation, typing.NewType):
            return self.form_of(annotation.__supertype__)
        if annotation is None:
            return self.form_of(type(None))
        kind = origin or annotation
        if kind in (set, frozenset, abc.Set, abc.MutableSet):
            raise TypeError("a set has no order that is the same on every node; use dict[..., None]")
        if annotation in (Any, object, *_DICTS, *_SEQUENCES, list, tuple):
            raise TypeError("say what it holds (as dict[str, int] does): nobody knows what Any would come back as")
        if not isinstance(kind, type):
            raise TypeError(f"{annotation} has no plain form")
        return self._of_class(kind, annotation, inner)

    def fields(self) -> dict[str, list[str]]:
        """Names of the fields of each dataclass and Struct that was found."""
        return {str(kind): [field.name for field in fields_of(get_origin(kind) or kind)] for kind in self._records}

    def _of_class(self, kind: type, annotation: Any, inner: Sequence[Any]) -> Form:
        if kind in _SCALARS:
            return type_codecs.Scalar(_SCALARS[kind], self.form_of)
        if (kind.__module__, kind.__qualname__) in _TEXTS:
            return type_codecs.Text(kind, self.form_of)
        if issubclass(kind, enum.Enum):
            return type_codecs.Member(kind, self.form_of)
        if kind in (list, abc.MutableSequence):
            return type_codecs.List(self.form_of(inner[0]), self.form_of)
        if kind in _SEQUENCES:
            return self._union((list[inner[0]], tuple[inner[0], ...]))  # type: ignore[valid-type]
        if kind is tuple:
            if inner[1:] == (Ellipsis,):
                return type_codecs.LongTuple(self.form_of(inner[0]), self.form_of)
            return type_codecs.Tuple([*map(self.form_of, inner)], self.form_of)
        if kind in _DICTS:
            key, item = (inner[0], int) if kind is collections.Counter else inner
            return type_codecs.Dict(self.form_of(key), self.form_of(item), _DICTS[kind], self.form_of)
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):
            hints = self._hints(annotation)
            untyped = next((name for name in kind._fields if name not in hints), None)
            if untyped is not None:
                raise TypeError(f"{kind.__qualname__}.{untyped} has no type; derive it from typing.NamedTuple")
            return type_codecs.Tuple([self.form_of(hints[name]) for name in kind._fields], self.form_of, kind)
        if issubclass(kind, msgspec.Struct) or (dataclasses.is_dataclass(kind) and not issubclass(kind, _OF_BUILTINS)):
            return self._record(kind, annotation)
        raise TypeError(f"{kind.__qualname__} has no plain form; use a dataclass")

    def _record(self, kind: type, annotation: Any) -> Form:
        if annotation not in self._records:
            record = self._records[annotation] = Record(kind, self.form_of)
            try:
                hints = self._hints(annotation)
                record.complete({field.name: self.form_of(hints[field.name]) for field in fields_of(kind)})
            except BaseException:
                del self._records[annotation]
                raise
        return self._records[annotation]

    def _hints(self, annotation: Any) -> dict[str, Any]:
        """Those of a class, with the types that stand for its variables.  Raises TypeError."""
        kind = get_origin(annotation) or annotation
        hints: dict[str, Any] = {}
        for base, given in _bases(kind, get_args(annotation)):
            own = hints_of(base, base.__qualname__)
            for name in inspect.get_annotations(base):
                hints[name] = _filled_in(own[name], given)
        return hints

    def _choice(self, values: Sequence[Any]) -> Form:
        if not {*map(type, values)} <= {type(None), bool, int, str, bytes}:
            raise TypeError("a Literal may hold None, truth values, integers, text and bytes")
        return type_codecs.Choice(values, self.form_of)

    def _union(self, inner: Sequence[Any]) -> Form:
        scalars = [kind for each in inner if each in _SCALARS for kind in _SCALARS[each]]
        members = [self.form_of(each) for each in inner if each not in _SCALARS]
        if scalars:
            members.insert(0, type_codecs.Scalar(tuple(dict.fromkeys(scalars)), self.form_of))
        return members[0] if len(members) == 1 else type_codecs.Union(members, self.form_of)

    def _limited(self, annotation: Any, extras: Sequence[Any]) -> Form:
        form = self.form_of(annotation)
        bounds = [
            extra
            for extra in extras
            if isinstance(extra, msgspec.Meta) and any(getattr(extra, bound) is not None for bound in _BOUNDS)
        ]
        if not bounds:
            return form
        # Without what is in it: that has a form of its own.
        outer = get_origin(annotation) if get_origin(annotation) in (list, tuple, dict) else annotation
        return type_codecs.Limited(form, Annotated[(outer, *bounds)], self.form_of)


def _bases(kind: type, given: Sequence[Any]) -> Iterator[tuple[type, Mapping[Any, Any]]]:
    """The class and those that it is derived from, the farthest first, each with what its type variables stand for."""
    known = {kind: dict(zip(getattr(kind, "__parameters__", ()), given, strict=False))}
    for derived in kind.__mro__:
        for base in vars(derived).get("__orig_bases__", ()):
            origin = get_origin(base)
            if isinstance(origin, type):
                inner = [_filled_in(each, known.get(derived, {})) for each in get_args(base)]
                known[origin] = dict(zip(getattr(origin, "__parameters__", ()), inner, strict=False))
    for base in reversed(kind.__mro__):
        yield base, known.get(base, {})


def _filled_in(hint: Any, given: Mapping[Any, Any]) -> Any:
    """With what its type variables stand for, where that is known."""
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = () if isinstance(hint, type) else getattr(hint, "__parameters__", ())
    return hint[tuple(given.get(variable, variable) for variable in variables)] if variables else hint
