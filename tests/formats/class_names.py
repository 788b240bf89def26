"""Samples every place in which a class of Quorate gives its name to an application's stored data."""

from __future__ import annotations

import dataclasses
import enum
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

import quorate
from quorate import crdt, errors
from quorate.client.etcd import errors as etcd_errors
from quorate.client.objects import errors as objects_errors
from quorate.client.shared import exactly_once
from quorate.objects.model import base, stored_state
from quorate.objects.model.errors import problem_from_exception, wrong_base_class
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.schema import describe_code
from quorate.values import pydantic_json, type_codecs
from quorate.values.layout_builder import DeclaredField, JsonLayoutBuilder
from quorate.values.schema import describe_hint

CLASS_NAMES = "class_names.txt"


@dataclasses.dataclass(frozen=True)
class Backoff:
    """An application's class with the name of one of Quorate's, so that a schema needs a module to distinguish them."""


class Report(quorate.Object):
    outcome: quorate.TaskFailure | None = None
    policies: defaultdict[str, quorate.Backoff] = defaultdict(quorate.Backoff)  # noqa: RUF012

    def fail(self, failure: quorate.TaskFailure, own: Backoff, policy: quorate.Backoff) -> None: ...

    def _help(self, t: quorate.Transaction, builder: quorate.TaskBuilder, field: crdt.CRDT) -> None: ...


class Board(quorate.EventualObject):
    counts: crdt.Map[str, crdt.Counter]
    tags: crdt.Set[str]
    failure: crdt.Register[quorate.TaskFailure]
    titles: crdt.MultiValue[str]


class Helpers(quorate.Object):
    def _compare(
        self,
        a: quorate.Object,
        b: quorate.EventualObject,
        c: crdt.Replica,  # type: ignore[type-arg]
        d: crdt.VectorClock,
    ) -> None: ...


def public_value_classes() -> Iterator[Any]:
    """Yield the records and enums that an application can use in its fields and parameters."""
    for module in (quorate, crdt):
        for cls in (getattr(module, name) for name in module.__all__):
            if isinstance(cls, type) and (
                dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct | enum.Enum | tuple)
            ):
                yield cls


def error_classes() -> set[type[BaseException]]:
    """Return the exceptions that can end a call or a task. Recorded results and dead letters name them."""
    modules = (errors, crdt, type_codecs, base, pydantic_json, stored_state)
    classes = {cls for module in modules for cls in vars(module).values() if isinstance(cls, type)}
    for client in (etcd_errors, objects_errors, exactly_once):  # An activity can use any client.
        public = [cls for name, cls in vars(client).items() if isinstance(cls, type) and not name.startswith("_")]
        classes |= {cls for cls in public if str(cls.__module__).startswith("quorate.client.")}
    classes |= {cls for name in quorate.__all__ if isinstance(cls := getattr(quorate, name), type)}
    return {cls for cls in classes if issubclass(cls, BaseException) and cls.__module__.startswith("quorate.")}


def _describe_value_class(cls: Any) -> str:
    """Return the names in the checksum of a state machine's snapshot, and those in the schema of objects."""
    layout = JsonLayoutBuilder("", [DeclaredField("field", cls, "field")], msgspec.json.encode).layout
    return f"{describe_hint(cls)}, {describe_hint(list[cls] | cls)}, {sorted(filter(None, layout.records))}"


def _describe_error(cls: type[BaseException]) -> str:
    error = cls.__new__(cls)
    vars(error)["summary"] = ""
    problem = problem_from_exception(error, "call")
    return f"{problem.code} {problem.name}"


def class_names() -> str:
    """Return the content of the golden file."""
    report, board = object_type_of(Report), object_type_of(Board)
    state = report.encode_state(report.create("key", {"outcome": quorate.TaskFailure("Timeout")}))
    assert report.decode_state("key", 1, state).outcome == quorate.TaskFailure("Timeout")
    lines = [
        *sorted(map(_describe_value_class, public_value_classes())),
        describe_hint(Literal[quorate.Role.LEADER]),
        *sorted(map(_describe_error, error_classes())),
        wrong_base_class(report).name,
        repr(state),
        report.declaration,
        board.declaration,
        describe_code({"report": report, "board": board}, {}, {}).to_json(),
        describe_code({"helpers": object_type_of(Helpers)}, {}, {}).to_json(),
    ]
    return "\n".join(lines) + "\n"
