"""The commands that write and delete keys. Each returns whether it succeeded.

Locks are advisory: a plain write keeps the key's holder, and a deletion ignores it.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import ClassVar, Final

from quorate.common.runtime.steps import Steps
from quorate.services.consul.store import kv_rows
from quorate.services.consul.store.kv_rows import Entry
from quorate.services.consul.store.state import Command, Handlers, State


class SetKey(Command, frozen=True, tag=1):
    """Writes a key."""

    adds_data: ClassVar[bool] = True
    key: str
    value: bytes
    flags: int = 0
    cas: int | None = None
    """The ModifyIndex that the key must have. 0 means that it must not exist."""


class DeleteKey(Command, frozen=True, tag=2):
    """Deletes a key. It succeeds if the key does not exist, whatever `cas` is."""

    key: str
    cas: int | None = None


class DeleteTree(Command, frozen=True, tag=3):
    """Deletes all keys that start with a string."""

    prefix: str


class DropTombstones(Command, frozen=True, tag=4):
    """Drops the oldest tombstones, because they take too much of a small storage quota."""

    count: int


def set_key(state: State, command: SetKey) -> bool:
    if command.cas is not None and command.cas != kv_rows.modify_index(state, command.key):
        return False
    old = kv_rows.get_entry(state, command.key)
    if old is None:
        entry = Entry(command.value, command.flags, state.next_index)
    else:
        # As in Consul, a plain write resets LockIndex.
        entry = Entry(command.value, command.flags, old.create_index, 0, old.session)
    kv_rows.put_entry(state, command.key, entry, old)
    return True


def delete_key(state: State, command: DeleteKey) -> bool:
    if command.cas is not None and kv_rows.modify_index(state, command.key) not in (0, command.cas):
        return False
    kv_rows.delete_entry(state, command.key)
    return True


def delete_tree(state: State, command: DeleteTree) -> Steps[bool]:
    prefix = kv_rows.row_key(command.prefix)
    # More tombstones than are kept would only displace each other.
    leaves_tombstones = state.count(prefix) <= state.max_tombstones
    if not leaves_tombstones:
        kv_rows.TOMBSTONES.raise_floor(state, state.next_index)
    for key, _, _ in state.scan(prefix):
        kv_rows.delete_entry(state, key[len(kv_rows.ENTRIES) :].decode(), leaves_tombstone=leaves_tombstones)
        yield kv_rows.DELETE_WORK
    return True


def drop_tombstones(state: State, command: DropTombstones) -> bool:
    kv_rows.TOMBSTONES.drop_oldest(state, command.count)
    return True


HANDLERS: Final[Handlers] = MappingProxyType(
    {SetKey: set_key, DeleteKey: delete_key, DeleteTree: delete_tree, DropTombstones: drop_tombstones}
)
