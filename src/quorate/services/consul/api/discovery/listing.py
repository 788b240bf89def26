"""Builds the lists that the discovery endpoints return, at once if they are small and in steps otherwise."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult
from quorate.services.consul.api.blocking import Found, Scan, run_if_small
from quorate.services.consul.api.discovery.json_forms import Json
from quorate.services.consul.api.discovery.response_cache import CacheKey, EncodedInstance, ResponseCache
from quorate.services.consul.api.large_body import BodyWriter
from quorate.services.consul.api.request import SMALL_INPUT_BYTES, Request
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.filters import SCHEMAS, FilterError, Predicate, compile_filter
from quorate.services.consul.store import catalog_index
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Check, Node, Service
from quorate.services.consul.store.state import RowSource, State

MAX_INLINE_ITEMS: Final = 50
"""A list with more items is built in steps. So is a filtered one, because one item may then take milliseconds."""
ROW_WORK: Final = 4
"""The work of decoding a small row, or of converting it to JSON, in the units of `Steps`."""
ENCODED_BYTES_PER_WORK: Final = 128

Items: TypeAlias = Iterable[Json | int | None]


def find(
    request: Request, state: State, index_key: bytes, prefix: bytes, build: Callable[[Listing], Steps[Any]]
) -> Found | Scan:
    """Return the result of `build` with the index of an index row. There is about one item per row under `prefix`.

    `build` may read the whole catalog, and must yield after each row.
    """
    index, expression = rows.result_index(state.table, index_key), request.query.get("filter")

    def steps(source: RowSource) -> Steps[Found]:
        # The caller's token has been checked by now, and a parked query does not hold its regular expressions.
        matches = request_filter(request)
        with request.body_writer("use a filter") as body:
            listing = Listing(request, source, matches, body)
            value = yield from build(listing)
        return Found(value, index, (index_key,), is_filtered=listing.acl.is_filtered)

    is_short = (
        not expression and len(request.http.query) <= SMALL_INPUT_BYTES and state.count(prefix) <= MAX_INLINE_ITEMS
    )
    return (run_if_small(state, steps) if is_short else None) or Scan((index_key,), steps, (rows.CATALOG_PREFIX,))


def read_list(request: Request, index_key: bytes, prefix: bytes, items: Callable[[Listing], Items]) -> HandlerResult:
    """Respond with a list of items, or block until it changes. See `find` and `Listing`."""
    return request.read(lambda state: find(request, state, index_key, prefix, lambda each: each.respond(items(each))))


def read_instances(request: Request, index_key: bytes, name: str, items: Callable[[Listing], Items]) -> HandlerResult:
    """Like `read_list`, for items that describe the instances of the service `name`. The response is cached."""
    cache, key = request.backend.component(ResponseCache), CacheKey(request.http.path, request.selection, request.token)

    def query(state: State) -> Found | Scan:
        index = rows.result_index(state.table, index_key)
        # A restore brings back lower indexes, but raises `min_index`.
        indexes = (index, state.min_index, *map(state.index_of, request.credential_keys()))
        if (found := cache.get(key, indexes)) is not None:
            return found

        def build(listing: Listing) -> Steps[Any]:
            body = yield from listing.respond(items(listing))
            # A client without permissions gets empty lists, which must not evict the responses of others.
            if isinstance(body, msgspec.Raw) and len(body) > len(b"[]"):
                cache.put(key, indexes, Found(body, index, (index_key,), is_filtered=listing.acl.is_filtered))
            return body

        return find(request, state, index_key, rows.make_key(rows.SERVICES_BY_NAME, name), build)

    return request.read(query)


def request_filter(request: Request) -> Predicate | None:
    """Return the predicate of the `filter` parameter, if there is one. Errors of both are `ConsulError`."""
    if not (expression := request.query.get("filter")):
        return None
    try:
        predicate = compile_filter(expression, SCHEMAS[request.route_path])
    except FilterError as error:
        raise ConsulError(500, f"Failed to create boolean expression evaluator: {error}") from None

    def matches(item: Any) -> bool:
        try:
            return predicate(item)
        except FilterError as error:
            raise ConsulError(500, f"Failed to evaluate the filter: {error}") from None

    return matches


class Listing:
    """One evaluation of a list: it reads the catalog, filters the items and writes them to the response.

    Items are passed as an iterator that reads about one row for each. For a row that gives no item, it yields None
    or the work that it has done.
    """

    def __init__(self, request: Request, source: RowSource, matches: Predicate | None, body: BodyWriter) -> None:
        self.source: Final = source
        self.body: Final = body
        self.acl: Final = ResultFilter(request.authorizer)
        allows_prefix = request.authorizer.allows_prefix
        self._reads_all = allows_prefix("node", "", "read") and allows_prefix("service", "", "read")
        """Only then may an index skip the rows that fail a parameter, because `acl` must see each hidden row."""
        self._matches = matches
        self._node_meta = dict(pair.partition(":")[::2] for pair in request.values("node-meta"))
        self._tags = set(map(rows.fold_case, request.values("tag")))
        self.has_conditions: Final = matches is not None or bool(self._node_meta)
        self.admits_all: Final = self._reads_all and not self._tags and not self._node_meta
        """Whether every instance `is_visible`."""
        self._readable_name: str | None = None
        """The last service name that the ACLs allowed. Instances may spell it in different letter cases."""
        self._node: Node | None = None
        self._node_checks: list[Check] | None = None
        """These two cache the last node, because consecutive items usually share it."""

    def data_under(self, prefix: bytes, keys: Iterable[bytes] | None = None) -> Iterator[bytes]:
        """Yield the rows under `prefix` that may be listed. If the caller knows their `keys`, it passes them."""
        source, prefixes = self.source, iter([prefix])
        if self._node_meta and prefix in catalog_index.INDEXED_PREFIXES and self._reads_all:
            nodes = catalog_index.find(source, catalog_index.META, next(iter(self._node_meta.items())), None)
            prefixes = (prefix + key.removeprefix(rows.NODE_PREFIX) for key in nodes)
        elif keys is not None:
            return map(partial(rows.data_of, source), keys)
        return map(itemgetter(2), chain.from_iterable(map(source.scan, prefixes)))

    def instance_links(self, name: str) -> list[bytes]:
        """Return the `instance_key`s of a service that may pass `is_visible`."""
        tag = max(self._tags) if self._tags and self._reads_all else ""
        return catalog_index.instance_links(self.source, name, tag)

    def node(self, name: str) -> Node:
        """Return the node of a stored instance or check."""
        if self._node is None or self._node.name != name:
            self._node, self._node_checks = rows.decode_node(rows.data_of(self.source, rows.node_key(name))), None
        return self._node

    def has_node_meta(self, name: str) -> bool:
        """Return whether a node matches all `node-meta=key:value` parameters."""
        return not self._node_meta or self._node_meta.items() <= (self.node(name).meta or {}).items()

    def is_visible(self, service: Service | EncodedInstance) -> bool:
        """Return whether the ACLs, `tag` and `node-meta` admit an instance."""
        if service.name != self._readable_name:
            if not self.acl.can_read("service", service.name):
                return False
            self._readable_name = service.name
        return (
            self.acl.can_read("node", service.node)
            and (not self._node_meta or self.has_node_meta(service.node))
            and (not self._tags or rows.has_tags(service.tags, self._tags))
        )

    def can_read_check(self, check: Check) -> bool:
        can_read = self.acl.can_read
        return can_read("node", check.node) and (not check.service_id or can_read("service", check.service_name))

    def checks(self, service: Service) -> Steps[tuple[list[Check], list[Check]]]:
        """Return the checks of an instance's node, and its own."""
        self.node(service.node)
        if self._node_checks is None:
            self._node_checks = []
            for check in rows.scan_checks(self.source, service.node, ""):
                self._node_checks.append(check)
                yield ROW_WORK
        own = []
        for check in rows.scan_checks(self.source, service.node, service.id):
            # Each check has a copy of the tags, which takes ten times more memory than its encoding.
            own.append(msgspec.structs.replace(check, service_tags=service.tags) if service.tags else check)
            yield ROW_WORK
        return self._node_checks, own

    def is_selected(self, item: Json) -> bool:
        """Return whether an item matches the `filter` parameter."""
        return self._matches is None or self._matches(item)

    def write(self, items: Items, key: str = "") -> Steps[None]:
        """Write the selected items as a list or, if a field is given as `key`, as a map."""
        self.body.begin(b"{" if key else b"[")
        for item in items:
            if not isinstance(item, dict):
                yield item or ROW_WORK
            elif self.is_selected(item):
                yield ROW_WORK + self.body.add(item, item[key] if key else None) // ENCODED_BYTES_PER_WORK
            else:
                yield ROW_WORK
        self.body.end(b"}" if key else b"]")

    def write_with_checks(self, item: Json) -> Steps[None]:
        """Write an item of a list. Its `Checks` are written one by one, because their number is not limited."""
        body, checks = self.body, item.pop("Checks")
        fields = msgspec.json.encode(item)
        body.begin(fields[:-1] + b',"Checks":[')
        yield len(fields) // ENCODED_BYTES_PER_WORK
        for check in checks:
            yield 1 + body.add(check) // ENCODED_BYTES_PER_WORK
        body.end(b"]}")

    def respond(self, items: Items, key: str = "") -> Steps[Any]:
        """Return a response that consists of the selected items. The arguments are those of `write`."""
        yield from self.write(items, key)
        return self.body.finish()


def require_tail(request: Request, subject: str) -> str:
    """Return the name at the end of the path."""
    if not request.tail:
        raise ConsulError(400, f"Missing {subject}")
    if "\0" in request.tail:
        raise ConsulError(400, f"Invalid {subject}: it contains a NUL character")
    return request.tail


def parse_bool(text: str) -> bool | None:
    """Return the value of a query parameter in Go's notation for booleans, or None if it is invalid."""
    if text in ("1", "t", "T", "true", "True", "TRUE"):
        return True
    return False if text in ("0", "f", "F", "false", "False", "FALSE") else None
