"""Converts pydantic's types to and from the JSON of calls. pydantic is imported only once user code has used it.

msgspec handles the JSON, and passes the parts that belong to pydantic to the hooks in this module. The two directions
differ, as they do in pydantic:

- Arguments are *input*. The server validates them. A client or a task sends every field, including excluded ones and
  secrets, and refuses a model that the server would validate to a different value.
- Results and fields are *output*. Aliases, serializers and `exclude` apply, and secrets are masked. The client runs no
  validators on output if it can avoid them, because the values have already been validated once.

JSON does not name classes, so `_decode_union` identifies the member of a union by its fields, and refuses to guess.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Collection, Mapping, Set
from functools import cache, partial
from math import isfinite
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec

from quorate.common.serialization.json_members import assign_defaults
from quorate.common.serialization.models import (
    annotate,
    derives_from,
    input_path,
    is_from_pydantic,
    is_model,
    map_arguments,
    stored_type,
)
from quorate.common.serialization.struct_codecs import fields_of

Mode = Literal["input", "output", "check"]
"""How JSON is decoded. With `check`, the server only confirms that a result has the declared type."""

MAX_REPORTED_ERRORS: Final = 10
_DECIMAL_PATTERN: Final = r"^[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,9})?$"
_SECRET_MASK: Final = "**********"
_SECRETS: Final = ("Secret", "SecretStr", "SecretBytes")
_SERIALIZERS: Final = ("PlainSerializer", "WrapSerializer", "EncodedBytes", "EncodedStr", "Json")


class Delegated(type):
    """A class that stands for an annotation in a msgspec type, so that msgspec passes its values to `decode`."""

    hint: Any

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec checks the class of the value that a hook returns


class InvalidFields(ValueError):
    """The errors that pydantic found in a value, without the input, which may be secret."""

    def __init__(self, errors: list[tuple[str, str]]) -> None:
        self.errors = errors
        """The path and the message of each error."""
        super().__init__(self.describe(""))

    def describe(self, root: str) -> str:
        return "; ".join(f"{text} - at `{root}{path}`" if root or path else text for path, text in self.errors)


class AmbiguousUnion(TypeError):
    """Several members of a union have the same JSON. Unlike a `ValueError`, pydantic does not catch this exception."""


def needs_pydantic(hint: Any) -> bool:
    """Return whether only pydantic can validate the outermost layer of an annotation."""
    origin, type_args = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return any(is_from_pydantic(type(item)) for item in type_args[1:])
    if origin in (Union, UnionType):
        # msgspec cannot choose between a custom type and any other type.
        return len({*type_args} - {NoneType}) > 1 and any(map(needs_pydantic, type_args))
    return isinstance(hint, Delegated) or is_from_pydantic(hint) or hasattr(hint, "__pydantic_validator__")


def json_type(hint: Any) -> Any:
    """Return the type that msgspec decodes for an annotation. Raises `TypeError` if pydantic does not support it."""
    if not needs_pydantic(hint):
        return map_arguments(hint, json_type)
    if _has_bytes(hint):
        raise TypeError(f"{hint}: pydantic and Quorate encode bytes differently, so put the bytes in a model")
    return Delegated(getattr(hint, "__name__", "Union"), (), {"hint": hint})


def _has_bytes(hint: Any) -> bool:
    return hint is bytes or any(map(_has_bytes, get_args(hint)))


@cache
def adapter(hint: Any) -> Any:
    """Return pydantic's `TypeAdapter` for an annotation or a `Delegated` class."""
    import pydantic

    try:
        return pydantic.TypeAdapter(hint.hint if isinstance(hint, Delegated) else hint)
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message) from error


# --- decoding ---------------------------------------------------------------------------------


def decode(hint: Any, value: Any, mode: Mode) -> Any:
    """Convert parsed JSON to an annotation or a `Delegated` class. Raises `InvalidFields`."""
    data = json.dumps(value).encode()  # A key or a job may contain infinity, which msgspec would turn into null.
    return _validate(hint if mode == "input" else _output_type(hint, mode), data)


