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

import copy
import dataclasses
import json
from collections import deque
from collections.abc import Callable, Collection, Mapping, Set
from contextlib import suppress
from functools import cache, cached_property, lru_cache, partial
from math import isfinite
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from quorate._stored_names import stored_as
from quorate.common.serialization import copies
from quorate.common.serialization.declared_types import SECRETS, UNDECLARED, DeclaredType
from quorate.common.serialization.json_members import assign_defaults
from quorate.common.serialization.models import (
    DEFAULTED_MEMBER,
    Delegated,
    add_defaulted,
    aliased_type,
    annotate,
    blank_model,
    derives_from,
    input_path,
    is_from_pydantic,
    is_json_alias,
    is_model,
    map_arguments,
    stored_type,
)
from quorate.common.serialization.pydantic_schemas import (
    Rules,
    adapter,
    check_pydantic,
    has_custom_serializers,
    has_serializer,
    paired_models,
    run_post_init,
    serializer,
    skipped_validators,
    validator,
)
from quorate.common.serialization.type_codecs import sorted_items
from quorate.common.serialization.zoned_times import ZONED_PATTERN, format_zoned, is_zoned, may_have_zones
from quorate.objects.model.base import ObjectBase, UnsupportedOperation

Mode = Literal["input", "task", "stored", "output", "check"]
"""How JSON is decoded: by one of the `Rules`, or to `check` on the server that a result has the declared type."""

MAX_REPORTED_ERRORS: Final = 10
_DECIMAL_PATTERN: Final = r"^[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,9})?$"
_SECRET_MASK: Final = "**********"
_MASKED: Final = "a secret that was read from an object is masked, and would overwrite the real one"
NOT_FINITE: Final = "the value contains infinity or NaN, which JSON cannot represent: use None"
UNCHECKED: Final = object()
"""The result of `check` for a model whose serializers decide what clients receive."""


@stored_as("InvalidFields")
class InvalidFields(ValueError):
    """The errors that pydantic found in a value, without the input, which may be secret."""

    def __init__(self, errors: list[tuple[str, str]]) -> None:
        self.errors = errors
        """The path and the message of each error."""
        super().__init__(self.describe(""))

    def describe(self, root: str) -> str:
        return "; ".join(f"{text} - at `{root}{path}`" if root or path else text for path, text in self.errors)


@stored_as("AmbiguousUnion")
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


is_pydantic_class: Final[Callable[[Any], bool]] = lru_cache(maxsize=4096)(needs_pydantic)


def json_type(hint: Any) -> Any:
    """Return the type that msgspec decodes for an annotation. Raises `TypeError` if pydantic does not support it."""
    if needs_pydantic(aliased := aliased_type(hint)):
        return json_type(aliased)
    if isinstance(hint, Delegated) or not needs_pydantic(hint):
        return Any if is_json_alias(hint) else map_arguments(hint, json_type)
    check_pydantic()
    if _has_bytes(DeclaredType(hint)):
        raise TypeError(f"{hint}: pydantic and Quorate encode bytes differently, so put the bytes in a model")
    return Delegated(getattr(hint, "__name__", "Union"), (), {"hint": hint})


def _has_bytes(declared: DeclaredType, parents: tuple[Any, ...] = ()) -> bool:
    if needs_pydantic(declared.cls) or declared.hint in parents:
        return False
    parts = [*declared.args, *declared.fields.values()]
    return declared.cls is bytes or any(_has_bytes(part, (*parents, declared.hint)) for part in parts)


# --- decoding ---------------------------------------------------------------------------------


def decode(hint: Any, value: Any, mode: Mode) -> Any:
    """Convert parsed JSON to an annotation or a `Delegated` class. Raises `InvalidFields`."""
    data = json.dumps(value).encode()  # A key or a job may contain infinity, which msgspec would turn into null.
    if mode == "input" or mode == "task" or mode == "stored":
        decoded = _validate(hint, data, mode)
        if mode != "stored" and _SECRET_MASK.encode() in data and any(map(_is_masked, copies.walk(decoded))):
            raise InvalidFields([("", _MASKED)])
        return decoded
    decoded = _validate(_output_type(hint, mode), data, "output")
    if mode == "output":
        copies.mark_hidden_fields(decoded, hint)
    for model, members in paired_models(decoded, value) if mode == "output" and _has_computed_fields(hint) else ():
        _keep_computed_fields(model, members)
    return decoded


