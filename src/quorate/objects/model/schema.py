"""Records the schema of a user's file, and detects changes that could make stored objects unreadable."""

from __future__ import annotations

import ast
import dataclasses
import enum
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, get_origin

import msgspec

from quorate.common.serialization.models import is_model, stored_type
from quorate.common.serialization.schema import resolve_hints
from quorate.common.serialization.struct_codecs import fields_of
from quorate.crdt.values import format_type
from quorate.objects.model.deferred_calls import build_path
from quorate.objects.model.loader import UserCode
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import walk_types

_SAMPLE_VALUES: Final[Mapping[Any, Any]] = MappingProxyType({int: 1, float: 1.5, str: "text", bool: True})


class StateSchema(msgspec.Struct, frozen=True):
    """The version and field types of one replicated object class, recorded to detect incompatible code changes."""

    name: str
    version: int
    """The class version, or 0 for an eventually consistent class, which has none."""
    fields: dict[str, str]
    """Maps each field name to its type. Fields of nested classes have qualified names, such as `Stay.nights`."""
    with_default: tuple[str, ...] = ()
    has_upgrade: bool = False

    @property
    def is_eventual(self) -> bool:
        return self.version == 0


class Schema(msgspec.Struct, frozen=True):
    """The object classes and transactions of a user's file, recorded to detect incompatible code changes."""

    digest: str
    classes: dict[str, StateSchema]
    transactions: tuple[str, ...]
    example: tuple[str, str] | None = None
    """The path and JSON body of a valid sample call, if one can be generated."""

    def with_removed_classes(self, old: Schema) -> Schema:
        """Return this schema plus the classes that only `old` has.

        The objects of a removed class remain in the store, and the class may be added again later. The same
        holds for the removed fields of an eventually consistent class, so those are included too.
        """
        classes = {**old.classes, **self.classes}
        for name, previous in old.classes.items():
            if previous.is_eventual:
                fields = {**previous.fields, **classes[name].fields}
                removed = [field for field in previous.with_default if field not in classes[name].fields]
                with_default = (*classes[name].with_default, *removed)
                classes[name] = msgspec.structs.replace(classes[name], fields=fields, with_default=with_default)
        return msgspec.structs.replace(self, classes=classes)

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()


def parse_schema(text: str) -> Schema:
    """Parse the output of `Schema.to_json`. Raises `ValueError` if the text is invalid."""
    return msgspec.json.decode(text, type=Schema)


def schema_of(code: UserCode) -> Schema:
    """Return the schema of the loaded code."""
    classes = {}
    for name, object_type in code.object_types.items():
        # The type of an eventually consistent field can never change, so its text must survive harmless edits.
        describe = format_type if object_type.is_eventual else _format_type
        types, with_default = (
            {field: describe(hint) for field, hint in object_type.hints.items()},
            [*object_type.defaults],
        )
        for nested_fields in _nested_fields(object_type.hints.values(), object_type.is_eventual):
            for field, type_, has_default in nested_fields:
                types[field] = type_
                with_default += [field] * has_default
        classes[name] = StateSchema(
            object_type.cls.__name__,
            0 if object_type.is_eventual else object_type.version,
            types,
            tuple(with_default),
            "upgrade" in _user_defined_names(object_type.cls),
        )
    return Schema(code.catalogue.digest, classes, code.catalogue.transactions, next(_example_calls(code), None))


def _user_defined_names(cls: type) -> set[str]:
    """Return the attribute names that the class and its bases define, excluding those of `Object` itself."""
    return {name for base in cls.__mro__ if base not in Object.__mro__ for name in vars(base)}


def _format_type(hint: Any) -> str:
    hint = stored_type(hint)
    return hint.__name__ if isinstance(hint, type) else str(hint)


