"""Describes the structure of encoded values as data, and compares two such descriptions.

A `Layout` outlives the classes that it describes, so later code can tell how old data was written without importing old
code. It describes either the MessagePack of this package or the JSON of msgspec and pydantic. `layout_builder` derives
one from type annotations.
"""

from __future__ import annotations

import enum
import json
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec.structs import force_setattr, replace

from quorate.values.models import DEFAULTED_MEMBER

UNION: Final = "|"
LITERAL: Final = "Literal"
ROOT: Final = ""
"""The name of a layout's outermost record."""

_ARRAY_NAMES: Final = ("list", "tuple", "set", "deque", "sequence", "collection", "iterable")
_MAP_NAMES: Final = ("dict", "mapping", "counter")
_LOWER_BOUNDS: Final = ("gt", "ge", "min_length", "str_min_length")
_UPPER_BOUNDS: Final = ("lt", "le", "max_length", "str_max_length", "max_digits", "decimal_places")
_ESCAPE: Final = re.compile(r"\\(?:\\|u([0-9a-f]{4})|U([0-9a-f]{8}))")


def _unescape_printable(text: str) -> str:
    """Rewrite the `repr` of a string as this Python prints it, if the `repr` is from an older version of Unicode."""

    def unescape(match: re.Match[str]) -> str:
        digits = match[1] or match[2]
        return (
            character if digits and (character := chr(min(int(digits, 16), sys.maxunicode))).isprintable() else match[0]
        )

    return _ESCAPE.sub(unescape, text)


