"""Encodes the queries of the replicated-object clients, and defines the pages of their results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from quorate.errors import InvalidCommand

T = TypeVar("T")

MAX_QUERY_CHARS: Final = 10_000
"""Leaves room for a cursor and the headers, within the 16 KiB that a node accepts."""


@dataclass(frozen=True)
class Page(Generic[T]):
    """The objects that `Objects.page` returns. Iteration, `len` and `if` work as for its list of objects."""

    objects: list[T]
    """Local copies of the objects, in the query's order."""
    cursor: str | None
    """A URL-safe string with which any client can continue the same query, or `None` after the last page."""

    def __iter__(self) -> Iterator[T]:
        return iter(self.objects)

    def __len__(self) -> int:
        return len(self.objects)


class CountProgress(msgspec.Struct):
    """The HTTP response to a count: either the total, or the path that continues counting."""

    count: int | None
    next: str | None


def encode_query(where: Mapping[str, Any] | None, **options: str | int | None) -> str:
    """Return the query string for these conditions and the options that are set. Raises `InvalidCommand`."""
    parameters = []
    for field, condition in (where or {}).items():
        operands = condition if isinstance(condition, Mapping) else {"eq": condition}
        if not operands:
            raise InvalidCommand(f"the condition for {field} is empty: omit the field to match all objects")
        for operator, operand in operands.items():
            if operator == "in":
                parameters.append((f"{field}.in", _encode_values(field, operand)))
            elif operator == "eq" and _plain(operand) is None:
                parameters.append((f"{field}.null", "true"))
            else:
                parameters.append((f"{field}.{operator}", _encode_value(field, operand)))
    if (size := len(urlencode(parameters, quote_via=quote))) > MAX_QUERY_CHARS:
        raise InvalidCommand(f"the conditions take {size} characters in a URL, but the limit is {MAX_QUERY_CHARS}")
    return urlencode([*parameters, *[(name, str(value)) for name, value in options.items() if value]])


def _plain(operand: object) -> object:
    return msgspec.to_builtins(operand, enc_hook=lambda _: [])


def _encode_value(field: str, operand: object) -> str:
    value = _plain(operand)
    if not isinstance(value, str | int | float):
        raise InvalidCommand(
            f'{field} cannot be compared with {operand!r}: pass one value, several as {{"in": [1, 2]}}, or a range '
            'such as {"gte": 1}'
        )
    return value if isinstance(value, str) else str(value).lower()


def _encode_values(field: str, operands: object) -> str:
    # An iterator would be empty when the query is used again, for example for the next page.
    if isinstance(operands, str | bytes | Iterator) or not isinstance(operands, Iterable):
        raise InvalidCommand(f'{field}: "in" takes a list, tuple or set of values, not {operands!r}')
    texts = [None if _plain(operand) is None else _encode_value(field, operand) for operand in operands]
    return msgspec.json.encode(texts).decode()
