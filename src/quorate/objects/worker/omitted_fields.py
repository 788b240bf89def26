"""Refuses the calls with which a client of another release would reset a field that it does not know.

Such a client omits the field from a record in its arguments, and the field gets its default. That is harmless until
the field is in use, so the call is refused only if it would lose a value:

- The client reports that it has received another value, and has dropped it (`known_fields`).
- The call replaces a stored value with the default, or removes it from a record that stays.
- An object of the call has such a value, and the call passes the record on to a task, which could replace it later.

Stored values are found by the field's name, because a method may copy an argument to another class or to plain fields.
A caller that does not describe its records, such as any HTTP client, may lack each field that a release has added.

An added parameter is treated like an added field, but protects only stored fields that are at least as new. Otherwise,
`self.count -= count` could not reach the default of `count`. An object's fields of that age are also protected under
any other name, but only from a caller that is known to have another release: the refusal may be needless, and must end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from quorate.crdt.datatypes import CRDT
from quorate.objects.model.base import ObjectBase, PendingTask
from quorate.objects.model.deferred_calls import parameter_records
from quorate.objects.model.errors import FieldReset
from quorate.objects.model.json_values.known_fields import (
    DROPPED_VALUE,
    KNOWN_FIELDS,
    fingerprint,
    has_other_value,
    json_keys,
)
from quorate.objects.model.reflection import RemoteFunction, encode_output, record_type
from quorate.objects.protocol.messages import ClassVersions, activity_name
from quorate.values.declared_types import UNDECLARED, DeclaredType, is_record
from quorate.values.layout import Comparison, Layout, Record, has_key
from quorate.values.models import DEFAULTED_MEMBER, config_of

_Keys = frozenset[str | int]
_Path = tuple[Any, ...]
_RecordSummary = tuple[_Path, frozenset[str], str]
"""A stored record's path, the names of the omitted fields whose defaults it has, and its contents."""
_ABSENT: Final = msgspec.UNSET
"""The default of an optional key of a `TypedDict`."""
_MAX_CALLERS: Final = 16


class OmittedFields:
    """The fields and parameters that one call has omitted, and that its caller may not know."""

    def __init__(self) -> None:
        self._fields: dict[str, tuple[type, list[Any]]] = {}
        """The record's class and the defaults that were applied, by the name of the field."""
        self._copies: dict[str, list[tuple[type, str, Any]]] = {}
        """For the name of an object's field, the class, name and default of each omitted field that it may hold."""
        self._copied: dict[str, Any] = {}
        self._counts: Counter[_Path] = Counter()
        self._records: Counter[_RecordSummary] = Counter()

    def __bool__(self) -> bool:
        return bool(self._fields or self._copies)

    def add(self, cls: type, name: str, default: Any) -> bool:
        """Protect the stored values that have this name. Return whether this field or this default is new."""
        _, defaults = self._fields.setdefault(name, (cls, []))
        if is_new := default not in defaults:
            defaults.append(default)
        return is_new

    def add_copies(self, cls: type, name: str, default: Any, stored_names: Iterable[str]) -> None:
        """Protect these fields of objects from being changed to the default of an omitted field."""
        for stored_name in stored_names:
            self._copies.setdefault(stored_name, []).append((cls, name, default))

    def before(self, instance: ObjectBase) -> None:
        """Record the values that an object has before the call."""
        self._copied = {name: repr(value) for name, value in vars(instance).items() if name in self._copies}
        self._counts = self._count_values(instance)
        self._records = self._count_records(instance) if self._counts else Counter()

    def after(self, instance: ObjectBase | None, tasks: Sequence[PendingTask] = (), is_alone: bool = True) -> None:
        """Raise `FieldReset` if the call has reset one of them, or if one of its tasks could.

        If the object `is_alone` in the call, it may lose a whole record, unless a record with the default has arrived.
        A transaction may have put that record into another object.
        """
        for stored_name, previous in self._copied.items() if instance is not None else ():
            for cls, name, default in self._copies[stored_name]:
                if previous != repr(vars(instance)[stored_name]) == repr(default):
                    raise _reset_error(cls, name)
        if not self._counts:
            return
        writers = [task for task in tasks if task.spec.has_callbacks() or not activity_name(task.spec.url)]
        passed_on = {record.cls for task in writers if task.function for record in parameter_records(task.function)}
        lost = self._counts - self._count_values(instance)
        arrived = self._count_records(instance) - self._records if lost else ()
        for path in self._counts:
            is_reset = path in lost and (
                not is_alone or any(path[-1] in names or place == path[1:-1] for place, names, _ in arrived)
            )
            if (cls := self._fields[path[-1]][0]) in passed_on or is_reset:
                raise _reset_error(cls, path[-1])

    def _count_values(self, instance: ObjectBase | None) -> Counter[_Path]:
        """Count an object's values of these fields that differ from the defaults, by their path without positions.

        The first item is the value if the default is `_ABSENT`, because the method then chooses what it stores.
        """
        return Counter(
            (repr(members[name]) if _ABSENT in defaults else "", *path, name)
            for path, members in _find_records(instance)
            for name, (_, defaults) in self._fields.items()
            if name in members and members[name] not in defaults
        )

    def _count_records(self, instance: ObjectBase | None) -> Counter[_RecordSummary]:
        return Counter(
            (path, self._defaulted_names(members), repr(members)) for path, members in _find_records(instance)
        )

    def _defaulted_names(self, members: Mapping[Any, Any]) -> frozenset[str]:
        return frozenset(
            name
            for name, (_, defaults) in self._fields.items()
            if _ABSENT in defaults or (name in members and members[name] in defaults)
        )


