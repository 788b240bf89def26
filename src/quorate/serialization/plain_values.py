"""Converts encoded state to plain values and back, for code that migrates it without the old declarations.

Plain values are None, bool, int, float, str, bytes, list and dict. They contain no marks and share no containers.
The marks are kept aside, so a value that the migration keeps or moves gets its class back.

A `same` mark counts only mutable objects, and the bytes do not tell a list from a tuple, or a frozen dataclass from a
mutable one. `shared_positions` therefore records, at the time of writing, which container each mark refers to.
"""

from __future__ import annotations

import dataclasses
import enum
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.msgpack import Ext

from quorate.serialization.struct_codecs import fields_of
from quorate.serialization.type_codecs import (
    ITEM_FACTORY,
    SAME,
    Form,
    Made,
    Plain,
    Unfit,
    Untyped,
    identity,
    newest_class,
    read_mark,
)

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_DICT_CLASSES: Final = (Counter, OrderedDict, defaultdict)

_Marks: TypeAlias = tuple[tuple[Any, ...], ...]
"""The marks around a value, outermost first. Each is a word and its arguments, without the value."""


def shared_positions(values: Sequence[Any], numbered: Mapping[int, int]) -> list[int]:
    """Return, for each `same` mark in order, the position of its target among all containers that were written.

    Args:
        values: The fields of the state, in the order of writing.
        numbered: The identities of the mutable objects, as collected while writing.
    """
    positions: dict[int, int] = {}
    targets: list[int] = []
    count = 0
    left = [*reversed(values)]
    while left:
        value = left.pop()
        children = _children(value)
        if children is None:
            continue
        if identity(value) in positions:
            targets.append(positions[identity(value)])
            continue
        if identity(value) in numbered:
            positions[identity(value)] = count
        count += 1
        if not {*map(type, children)} <= _SCALARS:
            left += reversed(children)
    return targets


def _children(value: Any) -> Sequence[Any] | None:
    """Return the contents of a container in the order of writing, or None for any other value."""
    if type(value) in _SCALARS or isinstance(value, enum.Enum):
        return None
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value):
        return [getattr(value, field.name) for field in fields_of(type(value))]
    return None


