"""Tests that compare every on-disk format with its golden files.

A change to a format fails these tests until it is given a new format version.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from quorate.common.runtime.format_version import NEWEST
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.services.objects.store.commands import Commit, EnableOutbound, Sweep, Task, make_result_key, object_key
from quorate.services.objects.store.store import Aborted, AbortReason, ObjectsStore
from tests.formats.catalog import FORMATS, SCHEMA, golden_file, schema
from tests.formats.service_samples import NOW_MS
from tests.support.objects.store_helpers import apply, restore_store

FORMAT_CHANGED_MESSAGE = (
    "an on-disk format changed. Increment format_version.NEWEST, enable the change only from that version on, and "
    'run `python -m tests.formats`. See "Changing a format" in docs/internals/formats.md'
)
CASES = [(name, version) for name, format_ in FORMATS.items() for version in range(format_.since, NEWEST + 1)]


def require_golden_file(name: str, version: int) -> Path:
    path = golden_file(name, version)
    assert path is not None, f"{name} has no golden file: run `python -m tests.formats`"
    return path


@pytest.mark.parametrize(("name", "version"), CASES)
def test_golden_file_loads_with_the_same_content(name: str, version: int) -> None:
    content = FORMATS[name].describe(require_golden_file(f"{name}.bin", version).read_bytes(), version)
    assert content == require_golden_file(f"{name}.txt", version).read_text(), FORMAT_CHANGED_MESSAGE


@pytest.mark.parametrize(
    ("name", "version"),
    [(name, v) for name, v in CASES if v == NEWEST or not name.endswith("_commands")],
)
def test_current_code_writes_the_golden_file(name: str, version: int) -> None:
    """Older versions are included, because a node writes them until every member has been upgraded.

    Commands are the exception: a newer version may append fields to them, which older nodes skip.
    """
    assert FORMATS[name].write(version) == require_golden_file(f"{name}.bin", version).read_bytes(), (
        FORMAT_CHANGED_MESSAGE
    )


def test_stored_types_match_the_golden_schema() -> None:
    assert schema() == require_golden_file(SCHEMA, NEWEST).read_text(), FORMAT_CHANGED_MESSAGE


def test_objects_log_and_snapshot_of_format_3_give_the_same_checksums() -> None:
    commands, chunks = (
        msgspec.msgpack.decode(require_golden_file(f"objects_{name}.bin", 3).read_bytes())
        for name in ("commands", "snapshot")
    )
    replayed, loaded = ObjectsStore(), restore_store(chunks)
    replayed.apply(commands, NOW_MS)
    assert [*map(replayed.checksum, loaded.checksum_parts())] == [*map(loaded.checksum, loaded.checksum_parts())]


def test_objects_store_in_format_3_ignores_format_4_commands_and_fields() -> None:
    """The previous release skips unknown commands and fields, so this one must do the same."""
    apples = object_key(ObjectName("stock", "apples"))
    call = TaskSpec(NOW_MS + 7, "/stock/apples/rot", b"{}")
    opaque = make_result_key("opaque")
    store, expected = ObjectsStore(), ObjectsStore()
    apply(expected, Commit((), tasks=(Task(call, apples),)), Commit(()))
    timer = Task(msgspec.structs.replace(call, is_timer=True), apples)
    assert apply(store, Commit((), tasks=(timer,)), Commit((), deleted=(apples,))) == [1, 2]
    assert apply(store, Sweep(0, NOW_MS - 1), EnableOutbound()) == [Aborted(AbortReason.INVALID_COMMAND)] * 2
    assert apply(store, Commit((), (), ((opaque, b"result"),))) == [Aborted(AbortReason.TOO_OLD, opaque)]
    assert [*store.snapshot()] == [*expected.snapshot()]
    assert {msgspec.msgpack.decode(part)[0] for part in store.checksum_parts()} <= {0, 1, 2}
