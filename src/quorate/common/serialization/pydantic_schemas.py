"""Builds pydantic validators and serializers that follow Quorate's rules, without changing the user's classes.

Each is compiled from an edited copy of the type's core schema, so the rules apply at every depth and in every union.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import cache, partial
from typing import Any, Final, Literal, cast, get_args

from quorate.common.serialization.declared_types import UNDECLARED, DeclaredType, is_record
from quorate.common.serialization.models import DEFAULTED_MEMBER, Delegated, annotate, derives_from, is_model
from quorate.common.serialization.schema import CONSTRAINT_NAMES
from quorate.common.serialization.type_codecs import sorted_items
from quorate.common.serialization.zoned_times import format_zoned, is_zoned, parse_zoned

Rules = Literal["input", "task", "stored", "output", "parsers", "types"]
"""How JSON is validated.

- `input`: Unknown fields are refused.
- `task`: Like `input`, but times are not compared with the clock again, and `DEFAULTED_MEMBER` is trusted.
- `stored`: A key or a job follows the rules of its model.
- `output`: Constraints do not apply, and only those validators run that may reverse a serializer.
- `parsers`: Like `output`, but without the validators that run after a value has its type.
- `types`: Neither constraints nor validators apply.
"""

_Node = dict[str, Any]
_OPAQUE_KEYS: Final = ("metadata", "default", "config", "serialization", "expected", "members", "custom_error_context")
_CONSTRAINT_KEYS: Final = frozenset(
    {*CONSTRAINT_NAMES, "max_digits", "decimal_places", "now_op", "tz_constraint", "version"}
    | {"to_lower", "to_upper", "strip_whitespace"}
)


@cache
def check_pydantic() -> None:
    """Raise `TypeError` unless the installed pydantic follows edited schemas.

    This tests the behavior and not the version, because `_use_prebuilt` is undocumented and may lose its effect.
    """
    version = "none"
    with suppress(ImportError, TypeError, AttributeError):
        import pydantic

        version = pydantic.VERSION
        from pydantic_core import SchemaSerializer, SchemaValidator

        schema = _edit(
            pydantic.create_model("Probe", value=(int, 0)).__pydantic_core_schema__,
            lambda node: (
                node | {"validation_alias": "in", "serialization_alias": "out"}
                if node["type"] == "model-field"
                else node
            ),
        )
        probe = SchemaValidator(schema, _use_prebuilt=False).validate_json('{"in":1}')
        if SchemaSerializer(schema, _use_prebuilt=False).to_json(probe, by_alias=True) == b'{"out":1}':
            return
    raise TypeError(
        f"this type needs a supported version of pydantic (installed: {version}): install pydantic 2.13 or newer, or "
        "upgrade Quorate if you already have"
    )


@cache
def adapter(hint: Any) -> Any:
    """Return pydantic's `TypeAdapter` for an annotation or a `Delegated` class."""
    check_pydantic()
    import pydantic

    try:
        result = pydantic.TypeAdapter(hint.hint if isinstance(hint, Delegated) else hint)
        result.rebuild()  # The model may have `defer_build`.
    except (pydantic.PydanticUserError, pydantic.PydanticUndefinedAnnotation) as error:
        raise TypeError(error.message) from error
    return result


@cache
def validator(hint: Any, rules: Rules, has_zones: bool, has_defaulted: bool = False) -> Any:
    """Return the `SchemaValidator` for the JSON of an annotation or a `Delegated` class."""
    from pydantic_core import SchemaValidator

    schema = adapter(hint).core_schema
    if rules == "input":
        schema = _edit(schema, _forbid_unknown_fields)
    elif rules == "task":
        schema = _edit(_edit(schema, _forbid_unknown_fields), _ignore_clock)
    elif rules != "stored":
        schema = _edit(schema, partial(_accept_output, skipped_validators(hint, rules)))
    if has_defaulted and rules in ("input", "task"):
        schema = _edit(schema, partial(_read_defaulted, rules == "task"))
    if has_zones:
        schema = _edit(schema, _read_zones)
    return SchemaValidator(schema, _use_prebuilt=False)  # The prebuilt validators are those of the unedited classes.


