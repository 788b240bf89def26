"""The rows of the key-value store and the functions that access them, shared by the KV and session commands.

kv KEY             an `Entry`; the row's index is its ModifyIndex
kl SESSION / KEY   exists while the session holds the key's lock
kt ...             the tombstones of deleted keys
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from quorate.services.consul.store.state import ROW_WORK, State, encode
from quorate.services.consul.store.tombstones import Tombstones

ENTRIES: Final = b"kv"
LOCKS: Final = b"kl"
TOMBSTONES: Final = Tombstones(b"kt")
DELETE_WORK: Final = 6 * ROW_WORK
"""The work of `delete_entry`."""


class Entry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The value of a key, and the state of its lock."""

    value: bytes
    flags: int
    create_index: int
    lock_index: int = 0
    """The number of times that the lock has been acquired."""
    session: str = ""
    """The ID of the session that holds the lock, or ""."""


decode_entry: Final = msgspec.msgpack.Decoder(Entry).decode


def row_key(key: str) -> bytes:
    return ENTRIES + key.encode()


def get_entry(state: State, key: str) -> Entry | None:
    row = state.get(row_key(key))
    return None if row is None else decode_entry(row[1])


def modify_index(state: State, key: str) -> int:
    """Return the ModifyIndex of a key, or 0 if it does not exist."""
    return state.index_of(row_key(key))


def put_entry(state: State, key: str, entry: Entry, old: Entry | None) -> None:
    """Replace `old`, which is the result of `get_entry`. An identical entry keeps its ModifyIndex."""
    if entry == old:
        return
    name = key.encode()
    state.put(ENTRIES + name, encode(entry))
    if old is None:
        TOMBSTONES.discard(state, name)
    old_session = "" if old is None else old.session
    if entry.session != old_session:
        if old_session:
            state.delete(_locks_prefix(old_session) + name)
        if entry.session:
            state.put(_locks_prefix(entry.session) + name)


def delete_entry(state: State, key: str, *, leaves_tombstone: bool = True) -> None:
    """Delete a key, if it exists, together with its lock. A caller that leaves no tombstone must raise the floor."""
    old = get_entry(state, key)
    if old is not None:
        name = key.encode()
        state.delete(ENTRIES + name)
        if leaves_tombstone:
            TOMBSTONES.add(state, name)
        if old.session:
            state.delete(_locks_prefix(old.session) + name)


def keys_held_by(state: State, session: str) -> Iterator[str]:
    """Yield the keys whose lock a session holds. The caller may release or delete them meanwhile."""
    prefix = _locks_prefix(session)
    for key, _, _ in state.scan(prefix):
        yield key[len(prefix) :].decode()


def count_held_by(state: State, session: str) -> int:
    return state.count(_locks_prefix(session))


def held_locks(state: State) -> Iterator[tuple[str, str]]:
    """Yield the session and the key of every lock that is held."""
    for row, _, _ in state.scan(LOCKS):
        session, _, key = row[len(LOCKS) :].decode().partition("/")
        yield session, key


def _locks_prefix(session: str) -> bytes:
    return b"%b%b/" % (LOCKS, session.encode())
