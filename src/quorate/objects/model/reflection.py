"""Describes user classes and functions, and converts their states, arguments and results to and from bytes.

An `ObjectType` describes one subclass of `quorate.Object`, and a `RemoteFunction` describes one method or transaction.
They depend on each other, because a class has methods whose arguments and results may be objects. Both reject invalid
definitions, with the checks in `declarations`. Callers see JSON, and `stored_state` defines the form that is stored.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from datetime import datetime
from functools import cached_property, lru_cache, partial
from types import FunctionType, NoneType
from typing import Any, Final, Generic, Literal, TypeVar, cast, get_args, get_origin

import msgspec

from quorate.crdt.datatypes import is_crdt
from quorate.objects.model.base import (
    NO_DEFAULT,
    OWNER_ATTR,
    ObjectBase,
    init_metadata,
    is_activity,
    public_base,
    receiver_count,
    to_url_name,
)
from quorate.objects.model.declarations import (
    check_attributes,
    check_json_form,
    check_synchronous,
    class_attribute,
    function_type_hints,
    has_non_json_keys,
    object_fields,
    parameter_type,
    public_methods,
    result_type,
    value_kinds,
    walk_types,
)
from quorate.objects.model.json_values.decoder import InputDecoder, OutputDecoder
from quorate.objects.model.json_values.encoder import KEY_MEMBER, VERSION_MEMBER, JsonEncoder, check_unchanged
from quorate.objects.model.json_values.known_fields import UNSET_FIELDS
from quorate.objects.model.read_only import make_read_only
from quorate.objects.model.stored_state import (
    FLOAT_MARKER,
    MAX_STATE_BYTES,
    NewerSchema,
    SchemaMismatchError,
    StateFormats,
    StoredObject,
    TooLarge,
    check_finite,
)
from quorate.objects.protocol.indexes import MAX_INDEXES, Index, with_entries
from quorate.objects.protocol.messages import ClassVersions
from quorate.values.accepted_types import Use, check_type
from quorate.values.codec import AttributesCodec
from quorate.values.constraints import Constraints, transforms_text
from quorate.values.declared_types import UNDECLARED, DeclaredType, has_subclasses
from quorate.values.models import derives_from, is_model, stored_type
from quorate.values.object_codecs import ObjectCodecBuilder, convert_integers
from quorate.values.plain_values import PlainState
from quorate.values.pydantic_json import decode_argument, json_type, needs_pydantic
from quorate.values.schema import resolve_hints
from quorate.values.type_codecs import NotInLayout, SerializationError

O = TypeVar("O", bound=ObjectBase)  # noqa: E741

Mode = Literal["input", "task", "output", "check"]
"""Who decodes JSON: a node for a call or for a stored task, a client, or a node that checks its own result."""

DICT_SUBCLASSES: Final = (Counter, OrderedDict, defaultdict)

_OBJECT_TYPE_ATTR: Final = "_quorate_kind"


class RemoteFunction:
    """A user's object method, transaction or activity, with the JSON codecs for its arguments and return value."""

    def __init__(self, function: Callable[..., Any], label: str) -> None:
        """Inspect the signature. If it is unsupported, raise a `TypeError` whose message begins with `label`."""
        self.run = function
        hints = function_type_hints(function, label)
        argument_use = Use.TASK_ARGUMENT if is_activity(function) else Use.ARGUMENT
        fields: list[Any] = []
        self._positional_count = 0
        parameters = [*inspect.signature(function).parameters.values()]
        if len(parameters) < receiver_count(function):
            raise TypeError(f"{label} needs a first parameter: `self` for a method, or `t` for a transaction")
        for parameter in parameters[receiver_count(function) :]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
                advice = ": remove the `/`" if parameter.kind is parameter.POSITIONAL_ONLY else ""
                raise TypeError(
                    f"{label}: callers pass arguments by name, so the parameter `{parameter}` is not supported{advice}"
                )
            if parameter.name not in hints:
                raise TypeError(
                    f"{label}: the parameter `{parameter.name}` has no type annotation; write `{parameter.name}: ...`"
                )
            check_type(hints[parameter.name], label, argument_use, object_fields)
            default, hint = parameter.default, parameter_type(hints[parameter.name], parameter, label)
            if default is parameter.empty:
                fields.append((parameter.name, hint))
            else:
                fields.append((parameter.name, hint, _struct_default(default)))
            self._positional_count += parameter.kind is not parameter.KEYWORD_ONLY
        check_type(hints.get("return"), label, argument_use if is_activity(function) else Use.RESULT, object_fields)
        self.return_type = result_type(hints)
        name = "".join(part.capitalize() for part in label.replace(".", "_").split("_"))
        self.arguments_struct = msgspec.defstruct(f"{name}Arguments", fields, kw_only=True, forbid_unknown_fields=True)
        """The type of the JSON object that callers send."""
        self._parameter_names = self.arguments_struct.__struct_fields__
        self._decoder = InputDecoder(self.arguments_struct, partial(decode_custom_type, mode="input"))
        self._parameter_types = {field[0]: DeclaredType(field[1]) for field in fields}
        self.has_optional_parts = any(each.default is not each.empty for each in parameters) or any(
            part.fields or issubclass(part.cls, ObjectBase)
            for each in self._parameter_types.values()
            for part in each.walk()
        )
        """Whether a caller may be able to omit a parameter, or a field of a record."""
        # A result without a type may be anything that has a JSON form, and callers receive that form.
        self._declared_result = UNDECLARED if self.return_type is Any else DeclaredType(self.return_type)
        result = DeclaredType(hints.get("return"))
        options = [item for part in result.walk(into_models=False) for item in part.options]
        has_validator = any(derives_from(type(item), "AfterValidator") or transforms_text(item) for item in options)
        self._result_constraints = Constraints({"result": result}) if has_validator else None
        check_json_form(hints.get("return"), label)
        self._trusted_return_type = (
            self.return_type if self.return_type in (int, str, bool, NoneType) and not has_validator else None
        )

    @cached_property
    def has_hidden_parameters(self) -> bool:
        """Whether the arguments may contain a secret."""
        return any(map(may_have_secrets, self._parameter_types.values()))

    @cached_property
    def task_problem(self) -> str:
        """The reason why a task cannot carry the arguments, or an empty string."""
        try:
            for declared in self._parameter_types.values():
                check_type(declared.hint, self.run.__name__, Use.TASK_ARGUMENT, object_fields)
        except TypeError as error:
            return str(error)
        return ""

    def encode_arguments(self, by_name: Mapping[str, Any], *, must_decode: bool = False) -> bytes:
        """Encode arguments as a JSON object. Raises `TypeError` or `ValueError` if one would arrive changed.

        Arguments of the wrong type are left for the server to report, unless `must_decode` is set.
        """
        types, parts, name = self._parameter_types, {}, ""
        try:
            for name, value in by_name.items():
                parts[name] = msgspec.Raw(encode_input(value, types[name]))
            encoded = msgspec.json.encode(parts)
            for name, received in zip(self._parameter_names, self._decoder.decode(encoded), strict=True):
                if name in by_name:
                    check_unchanged(by_name[name], received, allows_base64=not must_decode)
        except msgspec.DecodeError:
            if must_decode:
                raise
        except (TypeError, ValueError, OverflowError, RecursionError) as error:
            if must_decode:
                raise TypeError(f"{error} - at `$.{name}`") from error
            raise
        return encoded

    @cached_property
    def _task_decoder(self) -> InputDecoder:
        return InputDecoder(self.arguments_struct, partial(decode_custom_type, mode="task"))

    def decode_arguments(self, arguments: bytes, is_task: bool = False) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Decode a JSON object into positional and keyword arguments.

        Raises:
            msgspec.DecodeError: The JSON is malformed or does not match the parameters. The message gives the location.
        """
        values = (self._task_decoder if is_task else self._decoder).decode(arguments or b"{}")
        if len(values) == self._positional_count:
            return values, {}
        return values[: self._positional_count], dict(
            zip(self._parameter_names[self._positional_count :], values[self._positional_count :], strict=True)
        )

    @cached_property
    def _result_checker(self) -> OutputDecoder:
        return OutputDecoder(self.return_type, partial(decode_custom_type, mode="check"), refuses_unknown=True)

    def encode_result(self, value: Any, for_callback: bool = False, versions: ClassVersions = ()) -> bytes:
        """Encode a return value as JSON. For a callback, it is encoded as an argument, with its secrets.

        `versions` is the `Call.versions`, with which a caller can ask for the unset fields of models.

        Raises:
            TypeError: Decoding it as the declared type would fail, or give another value.
        """
        if type(value) is self._trusted_return_type:
            return msgspec.json.encode(value)
        try:
            encode = encode_input if for_callback else _encode_marked if UNSET_FIELDS in versions else encode_output
            encoded = encode(value, self._declared_result)
            if self.return_type is not Any:
                received = (
                    _decode_as(self.return_type, encoded, "input")
                    if for_callback
                    else self._result_checker.decode(encoded)
                )
                check_unchanged(value, received)
            if self._result_constraints is not None:
                self._result_constraints.check({"result": value}, dict)
        except ValueError as error:
            raise TypeError(f"the return value does not match the declared return type: {error}") from error
        return encoded

    def decode_task_result(self, data: bytes) -> Any:
        """Decode a result that was encoded `for_callback`. Raises `msgspec.DecodeError`."""
        return _decode_as(self.return_type, data, "task")

    def describe_parameters(self) -> str:
        return ", ".join(self._parameter_names) or "no fields"


class ObjectType(Generic[O]):
    """Describes one subclass of `quorate.Object`, and converts its instances to and from bytes and JSON."""

    def __init__(self, cls: type[O]) -> None:
        """Inspect the class. If it is invalid, raise a `TypeError` that explains how to fix it."""
        self.cls = cls
        self.name = to_url_name(cls.__name__)
        self.version = cls._quorate_version
        self.has_upgrade = any("__upgrade__" in vars(base) for base in cls.__mro__ if base is not public_base(cls))
        self.disabled = cls._quorate_disabled
        self.is_eventual = cls._quorate_is_eventual
        if "__init__" in vars(cls):
            raise TypeError(f"{cls.__name__} has an `__init__` that would never be called: remove @dataclass")
        hints = resolve_hints(cls, cls.__name__)
        self.hints = {name: stored_type(hint) for name, hint in (object_fields(cls) or {}).items()}
        """The type of each state field."""
        check_attributes(cls, hints)
        use = Use.PRIVATE_STATE if "read" in self.disabled else Use.STATE
        for name in self.hints:
            check_type(hints[name], f"{cls.__name__}.{name}", use, object_fields)
        self._inspect_fields()
        classes = [get_origin(hint) or hint for hint in walk_types(self.hints.values())]
        self.has_models = any(map(is_model, classes))
        self.field_types = {name: DeclaredType(hints[name]) for name in self.hints}
        self._check_constraints_apply()
        self.indexes = {name: self._define_index(name) for name in cls._quorate_indexes}
        self.methods = {
            name: RemoteFunction(method, f"{cls.__name__}.{name}") for name, method in public_methods(cls).items()
        }
        self._stored_decoder = msgspec.msgpack.Decoder(StoredObject)
        self._private_methods: dict[str, RemoteFunction] = {}

    def _inspect_fields(self) -> None:
        """Check the types and defaults of the fields, and build their codec."""
        cls = self.cls
        for name, hint in self.hints.items():
            if any(map(is_crdt, walk_types([hint]))):
                raise TypeError(
                    f"{cls.__name__}.{name} is a CRDT, which only a quorate.EventualObject can have: change the base "
                    "class, or use a plain type"
                )
        codec = AttributesCodec(self.hints, f"{cls.__name__}.", builder_class=ObjectCodecBuilder)
        self.formats = StateFormats(codec)
        self.declaration = " ".join([str(self.version), codec.schema_text, *cls._quorate_indexes])
        self.has_mutable_fields = not codec.is_immutable
        if invalid_hint := next(filter(has_non_json_keys, walk_types(self.hints.values())), None):
            raise TypeError(
                f"{cls.__name__}: dict keys must be strings, numbers or dates, so {invalid_hint} is not supported"
            )
        self.defaults = {name: value for name in self.hints if (value := class_attribute(cls, name)) is not NO_DEFAULT}
        self.has_defaults = len(self.defaults) == len(self.hints)
        """Whether every field has a default. If so, an object that was never written still has a state."""
        for name, value in self.defaults.items():
            try:
                check_finite(
                    AttributesCodec({name: self.hints[name]}, "", builder_class=ObjectCodecBuilder).encode(
                        {name: value}
                    )
                )
            except SerializationError as error:
                if type(value).__name__ in ("Field", "FieldInfo"):
                    advice = "each object gets its own copy of a default, so write `= []` or `= {}` instead of field()"
                    raise TypeError(f"{cls.__name__}.{name}: {advice}") from error
                raise TypeError(
                    f"{cls.__name__}: a default value does not match the type of its field: {error}"
                ) from error

    def _check_constraints_apply(self) -> None:
        """Raise `TypeError` if the defaults violate a constraint. pydantic's constraints exempt their defaults."""
        try:
            Constraints({name: DeclaredType(self.hints[name]) for name in self.defaults}).check(self.defaults, dict)
        except SerializationError as error:
            raise TypeError(
                f"{self.cls.__name__}: a default value does not match the type of its field: {error}"
            ) from error

    def _define_index(self, field: str) -> Index:
        name = self.cls.__name__
        if (count := len(self.cls._quorate_indexes)) > MAX_INDEXES:
            raise TypeError(f"{name} has {count} indexes, but the limit is {MAX_INDEXES}")
        if field not in self.hints:
            raise TypeError(
                f"{name} has no field `{field}` to index; its fields are: {', '.join(self.hints) or 'none'}"
            )
        kinds = value_kinds(self.hints[field])
        if len(kinds) != 1 or (kind := kinds.pop()) is None:
            raise TypeError(
                f"{name}.{field} cannot have an index: its type must be one of str, int, float, Decimal, bool, date, "
                "datetime and UUID, or an enum of one, and may allow None; copy the value to query into such a field"
            )
        return Index(f"{field} {kind} {self.version if self.has_upgrade else 1}", kind)

    def private_method(self, name: str) -> RemoteFunction:
        """Return a method whose name begins with `_`. Only tasks may call it.

        It is checked on first use, because helper methods need no annotations.

        Raises:
            TypeError: There is no such method, or it cannot be the target of a task.
        """
        if name not in self._private_methods:
            label, method = f"{self.cls.__name__}.{name}", getattr(self.cls, name, None)
            if not name.startswith("_") or not isinstance(method, FunctionType) or not hasattr(method, OWNER_ATTR):
                raise TypeError(f"{label} is not a private method")
            check_synchronous(method, label)
            self._private_methods[name] = RemoteFunction(method, label)
        return self._private_methods[name]

    def all_methods(self) -> dict[str, RemoteFunction]:
        """Return the public methods, and the private ones that can be the target of a task."""
        methods = {**self.methods}
        for name in dir(self.cls):
            if name.startswith("_") and not name.startswith("__"):
                with suppress(TypeError, ValueError, NameError):
                    methods[name] = self.private_method(name)
        return methods

    # --- instances ---------------------------------------------------------------------------

    def with_defaults(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return `fields`, completed with defaults. Raises `TypeError` if a field is unknown or missing."""
        if fields.keys() == self.hints.keys():
            return {name: fields[name] for name in self.hints}
        name = self.cls.__name__
        if unknown := fields.keys() - self.hints.keys():
            raise TypeError(f"{name} has no field `{min(unknown)}`; its fields are: {', '.join(self.hints) or 'none'}")
        if missing := [field for field in self.hints if field not in fields and field not in self.defaults]:
            raise TypeError(f"{name} is missing required fields: {', '.join(missing)}")
        # Copy the defaults, so that objects do not share a list or dict from the class body.
        return {name: fields[name] if name in fields else copy.deepcopy(self.defaults[name]) for name in self.hints}

    def create(self, key: str, fields: Mapping[str, Any]) -> O:
        """Return a new instance with revision 0. Raises `TypeError` if a field is unknown or missing."""
        return self._instantiate(key, 0, self.with_defaults(fields))

    def create_default(self, key: str) -> O:
        """Return an instance for an object that was never written. Every field must have a default."""
        return self.create(key, {})

    def _instantiate(self, key: str, revision: int, fields: dict[str, Any]) -> O:
        instance = self.cls.__new__(self.cls)
        init_metadata(instance, key, revision)
        vars(instance).update(fields)
        return instance

    # --- state -------------------------------------------------------------------------------

    def encode_state(self, instance: O, stored: bytes | None = None, formats: StateFormats | None = None) -> bytes:
        """Encode the instance in the oldest of `formats` that can represent it. Equal states produce equal bytes.

        A result that equals `stored`, the previous state, is not searched for infinity and NaN again.

        Raises:
            SerializationError: A field is undeclared, or its value does not match its type.
            TooLarge: The result exceeds `MAX_STATE_BYTES`.
            NewerSchema: All the formats that could represent the state are retired.
        """
        values = vars(instance)
        if len(values) > len(self.hints) and (undeclared := values.keys() - self.hints.keys()):
            name = min(undeclared)
            raise SerializationError(
                f"`{name}` is not declared, so it would be lost: write `{name}: ...` in the class body"
            )
        for number, codec in (formats or self.formats).writers:
            try:
                state, shared = codec.encode_for_migration(values)
            except NotInLayout:
                continue
            except SerializationError:
                if not convert_integers(values, self.field_types):
                    raise
                return self.encode_state(instance, stored, formats)
            raw = msgspec.Raw(state)
            data = msgspec.msgpack.encode(
                (number, self.version, raw, shared) if shared else (number, self.version, raw)
            )
            break
        else:
            raise NewerSchema(f"{self.cls.__name__} can no longer be written with the fields that it has on this node")
        if len(data) > MAX_STATE_BYTES:
            raise TooLarge(len(data))
        if self.indexes:  # They follow the size check, so that a new index never makes an object unreadable.
            entries = {index.id: index.encode(values[name]) for name, index in self.indexes.items()}
            data = with_entries(data, msgspec.msgpack.encode(entries))
        if FLOAT_MARKER in state and data != stored:
            check_finite(state)
        return data

    @cached_property
    def constraints(self) -> Constraints:
        return Constraints(self.field_types)

    def check_changes(self, instance: O, previous: bytes | None, formats: StateFormats | None = None) -> None:
        """Check the constraints on the values that an encodable instance has gained since its previous state, if any.

        Raises:
            SerializationError: A new value violates a constraint.
        """
        self.constraints.check(
            vars(instance),
            lambda: self.defaults if previous is None else vars(self.decode_state("", 0, previous, formats)),
        )

    def decode_state(
        self,
        key: str,
        revision: int,
        data: bytes,
        formats: StateFormats | None = None,
        edit: Callable[[PlainState], None] | None = None,
    ) -> O:
        """Decode a stored state into an instance, and upgrade it if an older version of the class wrote it.

        `edit` applies an operator's corrections to the `plain_state` before the upgrade.

        Raises:
            NewerSchema: Newer code has written the state.
            SchemaMismatchError: The state does not match the fields.
        """
        stored = self._stored_decoder.decode(data)
        version = stored.version
        name = self.cls.__name__
        if version > self.version:
            raise NewerSchema(
                f"{name} {key} was written by version {version} of the class, and this node has version {self.version}"
            )
        formats = formats or self.formats
        codec = formats.reader(stored.schema)
        try:
            if version == self.version:
                fields = codec.decode(bytes(stored.fields))
            elif not self.has_upgrade and formats.needs_upgrade(stored.schema, version):
                raise SerializationError("the class has no __upgrade__() any more")
            else:
                load = partial(stored.to_plain, formats, edit)
                fields = formats.migrate(stored.schema, load, partial(self._upgrade_fields, key, version))
            return self._instantiate(key, revision, self.with_defaults(fields))
        except (SerializationError, TypeError, RecursionError) as error:
            advice = f"__upgrade__() from version {version}"
            if version == self.version:
                advice = f"write `class {name}(quorate.Object, version={version + 1})`, whose __upgrade__()"
            summary = f"{name} {key} was stored with different fields"
            raise SchemaMismatchError(summary, f"{error}; {advice} must convert them") from error

    def stored_version(self, data: bytes) -> int:
        return self._stored_decoder.decode(data).version

    def plain_state(self, data: bytes, formats: StateFormats) -> PlainState:
        """Return a stored state as a migration would see it, without running any user code."""
        return self._stored_decoder.decode(data).to_plain(formats)

    def _upgrade_fields(self, key: str, version: int, state: PlainState) -> PlainState:
        """Run the class's `__upgrade__` hook on the plain fields of an older version. Raises `SchemaMismatchError`."""
        summary = f"{self.cls.__name__} {key} could not be upgraded from version {version}"
        try:
            returned = cast(Any, self.cls).__upgrade__(state.fields, version)
            if isinstance(returned, dict) and returned is not state.fields:
                raise TypeError("__upgrade__() returned a new dict, which would be ignored: change `state` in place")
        except BaseException as error:  # user code may raise anything
            raise SchemaMismatchError(summary, f"{type(error).__name__}: {error}") from error
        return state

    # --- JSON --------------------------------------------------------------------------------

    @cached_property
    def state_struct(self) -> type[msgspec.Struct]:
        """The type of the JSON object that callers see when they read the fields."""
        for name, hint in self.hints.items():
            check_json_form(hint, f"{self.cls.__name__}.{name}")
        defaults = {name: _struct_default(value) for name, value in self.defaults.items()}
        fields = [
            (name, json_type(hint), *([defaults[name]] if name in defaults else []))
            for name, hint in self.hints.items()
        ]
        struct = msgspec.defstruct(self.cls.__name__, cast(Any, fields), kw_only=True)
        struct.__doc__ = vars(self.cls).get("__doc__")
        return struct

    @cached_property
    def received_struct(self) -> type[msgspec.Struct]:
        """The `state_struct` with which msgspec detects the fields of another release at no cost."""
        return msgspec.defstruct(self.cls.__name__, [], bases=(self.state_struct,), forbid_unknown_fields=True)

    def to_json(self, instance: O) -> bytes:
        if (classes := self._plain_records) is not None and not any(map(has_subclasses, classes)):
            return msgspec.json.encode(vars(instance))  # several times as fast for a list of dataclasses
        return msgspec.json.encode(_STATE_ENCODER.fields_to_plain(instance))

    @cached_property
    def _plain_records(self) -> set[type] | None:
        """The record classes in the fields, or None if msgspec would encode a field differently from `JsonEncoder`."""
        parts = [part for field in self.field_types.values() for part in field.walk()]
        return {part.cls for part in parts if part.is_record} if all(map(_is_plain, parts)) else None

    def check_version(self, version: object) -> None:
        """Raise `msgspec.ValidationError` if another version of the class has encoded a state as JSON."""
        if version != self.version:
            raise msgspec.ValidationError(
                f"the state has version {version} of {self.cls.__name__}, but this program has version {self.version}; "
                "deploy the same version, or call a method whose return type is the same in both"
            )

    def from_json(self, key: str, data: bytes | msgspec.Raw, revision: int = 0) -> O:
        """Decode an instance from JSON. Raises `msgspec.DecodeError` if the JSON does not match the fields."""
        fields = _decode_as(self.received_struct, bytes(data), "output")
        return self._instantiate(key, revision, msgspec.structs.asdict(fields))

    def from_plain(self, value: Any, mode: Mode) -> O:
        """Build an instance from the parsed JSON of an object inside an argument or a result.

        Raises `msgspec.ValidationError` if the value does not match the fields.
        """
        members = {**msgspec.convert(value, dict[str, Any])}
        key = msgspec.convert(members.pop(KEY_MEMBER, ""), str)
        self.check_version(members.pop(VERSION_MEMBER, 1))
        fields = _decode_as(self.received_struct, msgspec.json.encode(members), mode)
        return self._instantiate(key, 0, msgspec.structs.asdict(fields))


def object_type_of(cls: type[O]) -> ObjectType[O]:
    """Return the cached `ObjectType` of a class. Raises `TypeError` if the class cannot be served."""
    object_type = vars(cls).get(_OBJECT_TYPE_ATTR) if isinstance(cls, type) else None
    if object_type is None:
        if not isinstance(cls, type) or not issubclass(cls, ObjectBase) or cls is public_base(cls):
            raise TypeError(f"{cls!r} is not a subclass of quorate.Object")
        object_type = getattr(cls, "_quorate_type_class", ObjectType)(cls)
        setattr(cls, _OBJECT_TYPE_ATTR, object_type)
    return cast("ObjectType[O]", object_type)


def decode_custom_type(hint: Any, value: Any, mode: Mode = "output") -> Any:
    """A msgspec `dec_hook` that decodes objects, pydantic's types and the dicts from `collections`."""
    if needs_pydantic(hint):
        if mode in ("input", "task"):
            return decode_argument(hint, value, mode == "task")
        raise msgspec.ValidationError(f"Expected `{hint.__name__}`")  # `OutputDecoder` converts the valid values.
    origin, type_args = get_origin(hint) or hint, get_args(hint)
    if origin in DICT_SUBCLASSES:
        if type_args:
            key_type, value_type = type_args[0], int if origin is Counter else type_args[1]
            dict_type = dict[key_type, value_type]  # type: ignore[valid-type]
            value = _decode_as(dict_type, msgspec.json.encode(value), mode)
        return (
            defaultdict(DeclaredType(type_args[1]).cls, value) if origin is defaultdict and type_args else origin(value)
        )
    instance = object_type_of(origin).from_plain(value, mode)
    return instance if mode == "check" else make_read_only(instance, is_argument=mode != "output")


def _decode_as(hint: Any, data: bytes, mode: Mode) -> Any:
    """Decode JSON as a result of `json_type`. Raises `msgspec.DecodeError`."""
    if mode in ("input", "task"):
        return _input_decoder(hint, mode).decode(b'{"value":%b}' % data)[0]
    return _output_decoder(hint, mode).decode(data)


@lru_cache(maxsize=1024)
def _input_decoder(hint: Any, mode: Mode) -> InputDecoder:
    struct = msgspec.defstruct("Input", [("value", hint)], forbid_unknown_fields=True)
    return InputDecoder(struct, partial(decode_custom_type, mode=mode))


@lru_cache(maxsize=1024)
def _output_decoder(hint: Any, mode: Mode) -> OutputDecoder:
    return OutputDecoder(hint, partial(decode_custom_type, mode=mode), is_client=mode == "output")


def result_decoder(hint: Any) -> OutputDecoder:
    """Return a client's decoder for results of this type. Unlike a state, a result has no class version."""
    return OutputDecoder(hint, decode_custom_type, refuses_missing=True, is_client=True)


def record_type(declared: DeclaredType) -> DeclaredType:
    """Return the type that has the JSON fields of an object's class, and any other type unchanged."""
    return (
        DeclaredType(object_type_of(declared.cls).received_struct) if issubclass(declared.cls, ObjectBase) else declared
    )


def _field_types(cls: type[ObjectBase]) -> Mapping[str, DeclaredType]:
    return object_type_of(cls).field_types


encode_input: Final = JsonEncoder("input", _field_types).encode
encode_output: Final = JsonEncoder("result", _field_types).encode
_encode_marked: Final = JsonEncoder("result", _field_types, marks_unset=True).encode
encode_outbound: Final = JsonEncoder("outbound", _field_types).encode
_STATE_ENCODER: Final = JsonEncoder("state", _field_types)


def may_have_secrets(declared: DeclaredType) -> bool:
    """Return whether a type contains a secret, also in the state of an object."""
    classes = [part.cls for part in declared.walk() if issubclass(part.cls, ObjectBase)]
    return declared.has_secrets or any(field.has_secrets for cls in classes for field in _field_types(cls).values())


def _is_plain(declared: DeclaredType) -> bool:
    cls = declared.cls
    omits_defaults = issubclass(cls, msgspec.Struct) and cls.__struct_config__.omit_defaults
    if dataclasses.is_dataclass(cls):  # msgspec omits a default that an instance only inherits from its class
        omits_defaults = any(field.default is not dataclasses.MISSING for field in dataclasses.fields(cls))
    return not (omits_defaults or issubclass(cls, datetime | Set) or needs_pydantic(cls))


def _struct_default(value: Any) -> Any:
    is_immutable = isinstance(value, int | float | str | bytes | tuple | frozenset) or value is None
    return value if is_immutable else msgspec.field(default_factory=lambda: copy.deepcopy(value))
