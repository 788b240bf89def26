"""Tests the conversion of embedded state machines. The samples are from commit 8b94893, unless a test names another."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import msgspec
import pytest

import quorate
from quorate.conversion.source import Source
from quorate.conversion.state_machines import convert_snapshot
from quorate.statemachine.store import MachineDefinition, StateMachineStore

SOURCE = Source(3, pytest.fail)
TIME = datetime(2020, 1, 2, 3, 4, 5, 6, UTC)


@dataclass(frozen=True)
class Point:
    x: int
    y: str = "a"


class Key(msgspec.Struct, frozen=True):
    a: int


def load(hint: Any, initial: object, chunks: list[bytes]) -> object:
    namespace = {"__annotations__": {"v": hint}, "__init__": lambda self: setattr(self, "v", initial)}
    store: StateMachineStore[Any] = StateMachineStore(MachineDefinition(type("M", (quorate.StateMachine,), namespace)))
    loader = store.restore()
    for chunk in convert_snapshot(iter(chunks), SOURCE):
        loader.feed(chunk)
    loader.finish()
    return store.machine.v


def test_timestamp_is_read() -> None:
    assert load(datetime | None, None, [b"\x93\x00\x00\r", b"\x81\xa1v\xd7\xff\x00\x00]\xc0^\r]\xa5"]) == TIME


def test_records_as_keys_are_read() -> None:
    state = b"\x81\xa1v\x82\x82\xa1x\x01\xa1y\xa1a\x91\xd7\xff\x00\x00]\xc0^\r]\xa5\x82\xa1x\x02\xa1y\xa1a\x90"
    assert load(dict[Point, list[datetime]], {}, [b"\x93\x00\x00 ", state]) == {Point(1): [TIME], Point(2): []}
    chunks = [b"\x93\x00\x00\x0c", b"\x81\xa1v\x91\x81\x92\x81\xa1a\x01\x01\xc0"]
    assert load(list[dict[tuple[Key, int], None]], [], chunks) == [{(Key(1), 1): None}]


def test_snapshot_of_a9374b5_is_read() -> None:
    chunks = [b"\x94\x00\x00\x16\x02", b"\x81\xa1v\x91\xd8\x01\x93\xa5pairs\x91\x92\x81\xa1a\x01\x01\x91\xc0"]
    assert load(list[dict[tuple[Key, int], None]], [], chunks) == [{(Key(1), 1): None}]


@pytest.mark.parametrize("state", [b"", b"\x80\x05pickle", b'{"a": 1}', msgspec.msgpack.encode({"at": TIME})])
def test_custom_snapshot_keeps_its_bytes(state: bytes) -> None:
    header, *chunks = convert_snapshot(iter([msgspec.msgpack.encode([7, 8, len(state)]), state]), SOURCE)
    assert (msgspec.msgpack.decode(header), b"".join(chunks)) == ([7, 8, len(state), 2], state)


@pytest.mark.parametrize("header", [[0, 0], [0, 0, 2], [0, 0, 1, 3]])
def test_damaged_snapshot_is_refused(header: list[int]) -> None:
    with pytest.raises(ValueError, match="state machine: "):
        [*convert_snapshot(iter([msgspec.msgpack.encode(header), b"\x80"]), SOURCE)]
