"""Runs successive releases of some user code against the same stored values, without a node."""

from __future__ import annotations

import json
import sys
import textwrap
from collections.abc import Collection
from random import Random
from types import ModuleType
from typing import Any

from quorate.objects.model.loader import UserCode
from quorate.objects.model.schema import incompatible_changes
from quorate.objects.protocol.messages import (
    READ_FIELDS,
    BatchResult,
    Call,
    CallBatch,
    CallResult,
    FromWorker,
    ObjectName,
    OutboundRequest,
    SetSchemas,
    TaskSpec,
    WorkerOperation,
)
from quorate.objects.protocol.schema_parts import SchemaPart, state_part
from quorate.objects.worker.executor import UserCodeExecutor, WorkerEnvironment
from quorate.objects.worker.outbound import OutboundResponse

_IMPORTS = """
import dataclasses, datetime, enum, msgspec, pydantic, quorate, uuid
from dataclasses import dataclass, field
from quorate import crdt
from typing import Any, Literal, NamedTuple, Optional, TypedDict
"""


def load_source(source: str) -> UserCode:
    """Load code that may use the usual modules without importing them."""
    module = sys.modules["release"] = ModuleType("release")
    try:
        exec(compile(_IMPORTS + textwrap.dedent(source), "<release>", "exec", dont_inherit=True), vars(module))
        return UserCode(vars(module).values())
    finally:
        del sys.modules["release"]


def refusal(*sources: str) -> str:
    """Return why the last release could not read the data of the earlier ones, or an empty string."""
    *earlier, new = (load_source(source).schema for source in sources)
    return "".join(change.message for change in incompatible_changes(earlier, new))


async def _post(request: OutboundRequest) -> OutboundResponse:
    return OutboundResponse(204)


class Releases:
    """One worker for each release, numbered from 1, and the state of one object of the class `Box`."""

    def __init__(self, *sources: str, retired: Collection[SchemaPart] = ()) -> None:
        codes = [load_source(source) for source in sources]
        self.sent: list[FromWorker] = []
        self.state: bytes | None = None
        environment = WorkerEnvironment(lambda: 0, Random(1).getrandbits, _post)
        self.workers = {n: UserCodeExecutor(code, environment, self.sent.append) for n, code in enumerate(codes, 1)}
        registered = {code.schema.record_digest(): code.catalogue.schema for code in reversed(codes)}
        digests = dict.fromkeys(code.schema.record_digest() for code in codes)
        for worker, code in zip(self.workers.values(), codes, strict=True):
            number = [*digests].index(code.schema.record_digest()) + 1
            parts = tuple((part.number, part.name) for part in retired)
            worker.handle(SetSchemas(tuple(registered[digest] for digest in digests), parts, (), number))

    @property
    def schema(self) -> int:
        """The number of the schema that the stored state needs."""
        assert self.state is not None
        return state_part("box", self.state).number

    def execute(self, release: int, *calls: WorkerOperation) -> tuple[CallResult, ...]:
        self.workers[release].handle(CallBatch(1, ObjectName("box", "a"), int(bool(self.state)), self.state, calls))
        result = self.sent.pop()
        assert isinstance(result, BatchResult)
        self.state = result.state or self.state
        return result.results

    def call(self, release: int, method: str = "", **arguments: Any) -> Any:
        """Call a method, or read the fields. Return the value, or the code of the problem."""
        return _value(*self.execute(release, Call(method, json.dumps(arguments).encode()) if method else READ_FIELDS))

    def schedule(self, release: int, method: str = "start") -> TaskSpec:
        """Call a method that schedules one task, and return the task."""
        [result] = self.execute(release, Call(method, b"{}"))
        assert result.problem is None, result.problem
        [task] = result.tasks
        return task

    def run_task(self, release: int, task: TaskSpec) -> Any:
        return _value(*self.execute(release, Call(task.url.rpartition("/")[2], task.body, schema=task.schema)))


def _value(result: CallResult) -> Any:
    return json.loads(result.value) if result.problem is None else result.problem.code
