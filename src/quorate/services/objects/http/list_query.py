"""Parses the conditions, order and cursor of a list or count request, and builds the pages of its response.

A cursor holds a position, the number of objects counted before it, and a checksum of both and of the query. Nodes keep
no state for it. The checksum only detects mistakes: a forged cursor selects another position within the same query.
"""

from __future__ import annotations

import json
from base64 import b64decode, urlsafe_b64encode
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from itertools import accumulate
from typing import Annotated, Final
from urllib.parse import parse_qsl, quote, urlencode

import msgspec

from quorate.objects.model.schema import parse_schema
from quorate.objects.protocol.indexes import (
    AFTER_VALUES,
    COUNT_PATH,
    MAX_IN_VALUES,
    MAX_VALUE_BYTES,
    NOT_NULL,
    NULL,
    OPERATORS,
    PAGING_PARAMETERS,
    Condition,
    Index,
    Query,
    key_at,
)
from quorate.objects.protocol.messages import Catalogue
from quorate.services.objects.eventual.requests import EventualPage, EventualResult
from quorate.services.objects.execution.result import KeyPage, RequestResult
from quorate.services.objects.http.common import LIST_READ_BATCH_SIZE, MAX_PAGE_JSON_BYTES, RequestError
from quorate.services.objects.routing.listing import INDEX_NOT_READY, MAX_PAGE_SIZE
from quorate.values.layout import ROOT

_CHECKSUM_BYTES: Final = 8