def decode_stored(hint: Any, value: Any) -> Any:
    """Convert the parsed JSON of a key or a job. Unlike an argument, it has every field of its model."""
    hint = hint.hint if isinstance(hint, Delegated) else hint
    return (
        _decode_union(hint, "input", value) if get_origin(hint) in (Union, UnionType) else decode(hint, value, "input")
    )


def _decode_union(hint: Any, mode: Mode, value: Any) -> Any:
    """Convert parsed JSON to the member of a union that would be encoded as it, or else let pydantic choose one.

    pydantic alone would choose the first of several members that accept the same fields.

    Raises:
        AmbiguousUnion: Several members match equally well.
    """
    identical, same_fields = [], []
    for member in _record_members(hint) if isinstance(value, dict) else ():
        if mode != "input" and not _can_write_keys(member, value.keys()):
            continue  # decoding every member of a recursive union would take exponential time
        try:
            if mode == "input":
                encoded = bytes(encode_input(candidate := decode(member, value, mode), omit_unset=False))
            else:
                candidate = decode(member, value, "output")
                encoded = adapter(member).dump_json(candidate, by_alias=True, warnings=False)
        except AmbiguousUnion:
            raise
        except Exception:  # a serializer may raise anything for the data of another member
            continue
        if isinstance(fields := json.loads(encoded), dict) and fields.keys() == value.keys():
            same_fields.append(candidate)  # a set, for example, may be encoded in another order
            if json.dumps(fields, sort_keys=True) == json.dumps(value, sort_keys=True):  # `==` equates 1 and 1.0
                identical.append(candidate)
    if len(matches := identical or same_fields) > 1:
        names = " or ".join(type(match).__name__ for match in matches)
        raise AmbiguousUnion(f"the value could be {names}: give each class a different Literal field")
    if matches:
        return matches[0]
    if mode == "check":
        hint = map_arguments(stored_type(hint), partial(_output_type, mode=mode))
    return decode(_check_aliases(hint, set()) if mode == "output" else hint, value, "input")


def _can_write_keys(member: Any, keys: Set[str]) -> bool:
    """Return whether the output of a union's member may have exactly these keys."""
    if not is_model(member) or _output_type(member, "check") is Any:  # only its serializers know the keys
        return True
    fields = {info.serialization_alias or name: info for name, info in member.model_fields.items() if not info.exclude}
    computed = {info.alias or name for name, info in member.model_computed_fields.items()}
    required = {key for key, info in fields.items() if not getattr(info, "exclude_if", None)}
    return required <= keys <= fields.keys() | computed


@cache
def _record_members(union: Any) -> list[Any]:
    return [member for member in get_args(stored_type(union)) if is_model(member) or dataclasses.is_dataclass(member)]


def _validate(hint: Any, data: bytes) -> Any:
    import pydantic

    try:
        return adapter(hint).validate_json(data)  # unlike `validate_python`, this lets strict models have dates
    except pydantic.ValidationError as error:
        raise InvalidFields(
            [
                ("".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in item["loc"]), item["msg"])
                for item in error.errors()[:MAX_REPORTED_ERRORS]
            ]
        ) from None


def with_full_path(error: msgspec.ValidationError) -> msgspec.ValidationError:
    """Join the path at which msgspec called `decode` with the paths that pydantic reported."""
    if not isinstance(error.__cause__, InvalidFields):
        return error
    root = str(error).removeprefix(str(error.__cause__)).removeprefix(" - at ").strip("`")
    return msgspec.ValidationError(error.__cause__.describe(root or "$"))


@cache
def _output_type(hint: Any, mode: Mode) -> Any:
    """Return a type that accepts the output for `hint`, with as few of the user's validators as possible."""
    import pydantic

    if isinstance(hint, Delegated):
        return _output_type(hint.hint, mode)
    origin, type_args = get_origin(hint), get_args(hint)
    if is_model(hint):
        if _has_custom_output(hint):
            return Any if mode == "check" else _check_aliases(hint, set())
        return annotate(Any, [pydantic.PlainValidator(partial(_construct, hint, mode))])
    if origin is Annotated:
        return _output_type(type_args[0], mode)  # values are encoded by their class, so the metadata had no effect
    if origin in (Union, UnionType) and needs_pydantic(hint):
        return annotate(Any, [pydantic.PlainValidator(partial(_decode_union, hint, mode))])
    return map_arguments(stored_type(hint), partial(_output_type, mode=mode))


