"""Defines the closed set of types that objects accept in their state, arguments and results.

`check_type` runs when the code loads, and refuses every other declaration with advice. The encoders and decoders rely
on it: the JSON of a record has all of its fields, each under one name, and the JSON of a union identifies the member.
"""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, abc, defaultdict
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from itertools import combinations
from types import NoneType
from typing import Any, Final, TypeVar
from uuid import UUID

import msgspec

from quorate.common.docs_links import docs_link
from quorate.values.constraints import msgspec_constraints, outer_type
from quorate.values.declared_types import SECRETS, DeclaredType, is_pydantic_class
from quorate.values.models import (
    annotate,
    derives_from,
    is_from_pydantic,
    is_model,
)
from quorate.values.pydantic_json import adapter, needs_pydantic
from quorate.values.struct_codecs import construction_problem

_CLASSES: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, Decimal, UUID, datetime, date, time, timedelta, Any}
    | {list, tuple, set, frozenset, dict, Counter, OrderedDict, defaultdict}
    | {abc.Sequence, abc.MutableSequence, abc.Collection, abc.Set, abc.MutableSet, abc.Mapping, abc.MutableMapping}
)
_HIDING_ADVICE: Final = "to hide data, declare the class with `allow_read=False`, and return a view from a method"
_SERIALIZER_PROBLEM: Final = (
    "a custom serializer may lose data: remove it, and format the value in a @computed_field or in a separate "
    f"response model; {_HIDING_ADVICE}"
)


class Use(enum.Enum):
    """The place in which a type is declared."""

    ARGUMENT = enum.auto()
    TASK_ARGUMENT = enum.auto()
    """An argument that is stored and validated again later. So is the result of an activity."""
    RESULT = enum.auto()
    STATE = enum.auto()
    PRIVATE_STATE = enum.auto()
    """The state of a class with `allow_read=False`."""

    @property
    def is_validated(self) -> bool:
        """Whether the receiver builds values with their validators. Otherwise it runs none of the user's code."""
        return self in (Use.ARGUMENT, Use.TASK_ARGUMENT)


def check_type(
    hint: Any, label: str, use: Use, object_fields: Callable[[type], Mapping[str, Any] | None] = lambda cls: None
) -> None:
    """Raise `TypeError` unless the values of a type can arrive unchanged, and all its declarations take effect.

    Args:
        hint: The annotation.
        label: The name of the field or function, with which the message begins.
        use: Where the annotation is declared.
        object_fields: Returns the annotations of a replicated object's or a CRDT's class, and None for other classes.
    """
    stack, expanded = [(DeclaredType(hint), "")], []
    while stack:
        declared, place = stack.pop()
        cls = declared.cls
        hints = None if declared.owner else object_fields(cls)
        if hints is None:
            for problem in _problems(declared, use):
                raise TypeError(f"{label}: {place}{problem}; see {docs_link('guides/object-values.md')}")
        if (declared.hint, declared.owner) not in expanded:
            expanded.append((declared.hint, declared.owner))
            fields = {name: DeclaredType(each) for name, each in hints.items()} if hints else declared.fields
            stack += [(arg, place) for arg in declared.args]
            stack += [(field, f"{cls.__name__}.{name}: ") for name, field in fields.items()]


def _problems(declared: DeclaredType, use: Use) -> Iterator[str]:
    """Yield the reasons to refuse the outermost layer of a type."""
    cls = declared.cls
    yield from _metadata_problems(declared, use)
    if declared.is_union:
        yield from _union_problems(declared)
    elif declared.is_record:
        yield from _record_problems(declared, use)
    elif derives_from(cls, *SECRETS):
        if derives_from(cls, "Secret"):
            yield "pydantic.Secret is not supported: use SecretStr or SecretBytes"
        if use in (Use.STATE, Use.RESULT):
            yield f"clients would receive only the mask of a {cls.__name__}; {_HIDING_ADVICE}"
    elif declared.is_literal:
        if not declared.owner and any(isinstance(each, enum.Enum) for each in declared.constants.values()):
            yield "a Literal may contain enum members only in a pydantic model: declare the enum"
    elif not _is_accepted_class(declared):
        name = declared.hint if cls is object else cls.__qualname__
        yield f"{name} is not a supported type: use a dataclass, a pydantic model, or a plain type such as str"
    if declared.hint in (list, dict, set) and use in (Use.STATE, Use.PRIVATE_STATE):
        yield f"`{cls.__name__}` is not specific enough to decode: give item types, as in dict[str, quorate.JsonValue]"
    if issubclass(cls, abc.Set | Mapping) and declared.args and declared.args[0].has_secrets:
        yield "a secret cannot be part of a set or of a dict key: use a list"
    if issubclass(cls, Mapping) and declared.key_type.is_union and str in [arg.cls for arg in declared.key_type.args]:
        yield f"all keys of {declared.hint} would become strings in JSON; give them a single type"
    if use is Use.TASK_ARGUMENT and derives_from(declared.hint, "FutureDatetime", "FutureDate"):
        yield f"a {declared.hint.__name__} may have passed when the task runs: declare a plain {cls.__name__}"