_decode_cursor: Final = msgspec.msgpack.Decoder(tuple[bytes, Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]]).decode
_decode_values: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_parse_schema: Final = lru_cache(maxsize=4)(parse_schema)
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class ListQuery:
    """The selection, starting point and page size of a list request."""

    def __init__(
        self,
        type_name: str,
        query_string: str,
        catalogue: Catalogue,
        has_newer_index: Callable[[str, str], bool],
        *,
        is_count: bool = False,
    ) -> None:
        """Parse the query string. Raises `RequestError` if it is invalid."""
        self.type_name: Final = type_name
        self.is_count: Final = is_count
        self._catalogue: Final = catalogue
        self._has_newer_index: Final = has_newer_index
        self._indexes: Final[dict[str, Index]] = {}
        """The indexes that the request uses, by field."""
        self.class_version = 0
        """The version that gives these fields their meaning, or 0 if the request uses no index."""
        pairs = parse_qsl(query_string, keep_blank_values=True)
        self.parameters: Final = dict(pairs)
        if type_name in catalogue.eventual and (others := self.parameters.keys() - {"after", "cursor", "limit"}):
            raise RequestError(
                "invalid",
                f"unknown query parameter `{min(others)[:100]}`: {type_name} is eventually consistent, so it has no "
                "indexes and takes only the query parameters after, limit, cursor; to query it, use a quorate.Object",
            )
        if is_count and (others := self.parameters.keys() & {"after", "limit", "order_by"}):
            raise RequestError("invalid", f"a count takes no `{min(others)}`, only conditions and `prefix`")
        conditions: dict[str, Condition] = {}
        for new in [self._parse_condition(name, text) for name, text in pairs if name not in PAGING_PARAMETERS]:
            conditions[new.index_id] = conditions.get(new.index_id, new).intersect(new)
        limit = self.parameters.get("limit", "100")
        if not limit.isascii() or not limit.isdigit() or len(limit) > 9 or not 1 <= int(limit) <= MAX_PAGE_SIZE:
            raise RequestError("invalid", f"limit={limit}: must be from 1 to {MAX_PAGE_SIZE}")
        self.limit: Final = int(limit)
        order_by, order = self.parameters.get("order_by", ""), None
        if not order_by:
            order = next((condition for condition in conditions.values() if not condition.is_equality), None)
        elif order_by not in ("key", "-key") or self._has_field("key"):
            index_id = self._use_index(order_by.removeprefix("-"), "field in order_by").id
            order = conditions.setdefault(index_id, Condition(index_id))
        prefix = self.parameters.get("prefix", "").encode()
        self.selection: Final = Query(type_name, (*conditions.values(),), order, order_by.startswith("-"), prefix)
        self.after_position, self._counted = self._parse_start()
        self.after: Final = key_at(self.after_position).decode(errors="replace")
        self.key_limit: Final = self.limit if order is None else max(self.limit, 2)
        """The number of keys to list. An object whose sort field keeps changing could outrun pages of only one."""

    def _has_field(self, name: str) -> bool:
        return name in _parse_schema(self._catalogue.schema).classes[self.type_name].layout.records[ROOT].fields

    def _use_index(self, field: str, role: str) -> Index:
        state = _parse_schema(self._catalogue.schema).classes[self.type_name]
        if field in state.indexes:
            self.class_version = state.version
            return self._indexes.setdefault(field, state.indexes[field])
        if self._has_newer_index(self.type_name, field):
            message = f"the index of {state.name}.{field} is not ready until every node runs the code that declares it"
            raise RequestError("unavailable", message, INDEX_NOT_READY)
        if self._has_field(field):
            declaration = f"class {state.name}(quorate.Object, indexes={json.dumps([*state.indexes, field])})"
            raise RequestError("invalid", f"{state.name}.{field} has no index: declare it with `{declaration}`")
        raise RequestError(
            "invalid",
            f"unknown {role} `{field[:100]}`: GET /{self.type_name} takes the query parameters "
            f"{', '.join(PAGING_PARAMETERS)}, and the fields that {state.name} declares in "
            f"indexes={json.dumps([*state.indexes])}",
        )

    def _parse_condition(self, name: str, text: str) -> Condition:
        field, dot, operator = name.partition(".")
        index = self._use_index(field, "query parameter")
        try:
            if operator == "in":
                return Condition(index.id, values=_parse_values(index, text))
            return Condition(index.id, *_value_range(index, operator if dot else "eq", text))
        except ValueError as error:
            raise RequestError("invalid", f"{name[:100]}: {error}") from None

    def _parse_start(self) -> tuple[bytes, int]:
        """Return the position after which the page starts, and the number of objects that were counted up to it."""
        after, cursor = self.parameters.get("after"), self.parameters.get("cursor")
        if after and (cursor or self.selection.order is not None):
            raise RequestError(
                "invalid", "after: with a cursor or an order by a field, use the `next` path of the previous page"
            )
        if not cursor:
            return f"{self.type_name}\0{after}".encode() if after else b"", 0
        with suppress(ValueError, msgspec.DecodeError):
            position, counted = _decode_cursor(b64decode(cursor + "==", b"-_")[_CHECKSUM_BYTES:])
            heads = f"{self.type_name}\0".encode() if self.selection.order is None else (NULL, NOT_NULL)
            if position.startswith(heads) and cursor == self._encode_cursor(position, counted):
                return position, counted
        raise RequestError(
            "invalid",
            "the cursor is damaged or belongs to another query: pass it with the same class, conditions, prefix and "
            "order, or start again without a cursor",
        )

    def _encode_cursor(self, position: bytes, counted: int = 0) -> str:
        conditions = sorted(self.selection.conditions, key=lambda condition: condition.index_id)
        query = msgspec.structs.replace(self.selection, conditions=tuple(conditions))
        content = msgspec.msgpack.encode((position, counted))
        checksum = blake2b(msgspec.msgpack.encode((query, self.is_count, content)), digest_size=_CHECKSUM_BYTES)
        return urlsafe_b64encode(checksum.digest() + content).decode().rstrip("=")

    def next_batch(self, keys: Sequence[str], states: Sequence[RequestResult | EventualResult]) -> Sequence[str]:
        """Return the keys to read next, given the results so far. There are none once the page is complete."""
        size_bytes = sum([len(state.value) for state in states])
        return () if size_bytes >= MAX_PAGE_JSON_BYTES else keys[len(states) : len(states) + LIST_READ_BATCH_SIZE]

    def encode_page(self, page: KeyPage | EventualPage, states: Sequence[RequestResult | EventualResult]) -> bytes:
        """Return the response body, given the results of reading the first keys. Raises `RequestError`."""
        sizes = [*accumulate([len(state.value) for state in states])]
        count = min(len(states), bisect_left(sizes, MAX_PAGE_JSON_BYTES) + 1)
        # Objects may have been deleted or changed since their keys were listed.
        found = [(key, state) for key, state in zip(page.keys, states[:count], strict=False) if state.revision]
        last = self._last_position(page, count) if page.has_more or count < len(page.keys) else b""
        if self.is_count:
            return self.encode_count(len(found), last)
        if self._indexes:
            matches = {position: (key, state) for key, state in found if (position := self._locate(key, state.value))}
            positions = sorted(matches, reverse=self.selection.is_descending)
            positions = [position for position in positions if self._is_on_page(position, last)]
            found = [matches[position] for position in positions[: self.limit]]
            if len(positions) > self.limit:
                last = positions[self.limit - 1]
        objects = [
            {"key": key, "revision": state.revision, "version": state.class_version, "state": msgspec.Raw(state.value)}
            for key, state in found
        ]
        if not last:
            return msgspec.json.encode({"objects": objects, "next": None})
        cursor = self._encode_cursor(last)
        return msgspec.json.encode({"objects": objects, "next": self._next_path(cursor), "cursor": cursor})

    def encode_count(self, count: int, last: bytes) -> bytes:
        """Return the response body of a count. Until it is complete, the count is null, which no client can misread."""
        count += self._counted
        next_path = COUNT_PATH + self._next_path(self._encode_cursor(last, count)) if last else None
        return msgspec.json.encode({"count": None if last else count, "next": next_path})

    def _is_on_page(self, position: bytes, last: bytes) -> bool:
        """Return whether a position follows the previous page, and does not follow `last`, if that is given."""
        if self.selection.is_descending:
            return position >= last and (not self.after_position or position < self.after_position)
        return position > self.after_position and (not last or position <= last)

    def _locate(self, key: str, state: bytes) -> bytes | None:
        """Return the position of an object with this JSON, or None if it does not match."""
        fields = _decode_fields(state)
        try:
            entries = {index.id: index.encode_json(bytes(fields[field])) for field, index in self._indexes.items()}
        except KeyError, ValueError:
            message = f"the indexes of {self.type_name} are not ready until every node runs the same code"
            raise RequestError("unavailable", message, INDEX_NOT_READY) from None
        return self.selection.position(key.encode(), entries)

    def _next_path(self, cursor: str) -> str:
        parameters = {name: text for name, text in self.parameters.items() if name != "after"}
        return f"/{self.type_name}?" + urlencode({**parameters, "cursor": cursor}, quote_via=quote)

    def _last_position(self, page: KeyPage | EventualPage, count: int) -> bytes:
        """Return the position after which the next page starts, if this one returns its first `count` keys."""
        if isinstance(page, EventualPage):
            return f"{self.type_name}\0{page.keys[count - 1]}".encode()
        return page.positions[count - 1] if count < len(page.keys) else page.last_position


