"""Compares the views that follow only the changed keys of a prefix with views that read all keys at each revision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any
from unittest.mock import Mock, patch

from hypothesis import example, given
from hypothesis import strategies as st

from quorate.client.recipes import config, discovery
from quorate.client.shared.json_values import decode_json
from quorate.client.shared.prefix_cache import WatchedKeys
from quorate.net.wire.etcd.etcd_pb2 import KeyValue

History = list[dict[bytes, bytes | None]]
VALUES = [None, b"no JSON", b'{"address":"a","x":1}', b'{"address": "a", "x": 1}', b'{"address":"a","x":true}']
NAMES = [b"", b"a", b"b", b"\x80", "\u00e9".encode()]  # The last two have another order as text.
histories = st.lists(st.dictionaries(st.sampled_from(NAMES), st.sampled_from(VALUES), min_size=1), min_size=1)


async def replay(history: History, prefix: bytes, is_incremental: bool) -> AsyncGenerator[WatchedKeys]:
    keys = WatchedKeys()
    for revision, writes in enumerate(history, 1):
        for name, value in writes.items():
            created = keys.get(key := prefix + name, KeyValue(create_revision=revision)).create_revision
            if value is None:
                keys.pop(key, None)
            else:
                keys[key] = KeyValue(key=key, value=value, create_revision=created, mod_revision=revision)
        keys.changed = [prefix + name for name in writes] if is_incremental and revision > 1 else None
        yield keys


async def observe(history: History, is_incremental: bool) -> list[object]:
    def watch_prefix(_etcd: object, prefix: bytes) -> AsyncGenerator[WatchedKeys]:
        return replay(history, prefix, is_incremental)

    context: Any = Mock(**{"tasks.spawn": lambda coroutine: coroutine.close()})
    seen: list[object] = []
    with patch.object(discovery, "watch_prefix", watch_prefix):
        async for instances in discovery.AsyncService(context, "api").changes():
            seen.append(repr(instances))
            for instance in instances:
                assert isinstance(instance.details, dict)
                instance.details.clear()  # The caller's copy must not affect later states.
    watcher = config._ConfigWatcher(context, b"config/")
    async for keys in watch_prefix(None, b"config/"):
        watcher._load(keys)
        seen.append(repr(watcher.stored))
    return seen


@given(histories)
@example([{b"a": VALUES[2], b"b": VALUES[2]}, {b"a": VALUES[4]}, {b"a": None}, {b"\x80": VALUES[2]}])
def test_views_equal_those_of_full_reads(history: History) -> None:
    assert asyncio.run(observe(history, True)) == asyncio.run(observe(history, False))


def test_change_decodes_only_its_own_key() -> None:
    history: History = [{b"%d" % number: VALUES[2] for number in range(100)}, {b"7": VALUES[4]}]
    with patch.object(discovery, "decode_json", wraps=decode_json) as decode:
        asyncio.run(observe(history, True))
    assert decode.call_count == 101
