"""Verifies the rows of an uploaded snapshot before they replace the store's.

Commands rely on what other commands guarantee: that names are UTF-8, that counters can grow, and that an index refers
to an existing row. A row that breaks such a rule would raise in `apply`, on every node and again after each restart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final

import msgspec

from quorate.services.consul.store import acl_rows, catalog_rows, events, kv_rows, sessions
from quorate.services.consul.store.state import State

MAX_INDEX: Final = 1 << 62
"""The limit for indexes and counters, which leaves them room to grow."""


def is_valid(state: State, key: bytes, data: bytes) -> bool:
    """Return whether a row of `state` is well-formed, and agrees with the rows to which it refers."""
    check = _CHECKS.get(key[:2])
    try:
        return check is None or check(state, key, data)
    except ValueError, RecursionError, msgspec.MsgspecError:
        return False


def _target(state: State, prefix: bytes, key: bytes) -> bytes:
    row = state.get(key)
    if row is None or not key.startswith(prefix):
        raise ValueError("the row does not exist")
    return row[1]


def _is_entry(_state: State, key: bytes, data: bytes) -> bool:
    key.decode()
    return 0 <= kv_rows.decode_entry(data).lock_index <= MAX_INDEX


def _is_lock(state: State, key: bytes, _data: bytes) -> bool:
    session, _, name = key[len(kv_rows.LOCKS) :].decode().partition("/")
    entry = kv_rows.get_entry(state, name)
    return entry is not None and entry.session == session


def _is_session(state: State, key: bytes, data: bytes) -> bool:
    session = sessions.decode_session(data)
    return (
        sessions.check_id(session.id) is None
        and session.create_index == state.index_of(key)
        and (key == sessions.session_key(session.id))
    )


def _is_timer(_state: State, key: bytes, data: bytes) -> bool:
    timer_id = sessions.timer_id_of(key)
    return (
        key == sessions.timer_key(timer_id)
        and abs(timer_id) <= MAX_INDEX
        and sessions.decode_timer(data).timeout_ms > 0
    )


def _is_node(_state: State, key: bytes, data: bytes) -> bool:
    return key == catalog_rows.node_key(catalog_rows.decode_node(data).name)


def _is_service(state: State, key: bytes, data: bytes) -> bool:
    service = catalog_rows.decode_service(data)
    has_node = state.get(catalog_rows.node_key(service.node)) is not None
    return has_node and key == catalog_rows.service_key(service.node, service.id)


def _is_check(_state: State, key: bytes, data: bytes) -> bool:
    check = catalog_rows.decode_check(data)
    return key == catalog_rows.check_key(check.node, check.id)


def _is_node_link(state: State, key: bytes, data: bytes) -> bool:
    return key in catalog_rows.node_links(catalog_rows.decode_node(_target(state, catalog_rows.NODE_PREFIX, data)))


def _is_service_link(state: State, key: bytes, data: bytes) -> bool:
    return key in catalog_rows.service_links(
        catalog_rows.decode_service(_target(state, catalog_rows.SERVICE_PREFIX, data))
    )


def _is_check_link(state: State, key: bytes, data: bytes) -> bool:
    return key in catalog_rows.check_links(catalog_rows.decode_check(_target(state, catalog_rows.CHECK_PREFIX, data)))


def _holds_id(_state: State, _key: bytes, data: bytes) -> bool:
    return data.isascii()


def _holds(row_type: type) -> Callable[[State, bytes, bytes], bool]:
    decode: Callable[[bytes], object] = msgspec.msgpack.Decoder(row_type).decode
    return lambda _state, _key, data: decode(data) is not None


_decode_token: Final = msgspec.msgpack.Decoder(acl_rows.Token).decode
_CHECKS: Final[Mapping[bytes, Callable[[State, bytes, bytes], bool]]] = MappingProxyType(
    {
        kv_rows.ENTRIES: _is_entry,
        kv_rows.LOCKS: _is_lock,
        sessions.SESSIONS: _is_session,
        sessions.TIMERS: _is_timer,
        sessions.BINDINGS: _holds_id,
        catalog_rows.NODE_PREFIX: _is_node,
        catalog_rows.SERVICE_PREFIX: _is_service,
        catalog_rows.CHECK_PREFIX: _is_check,
        catalog_rows.NODES_BY_ID: _is_node_link,
        catalog_rows.CLIENT_AGENTS: _is_node_link,
        catalog_rows.SERVICES_BY_NAME: _is_service_link,
        catalog_rows.MANAGED_SERVICES_BY_ID: _is_service_link,
        catalog_rows.CHECKS_BY_SERVICE: _is_check_link,
        catalog_rows.MANAGED_CHECKS_BY_ID: _is_check_link,
        acl_rows.TOKENS: lambda _state, _key, data: _decode_token(data).expires_ms >= 0,
        acl_rows.POLICIES: _holds(acl_rows.Policy),
        acl_rows.ROLES: _holds(acl_rows.Role),
        acl_rows.SECRETS: _holds_id,
        acl_rows.POLICY_NAMES: _holds_id,
        acl_rows.ROLE_NAMES: _holds_id,
        acl_rows.EXPIRATIONS: lambda _state, key, _data: key[len(acl_rows.EXPIRATIONS) + 8 :].isascii(),
        events.EVENTS: _holds(events.Event),
        events.LAST_KEY: lambda _state, _key, data: 0 <= int(data) <= MAX_INDEX,
    }
)
"""The check for the rows with each two-byte prefix."""
