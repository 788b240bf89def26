"""What a file offers, and whether the objects of its last version still fit."""

from __future__ import annotations

import dataclasses
import enum
import json
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Final, get_origin

import msgspec

from quorate.objects.model.deferred_calls import path_of
from quorate.objects.model.loader import Code
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import types_in
from quorate.serialization.schema import hints_of
from quorate.serialization.struct_codecs import fields_of

_SAMPLES: Final[Mapping[Any, Any]] = MappingProxyType({int: 1, float: 1.5, str: "text", bool: True})


class Shape(msgspec.Struct, frozen=True):
    """Of a class's state."""

    name: str
    version: int
    fields: dict[str, str]
    """Name -> type; also of what is in them, as `Stay.nights`."""
    with_default: tuple[str, ...] = msgspec.field(default=(), name="with_default")
    has_upgrade: bool = False


class Offer(msgspec.Struct, frozen=True):
    """Its classes, by their names in URLs, and transactions."""

    digest: str
    classes: dict[str, Shape]
    transactions: tuple[str, ...]
    example: tuple[str, str] | None = None
    """(path, JSON) of a call that works."""

    def after(self, before: Offer) -> Offer:
        """With the classes of before that are gone: their objects are still there, and the classes may come back."""
        return msgspec.structs.replace(self, classes={**before.classes, **self.classes})

    def as_text(self) -> str:
        return msgspec.json.encode(self).decode()


def read_offer(text: str) -> Offer:
    """Raises ValueError."""
    return msgspec.json.decode(text, type=Offer)


def offer_of(code: Code) -> Offer:
    classes = {}
    for name, kind in code.kinds.items():
        types, with_default = {field: _text_of(hint) for field, hint in kind.hints.items()}, [*kind.defaults]
        for part in _parts(kind.hints.values()):
            for field, type_, has_default in part:
                types[field] = type_
                with_default += [field] * has_default
        classes[name] = Shape(
            kind.made.__name__, kind.version, types, tuple(with_default), "upgrade" in _own_names(kind.made)
        )
    return Offer(code.catalogue.digest, classes, code.catalogue.transactions, next(_examples(code), None))


def _own_names(made: type) -> set[str]:
    """What it has that not every object has."""
    return {name for base in made.__mro__ if base not in Object.__mro__ for name in vars(base)}


def _text_of(hint: Any) -> str:
    return hint.__name__ if isinstance(hint, type) else str(hint)


def _parts(hints: Iterable[Any]) -> Iterator[list[tuple[str, str, bool]]]:
    """(`Stay.nights`, type, whether it has a default) of the dataclasses and enumerations in these types."""
    for kind in {get_origin(hint) or hint: None for hint in types_in(hints)}:
        if not isinstance(kind, type):
            continue
        name = kind.__qualname__
        if issubclass(kind, enum.Enum):
            yield [(f"{name}.{member.name}", repr(member.value), True) for member in kind]
        elif dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct):
            own = hints_of(kind, name)
            missing = (dataclasses.MISSING, msgspec.NODEFAULT)
            yield [
                (
                    f"{name}.{field.name}",
                    _text_of(own[field.name]),
                    field.default not in missing or field.default_factory not in missing,
                )
                for field in fields_of(kind)
            ]


def _examples(code: Code) -> Iterator[tuple[str, str]]:
    """Of methods whose parameters are plain."""
    for name, kind in code.kinds.items():
        for method, function in kind.methods.items():
            needed = [field for field in msgspec.structs.fields(function.shape) if field.required]
            if kind.has_defaults and all(field.type in _SAMPLES for field in needed):
                arguments = {field.name: _SAMPLES[field.type] for field in needed}
                yield path_of(name, "first", method), json.dumps(arguments)


def changes(before: Offer, now: Offer) -> Iterator[tuple[str, str]]:
    """Yield each class whose earlier objects may not fit now, with a paragraph that says why and what to do."""
    for kind, shape in now.classes.items():
        was = before.classes.get(kind)
        if was is None or (shape.version > was.version and shape.has_upgrade):
            continue
        if shape.version < was.version:
            yield (
                kind,
                (
                    f"\n  {shape.name} has version {shape.version} here, and had {was.version} already: newer code has "
                    "written its objects. Serve that code."
                ),
            )
        elif differences := [*_differences(was, shape)]:
            yield (
                kind,
                "\n".join(
                    [
                        f"\n  The fields of {shape.name} have changed, and "
                        + ("it has no upgrade():" if shape.version > was.version else "its version has not:"),
                        *(f"    {difference}" for difference in differences),
                        "  Say how older objects become new ones:",
                        f"    class {shape.name}(quorate.Object, version={max(shape.version, was.version + 1)}):",
                        "        @classmethod",
                        "        def upgrade(cls, state: dict[str, object], version: int) -> None:",
                        f"            ...  # change `state`, the fields of version {was.version}\n",
                    ]
                ),
            )


def changes_types(before: Shape, now: Shape) -> bool:
    """Return whether a field or an enum member has another type or value within the same version.

    Stored objects could then decode to other values. A rollback never does this, because the release was checked too.
    """
    return before.version == now.version and any(
        now.fields.get(name, was) != was for name, was in before.fields.items()
    )


def _differences(before: Shape, now: Shape) -> Iterator[str]:
    """Whoever has raised the version knows of other types: an `int` may well become a `float`."""
    was = before.fields
    for name, type_ in was.items():
        if name not in now.fields:
            yield f"{name}: {type_} is gone"
        elif now.fields[name] != type_ and now.version == before.version:
            yield f"{name} was {type_}, and is {now.fields[name]}"
    known = {"", *(name.rpartition(".")[0] for name in was)}
    for name, type_ in now.fields.items():
        # A class that nothing had as its type before has no older objects.
        if name not in was and name not in now.with_default and name.rpartition(".")[0] in known:
            yield f"{name}: {type_} is new, and has no default"
