"""Tests that merging into the chunks of a large state gives the same result as merging into all of its entries."""

from __future__ import annotations

import random

import pytest

from quorate import crdt
from quorate.crdt.entries import Tally
from quorate.objects.protocol.eventual import MAX_SMALL_ENTRIES, decode_entries, encode_entries, is_large
from quorate.services.objects.eventual.merkle import row_hash
from quorate.services.objects.eventual.records import ObjectDelta, Update
from quorate.services.objects.eventual.table import ObjectTable

KEY = b"cart\0ann"


def random_deltas(choices: random.Random) -> list[crdt.State]:
    """Return the deltas of two writers, whose map has about as many entries as the largest small state."""
    replicas = [crdt.Replica(crdt.Map[int, crdt.Counter], name) for name in "ab"]
    deltas = []
    for step in range(200):
        writer, other = choices.sample(replicas, 2)
        if step % 50 == 0:
            for key in range(MAX_SMALL_ENTRIES):
                writer.data[key].increment()
        elif step % 50 == 45:
            writer.data.clear()
        elif choices.random() < 0.5:
            writer.data[choices.randrange(8)].increment()
        else:
            writer.data.discard(choices.randrange(8))
        deltas.append(writer.take_delta())
        other.merge(deltas[-1])
    return deltas


@pytest.mark.parametrize("max_delay", [0, 3, 60])
def test_table_matches_a_merge_of_whole_states(max_delay: int) -> None:
    choices, table, expected = random.Random(1), ObjectTable(), crdt.State()
    seen = set()
    for _, delta in sorted(enumerate(random_deltas(choices)), key=lambda pair: pair[0] + choices.uniform(0, max_delay)):
        encoded = ObjectDelta(KEY, encode_entries(delta._entries), delta._context)
        predicted = table.joined_state(encoded)
        table.apply(Update((encoded,)))

        expected = expected.merge(delta)
        state = encode_entries(expected._entries)
        resets = [isinstance(entry, Tally) and entry.is_reset() for entry in expected._entries.values()]
        assert table.get(KEY) == predicted == state
        assert decode_entries(state) == expected._entries
        assert table.hash_of(KEY) == row_hash(KEY, state)
        assert (KEY in table.reset_keys, table.exists(KEY)) == (any(resets), not all(resets))
        seen.add(is_large(state))
    assert seen == {False, True}
