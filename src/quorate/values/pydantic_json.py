"""Validates JSON with pydantic's public `TypeAdapter`. pydantic is imported only once user code has used it.

msgspec parses arguments, keys and jobs, and passes the parts that belong to pydantic to this module. States and results
do not come here: they have been validated once, so their models are converted field by field, like dataclasses.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from functools import cache, lru_cache, partial
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec

from quorate.values.declared_types import (
    SECRET_MASK,
    SECRETS,
    UNDECLARED,
    DeclaredType,
    is_pydantic_class,
    is_record,
    json_names,
)
from quorate.values.models import (
    DEFAULTED_MEMBER,
    Delegated,
    aliased_type,
    config_of,
    derives_from,
    is_from_pydantic,
    is_json_alias,
    is_model,
    is_root_model,
    map_arguments,
)
from quorate.values.zoned_times import ZONED_PATTERN, parse_zoned

MAX_REPORTED_ERRORS: Final = 10
_OLDEST_PYDANTIC: Final = (2, 13)
_DECIMAL_PATTERN: Final = r"^[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,9})?$"


class InvalidFields(ValueError):
    """The errors that pydantic found in a value, without the input, which may be secret."""

    def __init__(self, errors: list[tuple[str, str]]) -> None:
        self.errors = errors
        """The path and the message of each error."""
        super().__init__(self.describe(""))

    def describe(self, root: str) -> str:
        return "; ".join(f"{text} - at `{root}{path}`" if root or path else text for path, text in self.errors)


@cache
def adapter(hint: Any) -> Any:
    """Return pydantic's `TypeAdapter` for an annotation or a `Delegated` class. Raises `TypeError`."""
    try:
        import pydantic
    except ImportError as error:  # The annotation may come from `annotated_types`.
        raise TypeError("this type needs pydantic 2.13 or newer: install it") from error
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _OLDEST_PYDANTIC:
        raise TypeError(f"this type needs pydantic 2.13 or newer, but {pydantic.VERSION} is installed: upgrade it")
    try:
        result = pydantic.TypeAdapter(hint.hint if isinstance(hint, Delegated) else hint)
        result.rebuild()  # The model may have `defer_build`.
    except (pydantic.PydanticUserError, pydantic.PydanticUndefinedAnnotation) as error:
        raise TypeError(error.message) from error
    return result


def needs_pydantic(hint: Any) -> bool:
    """Return whether only pydantic can validate the outermost layer of an annotation."""
    if isinstance(hint, Delegated):
        return True
    origin, type_args = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return any(is_from_pydantic(type(item)) for item in type_args[1:])
    if origin in (Union, UnionType):
        # msgspec cannot choose between a custom type and any other type.
        return len({*type_args} - {NoneType}) > 1 and any(map(needs_pydantic, type_args))
    return isinstance(hint, type) and is_pydantic_class(hint)


def json_type(hint: Any) -> Any:
    """Return the type that msgspec decodes for an annotation. Raises `TypeError` if pydantic does not support it."""
    if needs_pydantic(aliased := aliased_type(hint)):
        return json_type(aliased)
    if isinstance(hint, Delegated) or not needs_pydantic(hint):
        return Any if is_json_alias(hint) else map_arguments(hint, json_type)
    if any(part.cls is bytes for part in DeclaredType(hint).walk(into_models=False)):
        raise TypeError(f"{hint}: pydantic and Quorate encode bytes differently, so put the bytes in a model")
    return Delegated(getattr(hint, "__name__", "Union"), (), {"hint": hint})


def _validate(
    hint: Any,
    plain: Any,
    encode: Callable[[Any], Any] | None = json.dumps,
    *,
    extra: str | None = None,
    by_name: bool | None = None,
) -> Any:
    import pydantic

    try:
        if encode is not None:  # Unlike `validate_python`, this lets strict models have dates.
            return adapter(hint).validate_json(encode(plain), extra=extra, by_name=by_name)
        return adapter(hint).validate_python(plain, extra=extra)
    except pydantic.ValidationError as error:
        raise InvalidFields(
            [
                ("".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in item["loc"]), item["msg"])
                for item in error.errors()[:MAX_REPORTED_ERRORS]
            ]
        ) from None


def with_full_path(error: msgspec.ValidationError) -> msgspec.ValidationError:
    """Join the path at which msgspec called its hook with the paths that pydantic reported."""
    if not isinstance(error.__cause__, InvalidFields):
        return error
    root = str(error).removeprefix(str(error.__cause__)).removeprefix(" - at ").strip("`")
    return msgspec.ValidationError(error.__cause__.describe(root or "$"))


