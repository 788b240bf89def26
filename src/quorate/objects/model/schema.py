"""Describes the data that user code stores, and decides whether new code can read the data of earlier code.

`quorate.objects.worker.history` reads and writes that data, and `quorate.objects.protocol.schema_parts` tells which
schema a stored value needs.
"""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from types import MappingProxyType
from typing import Any, Final

import msgspec

from quorate.objects.model.base import ObjectBase, public_base, receiver_count
from quorate.objects.model.declarations import function_type_hints
from quorate.objects.model.deferred_calls import build_path
from quorate.objects.model.json_values.encoder import has_hidden_values
from quorate.objects.model.reflection import ObjectType, RemoteFunction, encode_input, object_type_of
from quorate.objects.protocol.indexes import Index
from quorate.objects.protocol.messages import ACTIVITY_SCHEME, SHOW_ARGUMENTS
from quorate.objects.protocol.schema_parts import SchemaPart, function_part_name, result_part_name
from quorate.values.layout import ROOT, Change, Comparison, Difference, Field, Layout, Presence, Record, Type
from quorate.values.layout_builder import DeclaredField, JsonLayoutBuilder, LayoutBuilder, declared_field

_HASH_CHARS: Final = 32
_SAMPLE_VALUES: Final[Mapping[Any, Any]] = MappingProxyType({int: 1, float: 1.5, str: "text", bool: True})


class StateSchema(msgspec.Struct, frozen=True):
    """The version and the fields of one object class."""

    layout: Layout
    version: int
    """The class version, or 0 for an eventually consistent class, which has none."""
    has_upgrade: bool = False
    indexes: dict[str, Index] = {}
    """The index of each field that has one."""
    base_versions: dict[str, int] = {}
    """The version of each of the user's object classes from which this one inherits."""
    aliases: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """The name that clients see for each `Record.field` with a pydantic alias, if any. It is not used for storage.
    An empty dict means that they are unknown.
    """

    @property
    def name(self) -> str:
        return self.layout.name

    @property
    def is_eventual(self) -> bool:
        return self.version == 0

    def json_layout(self) -> Layout:
        """Return the layout with the keys that clients see."""
        aliases, records = self.aliases or {}, {}
        for name, record in self.layout.records.items():
            fields = {
                each: msgspec.structs.replace(field, key=aliases.get(f"{name}.{each}", field.key))
                for each, field in record.fields.items()
            }
            records[name] = msgspec.structs.replace(record, fields=fields)
        return Layout(self.name, records)


class Schema(msgspec.Struct, frozen=True):
    """The structure of everything that one release of the user's code can store."""

    digest: str
    """A hash of the structure. It ignores the bodies of functions, and the defaults of stored fields and parameters,
    which may be computed at import and so differ between processes. The first node of a release registers its own.
    """
    classes: dict[str, StateSchema]
    functions: dict[str, Layout]
    """The parameters of each public or private method, transaction and activity, by `SchemaPart.name`."""
    results: dict[str, Layout]
    """Their return types. They constrain later code only while a task has to pass its result to a callback."""
    transactions: tuple[str, ...]
    """The names of the public transactions."""
    example: tuple[str, str] | None = None
    """The path and JSON body of a valid sample call, if one can be generated."""
    disabled: tuple[tuple[str, str], ...] = ()
    """The access rules. See `Catalogue.disabled`."""

    def number_in(self, registered: Sequence[Schema]) -> int:
        """Return the last number of a schema with this structure, or 0."""
        return max([number for number, each in enumerate(registered, 1) if each.digest == self.digest], default=0)

    def record_digest(self) -> str:
        """Return the `SchemaRecord.digest`. A new release that changes a parameter's default needs a new record."""
        signatures = {part: signature_of(layout) for part, layout in self.functions.items()}
        return f"{_hash((self.digest, signatures))}.{self.digest}"

    def release_id(self, source_digest: str) -> str:
        """Return the identity of the release with this schema and a `Catalogue.digest`."""
        return _hash((self.digest, source_digest))[:16]

    def public_functions(self) -> Iterator[tuple[str, Layout]]:
        """Yield the `SchemaPart.name` and the parameters of each method and transaction that clients can call."""
        for part, parameters in self.functions.items():
            if not part.startswith(ACTIVITY_SCHEME) and not parameters.name.rpartition(".")[2].startswith("_"):
                yield part, parameters

    def sends_states(self, name: str) -> bool:
        """Return whether clients can read or list the objects of a class."""
        return (name, "read") not in self.disabled or (name, "list") not in self.disabled

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()


