"""Builds the lists that the discovery endpoints return, at once if they are small and in steps otherwise."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, TypeAlias

import msgspec

from quorate.common.runtime.memory import RESPONSES
from quorate.common.runtime.steps import Steps, batches, run_to_completion
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.discovery.json_forms import Json
from quorate.services.consul.api.request import Request
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Check, EncodedInstance, Instance, Node
from quorate.services.consul.store.state import State

MAX_INLINE_ITEMS: Final = 50
"""A list with more items is built in steps. So is a filtered one, because one item may then take milliseconds."""
ITEM_WORK: Final = 15
"""The work of decoding, filtering and encoding one item, in the units of `Steps`."""
_BATCH_ITEMS: Final = 16
_SMALL_LIST_BYTES: Final = 256 << 10
"""Such a list is returned even while larger ones use up the memory for responses."""

Source: TypeAlias = State | View


def find(
    request: Request,
    state: State,
    index_key: bytes,
    build: Callable[[Source], Steps[Any]],
    prefixes: Sequence[bytes],
    item_count: int = 0,
) -> Found | Scan:
    """Return the result of `build` with the index of an index row.

    `build` may read only the rows under `prefixes`, and `item_count` items that the caller has already fetched.
    """
    index = rows.result_index(state.table, index_key)

    def steps(source: Source) -> Steps[Found]:
        return Found((yield from build(source)), index, (index_key,))

    if not request.has_filter and item_count + sum(map(state.count, prefixes)) <= MAX_INLINE_ITEMS:
        return run_to_completion(steps(state))
    return Scan((index_key, *prefixes), steps)


def select(request: Request, items: Iterable[Json | None], emit: Callable[[Json], None]) -> Steps[None]:
    """Pass the items that match the `filter` parameter to `emit`. None stands for a row that is left out."""
    for batch in batches(items, 1 if request.has_filter else _BATCH_ITEMS):
        for item in request.filter([item for item in batch if item is not None]):
            emit(item)
        yield ITEM_WORK * len(batch)


def to_list(request: Request, items: Iterable[Json | None]) -> Steps[list[msgspec.Raw]]:
    result: list[msgspec.Raw] = []
    yield from _select_encoded(request, items, lambda _, encoded: result.append(encoded))
    return result


def to_map(request: Request, items: Iterable[Json | None], key: str) -> Steps[dict[str, msgspec.Raw]]:
    """Return the matching items by their field `key`."""
    result: dict[str, msgspec.Raw] = {}
    yield from _select_encoded(request, items, lambda item, encoded: result.update({item[key]: encoded}))
    return result


def _select_encoded(
    request: Request, items: Iterable[Json | None], emit: Callable[[Json, msgspec.Raw], None]
) -> Steps[None]:
    """Like `select`, but also encode each item. Items repeat their node, so a list can be far larger than the store."""
    budget = request.backend.config.memory.for_use(RESPONSES)
    charged_bytes = 0

    def add(item: Json) -> None:
        nonlocal charged_bytes
        data = msgspec.json.encode(item)
        charged_bytes += len(data)
        budget.charge(len(data))
        if budget.is_exceeded and charged_bytes > _SMALL_LIST_BYTES:
            raise ConsulError(500, "the response is too large (limits.memory_bytes); use a filter")
        emit(item, msgspec.Raw(data))

    try:
        yield from select(request, items, add)
    finally:
        budget.charge(-charged_bytes)


def data_under(source: Source, prefix: bytes) -> Iterator[bytes]:
    return (data for _, _, data in source.scan(prefix))


def require_tail(request: Request, subject: str) -> str:
    """Return the name at the end of the path."""
    if not request.tail:
        raise ConsulError(400, f"Missing {subject}")
    if "\0" in request.tail:
        raise ConsulError(400, f"Invalid {subject}: it contains a NUL character")
    return request.tail


def can_read_check(request: Request, check: Check) -> bool:
    allows = request.authorizer.allows
    return allows("node", check.node, "read") and (
        not check.service_id or allows("service", check.service_name, "read")
    )


class NodeMetaFilter:
    """The `node-meta=key:value` parameters of a request, all of which a node must match."""

    def __init__(self, request: Request) -> None:
        self._pairs = dict(pair.partition(":")[::2] for pair in request.values("node-meta"))
        self.prefixes: Final = (rows.NODE_PREFIX,) if self._pairs else ()
        """The rows that `matches_name` reads."""

    def matches(self, node: Node) -> bool:
        return self._pairs.items() <= (node.meta or {}).items()

    def matches_name(self, source: Source, node: str) -> bool:
        if not self._pairs:
            return True
        row = source.get(rows.node_key(node))
        return row is not None and self.matches(rows.decode_node(row[1]))


def visible_instances(request: Request, encoded: Iterable[EncodedInstance]) -> Iterator[Instance | None]:
    """Decode instances. Yield None for each that the caller may not read, or that `tag` or `node-meta` excludes."""
    node_meta, tags, allows = NodeMetaFilter(request), request.values("tag"), request.authorizer.allows
    for instance in map(rows.decode_instance, encoded):
        node, service = instance.node, instance.service
        is_selected = node_meta.matches(node) and all(rows.has_tag(service, tag) for tag in tags)
        is_allowed = allows("node", node.name, "read") and allows("service", service.name, "read")
        yield instance if is_selected and is_allowed else None


def parse_bool(text: str) -> bool | None:
    """Return the value of a query parameter in Go's notation for booleans, or None if it is invalid."""
    if text in ("1", "t", "T", "true", "True", "TRUE"):
        return True
    return False if text in ("0", "f", "F", "false", "False", "FALSE") else None