@cache
def _has_computed_fields(hint: Any) -> bool:
    return any(_computed_from_hidden(part.cls) for part in DeclaredType(hint).walk())


@cache
def _computed_from_hidden(cls: Any) -> dict[str, Any]:
    """Return the type of each computed field of a model whose output may lack the inputs for them."""
    from pydantic_core import PydanticUndefined

    types = {}
    if is_model(cls) and (
        DeclaredType(cls).has_hidden_parts or cls.__private_attributes__ or _contains_custom_output(cls)
    ):
        for name, info in cls.model_computed_fields.items():
            types[name] = info.return_type
            if info.return_type is PydanticUndefined:
                getter = getattr(info.wrapped_property, "fget", None) or info.wrapped_property.func
                types[name] = get_type_hints(getter, None, {cls.__name__: cls})["return"]
    return types


def _keep_computed_fields(model: Any, members: dict[str, Any]) -> None:
    """Give a client's copy the server's value of each computed field for which it would compute another."""
    cls: Any = type(model)
    for name, hint in _computed_from_hidden(cls).items():
        info = cls.model_computed_fields[name]
        if (key := info.alias or name) not in members:
            continue
        with suppress(Exception):  # The property may fail without the hidden values.
            if json.loads(serializer(cls).to_json(model, include={name}, by_alias=True))[key] == members[key]:
                continue
        received = decode(hint, members[key], "output")
        if isinstance(info.wrapped_property, cached_property):
            vars(model)[name] = received
        else:
            _prefer_received(cls, name)
            mark = copies.mark_of(model)
            mark.computed, mark.fields = {**getattr(mark, "computed", {}), name: received}, copy.deepcopy(vars(model))


@cache
def _prefer_received(cls: Any, name: str) -> None:
    """Wrap a property, because an instance cannot override it. It is unchanged for all but a client's copies."""
    original = cls.model_computed_fields[name].wrapped_property

    def get(model: Any) -> Any:
        mark = model.model_fields_set
        if name in getattr(mark, "computed", ()):
            if mark.fields.items() <= vars(model).items():
                return mark.computed[name]
            raise ValueError(
                f"{cls.__name__}.{name} depends on hidden values, and this copy has changed since the server computed "
                f"it: read it again, or create a new {cls.__name__}"
            )
        return original.__get__(model)

    setattr(cls, name, original.getter(get))


def _is_masked(value: Any) -> bool:
    return derives_from(type(value), *SECRETS) and value.get_secret_value() in (_SECRET_MASK, _SECRET_MASK.encode())


def decode_stored(hint: Any, value: Any) -> Any:
    """Convert the parsed JSON of a key or a job. Unlike an argument, it has every field of its model."""
    hint = hint.hint if isinstance(hint, Delegated) else hint
    return (
        _decode_union(hint, "stored", value)
        if get_origin(hint) in (Union, UnionType)
        else decode(hint, value, "stored")
    )


def _decode_union(hint: Any, mode: Mode, value: Any) -> Any:
    """Convert parsed JSON to the member of a union that would be encoded as it, or else let pydantic choose one.

    pydantic alone would choose the first of several members that accept the same fields.

    Raises:
        AmbiguousUnion: Several members match equally well.
    """
    identical, same_fields = [], []
    for member in _record_members(hint) if isinstance(value, dict) else ():
        if mode != "stored" and not _can_write_keys(member, value.keys()):
            continue  # decoding every member of a recursive union would take exponential time
        try:
            if mode == "stored":
                encoded = bytes(encode_input(candidate := decode(member, value, mode), is_argument=False))
            else:
                candidate = decode(member, value, "output")
                encoded = serializer(member).to_json(candidate, by_alias=True, warnings=False)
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
        return UNCHECKED if mode == "check" and _contains_custom_output(matches[0].__class__) else matches[0]
    if mode == "check":
        hint = map_arguments(stored_type(hint), partial(_output_type, mode=mode))
    hint = _check_aliases(hint, set()) if mode == "output" else hint
    return _validate(hint, json.dumps(value).encode(), "stored" if mode == "stored" else "output")


def _can_write_keys(member: Any, keys: Set[str]) -> bool:
    """Return whether the output of a union's member may have exactly these keys."""
    if not is_model(member) or has_custom_output(member):  # only its serializers know the keys
        return True
    fields = {info.serialization_alias or name: info for name, info in member.model_fields.items() if not info.exclude}
    computed = {info.alias or name for name, info in member.model_computed_fields.items()}
    required = {key for key, info in fields.items() if not info.exclude_if}
    return required <= keys <= fields.keys() | computed