def _check_aliases(hint: Any, seen: set[Any]) -> Any:
    """Return the hint, or raise `TypeError` if validating its output would silently ignore a renamed field."""
    for type_arg in get_args(hint):
        _check_aliases(type_arg, seen)
    if is_model(hint) and hint not in seen:
        seen.add(hint)
        for name, info in hint.model_fields.items():
            accepted = getattr(info.validation_alias, "choices", [info.validation_alias or name])
            accepted = [*accepted, name] if hint.model_config.get("validate_by_name") else accepted
            if not info.exclude and (key := info.serialization_alias or name) not in accepted:
                raise TypeError(f"{hint.__name__}.{name} is written as `{key}`, so it needs that validation alias too")
            _check_aliases(info.annotation, seen)
    return hint


def _has_custom_output(model: Any) -> bool:
    """Return whether the model's JSON is not just its fields, so that only its validators can convert it back."""
    decorators, config = model.__pydantic_decorators__, model.model_config
    return bool(
        model.__pydantic_root_model__
        or decorators.field_serializers
        or decorators.model_serializers
        or config.get("extra") == "allow"
        or any(name.startswith("ser_json_") or name in ("json_encoders", "use_enum_values") for name in config)
        or any(_has_serializer(info.rebuild_annotation()) for info in model.model_fields.values())
    )


def _has_serializer(hint: Any) -> bool:
    return derives_from(type(hint), *_SERIALIZERS) or any(map(_has_serializer, get_args(hint)))


def _construct(model: Any, mode: Mode, data: Any) -> Any:
    """Build a model from its output. An excluded field gets its default, or remains unset if it has none."""
    if not isinstance(data, dict):
        raise ValueError(f"expected an object for {model.__name__}")
    values = {}
    # Tags come first, or the wrong members of a recursive union would take exponential time to rule out.
    for name, info in sorted(
        model.model_fields.items(), key=lambda item: get_origin(item[1].annotation) is not Literal
    ):
        if (key := info.serialization_alias or name) in data:
            values[name] = decode(info.annotation, data[key], mode)
        elif info.is_required() and not info.exclude and not getattr(info, "exclude_if", None):
            raise ValueError(f"{model.__name__} is missing the field `{key}`")
    return model.model_construct(**values)


# --- encoding ---------------------------------------------------------------------------------


def encode_finite(value: Any, enc_hook: Callable[[Any], Any] | None, may_have_dataclasses: bool = True) -> bytes:
    """Encode a value as JSON. Raises `TypeError` for infinity and NaN, which msgspec would replace with null."""

    def skip_encoded(part: Any) -> Any:
        return (
            None
            if enc_hook is None or isinstance(part, msgspec.Raw) or is_from_pydantic(type(part))
            else enc_hook(part)
        )

    encoded = msgspec.json.encode(value, enc_hook=enc_hook)
    if may_have_dataclasses and b"{" in encoded and assign_defaults(value):
        encoded = msgspec.json.encode(value, enc_hook=enc_hook)
    if value is not None and (b"null" in encoded or b"Infinity" in encoded or b"NaN" in encoded):
        try:
            json.dumps(msgspec.to_builtins(value, str_keys=True, enc_hook=skip_encoded), allow_nan=False)
            msgspec.json.decode(encoded, type=msgspec.Raw)  # pydantic can write `Infinity`, which is not JSON
        except ValueError:
            raise TypeError("the value contains infinity or NaN, which JSON cannot represent: use None") from None
    return encoded


def encode_output(value: Any) -> msgspec.Raw:
    """Encode a value as pydantic does. This is an `enc_hook` for msgspec, and raises `TypeError` for other values."""
    cls: Any = type(value)
    if not is_from_pydantic(cls):
        raise TypeError(f"a {cls.__name__} cannot be encoded as JSON")
    return msgspec.Raw(adapter(cls).dump_json(value, by_alias=True))


