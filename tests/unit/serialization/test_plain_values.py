"""A migration that changes nothing returns the same state, for every supported declaration."""

from __future__ import annotations

from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.objects.model.reflection import _has_other_keys, types_in
from quorate.serialization.codec import Codec
from quorate.serialization.plain_values import PlainState
from tests.support.codec_values import Case, declarations, same

of_objects = declarations.filter(lambda case: not any(map(_has_other_keys, types_in([case[0]]))))
"""Objects allow only those dict keys that have a JSON form."""


def is_plain(value: Any) -> bool:
    if type(value) in (list, dict):
        return all(map(is_plain, [*value, *value.values()] if type(value) is dict else value))
    return type(value) in (type(None), bool, int, float, str, bytes)


@settings(max_examples=30, suppress_health_check=[HealthCheck.too_slow])
@given(of_objects, of_objects, st.data())
def test_unchanged_state_is_plain_and_comes_back_as_it_was(first: Case, second: Case, data: st.DataObject) -> None:
    value = data.draw(second[1])
    fields = {"first": data.draw(first[1]), "second": value, "again": value}
    codec = Codec({"first": first[0], "second": second[0], "again": second[0]}, "")
    state = PlainState(*codec.encode_to_migrate(fields))
    assert is_plain(state.fields)
    assert same(codec.decode_migrated(state), fields)