def _is_accepted_class(declared: DeclaredType) -> bool:
    cls = declared.cls
    return (
        cls in _CLASSES
        or issubclass(cls, enum.Enum)
        or (issubclass(cls, tuple) and hasattr(cls, "_fields"))
        or declared.is_typed_dict
        or derives_from(cls, "AnyUrl")
        or cls is msgspec.UnsetType
        or isinstance(declared.hint, TypeVar)
    )


def _metadata_problems(declared: DeclaredType, use: Use) -> Iterator[str]:
    if declared.is_excluded:
        yield f"an excluded field would be lost: remove `exclude`; {_HIDING_ADVICE}"
    for kind in map(type, declared.options):
        if derives_from(kind, "PlainSerializer", "WrapSerializer", "SerializeAsAny", "EncodedStr", "Json"):
            yield _SERIALIZER_PROBLEM
        if derives_from(kind, "EncodedBytes"):
            yield 'declare `bytes`, and set the model\'s `ser_json_bytes` and `val_json_bytes` to "base64"'
        if derives_from(kind, "Timezone"):
            yield "pydantic ignores Timezone(); use pydantic.AwareDatetime or NaiveDatetime"
        is_parser = derives_from(kind, "BeforeValidator", "WrapValidator", "PlainValidator")
        if is_parser and not declared.owner and not use.is_validated:
            yield f"the {kind.__name__} would be ignored here: move the value into a pydantic BaseModel"
    if constraints := msgspec_constraints(declared):
        try:
            msgspec.json.Decoder(annotate(outer_type(declared), constraints))
        except TypeError as error:
            yield f"{error}; use pydantic's Field()"
    is_for_pydantic = use.is_validated and needs_pydantic(annotate(declared.hint, declared.metadata))
    if is_for_pydantic and any(map(msgspec_constraints, declared.walk())):
        yield f"pydantic would ignore the msgspec.Meta in {declared.hint}; use pydantic's Field()"


def _union_problems(union: DeclaredType) -> Iterator[str]:
    for first, second in combinations(union.members, 2):
        if Any in (first.cls, second.cls):
            is_distinct = {first.cls, second.cls} <= {Any, NoneType, bool, int, float, str}
        elif first.is_record and second.is_record and first.json_types == second.json_types:
            is_distinct = any(tags.isdisjoint(second.tags.get(key, tags)) for key, tags in first.tags.items())
        elif first.constants and second.constants:
            is_distinct = first.constants.keys().isdisjoint(second.constants)
        else:
            is_same_scalar = first.cls is second.cls and not first.args
            has_literal = first.is_literal or second.is_literal
            is_distinct = is_same_scalar or has_literal or first.json_types.isdisjoint(second.json_types)
        if not is_distinct:
            yield (
                f"JSON cannot tell {first.cls.__name__} from {second.cls.__name__} in a union: use two fields, or "
                "pydantic models that each have a different Literal field, or Structs with `tag=True`"
            )