@cache
def _record_members(union: Any) -> list[Any]:
    return [member for member in get_args(stored_type(union)) if is_model(member) or dataclasses.is_dataclass(member)]


def _validate(hint: Any, data: bytes, rules: Rules) -> Any:
    import pydantic

    try:
        # Unlike `validate_python`, this lets strict models have dates.
        return validator(hint, rules, may_have_zones(data), DEFAULTED_MEMBER.encode() in data).validate_json(data)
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
    if mode == "check" and (
        has_custom_output(hint)
        if is_model(hint)
        else hasattr(hint, "__dataclass_fields__") and _contains_custom_output(hint)
    ):
        return annotate(Any, [pydantic.PlainValidator(lambda value: UNCHECKED)])
    if is_model(hint):
        if has_custom_output(hint):
            return annotate(Any, [pydantic.PlainValidator(partial(_decode_custom, _check_aliases(hint, set())))])
        return annotate(Any, [pydantic.PlainValidator(partial(_construct, hint, mode))])
    if origin is Annotated:
        return _output_type(type_args[0], mode)  # values are encoded by their class, so the metadata had no effect
    if origin in (Union, UnionType) and needs_pydantic(hint):
        return annotate(Any, [pydantic.PlainValidator(partial(_decode_union, hint, mode))])
    return map_arguments(stored_type(hint), partial(_output_type, mode=mode))


def _decode_custom(model: Any, value: Any) -> Any:
    """Decode the output of a model that has serializers. Its validators run only if they are needed to reverse them."""
    data = json.dumps(value).encode()
    attempts: tuple[Rules, ...] = ("types", "parsers")
    for rules in attempts:
        if skipped_validators(model, rules) == skipped_validators(model, "output"):
            break
        with suppress(ValueError):
            candidate = _validate(model, data, rules)
            if _agrees(json.loads(serializer(model).to_json(candidate, by_alias=True, warnings=False)), value):
                return candidate
    try:
        return _validate(model, data, "output")
    except InvalidFields as error:
        if not copies.serialized_fields(model):
            raise
        raise ValueError(
            f"{error}; if a serializer of {model.__name__} writes this form, add a `before` validator that reverses "
            "it, or format the value in a @computed_field instead"
        ) from None


def _agrees(first: Any, second: Any) -> bool:
    """Return whether two JSON documents are equal, apart from the members that only one release has."""
    if isinstance(first, dict) and isinstance(second, dict):
        shared = first.keys() & second.keys()
        return len(shared) == min(len(first), len(second)) and all(_agrees(first[key], second[key]) for key in shared)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(_agrees, first, second))
    return bool(first == second)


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


@cache
def _contains_custom_output(cls: Any) -> bool:
    return any(
        hasattr(part.cls, "__pydantic_decorators__") and has_custom_output(part.cls)
        for part in DeclaredType(cls).walk()
    )


@cache
def has_custom_output(model: Any) -> bool:
    """Return whether the model's JSON is not just its fields, so that only its validators can convert it back."""
    decorators, config = (
        model.__pydantic_decorators__,
        model.model_config if is_model(model) else model.__pydantic_config__,
    )
    return bool(
        getattr(model, "__pydantic_root_model__", False)
        or decorators.field_serializers
        or decorators.model_serializers
        or config.get("extra") == "allow"
        or any(name.startswith("ser_json_") or name in ("json_encoders", "use_enum_values") for name in config)
        or any(has_serializer(info.rebuild_annotation()) for info in model.__pydantic_fields__.values())
        # These classes have no configuration of their own, so the model's generator renames their fields too.
        or (
            config.get("alias_generator")
            and any(part.fields and not is_model(part.cls) for part in DeclaredType(model).walk())
        )
    )


def check_not_renamed(missing: str, unknown: Collection[str]) -> None:
    """Raise `msgspec.ValidationError` if the default of a missing field might replace a value under another name."""
    if unknown:
        raise msgspec.ValidationError(
            f"the field `{missing}` is missing, and may have been renamed to `{min(unknown)}`"
        )


