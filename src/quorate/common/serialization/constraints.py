"""Finds the values in a state that violate a declared constraint, or that clients could not read back unchanged.

The codecs of objects check only types, because they also run when a state is loaded. A change is refused if it adds a
violation, so a value that was stored before its constraint was tightened locks neither its object nor its list.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial, reduce, wraps
from types import NoneType
from typing import Any, Final, NamedTuple

import msgspec

from quorate.common.serialization.declared_types import DeclaredType, changed_class_error, has_subclasses, is_record
from quorate.common.serialization.models import annotate, derives_from, is_from_pydantic, stored_type
from quorate.common.serialization.pydantic_schemas import check_pydantic, serializer, validator
from quorate.common.serialization.schema import CONSTRAINT_NAMES
from quorate.common.serialization.type_codecs import SerializationError
from quorate.common.serialization.zoned_times import may_have_zones

_PYDANTIC_CONSTRAINTS: Final = (*CONSTRAINT_NAMES, "max_digits", "decimal_places", "uuid_version", "allowed_schemes")
_CONFIG_CONSTRAINTS: Final = ("str_min_length", "str_max_length")

_Config = tuple[tuple[str, Any], ...] | None
"""The relevant settings of the enclosing model, or None outside pydantic's types."""


class Violation(NamedTuple):
    """A value that a state must not gain."""

    path: str
    """It has no list positions, because removing an item does not change those that follow."""
    message: str
    value: Any
    record: Any = None
    """The innermost record that contains the value."""

    def continues(self, old: Violation) -> bool:
        """Return whether this is an old violation that has stayed in place, or has moved with its unchanged record."""
        return (self.message, self.value) == (old.message, old.value) and (
            self.path == old.path or (self.record is not None and self.record == old.record)
        )


class Constraints:
    """The constraints of msgspec and pydantic on some fields, at every depth."""

    def __init__(self, fields: Mapping[str, DeclaredType]) -> None:
        self._checks: dict[tuple[DeclaredType, _Config], list[Callable[[Any], object]] | None] = {}
        self._checked_fields: Callable[..., Any] = cache(self._find_checked_fields)
        self.fields = {name: declared for name, declared in fields.items() if _needs_checks(declared, None)}
        """The fields that can have a violation."""

    def check(self, values: Mapping[str, Any], load_previous: Callable[[], Mapping[str, Any]]) -> None:
        """Raise `SerializationError` for a violation that the previous values lack. The types must be correct."""
        if violations := self._violations(values):
            previous = self._violations(load_previous())
            for violation in violations:
                position = next((index for index, old in enumerate(previous) if violation.continues(old)), None)
                if position is None:
                    raise SerializationError(violation.message).prepend_path(violation.path)
                del previous[position]

    def _violations(self, values: Mapping[str, Any]) -> list[Violation]:
        present = [name for name in self.fields if name in values]
        return [found for name in present for found in self._find(values[name], self.fields[name], name, None, ())]

    def _checks_of(self, declared: DeclaredType, config: _Config) -> list[Callable[[Any], object]] | None:
        """Return the checks of the value itself, or None if its parts need none either."""
        key = declared, config
        if key not in self._checks:
            self._checks[key] = [*_build_checks(*key)] if _needs_checks(*key) else None
        return self._checks[key]

    def _find(
        self, value: Any, declared: DeclaredType, path: str, config: _Config, parents: tuple[int, ...]
    ) -> Iterator[Violation]:
        if value is None or id(value) in parents or (checks := self._checks_of(declared, config)) is None:
            return
        for check in checks:
            try:
                check(value)
            except ValueError as error:
                # The text of pydantic's exception has the value, which may be secret.
                yield Violation(path, error.errors()[0]["msg"] if hasattr(error, "errors") else str(error), value)
        if declared.is_union:
            config = config or () if _is_pydantic_union(declared, config) else config
            yield from self._find(value, declared.member_for(value), path, config, parents)
        elif declared.is_record:
            config, fields = self._checked_fields(declared, type(value), config)
            for name, field, default in fields:
                # pydantic does not validate defaults either.
                if (part := getattr(value, name, default)) != default:
                    for found in self._find(part, field, f"{path}.{name}", config, (*parents, id(value))):
                        yield found._replace(record=value) if found.record is None else found
        elif declared.args or declared.fields:
            parents, is_mapping = (*parents, id(value)), isinstance(value, dict)
            for key, part, part_type in declared.parts(value):
                if is_mapping:
                    yield from self._find(key, declared.key_type, f"{path}[key]", config, parents)
                yield from self._find(
                    part, part_type, path + (f"[{key!r}]" if is_mapping else "[...]"), config, parents
                )

    def _find_checked_fields(
        self, declared: DeclaredType, cls: Any, outer: _Config
    ) -> tuple[_Config, list[tuple[str, DeclaredType, Any]]]:
        """Return a record's settings, and the name, type and pydantic default of each field that needs checks."""
        config, infos = _config_of(cls, outer), getattr(cls, "__pydantic_fields__", {})
        return config, [
            (name, field, infos[name].default if name in infos else None)
            for name, field in declared.fields_for(cls).items()
            if self._checks_of(field, config) is not None
        ]