def _record_problems(declared: DeclaredType, use: Use) -> Iterator[str]:
    cls = declared.cls
    if (is_model(cls) or not use.is_validated) and (problem := construction_problem(cls)):
        yield problem
    if not is_pydantic_class(cls):
        if declared.owner and issubclass(cls, msgspec.Struct):
            yield f"pydantic cannot validate the Struct {cls.__name__}: make it a BaseModel"
        yield from decorator_problems(cls)
        return
    yield from _schema_problems(adapter(cls).core_schema, cls.__name__)
    config = DeclaredType(None, cls).config
    if config.get("extra") == "allow" and not (use.is_validated and is_model(cls)):
        yield f'{cls.__name__} has extra="allow", and undeclared fields would be lost: keep them in a dict field'
    if {config.get(name, "utf8") for name in ("ser_json_bytes", "val_json_bytes")} not in ({"utf8"}, {"base64"}):
        yield f'{cls.__name__}: set both `ser_json_bytes` and `val_json_bytes` to "base64", or neither'
    for name, default in ("ser_json_temporal", "iso8601"), ("ser_json_timedelta", "iso8601"), ("validate_by_alias", 1):
        if config.get(name, default) != default:
            yield f"{cls.__name__} sets `{name}`, so its JSON could not be read back: remove that setting"
    if is_model(cls) and use in (Use.STATE, Use.PRIVATE_STATE):
        for name, info in cls.model_computed_fields.items():
            if isinstance(info.wrapped_property, cached_property):
                yield f"{cls.__name__}.{name} could become stale: replace @cached_property with @property"
        for name, info in cls.model_fields.items():
            is_verbatim = not (info.is_required() or info.default_factory or info.validate_default)
            if (
                is_verbatim
                and not config.get("validate_default")
                and not _can_hold(declared.fields[name], info.default)
            ):
                yield f"the default of {cls.__name__}.{name} has another type, so it could not be stored: correct it"


def _can_hold(declared: DeclaredType, value: Any) -> bool:
    return any(
        member.cls is Any
        or isinstance(value, dict if member.is_typed_dict else member.cls)
        or (type(value) is int and member.cls in (float, Decimal))
        or (member.constants and member.config.get("use_enum_values"))
        for member in declared.members
    )


def decorator_problems(cls: type) -> Iterator[str]:
    """Describe the decorators of pydantic, such as `@field_validator`, in a class that pydantic does not build."""
    for name, attribute in [item for base in cls.__mro__ for item in vars(base).items()]:
        kind = type(attribute.__func__ if isinstance(attribute, classmethod | staticmethod) else attribute)
        if is_from_pydantic(kind) and hasattr(kind, "__get__"):
            yield (
                f"{cls.__name__}.{name}: pydantic's decorator would be ignored here: move it and its fields into a "
                "pydantic BaseModel"
            )


def _schema_problems(node: Any, place: str) -> Iterator[str]:
    """Read a pydantic core schema, which shows the combined effect of decorators, settings and alias generators."""
    if isinstance(node, list | tuple):
        for item in node:
            yield from _schema_problems(item, place)
    if not isinstance(node, dict):
        return
    if not isinstance(kind := node.get("type"), str):  # the members of a union, by tag
        yield from _schema_problems([*node.values()], place)
        return
    if kind in ("model", "dataclass", "typed-dict") and "cls" in node:
        place = node["cls"].__name__
    # pydantic has serializers of its own, and the class of a value decides whether it is accepted.
    serializer = node.get("serialization", {}).get("function")
    if serializer and not str(getattr(serializer, "__module__", "")).startswith("pydantic."):
        yield f"{place}: {_SERIALIZER_PROBLEM}"
    if node.get("custom_init"):
        yield f"{place}.__init__ would ignore unknown fields: replace it with a model validator"
    if node.get("computed_fields") and kind != "model-fields":
        yield f"{place} has a computed field: make it a pydantic BaseModel"
    fields = node["fields"] if kind in ("model-fields", "dataclass-args", "typed-dict") else {}
    for name, field in fields.items() if isinstance(fields, dict) else [(each["name"], each) for each in fields]:
        read, written = field.get("validation_alias") or name, field.get("serialization_alias") or name
        if read != written:
            yield f"{place}.{name} has different aliases for validation and serialization: use one `alias`"
        if written != name and kind != "model-fields":
            yield f"{place}.{name} has an alias: make {place} a pydantic BaseModel"
        yield from _schema_problems(field, f"{place}.{name}")
    children = [item for key, item in node.items() if key.endswith("schema") or key in ("definitions", "choices")]
    yield from _schema_problems(children, place)
