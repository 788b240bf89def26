"""All keys below a prefix, kept up to date in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from itertools import groupby
from typing import TypeAlias

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.shared.values import end_of_prefix, key_text
from quorate.client.shared.wait_timeout import has_passed, wait_limit
from quorate.client.shared.watch_recovery import RETRY_DELAY_S, CheckedWatch, read_with_retries
from quorate.errors import Compacted
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import Event, KeyValue, RangeRequest, WatchCreateRequest

Keys: TypeAlias = Mapping[bytes, KeyValue]


async def follow(etcd: EtcdClient, prefix: bytes) -> AsyncGenerator[Keys, None]:
    """What is there now, then again after every change of it: the same mapping, as of one revision each time.

    It survives lost connections without a gap.  After a compaction or a restore from a backup, it continues with the
    current state.  Raises Refused before the first state, later only ClientClosed.
    """
    end = end_of_prefix(prefix)
    everything = RangeRequest(key=prefix, range_end=end)
    answer = await etcd.read(etcd.range, everything)
    while True:
        keys = {item.key: item for item in answer.kvs}
        revision, connections = answer.header.revision, etcd.connections
        yield keys
        request = WatchCreateRequest(key=prefix, range_end=end, start_revision=revision + 1, progress_notify=True)
        watch = CheckedWatch(etcd, request, answer.header)
        try:
            async for response in watch:
                is_resumed = response.created and not response.canceled and etcd.connections != connections
                if is_resumed and await _has_diverged(etcd, everything.replaced(revision=revision), keys):
                    break
                for _, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
                    for event in events:
                        if event.type == Event.DELETE:
                            keys.pop(event.kv.key, None)
                        else:
                            keys[event.kv.key] = event.kv
                    yield keys
                if response.events:
                    revision = response.events[-1].kv.mod_revision
                elif response.canceled:
                    await asyncio.sleep(RETRY_DELAY_S)  # the server refuses the watch, so poll
                elif not response.created:
                    revision = max(revision, response.header.revision)  # a progress notification
        except Compacted:
            pass
        finally:
            watch.cancel()
        answer = await read_with_retries(etcd, everything)


async def _has_diverged(etcd: EtcdClient, request: RangeRequest, keys: Keys) -> bool:
    """Return whether the cluster's history differs from `keys` at the revision of `request`.

    A restored etcd keeps its cluster ID.  Once its revision has caught up, a resumed watch cannot detect the restore.
    """
    while True:
        try:
            found = (await etcd.range(request)).kvs
        except EtcdClientError as error:
            if not error.is_transient:
                return error.error is not EtcdError.COMPACTED  # the watch itself reports a gap that compaction left
            await asyncio.sleep(RETRY_DELAY_S)
        else:
            return {item.key: (item.mod_revision, item.value) for item in found} != {
                key: (item.mod_revision, item.value) for key, item in keys.items()
            }


async def follow_until(etcd: EtcdClient, prefix: bytes, test: Callable[[Keys], bool], timeout_s: float | None) -> Keys:
    """Return the first state that passes the test.  With a timeout of 0, only the current state is tested.

    Raises:
        TimeoutError: The state still failed the test when it was read after the timeout.
        Unavailable: The cluster did not answer.
    """
    async with wait_limit(timeout_s, f"read {key_text(prefix)}", etcd.connection_error) as deadline_s:
        if not has_passed(deadline_s):
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s), aclosing(follow(etcd, prefix)) as states:
                    async for keys in states:
                        if test(keys):
                            return keys
        answer = await etcd.read(etcd.range, RangeRequest(key=prefix, range_end=end_of_prefix(prefix)))
    keys = {item.key: item for item in answer.kvs}
    if not test(keys):
        raise TimeoutError
    return keys
