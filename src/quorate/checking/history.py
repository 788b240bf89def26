"""Pairs clients' invocation and completion events into operations, and reads histories in JSON Lines.

A history is recorded as events. A client invokes an operation, which later completes as `ok`, `fail` (it definitely had
no effect) or `info` (the outcome is unknown). `HistoryBuilder` pairs these events into operations. The readers of all
file formats use it, so they report the same mistake with the same message. docs/guides/check-histories.md describes the
JSON Lines format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import msgspec

JsonValue: TypeAlias = "bool | int | float | str | Sequence[JsonValue] | Mapping[str, JsonValue] | None"
"""The argument or result of an operation: any value that JSON can represent."""

EVENT_TYPES = ("invoke", "ok", "fail", "info")
MAX_NESTING_DEPTH = 100
"""Maximum nesting depth within an event. Values are compared and formatted recursively."""
READ_OPERATIONS = frozenset({"read", "get", "dequeue"})
"""Operations whose `ok` event must have a value. A missing value would otherwise be taken as a read of null."""


class HistoryError(Exception):
    """A history of client operations given to the linearizability checker is malformed.

    Attributes:
        line: Line in the file, or the operation's number if the history did not come from a file.
        reason: Description of the problem.
    """

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


@dataclass(frozen=True, slots=True)
class Operation:
    """One client operation for the linearizability checker, with its argument, result, and start and end times.

    Operations that definitely had no effect are omitted from histories. Times may use any monotonic unit. An operation
    precedes another if it returned strictly before the other was invoked, or if the same process performed it first.
    Equal times in different processes imply no order.

    Example:
        ```python
        Operation(0, "put", "x", argument=1, result=None, invoked_at=0.0, returned_at=0.2, line=1)
        ```
    """

    process: int | str
    """Identifies a sequential client. A process must stop after an unknown outcome, since that operation may still be
    in flight.
    """
    f: str
    """Name of the operation, such as "read". Each model in `models` defines its own names."""
    key: str | None
    """The object that is operated on. Each key is checked independently."""
    argument: JsonValue
    """The operation's input."""
    result: JsonValue
    """The returned value. It is meaningless if `returned_at` is `None`."""
    invoked_at: int | float
    """The time at which the operation started."""
    returned_at: int | float | None
    """`None` if the outcome is unknown. The operation may then take effect at any time after its invocation, or
    never.
    """
    line: int
    """Line or sequence number of the invocation, used in reports."""


@dataclass(frozen=True, slots=True)
class Event:
    """An operation's invocation or completion, parsed from a history file for the linearizability checker.

    If the file has no times, the reader supplies `time`.
    """

    line: int
    type: str
    process: int | str
    f: str | None
    key: str | None
    value: JsonValue
    has_value: bool
    time: int | float


OperationValidator: TypeAlias = Callable[[Operation], object]
"""A callback that raises `HistoryError` for a malformed operation, such as `Model.action`."""


class HistoryBuilder:
    """Pairs a stream of invocation and completion events into operations for the linearizability checker.

    Failed operations are dropped, but each is first passed to `validate` as if its outcome were unknown. The callback
    raises `HistoryError` if the operation is malformed, so that a bug in the recorder cannot hide behind `fail` events.
    """

    def __init__(self, validate: OperationValidator | None = None) -> None:
        self._validate = validate
        self._pending: dict[int | str, Event] = {}
        self._indeterminate: dict[int | str, int] = {}
        """Maps each process that had an unknown outcome to the line of its `info` event."""
        self._last_time: int | float | None = None
        self._operations: list[Operation] = []
        self._event_count = 0

    def add(self, event: Event) -> None:
        """Add the next event. Raise `HistoryError` if it is inconsistent with the earlier ones."""
        self._event_count += 1
        if self._last_time is not None and event.time < self._last_time:
            raise HistoryError(event.line, f"time goes backwards from {self._last_time} to {event.time}")
        self._last_time = event.time
        if event.type == "invoke":
            self._invoke(event)
        else:
            self._complete(event)

    def _invoke(self, event: Event) -> None:
        if event.process in self._indeterminate:
            raise HistoryError(
                event.line,
                f"process {event.process!r} continues after an unknown outcome on line "
                f"{self._indeterminate[event.process]}; that operation may still be in flight, so the client must use "
                "a new process",
            )
        pending = self._pending.get(event.process)
        if pending is not None:
            raise HistoryError(
                event.line,
                f"process {event.process!r} invokes {event.f} while its {pending.f} on line {pending.line} is still "
                "running",
            )
        self._pending[event.process] = event

    def _complete(self, event: Event) -> None:
        invocation = self._pending.pop(event.process, None)
        if invocation is None:
            raise HistoryError(
                event.line, f"{event.type} event for process {event.process!r}, which has no pending invocation"
            )
        if event.f is not None and event.f != invocation.f:
            raise HistoryError(
                event.line, f"{event.type} event for {event.f}, but line {invocation.line} invoked {invocation.f}"
            )
        if event.key is not None and event.key != invocation.key:
            raise HistoryError(
                event.line, f"{event.type} for key {event.key!r}, but line {invocation.line} has key {invocation.key!r}"
            )
        if event.type == "info":
            self._indeterminate[event.process] = event.line
            self._operations.append(_make_operation(invocation, None))
        elif event.type == "ok":
            if invocation.f in READ_OPERATIONS and not event.has_value:
                raise HistoryError(
                    event.line, f'"value" is missing: a successful {invocation.f} must include its result'
                )
            self._operations.append(_make_operation(invocation, event))
        elif self._validate is not None:
            self._validate(_make_operation(invocation, None))

    def finish(self) -> list[Operation]:
        """Return the operations in invocation order. Those that are still pending have an unknown outcome.

        Raises:
            HistoryError: There are no operations. An empty history must not pass a check.
        """
        if not self._event_count:
            raise HistoryError(1, "no events")
        self._operations += [_make_operation(invocation, None) for invocation in self._pending.values()]
        self._pending.clear()
        if not self._operations:
            raise HistoryError(1, "every operation failed, so there is nothing to check")
        return sorted(self._operations, key=lambda operation: operation.line)