@cache
def serializer(hint: Any) -> Any:
    """Return the `SchemaSerializer` that writes time zones and sorts sets."""
    from pydantic_core import SchemaSerializer

    config = {name: value for name, value in getattr(hint, "model_config", {}).items() if name.startswith("ser_json_")}
    return SchemaSerializer(_edit(adapter(hint).core_schema, _write_exactly), cast(Any, config), _use_prebuilt=False)


def _edit(schema: Any, edit_node: Callable[[_Node], _Node]) -> Any:
    """Copy a core schema, and pass each copied node to `edit_node`, innermost first."""
    if type(schema) in (list, tuple):
        return type(schema)(_edit(item, edit_node) for item in schema)
    if not isinstance(schema, dict):
        return schema
    if not isinstance(schema.get("type"), str):  # fields by name, or the members of a union by tag
        return {key: _edit(item, edit_node) for key, item in schema.items()}
    return edit_node({key: item if key in _OPAQUE_KEYS else _edit(item, edit_node) for key, item in schema.items()})


def _ignore_clock(node: _Node) -> _Node:
    node.pop("now_op", None)
    return node


def _forbid_unknown_fields(node: _Node) -> _Node:
    from pydantic_core import core_schema

    if node["type"] not in ("model", "dataclass", "typed-dict"):
        return node
    # The node's own `config` may be inherited from an enclosing model.
    cls: Any = node.get("cls")
    config = cls.model_config if is_model(cls) else getattr(cls, "__pydantic_config__", {})
    if config.get("extra") in ("ignore", "allow") or "extras_schema" in node:
        return node
    node.pop("extra_behavior", None)
    node["config"] = {**node.get("config", {}), "extra_fields_behavior": "forbid"}
    aliases = [info.validation_alias or name for name, info in getattr(cls, "__pydantic_fields__", {}).items()]
    paths = [getattr(choice, "path", [choice]) for alias in aliases for choice in getattr(alias, "choices", [alias])]
    if node["type"] == "model" and not node.get("root_model") and not node["config"].get("validate_by_name"):
        _forbid_names(node, cls.__pydantic_fields__.keys() - {path[0] for path in paths})
    if any(len(path) > 1 for path in paths):
        node["schema"] = core_schema.no_info_before_validator_function(
            partial(_check_alias_paths, paths), node["schema"]
        )
    return node


def _forbid_names(node: _Node, names: set[str]) -> None:
    """Refuse the members that have a field's name in place of its alias, which pydantic 2.13 and 2.14.0 would drop."""
    from pydantic_core import PydanticKnownError, PydanticOmit, core_schema

    def refuse(value: Any) -> None:
        raise PydanticOmit() if value is ... else PydanticKnownError("extra_forbidden")

    while "schema" in node:  # Model validators wrap the fields.
        node = node["schema"]
    absent = core_schema.with_default_schema(
        core_schema.no_info_plain_validator_function(refuse), default=..., validate_default=True
    )
    for name in sorted(names):
        node["fields"][f"${name}"] = core_schema.model_field(absent, validation_alias=name)


def _check_alias_paths(paths: list[list[Any]], value: Any) -> Any:
    """Refuse the unknown members next to those that an `AliasPath` selects, which pydantic always ignores."""
    for key, item in value.items() if isinstance(value, dict) else ():
        rests = [path[1:] for path in paths if path[0] == key]
        if rests and all(rests) and isinstance(item, dict):
            if unknown := item.keys() - {rest[0] for rest in rests}:
                raise ValueError(f"`{key}` contains unknown field `{min(unknown)[:100]}`")
            _check_alias_paths(rests, item)
    return value


@cache
def skipped_validators(hint: Any, rules: Rules) -> list[Any]:
    """Return the user's validators that do not run on the output for an annotation."""
    functions, reversing = [], []
    for part in DeclaredType(hint).walk():
        functions += _annotated_validators(part)
        if any(map(has_serializer, part.options)):
            reversing += _annotated_validators(part)
        if (decorators := getattr(part.cls, "__pydantic_decorators__", None)) is None:
            continue
        serialized = {name for item in decorators.field_serializers.values() for name in item.info.fields}
        serialized |= {
            name for name, field in part.fields.items() if has_serializer(annotate(field.hint, field.options))
        }
        if (
            decorators.model_serializers
            or "*" in serialized
            or "json_encoders" in getattr(part.cls, "model_config", {})
        ):
            serialized = {*part.fields}
        for name in serialized & part.fields.keys():
            reversing += _annotated_validators(part.fields[name])
        for item in (*decorators.field_validators.values(), *decorators.model_validators.values()):
            functions.append((item.func, item.info.mode == "after"))
            names = getattr(item.info, "fields", ("*",))
            if not serialized.isdisjoint(part.fields if "*" in names else names):
                reversing.append((item.func, item.info.mode == "after"))
    return [
        function
        for function, is_after in functions
        if rules == "types" or (function, is_after) not in reversing or (is_after and rules == "parsers")
    ]


