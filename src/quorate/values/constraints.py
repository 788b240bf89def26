"""Finds the values in a state that violate a declared constraint, or that clients could not read back unchanged.

The codecs of objects check only types, because they also run when a state is loaded. A change is refused if it adds a
violation, so a value that was stored before its constraint was tightened locks neither its object nor its list.
"""

from __future__ import annotations

import enum
import operator
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import cache, partial, reduce, wraps
from types import NoneType
from typing import Any, Final, NamedTuple

import msgspec

from quorate.values.declared_types import UNDECLARED, DeclaredType, changed_class_error, has_subclasses
from quorate.values.models import annotate, computed_members, derives_from, is_from_pydantic, is_model
from quorate.values.schema import CONSTRAINT_NAMES
from quorate.values.type_codecs import SerializationError

_PYDANTIC_CONSTRAINTS: Final = (*CONSTRAINT_NAMES, "max_digits", "decimal_places", "uuid_version", "allowed_schemes")
_STRING_SETTINGS: Final = ("str_min_length", "str_max_length", "regex_engine")
NOT_TEXT: Final = 'the bytes are not UTF-8: set the model\'s `ser_json_bytes` and `val_json_bytes` to "base64"'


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
        self._checks_of: Callable[..., Any] = cache(_find_checks)
        self._checked_fields: Callable[..., Any] = cache(self._find_checked_fields)
        self.fields = {name: declared for name, declared in fields.items() if _needs_checks(declared)}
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
        present = [
            name for name, each in self.fields.items() if name in values and not self._passes(values[name], each)
        ]
        return [found for name in present for found in self._find(values[name], self.fields[name], name, ())]

    def _passes(self, value: Any, declared: DeclaredType) -> bool:
        """Return whether all parts of a value pass their checks, so that `_find` need not locate each of them."""
        for column, cls, part_type in declared.walk_columns(value, lambda each: self._checks_of(each) is not None):
            if cls is None or cls is NoneType:
                continue
            if part_type.is_union and issubclass(cls, str | int) and part_type.member_for(column[0]) is UNDECLARED:
                return False  # The member depends on the value.
            try:
                for check in self._checks_of(part_type):
                    deque(map(check, {*column} if cls in (int, str) else column), maxlen=0)
            except Exception:  # A check may not expect a default, which `_find` skips.
                return False
        return True

    def _find(self, value: Any, declared: DeclaredType, path: str, parents: tuple[int, ...]) -> Iterator[Violation]:
        if value is None or id(value) in parents or (checks := self._checks_of(declared)) is None:
            return
        for check in checks:
            try:
                check(value)
            except ValueError as error:
                # The text of pydantic's exception has the value, which may be secret.
                yield Violation(path, error.errors()[0]["msg"] if hasattr(error, "errors") else str(error), value)
        if declared.is_union:
            member = declared.member_for(value)
            if member is UNDECLARED and isinstance(value, str | int):  # a constant, or the value of an enum
                member = declared.member_for_json(value) or member
            yield from self._find(value, member, path, parents)
        elif declared.is_record:
            for name, field, default in self._checked_fields(declared, type(value)):
                # pydantic does not validate defaults either.
                if (part := getattr(value, name, default)) != default:
                    for found in self._find(part, field, f"{path}.{name}", (*parents, id(value))):
                        yield found._replace(record=value) if found.record is None else found
        elif declared.args or declared.fields:
            parents, is_mapping = (*parents, id(value)), isinstance(value, dict)
            for key, part, part_type in declared.parts(value):
                if is_mapping:
                    yield from self._find(key, declared.key_type, f"{path}[key]", parents)
                yield from self._find(part, part_type, path + (f"[{key!r}]" if is_mapping else "[...]"), parents)

    def _find_checked_fields(self, declared: DeclaredType, cls: Any) -> list[tuple[str, DeclaredType, Any]]:
        """Return the name, the type and the pydantic default of each field of a record that needs checks."""
        return [
            (name, field, cls.model_fields[name].default if is_model(cls) else None)
            for name, field in declared.fields_for(cls).items()
            if self._checks_of(field) is not None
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


def _is_constrained_class(declared: DeclaredType) -> bool:
    """Return whether the annotation is a class such as `AwareDatetime`, whose values have another class."""
    return isinstance(declared.hint, type) and declared.hint is not declared.cls


def _readability_check(declared: DeclaredType) -> Callable[[Any], object] | None:
    """Return the check for a type that can store values which clients could not read."""
    cls: Any = declared.cls
    if issubclass(cls, enum.Enum) and declared.config.get("use_enum_values"):
        return partial(cls)
    if is_model(cls) and cls.model_computed_fields:
        return computed_members
    return _check_text if cls is bytes and declared.has_text_bytes else None


def _check_text(value: bytes) -> None:
    try:
        value.decode()
    except ValueError:
        raise ValueError(NOT_TEXT) from None


def _string_settings(declared: DeclaredType) -> Any:
    return {name: declared.config[name] for name in _STRING_SETTINGS if name in declared.config}


def _needs_checks(declared: DeclaredType) -> bool:
    return any(
        (part.cls is str and _string_settings(part))
        or pydantic_constraints(part)
        or msgspec_constraints(part)
        or _is_constrained_class(part)
        or _readability_check(part)
        or (_needs_exact_class(part) and any(has_subclasses(member.cls) for member in part.members))
        for part in declared.walk(into_subclasses=True)
    )


def _needs_exact_class(declared: DeclaredType) -> bool:
    """Return whether this is a record or a union of models that cannot hold an instance of a subclass."""
    if declared.is_union:
        return sum(is_model(member.cls) for member in declared.members) > 1
    return declared.is_record and bool(declared.owner or declared.is_root_model or list in declared.json_types)


def _find_checks(declared: DeclaredType) -> list[Callable[[Any], object]] | None:
    """Return the checks of a value itself, or None if its parts need none either."""
    return [*_build_checks(declared)] if _needs_checks(declared) else None


def _build_checks(declared: DeclaredType) -> Iterator[Callable[[Any], object]]:
    """Yield functions that raise `ValueError` for a violation by a value itself, as opposed to its parts."""
    if constraints := msgspec_constraints(declared):
        yield partial(msgspec.convert, type=annotate(outer_type(declared), constraints))
    # A model runs its own validators, when it is created or with `validate_assignment`.
    constraints = pydantic_constraints(declared, with_validators=not declared.owner)
    if constraints or _is_constrained_class(declared) or (declared.cls is str and _string_settings(declared)):
        import pydantic

        constraints = [
            pydantic.AfterValidator(_refusing_changes(item.func, "AfterValidator"))
            if derives_from(type(item), "AfterValidator")
            else item
            for item in constraints
        ]
        validate = pydantic.TypeAdapter(
            annotate(outer_type(declared), constraints), config=_string_settings(declared)
        ).validate_python
        is_transformed = not declared.owner and any(map(transforms_text, constraints))
        yield _refusing_changes(validate, "StringConstraints") if is_transformed else validate
    if check := _readability_check(declared):
        yield check
    if _needs_exact_class(declared):
        yield partial(_check_class, declared)


def _refusing_changes(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    @wraps(function)  # pydantic reads the signature.
    def check(value: Any, *info: Any) -> Any:
        if function(value, *info) != value:
            raise ValueError(f"its {name} would change the value: convert it first")
        return value

    return check


def outer_type(declared: DeclaredType) -> Any:
    """Return an annotation without the types of its parts, which have their own checks."""
    if declared.is_union:
        return reduce(operator.or_, map(outer_type, declared.args))
    if declared.is_record or declared.fields:
        return Any
    return declared.cls if declared.args else declared.hint


def _check_class(declared: DeclaredType, value: Any) -> None:
    if (member := declared.resolve(value)).is_subclass_instance(value):
        raise changed_class_error(type(value), member.cls)