def _find_records(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, Mapping[Any, Any]]]:
    """Yield the path without positions and the members of an object, and of each record or mapping in it."""
    if isinstance(value, ObjectBase):
        value = vars(value)
    elif isinstance(value, tuple) and hasattr(value, "_fields"):
        value = dict(zip(value._fields, value, strict=True))
    members = {key: part.to_plain() if isinstance(part, CRDT) else part for key, part, _ in UNDECLARED.parts(value)}
    if has_names := isinstance(value, Mapping) or is_record(value.__class__):
        yield path, members
    for key, part in members.items():
        if not isinstance(part, str | int | float):
            yield from _find_records(part, (*path, key) if has_names else path)


class ArgumentChecker:
    """Compares the records in the arguments of one function with those that its callers know."""

    def __init__(self, function: RemoteFunction, own: Layout, history: Iterable[tuple[Layout, set[str]]]) -> None:
        """`own` describes the function's parameters, and `history` has those in the registered schemas, oldest first.

        Each comes with the names of the stored fields that were added after its schema.
        """
        self._arguments = DeclaredType(function.arguments_struct)
        records = [self._arguments, *parameter_records(function.run)]
        self._keys = {each.cls: frozenset(json_keys(each).values()) for each in records}
        self._stored_since: dict[tuple[_Keys, str | int], set[str]] = {}
        """For a record and one of its added keys, the stored fields that were added in the same release or later."""
        self._earlier: dict[_Keys, set[_Keys]] = {}
        for layout, stored_names in history:
            for old_name, name in Comparison(layout, own, is_json=True).pairs:
                keys, earlier = _keys_of(own.records[name]), _keys_of(layout.records[old_name])
                self._earlier.setdefault(keys, set()).add(earlier)
                self._stored_since.update({(keys, key): stored_names for key in keys - earlier})
        self._callers: dict[ClassVersions, Mapping[type, tuple[_Keys, _Keys | None]]] = {}

    def find_omitted(
        self, arguments: bytes, args: Sequence[Any], kwargs: Mapping[str, Any], versions: ClassVersions
    ) -> OmittedFields | None:
        """Return the fields whose stored values the call must keep. Raises `FieldReset` if a value is already lost."""
        if (differences := self._callers.get(versions)) is None:
            if len(self._callers) == _MAX_CALLERS:
                self._callers.clear()
            differences = self._callers[versions] = self._compare(versions)
        if not differences:
            return None
        omitted, dropped = OmittedFields(), [number for name, number in versions if name == DROPPED_VALUE]
        values = dict(zip(self._arguments.fields, [*args, *kwargs.values()], strict=True))
        for record, fields, members in _walk(self._arguments, values, _parse(arguments or b"{}")):
            if record.cls not in differences:
                continue
            unknown, foreign = differences[record.cls]
            keys, sent = json_keys(record), _sent_keys(record, members)
            missing = [name for name, key in keys.items() if key in unknown and name not in sent]
            _check_ignored(record, members, foreign, bool(missing))
            for name in missing:
                default = fields.get(name, _ABSENT)
                stored_names = self._stored_since.get((self._keys[record.cls], keys[name]), set())
                if record.cls is self._arguments.cls:
                    if name in stored_names:
                        omitted.add(record.cls, name, default)
                elif not omitted.add(record.cls, name, default):
                    continue
                elif dropped and has_other_value(dropped, keys[name], _json_of(default, record, name)):
                    raise _reset_error(record.cls, name)
                if foreign is None:
                    omitted.add_copies(record.cls, name, default, stored_names)
        return omitted or None

    def _compare(self, versions: ClassVersions) -> dict[type, tuple[_Keys, _Keys | None]]:
        """For each record that the caller may declare differently, return the keys that only one side may have.

        These are the keys of this code, and those of the caller. None stands for any key, because a caller that
        describes its records sends only their fields.
        """
        described = {number for name, number in versions if name == KNOWN_FIELDS}
        differences: dict[type, tuple[_Keys, _Keys | None]] = {}
        for cls, keys in self._keys.items():
            if fingerprint(keys) in described:
                continue
            earlier = self._earlier.get(keys, set()) - {keys}
            candidates = [each for each in earlier if not described or fingerprint(each) in described]
            if candidates:
                foreign = None if described else keys.union(*candidates) - keys
                differences[cls] = keys - keys.intersection(*candidates), foreign
            elif described:
                differences[cls] = keys, None
        return differences


