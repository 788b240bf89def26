"""Tests that a migration that changes nothing preserves the state, for every supported type declaration."""

from __future__ import annotations

from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.objects.model.declarations import has_non_json_keys, walk_types
from quorate.values.codec import AttributesCodec
from quorate.values.plain_values import CLASS_MEMBER, PlainState
from tests.support.codec_values import Case, annotation_cases, is_same_value

object_declarations = annotation_cases.filter(lambda case: not any(map(has_non_json_keys, walk_types([case[0]]))))
"""The declarations that objects support: their dict keys must be representable in JSON."""


def is_plain(value: Any) -> bool:
    if type(value) in (list, dict):
        return all(map(is_plain, [*value, *value.values()] if type(value) is dict else value))
    return type(value) in (type(None), bool, int, float, str, bytes) or value == CLASS_MEMBER  # a `str` subclass


@settings(suppress_health_check=[HealthCheck.too_slow])
@given(object_declarations, object_declarations, st.data())
def test_unchanged_state_is_plain_and_round_trips(first: Case, second: Case, data: st.DataObject) -> None:
    value = data.draw(second[1])
    fields = {"first": data.draw(first[1]), "second": value, "again": value}
    codec = AttributesCodec({"first": first[0], "second": second[0], "again": second[0]}, "")
    state = PlainState(*codec.encode_for_migration(fields))
    assert is_plain(state.fields)
    assert is_same_value(codec.decode_migrated(state), fields)
