"""Tests for the Merkle tree and the slot contexts, against plain dictionaries."""

from __future__ import annotations

from functools import reduce
from itertools import pairwise
from operator import xor
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.crdt.context import Dot, context_of
from quorate.objects.protocol.slot_contexts import SlotContext, SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.objects.eventual.merkle import MerkleTree, Span, position_of, row_hash, span_of, split_span


def assert_matches(tree: MerkleTree, model: dict[bytes, bytes], span: Span) -> None:
    expected = {key: state for key, state in model.items() if span[0] <= position_of(key) < span[1]}
    assert {key: row[0] for key, row in tree.rows(span)} == expected
    assert tree.summarize(span) == (
        reduce(xor, map(row_hash, expected, expected.values(), strict=True), 0),
        len(expected),
    )


@pytest.mark.integration
def test_tree_and_its_copies_match_a_dictionary() -> None:
    random, tree = Random(1), MerkleTree()
    model: dict[bytes, bytes] = {}
    copies = []
    for step in range(3_000):
        key = b"cart\0" + random.choice([b"", b"{one-slot}"]) + b"%d" % random.randrange(400)
        state = None if random.random() < 0.2 else b"%d" % step
        tree.set(key, position_of(key), state)
        model = {other: value for other, value in (model | {key: state}).items() if value is not None}
        if step % 500 == 0:
            copies.append((tree.copy(), model))
    slot = position_of(b"cart\0{one-slot}") >> 30
    for copy, content in (*copies, (tree, model)):
        for span in (span_of(0, SLOT_COUNT), span_of(77, 9_001), *split_span(span_of(slot, slot + 1))[:4]):
            assert_matches(copy, content, span)


@given(st.integers(0, 1 << 44), st.integers(2, 1 << 44))
def test_split_divides_a_span_into_smaller_parts(start: int, size: int) -> None:
    parts = split_span((start, start + size))
    assert 2 <= len(parts) <= 16
    assert (parts[0][0], parts[-1][1]) == (start, start + size)
    assert all(left[0] < left[1] == right[0] < right[1] for left, right in pairwise(parts))


DOTS: list[Dot] = [("a", 1), ("a", 2), ("a", 4), ("b", 1)]


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(1, 4), st.none() | st.sets(st.sampled_from(DOTS)))))
def test_slot_contexts_match_one_set_per_slot(changes: list[tuple[int, int, set[Dot] | None]]) -> None:
    contexts = SlotContexts()
    model: list[set[Dot]] = [set() for _ in range(10)]
    for start, size, dots in changes:
        if dots is None:
            contexts.clear(start, start + size)
        else:
            part = SlotContext(start, start + size, context_of(dots))
            assert contexts.covers([part]) == all(dots <= seen for seen in model[start : start + size])
            contexts.add(part)
        model[start : start + size] = [set() if dots is None else seen | dots for seen in model[start : start + size]]
    assert [contexts.at(slot) for slot in range(10)] == [*map(context_of, model)]
    assert all(left.context != right.context for left, right in pairwise(contexts.ranges()))
