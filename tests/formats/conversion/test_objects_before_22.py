"""Tests the conversion of objects from formats 3 to 15.

The sample has a snapshot and the records of eventually consistent objects for each format. They come from backups of
commits a9374b5 (format 3), 5652e788 (9) and 6a764fd7 (15), which served version 1 and then version 2 of `Cart`. The
stores of the last two then prepared a transaction. For format 4, the store of 5652e788 loaded and saved format 3.
"""

from __future__ import annotations

import lzma
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from msgspec.msgpack import decode, encode

import quorate
from quorate.conversion import objects_22, objects_before_22
from quorate.conversion.eventual_before_22 import convert_local_record
from quorate.conversion.source import Source
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.stored_state import SchemaMismatchError
from quorate.objects.protocol.eventual import decode_entries, encode_entries, is_large
from quorate.objects.protocol.schema_parts import state_part
from quorate.objects.worker.history import SchemaHistory
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.store.commands import OPAQUE_PREFIX, CachedResult, Resolve, StoredTask, TaskRole
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import is_dead_letter, marker_of

SAMPLES = decode(
    lzma.decompress(Path(__file__).with_name("objects_before_22.msgpack.xz").read_bytes()),
    type=dict[int, tuple[list[bytes], list[bytes]]],
)


@dataclass
class Line:
    sku: str
    qty: int
    price: Decimal


class Cart(quorate.Object, version=2):
    items: list[Line]
    cur: Line | None
    title: str

    @classmethod
    def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
        state["title"] = state.pop("name") + "!"


def load(version: int, reports: list[str] | None = None) -> ObjectsStore:
    source, store = Source(version, ([] if reports is None else reports).append), ObjectsStore()
    loader = store.restore()
    chunks = objects_before_22.convert_snapshot(iter(SAMPLES[version][0]), source)
    for chunk in objects_22.convert_snapshot(chunks, source):
        loader.feed(chunk)
    loader.finish()
    return store


def state_of(store: ObjectsStore, key: bytes) -> bytes:
    row = store.objects.get(key)
    assert row is not None
    return row[1]


def read_cart(store: ObjectsStore, key: str) -> Cart:
    return object_type_of(Cart).decode_state(key, 1, state_of(store, f"cart\0{key}".encode()))


def tasks_of(store: ObjectsStore) -> list[StoredTask]:
    return [task for key in store.tasks.rows.keys(b"", None, 100) if (task := store.tasks.find(key))]


@pytest.mark.parametrize("version", SAMPLES)
def test_states_keep_their_versions_and_shared_values(version: int) -> None:
    store = load(version)
    upgraded, current = read_cart(store, "c1"), read_cart(store, "new")
    assert (upgraded.title, current.title) == ("n!", "n")
    assert upgraded.cur is upgraded.items[1]
    assert current.cur is current.items[0]
    assert current.cur == Line("a", 1, Decimal("1.50"))
    assert state_part("cart", state_of(store, b"cart\0c1")).number == 1


def test_bool_that_was_stored_as_a_number_is_read_as_one() -> None:
    class Tally(quorate.Object):
        count: int = 0
        history: tuple[int, ...] = ()

    state = encode([1, 1, {"count": True, "history": [2, False]}])
    tally = object_type_of(Tally).decode_state("a", 1, state)
    assert repr((tally.count, tally.history)) == "(1, (2, 0))"


def test_object_of_an_earlier_version_is_never_read_without_its_upgrade() -> None:
    def define(has_upgrade: bool) -> type[quorate.Object]:
        class Price(quorate.Object, version=2):
            cents: int = 0

            if has_upgrade:

                @classmethod
                def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
                    state["cents"] *= 100

        return Price

    def read(*releases: type[quorate.Object]) -> Any:
        schemas = [UserCode([each]).schema for each in releases]
        price = object_type_of(releases[-1])
        formats = SchemaHistory(schemas[-1], schemas).formats(price)
        return price.decode_state("a", 1, encode([1, 1, {"cents": 3}]), formats)

    assert read(define(True)).cents == 300
    assert read(define(False)).cents == 3  # This class has never needed one.
    with pytest.raises(SchemaMismatchError, match="no __upgrade__"):
        read(define(True), define(False))


def test_ambiguous_shared_value_is_reported_and_never_guessed() -> None:
    reports: list[str] = []
    store = load(3, reports)
    assert [report.split()[1] for report in reports] == ["/cart/c0", "/cart/new"]
    with pytest.raises(SchemaMismatchError, match="used in two places"):
        read_cart(store, "c0")


@pytest.mark.parametrize("version", SAMPLES)
def test_named_task_of_a_transaction_gets_a_marker(version: int) -> None:
    tasks = tasks_of(load(version))
    marked = [task for task in tasks if task.role is TaskRole.MARKED]
    assert [task.spec.name for task in marked] == ["tn", "td"]
    assert [(task.spec, task.origin) for task in tasks if task.role is TaskRole.MARKER] == [
        (marker.spec, marker.origin) for marker in map(marker_of, marked)
    ]
    assert all(task.spec.schema == 1 for task in marked)


@pytest.mark.parametrize("version", [9, 15])
def test_dead_letters_and_idempotency_keys_are_kept(version: int) -> None:
    store = load(version)
    assert [task.failure.error for task in tasks_of(store) if task.failure and is_dead_letter(task)] == ["Nope: no"]
    results = {
        key: row[1] for key in store.results.rows.keys(OPAQUE_PREFIX, None, 9) if (row := store.results.rows.get(key))
    }
    assert decode(results[OPAQUE_PREFIX + b"k1"], type=CachedResult).value == b"4"
    assert store.results.opaque_bytes == sum(map(len, results.values()))


@pytest.mark.parametrize("version", [9, 15])
def test_prepared_transaction_can_commit(version: int) -> None:
    store = load(version)
    store.apply([encode(Resolve(b"attempt", True))], store.log_time_ms)
    assert state_of(store, b"acct\0prepared") == state_of(store, b"acct\0a7")
    assert [task.role for task in tasks_of(store) if task.spec.name == "prepared"] == [TaskRole.MARKED, TaskRole.MARKER]


@pytest.mark.parametrize("version", [9, 15])
def test_eventual_states_get_their_only_encoding(version: int) -> None:
    old, new = ObjectTable(), ObjectTable()
    for record in SAMPLES[version][1]:
        old.replay(record)
        new.replay(convert_local_record(record, Source(version, pytest.fail)))
    assert dict(new.rows()) == {key: encode_entries(decode_entries(state)) for key, state in old.rows()}
    assert sorted(is_large(state) for _, state in new.rows()) == [False, False, True]


@pytest.mark.parametrize(
    "chunks",
    [
        [[1, 4, 0, 0, 0, [0, 0, 0]]],
        [[1, 1, 0, 0, 0, [0, 0, 0], 0]],
        [[1, 1, 1, 0, 0, [1, 0, 0]], [2, [[b"a\0b", 1, b"\x94"]], 0]],
        [[1, 1, 1, 0, 0, [0, 0, 1]], [2, [[b"1-1.0", 1, encode([[1], b"", 0])]], 2]],
    ],
)
def test_unknown_layout_is_refused(chunks: list[object]) -> None:
    with pytest.raises(ValueError, match="unknown layout"):
        list(objects_before_22.convert_snapshot(map(encode, chunks), Source(3, pytest.fail)))
