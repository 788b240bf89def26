"""Tests for reading Jepsen's history.edn, including the errors for invalid files."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.checking.edn import read_forms
from quorate.checking.history import HistoryError, JsonValue, Operation
from quorate.checking.jepsen import read_jepsen

EVENTS = """\
{:process :nemesis, :type :info, :f :start, :value nil, :time 5, :index 0}
{:process 0, :type :invoke, :f :write, :value 3, :time 90, :index 1}
#jepsen.history.Op{:index 2, :time 80, :type :invoke, :process 1, :f :cas, :value [3 4]}
{:process 0, :type :ok, :f :write, :value 3, :time 100, :index 3} ; done
#_ {:process 9}
{:type :invoke, :f :read, :value nil, :process 0}
{:type :info, :f :cas, :value [3 4], :process 1, :error :timeout, :exception {:via [{:at (1 2 #{3})}]}}
{:type :ok, :f :read, :value 3, :process 0}
{:type :invoke, :f :write, :value "a\\u00e4\\n\\"", :process 5}
{:type :fail, :f :write, :value "a\\u00e4\\n\\"", :process 5, :error [:net "x"]}
"""
OPERATIONS = [
    Operation(0, "write", None, 3, 3, 1, 3, 2),
    Operation(1, "cas", None, [3, 4], None, 2, None, 3),
    Operation(0, "read", None, None, 3, 4, 6, 6),
]


@pytest.mark.parametrize("text", [EVENTS, f"[{EVENTS}]", f"({EVENTS})"])
def test_history_can_be_bare_vector_or_list(text: str) -> None:
    assert read_jepsen(text) == OPERATIONS


def test_independent_mode_splits_key_and_value() -> None:
    text = """\
[{:process 0, :type :invoke, :f :read, :value [7 nil]}
 {:process 1, :type :invoke, :f :cas, :value ["k" [1 2]]}
 {:process 0, :type :ok, :f :read, :value [7 1]}
 {:process 1, :type :info, :f :cas, :value nil}]"""
    assert read_jepsen(text, independent=True) == [
        Operation(0, "read", "7", None, 1, 0, 2, 1),
        Operation(1, "cas", "k", [1, 2], None, 1, None, 2),
    ]


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("nil true false", [None, True, False]),
        ("1 -2 +3 4N 1.5 -2.5e3 1M", [1, -2, 3, 4, 1.5, -2500.0, 1]),
        (':key :a/b symbol "text" \\a \\newline \\space', [":key", ":a/b", "symbol", "text", "a", "\n", " "]),
        ('"two\nlines" "\\ud83d\\ude00"', ["two\nlines", "\U0001f600"]),
        ("{:a 1, 2 [3 (4)]} {}", [{":a": 1, "#2": [3, [4]]}, {}]),
        ('#{2 1} #inst "2026-01-01" #_ #_ 5 6 {#_ :a :b 1}', [[1, 2], "2026-01-01", {":b": 1}]),
        ("[1 #_ 2 3]", [1, 3]),
        ("\\u00e9 \\é \\u \\tab \\(", ["é", "é", "u", "\t", "("]),
        ("1.5M 1.50M 2.00M 1e3M -0.0M", [1.5, 1.5, 2, 1000, 0]),
        ("0.1M 0.10M 0.1", ["0.1M", "0.1M", 0.1]),
        ("12345678901234567890.123M", ["12345678901234567890.123M"]),
        ("##Inf ##-Inf ##NaN", ["##Inf", "##-Inf", "##NaN"]),
        ("^:m [1] ^{:line 3} {:a ^String b} #^:m 2 #_ ^:m 3 4", [[1], {":a": "b"}, 2, 4]),
        ("#:a{:b 1, :_/c 2, :d/e 3, f 4} #:a.b {:c 1}", [{":a/b": 1, ":c": 2, ":d/e": 3, "f": 4}, {":a.b/c": 1}]),
        ('{"1" 2 1 3}', [{"1": 2, "#1": 3}]),
        ("{{:b 1 :a 2} 3} #{{:b 1 :a 2} 3}", [{'#{":a": 2, ":b": 1}': 3}, [3, {":b": 1, ":a": 2}]]),
    ],
)
def test_edn_is_converted_to_json_values(text: str, values: list[JsonValue]) -> None:
    assert [form.value for form in read_forms(text)] == values


@pytest.mark.parametrize(
    ("text", "line", "reason"),
    [
        ("#_ " * 5000, 1, "unexpected end of input after #_"),
        ("#_ #_ [" * 5000, 1, "nested more than 100 levels deep"),
        ("", 1, "no client events"),
        ("{:process :nemesis, :type :info}", 1, "no client events"),
        ("\n\n5", 3, "an event must be a map, not 5"),
        ("\n{:process 0, :f :read}", 2, ":type is missing"),
        ("{:type :invoke, :f :read}", 1, ":process is missing"),
        ("{:type :invoke, :process 0}", 1, ":f is missing"),
        ("{:type :invoke, :process 1.5, :f :read}", 1, ":process is 1.5, not an integer, a string or a keyword"),
        ("{:type :begin, :process 0, :f :read}", 1, ':type is ":begin", not one of :invoke, :ok'),
        ("{:type :invoke, :process 0, :f 7}", 1, ":f is 7, not a keyword"),
        ("\n{:type :ok, :process 0, :f :read}", 2, "ok event for process 0, which has no pending invocation"),
        ("\n{:type :invoke", 2, "{ is never closed"),
        ("[{:type\n:invoke]", 2, "] does not match the { on line 1"),
        ("\n[", 2, r"\[ is never closed"),
        ("\n}", 2, "unexpected }"),
        ("{:a}", 1, "the last key of a map has no value"),
        ("\n{:a 1 :a 2}", 2, "duplicate map key :a"),
        ("#:a 5", 1, "#:a is not followed by a map"),
        ("##Foo", 1, "unexpected ##Foo"),
        ("^:m", 1, r"unexpected end of input after \^"),
        ("\\ud83d", 1, "unpaired surrogate"),
        ("1e99999999999999999999M", 1, "out of range"),
        ("{:a #tag}", 1, "unexpected }"),
        ("\n#_", 2, "unexpected end of input after #_"),
        ('"never closed', 1, "invalid EDN"),
        ('"\\q"', 1, "unknown escape"),
        ('"\\ud83d"', 1, "unpaired surrogate"),
        ("1e999", 1, "out of range"),
        ("1" * 5000, 1, "more than 1000 digits"),
        ("{:a " + "[" * 5000, 1, "nested more than 100 levels deep"),
    ],
)
def test_invalid_history_error_has_reason_and_line(text: str, line: int, reason: str) -> None:
    with pytest.raises(HistoryError, match=reason) as caught:
        read_jepsen(text)
    assert caught.value.line == line


def test_process_can_be_a_string() -> None:
    """Such a process must not be mistaken for the nemesis, whose events are skipped."""
    text = '{:type :invoke, :f :read, :process "c1"} {:type :ok, :f :read, :value 2, :process "c1"}'
    assert read_jepsen(text) == [Operation("c1", "read", None, None, 2, 0, 1, 1)]


def test_independent_mode_rejects_non_pair_value() -> None:
    with pytest.raises(HistoryError, match=r"line 1: :value is 5, not a \[key value\] pair"):
        read_jepsen("{:type :invoke, :process 0, :f :write, :value 5}", independent=True)


TOKENS = st.sampled_from(
    [
        "{",
        "}",
        "[",
        "]",
        "(",
        ")",
        "#{",
        "#_",
        "#a",
        "^",
        "##NaN",
        "#:n",
        ":type",
        ":invoke",
        ":ok",
        ":process",
        ":f",
        ":value",
        ":key",
        "0",
        "1",
        "nil",
        "true",
        ":read",
        '"x"',
        '"',
        "\\",
        "\\a",
        ";",
        "\n",
        ",",
        "1e9",
        "-",
        "#",
        "\ud800",
    ]
)


@settings(deadline=None)  # a slow machine must not fail the test
@given(st.lists(TOKENS | st.text(max_size=3), max_size=30), st.booleans())
def test_arbitrary_text_is_parsed_or_rejected(tokens: list[str], independent: bool) -> None:
    try:
        read_jepsen(" ".join(tokens), independent)
    except HistoryError as error:
        assert error.reason


@settings(deadline=None)  # a slow machine must not fail the test
@given(
    st.lists(
        st.fixed_dictionaries(
            {},
            optional={
                ":type": st.sampled_from([":invoke", ":ok", ":info", ":fail", "5"]),
                ":process": st.sampled_from(["0", "1", ":nemesis", "nil", "true"]),
                ":f": st.sampled_from([":read", ":write", "nil", "7"]),
                ":value": st.sampled_from(["nil", "1", "[1 2]", "[1 [2 3]]", "[[] 2]", "{}", '"ab"']),
                ":key": st.sampled_from(["nil", "1", "[1]", "true"]),
            },
        ),
        max_size=6,
    ),
    st.booleans(),
)
def test_arbitrary_events_are_parsed_or_rejected(events: list[dict[str, str]], independent: bool) -> None:
    text = "\n".join("{" + " ".join(f"{name} {value}" for name, value in event.items()) + "}" for event in events)
    try:
        read_jepsen(text, independent)
    except HistoryError as error:
        assert error.reason
