"""Tests the slots of keys and requests, and the session tokens that cover several shards."""

from __future__ import annotations

import json
from itertools import permutations
from random import Random

import pytest

from quorate.objects.protocol.request_id import make_request_id
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken, parse_token
from quorate.objects.protocol.slots import (
    MAX_PARSED_VALUES,
    SLOT_COUNT,
    PrimaryChooser,
    extend_to_slot,
    find_key_parameter,
    has_too_many_values,
    hash_tag,
    key_slot,
    primary_slot,
)


def test_slots_match_redis_cluster() -> None:
    """The values are from the Redis Cluster specification and the documentation of `CLUSTER KEYSLOT`."""
    slots = {"123456789": 0x31C3, "somekey": 11058, "foo{hash_tag}": 2515, "bar{hash_tag}": 2515, "foo": 12182}
    assert {key: key_slot(key) for key in slots} == slots
    tags = {"{user1000}.following": "user1000", "foo{}{bar}": "", "foo{{bar}}zap": "{bar", "foo{bar}{zap}": "bar"}
    assert {key: hash_tag(key) for key in tags} == tags


@pytest.mark.parametrize(
    ("arguments", "tag"),
    [
        (rb'{"a": "x", "b": [{"c": "{ann}1"}], "d": "{bob}"}', "bob"),
        (rb'{"a": "x", "b": {"{bob}": 1, "c": "{ann}1"}}', "ann"),
        (rb'{"a": "\"{", "b": "\\", "c": "{}", "d": "\u007bann\u007d"}', "ann"),
        (rb'{"a": {"b": "c"}, "d": "}"}', None),
        (rb'{"a": "{ann}', None),
        (rb'{"a": "{\ud800}"}', None),
        (b'{"a": "{\xff}"}', None),
        (json.dumps({"a": "x" * 100_000, "c": "{ann}"}).encode(), "ann"),
        (json.dumps({"a": ["{ann}"] + [0] * MAX_PARSED_VALUES}).encode(), None),
    ],
    ids=["nested", "names", "escapes", "no tag", "unterminated", "surrogate", "not UTF-8", "large", "too many values"],
)
def test_primary_slot_is_that_of_a_tag_or_of_the_request_id(arguments: bytes, tag: str | None) -> None:
    assert primary_slot(arguments, "id") == key_slot(tag or "id")
    assert primary_slot(arguments, make_request_id(0, 0, slot=7)) == 7


def test_primary_slot_does_not_depend_on_order_or_formatting() -> None:
    for members in ([("a", "{bob}"), ("b", "{ann}"), ("c", 1)], [("a", ["{bob}", "{ann}"]), ("b", {"c": "{cy}"})]):
        for order in permutations(members):
            for indent in (None, 20_000):
                assert primary_slot(json.dumps(dict(order), indent=indent).encode(), "id") == key_slot("ann")


def test_limit_on_values_does_not_depend_on_escapes() -> None:
    for count, is_over in ((MAX_PARSED_VALUES - 1, False), (MAX_PARSED_VALUES, True)):
        for comma, backslash in ((b",", rb"\\"), (rb"\u002C", rb"\u005c")):
            assert has_too_many_values(b'{"a": "%bu002c%b"}' % (backslash, comma * count)) == is_over


def test_chooser_prefers_tags_then_the_parameter_that_names_an_object() -> None:
    chooser = PrimaryChooser(Random(0), lambda slot: (slot, slot + 1))
    arguments = b'{"currency": "EUR", "amount": 1, "accounts": ["ann", "bob"]}'
    assert chooser.choose("pay", b'{"a": "x", "b": "{cy}1"}', lambda slot: True) == key_slot("cy")
    assert chooser.choose("pay", arguments, lambda slot: False) == key_slot("EUR")
    assert chooser.choose("pay", arguments, lambda slot: slot != key_slot("EUR")) == key_slot("ann")
    chooser.learn("pay", find_key_parameter(arguments, {"ann", "bob"}))
    assert chooser.choose("pay", arguments, lambda slot: True) == key_slot("ann")
    chooser.learn("pay", find_key_parameter(arguments, {"generated"}))
    assert len({chooser.choose("pay", arguments, lambda slot: True) for _ in range(10)}) == 10


def test_key_can_be_extended_to_any_slot() -> None:
    assert all(key_slot(extend_to_slot("key", slot)) == slot for slot in (*range(0, SLOT_COUNT, 97), SLOT_COUNT - 1))


@pytest.mark.parametrize("text", ["0", "17", "v3", "v0.5-1", "v3.0-17.5-204"])
def test_token_survives_a_round_trip(text: str) -> None:
    assert str(parse_token(text)) == text


@pytest.mark.parametrize("text", ["", "-1", "²", "9" * 19, "v", "v1.2", "v1.2-3\n", "v1" + ".1-1" * 2_049], ids=len)
def test_invalid_token_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not a session token"):
        parse_token(text)


def test_merged_token_demands_the_most_of_each_shard() -> None:
    assert str(parse_token("v3.5-1.0-9.5-7").merge(parse_token("v2.0-4.1-2"))) == "v3.0-9.1-2.5-7"
    assert NO_TOKEN.merge(parse_token("17")) == SessionToken(0, ((0, 17),))


def test_dropped_shard_is_replaced_by_the_map_version_unless_the_token_is_newer() -> None:
    token = parse_token("v3.0-17.5-204")
    assert str(token.without_dropped(8, {0})) == "v8.0-17"
    assert token.without_dropped(8, {0, 5}) == token.without_dropped(2, {0}) == token