# --- arguments --------------------------------------------------------------------------------


def decode_argument(hint: Any, plain: Any, is_task: bool) -> Any:
    """Validate the parsed JSON of an argument, and refuse its unknown fields. Raises `ValueError`."""
    declared, sets_extra = _inspect_argument(hint)
    argument = _Argument(sets_extra)
    prepared = argument.prepare(plain, declared, "")
    encode = None if argument.has_zones else msgspec.json.encode
    value = _validate(hint, prepared, encode, extra=None if sets_extra else "forbid")
    if argument.has_defaulted:
        _unset_defaulted(value, plain, is_task)
    return value


@cache
def _inspect_argument(hint: Any) -> tuple[DeclaredType, bool]:
    declared = DeclaredType(hint)
    return declared, any(_accepts_extra(part.cls) for part in declared.walk())


@cache
def _accepts_extra(cls: Any) -> bool:
    return config_of(cls).get("extra") in ("ignore", "allow")


@lru_cache(maxsize=4096)
def _needs_preparation(declared: DeclaredType) -> bool:
    return any(
        part.cls is datetime
        or derives_from(part.cls, *SECRETS)
        or part.is_record
        or part.is_typed_dict
        or (part.is_union and dict in part.json_types)
        for part in declared.walk()
    )


@lru_cache(maxsize=4096)
def _names_by_key(cls: Any) -> dict[str, str]:
    return {key: name for name, key in json_names(cls).items()}


class _Argument:
    """Prepares the JSON of one argument for pydantic, which knows neither `DEFAULTED_MEMBER` nor named time zones."""

    def __init__(self, checks_unknown: bool) -> None:
        self._checks_unknown = checks_unknown
        """Set if a model declares `extra`, which pydantic's `extra="forbid"` would override."""
        self.has_zones = self.has_defaulted = False

    def prepare(self, plain: Any, declared: DeclaredType, path: str) -> Any:
        if declared.is_union:
            member = declared.member_for_json(plain)
            if member is None and self._checks_unknown and isinstance(plain, dict) and dict in declared.json_types:
                raise InvalidFields([(path, "Expected the Literal field that identifies a member of the union")])
            declared = member or UNDECLARED
        if declared.is_root_model:
            return self.prepare(plain, declared.fields["root"], path)
        if isinstance(plain, dict) and (declared.is_record or declared.is_typed_dict):
            return self._prepare_record(plain, declared, path)
        if isinstance(plain, dict) and declared.args:
            return {
                self.prepare(key, declared.key_type, path): self.prepare(item, item_type, f"{path}.{key[:100]}")
                for key, item, item_type in declared.parts(plain)
            }
        if isinstance(plain, list) and (declared.args or declared.fields):
            return [
                self.prepare(item, item_type, f"{path}[{index}]") for index, item, item_type in declared.parts(plain)
            ]
        if plain == SECRET_MASK and derives_from(declared.cls, *SECRETS):
            raise InvalidFields([(path, "The secret is masked, and would overwrite the real one")])
        if declared.cls is datetime and (zoned := parse_zoned(plain)) is not plain:
            if declared.config.get("strict"):  # Its other fields accept text only directly from JSON.
                raise InvalidFields([(path, "A strict model cannot take a named time zone: use UTC or an offset")])
            self.has_zones = True
            return zoned
        return plain

    def _prepare_record(self, plain: dict[str, Any], declared: DeclaredType, path: str) -> dict[str, Any]:
        cls, names, prepared = declared.cls, _names_by_key(declared.cls), {}
        for key, item in plain.items():
            name = names.get(key)
            if name is None:
                if key == DEFAULTED_MEMBER and is_model(cls):
                    self.has_defaulted = True
                    continue
                # pydantic 2.13 drops a field's name in place of its alias, even with `extra="forbid"`.
                is_name = key in declared.fields
                accepts_names = config_of(cls).get("validate_by_name", config_of(cls).get("populate_by_name"))
                if is_name and accepts_names and json_names(cls)[key] not in plain:
                    name = key
                elif (is_name or self._checks_unknown) and not _accepts_extra(cls):
                    raise InvalidFields([(f"{path}.{key[:100]}", "Extra inputs are not permitted")])
            is_prepared = name is None or not _needs_preparation(field := declared.fields[name])
            prepared[key] = item if is_prepared else self.prepare(item, field, f"{path}.{key}")
        return prepared