def parse_schema(text: str) -> Schema:
    """Parse the output of `Schema.to_json`. Raises `ValueError` if the text is invalid."""
    try:
        schema = msgspec.json.decode(text, type=Schema)
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    for layout in (
        *(state.layout for state in schema.classes.values()),
        *schema.functions.values(),
        *schema.results.values(),
    ):
        if ROOT not in layout.records:
            raise ValueError(f"the fields of {layout.name} are missing")
    if schema.results.keys() != schema.functions.keys():
        raise ValueError("its functions and return types do not match")
    return schema


# --- describing code ----------------------------------------------------------------------------


def describe_code(
    object_types: Mapping[str, ObjectType[Any]],
    transactions: Mapping[str, RemoteFunction],
    activities: Mapping[str, RemoteFunction],
) -> Schema:
    """Return the schema of these classes, transactions and activities."""
    classes = {
        name: StateSchema(
            (builder := describe_state(object_type)).layout,
            0 if object_type.is_eventual else object_type.version,
            object_type.has_upgrade,
            object_type.indexes,
            _base_versions(object_type.cls),
            _aliases(builder) or msgspec.UNSET,
        )
        for name, object_type in object_types.items()
    }
    labeled = {function_part_name("", name): (name, function) for name, function in transactions.items()}
    labeled |= {function_part_name(ACTIVITY_SCHEME, name): (name, function) for name, function in activities.items()}
    for type_name, object_type in object_types.items():
        for name, method in object_type.all_methods().items():
            labeled[function_part_name(type_name, name)] = f"{object_type.cls.__name__}.{name}", method
    functions, results = {}, {}
    for part, (label, function) in labeled.items():
        hints = function_type_hints(function.run, label)
        parameters = [
            declared_field(name, hints[name], dataclasses.MISSING if item.default is item.empty else item.default)
            for name, item in [*inspect.signature(function.run).parameters.items()][receiver_count(function.run) :]
        ]
        functions[part] = _describe_json(label, parameters)
        results[part] = _describe_json(label, [DeclaredField("result", hints.get("return", Any), "result")])
    disabled = tuple(sorted((name, rule) for name, each in object_types.items() for rule in each.disabled))
    disabled += tuple((part, SHOW_ARGUMENTS) for part in sorted(labeled) if _hides_arguments(labeled[part][1]))
    structure = (
        # Values in CRDTs are read with the defaults in the code, so a change of one must be checked.
        {
            name: state
            if state.is_eventual
            else msgspec.structs.replace(state, layout=state.layout.without_default_values())
            for name, state in classes.items()
        },
        {part: (functions[part].without_default_values(), results[part].without_default_values()) for part in labeled},
        disabled,
    )
    digest = _hash(structure)
    public = tuple(name for name in transactions if not name.startswith("_"))
    return Schema(digest, classes, functions, results, public, next(_example_calls(object_types), None), disabled)


def _hides_arguments(function: RemoteFunction) -> bool:
    try:
        return function.has_hidden_parameters
    except TypeError:
        return False  # a helper method may use a class that no call could contain


def _base_versions(cls: type[ObjectBase]) -> dict[str, int]:
    bases = cls.__mro__[1 : cls.__mro__.index(public_base(cls))]
    return {base.__name__: base._quorate_version for base in bases if issubclass(base, ObjectBase)}


def _aliases(builder: LayoutBuilder) -> dict[str, str]:
    return {
        f"{record}.{name}": info.serialization_alias
        for hint, record in builder.record_names.items()
        for name, info in getattr(hint, "model_fields", {}).items()
        if info.serialization_alias
    }


def _hash(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value, order="sorted")).hexdigest()[:_HASH_CHARS]


def signature_of(parameters: Layout) -> bytes:
    """Return a value that is equal for two functions only if they give the same meaning to all arguments."""
    return msgspec.json.encode(parameters.records, order="sorted")


def describe_state(object_type: ObjectType[Any]) -> LayoutBuilder:
    """Return the builder that holds the layout of a class's state."""
    return LayoutBuilder(object_type.cls.__name__, _state_fields(object_type))