def _is_same_type(old: str, new: str) -> bool:
    """Compare two recorded types, ignoring how unions are spelled.

    Python 3.14 prints `typing.Optional[int]` as `int | None`, and upgrading Python must not look like a code change.
    """
    if old == new:
        return True
    try:
        # Quote representations such as `<Unit.KG: 1>` in `Annotated`, which are not expressions.
        trees = [ast.parse(re.sub(r"<[^<>]*>", lambda match: repr(match[0]), text), mode="eval") for text in (old, new)]
    except SyntaxError:
        return False
    return _union_members(trees[0].body) == _union_members(trees[1].body)


def _union_members(node: ast.expr) -> list[str]:
    """Return a canonical text for each member of a union, with `None` last. Any other type has one member."""
    match node:
        case ast.BinOp(left, ast.BitOr(), right):
            members = _union_members(left) + _union_members(right)
        case ast.Subscript(generic, inner):
            name = ast.unparse(generic)
            arguments = [*map(_union_members, inner.elts if isinstance(inner, ast.Tuple) else [inner])]
            if name not in ("typing.Optional", "typing.Union"):
                return [f"{name}[{', '.join(map(' | '.join, arguments))}]"]
            members = [member for argument in arguments for member in argument] + ["None"] * (name == "typing.Optional")
        case ast.Name("NoneType"):
            members = ["None"]
        case _:
            members = [ast.unparse(node)]
    return sorted(members, key=lambda member: member == "None")


def _nested_fields(hints: Iterable[Any], is_eventual: bool) -> Iterator[list[tuple[str, str, bool]]]:
    """Yield the fields of each record class and enum in these types, as (qualified name, type, has default)."""
    for cls in {get_origin(hint) or hint: None for hint in walk_types(hints)}:
        if not isinstance(cls, type):
            continue
        name = cls.__qualname__
        if issubclass(cls, enum.Enum):
            yield [(f"{name}.{member.name}", repr(member.value), True) for member in cls]
        elif is_eventual:
            yield [*_stored_fields(cls)]
        elif dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct) or is_model(cls):
            field_hints = resolve_hints(cls, name)
            yield [
                (f"{name}.{field.name}", _format_type(field_hints[field.name]), _has_default(field))
                for field in fields_of(cls)
            ]


def _stored_fields(cls: type) -> Iterator[tuple[str, str, bool]]:
    """Yield the fields of a value in a CRDT, with every detail of their encoding, which no migration could change."""
    name = cls.__qualname__
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        hints = resolve_hints(cls, name)
        for position, field_name in enumerate(cls._fields):  # a named tuple is decoded without its defaults
            yield f"{name}.{field_name}", f"{format_type(hints[field_name])} at position {position}", False
    elif dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct):
        hints, config = resolve_hints(cls, name), getattr(cls, "__struct_config__", None)
        if config is not None and config.tag is not None:
            yield f"{name}.<tag>", f"{config.tag_field}={config.tag!r}", False
        for position, field in enumerate(fields_of(cls)):
            type_ = format_type(hints[field.name])
            if config is not None and config.array_like:
                type_ += f" at position {position}"
            elif config is not None and field.encode_name != field.name:
                type_ += f" named {field.encode_name}"
            yield f"{name}.{field.name}", type_, _has_default(field)


def _has_default(field: Any) -> bool:
    missing = (dataclasses.MISSING, msgspec.NODEFAULT)
    return field.default not in missing or field.default_factory not in missing


def _example_calls(code: UserCode) -> Iterator[tuple[str, str]]:
    """Yield a sample path and JSON body for each method whose required parameters have simple types."""
    for name, object_type in code.object_types.items():
        for method, function in object_type.methods.items():
            required = [field for field in msgspec.structs.fields(function.arguments_struct) if field.required]
            if object_type.has_defaults and all(field.type in _SAMPLE_VALUES for field in required):
                arguments = {field.name: _SAMPLE_VALUES[field.type] for field in required}
                yield build_path(name, "first", method), json.dumps(arguments)


