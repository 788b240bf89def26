"""Lets a request wait until a prepared transaction has released its lock on an object."""

from __future__ import annotations

import asyncio

from quorate.services.objects.store.locks import LockTable
from quorate.services.objects.store.store import ObjectsStore


async def wait_until_unlocked(store: ObjectsStore, key: bytes, *, for_write: bool = False) -> None:
    """Return at a moment when this replica has no write lock on `key`, or no lock at all if `for_write` is set.

    `key` is an object's row key, or the key of a `LOCKED` result. The caller sets the timeout, and must check
    afterwards that the shard still owns the slot.
    """
    while store.locks.is_locked(key) if for_write else store.locks.is_write_locked(key):
        await next_release(store.locks, key)


async def next_release(locks: LockTable, key: bytes) -> None:
    """Wait until a locked key is released. Another transaction may have locked it again by the time this returns."""
    released = asyncio.Event()
    locks.watch(key, released.set)
    try:
        await released.wait()
    finally:
        locks.unwatch(key, released.set)
