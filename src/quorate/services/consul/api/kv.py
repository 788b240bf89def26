"""The endpoints under `/v1/kv/`.

The index of a key is its ModifyIndex. That of a missing key or of a prefix also covers deletions, through tombstones.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlencode

import msgspec

from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.api.blocking import Found, Scan
from quorate.services.consul.api.request import NOT_FOUND, TEXT, Request, Route
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.backend import Component
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import kv, sessions
from quorate.services.consul.store.kv_rows import (
    ENTRIES,
    MAX_TOMBSTONE_NAME_BYTES,
    TOMBSTONE_OVERHEAD_BYTES,
    TOMBSTONES,
    Entry,
    decode_entry,
    row_key,
)
from quorate.services.consul.store.state import RowSource, State

MAX_DROPPED_TOMBSTONES: Final = 500
"""Dropping this many in one command takes a few milliseconds."""
MAX_INLINE_ROWS: Final = 200
MAX_INLINE_BYTES: Final = 128 << 10
"""A prefix with more rows or bytes than these is read in steps."""
_RAW_HEADERS: Final = (("X-Content-Type-Options", "nosniff"), ("Content-Security-Policy", "sandbox"))
"""These keep a browser from running a value as a page."""


class Pair(msgspec.Struct, rename="pascal", omit_defaults=True, kw_only=True, gc=False):
    """A key and its entry, as JSON."""

    lock_index: int
    key: str
    flags: int
    value: bytes | None
    session: str = ""
    create_index: int
    modify_index: int


def to_pair(key: str, entry: Entry, modify_index: int) -> Pair:
    return Pair(
        lock_index=entry.lock_index,
        key=key,
        flags=entry.flags,
        value=entry.value or None,
        session=entry.session,
        create_index=entry.create_index,
        modify_index=modify_index,
    )


def get(request: Request) -> HandlerResult:
    if "keys" in request.query or "recurse" in request.query:
        return request.read(partial(_read_prefix, request))
    _require_key(request)
    return request.read(partial(_read_key, request))


def _read_key(request: Request, state: State) -> Found:
    key = request.tail
    request.authorizer.require("key", key, "read")
    dependency = row_key(key)
    row = state.get(dependency)
    if row is None:
        return Found(NOT_FOUND, TOMBSTONES.index_of(state, key.encode()), (dependency,))
    entry = decode_entry(row[1])
    if "raw" in request.query:
        return Found(Response(HTTPStatus.OK, TEXT, entry.value, _RAW_HEADERS), row[0], (dependency,))
    return Found([to_pair(key, entry, row[0])], row[0], (dependency,))


def _read_prefix(request: Request, state: State) -> Found | Scan:
    listing = _Listing(request, TOMBSTONES.floor(state))
    is_small = sum(map(state.count, listing.prefixes)) <= MAX_INLINE_ROWS
    if is_small and sum(len(key) + len(data) for key, _, data in state.scan(listing.prefixes[0])) <= MAX_INLINE_BYTES:
        return run_to_completion(listing.build(state))
    return Scan(listing.prefixes, listing.build)


class _Listing:
    """Lists the entries or the names under a prefix, without those that the caller may not read."""

    def __init__(self, request: Request, floor: int) -> None:
        self.prefixes = row_key(request.tail), TOMBSTONES.by_name + request.tail.encode()
        self._request = request
        self._acl = ResultFilter(request.authorizer)
        self._wants_names = "keys" in request.query
        self._index = floor

    def build(self, rows: RowSource) -> Steps[Found]:
        for _, deleted_index, _ in rows.scan(self.prefixes[1]):
            self._index = max(self._index, deleted_index)
            yield 1
        with self._request.body_writer("use a longer prefix") as body:
            body.begin(b"[")
            for item in self._items(rows):
                if item is not None:
                    body.add(item)
                yield 3
            body.end(b"]")
        # Only the list of all names is never missing.
        is_found = body.size_bytes > len("[]") or (self._wants_names and not self._request.tail)
        value = body.finish() if is_found else NOT_FOUND
        return Found(value, self._index, (), self.prefixes[:1], is_filtered=self._acl.is_filtered)

    def _items(self, rows: RowSource) -> Iterator[Pair | str | None]:
        """Yield the item for each row, or None if the row is left out."""
        query, prefix_length = self._request.query, len(self._request.tail)
        separator = query.get("separator") or query.get("seperator")  # Consul accepts this misspelling.
        last_name = None
        for row, modify_index, data in rows.scan(self.prefixes[0]):
            self._index = max(self._index, modify_index)
            key = row[len(ENTRIES) :].decode()
            if not self._acl.can_read("key", key):
                yield None
            elif not self._wants_names:
                yield to_pair(key, decode_entry(data), modify_index)
            else:
                if separator and (end := key.find(separator, prefix_length)) >= 0:
                    key = key[: end + len(separator)]
                yield None if key == last_name else key
                last_name = key


def put(request: Request) -> HandlerResult:
    key, value = _require_key(request), request.http.body
    _reject_conflicts(request, "cas", "acquire", "release")
    flags, cas = request.uint("flags") or 0, request.uint("cas")
    request.check_body_size()
    request.authorizer.require("key", key, "write")
    if "acquire" in request.query:
        return request.write(sessions.AcquireLock(key, value, flags, request.query["acquire"]))
    if "release" in request.query:
        request.backend.check_quota_if_larger(key, value)
        return request.write(sessions.ReleaseLock(key, value, flags, request.query["release"]))
    return request.write(kv.SetKey(key, value, flags, cas))


def delete(request: Request) -> HandlerResult:
    _reject_conflicts(request, "recurse", "cas")
    if "recurse" in request.query:
        request.authorizer.require_prefix("key", request.tail, "write")
        return request.write(kv.DeleteTree(request.tail))
    key, cas = _require_key(request), request.uint("cas")
    request.authorizer.require("key", key, "write")
    return request.write(kv.DeleteKey(key, cas))


def _require_key(request: Request) -> str:
    if not request.tail:
        raise ConsulError(400, "Missing key name")
    return request.tail


def _reject_conflicts(request: Request, *flags: str) -> None:
    if len(request.query) > 1 and sum(flag in request.query for flag in flags) > 1:
        parameters = sorted(item for item in request.query.items() if item[0] != "token")
        raise ConsulError(400, f"Conflicting flags: {urlencode(parameters)}")


class TombstoneCollector(Component):
    """On the leader, drops the tombstones that could take more than an eighth of the storage quota."""

    _is_proposing = False

    def tick(self, now_ms: int) -> None:
        group = self.backend.group
        if not self._is_proposing and group.leadership.leader == group.node_id and (surplus := self._surplus()) > 0:
            self._is_proposing = True
            command = kv.DropTombstones(min(surplus, MAX_DROPPED_TOMBSTONES))
            self.backend.propose(command, self._on_result, group.leadership.term)

    def _surplus(self) -> int:
        tombstone_bytes = TOMBSTONE_OVERHEAD_BYTES + 2 * MAX_TOMBSTONE_NAME_BYTES
        return TOMBSTONES.count(self.backend.store) - self.backend.config.quota.limit_bytes // 8 // tombstone_bytes

    def _on_result(self, result: object) -> None:
        self._is_proposing = False


ROUTES: Final = (Route("GET", "/v1/kv/", get), Route("PUT", "/v1/kv/", put), Route("DELETE", "/v1/kv/", delete))
