"""Makes modified copies of protobuf messages."""

from __future__ import annotations

from google.protobuf.message import Message


def replace[M: Message](message: M, **changes: object) -> M:
    """Return a copy of `message` with the given fields replaced, like `dataclasses.replace`. None clears a field."""
    fields = {field.name: value for field, value in message.ListFields()}
    return type(message)(**fields | changes)