def encode_result(value: Any) -> msgspec.Raw:
    """Encode like `encode_output`, but raise `TypeError` if infinity or NaN in a field would become null."""
    cls: Any = type(value)
    encoded = encode_output(value)
    if b"null" in (data := bytes(encoded)):
        dump = partial(adapter(cls).dump_python, value, by_alias=True, warnings=False)
        try:
            dumped = dump(mode="python")  # the other mode already has None in a field of type `Any`
        except TypeError:  # a set of models would become a set of dicts
            dumped = dump(mode="json")
        if _loses_float(dumped, json.loads(data)):
            raise TypeError(f"the {cls.__name__} contains infinity or NaN, which JSON cannot represent")
    return encoded


def _loses_float(dumped: Any, decoded: Any) -> bool:
    """Return whether infinity or NaN in `dumped` is None at the same position in `decoded`."""
    if isinstance(dumped, dict) and isinstance(decoded, dict):
        return any(map(_loses_float, dumped.values(), decoded.values()))
    if isinstance(dumped, set | frozenset) and isinstance(decoded, list):  # the order may differ
        return None in decoded and any(_loses_float(item, None) for item in dumped)
    if isinstance(dumped, Collection) and isinstance(decoded, list):
        return any(map(_loses_float, dumped, decoded))
    return decoded is None and isinstance(dumped, float) and not isfinite(dumped)


def encode_input(value: Any, omit_unset: bool = True) -> msgspec.Raw:
    """Encode an argument so that validation restores it. This is an `enc_hook` for msgspec.

    With `omit_unset`, a field that was left at its default remains unset, which a partial update relies on.

    Raises:
        TypeError: The value does not belong to pydantic.
        ValueError: The value is invalid, or validation would change it.
    """
    if not is_from_pydantic(type(value)):
        return encode_output(value)
    import pydantic_core

    cls: Any = type(value)
    plain = _as_input(value, omit_unset)
    problem = "validating it again gives a different value; its validators must accept their own results unchanged"
    # The other forms suit a model whose validators accept only what its serializers produce.
    dump = partial(adapter(cls).dump_json, value, by_alias=True, round_trip=True)
    for encode in (partial(pydantic_core.to_json, plain), partial(dump, exclude_unset=omit_unset), dump):
        try:
            if _validate(cls, data := encode()) == value:
                return msgspec.Raw(data)
        except ValueError as error:
            problem = str(error) if encode.func is pydantic_core.to_json else problem
    raise ValueError(f"the {cls.__name__} cannot be sent: {problem}")