_parse: Final = msgspec.json.Decoder(float_hook=str).decode
"""Only the structure is needed, and a `Decimal` may be outside the range of a float."""


def _keys_of(record: Record) -> _Keys:
    return frozenset(field.key for field in record.fields.values())


def _sent_keys(record: DeclaredType, members: Any) -> dict[str, str | int]:
    """Return the key under which each field was sent. A model may accept a field's name in place of its alias."""
    config = config_of(record.cls)
    accepts_names = config.get("validate_by_name", config.get("populate_by_name"))
    by_name = {name: name for name in record.fields if accepts_names and has_key(members, name)}
    return {**by_name, **{name: key for name, key in json_keys(record).items() if has_key(members, key)}}


def _walk(declared: DeclaredType, value: Any, plain: Any) -> Iterator[tuple[DeclaredType, Mapping[str, Any], Any]]:
    """Yield the type, the decoded fields and the JSON of each record in an argument."""
    if not isinstance(plain, dict | list):
        return
    declared = record_type(declared.resolve(value))
    if declared.is_root_model:
        yield from _walk(declared.fields["root"], getattr(value, "root", None), plain)
    elif declared.fields:
        fields = value if isinstance(value, dict) else {name: getattr(value, name, _ABSENT) for name in declared.fields}
        yield declared, fields, plain
        members: Any = plain
        for name, key in _sent_keys(declared, plain).items():
            yield from _walk(declared.fields[name], fields.get(name), members[key])
    elif declared.args:
        items: Collection[Any] = plain.values() if isinstance(plain, dict) else plain
        for (_, part, part_type), item in zip(declared.parts(value), items, strict=False):
            yield from _walk(part_type, part, item)


def _check_ignored(record: DeclaredType, members: Any, foreign: _Keys | None, has_missing: bool) -> None:
    """Raise `FieldReset` if a model's `extra` setting would hide that the caller has sent a field of its own class."""
    config = config_of(record.cls)
    may_be_renamed = has_missing and config.get("extra") in ("ignore", "allow")
    if isinstance(members, dict) and (may_be_renamed or (foreign is None and config.get("extra") == "ignore")):
        for key in sorted(members.keys() - {*_sent_keys(record, members).values(), DEFAULTED_MEMBER}):
            if foreign is None or key in foreign:
                raise FieldReset(
                    f"`{key[:100]}` would be lost, because {record.cls.__name__} has no such field on the nodes; "
                    "deploy the same code to the clients and the nodes"
                )


def _json_of(default: Any, record: DeclaredType, name: str) -> Any:
    """Return the parsed JSON in which a client would have received a field's default."""
    try:
        return msgspec.json.decode(encode_output(default, record.fields[name]))
    except TypeError, ValueError:
        return ["$absent"]  # A client never receives this default, so every value that it has dropped differs.


def _reset_error(cls: type, name: str) -> FieldReset:
    return FieldReset(
        f"the arguments omit {cls.__name__}.{name}, which is in use and would be reset to its default; deploy the "
        "code that has this field to the client, or send the field explicitly"
    )