class PlainState:
    """A state as plain values, which the caller may change before it is read with new declarations."""

    def __init__(self, data: bytes, shared: Sequence[int] | None) -> None:
        """Decode a state, given its `shared_positions`, or None if they were not recorded.

        The keys of dicts must not be tuples or records, which objects do not allow.

        Raises:
            Unfit: The state has a shared object that cannot be identified without the positions.
        """
        self._shared = None if shared is None else iter(shared)
        self._containers: list[Any] = []
        self._open: set[int] = set()
        """Identities of the containers that are still being filled."""
        self._marks: dict[object, tuple[Any, _Marks]] = {}
        """Marked values, by identity and by (identity of the parent, key). Holding them keeps identities unique."""
        self._groups: dict[int, tuple[Any, int]] = {}
        """Identity of a shared container, or of a copy -> that container, and the identity of the original."""
        self._restored: dict[int, tuple[Any, Any]] = {}
        """Identity of an original -> the first member of its group that was read, and the result."""
        self._reading: dict[int, int] = {}
        """Identity of a value that is being converted -> the index of its result in `made`."""
        self.fields: dict[str, Any] = {}
        self._fill(self.fields, msgspec.msgpack.decode(data).items())

    # --- to plain values ---------------------------------------------------------------------

    def _fill(self, parent: Any, items: Any) -> None:
        for key, plain in items:
            parent[key] = self._remember(*self._resolve(plain), (identity(parent), key))

    def _remember(self, value: Any, marks: _Marks, place: object) -> Any:
        if marks:
            # Python shares small numbers and single characters, so only their place identifies them.
            is_unique = isinstance(value, list | dict) or (isinstance(value, str) and len(value) > 1)
            self._marks[identity(value) if is_unique else place] = value, marks
        return value

    def _resolve(self, plain: Plain) -> tuple[Any, _Marks]:
        if isinstance(plain, list | tuple):
            return self._container([None] * len(plain), None, plain), ()
        if isinstance(plain, dict):
            return self._container({}, [*plain], [*plain.values()]), ()
        if type(plain) is not Ext:
            return plain if type(plain) in _SCALARS else msgspec.to_builtins(plain), ()
        word, *what = read_mark(plain)
        if word == "int":
            return int.from_bytes(what[0], "big", signed=True), ()
        if word == "pairs":
            return self._container({}, what[0], what[1]), ()
        if word == SAME:
            copy = self._copy(self._target(what[0]))
            return copy, self._marks_of(copy, None)
        value, marks = self._resolve(what[-1])
        return value, ((word, *what[:-1]), *marks)

    def _container(self, container: Any, plain_keys: Sequence[Plain] | None, items: Sequence[Plain]) -> Any:
        self._containers.append(container)
        self._open.add(identity(container))
        keys: Sequence[Any] = range(len(items))
        if plain_keys is not None:
            resolved = [self._resolve(key) for key in plain_keys]
            keys = [self._remember(key, marks, (identity(container), key, "key")) for key, marks in resolved]
            if len({*keys}) < len(keys):
                raise Unfit("two keys of a dict have different types but the same plain value")
        self._fill(container, zip(keys, items, strict=True))
        self._open.remove(identity(container))
        return container

    def _target(self, number: int) -> Any:
        if self._shared is not None:
            return self._containers[next(self._shared)]
        # Any earlier container may have been immutable, so each one from this position on is a candidate.
        candidates = self._containers[number:]
        if any(identity(each) in self._open or each != candidates[0] for each in candidates):
            raise Unfit(
                "it was stored in format 3 with a list, dict or dataclass that is used in two places; "
                "change the object once with the previous version of the class, so that it is stored again"
            )
        return candidates[0]

    def _copy(self, original: Any) -> Any:
        """Copy a shared container with its marks. A reference cycle is kept as it is."""
        if not isinstance(original, list | dict) or identity(original) in self._open:
            return original
        copy = original.copy()
        _, group = self._groups.setdefault(identity(original), (original, identity(original)))
        self._groups[identity(copy)] = copy, group
        self._open.add(identity(original))
        for key, item in original.items() if isinstance(original, dict) else enumerate(original):
            copy[key] = self._copy(item)
            for role in ((), ("key",)):
                if (marked := self._marks.get((identity(original), key, *role))) is not None:
                    self._marks[(identity(copy), key, *role)] = marked
        self._open.remove(identity(original))
        return self._remember(copy, self._marks_of(original, None), None)

    # --- from plain values -------------------------------------------------------------------

    def untyped_fields(self) -> dict[str, Plain]:
        """Return the current `fields` as input for forms."""
        fields: dict[str, Plain] = self._shallow(self.fields)
        return fields

    def _marks_of(self, value: Any, place: object) -> _Marks:
        known, marks = self._marks.get(identity(value)) or self._marks.get(place) or (None, ())
        return marks if known is value or (type(known) is type(value) and known == value) else ()

    def _untyped(self, value: Any, place: object) -> Plain:
        marks = self._marks_of(value, place)
        return value if not marks and type(value) in _SCALARS else _Value(self, value, marks)

    def _shallow(self, value: Any) -> Plain:
        """Return a new container whose items are converted once their forms are known."""
        parent = identity(value)
        if isinstance(value, dict):
            return {
                self._untyped(key, (parent, key, "key")): self._untyped(item, (parent, key))
                for key, item in value.items()
            }
        if isinstance(value, list | tuple):
            return [self._untyped(item, (parent, index)) for index, item in enumerate(value)]
        return value

    def read(self, value: Any, marks: _Marks, form: Form, made: Made) -> Any:
        """Convert one value to the form's type. Copies that are still equal become one shared object again."""
        at = self._reading.get(identity(value), len(made))
        if at < len(made) and isinstance(made[at], form.classes):
            return made[at]  # a reference cycle
        _, group = self._groups.get(identity(value), (None, None))
        if group in self._restored:
            # A second reference has no mark for its class, so converting it could pick another member of a union.
            first, shared = self._restored[group]
            if first == value and _fits(shared, form):
                return shared
        self._reading[identity(value)] = len(made)
        result = self._convert(value, marks, form, made)
        self._reading.pop(identity(value), None)
        if group is not None:
            # Inside a reference cycle, `_fits` fails because the enclosing objects are not complete yet.
            first, shared = self._restored.setdefault(group, (value, result))
            if shared is not result and first == value and type(shared) is type(result) and shared == result:
                return shared
        return result

    def _convert(self, value: Any, marks: _Marks, form: Form, made: Made) -> Any:
        if type(value) not in _SCALARS and type(value) not in (list, dict):
            # The migration may have built a value of the declared type already.
            return value if _fits(value, form) else self._convert(*_as_plain(value), form, made)
        for at, (word, *arguments) in enumerate(marks):
            # A mark that the new declaration has no use for is dropped.
            if word == "class" and (kind := newest_class(form.classes, arguments[0])) is not None:
                return self._convert(value, marks[at + 1 :], form.form_of(kind), made)
            if word in form.words:
                if word == "defaultdict" and arguments[0] is not None:
                    arguments = [ITEM_FACTORY + arguments[0]]
                return form.read_marked(word, [*arguments, self._shallow(value)], made)
        plain = self._shallow(value)
        if type(plain) is dict and not form.reads(plain):
            for word in [kind.__name__ for kind in _DICT_CLASSES if kind.__name__ in form.words]:
                return form.read_marked(word, [ITEM_FACTORY, plain], made)
        return form.read(plain, made)


def _fits(value: Any, form: Form) -> bool:
    try:
        form.write(value, {})
    except Unfit:
        return False
    return True


def _as_plain(value: Any) -> tuple[Any, _Marks]:
    """Convert the outer layer of a value that does not have the declared type. Raises TypeError.

    The items keep their identity, and with it their marks.
    """
    marks = (("class", type(value).__qualname__),)
    if isinstance(value, dict):
        return dict(value), ((type(value).__name__, *([ITEM_FACTORY] if isinstance(value, defaultdict) else [])),)
    if isinstance(value, list | tuple):
        return list(value), marks
    if isinstance(value, msgspec.Struct):
        config = value.__struct_config__
        tag = {} if config.tag is None else {config.tag_field: config.tag}
        fields = {**tag, **{field.encode_name: getattr(value, field.name) for field in fields_of(type(value))}}
        return [*fields.values()] if config.array_like else fields, marks
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields_of(type(value))}, marks
    return msgspec.to_builtins(value, builtin_types=(bytes,)), ()


class _Value(Untyped):
    def __init__(self, state: PlainState, value: Any, marks: _Marks) -> None:
        self._state = state
        self._value = value
        self._marks = marks

    def read_as(self, form: Form, made: Made) -> Any:
        return self._state.read(self._value, self._marks, form, made)
