"""Sends the values of generated types along every path of a real server, and between three releases of its code."""

from __future__ import annotations

import http.client
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from types import ModuleType
from typing import Any, Final

import pytest
from click.testing import CliRunner
from hypothesis import example, given, settings

import quorate
from quorate.cli.objects.export import export
from tests.support.deadlines import scaled
from tests.support.objects.generated_values import (
    EVERY_TYPE,
    REPEATED_HOUR,
    Case,
    cases,
    constrained,
    describe,
    record,
)

pytestmark = pytest.mark.integration

APPLICATION: Final = """
import enum, quorate
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, Optional
from uuid import UUID
from zoneinfo import ZoneInfo
from msgspec import Meta, Struct, field
from msgspec.structs import force_setattr
from pydantic import BaseModel, Field, HttpUrl, JsonValue, RootModel, computed_field, field_validator
from pydantic.dataclasses import dataclass as pydantic_dataclass

# Release 2 adds a field to each record and changes a default. Release 3 migrates, and tightens the constraints.
RELEASE = {release}
DEFAULT, LIMIT, ADDED, ARRIVED = min(RELEASE, 2), 10 if RELEASE < 3 else 1, dict(), dict()
Color = enum.Enum("Color", dict(RED="red"))
Level, Rights = enum.IntEnum("Level", "LOW"), enum.Flag("Rights", "READ WRITE")
Count, Pair = NewType("Count", int), NamedTuple("Pair", [("count", int), ("price", Decimal)])

{case.definitions}
T = {case.hint}

def value(): return {case.value}
def violation(): return {case.violation}
def with_inner(record, inner):
    (force_setattr if isinstance(record, Struct) else object.__setattr__)(record, "inner", inner)
    return record

class Box(quorate.Object, indexes=["label"], allow_delete=True, version=1 if RELEASE < 3 else 2):
    values: list[T] = []
    label: str = ""
    if RELEASE == 3:
        __upgrade__ = classmethod(lambda cls, state, version: None)

    def store(self) -> None: self.values, self.label = [value()], self.key
    def violate(self) -> None: self.values.append(violation())
    def rename(self) -> None: self.label = "renamed"
    def first(self) -> T: return self.values[0]
    def myself(self) -> "dict[str, list[Box]]": return dict(boxes=[self])

class Port(quorate.Object, allow_delete=True):
    def take(self, value: T) -> None: ARRIVED[self.key] = value
    def give(self) -> T: return value()
    def fail(self) -> None: raise quorate.ObjectError(value())
    def reject(self, value: T) -> None: raise quorate.ObjectError()
    def task(self, delay: int = 0) -> None: self.later(delay).call(Port.take, self.key, value())
    def activity(self) -> None: self.later().run(consume, self.key, value())
    def activity_callback(self) -> None: self.later().run(produce).then(Port.take)
    def method_callback(self) -> None: self.later().call(Port.give, "other").then(Port.take)
    def transaction_callback(self) -> None: self.later().run(give).then(Port.take)
    def callback_argument(self) -> None: self.later().run(produce).then(Port.take, value=value())
    def dead_letter(self) -> None: self.later().call(Port.give, "other").then(Port.reject)

@quorate.activity
def consume(key: str, value: T) -> None: ARRIVED[key] = value
@quorate.activity
def produce() -> T: return value()
@quorate.transaction
async def give(t: quorate.Transaction) -> T: return value()
@quorate.transaction
async def load(t: quorate.Transaction, key: str) -> None: ARRIVED[key] = (await t.get(Box, key)).values[0]
@quorate.transaction
async def violate(t: quorate.Transaction) -> None: await t.create(Box, values=[violation()])
"""
TASK_PATHS: Final = (
    "task",
    "activity",
    "activity_callback",
    "method_callback",
    "transaction_callback",
    "callback_argument",
)
_MODULE_NUMBERS: Final = count()