def _annotated_validators(declared: DeclaredType) -> list[tuple[Any, bool]]:
    """Return the function of each validator, and whether it runs after the value has its type."""
    kinds = ("AfterValidator", "BeforeValidator", "WrapValidator", "PlainValidator")
    items = [item for item in declared.options if derives_from(type(item), *kinds)]
    return [(item.func, derives_from(type(item), "AfterValidator")) for item in items]


def run_post_init(instance: Any) -> Any:
    """Let a model that was read from output derive its private attributes, but neither change nor refuse its fields."""
    if instance.__pydantic_post_init__:
        fields, assigned = {**vars(instance)}, {*instance.model_fields_set}
        with suppress(Exception):
            vars(instance).update(copy.deepcopy(fields))
            instance.model_post_init(None)
        vars(instance).update(fields)
        instance.model_fields_set.intersection_update(assigned)
    return instance


def has_serializer(hint: Any) -> bool:
    kinds = ("PlainSerializer", "WrapSerializer", "EncodedBytes", "EncodedStr", "Json")
    return derives_from(type(hint), *kinds) or any(map(has_serializer, get_args(hint)))


@cache
def has_custom_serializers(cls: Any) -> bool:
    """Return whether user code writes the output of a pydantic class, and so may mask a value."""
    if (decorators := getattr(cls, "__pydantic_decorators__", None)) is None:
        return False
    return bool(
        decorators.field_serializers
        or decorators.model_serializers
        or getattr(cls, "model_config", {}).get("json_encoders")
        or any(has_serializer(info.rebuild_annotation()) for info in cls.__pydantic_fields__.values())
    )


def _accept_output(skipped: list[Any], node: _Node) -> _Node:
    from pydantic_core import core_schema, to_json

    if node["type"] in ("function-after", "function-before", "function-wrap"):
        function = node["function"]["function"]
        # pydantic applies a constraint with such a function if the inner schema has no key for it.
        is_constraint = isinstance(function, partial) and not _CONSTRAINT_KEYS.isdisjoint(function.keywords)
        is_predicate = getattr(function, "__module__", "") == "pydantic._internal._known_annotated_metadata"
        if is_constraint or is_predicate or function in skipped:
            node.update(type="function-after", function={"type": "no-info", "function": lambda value: value})
    elif node["type"] == "function-plain" and node["function"]["function"] in skipped:
        replaced = node.get("serialization", {}).get("schema")  # Only the serializer still has the field's type.
        if replaced and replaced["type"] != "any":
            return cast(_Node, _edit(replaced, partial(_accept_output, skipped)))
    elif node["type"] == "model":
        node["custom_init"] = False
        if node.pop("post_init", None):
            ref, inner = node.pop("ref", None), _accept_output(skipped, node)
            return {**core_schema.no_info_after_validator_function(run_post_init, inner, ref=ref)}
    elif node["type"] == "json":  # `Json[T]` is written as a T.
        return cast(_Node, node.get("schema") or core_schema.any_schema())
    elif node["type"] == "enum" and not all(isinstance(member.value, str | int | float) for member in node["members"]):
        members = {to_json(member.value): member for member in node["members"]}
        return {
            **core_schema.no_info_before_validator_function(
                lambda value: members.get(to_json(value), value), node, ref=node.pop("ref", None)
            )
        }
    elif node["type"] == "decimal":
        node["allow_inf_nan"] = True
    elif node["type"] == "dataclass":
        node["post_init"] = False
    elif node["type"] == "dataclass-args":
        node["collect_init_only"] = False
    elif node["type"] in ("dataclass-field", "typed-dict-field"):
        node.pop("init", None)
        node.pop("validation_alias", None)
        if "serialization_alias" in node:
            node["validation_alias"] = node["serialization_alias"]
    if "config" in node:
        node["config"] = {name: value for name, value in node["config"].items() if not name.startswith("str_")}
    return {key: item for key, item in node.items() if key not in _CONSTRAINT_KEYS}


