"""Filter expressions, with results that were observed on the real server."""

from __future__ import annotations

import contextlib
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.consul.filters import SERVICE, SERVICE_HEALTH, FilterError, compile_filter, compile_pattern

WEB = {"Service": "web", "Tags": ["a", "b"], "Meta": {"k": "v"}, "Port": 80, "EnableTagOverride": False}


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ('Meta["k"] == v', True),
        ('Meta.x == ""', False),
        ("Meta.x != a", True),
        ("a not in Meta.x", True),
        ('Meta.x matches ".*"', True),
        ("k in Meta", True),
        ("we in Service", True),
        ("Tags not contains a", False),
        ("Tags is not empty", True),
        ('Port == "80"', True),
        ("Service == web.x", False),
        ("Service matches `^w\\w+$`", True),
        ("TaggedAddresses.lan.Port == 0", False),
        ("EnableTagOverride == false", True),
        ("Port == 80 or Port == 1 and Port == 2", True),
        ("(Port == 80 or Port == 1) and Port == 2", False),
        ("not Port == 1 and Port == 2", False),
    ],
)
def test_expression_is_evaluated(expression: str, expected: bool) -> None:
    assert compile_filter(expression, SERVICE)(WEB) is expected


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("service == web", 'Selector "service" is not valid'),
        ("Meta.k.z == 1", 'Selector "Meta.k.z" is not valid'),
        ("Tags == a", 'Invalid match operator "Equal" for selector "Tags"'),
        ("Service is empty", 'Invalid match operator "Is Empty"'),
        ("Port == x", 'Failed to coerce value "x" for selector "Port"'),
        ('Service matches "("', "Failed to compile regular expression"),
        ("Service == web-x", "no match found"),
        ("Port == 1 Port", "no match found"),
        ("(" * 2000, "more than 64 terms"),
        ("x" * 5000, "the limit is 4096"),
        ("Service matches `.{900}`", "instructions|too large"),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_expression_is_refused(expression: str, message: str) -> None:
    with pytest.raises(FilterError, match=message):
        compile_filter(expression, SERVICE)


def test_selector_through_a_list_matches_any_element() -> None:
    item = {"Checks": [{"Status": "passing"}, {"Status": "critical"}]}
    assert compile_filter("Checks.Status == passing and Checks.Status != passing", SERVICE_HEALTH)(item)
    assert not compile_filter("Checks.Status == warning", SERVICE_HEALTH)(item)


def test_regular_expression_does_not_backtrack() -> None:
    assert not compile_filter("Service matches `^(a+)+$`", SERVICE)({"Service": "a" * 5000 + "!"})


def test_work_of_regular_expressions_is_bounded_for_each_item() -> None:
    matches = compile_filter("Service matches `a[ab]{400}c`", SERVICE)
    assert not any(matches({"Service": "a" * 1000}) for _ in range(10))
    with pytest.raises(FilterError, match="too large"):
        matches({"Service": "a" * 10_000})


WORDS = 'Meta Tags Port Service . [ ] ( ) == != not in is empty and or matches contains "k" `(` 1 -1.5 "\\ud800"'


@given(st.lists(st.sampled_from(WORDS.split()), max_size=7))
def test_any_input_gives_a_result_or_a_filter_error(words: list[str]) -> None:
    with contextlib.suppress(FilterError):
        compile_filter(" ".join(words), SERVICE)(WEB)


def test_only_regular_expressions_need_re2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "re2", None)
    assert compile_filter("Service == web and a in Tags", SERVICE)(WEB)
    with pytest.raises(FilterError, match=r"need google-re2.*pip install"):
        compile_filter("Service matches web", SERVICE)
    assert [compile_pattern(name)("my-web-1") for name in ("", "web-1", "db")] == [True, True, False]
    with pytest.raises(FilterError, match="need google-re2"):
        compile_pattern("web.1")
