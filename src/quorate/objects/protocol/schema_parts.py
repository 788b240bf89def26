"""Tells from a stored state or task, without user code, which part of which schema is needed to read it.

Schemas are numbered from 1 in the order of registration. A worker marks each state and task with the oldest schema that
can represent it. A schema consists of one part for each class, method and transaction. Parts have data and are retired
separately, so that a method without pending tasks can be removed while the objects of its class remain.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import unquote

import msgspec

from quorate.objects.protocol.messages import ACTIVITY_SCHEME, TaskSpec, activity_name

NO_SCHEMA: Final = 0
"""The number of an HTTP request, and of data from a worker that was given no schemas."""

_STATE_HEADERS: Final = (b"\x93", b"\x94", b"\x95")


class SchemaPart(msgspec.Struct, frozen=True, array_like=True, gc=False, order=True, forbid_unknown_fields=True):
    """The description of one class's states, or of one function's tasks, in one registered schema."""

    number: int
    name: str
    """`stock` for a class's states, `stock/add` for a method's tasks, `/restock` for a transaction's tasks, and
    `activity:/charge` for an activity's tasks. See also `result_part_name`.
    """


def function_part_name(type_name: str, function: str) -> str:
    """Return the `SchemaPart.name` of a method, a transaction (no `type_name`) or an activity (`ACTIVITY_SCHEME`)."""
    return f"{type_name}/{function}"


def result_part_name(function: str) -> str:
    """Return the `SchemaPart.name` of a function's return type, which a task needs if a callback takes its result."""
    return f"{function}:result"


def state_part(type_name: str, state: bytes) -> SchemaPart:
    """Return the part that a strongly consistent object needs. The cost does not depend on the size of the state."""
    # A state is a MessagePack array that starts with the number.
    if len(state) < 2 or not state.startswith(_STATE_HEADERS):
        return SchemaPart(NO_SCHEMA, type_name)
    if state[1] < 0x80:
        return SchemaPart(state[1], type_name)
    size = 1 << (state[1] & 3)  # 0xCC to 0xCF start unsigned integers of 1 to 8 bytes
    return SchemaPart(int.from_bytes(state[2 : 2 + size]), type_name)


def called_function(url: str) -> str:
    """Return the `SchemaPart.name` of the function that a task runs, or an empty string for an HTTP request."""
    match url.split("/"):
        case ["", type_name, _, method]:
            return function_part_name(unquote(type_name), unquote(method))
        case ["", transaction]:
            return function_part_name("", unquote(transaction))
    return function_part_name(ACTIVITY_SCHEME, name) if (name := activity_name(url)) else ""


def task_parts(spec: TaskSpec) -> list[SchemaPart]:
    """Return the parts that a pending task or a dead letter needs, for itself and for its callbacks."""
    callbacks = [
        SchemaPart(each.schema, called_function(each.path)) for each in (spec.on_result, spec.on_error) if each
    ]
    name = called_function(spec.url)
    result = [SchemaPart(spec.schema, result_part_name(name))] if spec.needs_result() else []
    return [SchemaPart(spec.schema, name), *result, *callbacks]
