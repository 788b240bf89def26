"""Reads and writes states and task arguments so that the code of other registered schemas can read them too.

A value is written in the layout of the oldest schema that can represent it, and is marked with that schema's number. A
field that was added later is left out while it has its *recorded default*: the default in the first later schema that
has the field. Old code can therefore use the value until a new field is set, and a later change of a default does not
change it. A value that is marked with a later schema than the worker's own is never decoded.

Classes are shared by all the nodes that run in one process, so this knowledge is kept apart from their `ObjectType`.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

import msgspec

from quorate.objects.model.reflection import ObjectType, RemoteFunction
from quorate.objects.model.schema import (
    Schema,
    added_fields,
    argument_differences,
    describe_state,
    state_differences,
    state_incompatibility,
)
from quorate.objects.model.stored_state import NewerSchema, SchemaMismatchError, StateFormats, Upgrade
from quorate.objects.protocol.messages import Callback, TaskSpec
from quorate.objects.protocol.schema_parts import (
    NO_SCHEMA,
    SchemaPart,
    called_function,
    function_part_name,
    result_part_name,
)
from quorate.objects.worker.omitted_fields import ArgumentChecker
from quorate.values.codec import AttributesCodec
from quorate.values.layout import ROOT, Comparison, Field, Layout, Presence, canonical_json, has_key
from quorate.values.layout_builder import LayoutBuilder
from quorate.values.models import DEFAULTED_MEMBER, add_defaulted
from quorate.values.object_codecs import ObjectCodecBuilder
from quorate.values.plain_values import PlainState
from quorate.values.struct_codecs import AddedField, Additions
from quorate.values.type_codecs import NotInLayout, SerializationError


class SchemaHistory:
    """The registered schemas up to a worker's own, and the conversions that follow from them."""

    def __init__(
        self,
        own: Schema,
        registered: Sequence[Schema] = (),
        retired: Collection[SchemaPart] = (),
        stranded: Collection[SchemaPart] = (),
        node_number: int = 0,
    ) -> None:
        """Without registered schemas, the worker writes every field, and tries to read whatever it is given."""
        self._own = own
        self._is_enabled = bool(registered)
        self.number: Final = own.number_in(registered[: node_number or None])
        self._schemas = dict(enumerate(registered[: self.number], 1))
        self._later = registered[self.number :]
        self._retired = frozenset(retired)
        self._stranded = frozenset(stranded)
        self._states: dict[str, StateFormats] = {}
        self._functions: dict[tuple[str, bool], _FunctionHistory] = {}
        self._checkers: dict[RemoteFunction, ArgumentChecker] = {}

    def has_later_layout(self, type_name: str) -> bool:
        """Return whether a later schema has changed this class."""
        own = self._own.classes[type_name]
        return any(schema.classes.get(type_name, own) != own for schema in self._later)

    def formats(self, object_type: ObjectType[Any]) -> StateFormats:
        """Return the formats in which to read and write the states of a strongly consistent class."""
        name = object_type.name
        if not self._is_enabled or name not in self._own.classes:
            return object_type.formats
        if name not in self._states:
            self._states[name] = _StateHistory(
                object_type, self._schemas, self._writable(name, self._schemas), self._stranded
            )
        return self._states[name]

    def argument_checker(self, type_name: str, name: str, function: RemoteFunction) -> ArgumentChecker:
        """Return the checker for the clients' calls of a method, or of a transaction if `type_name` is empty."""
        if (checker := self._checkers.get(function)) is None:
            part = function_part_name(type_name, name)
            schemas = [schema for schema in self._schemas.values() if part in schema.functions]
            history = [(schema.functions[part], self._stored_since(schema)) for schema in schemas]
            checker = self._checkers[function] = ArgumentChecker(function, self._own.functions[part], history)
        return checker

    def _stored_since(self, schema: Schema) -> set[str]:
        """Return the names of the stored fields that an earlier schema lacks."""
        earlier = {name: state.layout for name, state in schema.classes.items()}
        return {
            field_name
            for name, state in self._own.classes.items()
            for _, field_name, _ in added_fields(earlier.get(name, Layout(name, {})), state.layout)
        }

    def mark_task(self, spec: TaskSpec) -> TaskSpec:
        """Return a new task with the oldest schema that can represent it. Raises `NewerSchema`."""
        if self._is_enabled and spec.has_callbacks():
            on_result, on_error = self._mark_callback(spec.on_result), self._mark_callback(spec.on_error)
            spec = msgspec.structs.replace(spec, on_result=on_result, on_error=on_error)
        name = called_function(spec.url)
        if not self._is_enabled or name not in self._own.functions:
            return spec
        number, body = self._function(name, spec.needs_result()).write(spec.body)
        return msgspec.structs.replace(spec, schema=number, body=body)

    def _mark_callback(self, callback: Callback | None) -> Callback | None:
        if callback is None or (name := called_function(callback.path)) not in self._own.functions:
            return callback
        function = self._function(name)
        number, arguments = function.write(callback.arguments, function.number_for_any_arguments())
        return msgspec.structs.replace(callback, schema=number, arguments=arguments)

    def read_arguments(self, name: str, number: int, arguments: bytes) -> bytes:
        """Return a task's arguments, completed with the recorded defaults that differ from those in the code.

        Raises:
            NewerSchema: Newer code has scheduled the task.
            SchemaMismatchError: The parameters have changed since the task was scheduled.
        """
        if not self._is_enabled or number == NO_SCHEMA:
            return arguments
        if number > self.number:
            raise NewerSchema(f"the task was scheduled with schema {number}, and this node has schema {self.number}")
        if self._stranded and self._stranded & {SchemaPart(number, name), SchemaPart(number, result_part_name(name))}:
            raise NewerSchema(f"the task was scheduled with schema {number}, which was rolled back")
        return self._function(name).read(number, arguments) if name in self._own.functions else arguments

    def _function(self, name: str, needs_result: bool = False) -> _FunctionHistory:
        """If a callback `needs_result`, tasks are written only for the schemas that have this code's return type."""
        if (key := (name, needs_result)) not in self._functions:
            layouts = {number: item.functions[name] for number, item in self._schemas.items() if name in item.functions}
            writable = self._writable(name, layouts)
            if needs_result:
                own = self._own.results[name].without_default_values()
                same = [n for n in writable if self._schemas[n].results[name].without_default_values() == own]
                writable = self._writable(result_part_name(name), same)
            self._functions[key] = _FunctionHistory(self._own.functions[name], layouts, writable)
        return self._functions[key]

    def _writable(self, name: str, numbers: Collection[int]) -> list[int]:
        return [number for number in numbers if SchemaPart(number, name) not in self._retired]


