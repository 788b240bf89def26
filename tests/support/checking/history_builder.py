"""Helpers for writing small histories by hand."""

from __future__ import annotations

from quorate.checking.history import JsonValue, Operation


def op(
    process: int,
    f: str,
    argument: JsonValue,
    result: JsonValue,
    invoked: float,
    returned: float | None,
    key: str | None = None,
) -> Operation:
    """Return an operation whose line number is `100 * process + invoked`."""
    return Operation(process, f, key, argument, result, invoked, returned, line=100 * process + int(invoked))


def with_key(operations: list[Operation], key: str = "x") -> list[Operation]:
    return [
        Operation(item.process, item.f, key, item.argument, item.result, item.invoked_at, item.returned_at, item.line)
        for item in operations
    ]
