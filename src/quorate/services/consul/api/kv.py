"""The endpoints under `/v1/kv/`.

The index of a key is its ModifyIndex. That of a missing key or of a prefix also covers deletions, through tombstones.
"""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import Final

import msgspec

from quorate.net.http1.messages import HandlerResult, Response
from quorate.runtime.steps import Steps, run_to_completion
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.request import JSON, NOT_FOUND, Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import kv, sessions
from quorate.services.consul.store.kv_rows import ENTRIES, TOMBSTONES, Entry, decode_entry, row_key
from quorate.services.consul.store.state import State

MAX_INLINE_ROWS: Final = 200
MAX_INLINE_BYTES: Final = 256 << 10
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
        return Found(Response(HTTPStatus.OK, "text/plain", entry.value, _RAW_HEADERS), row[0], (dependency,))
    return Found([to_pair(key, entry, row[0])], row[0], (dependency,))


def _read_prefix(request: Request, state: State) -> Found | Scan:
    prefixes = row_key(request.tail), TOMBSTONES.by_name + request.tail.encode()
    build = partial(_list, request, prefixes, TOMBSTONES.floor(state))
    is_small = sum(map(state.count, prefixes)) <= MAX_INLINE_ROWS
    if is_small and sum(len(data) for _, _, data in state.scan(prefixes[0])) <= MAX_INLINE_BYTES:
        return run_to_completion(build(state))
    return Scan(prefixes, build)


def _list(request: Request, prefixes: tuple[bytes, bytes], index: int, rows: State | View) -> Steps[Found]:
    """List the entries or the names under a prefix, without those that the caller may not read."""
    authorizer, query = request.authorizer, request.query
    wants_names = "keys" in query
    separator = query.get("separator") or query.get("seperator")  # Consul accepts this misspelling.
    for _, deleted_index, _ in rows.scan(prefixes[1]):
        index = max(index, deleted_index)
        yield 1
    body, last_name = bytearray(), None
    for dependency, modify_index, data in rows.scan(prefixes[0]):
        index = max(index, modify_index)
        key = dependency[len(ENTRIES) :].decode()
        yield 3 + (len(data) >> 9)
        if not authorizer.allows("key", key, "read"):
            continue
        if wants_names:
            if separator and (end := key.find(separator, len(request.tail))) >= 0:
                key = key[: end + len(separator)]
            if key == last_name:
                continue
            last_name = key
        body += b"," if body else b"["
        body += msgspec.json.encode(key if wants_names else to_pair(key, decode_entry(data), modify_index))
    if not body:
        # Only the list of all names is never missing.
        return Found([] if wants_names and not request.tail else NOT_FOUND, index, (), prefixes[:1])
    body += b"]"
    value = msgspec.Raw(body) if len(body) <= MAX_INLINE_BYTES else Response(HTTPStatus.OK, JSON, bytes(body))
    return Found(value, index, (), prefixes[:1])


def put(request: Request) -> HandlerResult:
    key, value = _require_key(request), request.http.body
    _reject_conflicts(request, "cas", "acquire", "release")
    flags, cas = request.uint("flags") or 0, request.uint("cas")
    if len(value) > (limit := request.backend.settings.max_value_bytes):
        raise ConsulError(413, f"Value exceeds {limit} byte limit")
    request.authorizer.require("key", key, "write")
    if "acquire" in request.query:
        return request.write(sessions.AcquireLock(key, value, flags, request.query["acquire"]))
    if "release" in request.query:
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
        raise ConsulError(400, f"Conflicting flags: {'&'.join(sorted(request.http.query.split('&')))}")


ROUTES: Final = (Route("GET", "/v1/kv/", get), Route("PUT", "/v1/kv/", put), Route("DELETE", "/v1/kv/", delete))