def _state_fields(object_type: ObjectType[Any]) -> list[DeclaredField]:
    defaults = object_type.defaults
    return [
        declared_field(name, hint, defaults.get(name, dataclasses.MISSING)) for name, hint in object_type.hints.items()
    ]


class _CallLayoutBuilder(JsonLayoutBuilder):
    """Builds the layout of arguments and results, which may also contain objects."""

    def _declared_fields(self, cls: type, hint: Any) -> list[DeclaredField] | None:
        try:
            if issubclass(cls, ObjectBase):
                return _state_fields(object_type_of(cls))
            return super()._declared_fields(cls, hint)
        except TypeError:
            return None  # a helper method may use a class that no call could contain


def _describe_json(label: str, fields: list[DeclaredField]) -> Layout:
    return _CallLayoutBuilder(label, fields, _encode_default).layout


def _encode_default(value: Any) -> bytes:
    if has_hidden_values(value):
        raise ValueError("a recorded default may be copied into a task, whose listing would reveal the secret")
    return encode_input(value)


def _example_calls(object_types: Mapping[str, ObjectType[Any]]) -> Iterator[tuple[str, str]]:
    """Yield a sample path and JSON body for each method whose required parameters have simple types."""
    for name, object_type in object_types.items():
        for method, function in object_type.methods.items():
            required = [field for field in msgspec.structs.fields(function.arguments_struct) if field.required]
            if object_type.has_defaults and all(field.type in _SAMPLE_VALUES for field in required):
                arguments = {field.name: _SAMPLE_VALUES[field.type] for field in required}
                yield build_path(name, "first", method), json.dumps(arguments)


# --- comparing schemas --------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class Incompatibility:
    """A part of a registered schema whose data new code could not read."""

    part: SchemaPart
    message: str
    """Indented lines that say what has changed, and how to fix it."""
    can_retire: bool = True
    """Whether the new code is acceptable if the part has no data. That is never known for an eventually consistent
    class, whose replicas may be unreachable.
    """


def incompatible_changes(registered: Sequence[Schema], new: Schema) -> list[Incompatibility]:
    """Return the parts of the registered schemas whose data `new` could not read, newest first.

    Args:
        registered: All schemas in the order of registration, including those with retired parts.
        new: The schema to check. For a rollback, it is one of `registered`.
    """
    found = []
    for number, old in reversed([*enumerate(registered, 1)]):
        for name, before in old.classes.items():
            if before.is_eventual:
                history = [schema.classes[name].layout for schema in registered if name in schema.classes]
                message = _eventual_incompatibility(before, new.classes.get(name), history)
            else:
                message = state_incompatibility(registered, number, name, new)
            if message:
                found.append(Incompatibility(SchemaPart(number, name), message, not before.is_eventual))
        for name, layout in old.functions.items():
            state = old.classes.get(name.partition("/")[0])
            can_be_scheduled = state is None or not state.is_eventual
            if can_be_scheduled and (message := _task_incompatibility(name, layout, new.functions.get(name))):
                found.append(Incompatibility(SchemaPart(number, name), message))
            if can_be_scheduled and (message := _result_incompatibility(name, old, new)):
                found.append(Incompatibility(SchemaPart(number, result_part_name(name)), message))
    return found


def added_fields(old: Layout, new: Layout) -> Iterator[tuple[str, str, Field]]:
    """Yield the record, the name and the description of each field that only `new` has."""
    for record_name, record in new.records.items():
        before = old.records.get(record_name, Record())
        yield from ((record_name, name, field) for name, field in record.fields.items() if name not in before.fields)


def misleading_changes(registered: Sequence[Schema], new: Schema) -> tuple[str, ...]:
    """Return the refusals that apply whatever data is stored."""
    return _withdrawn_defaults(registered, new) + _reassigned_keys(registered, new) + _changed_aliases(registered, new)


