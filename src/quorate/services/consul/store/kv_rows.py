"""The rows of the key-value store and the functions that access them, shared by the KV and session commands.

kv KEY             an `Entry`; the row's index is its ModifyIndex
kl SESSION / KEY   exists while the session holds the key's lock
kt ...             the tombstones of deleted keys
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from quorate.services.common.table import ROW_OVERHEAD_BYTES
from quorate.services.consul.store.state import ROW_WORK, RowSource, State, encode

ENTRIES: Final = b"kv"
LOCKS: Final = b"kl"
DELETE_WORK: Final = 6 * ROW_WORK
"""The work of `delete_entry`."""
MAX_TOMBSTONE_NAME_BYTES: Final = 256
"""A tombstone holds its name twice. For a longer name, it would need more memory than the deletion frees."""
TOMBSTONE_OVERHEAD_BYTES: Final = 2 * ROW_OVERHEAD_BYTES

_INDEX_BYTES: Final = 8


class Tombstones:
    """The tombstones of one kind of row, which are themselves rows under `prefix`.

    The number of tombstones is bounded. The oldest are dropped by raising the *floor*, which counts as the deletion
    index of every name. A blocking query may then return although its result is unchanged, but it never misses a
    deletion.
    """

    def __init__(self, prefix: bytes) -> None:
        self.by_name: Final = prefix + b"n"
        """Followed by a name, this is the key of a row whose index is that of the deletion."""
        self._by_age: Final = prefix + b"o"
        self._floor_key: Final = prefix + b"f"

    def add(self, state: State, name: bytes) -> None:
        """Record that the current command deletes `name`."""
        if len(name) > MAX_TOMBSTONE_NAME_BYTES:
            self.raise_floor(state, state.next_index)
            return
        self.discard(state, name)
        state.put(self.by_name + name)
        state.put(self._age_key(state.next_index, name))
        if self.count(state) > state.max_tombstones:
            # Drop a batch, so that the floor rarely moves between two queries of one client.
            self.drop_oldest(state, state.max_tombstones // 50 + 1)

    def count(self, state: State) -> int:
        return state.count(self._by_age)

    def drop_oldest(self, state: State, count: int) -> None:
        """Replace up to `count` tombstones with a higher floor."""
        if oldest := state.keys(self._by_age, count):
            self.raise_floor(state, state.index_of(oldest[-1]))
            for key in oldest:
                self.discard(state, key[len(self._by_age) + _INDEX_BYTES :])

    def raise_floor(self, state: State, index: int) -> None:
        """Record that any name may have been deleted at `index`."""
        if index > self.floor(state):
            state.put(self._floor_key, index=index)

    def discard(self, state: State, name: bytes) -> None:
        """Remove the tombstone of `name`, if it has one, because a newer row replaces it."""
        if index := state.index_of(self.by_name + name):
            state.delete(self.by_name + name)
            state.delete(self._age_key(index, name))

    def floor(self, state: State) -> int:
        """Return the index of the newest tombstone that was dropped, or 0."""
        return state.index_of(self._floor_key)

    def index_of(self, state: State, name: bytes) -> int:
        """Return an index that is at least that of the last deletion of `name`, which must not exist."""
        return state.index_of(self.by_name + name) or self.floor(state)

    def _age_key(self, index: int, name: bytes) -> bytes:
        return self._by_age + index.to_bytes(_INDEX_BYTES) + name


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


TOMBSTONES: Final = Tombstones(b"kt")


def row_key(key: str) -> bytes:
    return ENTRIES + key.encode()


def get_entry(state: RowSource, key: str) -> Entry | None:
    row = state.get(row_key(key))
    return None if row is None else decode_entry(row[1])


def modify_index(state: RowSource, key: str) -> int:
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
