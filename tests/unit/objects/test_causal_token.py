"""Tests for the session token's version vectors, against a model with one vector per slot."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.client.shared.causal_session import CausalSession
from quorate.objects.protocol.causal_token import MAX_COUNT, ClientToken, SlotVector, merge_vectors, parse_client_token
from quorate.objects.protocol.session_token import parse_token

SLOTS = 8
COUNTS = st.dictionaries(st.sampled_from(["a", "r", "7", "Zz9"]), st.sampled_from([0, 1, 2, MAX_COUNT - 1, MAX_COUNT]))
VECTORS = st.lists(st.builds(SlotVector, st.integers(0, SLOTS), st.integers(0, SLOTS), COUNTS), max_size=6)


def by_slot(vectors: Iterable[SlotVector]) -> dict[tuple[int, str], int]:
    dots = [
        (count, (slot, replica))
        for vector in vectors
        for slot in range(vector.start, vector.end)
        for replica, count in vector.counts.items()
    ]
    return {key: count for count, key in sorted(dots) if count}


@given(VECTORS, VECTORS)
def test_merge_takes_the_maximum_and_leaves_the_fewest_ranges(left: list[SlotVector], right: list[SlotVector]) -> None:
    merged = merge_vectors(left + right)
    assert by_slot(merged) == by_slot(left + right)
    assert merged == merge_vectors([*merge_vectors(right), *merge_vectors(left), *left])
    assert all(vector.start < vector.end and vector.counts for vector in merged)
    assert all(a.end < b.start or (a.end == b.start and a.counts != b.counts) for a, b in pairwise(merged))


@given(st.lists(VECTORS, max_size=4), st.integers(0, SLOTS))
def test_session_equals_the_merge_of_all_responses(responses: list[list[SlotVector]], slot: int) -> None:
    session = CausalSession()
    for vectors in responses:
        session.observe(merge_vectors(vectors))
    merged = merge_vectors([vector for vectors in responses for vector in vectors])
    assert session.token(None).vectors == merged
    assert session.token(slot).vectors == tuple(vector for vector in merged if vector.start <= slot < vector.end)


@given(st.sampled_from(["0", "17", "v3.0-17.5-204"]), VECTORS, st.integers(0, 60), st.text("~.-r019a", max_size=2))
def test_only_the_exact_text_of_a_token_parses(strong: str, vectors: list[SlotVector], at: int, edit: str) -> None:
    token = ClientToken(parse_token(strong), merge_vectors(vectors))
    text = str(token)
    assert parse_client_token(text) == token
    assert token.vectors or text == strong
    with contextlib.suppress(ValueError):
        edited = parse_client_token(text[:at] + edit + text[at + 1 :])
        assert edited.vectors == merge_vectors(edited.vectors)


def test_text_names_each_replica_once() -> None:
    vectors = SlotVector(0, 8192, {"p9": 7, "k3": 41}), SlotVector(8192, 16384, {"p9": MAX_COUNT})
    assert str(ClientToken(parse_token("17"), vectors)) == "17~k3.p9~0-8192.0-41.1-7~8192-16384.1-r"


@pytest.mark.parametrize(
    "text",
    [
        *("0~", "~a~0-1.0-1", "0~a", "0~a~0-1", "0~a~0-1.0-0", "0~a~0-1.1-1", "0~a~1-1.0-1", "0~a~0-16385.0-1"),
        *("0~a.a~0-1.0-1.1-1", "0~a.b~0-1.0-1", "0~a~0-1.0-1.0-2", "0~a~0-2.0-1~1-3.0-2", "0~a~0-1.0-1~1-2.0-1"),
        *("0~é~0-1.0-1", "0~a~00-1.0-1", "0~a~0-1.0-1\n", f"0~a~0-1.0-{MAX_COUNT + 1}"),
    ],
)
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a session token"):
        parse_client_token(text)