def _make_operation(invocation: Event, completion: Event | None) -> Operation:
    assert invocation.f is not None
    return Operation(
        process=invocation.process,
        f=invocation.f,
        key=invocation.key,
        argument=invocation.value,
        result=None if completion is None else completion.value,
        invoked_at=invocation.time,
        returned_at=None if completion is None else completion.time,
        line=invocation.line,
    )


def read_json_lines(lines: Iterable[bytes], inspect: OperationValidator | None = None) -> list[Operation]:
    """Parse a history in JSON Lines format.

    Args:
        lines: One JSON event per line, such as a file opened in binary mode. Blank lines are skipped.
        inspect: Validates each failed operation before it is dropped. See `HistoryBuilder`.

    Returns:
        The operations in invocation order, without those that failed.

    Raises:
        HistoryError: The history is malformed or has no operations.

    Example:
        ```python
        with open("history.jsonl", "rb") as file:
            operations = read_json_lines(file)
        ```
    """
    builder = HistoryBuilder(inspect)
    has_timestamps: bool | None = None
    for line_number, text in enumerate(lines, 1):
        if not text.strip():
            continue
        hint = "; write one object per line, without an enclosing array" if text.lstrip()[:1] == b"[" else ""
        try:
            fields: object = msgspec.json.decode(text.removeprefix(b"\xef\xbb\xbf"))  # A byte order mark.
        except RecursionError as error:
            raise HistoryError(line_number, f"nested more than {MAX_NESTING_DEPTH} levels deep") from error
        except ValueError as error:
            raise HistoryError(line_number, f"invalid JSON: {error}{hint}") from error
        if _is_too_deeply_nested(fields):
            raise HistoryError(line_number, f"nested more than {MAX_NESTING_DEPTH} levels deep")
        if not isinstance(fields, dict):
            raise HistoryError(line_number, f"an event must be a JSON object, not {format_value(fields)}{hint}")
        if has_timestamps is None:
            has_timestamps = "time" in fields
        elif has_timestamps != ("time" in fields):
            raise HistoryError(line_number, '"time" must be in all events or in none')
        builder.add(_parse_event(line_number, fields))
    return builder.finish()


def _is_too_deeply_nested(value: object) -> bool:
    level = [value]
    for _ in range(MAX_NESTING_DEPTH + 1):
        level = [child for parent in level for child in _children(parent)]
        if not level:
            return False
    return True


def _children(value: object) -> Iterable[object]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, list) else ()


def _parse_event(line: int, fields: dict[str, JsonValue]) -> Event:
    for name in ("type", "process"):
        if name not in fields:
            raise HistoryError(line, f'"{name}" is missing')
    event_type, process, f = fields["type"], fields["process"], fields.get("f")
    if not isinstance(event_type, str) or event_type not in EVENT_TYPES:
        raise HistoryError(line, f'"type" is {format_value(event_type)}, not one of {", ".join(EVENT_TYPES)}')
    if isinstance(process, bool) or not isinstance(process, int | str):
        raise HistoryError(line, f'"process" is {format_value(process)}, not an integer or a string')
    if event_type == "invoke" and "f" not in fields:
        raise HistoryError(line, '"f" is missing')
    if "f" in fields and not isinstance(f, str):
        raise HistoryError(line, f'"f" is {format_value(f)}, not a string')
    assert f is None or isinstance(f, str)
    time = fields.get("time", line)
    if isinstance(time, bool) or not isinstance(time, int | float):
        raise HistoryError(line, f'"time" is {format_value(time)}, not a number')
    return Event(
        line,
        event_type,
        process,
        f,
        normalize_key(line, fields.get("key")),
        fields.get("value"),
        "value" in fields,
        time,
    )


def normalize_key(line: int, key: JsonValue) -> str | None:
    """Return `key` with integers converted to strings.

    Raise `HistoryError` unless it is a string, an integer or null.
    """
    if key is None or isinstance(key, str):
        return key
    if isinstance(key, int) and not isinstance(key, bool):
        return str(key)
    raise HistoryError(line, f"a key must be a string or an integer, not {format_value(key)}")


def format_value(value: object, max_length: int = 40) -> str:
    """Format `value` as JSON for a message, truncated to `max_length` characters."""
    try:
        text = msgspec.json.encode(value).decode()
    except TypeError, ValueError, OverflowError, RecursionError, UnicodeEncodeError:
        text = ascii(value)
    return text if len(text) <= max_length else text[: max_length - 3] + "..."
