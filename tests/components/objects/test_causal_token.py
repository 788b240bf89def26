"""Tests for the session token's causal contexts, against a model with one set of dots per slot."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.client.shared.causal_session import CausalSession
from quorate.crdt.context import CausalContext, Dot, context_of, interval
from quorate.objects.protocol.causal_token import ClientToken, limit_gaps, merge_contexts, parse_client_token
from quorate.objects.protocol.session_token import SessionToken, parse_token
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import MAX_SHARDS

SLOTS = 8
DOTS = [(replica, number) for replica in ("a", "r", "7") for number in (1, 2, 3, 5, SEALED - 1, SEALED)]
CONTEXTS = st.lists(st.sampled_from(DOTS)).map(context_of)
RANGES = st.lists(st.builds(SlotContext, st.integers(0, SLOTS), st.integers(0, SLOTS), CONTEXTS), max_size=6)


def by_slot(contexts: Iterable[SlotContext]) -> set[tuple[int, Dot]]:
    return {
        (slot, dot) for part in contexts for slot in range(part.start, part.end) for dot in DOTS if dot in part.context
    }


@pytest.mark.integration
@given(RANGES, RANGES)
def test_merge_takes_the_union_and_leaves_the_fewest_ranges(left: list[SlotContext], right: list[SlotContext]) -> None:
    merged = merge_contexts(left + right)
    assert by_slot(merged) == by_slot(left + right)
    assert merged == merge_contexts([*merge_contexts(right), *merge_contexts(left), *left])
    assert all(part.start < part.end and part.context.bounds for part in merged)
    assert all(a.end < b.start or (a.end == b.start and a.context != b.context) for a, b in pairwise(merged))


@pytest.mark.integration
@given(st.lists(RANGES, max_size=4), st.integers(0, SLOTS))
def test_session_equals_the_merge_of_all_responses(responses: list[list[SlotContext]], slot: int) -> None:
    session = CausalSession()
    for contexts in responses:
        session.observe(merge_contexts(contexts))
    merged = merge_contexts([part for contexts in responses for part in contexts])
    assert session.token(None).contexts == merged
    assert session.token(slot).contexts == tuple(part for part in merged if part.start <= slot < part.end)


@given(st.sampled_from(["0", "17", "v3.0-17.5-204"]), RANGES, st.integers(0, 60), st.text("~.-r019a", max_size=2))
def test_only_the_exact_text_of_a_token_parses(strong: str, contexts: list[SlotContext], at: int, edit: str) -> None:
    token = ClientToken(parse_token(strong), merge_contexts(contexts))
    text = str(token)
    assert parse_client_token(text) == token
    assert token.contexts or text == strong
    with contextlib.suppress(ValueError):
        edited = parse_client_token(text[:at] + edit + text[at + 1 :])
        assert edited.contexts == merge_contexts(edited.contexts)


def test_text_names_each_replica_once() -> None:
    contexts = (
        SlotContext(0, 8192, CausalContext({"p9": (6, 7), "k3": (0, 41, 44, 50)})),
        SlotContext(8192, 16384, interval("p9", 0, SEALED)),
    )
    assert str(ClientToken(parse_token("17"), contexts)) == "17~k3.p9~0-8192.0-41-44-50.1-0-6-7~8192-16384.1-r"


@pytest.mark.parametrize(
    "text",
    [
        "0~",
        "~a~0-1.0-1",
        "0~a",
        "0~a~0-1",
        "0~a~0-1.0-0",
        "0~a~0-1.1-1",
        "0~a~1-1.0-1",
        "0~a~0-16385.0-1",
        "0~a.a~0-1.0-1.1-1",
        "0~a.b~0-1.0-1",
        "0~a~0-1.0-1.0-2",
        "0~a~0-2.0-1~1-3.0-2",
        "0~a~0-1.0-1~1-2.0-1",
        "0~a~0-1.0-1-2",
        "0~a~0-1.0-1-1-2",
        "0~a~0-1.0-0-0-2",
        "0~é~0-1.0-1",
        "0~a~00-1.0-1",
        "0~a~0-1.0-1\n",
        f"0~a~0-1.0-{SEALED + 1}",
    ],
)
def test_malformed_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a session token"):
        parse_client_token(text)


def test_context_with_many_gaps_is_rounded_up() -> None:
    context = context_of([("a", number) for number in range(1, 1000, 2)])
    limited = limit_gaps(SlotContext(0, 1, context))
    assert limited.context.covers(context)
    assert len(str(ClientToken(contexts=(limited,)))) < 200


def token_of_all_shards(node_count: int, write_count: int) -> ClientToken:
    """Return the token of a restored cluster's session during which each node has made `write_count` writes."""
    random, width = Random(0), SLOT_COUNT // MAX_SHARDS
    dots = {f"n{node}r{random.randrange(1 << 48):x}": random.randrange(1, 10**7) for node in range(node_count)}
    contexts = []
    for start in range(0, SLOT_COUNT, width):
        bounds: dict[str, tuple[int, ...]] = {"n0rf": (0, SEALED), "n1rf": (3, 9, 11, 20)}
        bounds |= {name: (0, dots[name] + random.randrange(write_count)) for name in random.sample([*dots], 3)}
        contexts.append(SlotContext(start, start + width, CausalContext(bounds)))
    indexes = tuple((shard + 1000, 10**9 + random.randrange(10**7)) for shard in range(MAX_SHARDS))
    return ClientToken(SessionToken(999, indexes), tuple(contexts))


@pytest.mark.parametrize(
    ("node_count", "write_count", "limit"), [(3, 1000, 3500), (15, 1000, 4096), (100, 10**6, 6500)]
)
def test_token_of_all_shards_fits_in_a_header(node_count: int, write_count: int, limit: int) -> None:
    token = token_of_all_shards(node_count, write_count)
    assert len(str(token.strong)) < 1300 and len(str(token)) < limit
    assert parse_client_token(str(token)) == token


@pytest.mark.integration
def test_token_of_an_old_cluster_fits_in_a_header() -> None:
    token = token_of_all_shards(100, 10**6)
    for part in token.contexts:
        part.context.bounds.update(
            {f"n{number}r{Random(number).randrange(1 << 48):x}": (0, SEALED) for number in range(50)}
        )
    assert len(str(token)) < 8000
    assert parse_client_token(str(token)) == token


@pytest.mark.parametrize("name", ["other", "n01r1", "n1r01", "n1r0", "n1rA", "n1r" + "f" * 17])
def test_compression_keeps_unusual_replica_ids(name: str) -> None:
    token = token_of_all_shards(15, 1000)
    token.contexts[0].context.bounds[name] = (0, 1)
    assert parse_client_token(str(token)) == token


def test_largest_indexes_of_all_shards_fit_in_three_kibibytes() -> None:
    token = SessionToken(10**17, tuple((shard, Random(shard).randrange(10**18)) for shard in range(MAX_SHARDS)))
    assert len(str(token)) < 3072
    assert parse_client_token(str(token)).strong == token


@pytest.mark.integration
def test_damaged_compressed_token_raises_only_value_errors() -> None:
    text = str(token_of_all_shards(15, 1000))
    for offset in range(0, len(text), 67):
        with suppress(ValueError):
            str(parse_client_token(f"{text[:offset]}A{text[offset + 1 :]}"))
    with pytest.raises(ValueError, match="session token"):
        parse_client_token(str(SessionToken(1, tuple((shard, 1) for shard in range(10_000)))))