def _withdrawn_defaults(registered: Sequence[Schema], new: Schema) -> tuple[str, ...]:
    """Return a refusal for each field that `new` brings back after a rollback, but with another default.

    Stored objects would get the withdrawn default. It must stay, because that release has left it out of the objects
    that it wrote, and those look like all others.
    """
    problems = []
    for class_name, state in new.classes.items():
        history = [schema.classes[class_name] for schema in registered if class_name in schema.classes]
        if not history or state.is_eventual:
            continue
        recorded: dict[tuple[str, str, Type], bytes] = {}
        for before, after in pairwise(history):
            for record, name, field in added_fields(before.layout, after.layout):
                if field.default and after.version >= history[-1].version and record in before.layout.records:
                    recorded.setdefault((record, name, field.type), field.default)
        for record, name, field in added_fields(history[-1].layout, state.layout):
            if field.default and recorded.get((record, name, field.type), field.default) != field.default:
                problems.append(
                    f"  {state.name if record == ROOT else record}.{name} had another default in a release that was "
                    "rolled back, and existing objects would get that default.\n"
                    "  Give the field another name. If they should get it, deploy that default first, then change it."
                )
    return tuple(problems)


def _reassigned_keys(registered: Sequence[Schema], new: Schema) -> tuple[str, ...]:
    """Return a refusal for each position in a JSON array, and each alias, to which `new` gives another field.

    A named tuple or an `array_like` Struct travels without names, and swapped aliases leave the keys as they were, so
    no client of another release would notice.
    """
    latest = {key: layout for schema in registered for key, layout in _client_layouts(schema)}
    problems = []
    for key, layout in _client_layouts(new):
        old = latest.get(key, layout)
        if old == layout:
            continue
        for old_name, name in Comparison(old, layout, is_json=True).pairs:
            before, after = old.records[old_name], layout.records[name]
            # A field may be renamed if it keeps its alias.
            names = {
                field.key: each for each, field in before.fields.items() if before.is_array or each in after.fields
            }
            if moved := [each for each, field in after.fields.items() if names.get(field.key, each) != each]:
                taken, kept = ("position", "order") if before.is_array else ("alias", "aliases")
                problems.append(
                    f"  {name}.{moved[0]} has taken the {taken} of another field, so clients of {layout.name} would "
                    "confuse their values.\n"
                    f"  Keep the {kept}, rename the function, or raise the version of the class that stores it."
                )
    return tuple(dict.fromkeys(problems))


def _changed_aliases(registered: Sequence[Schema], new: Schema) -> tuple[str, ...]:
    """Return a refusal for each stored field with a default that clients would receive under another key.

    A client takes a missing key for a field that the nodes do not have yet, and uses the default.
    """
    problems = []
    for class_name, state in new.classes.items():
        schema = next((each for each in reversed(registered) if class_name in each.classes), new)
        old = schema.classes[class_name]
        is_returned = any(old.name in schema.results[part].records for part, _ in schema.public_functions())
        if old.version != state.version or old.aliases == {} or not (is_returned or schema.sends_states(class_name)):
            continue
        before = old.json_layout().records
        for name, record in state.json_layout().records.items():
            for field_name, field in record.fields.items():
                previous = before.get(name, record).fields.get(field_name, field)
                if previous.key != field.key and {previous.presence, field.presence} != {Presence.REQUIRED}:
                    problems.append(
                        f"  The alias of {name}.{field_name} has changed from `{previous.key}` to `{field.key}`, so "
                        "clients of another release could read its default instead of the stored value.\n"
                        f"  Write `class {state.name}(quorate.Object, version={state.version + 1})`, which needs no "
                        "__upgrade__()."
                    )
    return tuple(problems)


def _client_layouts(schema: Schema) -> Iterator[tuple[tuple[str, object], Layout]]:
    """Yield the layouts that clients read or write, with keys that identify them across schemas."""
    for name, state in schema.classes.items():
        yield (name, state.version), state.json_layout()
    for part, parameters in schema.public_functions():
        yield (part, "parameters"), parameters
        yield (part, "result"), schema.results[part]


def state_differences(old: StateSchema, new: StateSchema) -> list[Difference]:
    """Return the changes to the fields of a strongly consistent class. Defaults are recorded, so they may change."""
    differences = Comparison(old.layout, new.layout, is_json=False).differences
    return [item for item in differences if item.change not in (Change.LOST_DEFAULT, Change.CHANGED_DEFAULT)]


def argument_differences(old: Layout, comparison: Comparison) -> list[Difference]:
    """Return the changes that keep a function from running a task that was scheduled with the parameters `old`."""
    return [
        item
        for item in comparison.differences
        if item.change is not Change.CHANGED_DEFAULT
        and (item.change is not Change.LOST_DEFAULT or old.records[item.record].fields[item.field].default is None)
    ]


def _paragraph(problem: str, differences: Sequence[Difference], *advice: str) -> str:
    return (
        "".join(f"\n  {line}" for line in (problem, *(f"  {item.description}" for item in differences), *advice)) + "\n"
    )


