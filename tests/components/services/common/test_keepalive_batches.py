"""Tests for the batched keep-alive reports and confirmations that frontends exchange."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from quorate.services.common.keepalive_batches import (
    KeepAliveBatcher,
    KeepAliveConfirmation,
    KeepAliveReport,
    decode,
    encode_confirmation,
    encode_report,
)

IDS = st.lists(st.integers(-(2**63), 2**63 - 1), max_size=20)


@given(st.integers(0, 2**64 - 1), IDS)
def test_reports_and_confirmations_round_trip(number: int, ids: list[int]) -> None:
    report = decode(encode_report(number, ids))
    assert isinstance(report, KeepAliveReport)
    assert tuple(report) == (number, tuple(ids))
    confirmation = decode(encode_confirmation(number, ids))
    assert isinstance(confirmation, KeepAliveConfirmation)
    assert tuple(confirmation) == (number, tuple(ids))


@given(st.binary(max_size=40))
def test_arbitrary_bytes_decode_or_raise_value_error(data: bytes) -> None:
    try:
        decoded = decode(data)
    except ValueError:
        return
    assert data in (encode_report(*decoded), encode_confirmation(*decoded))


def test_ping_waits_for_confirmation_of_a_later_report() -> None:
    batcher = KeepAliveBatcher()
    batcher.active[7] = None
    first = batcher.build_report()
    assert first is not None
    batcher.record_ping(7)
    assert batcher.is_urgent
    assert batcher.confirm(KeepAliveConfirmation((first[0], ()))) == []
    second = batcher.build_report()
    assert second is not None
    assert not batcher.is_urgent
    assert batcher.confirm(KeepAliveConfirmation((first[0], ()))) == []
    assert batcher.confirm(KeepAliveConfirmation((second[0], ()))) == [7]
    assert batcher.confirm(KeepAliveConfirmation((second[0], ()))) == []


def test_unconfirmed_ping_is_included_in_the_next_report() -> None:
    batcher = KeepAliveBatcher()
    batcher.record_ping(7)
    first = batcher.build_report()
    assert first is not None
    assert batcher.confirm(KeepAliveConfirmation((first[0], (7,)))) == []
    second = batcher.build_report()
    assert second is not None
    assert decode(second[1]) == (second[0], (7,))
    assert batcher.confirm(KeepAliveConfirmation((second[0], ()))) == [7]


class CountedId(int):
    """An ID that counts equality comparisons."""

    comparisons = 0

    def __eq__(self, other: object) -> bool:
        CountedId.comparisons += 1
        return int.__eq__(self, other) is True

    __hash__ = int.__hash__


def test_confirmation_with_many_rejected_ids_takes_linear_time() -> None:
    """A new leader can reject 10,000 pings at once. Quadratic work would then stall the node for 0.4 s."""
    batcher = KeepAliveBatcher()
    ids = [7919 * number for number in range(2_000)]
    for id_ in ids:
        batcher.record_ping(id_)
    report = batcher.build_report()
    assert report is not None
    CountedId.comparisons = 0
    assert batcher.confirm(KeepAliveConfirmation((report[0], tuple(map(CountedId, ids[:-1]))))) == ids[-1:]
    assert CountedId.comparisons < 10 * len(ids)


def test_no_report_is_built_without_activity() -> None:
    batcher = KeepAliveBatcher()
    assert batcher.build_report() is None
    batcher.active[7] = None
    assert batcher.has_pending()
    assert batcher.build_report() is not None
    assert batcher.build_report() is None