def _unset_defaulted(value: Any, plain: Any, is_trusted: bool) -> None:
    """Remove the fields that `DEFAULTED_MEMBER` names from the `model_fields_set` of each model in a value.

    Unless the sender `is_trusted`, a field stays set if its value differs from the one that omitting it would give.
    """
    cls: Any = type(value)
    if is_root_model(cls):
        _unset_defaulted(value.root, plain, is_trusted)
    elif isinstance(value, list | tuple) and isinstance(plain, list):
        for part, item in zip(value, plain, strict=False):
            _unset_defaulted(part, item, is_trusted)
    elif isinstance(value, dict) and isinstance(plain, dict):
        for (key, part), item in zip(value.items(), plain.values(), strict=False):
            _unset_defaulted(part, plain.get(key, item), is_trusted)
    elif is_record(cls) and isinstance(plain, dict):
        claimed = str(plain.get(DEFAULTED_MEMBER, "")).split() if is_model(cls) else []
        for name, part, _ in UNDECLARED.parts(value):
            _unset_defaulted(part, plain.get(json_names(cls).get(name)), is_trusted)
            if name in claimed and (
                is_trusted
                or part == cls.model_fields[name].get_default(call_default_factory=True, validated_data=vars(value))
            ):
                value.model_fields_set.discard(name)


# --- keys, jobs and configuration -------------------------------------------------------------


def encode_stored(value: Any) -> Any:
    """Return the parsed JSON of a model, including its secrets. Raises `ValueError` if reading it would change it."""
    cls: Any = type(value)
    dump = partial(adapter(cls).dump_python, value, by_alias=True, round_trip=True, warnings=False)
    plain = dump(mode="json")
    if SECRET_MASK in json.dumps(plain):
        plain = _unmask(plain, dump(mode="python"))
    try:
        if _validate(cls, plain) == value:
            return plain
        problem = "reading it would give a different value"
    except InvalidFields as error:
        problem = str(error)
    raise ValueError(
        f"the {cls.__name__} cannot be stored: {problem}; a model must validate its own JSON unchanged, so check for "
        "excluded fields, custom serializers, different aliases for input and output, and validators that change values"
    )


def _unmask(plain: Any, dumped: Any) -> Any:
    """Replace the masks in parsed JSON with the secrets that `dumped` has at the same positions."""
    if isinstance(plain, dict) and isinstance(dumped, dict):
        return dict(zip(plain, map(_unmask, plain.values(), dumped.values(), strict=False), strict=False))
    if isinstance(plain, list) and isinstance(dumped, list | tuple):
        return [*map(_unmask, plain, dumped, strict=False)]
    if plain == SECRET_MASK and derives_from(type(dumped), *SECRETS):
        return adapter(Any).dump_python(dumped.get_secret_value(), mode="json")
    return plain


def decode_stored(hint: Any, plain: Any) -> Any:
    """Validate the parsed JSON of a key or a job. Raises `ValueError`, also if several models of a union match it.

    A field's name is accepted in place of its alias, because the value may have been stored before the alias was added.
    """
    hint = hint.hint if isinstance(hint, Delegated) else hint
    matches = []
    if get_origin(hint) in (Union, UnionType):  # pydantic alone would choose the first model that accepts the fields.
        for model in filter(is_model, get_args(hint)):
            if isinstance(plain, dict) and plain.keys() == {*json_names(model).values()}:
                with suppress(InvalidFields):
                    matches.append(_validate(model, plain))
    if len(matches) > 1:  # Validation coerces values, but only a model that writes this JSON can have stored it.
        matches = [match for match in matches if _is_stored_as(match, plain)] or matches
    if len(matches) > 1:
        names = " or ".join(type(match).__name__ for match in matches)
        raise ValueError(f"the value could be {names}: give each class a different Literal field")
    return matches[0] if matches else _validate(hint, plain, by_name=True)


def _is_stored_as(value: Any, plain: Any) -> bool:
    try:
        return json.dumps(encode_stored(value), sort_keys=True) == json.dumps(plain, sort_keys=True)  # 1 is not 1.0
    except ValueError:
        return True  # It cannot be ruled out.


def ignored_members(cls: Any, members: dict[str, Any]) -> list[str]:
    """Return the members of a stored JSON object that a pydantic class neither reads nor converts in a validator."""
    import pydantic

    try:
        adapter(cls).validate_json(json.dumps(members), extra="forbid", by_name=True)
    except pydantic.ValidationError as error:
        unknown = ("extra_forbidden", "unexpected_keyword_argument")
        return [str(item["loc"][0]) for item in error.errors() if item["type"] in unknown and len(item["loc"]) == 1]
    return []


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