def state_incompatibility(registered: Sequence[Schema], number: int, name: str, code: Schema) -> str:
    """Return why `code` could not read a strongly consistent class of a registered schema, or an empty string."""
    old, new = registered[number - 1].classes[name], code.classes.get(name)
    if new is None:
        advice = "Keep the class, or delete its objects before you remove it."
        return _paragraph(f"The class {old.name} was removed, but objects of it are stored.", (), advice)
    if new.is_eventual:
        return _changed_base(new, "Object", "EventualObject")
    rollback_advice = "To roll back, deploy the older logic with the newer fields and version."
    if new.version < old.version:
        problem = f"{new.name} has version {new.version} in this code, but version {old.version} has written objects."
        return _paragraph(problem, (), rollback_advice)
    later = [schema.classes[name] for schema in registered[number:] if name in schema.classes]
    if skipped := _skipped_migration(old, later, new):
        return skipped
    differences = state_differences(old, new)
    if new.version > old.version:
        if new.has_upgrade:
            return ""
        # An older version is converted through plain values, which needs no __upgrade__() if the new types accept them.
        differences = [item for item in differences if item.change not in (Change.WIDENED, Change.CHANGED_SHARING)]
        if not differences and any(item.has_upgrade and old.version < item.version <= new.version for item in later):
            problem = f"{new.name}.__upgrade__() was removed, but objects of version {old.version} are stored."
            return _paragraph(problem, (), "Keep it until you have changed or deleted those objects.")
    if not differences:
        return ""
    if any(earlier.digest == code.digest for earlier in registered[: number - 1]):
        return _paragraph(
            f"Newer code has written objects of {new.name} with other fields:", differences, rollback_advice
        )
    if all(item.change is Change.ADDED_WITH_VARYING_DEFAULT for item in differences):
        return _paragraph(f"Stored objects of {new.name} must read the same on every node, but:", differences)
    return _paragraph(
        f"The fields of {new.name} have changed, and "
        + ("it has no __upgrade__():" if new.version > old.version else "its version has not:"),
        differences,
        "Define how to convert the stored objects:",
        f"  class {new.name}(quorate.Object, version={max(new.version, old.version + 1)}):",
        "      @classmethod",
        "      def __upgrade__(cls, state: dict[str, object], version: int) -> None:",
        f"          ...  # change `state`, the fields of version {old.version}",
    )


def _skipped_migration(old: StateSchema, later: Sequence[StateSchema], new: StateSchema) -> str:
    """Return why the version of a subclass's objects hides a change of its base's version, or an empty string."""
    for base, after in new.base_versions.items():
        before = next((each.base_versions[base] for each in (old, *later) if base in each.base_versions), after)
        if before != after and max(before, after) <= old.version:
            return _paragraph(
                f"{base} has changed from version {before} to {after}, but objects of its subclass {new.name} "
                f"already have version {old.version}, so they would not be migrated.",
                (),
                f"Give {base} version={old.version + 1}, guard its new step with `if version < {old.version + 1}`, "
                "and remove any lower `version` from its subclasses.",
            )
    return ""


def _changed_base(new: StateSchema, before: str, after: str) -> str:
    return _paragraph(
        f"{new.name} has changed from a quorate.{before} to a quorate.{after}, which would hide its stored objects.",
        (),
        "Give the new class another name, and copy the objects with a client.",
    )


def _eventual_incompatibility(old: StateSchema, new: StateSchema | None, history: Sequence[Layout]) -> str:
    """Return why an eventually consistent class cannot change in this way, or an empty string."""
    if new is None:
        return ""
    if not new.is_eventual:
        return _changed_base(new, "EventualObject", "Object")

    def is_harmless(item: Difference) -> bool:
        if item.record == ROOT:  # the class's own fields may come and go
            return item.change not in (Change.RETYPED, Change.WIDENED)
        if item.change is Change.CHANGED_SHARING:  # the values in CRDTs share nothing
            return True
        records = [layout.records[item.record] for layout in history if item.record in layout.records]
        was_added = item.field in old.layout.records[item.record].fields and item.field not in records[0].fields
        if item.change is Change.REMOVED:  # a rollback: the code keeps the fields that it does not know
            return was_added
        return item.change is Change.CHANGED_DEFAULT and not was_added

    differences = [
        item for item in Comparison(old.layout, new.layout, is_json=False).differences if not is_harmless(item)
    ]
    if not differences:
        return ""
    return _paragraph(
        f"The field types of {new.name} have changed, and an EventualObject has no migrations:",
        differences,
        "Keep the old types, and add a field or a class with a new name for the new type.",
    )