def _read_defaulted(is_trusted: bool, node: _Node) -> _Node:
    """Let a model accept `DEFAULTED_MEMBER`, and remove the fields that it names from `model_fields_set`.

    Unless the sender `is_trusted`, a field stays set if its value differs from the one that omitting it would give.
    """
    from pydantic_core import core_schema

    def unset_names(cls: Any, fields: dict[str, Any], claimed: str) -> list[str]:
        return [
            name
            for name in sorted(cls.model_fields.keys() & fields.keys() & {*claimed.split()})
            if is_trusted
            or fields[name] == cls.model_fields[name].get_default(call_default_factory=True, validated_data=fields)
        ]

    def unset(result: Any) -> Any:
        fields, _, assigned = result
        assigned.difference_update([DEFAULTED_MEMBER, *unset_names(node["cls"], fields, fields.pop(DEFAULTED_MEMBER))])
        return result

    def strip(plain: Any) -> Any:
        if isinstance(plain, dict):
            return {key: strip(item) for key, item in plain.items() if key != DEFAULTED_MEMBER}
        return [*map(strip, plain)] if isinstance(plain, list) else plain

    def construct(plain: Any, validate: Callable[[Any], Any]) -> Any:
        instance, rest = validate(strip(plain)), copy.deepcopy(plain)
        for model, members in paired_models(instance, rest):
            claimed = str(members.pop(DEFAULTED_MEMBER, ""))
            model.model_fields_set.difference_update(unset_names(type(model), vars(model), claimed))
        if rest != strip(rest):
            raise ValueError(f"`{DEFAULTED_MEMBER}` is reserved, and cannot be the key of a dict")
        return instance

    if node.get("custom_init"):  # `__init__` calls the unedited validator.
        return {**core_schema.no_info_wrap_validator_function(construct, node, ref=node.pop("ref", None))}
    if node["type"] != "model" or node.get("root_model"):
        return node
    parent = node
    while "schema" in parent["schema"]:  # Model validators wrap the fields.
        parent = parent["schema"]
    names = core_schema.no_info_plain_validator_function(str)  # The model's settings for strings must not apply.
    field = core_schema.model_field(core_schema.with_default_schema(names, default=""))
    parent["schema"]["fields"][DEFAULTED_MEMBER] = field
    parent["schema"] = core_schema.no_info_after_validator_function(unset, parent["schema"])
    return node


def paired_models(value: Any, plain: Any) -> Iterator[tuple[Any, dict[str, Any]]]:
    """Yield the models in a value, innermost first, each with its object in the value's parsed JSON."""
    cls: Any = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        yield from paired_models(value.root, plain)
    elif isinstance(plain, dict | list) and not isinstance(value, set | frozenset):
        items = dict(enumerate(plain.values() if isinstance(plain, dict) else plain))
        for position, (name, part, _) in enumerate(UNDECLARED.parts(value)):
            item = items.get(position)
            if isinstance(plain, dict) and (is_record(cls) or name in plain):
                info = getattr(cls, "__pydantic_fields__", {}).get(name)
                item = plain.get((info and info.serialization_alias) or name)
            yield from paired_models(part, item)
        if is_model(cls) and isinstance(plain, dict):
            yield value, plain


def _read_zones(node: _Node) -> _Node:
    from pydantic_core import core_schema

    def parse(value: Any) -> Any:
        # A strict field accepts text only directly from JSON, so all text is converted here.
        return adapter(datetime).validate_python(parse_zoned(value)) if isinstance(value, str) else value

    if node["type"] != "datetime":
        return node
    return {**core_schema.no_info_before_validator_function(parse, node, ref=node.pop("ref", None))}


def _write_exactly(node: _Node) -> _Node:
    from pydantic_core import core_schema

    def write(value: Any, write_default: Callable[[Any], Any]) -> Any:
        plain = write_default(value)
        if isinstance(plain, list):
            return sorted_items(plain, json.dumps)
        return format_zoned(value) if is_zoned(value) and isinstance(plain, str) else plain

    if node["type"] in ("datetime", "set", "frozenset"):
        node.setdefault("serialization", core_schema.wrap_serializer_function_ser_schema(write, when_used="json"))
    return node