def pydantic_constraints(declared: DeclaredType, *, with_validators: bool = True) -> list[Any]:
    """Return the metadata with which pydantic restricts a value."""
    return [
        item
        for item in declared.options
        if is_from_pydantic(type(item))
        if derives_from(type(item), "Predicate", "Not", *(["AfterValidator"] if with_validators else []))
        or any(getattr(item, name, None) is not None for name in _PYDANTIC_CONSTRAINTS)
        or (with_validators and transforms_text(item))
    ]


def transforms_text(item: Any) -> bool:
    """Return whether an item of metadata is a `StringConstraints` that changes values."""
    return derives_from(type(item), "StringConstraints") and any((item.to_upper, item.to_lower, item.strip_whitespace))


def msgspec_constraints(declared: DeclaredType) -> list[Any]:
    items = [item for item in declared.options if isinstance(item, msgspec.Meta)]
    return [item for item in items if any(getattr(item, name) is not None for name in (*CONSTRAINT_NAMES, "tz"))]


def check_enforceable(declared: DeclaredType, label: str) -> None:
    """Raise `TypeError` if an annotation has a constraint that neither msgspec nor pydantic would apply."""
    for part in declared.walk():
        if any(derives_from(type(item), "Timezone") for item in part.options):
            raise TypeError(f"{label}: pydantic ignores Timezone(); use pydantic.AwareDatetime or NaiveDatetime")
        if pydantic_constraints(part):
            check_pydantic()
        if constraints := msgspec_constraints(part):
            try:
                msgspec.json.Decoder(annotate(_outer_type(part), constraints))
            except TypeError as error:
                raise TypeError(f"{label}: {error}; use pydantic's Field()") from error


def _is_constrained_class(declared: DeclaredType) -> bool:
    """Return whether the annotation is a class such as `AwareDatetime`, whose values have another class."""
    return isinstance(declared.hint, type) and declared.hint is not declared.cls


def _is_pydantic_union(declared: DeclaredType, config: _Config) -> bool:
    """Return whether pydantic has to choose among several members when a client reads the value."""
    members = [arg.cls for arg in declared.args if declared.is_union and arg.cls is not NoneType]
    return len(members) > 1 and (config is not None or any(map(_is_pydantic_class, members)))


def _is_pydantic_class(cls: Any) -> bool:
    return is_from_pydantic(cls) or hasattr(cls, "__pydantic_validator__")


def _is_model_with_bytes(declared: DeclaredType) -> bool:
    return _is_pydantic_class(declared.cls) and any(part.cls is bytes for part in declared.walk())


def _check_bytes(model: Any) -> None:
    try:
        serializer(model.__class__).to_json(model, warnings=False)
    except ValueError as error:
        if "utf-8" in str(error):
            raise ValueError(
                "clients could not read bytes that are not UTF-8: use pydantic.Base64Bytes, or exclude the field"
            ) from None


