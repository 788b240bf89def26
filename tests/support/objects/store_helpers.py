"""Helpers for applying commands directly to an objects store."""

from __future__ import annotations

import msgspec

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.store.commands import Command, make_result_key, object_key
from quorate.services.objects.store.state import ApplyResult
from quorate.services.objects.store.store import ObjectsStore

NOW_MS = 1_800_000_000_000
APPLES = object_key(ObjectName("stock", "apples"))
PEARS = object_key(ObjectName("stock", "pears"))


def apply(store: ObjectsStore, *commands: Command, at_ms: int = NOW_MS) -> list[ApplyResult]:
    return store.apply([msgspec.msgpack.encode(command) for command in commands], at_ms)


def result_key(issued_ms: int = NOW_MS, number: int = 0) -> bytes:
    return make_result_key(f"{issued_ms}-request{number:05}")


def restore_store(chunks: list[bytes]) -> ObjectsStore:
    replica = ObjectsStore()
    loader = replica.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return replica