def _as_input(value: Any, omit_unset: bool) -> Any:
    """Replace the models in a value with dicts of all their fields, and the secrets with their contents."""
    convert = partial(_as_input, omit_unset=omit_unset)
    if is_model(type(value)):
        return convert(value.root) if value.__pydantic_root_model__ else _input_fields(value, omit_unset)
    if derives_from(type(value), *_SECRETS):
        if (secret := value.get_secret_value()) in (_SECRET_MASK, _SECRET_MASK.encode()):
            raise ValueError("a secret that was read from an object is masked, and would overwrite the real one")
        return convert(secret)
    if isinstance(value, Mapping):
        return {key: convert(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [*map(convert, value)]
    if dataclasses.is_dataclass(value):
        return {field.name: convert(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return value


def _input_fields(instance: Any, omit_unset: bool) -> dict[str, Any]:
    fields = _as_input(instance.model_extra or {}, omit_unset)
    for name, info in type(instance).model_fields.items():
        if name not in vars(instance):
            continue
        value = vars(instance)[name]
        default = info.default_factory() if info.default_factory in (list, dict, set) else info.default
        # A constant is always sent, because it may be the tag that selects the member of a union.
        is_constant = get_origin(info.annotation) is Literal and len(get_args(info.annotation)) == 1
        if omit_unset and name not in instance.model_fields_set and value == default and not is_constant:
            continue
        *parents, key = input_path(type(instance), name)
        target = fields
        for parent in parents:
            target = target.setdefault(parent, {})
        target[key] = _as_input(value, omit_unset)
    return dict(fields)


def check_same_classes(sent: Any, received: Any) -> None:
    """Raise `ValueError` if decoding turned a model into another class, such as its base or a similar union member."""
    if not is_model(type(received)):
        received_parts = _parts(received)
        for key, part in _parts(sent).items():
            if key in received_parts:
                check_same_classes(part, received_parts[key])
    elif is_model(type(sent)) and type(sent) is not type(received) and sent != received:
        raise ValueError(
            f"{type(sent).__name__} would arrive as {type(received).__name__}: declare a union of the classes, "
            "and give each a different Literal field"
        )


def has_hidden_values(value: Any) -> bool:
    """Return whether a value contains a secret or an excluded field, which its output would not reveal."""
    cls: Any = type(value)
    if is_model(cls) and any(info.exclude or getattr(info, "exclude_if", None) for info in cls.model_fields.values()):
        return True
    return derives_from(cls, *_SECRETS) or any(map(has_hidden_values, _parts(value).values()))


def _parts(value: Any) -> Mapping[Any, Any]:
    """Return the items or fields of a value, by key, position or name."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple | set | frozenset):
        return dict(enumerate(value))
    if is_model(type(value)):
        return {**vars(value), **(value.model_extra or {})}
    if isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields_of(type(value))}
    return {}


# --- schemas ----------------------------------------------------------------------------------


def json_schemas(
    classes: list[type], inputs: Collection[Any], outputs: Collection[Any], taken_names: Collection[str]
) -> tuple[dict[type, dict[str, Any]], dict[str, Any]]:
    """Return the JSON schema of each class, and the OpenAPI components that they refer to.

    A class that is among both `inputs` and `outputs`, because a dataclass contains it, may have either form.

    Raises:
        TypeError: pydantic cannot describe a type.
    """
    import pydantic
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> Any:
            result = super().generate_inner(schema)
            if result.get("format") == "password":
                result.pop("writeOnly", None)  # responses do contain a secret's field, with a masked value
            return result

        def decimal_schema(self, schema: Any) -> Any:
            result = super().decimal_schema(schema)
            for choice in result.get("anyOf", ()):  # an argument is a number, or a string that contains one
                if choice.get("type") == "string":
                    choice.setdefault("pattern", _DECIMAL_PATTERN)
            return result

        def dict_schema(self, schema: Any) -> Any:
            # Keys are strings in JSON. For integers, pydantic would allow any string, and for an `IntEnum` none.
            result = super().dict_schema(schema)
            keys = schema.get("keys_schema", {})
            if keys.get("type") not in ("int", "enum", "literal"):
                return result
            keys = self.resolve_ref_schema(self.generate_inner(keys))
            if keys.get("type") == "integer":
                names = {"enum": [*map(str, keys["enum"])]} if "enum" in keys else {"pattern": "^-?[0-9]+$"}
                result["propertyNames"] = names
            return result

    requests: list[Any] = [(cls, "validation", adapter(cls)) for cls in classes if cls in inputs]
    requests += [(cls, "serialization", adapter(cls)) for cls in classes if cls in outputs or cls not in inputs]
    for prefix in ("", "pydantic."):
        template = f"#/components/schemas/{prefix}{{model}}"
        try:
            schemas, shared = pydantic.TypeAdapter.json_schemas(
                requests, ref_template=template, schema_generator=Generator
            )
        except pydantic.PydanticUserError as error:
            raise TypeError(f"a pydantic type cannot be represented in JSON: {error.message}") from error
        components = {prefix + name: schema for name, schema in shared.get("$defs", {}).items()}
        if components.keys().isdisjoint(taken_names):
            break
    described: dict[type, dict[str, Any]] = {}
    for (cls, _), schema in schemas.items():
        other = described.get(cls, schema)
        described[cls] = schema if other == schema else {"anyOf": [other, schema]}
    return described, components
