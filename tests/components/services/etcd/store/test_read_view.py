"""Compares a view of an old revision with a copy of the keys that was made at that revision."""

from __future__ import annotations

from collections.abc import Sequence
from unittest.mock import patch

from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.common.runtime.steps import run_to_completion
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest
from quorate.services.etcd.mvcc import range as ranges
from quorate.services.etcd.mvcc import read_view, revision_log
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.read_view import ReadView

KEYS = st.sampled_from([bytes([letter]) for letter in b"abcdefghijkl"])
REVISIONS = st.dictionaries(KEYS, st.booleans(), min_size=1, max_size=4)
"""The writes of one revision. A key is deleted if its flag is set and the key exists, and is put otherwise."""
WRITES = st.lists(REVISIONS, max_size=12)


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


BOUNDS = st.just(0) | st.integers(-1, 14)
REQUESTS = st.builds(
    RangeRequest,
    key=st.sampled_from([b"a", b"c"]),
    range_end=st.sampled_from([b"\0", b"k"]),
    limit=st.integers(0, 2),
    sort_order=st.sampled_from([RangeRequest.DESCEND, RangeRequest.NONE, RangeRequest.ASCEND]),
    sort_target=st.sampled_from([RangeRequest.MOD, RangeRequest.CREATE, RangeRequest.KEY, RangeRequest.VERSION]),
    min_mod_revision=BOUNDS,
    min_create_revision=BOUNDS,
    max_create_revision=BOUNDS,
)


@settings(max_examples=500)
@given(st.permutations(b"abcdefghijkl"), st.lists(REVISIONS, max_size=2), st.lists(REVISIONS, max_size=1), REQUESTS)
def test_recent_changes_select_the_same_versions_as_all_keys(
    first: list[int], earlier: list[dict[bytes, bool]], later: list[dict[bytes, bool]], request: RangeRequest
) -> None:
    keyspace = Keyspace()
    with patch.object(revision_log, "_MAX_CHUNK_SIZE", 3):
        view = ReadView(keyspace, write(keyspace, [*({bytes([key]): False} for key in first), *earlier]))
        write(keyspace, later)
    selections = []
    for change_count in (1, 3, 5, 1_000):
        with patch.object(ranges, "MIN_RECENT_CHANGES", change_count):
            selections.append(run_to_completion(ranges.select_versions(view, request)))
    assert selections == 4 * selections[-1:]


@given(WRITES, st.integers(1, 9))
def test_recent_keys_are_complete_from_their_revision(revisions: list[dict[bytes, bool]], change_count: int) -> None:
    keyspace = Keyspace()
    with patch.object(revision_log, "_MAX_CHUNK_SIZE", 3):
        view = ReadView(keyspace, write(keyspace, revisions))
    keys, revision = run_to_completion(view.recent_keys(b"", None, change_count))
    assert {version.key for version in keyspace.history.since(revision)} <= {*keys}


def test_newest_keys_need_few_lookups() -> None:
    keyspace = Keyspace()
    view = ReadView(keyspace, write(keyspace, [{b"%04d" % number: False} for number in range(2_000)]))
    for options in {"min_mod_revision": 1_992}, {"sort_target": "MOD", "limit": 10}:
        request = RangeRequest(key=b"0", range_end=b"\0", sort_order="DESCEND", **options)
        with patch.object(view, "get_many", wraps=view.get_many) as get_many:
            versions, count, _ = run_to_completion(ranges.select_versions(view, request))
        assert ([int(version.key) for version in versions], count) == ([*range(1_999, 1_989, -1)], 2_000)
        assert sum(len(call.args[0]) for call in get_many.call_args_list) < 200


def test_page_at_an_old_revision_needs_no_lookup_of_the_other_keys() -> None:
    keyspace, writes = Keyspace(), [{b"%03d" % number: False} for number in range(100)]
    view = ReadView(keyspace, write(keyspace, writes))
    write(keyspace, 3 * writes)
    assert run_to_completion(view.range_keys(b"", None, 10, False))[1] == 100