def _construct(model: Any, mode: Mode, data: Any) -> Any:
    """Build a model from its output. An excluded field gets its default, or remains unset if it has none."""
    if not isinstance(data, dict):
        raise ValueError(f"expected an object for {model.__name__}")
    values = {}
    for name, info in _fields_with_tags_first(model):
        if (key := info.serialization_alias or name) in data:
            item = data[key]
            is_exact = type(item) is info.annotation or (item is None and _is_optional(info.annotation))
            values[name] = item if is_exact else decode(info.annotation, item, mode)
        elif info.is_required() and not info.exclude and not info.exclude_if:
            raise ValueError(f"{model.__name__} is missing the field `{key}`")
        elif not info.exclude and not info.exclude_if:
            check_not_renamed(key, data.keys() - copies.output_keys(model))
    if mode == "check" and (unknown := data.keys() - copies.output_keys(model)):
        raise ValueError(f"{model.__name__} has no field `{min(unknown)}`")
    instance = blank_model(model)  # `model_construct` would let `model_post_init` refuse or change the values
    instance.model_fields_set.intersection_update(values)
    fields = vars(instance)
    for name, info in model.__pydantic_fields__.items():
        if name in values:
            fields[name] = values[name]
        elif not info.is_required():
            fields[name] = info.get_default(call_default_factory=True, validated_data=fields)
    return run_post_init(instance)


@cache
def _is_optional(hint: Any) -> bool:
    return get_origin(hint) in (Union, UnionType) and NoneType in get_args(hint)


@cache
def _fields_with_tags_first(model: Any) -> list[tuple[str, Any]]:
    """In another order, the wrong members of a recursive union would take exponential time to rule out."""
    return sorted(model.model_fields.items(), key=lambda item: get_origin(item[1].annotation) is not Literal)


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
            raise TypeError(NOT_FINITE) from None
    return encoded


def encode_outbound(body: Any) -> bytes:
    """Encode the body of an HTTP request to another system. Raises `TypeError` if it would reveal a hidden field."""
    encoded = encode_finite(body, partial(encode_result, with_zones=False))
    values = [body]
    while values:
        cls: Any = type(value := values.pop())
        # msgspec encodes every dataclass itself, even one of pydantic.
        for name, part, declared in () if is_model(cls) else UNDECLARED.parts(value):
            if declared.is_excluded or name in copies.serialized_fields(cls):
                raise UnsupportedOperation(
                    f"{cls.__name__}.{name}: in the body of a request, `exclude` and serializers take effect only in a "
                    "pydantic BaseModel"
                )
            values.append(part)
    return encoded


def encode_output(value: Any, with_zones: bool = True) -> msgspec.Raw:
    """Encode a value as pydantic does. This is an `enc_hook` for msgspec, and raises `TypeError` for other values."""
    cls: Any = type(value)
    if not is_pydantic_class(cls):
        raise TypeError(f"a {cls.__name__} cannot be encoded as JSON")
    return msgspec.Raw((serializer(cls) if with_zones else adapter(cls).serializer).to_json(value, by_alias=True))


def encode_result(value: Any, with_zones: bool = True) -> msgspec.Raw:
    """Encode like `encode_output`, but raise `TypeError` if infinity or NaN in a field would become null."""
    cls: Any = type(value)
    encoded = encode_output(value, with_zones)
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


def encode_input(value: Any, is_argument: bool = True) -> msgspec.Raw:
    """Encode an argument so that validation restores it. This is an `enc_hook` for msgspec.

    In an argument, a field that was left at its default remains unset, which a partial update relies on. A key or a job
    has every field, and only the offsets of its times, because any program may read it.

    Raises:
        TypeError: The value does not belong to pydantic.
        ValueError: The value is invalid, or validation would change it.
    """
    if not needs_pydantic(type(value)):
        return encode_output(value)
    import pydantic_core

    cls: Any = type(value)
    plain = _as_input(value, is_argument)
    problem = "validating it again gives a different value; its validators must accept their own results unchanged"
    # The other forms suit a model whose validators accept only what its serializers produce.
    dump = partial(
        (serializer(cls) if is_argument else adapter(cls).serializer).to_json, value, by_alias=True, round_trip=True
    )
    dump_all = partial(_dump_with_defaulted, value, dump) if is_argument else dump
    for encode in (partial(pydantic_core.to_json, plain), partial(dump, exclude_unset=is_argument), dump_all):
        try:
            if _validate(cls, data := encode(), "input" if is_argument else "stored") == value:
                return msgspec.Raw(data)
        except ValueError as error:
            problem = str(error) if encode.func is pydantic_core.to_json else problem
    if "isoformat" in problem and any(map(is_zoned, copies.walk(value))):
        problem += "; a time with a ZoneInfo is sent as RFC 9557 text, so leave its parsing to pydantic"
    raise ValueError(f"the {cls.__name__} cannot be sent: {problem}")


