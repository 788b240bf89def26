"""How named values are written and read: fields of an object, attributes of a state, arguments of a call."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import Any, Final

import msgspec

from quorate.serialization.type_codecs import Form, Made, Plain, Seen, Unfit, again, all_new

_set_class: Final = vars(object)["__class__"].__set__
"""Also of a frozen object."""


class Fields:
    """Names and the forms of their values."""

    def __init__(self, forms: Mapping[str, Form], written: Mapping[str, str] | None = None) -> None:
        """`written` has the names that stand in the bytes, where they are others."""
        self._forms = {(written or {}).get(name, name): (name, form) for name, form in forms.items()}

    def columns(self, rows: Collection[Mapping[str, Any]]) -> Iterator[tuple[str, Form, list[Any]]]:
        """Each field with its form and its values in many objects: one after the other, that is much faster."""
        for written, (_, form) in self._forms.items():
            yield written, form, [*map(itemgetter(written), rows)]

    def write(self, values: Mapping[str, Any], seen: Seen) -> dict[str, Plain]:
        """All of them, in the order of the declaration.  Raises Unfit."""
        plain: dict[str, Plain] = {}
        name = ""
        try:
            for written, (name, form) in self._forms.items():
                plain[written] = form.write(values[name], seen)
        except Unfit as error:
            raise error.within(f".{name}") from None
        except KeyError:
            raise Unfit(f"`{name}` is declared, but not set") from None
        return plain

    def read(self, plain: Plain, made: Made) -> Iterator[tuple[str, Any]]:
        """Those that are there, in the order of the bytes.  A list has the first ones, without names.  Raises Unfit."""
        if type(plain) is not dict:
            if len(plain) > len(self._forms):
                raise Unfit(f"Expected at most {len(self._forms)} values, got {len(plain)}")
            plain = dict(zip(self._forms, plain, strict=False))
        for written, item in plain.items():
            if written not in self._forms:
                raise Unfit(f"Object contains unknown field `{written}`")
            name, form = self._forms[written]
            try:
                value = form.read(item, made)
            except Unfit as error:
                raise error.within(f".{name}") from None
            yield name, value


def fields_of(kind: Any) -> Sequence[Any]:
    """Those of a dataclass or a Struct, as their libraries describe them."""
    return msgspec.structs.fields(kind) if issubclass(kind, msgspec.Struct) else dataclasses.fields(kind)


class Record(Form):
    """A dataclass or a Struct.  Reading runs none of the class's code, but default factories of fields that are new."""

    def __init__(self, kind: type, find: Callable[[type], Form]) -> None:
        self._kind = kind
        self._in_row = False
        self._tag: tuple[str, Any] | None = None
        if issubclass(kind, msgspec.Struct):
            config = kind.__struct_config__
            self._in_row = config.array_like
            if config.tag is not None:
                self._tag = (config.tag_field or "", config.tag)
            self._create: Callable[[], Any] = _blank_struct(kind).__copy__
            self._set: Callable[[Any, str, Any], None] = msgspec.structs.force_setattr
            is_value = config.frozen and config.eq
            self._to_dicts: Callable[[Iterable[Any]], Iterable[dict[str, Any]]] | None = partial(
                map, msgspec.structs.asdict
            )
            """For records without anything in them that needs a look at each: their attributes, copied."""
            if self._in_row or self._tag or _has_dict(kind):
                self._to_dicts = None
        else:
            self._create = partial(object.__new__, kind)
            self._set = object.__setattr__
            frozen = kind.__dataclass_params__.frozen  # type: ignore[attr-defined]
            is_value = frozen and kind.__hash__ is not object.__hash__
            self._to_dicts = _copied_attributes if _has_dict(kind) else None
        self._is_value = is_value
        """Two that are equal are as good as one."""
        self._names: tuple[str, ...] = ()
        self._defaults: dict[str, Callable[[], Any]] = {}
        self._fields = Fields({})
        super().__init__((kind,), (list, tuple) if self._in_row else (dict,), find)

    def complete(self, forms: Mapping[str, Form]) -> None:
        """Give it the forms of its fields, which may hold such records themselves."""
        self._names = tuple(forms)
        written = {}
        for info in fields_of(self._kind):
            written[info.name] = getattr(info, "encode_name", info.name)
            if info.default_factory not in (dataclasses.MISSING, msgspec.NODEFAULT):
                self._defaults[info.name] = info.default_factory
            elif info.default not in (dataclasses.MISSING, msgspec.NODEFAULT):
                self._defaults[info.name] = partial(lambda value: value, info.default)
        self._fields = Fields(forms, written)
        if not all(form.is_flat for form in forms.values()) or [*written.values()] != [*forms]:
            self._to_dicts = None

    def reads(self, plain: Plain) -> bool:
        if not super().reads(plain) or self._tag is None:
            return super().reads(plain)
        field, tag = self._tag
        return bool((plain[0] if plain else None) == tag if self._in_row else plain.get(field) == tag)

    def write_each(self, values: Collection[Any], seen: Seen, places: Iterable[Any] | None = None) -> Collection[Plain]:
        if self._to_dicts is None or {*map(type, values)} != {self._kind}:
            return super().write_each(values, seen, places)
        plains = [*self._to_dicts(values)]
        if {*map(tuple, plains)} != {self._names} or not (self._is_value or all_new(values, seen)):
            return super().write_each(values, seen, places)
        try:
            for name, form, column in self._fields.columns(plains):
                found = form.write_each(column, seen)
                if found is not column:
                    _do(map(dict.__setitem__, plains, repeat(name), found))
        except Unfit:
            return super().write_each(values, {}, places)  # which names the place
        return plains

    def read_each(self, plains: Collection[Plain], made: Made) -> Collection[Any]:
        if self._to_dicts is None or {*map(type, plains)} != {dict} or {*map(tuple, plains)} != {self._names}:
            return super().read_each(plains, made)
        found = [self._create() for _ in plains]
        if not self._is_value:
            made += found
        for name, form, column in self._fields.columns(plains):
            _do(map(self._set, found, repeat(name), form.read_each(column, made)))
        return found

    def _write(self, value: Any, seen: Seen) -> Plain:
        repeated = None if self._is_value else again(value, seen)
        if repeated is not None:
            return repeated
        values = getattr(value, "__dict__", {})
        if (*values,) != self._names:
            more = values.keys() - {*self._names}
            if more:
                raise Unfit(f"`{self}` has an attribute `{min(more)}` that is no field, so it would be lost")
            values = {name: getattr(value, name) for name in self._names if hasattr(value, name)}
        plain = self._fields.write(values, seen)
        if self._in_row:
            return [*([self._tag[1]] if self._tag else []), *plain.values()]
        return {self._tag[0]: self._tag[1], **plain} if self._tag else plain

    def _read(self, plain: Plain, made: Made) -> Any:
        found = self._create()
        if not self._is_value:
            made.append(found)
        if self._tag is not None:
            plain = plain[1:] if self._in_row else {name: item for name, item in plain.items() if name != self._tag[0]}
        missing = set(self._names)
        for name, value in self._fields.read(plain, made):
            self._set(found, name, value)
            missing.discard(name)
        for name in sorted(missing):
            if name not in self._defaults:
                raise Unfit(f"Object missing required field `{name}`")
            self._set(found, name, self._defaults[name]())
        return found


def _do(calls: Iterable[None]) -> None:
    deque(calls, maxlen=0)


def _has_dict(kind: type) -> bool:
    return any("__dict__" in vars(base) for base in kind.__mro__)


def _copied_attributes(values: Iterable[Any]) -> Iterable[dict[str, Any]]:
    return (vars(value).copy() for value in values)


def _blank_struct(kind: type[msgspec.Struct]) -> Any:
    """One whose `__post_init__` did not run.  Its copies' does not run either."""
    namespace = {"__post_init__": lambda self: None}
    quiet = msgspec.defstruct("_Blank", [], bases=(kind,), namespace=namespace)
    found = quiet(**dict.fromkeys(kind.__struct_fields__))
    _set_class(found, kind)
    return found