class _StateHistory(StateFormats):
    """The formats of one class's states in all the schemas up to the worker's own."""

    def __init__(
        self,
        object_type: ObjectType[Any],
        schemas: dict[int, Schema],
        writable: list[int],
        stranded: Collection[SchemaPart],
    ) -> None:
        super().__init__(object_type.formats.reader(NO_SCHEMA))
        self._object_type = object_type
        self._own_number = len(schemas)
        self._stranded = stranded
        self._schemas = [*schemas.values()]
        name = object_type.name
        self._states = {number: item.classes[name] for number, item in schemas.items() if name in item.classes}
        self._writable = [
            number for number in writable if number in self._states and SchemaPart(number, name) not in stranded
        ]
        self._additions: dict[int, Additions | None] = {}
        self._readers: dict[int, AttributesCodec] = {}

    @cached_property
    def _own(self) -> LayoutBuilder:
        return describe_state(self._object_type)

    @cached_property
    def writers(self) -> Sequence[tuple[int, AttributesCodec]]:
        writers: list[tuple[int, AttributesCodec]] = []
        previous = None
        for number in self._writable:
            state = self._states[number]
            if state.version != self._object_type.version or state.layout == previous:
                continue
            if not state_differences(state, self._states[self._own_number]):
                previous = state.layout
                writers.append((number, self.reader(number)))
                if self._find_additions(number) is None:
                    break  # this schema can represent every state
        return writers

    def reader(self, number: int) -> AttributesCodec:
        codec = self._readers.get(number)
        if codec is None:
            if number > self._own_number or SchemaPart(number, self._object_type.name) in self._stranded:
                raise NewerSchema(
                    f"{self._object_type.cls.__name__} was written with schema {number}, and this node has schema "
                    f"{self._own_number}"
                )
            if number in self._states:
                self._check_readable(number)
            additions = self._find_additions(number)
            codec = super().reader(number)
            if additions is not None:
                codec = AttributesCodec(self._object_type.hints, "", additions, builder_class=ObjectCodecBuilder)
            self._readers[number] = codec
        return codec

    def _check_readable(self, number: int) -> None:
        """Raise `SchemaMismatchError` for the data of a retired part, which only a recovery can bring back."""
        if problem := state_incompatibility(self._schemas, number, self._object_type.name, self._schemas[-1]):
            summary = (
                f"this {self._object_type.cls.__name__} was stored with schema {number}, which the code cannot read"
            )
            raise SchemaMismatchError(summary, problem)

    def needs_upgrade(self, number: int, version: int) -> bool:
        # The objects from before schemas had numbers all have the first one, whatever their class version.
        state = self._states.get(number)
        return state is not None and state.has_upgrade and version < state.version

    def add_omitted_fields(self, number: int, state: PlainState) -> None:
        if number not in self._states:
            return
        version = self._states[number].version
        later = [item.layout for key, item in self._states.items() if key > number and item.version == version]
        if not later:
            return
        for name, container in later[-1].walk(state.fields, state.class_of):
            for field_name, field in later[-1].records[name].fields.items():
                default = next(_recorded_defaults(later, name, field_name, field), None)
                if default is not None and not has_key(container, field.key):
                    state.add_field(container, field.key, default)

    def migrate(self, number: int, load: Callable[[], PlainState], upgrade: Upgrade) -> dict[str, Any]:
        """Migrate a state, unless the result depends on whether a version that it has skipped had stored it.

        Such a version would have stored the defaults of its added fields. They cannot simply be passed to the
        migration, because they would defeat a step such as `state.setdefault(...)`. So it runs without and with them.
        """
        skipped = self._skipped_fields(number)
        if not skipped:
            return super().migrate(number, load, upgrade)
        migrated, with_defaults = upgrade(load()), load()
        for record, container in self._own.layout.walk(migrated.fields, migrated.class_of):
            skipped[record] = {
                key: item for key, item in skipped.get(record, {}).items() if not has_key(container, key)
            }
        fields = self._reader_with_current_defaults.decode_migrated(migrated)
        migrated.check_classes_kept()
        for record, container in self._states[number].layout.walk(with_defaults.fields, with_defaults.class_of):
            for key, default in skipped.get(record, {}).items():
                if _can_add(container, key):
                    with_defaults.add_field(container, key, default)
        try:
            expected = super().migrate(number, lambda: with_defaults, upgrade)
        except SchemaMismatchError, SerializationError:
            return fields  # The steps for this version rule out those fields, as in `Line(**line, unit="kg")`.
        codec = super().reader(number)
        if codec.encode(fields) != codec.encode(expected):
            names = ", ".join(f"`{key}`" for defaults in skipped.values() for key in defaults) or "fields"
            raise SerializationError(
                f"the object has skipped the version that added {names}, and would differ from an object that has not: "
                "assign each added field in the step for its version, as in `if version < 2: state[name] = old_default`"
            )
        return fields

    def _skipped_fields(self, number: int) -> dict[str, dict[str | int, bytes]]:
        """Return the defaults of the fields that the versions between a schema's and the code's added, by record."""
        skipped: dict[str, dict[str | int, bytes]] = {}
        if number not in self._states or not self._object_type.has_upgrade:
            return skipped
        old = self._states[number]
        for later, state in self._states.items():
            if later > number and old.version < state.version < self._object_type.version:
                for record, _, field in added_fields(old.layout, state.layout):
                    if field.default is not None:
                        skipped.setdefault(record, {}).setdefault(field.key, field.default)
        return skipped

    @cached_property
    def _reader_with_current_defaults(self) -> AttributesCodec:
        """The codec that completes a migrated state with the defaults that the code's own version has recorded."""
        last = max(number for number, state in self._states.items() if state.version < self._object_type.version)
        return AttributesCodec(
            self._object_type.hints, "", self._find_additions(last), builder_class=ObjectCodecBuilder
        )

    def _find_additions(self, number: int) -> Additions | None:
        """Return what the code has that this schema lacks, or None if that is nothing."""
        if number not in self._additions:
            is_known = number in self._states and number != self._own_number
            self._additions[number] = self._compare_with(number) if is_known else None
        return self._additions[number]

    def _compare_with(self, number: int) -> Additions | None:
        own, state = self._own, self._states[number]
        is_migrated = state.version != self._object_type.version
        old_records = {} if is_migrated else state.layout.records  # after an __upgrade__(), any field may be missing
        fields: dict[Any, dict[str, AddedField]] = {}
        members: dict[Any, list[enum.Enum]] = {}
        records: dict[Any, str] = {None: ROOT, **own.record_names}
        for annotation, name in records.items():
            record, old = own.layout.records[name], old_records.get(name)
            if added := [field for field in record.fields if old is None or field not in old.fields]:
                fields[annotation] = {field: self._added_field(number, name, field) for field in added}
            if old is not None and record.members.keys() - old.members.keys():
                members[annotation] = [annotation[member] for member in record.members if member not in old.members]
        if is_migrated:
            return Additions(fields, is_migrated=True)
        classes = [annotation for annotation, name in own.record_names.items() if name not in old_records]
        return Additions(fields, members, classes) if fields or members or classes else None

    def _added_field(self, number: int, record: str, name: str) -> AddedField:
        hint, field = self._own.hints[record][name], self._own.layout.records[record].fields[name]
        codec = ObjectCodecBuilder().codec_for(hint)
        for later, state in self._states.items():
            if later <= number:
                continue
            for default in _recorded_defaults([state.layout], record, name, field):
                try:
                    # The default is itself a value that was written with that schema.
                    reader = ObjectCodecBuilder(self._find_additions(later)).codec_for(hint)
                    return AddedField(codec, reader.decode(msgspec.msgpack.decode(default), []))
                except TypeError, ValueError, LookupError:
                    continue  # it belongs to an older version of the class, whose nested classes differ
        return AddedField(codec)


