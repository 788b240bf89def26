"""All keys below a prefix, kept up to date in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from itertools import groupby
from typing import TypeAlias

from quorate.client.etcd import EtcdClient
from quorate.client.messages import Event, KeyValue, RangeRequest, WatchCreateRequest
from quorate.client.values import end_of_prefix, key_text
from quorate.client.wait_limit import has_passed, wait_limit
from quorate.client.watch_recovery import RETRY_DELAY_S, CheckedWatch, read_with_retries
from quorate.errors import Compacted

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
        yield keys
        after = answer.header.revision + 1
        request = WatchCreateRequest(key=prefix, range_end=end, start_revision=after, progress_notify=True)
        watch = CheckedWatch(etcd, request, answer.header)
        try:
            async for response in watch:
                for _, events in groupby(response.events, key=lambda event: event.kv.mod_revision):
                    for event in events:
                        if event.type == Event.DELETE:
                            keys.pop(event.kv.key, None)
                        else:
                            keys[event.kv.key] = event.kv
                    yield keys
                if response.canceled:
                    await asyncio.sleep(RETRY_DELAY_S)  # the server refuses the watch, so poll
        except Compacted:
            pass
        finally:
            watch.cancel()
        answer = await read_with_retries(etcd, everything)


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