def _dump_with_defaulted(value: Any, dump: Callable[[], bytes]) -> bytes:
    for model, members in paired_models(value, plain := json.loads(dump())):
        if unset := type(model).model_fields.keys() - model.model_fields_set:
            members[DEFAULTED_MEMBER] = " ".join(sorted(unset))
    return json.dumps(plain).encode()


def _as_input(value: Any, is_argument: bool) -> Any:
    """Replace the models in a value with dicts of all their fields, and the secrets with their contents."""
    convert = partial(_as_input, is_argument=is_argument)
    if is_argument:
        copies.check_sendable(value)
    if is_model(type(value)):
        return convert(value.root) if value.__pydantic_root_model__ else _input_fields(value, is_argument)
    if derives_from(type(value), *SECRETS):
        if _is_masked(value):
            raise ValueError(_MASKED)
        return convert(value.get_secret_value())
    if isinstance(value, Mapping):
        return {convert(key) if is_zoned(key) else key: convert(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return sorted_items([*map(convert, value)], repr)
    if isinstance(value, list | tuple | deque):
        return [*map(convert, value)]
    if dataclasses.is_dataclass(value):
        aliases = {name: info.validation_alias for name, info in getattr(value, "__pydantic_fields__", {}).items()}
        names = {name: alias for name, alias in aliases.items() if isinstance(alias, str)}
        return {names.get(name, name): convert(part) for name, part, _ in UNDECLARED.parts(value)}
    return format_zoned(value) if is_argument and is_zoned(value) else value


def _input_fields(instance: Any, is_argument: bool) -> dict[str, Any]:
    fields = _as_input(instance.model_extra or {}, is_argument)
    for name, info in type(instance).model_fields.items():
        if name not in vars(instance):
            continue
        value = vars(instance)[name]
        default = info.default_factory() if info.default_factory in (list, dict, set) else info.default
        # A constant is always sent, because it may be the tag that selects the member of a union.
        is_constant = get_origin(info.annotation) is Literal and len(get_args(info.annotation)) == 1
        if is_argument and name not in instance.model_fields_set and not is_constant:
            if value == default:
                continue
            add_defaulted(fields, name)  # The receiver's factory could return another value.
        _put_at(fields, input_path(type(instance), name), _as_input(value, is_argument))
    return dict(fields)


def _put_at(container: Any, path: list[str | int], value: Any) -> Any:
    """Return the container, or a new one for None, with a value at the keys and list positions of an `AliasPath`."""
    if not path:
        return value
    key, *rest = path
    if container is None:
        container = [] if isinstance(key, int) else {}
    if isinstance(key, int):
        container += [None] * (max(key + 1, -key) - len(container))
    else:
        container.setdefault(key, None)
    container[key] = _put_at(container[key], rest, value)
    return container


def has_hidden_values(value: Any) -> bool:
    """Return whether a value contains a secret or an excluded field, which its output would not reveal."""
    if value is None or isinstance(value, str | int | float):
        return False
    if derives_from(type(value), *SECRETS) or (is_model(type(value)) and has_hidden_values(value.model_extra)):
        return True
    parts = UNDECLARED.parts(vars(value) if isinstance(value, ObjectBase) else value)
    return any(declared.is_excluded or has_hidden_values(part) for _, part, declared in parts)


def may_mask_values(value: Any) -> bool:
    """Return whether a value has hidden values, or a model whose serializers may mask some."""
    return has_hidden_values(value) or any(has_custom_serializers(part.__class__) for part in copies.walk(value))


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

    parts = [part.cls for cls in classes if cls in inputs for part in DeclaredType(cls).walk()]
    closed_models = {cls for cls in parts if is_model(cls) and not cls.model_config.get("extra")}

    class Generator(GenerateJsonSchema):
        def generate_inner(self, schema: Any) -> Any:
            result = super().generate_inner(schema)
            if result.get("format") == "password":
                result.pop("writeOnly", None)  # responses do contain a secret's field, with a masked value
            return result

        def model_schema(self, schema: Any) -> Any:
            result = super().model_schema(schema)
            if "properties" in result and schema["cls"] in closed_models:
                result["additionalProperties"] = False
            return result

        def datetime_schema(self, schema: Any) -> Any:
            result = super().datetime_schema(schema)
            zoned = {"type": "string", "pattern": ZONED_PATTERN, "description": "RFC 9557, with a time zone"}
            return result if self.mode == "validation" else {"anyOf": [result, zoned]}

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
