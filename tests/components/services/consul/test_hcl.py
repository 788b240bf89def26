"""The HCL 1 parser, and the ACL rules that are read with it."""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.steps import run_to_completion
from quorate.services.consul import hcl
from quorate.services.consul.acl.permissions import RuleAuthorizer
from quorate.services.consul.acl.rules import RulesError, parse_rules
from quorate.services.consul.hcl import HclError, Item
from quorate.services.consul.store.acl_rows import MANAGEMENT_POLICY
from tests.support.consul.policies import DENY_SECRET, INVALID, LOSING_INPUT


def parse(source: str) -> hcl.Object:
    return run_to_completion(hcl.parse(source))


def test_both_forms_give_the_same_items() -> None:
    expected = tuple(Item(("service", "web"), (Item(("port",), port, 1),), 1) for port in (80, 81))
    assert parse('service "web" { port = 80 } service web { port = 81 }') == expected
    assert parse('{"service": [{"web": {"port": 80}}, {"web": {"port": 81}}]}') == expected


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("[-1, 0x1f, 017, 1.5e1, true, [false]]", [-1, 31, 15, 15.0, True, [False]]),
        ('"\\t\\"\\303\\xa9${a("\\n")}\\n"', '\t"é${a("\\n")}\n'),
        ("<<A\n a\n\nA\n", " a\n\n"),
        ("<<-A\n   a\n  b\n  A\n", " a\nb\n"),
        ("<<-A\n   a\n b\n  A\n", "   a\n b\n"),
    ],
)
def test_literals(text: str, value: object) -> None:
    assert parse(f"\nx = {text}") == ((("x",), value, 2),)


@given(st.text())
def test_json_strings_keep_their_text(text: str) -> None:
    assert parse(json.dumps({"x": text}))[0].value == text


@given(st.sampled_from(DENY_SECRET), st.integers(0, 150), st.integers(0, 3), st.text('{}[]"\\$<-=:,/*#0\n', max_size=3))
def test_damaged_policy_raises_only_rules_errors(source: str, start: int, length: int, replacement: str) -> None:
    with contextlib.suppress(RulesError):
        run_to_completion(parse_rules(source[:start] + replacement + source[start + length :]))


@pytest.mark.parametrize("source", ["x = " + "[" * 5000, "x {" * 5000, '{"x":' * 5000])
def test_nesting_is_limited(source: str) -> None:
    with pytest.raises(HclError, match="at most 32 deep"):
        parse(source)


def test_error_names_the_line() -> None:
    with pytest.raises(HclError, match=r"line 3: expected a quoted string, .* found 'read'"):
        parse('/*\n*/ key "a" {\n policy = read }')


@pytest.mark.parametrize("source", DENY_SECRET)
def test_policy_keeps_all_rules(source: str) -> None:
    authorizer = RuleAuthorizer(run_to_completion(parse_rules(source)), allows_by_default=False)
    assert authorizer.allows("key", "other", "write")
    assert not authorizer.allows("key", "secret", "read")


@pytest.mark.parametrize("source", INVALID + LOSING_INPUT)
def test_policy_is_refused(source: str) -> None:
    with pytest.raises(RulesError):
        run_to_completion(parse_rules(source))


def test_management_policy_has_the_rules_of_its_source() -> None:
    assert set(run_to_completion(parse_rules(MANAGEMENT_POLICY.source))) == set(MANAGEMENT_POLICY.rules)
