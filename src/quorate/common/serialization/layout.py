"""Describes the structure of encoded values as data, and compares two such descriptions.

A `Layout` outlives the classes that it describes, so later code can tell how old data was written without importing old
code. It describes either the MessagePack of this package or the JSON of msgspec and pydantic. `layout_builder` derives
one from type annotations.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from msgspec.structs import replace

UNION: Final = "|"
LITERAL: Final = "Literal"
ROOT: Final = ""
"""The name of a layout's outermost record."""


class Type(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """An annotation without its modules, its documentation and the differences between Python versions."""

    name: str
    """The name of a class or of one of the layout's records, `UNION`, `LITERAL`, or the `repr` of a literal value."""
    args: tuple[Type, ...] = ()
    constraints: str = ""

    @property
    def members(self) -> tuple[Type, ...]:
        return self.args if self.name == UNION else (self,)

    def __str__(self) -> str:
        if self.name == UNION:
            text = " | ".join(map(str, self.args))
        else:
            text = f"{self.name}[{', '.join(map(str, self.args))}]" if self.args else self.name
        return f"{text}({self.constraints})" if self.constraints else text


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
        def strip(record: Record) -> Record:
            fields = {name: replace(field, default=field.default and b"") for name, field in record.fields.items()}
            return replace(record, fields=fields)

        return replace(self, records={name: strip(record) for name, record in self.records.items()})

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
        for name in self.records if class_name else ():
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
            return isinstance(value, dict) == member.name.lower().endswith(("dict", "mapping", "counter"))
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
            is_readable = self._is_readable(before.type, after.type)
            if before.key != after.key or not (is_readable if self._is_json else before.type == after.type):
                add(Change.RETYPED, name, f" changed from {_describe(name, before)} to {_describe(name, after)}")
            elif before.presence is Presence.CONSTANT_DEFAULT and after.presence is not before.presence:
                add(Change.LOST_DEFAULT, name, " has lost its default, which older values may need")
            elif before.default is not None and after.default != before.default:
                add(Change.CHANGED_DEFAULT, name, " has another default, which would change older values")
        for name, after in new.fields.items():
            if name not in old.fields and after.presence is Presence.REQUIRED:
                add(Change.ADDED_WITHOUT_DEFAULT, name, f": {_describe(name, after)} is new and has no default")
            elif name not in old.fields and after.presence is Presence.VARYING_DEFAULT:
                advice = "give it a constant default such as None, and set the value where it is created"
                text = f": {after.type} is new, and its default could differ each time that it is loaded; {advice}"
                add(Change.ADDED_WITH_VARYING_DEFAULT, name, text)

    def _is_readable(self, old: Type, new: Type) -> bool:
        """Return whether every JSON value of `old` means the same as `new`, and pair the records in the two types."""
        if old.constraints != new.constraints:
            self.is_widened = True
            if new.constraints:
                return False
        if UNION in (old.name, new.name):
            return self._are_members_readable(old.members, new.members)
        if old.name in self._old.records and new.name in self._new.records:
            if (old.name, new.name) not in self.pairs:
                self.pairs.append((old.name, new.name))
            return True
        if old.name == LITERAL == new.name or (old.name, new.name) == ("int", "float"):
            self.is_widened |= old != new
            return {*old.args} <= {*new.args}
        if old.name != new.name or len(old.args) != len(new.args):
            return False
        return all([*map(self._is_readable, old.args, new.args)])

    def _are_members_readable(self, old: tuple[Type, ...], new: tuple[Type, ...]) -> bool:
        self.is_widened |= len(old) != len(new)
        new_by_name = {member.name: member for member in new}
        old_names = {member.name for member in old}
        renamed = (member for member in new if member.name in self._new.records and member.name not in old_names)
        results = []
        for member in old:
            match = member if member in new else new_by_name.get(member.name)
            if match is None and member.name in self._old.records:
                match = next(renamed, None)
            elif match is None and member.name == "int":
                match = new_by_name.get("float")
            results.append(match is not None and self._is_readable(member, match))
        return all(results)


def _describe(name: str, field: Field) -> str:
    if isinstance(field.key, int):
        return f"{field.type} at position {field.key}"
    return str(field.type) if field.key == name else f"{field.type} named {field.key}"
