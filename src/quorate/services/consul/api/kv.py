"""The endpoints under `/v1/kv/`.

The index of a key is its ModifyIndex. That of a missing key or of a prefix also covers deletions, through tombstones.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import urlencode

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.consul.api.blocking import Found, Scan, run_if_small
from quorate.services.consul.api.request import NOT_FOUND, TEXT, Request, Route
from quorate.services.consul.authorizer import END_OF_NAMES, Authorizer, ResultFilter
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
from quorate.services.consul.store.state import RowSource, State, prefix_end

MAX_DROPPED_TOMBSTONES: Final = 500
"""Dropping this many in one command takes a few milliseconds."""
MAX_INLINE_ROWS: Final = 200
"""A prefix with more rows is read in steps."""
_BATCH_KEYS: Final = 32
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
    prefixes = row_key(request.tail), TOMBSTONES.by_name + request.tail.encode()
    index = TOMBSTONES.floor(state)
    for prefix in reversed(prefixes):
        index = state.sorted_keys.max_value(prefix, prefix_end(prefix), index)
    build = partial(_list, request, request.authorizer, index)
    is_short = state.count(prefixes[0]) <= MAX_INLINE_ROWS
    return (run_if_small(state, build) if is_short else None) or Scan(prefixes, build)


def _list(request: Request, authorizer: Authorizer, index: int, rows: RowSource) -> Steps[Found]:
    """List the entries or the names under a prefix, without those that the caller may not read."""
    acl, prefix, wants_names = ResultFilter(authorizer), row_key(request.tail), "keys" in request.query
    # Consul accepts the misspelling.
    separator = (request.query.get("separator") or request.query.get("seperator") or "").encode()
    start, end, last_name = prefix, prefix + END_OF_NAMES, b""
    with request.body_writer("use a longer prefix") as body:
        body.begin(b"[")
        while keys := rows.sorted_keys.take(start, end, _BATCH_KEYS):
            # One decision of the ACLs holds for all keys up to `start`.
            first = keys[0][len(ENTRIES) :]
            start = ENTRIES + authorizer.next_change("key", first)
            del keys[bisect_left(keys, start) :]
            if not acl.can_read("key", first.decode()):
                yield 5
                continue
            after = keys[-1] + b"\0"
            if wants_names:
                names = [_cut(key, separator, len(prefix)) for key in keys] if separator else keys
                if names[-1] != keys[-1]:
                    after = names[-1] + END_OF_NAMES  # Skip the rest of the folder.
                new = [name[len(ENTRIES) :].decode() for name in dict.fromkeys(names) if name != last_name]
                last_name = names[-1]
                yield len(keys) // 2 + (body.add_all(new) >> 9)
            else:
                for key in keys:
                    modify_index, data = rows.get(key) or (0, b"")
                    body.add(to_pair(key[len(ENTRIES) :].decode(), decode_entry(data), modify_index))
                    yield 3
            start = min(start, after)
        body.end(b"]")
    # Only the list of all names is never missing.
    is_found = body.size_bytes > len("[]") or (wants_names and not request.tail)
    return Found(body.finish() if is_found else NOT_FOUND, index, (), (prefix,), is_filtered=acl.is_filtered)


def _cut(key: bytes, separator: bytes, start: int) -> bytes:
    """Return a key up to and including the first separator from `start` on."""
    position = key.find(separator, start)
    return key if position < 0 else key[: position + len(separator)]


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