def _can_add(record: Any, key: str | int) -> bool:
    return key == len(record) if isinstance(record, list) else isinstance(key, str) and key not in record


def _recorded_defaults(layouts: Sequence[Layout], record: str, name: str, field: Field) -> Iterator[bytes]:
    """Yield the constant defaults that these layouts have for a field of the same name and type."""
    for layout in layouts:
        recorded = layout.records[record].fields.get(name) if record in layout.records else None
        if recorded is not None and recorded.type == field.type and recorded.default is not None:
            yield recorded.default


@dataclass(frozen=True)
class _ChangedField:
    """A parameter, or a field inside one, that a task of an earlier schema may omit with another meaning."""

    name: str
    field: Field
    is_added: bool
    recorded_default: bytes | None
    """The value that an omitted field has in that schema."""


@dataclass(frozen=True)
class _ArgumentChanges:
    """How a function's parameters differ from those in an earlier schema, by the names of their present records."""

    fields: dict[str, list[_ChangedField]]
    old_members: dict[str, Collection[str]]
    """The earlier values of each enum that has gained members."""
    problem: str
    """Why the earlier tasks cannot run, if they cannot."""
    can_write: bool


class _FunctionHistory:
    """The parameters of one method or transaction in all the schemas up to the worker's own."""

    def __init__(self, own: Layout, layouts: dict[int, Layout], writable: list[int]) -> None:
        self._own = own
        self._layouts = layouts
        self._writable = writable
        self._comparisons = {number: Comparison(layout, own, is_json=True) for number, layout in layouts.items()}
        self._changes = {number: self._find_changes(number) for number in layouts}

    def write(self, arguments: bytes, min_number: int = 0) -> tuple[int, bytes]:
        """Return the oldest schema that can represent these arguments, and the arguments in its layout."""
        for number in self._writable:
            changes = self._changes[number]
            if number < min_number or not changes.can_write:
                continue
            if not changes.fields and not changes.old_members:
                return number, arguments
            parsed = json.loads(arguments)
            try:
                for name, value in self._own.walk(parsed):
                    self._convert_back(name, value, changes)
            except NotInLayout:
                continue
            return number, msgspec.json.encode(parsed)
        raise self._retired_error()

    def number_for_any_arguments(self) -> int:
        """Return the oldest schema that can represent a callback's argument, which is not known yet."""
        for number in self._writable:
            changes = self._changes[number]
            has_additions = any(changed.is_added for fields in changes.fields.values() for changed in fields)
            is_equal = not changes.fields or (not has_additions and number == self._writable[-1])
            if changes.can_write and is_equal and not changes.old_members:
                return number
        raise self._retired_error()

    def _retired_error(self) -> NewerSchema:
        return NewerSchema(f"tasks that call {self._own.name} with this node's parameters can no longer be scheduled")

    def _convert_back(self, name: str, value: Any, changes: _ArgumentChanges) -> None:
        """Change one record to the earlier layout, in place. Raises `NotInLayout`."""
        if name in changes.old_members and canonical_json(value) not in changes.old_members[name]:
            raise NotInLayout
        for changed in reversed(changes.fields.get(name, ())):  # an array can only lose its last item
            key, is_present = changed.field.key, _has_field(value, changed)
            if not changed.is_added:
                if not is_present:
                    self._set_default(name, value, changed, changed.field.default)
            elif not is_present:
                if changed.field.default != changed.recorded_default:
                    raise NotInLayout
            else:
                can_omit = has_key(value, key) and (
                    not self._own.records[name].tracks_unset or changed.name in value.get(DEFAULTED_MEMBER, "").split()
                )
                if not can_omit or canonical_json(value.pop(key)).encode() != changed.recorded_default:
                    raise NotInLayout

    def read(self, number: int, arguments: bytes) -> bytes:
        changes = self._changes.get(number)
        if changes is not None and changes.problem:
            raise SchemaMismatchError(
                f"the task was scheduled for other parameters of {self._own.name}", changes.problem
            )
        if changes is None or not changes.fields:
            return arguments
        parsed = json.loads(arguments)
        for name, value in self._own.walk(parsed):
            for changed in changes.fields.get(name, ()):
                default = changed.recorded_default
                is_needed = default != changed.field.default or isinstance(value, list)  # an array has no gaps
                if default is not None and is_needed and not _has_field(value, changed):
                    self._set_default(name, value, changed, default)
        return msgspec.json.encode(parsed)

    def _set_default(self, record: str, value: Any, changed: _ChangedField, default: bytes | None) -> None:
        _set_field(value, changed.field.key, default)
        if self._own.records[record].tracks_unset:
            add_defaulted(value, changed.name)

    def _find_changes(self, number: int) -> _ArgumentChanges:
        old, comparison = self._layouts[number], self._comparisons[number]
        fields: dict[str, list[_ChangedField]] = {}
        old_members: dict[str, Collection[str]] = {}
        old_names = {new_name: old_name for old_name, new_name in comparison.pairs}
        for name, record in self._own.records.items():
            before = old.records[old_names[name]] if name in old_names else None
            if before is not None and before.members != record.members:
                old_members[name] = {*before.members.values()}
            for field_name, field in record.fields.items():
                old_field = None if before is None else before.fields.get(field_name)
                if old_field is None:
                    default = self._recorded_default(number, name, field_name)
                    fields.setdefault(name, []).append(_ChangedField(field_name, field, True, default))
                elif old_field.default != field.default or _is_required(old_field) > _is_required(field):
                    fields.setdefault(name, []).append(_ChangedField(field_name, field, False, old_field.default))
        problem = "; ".join(item.description for item in argument_differences(old, comparison))
        is_one_to_one = len(old_names) == len(comparison.pairs)
        return _ArgumentChanges(
            fields, old_members, problem, is_one_to_one and not problem and not comparison.is_widened
        )

    def _recorded_default(self, number: int, record: str, name: str) -> bytes | None:
        """Return a field's default in the first schema after `number` in which this code can read the field."""
        own = self._own.of_field(record, name)
        for later, comparison in self._comparisons.items():
            if later <= number:
                continue
            for old_name, new_name in comparison.pairs:
                if new_name == record and name in self._layouts[later].records[old_name].fields:
                    layout = self._layouts[later].of_field(old_name, name)
                    if not argument_differences(layout, Comparison(layout, own, is_json=True)):
                        return layout.records[ROOT].fields[name].default
        return None


def _is_required(field: Field) -> bool:
    return field.presence is Presence.REQUIRED


def _has_field(container: Any, changed: _ChangedField) -> bool:
    # A pydantic model may accept a field under its name as well as under its alias.
    return has_key(container, changed.field.key) or has_key(container, changed.name)


def _set_field(container: Any, key: str | int, encoded: bytes | None) -> None:
    if encoded is None:
        raise NotInLayout
    if isinstance(container, list):
        container.append(json.loads(encoded))
    else:
        container[key] = json.loads(encoded)
