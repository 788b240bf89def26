"""Maintains an in-memory copy of all keys under a prefix, using a read followed by a watch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from itertools import groupby
from typing import TypeAlias

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.shared.values import decode_key, prefix_range_end
from quorate.client.shared.wait_timeout import has_passed, wait_deadline
from quorate.client.shared.watch_recovery import RETRY_DELAY_S, CheckedWatch, read_with_retries
from quorate.errors import Compacted
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import Event, KeyValue, RangeRequest, WatchCreateRequest

Keys: TypeAlias = Mapping[bytes, KeyValue]


class WatchedKeys(dict[bytes, KeyValue]):
    """The state that `watch_prefix` yields, which tells a consumer what to update in a structure derived from it."""

    changed: list[bytes] | None = None
    """The keys that were written or deleted since the previous state, or `None` if all keys were read anew."""


async def watch_prefix(etcd: EtcdClient, prefix: bytes) -> AsyncGenerator[WatchedKeys]:
    """Yield the keys under `prefix`, initially and after each revision that changes them.

    The yielded mapping is updated in place, and always reflects a single revision. No revision is skipped after a lost
    connection. After a compaction or a restore from a backup, the iteration continues with the current state.

    Raises:
        Refused: The initial read failed. After that, only `ClientClosed` is raised.
    """
    end = prefix_range_end(prefix)
    read_all = RangeRequest(key=prefix, range_end=end)
    snapshot = await etcd.read(etcd.range, read_all)
    while True:
        keys = WatchedKeys({item.key: item for item in snapshot.kvs})
        revision, connections = snapshot.header.revision, etcd.connections
        yield keys
        request = WatchCreateRequest(key=prefix, range_end=end, start_revision=revision + 1, progress_notify=True)
        watch = CheckedWatch(etcd, request, snapshot.header)
        try:
            async for response in watch:
                is_resumed = response.created and not response.canceled and etcd.connections != connections
                if is_resumed and await _has_diverged(etcd, copying.replace(read_all, revision=revision), keys):
                    break
                for _, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
                    keys.changed = []
                    for event in events:
                        keys.changed.append(event.kv.key)
                        if event.type == Event.DELETE:
                            keys.pop(event.kv.key, None)
                        else:
                            # Copy it, because a nested message keeps the memory of its whole response alive.
                            keys[event.kv.key] = copying.replace(event.kv)
                    yield keys
                if response.events:
                    revision = response.events[-1].kv.mod_revision
                elif response.canceled:
                    await asyncio.sleep(RETRY_DELAY_S)  # the server rejected the watch, so poll instead
                elif not response.created:
                    revision = max(revision, response.header.revision)  # a progress notification
        except Compacted:
            pass
        finally:
            watch.cancel()
        snapshot = await read_with_retries(etcd, read_all)


async def _has_diverged(etcd: EtcdClient, request: RangeRequest, keys: Keys) -> bool:
    """Return whether the cluster's history differs from `keys` at the revision of `request`.

    A restored etcd keeps its cluster ID.  Once its revision has caught up, a resumed watch cannot detect the restore.
    """
    backoff = etcd.backoff()
    while True:
        try:
            items = (await etcd.range(request)).kvs
        except EtcdClientError as error:
            if not error.is_transient:
                return error.error is not EtcdError.COMPACTED  # the watch itself reports a gap that compaction left
            await backoff.sleep()
        else:
            return {item.key: (item.mod_revision, item.value) for item in items} != {
                key: (item.mod_revision, item.value) for key, item in keys.items()
            }


async def wait_for_prefix(
    etcd: EtcdClient, prefix: bytes, predicate: Callable[[Keys], bool], timeout_s: float | None
) -> Keys:
    """Return the first state of the keys that satisfies `predicate`. A timeout of 0 tests only the current state.

    Raises:
        TimeoutError: The predicate was still false when the keys were read after the timeout.
        Unavailable: The cluster did not respond.
    """
    async with wait_deadline(timeout_s, f"read {decode_key(prefix)}", etcd.failover) as deadline_s:
        if not has_passed(deadline_s):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s), aclosing(watch_prefix(etcd, prefix)) as states:
                    async for keys in states:
                        if predicate(keys):
                            return keys
        snapshot = await etcd.read(etcd.range, RangeRequest(key=prefix, range_end=prefix_range_end(prefix)))
    current = {item.key: item for item in snapshot.kvs}
    if not predicate(current):
        raise TimeoutError
    return current
