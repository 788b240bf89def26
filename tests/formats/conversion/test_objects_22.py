"""Tests the conversion of the objects store from format 22.

Commit fc94db04 recorded the sample, in its simulator and with a few commands for rare cases. It holds excerpts of logs:
a snapshot, the entries that followed it with their results, and the snapshot after them.
"""

from __future__ import annotations

import lzma
from pathlib import Path

import msgspec
import pytest

from quorate.conversion.objects_22 import convert_command
from quorate.conversion.services import convert_commands, convert_snapshot
from quorate.conversion.source import Source
from quorate.services.objects.store.store import ObjectsStore

SOURCE = Source(22, pytest.fail)
EXCERPTS = msgspec.msgpack.decode(
    lzma.decompress(Path(__file__).with_name("objects_22.msgpack.xz").read_bytes()),
    type=list[tuple[list[bytes], list[tuple[int, list[bytes], list[int | str]]], list[bytes]]],
)


def load(chunks: list[bytes]) -> ObjectsStore:
    store = ObjectsStore()
    loader = store.restore()
    _, *converted = convert_snapshot("objects", iter([msgspec.msgpack.encode([0, None, 22]), *chunks]), SOURCE)
    for chunk in converted:
        loader.feed(chunk)
    loader.finish()
    return store


@pytest.mark.parametrize("index", range(len(EXCERPTS)))
def test_replica_that_replays_the_log_equals_one_with_a_later_snapshot(index: int) -> None:
    before, entries, after = EXCERPTS[index]
    store = load(before)
    for time_ms, commands, old_results in entries:
        results = store.apply(convert_commands("objects", commands, SOURCE), time_ms)
        assert [each if isinstance(each, int) else each.reason.name for each in results] == old_results
    assert [*store.snapshot()] == [*load(after).snapshot()]


@pytest.mark.parametrize("command", [[], [99], [[1]], [1, []], [22, "id", 1, 1], [12, None, None], {"a": 1}])
def test_unknown_command_is_refused(command: object) -> None:
    with pytest.raises(ValueError, match=r"objects: |Expected `array`"):
        convert_command(msgspec.msgpack.encode(command), SOURCE)


def test_snapshot_with_an_unknown_layout_is_refused() -> None:
    header = EXCERPTS[0][0][0]
    with pytest.raises(ValueError, match="header"):
        load([header.replace(b"\x01\x06", b"\x01\x05", 1)])
    with pytest.raises(ValueError, match="a task"):
        load([header, msgspec.msgpack.encode([2, [[b"id", 1, b"\x91\x90"]], 2])])
