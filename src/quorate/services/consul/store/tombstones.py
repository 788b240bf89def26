"""Remembers when rows were deleted, so that the index of a result grows when it loses a row.

The number of tombstones is bounded. The oldest are dropped by raising the *floor*, which counts as the deletion
index of every name. A blocking query may then return although its result is unchanged, but it never misses a deletion.
"""

from __future__ import annotations

from typing import Final

from quorate.services.consul.store.state import State

_INDEX_BYTES: Final = 8


class Tombstones:
    """The tombstones of one kind of row, which are themselves rows under `prefix`."""

    def __init__(self, prefix: bytes) -> None:
        self.by_name: Final = prefix + b"n"
        """Followed by a name, this is the key of a row whose index is that of the deletion."""
        self._by_age: Final = prefix + b"o"
        self._floor_key: Final = prefix + b"f"

    def add(self, state: State, name: bytes) -> None:
        """Record that the current command deletes `name`."""
        self.discard(state, name)
        state.put(self.by_name + name)
        state.put(self._age_key(state.next_index, name))
        if state.count(self._by_age) > state.max_tombstones:
            # Drop a batch, so that the floor rarely moves between two queries of one client.
            oldest = state.keys(self._by_age, state.max_tombstones // 50 + 1)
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