def incompatible_changes(old: Schema, new: Schema) -> Iterator[tuple[str, str]]:
    """Yield each class whose stored objects may not match the new schema, with a message that explains the fix."""
    for type_name, current in new.classes.items():
        previous = old.classes.get(type_name)
        if previous is not None and (previous.is_eventual or current.is_eventual):
            if message := _eventual_incompatibility(previous, current):
                yield type_name, message
            continue
        if previous is None or (current.version > previous.version and current.has_upgrade):
            continue
        if current.version < previous.version:
            yield (
                type_name,
                (
                    f"\n  {current.name} has version {current.version} in this file, but version {previous.version} "
                    "has already been served and may have written objects. Serve the newer code."
                ),
            )
        elif differences := [*_differences(previous, current)]:
            yield (
                type_name,
                "\n".join(
                    [
                        f"\n  The fields of {current.name} have changed, and "
                        + ("it has no upgrade():" if current.version > previous.version else "its version has not:"),
                        *(f"    {difference}" for difference in differences),
                        "  Define how to convert the stored objects:",
                        f"    class {current.name}(quorate.Object, "
                        f"version={max(current.version, previous.version + 1)}):",
                        "        @classmethod",
                        "        def upgrade(cls, state: dict[str, object], version: int) -> None:",
                        f"            ...  # change `state`, the fields of version {previous.version}\n",
                    ]
                ),
            )


def has_type_changes(old: StateSchema, new: StateSchema) -> bool:
    """Return whether a field or an enum member has another type or value within the same class version.

    Stored objects could then decode to other values. Rolling back a release never causes such a change, because the
    release passed the same check when it was deployed. For an eventually consistent class, every incompatible change
    counts, because other replicas may have objects that this node has not received yet.
    """
    if old.is_eventual or new.is_eventual:
        return bool(_eventual_incompatibility(old, new))
    return old.version == new.version and any(
        not _is_same_type(old_type, new.fields.get(name, old_type)) for name, old_type in old.fields.items()
    )


def _eventual_incompatibility(old: StateSchema, new: StateSchema) -> str:
    """Return why a class that is or was eventually consistent cannot change in this way, or an empty string."""
    if old.is_eventual != new.is_eventual:
        before, after = ("EventualObject", "Object") if old.is_eventual else ("Object", "EventualObject")
        return (
            f"\n  {new.name} has changed from a quorate.{before} to a quorate.{after}, which would hide its stored "
            "objects.\n  Give the new class another name, and copy the objects with a client.\n"
        )
    # The class's own fields may come and go, and so may the nested classes that they use.
    old_classes, new_classes = ({name.rpartition(".")[0] for name in schema.fields} - {""} for schema in (old, new))
    compared = [
        msgspec.structs.replace(
            schema,
            fields={
                name: type_
                for name, type_ in schema.fields.items()
                if (name in old.fields and name in new.fields) or name.rpartition(".")[0] in old_classes & new_classes
            },
        )
        for schema in (old, new)
    ]
    differences = [f"    {difference}\n" for difference in _differences(*compared)]
    differences += [
        f"    {name} has lost its default, which older values may need\n"
        for name in old.with_default
        if name in new.fields and name not in new.with_default
    ]
    if not differences:
        return ""
    return (
        f"\n  The field types of {new.name} have changed, and an EventualObject has no migrations:\n"
        f"{''.join(differences)}  Keep the old types, and add a field or a class with a new name for the new type.\n"
    )


def _differences(old: StateSchema, new: StateSchema) -> Iterator[str]:
    """Yield a description of each incompatible field change.

    A type change is accepted if the version was increased, because it may be harmless, such as `int` to `float`.
    """
    old_fields = old.fields
    for name, type_ in old_fields.items():
        if name not in new.fields:
            yield f"{name}: {type_} was removed"
        elif new.version == old.version and not _is_same_type(type_, new.fields[name]):
            yield f"{name} changed from {type_} to {new.fields[name]}"
    known_classes = {"", *(name.rpartition(".")[0] for name in old_fields)}
    for name, type_ in new.fields.items():
        # A nested class that the old schema did not use has no stored instances.
        if name not in old_fields and name not in new.with_default and name.rpartition(".")[0] in known_classes:
            yield f"{name}: {type_} is new and has no default"
