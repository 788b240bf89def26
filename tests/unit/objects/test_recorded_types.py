"""Tests that a schema recorded under one Python version matches the same classes under another."""

from __future__ import annotations

import pytest

from quorate.objects.model.schema import Schema, StateSchema, has_type_changes, incompatible_changes


@pytest.mark.parametrize(
    ("before_3_14", "since_3_14", "is_changed"),
    [
        ("typing.Optional[int]", "int | None", False),
        ("typing.Optional[int]", "None | int", False),
        ("typing.Union[int, NoneType, str]", "int | None | str", False),
        ("dict[str, list[typing.Optional[app.Line]]]", "dict[str, list[app.Line | None]]", False),
        ("typing.Optional[Annotated[int, <Unit.KG: 1>]]", "Annotated[int, <Unit.KG: 1>] | None", False),
        ("typing.Optional[int]", "int", True),
        ("typing.Optional[int]", "str | None", True),
        ("typing.Optional[list[int]]", "list[int | None]", True),
        ("typing.Optional[Annotated[int, <Unit.KG: 1>]]", "Annotated[int, <Unit.KG: 2>] | None", True),
        ("int at position 0", "int at position 1", True),
    ],
)
def test_spelling_of_a_union_is_not_a_change(before_3_14: str, since_3_14: str, is_changed: bool) -> None:
    old, new = (StateSchema("Cart", 1, {"line": text}) for text in (before_3_14, since_3_14))
    assert has_type_changes(old, new) == is_changed
    assert any(incompatible_changes(Schema("", {"cart": old}, ()), Schema("", {"cart": new}, ()))) == is_changed