class Type(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """An annotation without its modules, its documentation and the differences between Python versions."""

    name: str
    """The name of a class or of one of the layout's records, `UNION`, `LITERAL`, or the `repr` of a literal value."""
    args: tuple[Type, ...] = ()
    constraints: tuple[str, ...] = ()
    """The restrictions on the values, such as `gt=0`. Those of a union are on its members."""

    def __post_init__(self) -> None:
        # `repr` escapes the characters that its Python does not know yet. The same code must still match a stored type.
        if self.name == LITERAL:
            force_setattr(self, "args", tuple(map(Type, sorted(_unescape_printable(arg.name) for arg in self.args))))
        if self.constraints:
            force_setattr(self, "constraints", tuple(map(_unescape_printable, self.constraints)))

    @property
    def members(self) -> tuple[Type, ...]:
        return self.args if self.name == UNION else (self,)

    def without_constraints(self) -> Type:
        return Type(self.name, tuple(arg.without_constraints() for arg in self.args))

    def __str__(self) -> str:
        if self.name == UNION:
            text = " | ".join(map(str, self.args))
        else:
            text = f"{self.name}[{', '.join(map(str, self.args))}]" if self.args else self.name
        return f"{text}({', '.join(self.constraints)})" if self.constraints else text


class Presence(enum.Enum):
    """What a field's declaration says about a value that lacks the field."""

    REQUIRED = "required"
    CONSTANT_DEFAULT = "constant"
    VARYING_DEFAULT = "varying"


class Field(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """One field of a record, or one parameter of a function."""

    key: str | int
    """The name or the position under which the field is encoded."""
    type: Type
    presence: Presence = Presence.REQUIRED
    default: bytes | None = None
    """The encoded default, if it is a constant that can be encoded."""


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """A class with named fields, or an enum."""

    fields: dict[str, Field] = {}
    members: dict[str, str] = {}
    """Maps each member of an enum to its encoded value, written as JSON."""
    tag: tuple[str, str | int] | None = None
    subclasses: tuple[str, ...] = ()
    tracks_unset: bool = False
    """Whether an instance can tell an omitted field from one that was set to its default, as a pydantic model can."""
    constraints: tuple[str, ...] = ()
    """The restrictions that a pydantic model's configuration puts on all its fields in JSON."""
    allows_extra: bool = False
    """Whether a pydantic model keeps the undeclared fields in its JSON."""
    has_value_semantics: bool = False
    """Whether MessagePack leaves the instances out when it numbers the objects that fields can share."""

    @property
    def is_array(self) -> bool:
        return any(isinstance(field.key, int) for field in self.fields.values())


class Layout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The structure of an encoded value: its own fields, and every class that they can contain."""

    name: str
    """The name of the class or function, for messages."""
    records: dict[str, Record]
    """The records by name, including `ROOT`."""

    def without_default_values(self) -> Layout:
        """Return a layout that is equal in all processes, even if two evaluations of a default agree in only some."""

        def strip(field: Field) -> Field:
            if field.default or field.presence is Presence.VARYING_DEFAULT:
                return replace(field, presence=Presence.CONSTANT_DEFAULT, default=b"")
            return field

        records = {
            name: replace(record, fields={key: strip(field) for key, field in record.fields.items()})
            for name, record in self.records.items()
        }
        return replace(self, records=records)

    def of_field(self, record: str, name: str) -> Layout:
        """Return the layout of a value that has only this field."""
        return replace(self, records={**self.records, ROOT: Record({name: self.records[record].fields[name]})})

    def walk(self, value: Any, class_of: Callable[[Any], str] = lambda value: "") -> Iterator[tuple[str, Any]]:
        """Yield the name and the value of each record and enum in parsed data. The caller may add and remove fields.

        `class_of` returns the class name that was stored with a value, if there is one.
        """
        stack: list[tuple[Any, Type]] = [(value, Type(ROOT))]
        visited: dict[int, Any] = {}
        while stack:
            value, type_ = stack.pop()
            if not isinstance(value, dict | list):
                yield from (
                    (member.name, value)
                    for member in type_.members
                    if value is not None and member.name in self.records and self.records[member.name].members
                )
                continue
            if id(value) in visited or (member := self._select(value, type_, class_of(value))) is None:
                continue
            visited[id(value)] = value
            if (record := self.records.get(member.name)) is not None:
                yield member.name, value
                items: Any = value
                stack += [
                    (items[field.key], field.type) for field in record.fields.values() if has_key(value, field.key)
                ]
            elif isinstance(value, dict):
                stack += [(key, member.args[0]) for key in value]
                stack += [(item, member.args[-1]) for item in value.values()]
            elif member.name == "tuple" and member.args[-1].name != "...":
                stack += zip(value, member.args, strict=False)
            else:
                stack += [(item, member.args[0]) for item in value]

    def _select(self, value: dict[Any, Any] | list[Any], type_: Type, class_name: str) -> Type | None:
        """Return the member of a type as which a container was encoded."""
        if class_name:
            for name in self.records:
                if name.partition("[")[0] == class_name and (name == class_name or Type(name) in type_.members):
                    return Type(name)
        members = [member for member in type_.members if member.name != LITERAL]
        members = [member for member in members if member.args or member.name in self.records]
        if len(members) > 1:
            members = [member for member in members if self._may_hold(member, value)]
        return members[0] if members else None

    def _may_hold(self, member: Type, value: dict[Any, Any] | list[Any]) -> bool:
        record = self.records.get(member.name)
        if record is None:
            return isinstance(value, dict) == member.name.lower().endswith(_MAP_NAMES)
        if record.members or record.is_array != isinstance(value, list):
            return False
        if isinstance(value, list):
            return record.tag is None or value[:1] == [record.tag[1]]
        if record.tag is not None:
            return bool(value.get(record.tag[0]) == record.tag[1])
        types = {field.key: field.type for field in record.fields.values()}
        return all(
            key in types and (types[key].name != LITERAL or Type(repr(item)) in types[key].args)
            for key, item in value.items()
            if key != DEFAULTED_MEMBER
        )


def has_key(container: dict[Any, Any] | list[Any], key: str | int) -> bool:
    """Return whether an encoded record has the field with this `Field.key`."""
    return key in container if isinstance(container, dict) else isinstance(key, int) and key < len(container)


def canonical_json(value: Any) -> str:
    """Return parsed JSON as text that is equal only for equal values. Python's `==` equates 1, 1.0 and True."""
    return json.dumps(value, sort_keys=True)


class Change(enum.Enum):
    """A way in which a field differs between two layouts."""

    REMOVED = enum.auto()
    RETYPED = enum.auto()
    WIDENED = enum.auto()
    """The new type accepts every old value, but MessagePack may encode the values differently."""
    CHANGED_SHARING = enum.auto()
    ADDED_WITHOUT_DEFAULT = enum.auto()
    ADDED_WITH_VARYING_DEFAULT = enum.auto()
    LOST_DEFAULT = enum.auto()
    CHANGED_DEFAULT = enum.auto()


@dataclass(frozen=True)
class Difference:
    """A change of one field, enum member or subclass, which may keep new code from reading old data."""

    change: Change
    record: str
    """The record's name in the old layout."""
    field: str
    description: str


class Comparison:
    """The differences between an old and a new layout. An added field with a constant default is not one."""

    def __init__(self, old: Layout, new: Layout, *, is_json: bool) -> None:
        """Compare two layouts.

        JSON names no classes, so its records are matched by where they appear, and a type may become wider. In
        MessagePack, markers name classes, and the members of a union determine how its values are encoded.
        """
        self._old, self._new, self._is_json = old, new, is_json
        self.differences: list[Difference] = []
        self.is_widened = False
        """Whether a field accepts values that it did not accept before, other than new members of an enum."""
        self.pairs: list[tuple[str, str]] = [(ROOT, ROOT)]
        """The old and the new name of each record that both layouts have."""
        if not is_json:
            self.pairs = [(name, name) for name in old.records if name in new.records]
        for old_name, new_name in self.pairs:  # comparing two records appends the records that they contain
            self._compare_records(old_name, old.records[old_name], new.records[new_name])

    def _compare_records(self, record: str, old: Record, new: Record) -> None:
        def add(change: Change, name: str, text: str) -> None:
            self.differences.append(Difference(change, record, name, f"{record}.{name}{text}".removeprefix(".")))

        if old.tag != new.tag:
            add(Change.RETYPED, "<tag>", f" changed from {old.tag} to {new.tag}")
        if not self._are_constraints_met(old.constraints, new.constraints):
            add(Change.RETYPED, "<config>", f" now has {', '.join(new.constraints)}")
        self.is_widened |= new.allows_extra > old.allows_extra
        if old.allows_extra > new.allows_extra:
            add(Change.REMOVED, "<config>", ': extra="allow" was removed')
        if old.has_value_semantics != new.has_value_semantics:
            when = "now" if new.has_value_semantics else "no longer"
            add(Change.CHANGED_SHARING, "<config>", f": the class is {when} a frozen dataclass or Struct")
        for name, value in old.members.items():
            if name not in new.members:
                add(Change.REMOVED, name, f": {value} was removed")
            elif new.members[name] != value:
                add(Change.RETYPED, name, f" changed from {value} to {new.members[name]}")
        for name in old.subclasses:
            if name not in new.subclasses:
                add(Change.REMOVED, "<subclass>", f": {name} was removed")
        for name, before in old.fields.items():
            after = new.fields.get(name)
            if after is None:
                add(Change.REMOVED, name, f": {_describe(name, before)} was removed")
                continue
            is_readable = self._is_readable(before.type, after.type) and before.key == after.key
            if not is_readable or (not self._is_json and before.type != after.type):
                text = f" changed from {_describe(name, before)} to {_describe(name, after)}"
                add(Change.WIDENED if is_readable else Change.RETYPED, name, text)
            elif before.presence is Presence.CONSTANT_DEFAULT and after.presence is not before.presence:
                add(Change.LOST_DEFAULT, name, " has lost its default, which older values may need")
            elif before.default is not None and after.default != before.default:
                add(Change.CHANGED_DEFAULT, name, " has another default, which would change older values")
        for name, after in new.fields.items():
            if name in old.fields:
                continue
            if after.presence is Presence.REQUIRED:
                add(Change.ADDED_WITHOUT_DEFAULT, name, f": {_describe(name, after)} is new and has no default")
            elif after.presence is Presence.VARYING_DEFAULT:
                advice = "give it a constant default such as None, and set the value where it is created"
                text = f": {after.type} is new, and its default could differ each time that it is loaded; {advice}"
                add(Change.ADDED_WITH_VARYING_DEFAULT, name, text)
            elif after.default is None and not self._is_json:
                add(Change.ADDED_WITHOUT_DEFAULT, name, f": {after.type} is new, and its default has another type")

    def _is_readable(self, old: Type, new: Type) -> bool:
        """Return whether every plain value of `old` means the same as `new`, and pair the records in the two types."""
        if UNION in (old.name, new.name):
            return self._are_members_readable(old.members, new.members)
        if not self._are_constraints_met(old.constraints, new.constraints):
            return False
        if old.name in self._old.records and new.name in self._new.records:
            if (old.name, new.name) not in self.pairs:
                self.pairs.append((old.name, new.name))
            return True
        if old.name == LITERAL == new.name or new.name == _wider_name(old):
            self.is_widened |= old != new
            return new.name != LITERAL or {*old.args} <= {*new.args}
        if old.name != new.name or len(old.args) != len(new.args):
            return False
        return all([*map(self._is_readable, old.args, new.args, strict=True)])

    def _are_constraints_met(self, old: Sequence[str], new: Sequence[str]) -> bool:
        """Return whether every value that meets the old constraints meets the new ones."""
        self.is_widened |= old != new
        return all(any(_implies(before, after) for before in old) for after in new)

    def _are_members_readable(self, old: tuple[Type, ...], new: tuple[Type, ...]) -> bool:
        self.is_widened |= len(old) != len(new)
        new_by_name = {member.name: member for member in new}
        old_names = {member.name for member in old}
        renamed = (member for member in new if member.name in self._new.records and member.name not in old_names)
        results: list[bool] = []
        matches: list[Type | None] = []
        for member in old:
            match = member if member in new else new_by_name.get(member.name)
            if match is None:
                match = (
                    next(renamed, None) if member.name in self._old.records else new_by_name.get(_wider_name(member))
                )
            if match is None or not self._is_readable(member, match):
                results.append(False)
            else:
                # A migration selects a later member by its stored class name, which a renamed class does not have.
                is_known = self._is_json or match.name == member.name
                rivals = [other for other in new[: new.index(match)] if not is_known or other not in matches]
                results.append(not any(self._may_capture(rival, member) for rival in rivals))
            matches.append(match)
        return all(results)

    def _may_capture(self, rival: Type, member: Type) -> bool:
        """Return whether a class that comes first in the new union could take the values of an old member."""
        old, new = self._old.records.get(member.name), self._new.records.get(rival.name)
        if old is None or new is None or old.members or new.members:
            return not self._plain_types(member, old).isdisjoint(self._plain_types(rival, new))
        if old.tag != new.tag:
            return False
        types = {field.key: field.type for field in old.fields.values()}

        def accepts(field: Field) -> bool:
            if field.key not in types:
                return field.presence is not Presence.REQUIRED
            stored = types[field.key]
            return not stored.name == LITERAL == field.type.name or not {*stored.args}.isdisjoint(field.type.args)

        return not self._is_json or all(map(accepts, new.fields.values()))

    def _plain_types(self, type_: Type, record: Record | None) -> set[type]:
        """Return the classes of a type's encoded values, if another type could give them a different meaning."""
        name = type_.name.lower()
        if record is not None:
            return {type(json.loads(value)) for value in record.members.values()} or {list if record.is_array else dict}
        if name in ("none", "bool", "literal") or (name == "bytes" and not self._is_json):
            return set()
        if name in ("int", "float"):
            return {int} if name == "int" else {float}
        return {dict if name.endswith(_MAP_NAMES) else list if name.endswith(_ARRAY_NAMES) else str}


def _wider_name(type_: Type) -> str:
    """Return the name of another built-in type that accepts all the values of this one, or an empty string."""
    if type_.name == LITERAL and all(value.name.startswith(("'", '"')) for value in type_.args):
        return "str"
    return "float" if type_.name == "int" else ""


def _implies(old: str, new: str) -> bool:
    """Return whether one constraint, such as `gt=1`, guarantees another, such as `ge=0`."""
    if old == new:
        return True
    (old_name, _, old_value), (new_name, _, new_value) = old.partition("="), new.partition("=")
    if old_name != new_name and (old_name, new_name) not in (("gt", "ge"), ("lt", "le")):
        return False
    with suppress(ValueError):  # not a number
        if new_name in _LOWER_BOUNDS:
            return float(new_value) <= float(old_value)
        return new_name in _UPPER_BOUNDS and float(new_value) >= float(old_value)
    return False


def _describe(name: str, field: Field) -> str:
    if isinstance(field.key, int):
        return f"{field.type} at position {field.key}"
    return str(field.type) if field.key == name else f"{field.type} named {field.key}"
