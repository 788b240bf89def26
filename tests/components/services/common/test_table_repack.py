"""Tests that repacking a table is invisible to its readers."""

from __future__ import annotations

from quorate.services.common.table import Table


def test_repack_preserves_concurrent_changes_and_an_open_snapshot() -> None:
    table, rows = Table(), [(b"%05d" % number, number, b"data") for number in range(3_000)]
    table.load(rows)
    table.begin_snapshot()
    remaining, before = [*rows], table.get(b"00000")
    for _ in table.repack():
        table.delete(remaining.pop(1_000)[0])
    after = table.get(b"00000")
    assert before is not None and after is not None and after[1] is not before[1]
    assert sorted(row for chunk in table.snapshot() for row in chunk) == rows
    table.begin_snapshot()
    assert [row for chunk in table.snapshot() for row in chunk] == remaining