def _parse_values(index: Index, text: str) -> tuple[bytes, ...]:
    """Return the sorted, encoded values in the JSON array of an `in` condition. Raises `ValueError`."""
    try:
        items = [bytes(item) for item in _decode_values(text)]
    except msgspec.DecodeError, RecursionError:
        raise ValueError(f'expected a JSON array such as ["new","paid"], not {text[:80]!r}') from None
    if len(items) > MAX_IN_VALUES:
        raise ValueError(f"there are {len(items)} values, but the limit is {MAX_IN_VALUES}: use several queries")
    if any(item.startswith((b"[", b"{")) for item in items):
        raise ValueError("expected an array of single values")
    texts = [json.loads(item) if item.startswith((b'"', b"null")) else item.decode() for item in items]
    return tuple(sorted({NULL if each is None else _value_range(index, "eq", each)[0] for each in texts}))


def _value_range(index: Index, operator: str, text: str) -> tuple[bytes, bytes]:
    """Return the range of the encoded values that satisfy a condition. Raises `ValueError`."""
    if operator not in OPERATORS:
        raise ValueError(f"unknown operator; the operators are {', '.join(OPERATORS)}")
    if operator == "null":
        if text not in ("true", "false"):
            raise ValueError(f"expected true or false, not {text[:80]!r}")
        return (NULL, NULL + b"\1") if text == "true" else (NOT_NULL, AFTER_VALUES)
    if operator == "prefix" and index.kind != "string":
        raise ValueError(f"only a string has a prefix, and this field is a {index.kind}")
    limit_bytes = MAX_VALUE_BYTES if index.kind == "string" else MAX_VALUE_BYTES // 2  # A number grows when encoded.
    if (size_bytes := len(text.encode())) > limit_bytes:
        raise ValueError(
            f"the value has {size_bytes} bytes, but the limit is {limit_bytes}: index a hash of it instead"
        )
    value = index.encode_text(text)
    successor = value + b"\1"
    return {
        "eq": (value, successor),
        "gt": (successor, AFTER_VALUES),
        "gte": (value, AFTER_VALUES),
        "lt": (NOT_NULL, value),
        "lte": (NOT_NULL, successor),
        "prefix": (value, value + b"\xff"),
    }[operator]
