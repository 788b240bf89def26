"""Tests for converting ZooKeeper calls into key-value operations for the linearizability checker."""

from __future__ import annotations

from typing import Any

from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.checking.zookeeper.operations import to_kv_operations
from quorate.checking.zookeeper.records import BAD_VERSION, NO_NODE, NODE_EXISTS, CallType, MultiOp
from quorate.net.wire.zookeeper.errors import ErrorCode
from tests.support.checking.zookeeper_history import ZooKeeperHistoryBuilder


def summarize(builder: ZooKeeperHistoryBuilder) -> list[tuple[Any, ...]]:
    return [(item.process, item.f, item.key, item.argument, item.result) for item in to_kv_operations(builder.history)]


def build_all_call_types() -> ZooKeeperHistoryBuilder:
    builder = ZooKeeperHistoryBuilder()
    first = builder.session()
    builder.create(first, "/k", "a", 1, process="p")
    builder.create(first, "/k", "b", 2, process="p", code=NODE_EXISTS)
    builder.get(first, "/k", "a", (1, 1, 0), 2).process = "p"
    builder.set(first, "/k", "c", 3, 1, process="p")
    builder.set(first, "/k", "d", 4, 2, process="p", expected_version=1, expected_value="c")
    builder.set(first, "/k", "e", 5, process="p", code=BAD_VERSION, expected_version=1, expected_value="c")
    builder.delete(first, "/k", 6, process="p")
    builder.delete(first, "/k", 7, process="p", code=NO_NODE)
    builder.set(first, "/k", "f", 8, process="p", code=NO_NODE)
    missing = builder.get(first, "/k", "", (0, 0, 0), 8)
    missing.process, missing.code, missing.value = "p", NO_NODE, None
    builder.multi(
        first,
        9,
        MultiOp(CallType.CREATE, "/k", "g"),
        MultiOp(CallType.SET, "/r", "h"),
        MultiOp(CallType.CHECK, "/r"),
        process="p",
    )
    builder.multi(first, 10, MultiOp(CallType.DELETE, "/k"), process="p")
    return builder


def test_calls_are_converted_to_kv_operations() -> None:
    assert summarize(build_all_call_types()) == [
        ("p", "cas", "/k", [None, "a"], True),
        ("p", "cas", "/k", [None, "b"], False),
        ("p", "get", "/k", None, "a"),
        ("p", "put", "/k", "c", None),
        ("p", "cas", "/k", ["c", "d"], True),
        ("p", "cas", "/k", ["c", "e"], False),
        ("p", "delete", "/k", None, True),
        ("p", "delete", "/k", None, False),
        ("p", "get", "/k", None, None),
        ("p", "get", "/k", None, None),
        ("p/0", "cas", "/k", [None, "g"], True),
        ("p/1", "put", "/r", "h", None),
        ("p/0", "delete", "/k", None, True),
    ]


def test_converted_history_is_linearizable_until_corrupted() -> None:
    builder = build_all_call_types()
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.VALID
    for call in builder.history.calls:
        if call.kind is CallType.GET and call.code == NO_NODE:
            call.code, call.value = 0, "c"
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.INVALID


def test_unknown_writes_are_kept_and_uninformative_calls_are_dropped() -> None:
    builder = ZooKeeperHistoryBuilder()
    first = builder.session()
    builder.create(first, "/k", "a", None, process="p1")
    builder.set(first, "/k", "b", None, process="p2")
    builder.delete(first, "/k", None, process="p3")
    builder.multi(first, None, MultiOp(CallType.SET, "/k", "c"), process="p4")
    assert [item.returned_at for item in to_kv_operations(builder.history)] == [None] * 4
    assert [item.f for item in to_kv_operations(builder.history)] == ["cas", "put", "delete", "put"]
    empty = ZooKeeperHistoryBuilder()
    first = empty.session()
    # These are dropped: reads without a sync or a reply, writes that definitely failed, and calls without a process.
    empty.get(first, "/k", "a", (1, 1, 0), 1, synced=False).process = "p"
    pending_read = empty.get(first, "/k", "a", (1, 1, 0), 1)
    pending_read.process, pending_read.returned_at = "p", None
    empty.set(first, "/k", "b", 1, process="p", code=int(ErrorCode.SYSTEM_ERROR))
    empty.multi(first, 1, MultiOp(CallType.SET, "/k", "c"), process="p", code=NO_NODE)
    empty.set(first, "/own", "d", 2, 1)
    assert to_kv_operations(empty.history) == []
