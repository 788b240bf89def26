"""Finding the members of a JSON document that msgspec would drop."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple, TypedDict

import msgspec
import pytest

from quorate.values.json_members import MemberChecker


@dataclass
class Line:
    sku: str = ""
    parts: tuple[Line, ...] = ()


class Options(TypedDict, total=False):
    gift: bool


class Card(msgspec.Struct, tag=1, rename="camel"):
    card_number: str = ""


class Cash(msgspec.Struct, tag=2):
    amount: int = 0


class Pair(NamedTuple):
    line: Line


def check(hint: Any, value: str) -> None:
    struct_type = msgspec.defstruct("Arguments", [("x", hint)], forbid_unknown_fields=True)
    data = f' {{"x": {value}}}'.encode()
    msgspec.json.decode(data, type=struct_type)
    MemberChecker(struct_type).check(data)


@pytest.mark.parametrize(
    ("hint", "valid", "invalid", "message"),
    [
        (Line, '{"sku": "a:b"}', '{"sk": "a"}', r"`sk` \(it takes sku, parts\) - at `\$.x`"),
        (Line | None, "null", '{"parts": [{}, {"a": 1}]}', r"`a` .* at `\$.x.parts\[1\]`"),
        (dict[str, list[Options]], '{"a": [{"gift": true}]}', '{"a": [{"gif": true}]}', r"`gif` .* `\$.x.a\[0\]`"),
        (Card | Cash, '{"type": 1, "cardNumber": ""}', '{"type": 2, "cardNumber": ""}', "`cardNumber`"),
        (tuple[int, Pair], '[1, [{"sku": ""}]]', '[1, [{"a": 1}]]', "`a`"),
        (Annotated[Line, msgspec.Meta(title="x")], "{}", '{"a": 1}', "`a`"),
        (Any, '[{"a": 1}, {"a": {"a": 2}}]', '[{"a": 1, "b": 2, "\\u0062": 3}]', "`b` more than once"),
    ],
)
def test_unknown_and_repeated_members_are_found(hint: Any, valid: str, invalid: str, message: str) -> None:
    check(hint, valid)
    with pytest.raises(msgspec.ValidationError, match=message):
        check(hint, invalid)