class Journey:
    """Sends the value of one case along all paths, and collects the failures as pairs of a rule and its details."""

    def __init__(self, case: Case, directory: str) -> None:
        self.case, self.directory = case, directory
        self.failures: list[tuple[str, str]] = []
        self.old, self.new, self.strict = map(self.load, (1, 2, 3))

    def load(self, release: int) -> Any:
        name = f"generated_{next(_MODULE_NUMBERS)}"
        module = sys.modules[name] = ModuleType(name)
        exec(
            compile(APPLICATION.format(case=self.case, release=release), name, "exec", dont_inherit=True), vars(module)
        )
        return module

    @contextmanager
    def serving(self, app: Any) -> Iterator[None]:
        self.app = app
        try:
            self.server = quorate.Server(self.directory, objects=[app.Box, app.Port, app.give, app.load, app.violate])
        except TypeError as error:
            raise quorate.CannotStart(str(error)) from error
        with self.server, quorate.Objects(self.server.objects, timeout=scaled(30)) as self.client:
            yield

    @contextmanager
    def refusable(self, path: str, may_be_refused: bool = False) -> Iterator[None]:
        try:
            yield
        except quorate.QuorateError as error:
            # An `array_like` Struct has no field names, so a client of another release refuses a different length.
            has_other_length = isinstance(error, quorate.VersionMismatch) and "values for Record" in str(error)
            may_be_refused |= has_other_length and path.endswith(("a new client", "an old client"))
            if not may_be_refused and not self.case.may_be_refused:
                self.failures.append((f"{path} is refused", f"{error!r} from {error.__cause__!r}"))

    def check(self, path: str, receive: Callable[[], Any], is_output: bool = False, sender: Any = None) -> None:
        """Check that a value arrives equal. A path with its own `sender` may always refuse the value."""
        with self.refusable(path, sender is not None):
            sent, received = describe((sender or self.old).value()), describe(value := receive())
            if received != sent:
                self.failures.append((f"{path} changes the value", f"{sent} became {received}"))
            # Output and state have every field, so only arguments tell which ones were set.
            assigned = {"tags", "level"} & getattr(value, "model_fields_set", set())
            if assigned and not is_output and "state" not in path:
                self.failures.append((f"{path} sets a field", repr(assigned)))

    def check_refused(self, rule: str, send: Callable[[], object]) -> None:
        with suppress(quorate.QuorateError):
            self.failures.append((rule, repr(send())))

    def http(self, path: str, body: Any = None) -> str:
        with closing(http.client.HTTPConnection(self.server.objects.removeprefix("http://"))) as connection:
            method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, data, {"content-type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != 200:
            raise quorate.QuorateError(text)
        return text

    def arrived(self, key: str) -> Any:
        if key not in self.app.ARRIVED:
            self.server.advance_time(0, timeout=scaled(30))
        if key not in self.app.ARRIVED:
            raise quorate.QuorateError(f"a task has failed: {[task.error for task in self.client.tasks()]}")
        return self.app.ARRIVED.pop(key)

    def send(self, app: Any) -> Any:
        self.client.call(app.Port.take, "argument", app.value())
        return self.arrived("argument")

    def post(self, method: str, **arguments: Any) -> Any:
        self.http(f"/port/{method}/{method}", arguments)
        return self.arrived(method)

    def stored(self, key: str = "a") -> Any:
        self.client.run(self.app.load, key)
        return self.arrived(key)

    def run(self) -> None:
        with self.refusable("the code"):
            with self.serving(self.old):
                self.check_calls()
                with self.refusable("storing"):
                    self.client.call(self.old.Box.store, "a")
                    self.check_reads()
                self.check_validation()
                self.check_listings()
            self.check_releases()

    def check_calls(self) -> None:
        self.check("argument", partial(self.send, self.old))
        if not self.case.may_be_refused:
            self.check("JSON argument", partial(self.post, "take", value=self.case.json))
        self.check("result", partial(self.client.call, self.old.Port.give, "a"), is_output=True)
        self.check("transaction result", partial(self.client.run, self.old.give), is_output=True)
        for path in TASK_PATHS:
            self.check(path, partial(self.post, path))
        if "extra=" not in self.case.definitions:
            self.new.ADDED["added"] = "JPY"
            self.check("new argument for old code", partial(self.send, self.new), sender=self.new)
            self.new.ADDED.clear()
        if "more: int" not in self.case.definitions:
            self.check("old result for a new client", self.old_result, is_output=True)

    def old_result(self) -> Any:
        try:
            return self.client.run(self.new.give)
        except quorate.VersionMismatch as error:  # A client cannot tell a field that it added from a removed one.
            if "was renamed, removed or not yet added" not in str(error):
                raise
            return self.old.value()

    def check_reads(self) -> None:
        client, box = self.client, self.old.Box
        self.check("state", self.stored)
        self.check("read", lambda: client.get(box, "a").values[0], is_output=True)
        self.check("query", lambda: next(iter(client.list(box, where={"label": "a"}))).values[0], is_output=True)
        with client.watch(box, "a") as watch:
            self.check("watch", lambda: next(watch).values[0], is_output=True)
        [returned] = client.call(box.myself, "a")["boxes"]
        self.check("returned object", lambda: returned.values[0], is_output=True)
        if returned.key != "a":
            self.failures.append(("a returned object loses its key", repr(returned)))
        exported = CliRunner().invoke(export, ["--url", self.server.objects, "Box"], catch_exceptions=False).stdout
        if json.loads(exported)["state"] != json.loads(self.http("/box/a")):
            self.failures.append(("the export differs from a read", exported))

    def check_validation(self) -> None:
        for reason, invalid in self.case.invalid_json:
            self.check_refused(f"an argument has {reason}", partial(self.post, "take", value=invalid))
        if self.case.violation:
            self.check_refused("a method stores a violation", partial(self.client.call, self.old.Box.violate, "b"))
            self.check_refused("a transaction stores a violation", partial(self.client.run, self.old.violate))

    def check_listings(self) -> None:
        for path in ("/port/a/give", "/port/a/fail", "/port/a/dead_letter", "/box/a/myself"):
            with suppress(quorate.QuorateError):
                self.http(path, {})
        with self.refusable("timer"):
            self.client.call(self.old.Port.task, "timer", 3600)
        self.server.advance_time(0, timeout=scaled(30))
        self.http("/-/tasks")
        for task in self.client.tasks():
            if task.error:
                self.client.cancel_task(task.id)

    def check_releases(self) -> None:
        old, new, strict = self.old, self.new, self.strict
        with self.serving(new):
            self.server.advance_time(3600, timeout=scaled(30))
            self.check("old task for new code", partial(self.arrived, "timer"))
            self.check("old argument for new code", partial(self.send, old))
            self.check("new result for an old client", partial(self.client.run, old.give), is_output=True)
            self.client.call(new.Box.store, "c")
            self.check("old state for new code", self.stored)
            self.check("new state for an old client", lambda: self.client.get(old.Box, "c").values[0], is_output=True)
            self.client.call(new.Port.task, "rollback", 3600)
        with self.serving(old):
            self.server.advance_time(7200, timeout=scaled(30))
            self.check("new task for old code", partial(self.arrived, "rollback"))
            self.check("new state for old code", partial(self.stored, "c"))
        with self.serving(strict), self.refusable("a change next to an old violation"):
            self.check("migrated state", self.stored)
            self.check("migrated read", lambda: self.client.get(strict.Box, "a").values[0], is_output=True)
            self.check("migrated result", partial(self.client.call, strict.Box.first, "a"), is_output=True)
            self.client.call(strict.Box.rename, "a")


def failures_of(case: Case) -> list[tuple[str, str]]:
    with tempfile.TemporaryDirectory() as directory:
        journey = Journey(case, directory)
        journey.run()
    return journey.failures


# `make soak` loads a profile with many more examples, which then differ in each run.
@(settings() if settings().max_examples > 100 else settings(max_examples=10, derandomize=True))
@given(cases())
@example(EVERY_TYPE)
@example(record("struct", EVERY_TYPE, "union"))
@example(record("model", record("model", EVERY_TYPE, "computed", "alias"), "union"))
@example(record("model", constrained("Field"), "extra"))
@example(record("model", Case("list[int] | set[int]", "{1}", may_be_refused=True)))
@example(record("pydantic_dataclass", record("dataclass", EVERY_TYPE)))
@example(record("model", REPEATED_HOUR, "unset", "union"))
@example(record("struct", constrained("Meta"), "omit_defaults"))
@example(record("struct", REPEATED_HOUR, "array_like"))
@example(record("dataclass", record("model", REPEATED_HOUR)))
@example(record("dataclass", Case("int", "1", 1), "subclass", "transform"))
def test_value_arrives_unchanged_or_is_refused(case: Case) -> None:
    assert failures_of(case) == []