def _task_incompatibility(part: str, old: Layout, new: Layout | None) -> str:
    """Return why the tasks that call a function could not run, or an empty string."""
    if new is None:
        differences, problem = [], "which was removed."
    else:
        differences = argument_differences(old, Comparison(old, new, is_json=True))
        problem = "whose parameters have changed:"
        if not differences:
            return ""
    return _paragraph(
        f"Pending tasks or dead letters call {old.name}, {problem}",
        differences,
        "Keep it with the old parameters" + (":" if new is None else ", and give the new function another name:"),
        *(f"  {line}" for line in _old_definition(part, old, any(item.record != ROOT for item in differences))),
        "Remove it when `quorate task list` shows no task that calls it, or cancel those tasks first.",
    )


def _result_incompatibility(part: str, old: Schema, new: Schema) -> str:
    """Return why a function's results might not fit the callbacks that `old` has scheduled, or an empty string."""
    before, after = old.results[part], new.results.get(part)
    if after is None or after == before or _accepts(before, after):
        return ""
    if _accepts(after, before):
        # The type was extended. That is safe if every method that could be the callback was extended with it.
        methods = [name for name in old.functions if name.partition("/")[0] in old.classes and name in new.functions]
        callbacks = [name for name in methods if _accepts(old.functions[name], before)]
        if callbacks and all(_accepts(new.functions[name], after) for name in callbacks):
            return ""
    return _paragraph(
        f"Pending tasks or dead letters pass the result of {before.name} to a callback, but its type has changed:",
        argument_differences(before, Comparison(before, after, is_json=True)),
        "Keep it with the old return type, and give the new function another name.",
        "Remove it when `quorate task list` shows no task that calls it, or cancel those tasks first.",
    )


def _accepts(receiver: Layout, result: Layout) -> bool:
    """Return whether the first field of `receiver` accepts every value of a return type."""
    first = next(iter(receiver.records[ROOT].fields.values()), None)
    if first is None:
        return False
    layout = Layout(receiver.name, {**receiver.records, ROOT: Record({"result": Field("result", first.type)})})
    return not argument_differences(result, Comparison(result, layout, is_json=True))


def _old_definition(part: str, layout: Layout, with_classes: bool) -> Iterator[str]:
    """Yield the source code of a function that accepts the arguments of `layout`."""
    renamed = {name: "Old" + re.sub(r"\W", "", name) for name in layout.records if with_classes and name != ROOT}

    def declare(name: str, field: Field) -> str:
        type_ = re.sub(r"[\w.]+", lambda match: renamed.get(match[0], match[0]), str(field.type.without_constraints()))
        default = json.loads(field.default or "[]")
        return f"{name}: {type_}" + ("" if isinstance(default, list | dict) else f" = {default!r}")

    for name, new_name in renamed.items():
        record = layout.records[name]
        if record.members:
            yield f"class {new_name}(enum.Enum):"
        elif record.tracks_unset:
            options = ', extra="allow"' if record.allows_extra else ""
            yield f"class {new_name}(pydantic.BaseModel{options}):"
        else:
            yield from ("@dataclasses.dataclass(kw_only=True)", f"class {new_name}:")
        yield from (f"    {member} = {json.loads(value)!r}" for member, value in record.members.items())
        yield from (f"    {declare(*item)}" for item in record.fields.items())
    owner, _, name = layout.name.rpartition(".")
    parameters = "".join(f", {declare(*item)}" for item in layout.records[ROOT].fields.items())
    if part.startswith(ACTIVITY_SCHEME):
        name = re.sub(r"\W", "_", layout.name)
        yield "@quorate.activity" + ("" if name == layout.name else f'(name="{layout.name}")')
        yield f"def {name}({parameters.removeprefix(', ')}):"
    elif owner:
        yield f"def {name}(self{parameters}) -> None:"
    else:
        yield from ("@quorate.transaction", f"async def {name}(t: quorate.Transaction{parameters}) -> None:")
    yield "    ...  # convert the arguments, and call the new code"
