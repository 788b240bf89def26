"""Reads Jepsen's `history.edn` files as operations for the linearizability checker.

The format is defined by https://github.com/jepsen-io/history.

The file has one map per event, either at the top level or inside one vector. Events are ordered as they appear in the
file. `:time` is ignored because Jepsen takes it before appending the event, so it can go backwards slightly. Events
that do not come from a client (`:process :nemesis`) are skipped.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from quorate.checking.edn import read_forms
from quorate.checking.history import (
    EVENT_TYPES,
    Event,
    HistoryBuilder,
    HistoryError,
    JsonValue,
    Operation,
    OperationValidator,
    format_value,
    normalize_key,
)


def read_jepsen(text: str, independent: bool = False, inspect: OperationValidator | None = None) -> list[Operation]:
    """Parse a Jepsen history.

    Args:
        text: The contents of `history.edn`.
        independent: Whether each value is a `[key value]` pair, as produced by `jepsen.independent`.
        inspect: Validates each failed operation before it is dropped. See `HistoryBuilder`.

    Returns:
        The operations in invocation order, without those that failed.

    Raises:
        HistoryError: The history is malformed or has no operations.

    Example:
        ```python
        operations = read_jepsen(Path("history.edn").read_text())
        ```
    """
    builder = HistoryBuilder(inspect)
    has_client_events = False
    for event_index, form in enumerate(read_forms(text.removeprefix("\ufeff"))):
        if not isinstance(form.value, Mapping):
            raise HistoryError(form.line, f"an event must be a map, not {format_value(form.value)}")
        event = _parse_event(form.line, event_index, form.value, independent)
        if event is not None:
            has_client_events = True
            builder.add(event)
    if not has_client_events:
        raise HistoryError(1, "no client events")
    return builder.finish()


def _parse_event(line: int, event_index: int, fields: Mapping[str, JsonValue], independent: bool) -> Event | None:
    process = fields.get(":process")
    if isinstance(process, str) and process.startswith(":"):
        return None
    for name in (":type", ":process", ":f"):
        if fields.get(name) is None:
            raise HistoryError(line, f"{name} is missing")
    if isinstance(process, bool) or not isinstance(process, int | str):
        raise HistoryError(line, f":process is {format_value(process)}, not an integer, a string or a keyword")
    event_type, f = _keyword_name(fields[":type"]), _keyword_name(fields[":f"])
    if event_type not in EVENT_TYPES:
        raise HistoryError(line, f":type is {format_value(fields[':type'])}, not one of :{', :'.join(EVENT_TYPES)}")
    if f is None:
        raise HistoryError(line, f":f is {format_value(fields[':f'])}, not a keyword")
    key, value, has_value = fields.get(":key"), fields.get(":value"), ":value" in fields
    # A completion without a value has no key either.
    if independent and not (value is None and event_type != "invoke"):
        if isinstance(value, str) or not isinstance(value, Sequence) or len(value) != 2:
            raise HistoryError(line, f":value is {format_value(value)}, not a [key value] pair")
        key, value = value
    return Event(line, event_type, process, f, normalize_key(line, key), value, has_value, event_index)


def _keyword_name(value: JsonValue) -> str | None:
    """Return a keyword's name without the colon. Plain strings are accepted too, since some tools write them."""
    return value.removeprefix(":") if isinstance(value, str) else None
