"""Finds the keys of catalog rows, through their links and through an index that each node derives in memory.

The index is a set of *terms*, each followed by the key of a row that has it. A term is a byte for its kind and the hash
of a value. Unlike the links in `catalog_rows`, the index is no part of a snapshot or a checksum.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from hashlib import blake2b
from heapq import merge
from ipaddress import IPv6Address
from operator import itemgetter
from typing import Final

from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Table
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.state import RowSource, State, encode, prefix_end

INDEXED_PREFIXES: Final = (rows.CHECK_PREFIX, rows.SERVICE_PREFIX, rows.NODE_PREFIX)
MAX_PAIRS: Final = 64
"""A row with more metadata or tags than this has one term for them all, which bounds the memory of the index."""
STATUS, ADDRESS, META, _TAG, _NAME_AND_TAGS = b"s", b"a", b"m", b"t", b"n"
_TERM_BYTES: Final = 17


def install(state: State, table: Table, terms: SortedKeys) -> None:
    """Give a store a table and its index. `update` must have seen every row, and sees all further changes."""
    table.observer = partial(update, terms)
    state.use_table(table, terms)


def update(terms: SortedKeys, key: bytes, old_data: bytes | None, data: bytes | None) -> None:
    """Record that a row was written or deleted."""
    if key.startswith(INDEXED_PREFIXES):
        old, new = _values_of(key, old_data), _values_of(key, data)
        for value in old - new:
            terms.remove(_term(*value) + key)
        for value in new - old:
            terms.add(_term(*value) + key)


def _values_of(key: bytes, data: bytes | None) -> set[tuple[bytes, object]]:
    if data is None:
        return set()
    if key.startswith(rows.CHECK_PREFIX):
        return {(STATUS, rows.decode_check(data).status)}
    values: list[tuple[bytes, object]]
    if key.startswith(rows.SERVICE_PREFIX):
        service = rows.decode_service(data)
        address, name = service.address, rows.fold_case(service.name)
        tags = map(rows.fold_case, service.tags) if len(service.tags) <= MAX_PAIRS else [None]
        values = [(_NAME_AND_TAGS, (service.name, service.tags)), *[(_TAG, (name, tag)) for tag in tags]]
    else:
        node = rows.decode_node(data)
        address, meta = node.address, node.meta or {}
        values = [(META, pair) for pair in meta.items()] if len(meta) <= MAX_PAIRS else [(META, None)]
    return {*values, (ADDRESS, address)} if address else set(values)


def _term(kind: bytes, value: object) -> bytes:
    if kind == ADDRESS and ":" in str(value):  # An IPv6 address has several spellings.
        try:
            value = IPv6Address(str(value).partition("%")[0]).packed
        except ValueError:
            value = None
    return kind + blake2b(encode(value), digest_size=_TERM_BYTES - 1).digest()


def find(source: RowSource, kind: bytes, *values: object) -> Iterator[bytes]:
    """Yield the sorted keys of the rows that have one of the values. A row must not have two of them."""
    starts = [_term(kind, value) for value in values]
    ranges = [source.terms.snapshot_range(start, start + b"\xff", len(source.terms)) for start in starts]
    return merge(*[map(itemgetter(slice(_TERM_BYTES, None)), each) for each in ranges])


def instance_links(source: RowSource, name: str, folded_tag: str = "") -> list[bytes]:
    """Return the sorted `instance_key`s of a service. With a tag, leave out most of those that lack it."""
    prefix, name = rows.make_key(rows.SERVICES_BY_NAME, name), rows.fold_case(name)
    if not folded_tag:
        return source.sorted_keys.with_prefix(prefix)
    return [prefix + key[len(rows.SERVICE_PREFIX) :] for key in find(source, _TAG, (name, folded_tag), (name, None))]


def check_keys(source: RowSource, service_key: bytes, *, includes_node: bool = True) -> list[bytes]:
    """Return the keys of the checks of an instance's node, and then those of the instance's own checks.

    This is the inner loop of a health query, so it does not read the links. Their keys end with the checks' IDs.
    """
    own = service_key.removeprefix(rows.SERVICE_PREFIX)
    node, keys = own[: own.index(0) + 1], []
    for owner in (node + b"\0", own) if includes_node else (own,):
        prefix = rows.CHECKS_BY_SERVICE + owner
        for link in source.sorted_keys.with_prefix(prefix):
            keys.append(rows.CHECK_PREFIX + node + link.removeprefix(prefix))  # noqa: PERF401
    return keys


def node_key_of(service_key: bytes) -> bytes:
    return rows.NODE_PREFIX + service_key[len(rows.SERVICE_PREFIX) : service_key.index(0) + 1]


def distinct_services(source: RowSource) -> Iterator[bytes]:
    """Yield the key of one instance for each combination of a name and tags."""
    start, end = _NAME_AND_TAGS, prefix_end(_NAME_AND_TAGS)
    while found := source.terms.take(start, end, 1):
        yield found[0][_TERM_BYTES:]
        start = found[0][:_TERM_BYTES] + b"\xff"
