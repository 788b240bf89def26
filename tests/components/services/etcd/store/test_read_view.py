"""Compares a view of an old revision with a copy of the keys that was made at that revision."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.steps import run_to_completion
from quorate.services.etcd.mvcc import read_view
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.read_view import ReadView

KEYS = st.sampled_from([bytes([letter]) for letter in b"abcdef"])
WRITES = st.lists(st.dictionaries(KEYS, st.booleans(), min_size=1), max_size=12)
"""The writes of each revision. A key is deleted if its flag is set and the key exists, and is put otherwise."""


def write(keyspace: Keyspace, revisions: Sequence[dict[bytes, bool]]) -> int:
    """Apply the writes, and return the last revision."""
    revision = max((version.mod_revision for version in keyspace.history.since(0)), default=1)
    for writes in revisions:
        revision += 1
        for key, is_deletion in writes.items():
            if is_deletion and keyspace.latest(key):
                keyspace.delete([key], revision)
            else:
                keyspace.put(key, b"", 0, revision)
    return revision


@given(WRITES, WRITES, WRITES, KEYS, KEYS | st.none(), st.integers(0, 4) | st.none(), st.booleans())
def test_view_has_the_keys_of_its_revision(
    earlier: list[dict[bytes, bool]],
    later: list[dict[bytes, bool]],
    concurrent: list[dict[bytes, bool]],
    start: bytes,
    end: bytes | None,
    limit: int | None,
    is_descending: bool,
) -> None:
    keyspace = Keyspace()
    view = ReadView(keyspace, write(keyspace, earlier))
    expected = sorted(keyspace.live_keys.take(start, end, 100), reverse=is_descending)
    write(keyspace, later)
    with patch.object(read_view, "HISTORY_BATCH_SIZE", 2):
        assert run_to_completion(view.count(start, end)) == len(expected)
        steps = view.range_keys(start, end, limit, is_descending)
        try:
            while True:
                next(steps)
                write(keyspace, concurrent)
        except StopIteration as stop:
            candidates, count = stop.value
    assert count in (None, len(expected))
    assert [version.key for version in view.get_many([*candidates])][:limit] == expected[:limit]


def test_page_at_an_old_revision_needs_no_lookup_of_the_other_keys() -> None:
    keyspace, writes = Keyspace(), [{b"%03d" % number: False} for number in range(100)]
    view = ReadView(keyspace, write(keyspace, writes))
    write(keyspace, 3 * writes)
    assert run_to_completion(view.range_keys(b"", None, 10, False))[1] == 100