def _config_of(cls: Any, outer: _Config) -> _Config:
    if not hasattr(cls, "__pydantic_validator__"):
        return outer
    config = cls.model_config if hasattr(cls, "model_config") else cls.__pydantic_config__
    return tuple([(name, config[name]) for name in (*_CONFIG_CONSTRAINTS, "regex_engine") if name in config])


def _needs_checks(declared: DeclaredType, config: _Config) -> bool:
    parts = [*declared.walk(into_subclasses=True)]
    if config is None and any(_is_pydantic_class(part.cls) for part in parts):
        config = ()
    return any(
        _config_of(part.cls, config)
        or pydantic_constraints(part)
        or msgspec_constraints(part)
        or _is_constrained_class(part)
        or _is_model_with_bytes(part)
        or _is_pydantic_union(part, config)
        or (_needs_exact_class(part, config) and has_subclasses(part.cls))
        for part in parts
    )


def _needs_exact_class(declared: DeclaredType, config: _Config) -> bool:
    """Return whether this is a record whose JSON has no place for the name of a subclass."""
    is_array = getattr(getattr(declared.cls, "__struct_config__", None), "array_like", False)
    is_root = getattr(declared.cls, "__pydantic_root_model__", False)
    return declared.is_record and (config is not None or is_array or is_root)


def _build_checks(declared: DeclaredType, config: _Config) -> Iterator[Callable[[Any], object]]:
    """Yield functions that raise `ValueError` for a violation by a value itself, as opposed to its parts."""
    if constraints := msgspec_constraints(declared):
        yield partial(msgspec.convert, type=annotate(_outer_type(declared), constraints))
    # A model runs its own validators, when it is created or with `validate_assignment`.
    constraints = pydantic_constraints(declared, with_validators=config is None)
    if constraints or _is_constrained_class(declared) or (config and declared.cls is str):
        import pydantic

        settings: Any = dict(config or ())
        constraints = [
            pydantic.AfterValidator(_refusing_changes(item.func, "AfterValidator"))
            if derives_from(type(item), "AfterValidator")
            else item
            for item in constraints
        ]
        validate = pydantic.TypeAdapter(
            annotate(_outer_type(declared), constraints), config=settings
        ).validator.validate_python
        is_transformed = config is None and any(map(transforms_text, constraints))
        yield _refusing_changes(validate, "StringConstraints") if is_transformed else validate
    if config is None and _is_model_with_bytes(declared):
        yield _check_bytes
    if _needs_exact_class(declared, config):
        yield partial(_check_class, declared)
    if _is_pydantic_union(declared, config):
        yield partial(check_union_member, declared)


def _refusing_changes(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    @wraps(function)  # pydantic reads the signature.
    def check(value: Any, *info: Any) -> Any:
        if function(value, *info) != value:
            raise ValueError(f"its {name} would change the value: convert it first")
        return value

    return check


def _outer_type(declared: DeclaredType) -> Any:
    """Return an annotation without the types of its parts, which have their own checks."""
    if declared.is_union:
        return reduce(operator.or_, map(_outer_type, declared.args))
    if declared.is_record or declared.fields:
        return Any
    return declared.cls if declared.args else declared.hint


def _check_class(declared: DeclaredType, value: Any) -> None:
    if declared.is_subclass_instance(value):
        raise changed_class_error(type(value), declared.cls)


def check_union_member(declared: DeclaredType, value: Any) -> None:
    """Raise `ValueError` if pydantic would read the JSON of a value as another member of its union."""
    cls: Any = type(value)
    # Readers refuse to guess the class of a record.
    if _is_pydantic_union(declared, ()) and not is_record(cls) and not isinstance(value, int | float):
        union = stored_type(declared.hint)
        data = serializer(union).to_json(value, by_alias=True, warnings=False)
        try:
            read = validator(union, "output", may_have_zones(data)).validate_json(data)
        except ValueError:
            return  # A reader reports this, if it is more than an excluded field that is missing.
        if type(read) is not cls and read != value:
            raise ValueError(f"clients would read this {cls.__name__} as a {type(read).__name__}: use two fields")
