"""Tests for the conversion of recipes' keys.

The sample is the etcd snapshot in a backup of commit a9374b5. That commit's client had hit the limiter "login/ann"
twice (`per=3600`), "slow" once (`per=86400`), and "gone" before its key was deleted. It had also stored the user's key
`quorate/limits/note`, and the settings `limit=inf`, `text="NaN"`, `ratio=[nan]` and `repaired`, first NaN and then 1.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import pytest
from msgspec import msgpack

from quorate.conversion import recipes, services
from quorate.conversion.source import Source
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store.snapshot import LoadedState, SnapshotLoader

GROUP_HEADER, *CHUNKS = msgpack.decode(Path(__file__).with_name("recipes_a9374b5.msgpack").read_bytes())


def convert(chunks: Iterable[bytes], reports: list[str]) -> list[bytes]:
    return [*services.convert_snapshot("etcd", iter([GROUP_HEADER, *chunks]), Source(3, reports.append))][1:]


def history(chunks: Iterable[bytes]) -> list[KeyVersion]:
    """Return the key versions that today's loader accepts."""
    states: list[LoadedState] = []
    loader = SnapshotLoader(states.append)
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return [*states[0].keyspace.history.since(0)]


def test_hits_are_copied_to_the_key_with_the_window_and_no_other_key_changes() -> None:
    before = history(CHUNKS)
    leases = {each.key: each.lease for each in before}
    login, slow = b"quorate/limits/login%2Fann", b"quorate/limits/slow"
    assert history(convert(CHUNKS, [])) == [
        *before,
        KeyVersion(login + b"/3600", b"[[1800000000.0,2]]", 12, 12, 1, leases[login]),
        KeyVersion(slow + b"/86400", b"[[1800001440.0,1]]", 12, 12, 1, leases[slow]),
    ]


def test_hits_of_a_later_client_are_kept() -> None:
    converted = convert(CHUNKS, [])
    assert convert(converted, []) == converted


def test_other_value_under_a_limiters_lease_is_not_copied() -> None:
    chunks = [chunk.replace(b"[[1800001440.0,1]]", b'"a user wrote it."') for chunk in CHUNKS]
    assert [each.key for each in history(convert(chunks, []))[len(history(chunks)) :]] == [
        b"quorate/limits/login%2Fann/3600"
    ]


def test_only_a_setting_that_still_contains_nan_is_reported() -> None:
    reports: list[str] = []
    convert(CHUNKS, reports)
    [report] = reports
    assert "quorate/config/shop/ratio" in report


@pytest.mark.parametrize(("format_", "has_leases"), [(3, False), (15, True)])
def test_chunks_are_not_buffered_unless_they_may_contain_an_old_limiter(format_: int, has_leases: bool) -> None:
    header, leases, versions = CHUNKS
    chunks = iter([header, *[leases] * has_leases, versions, versions])
    assert next(recipes.convert_snapshot(chunks, Source(format_, pytest.fail))) is header
    assert versions in chunks
