"""Tests for the linearizability checker, using handwritten histories and a brute-force reference checker."""

from __future__ import annotations

import random

import pytest

from quorate.checking.history import HistoryError, JsonValue, Operation
from quorate.checking.linearizability import CheckResult, Verdict, check
from quorate.checking.models import KV, LOCK, MODELS, QUEUE, REGISTER, Model
from tests.support.checking.brute_force_checker import is_linearizable, random_history
from tests.support.checking.history_builder import op, with_key
from tests.support.marks import soak

RANDOM_HISTORIES = 1500
"""Number of histories per model. A history of five operations takes about 0.1 ms."""

WRITES = [op(1, "write", 1, None, 0, 10), op(2, "write", 2, None, 20, 30)]
UNKNOWN_WRITE = op(2, "write", 2, None, 20, None)
"""A write whose outcome is unknown."""
ENQUEUES = [op(1, "enqueue", "a", None, 0, 10), op(1, "enqueue", "b", None, 20, 30)]

CASES: list[tuple[str, Model, list[Operation], bool]] = [
    ("an empty register", REGISTER, [op(1, "read", None, None, 0, 10)], True),
    ("a value that was never written", REGISTER, [op(1, "read", None, 1, 0, 10)], False),
    ("the latest value", REGISTER, [*WRITES, op(3, "read", None, 2, 40, 50)], True),
    ("a stale value", REGISTER, [*WRITES, op(3, "read", None, 1, 40, 50)], False),
    ("the old value during a write", REGISTER, [*WRITES, op(3, "read", None, 1, 25, 50)], True),
    (
        "new and then old during a write",
        REGISTER,
        [*WRITES[:1], op(2, "write", 2, 2, 20, 90), op(3, "read", None, 2, 30, 40), op(3, "read", None, 1, 50, 60)],
        False,
    ),
    ("an unknown write that happened", REGISTER, [WRITES[0], UNKNOWN_WRITE, op(3, "read", None, 2, 900, 910)], True),
    ("an unknown write that did not", REGISTER, [WRITES[0], UNKNOWN_WRITE, op(3, "read", None, 1, 900, 910)], True),
    (
        "an unknown write that happened late",
        REGISTER,
        [WRITES[0], UNKNOWN_WRITE, op(3, "read", None, 1, 40, 50), op(3, "read", None, 2, 60, 70)],
        True,
    ),
    (
        "an unknown write that happened twice",
        REGISTER,
        [
            WRITES[0],
            UNKNOWN_WRITE,
            op(3, "read", None, 2, 40, 50),
            op(3, "write", 3, None, 60, 70),
            op(3, "read", None, 2, 80, 90),
        ],
        False,
    ),
    ("an unknown write read before its invocation", REGISTER, [UNKNOWN_WRITE, op(3, "read", None, 2, 0, 10)], False),
    ("a cas that matches", REGISTER, [WRITES[0], op(3, "cas", [1, 5], True, 40, 50)], True),
    ("a cas that succeeds despite a mismatch", REGISTER, [WRITES[0], op(3, "cas", [2, 5], [2, 5], 40, 50)], False),
    ("a cas that correctly fails", REGISTER, [WRITES[0], op(3, "cas", [2, 5], False, 40, 50)], True),
    ("a cas that incorrectly fails", REGISTER, [WRITES[0], op(3, "cas", [1, 5], False, 40, 50)], False),
    ("true is not 1", REGISTER, [WRITES[0], op(3, "read", None, True, 40, 50)], False),
    ("1.0 is 1", REGISTER, [WRITES[0], op(3, "read", None, 1.0, 40, 50)], True),
    (
        "object equality ignores key order",
        REGISTER,
        [op(1, "write", {"a": 1, "b": [2]}, None, 0, 10), op(1, "read", None, {"b": [2], "a": 1}, 20, 30)],
        True,
    ),
    ("a key that was created once", KV, with_key([op(1, "cas", [None, "a"], True, 0, 10)]), True),
    (
        "a key that was created twice",
        KV,
        with_key([op(1, "cas", [None, "a"], True, 0, 10), op(2, "cas", [None, "b"], True, 0, 10)]),
        False,
    ),
    (
        "created, deleted, created",
        KV,
        with_key(
            [
                op(1, "cas", [None, "a"], True, 0, 90),
                op(2, "cas", [None, "b"], True, 0, 90),
                op(3, "delete", None, True, 0, 90),
            ]
        ),
        True,
    ),
    (
        "appends in real-time order",
        KV,
        with_key(
            [op(1, "append", "a", None, 0, 10), op(1, "append", "b", None, 20, 30), op(1, "get", None, "ab", 40, 50)]
        ),
        True,
    ),
    (
        "appends out of real-time order",
        KV,
        with_key(
            [op(1, "append", "a", None, 0, 10), op(1, "append", "b", None, 20, 30), op(1, "get", None, "ba", 40, 50)]
        ),
        False,
    ),
    ("delete of a missing key", KV, with_key([op(1, "delete", None, False, 0, 10)]), True),
    (
        "delete that misses an existing key",
        KV,
        with_key([op(1, "put", 1, None, 0, 10), op(1, "delete", None, False, 20, 30)]),
        False,
    ),
    (
        "keys are independent",
        KV,
        [*with_key([op(1, "put", 1, None, 0, 10)], "x"), *with_key([op(1, "get", None, None, 20, 30)], "y")],
        True,
    ),
    (
        "first in, first out",
        QUEUE,
        [*ENQUEUES, op(2, "dequeue", None, "a", 40, 50), op(2, "dequeue", None, "b", 60, 70)],
        True,
    ),
    (
        "last in, first out",
        QUEUE,
        [*ENQUEUES, op(2, "dequeue", None, "b", 40, 50), op(2, "dequeue", None, "a", 60, 70)],
        False,
    ),
    ("dequeued before it was enqueued", QUEUE, [*ENQUEUES, op(2, "dequeue", None, "b", 12, 18)], False),
    ("an empty queue", QUEUE, [op(1, "dequeue", None, None, 0, 5), op(2, "enqueue", 1, None, 4, 9)], True),
    ("a non-empty queue that seems empty", QUEUE, [*ENQUEUES, op(2, "dequeue", None, None, 40, 50)], False),
    (
        "an unknown dequeue that happened",
        QUEUE,
        [*ENQUEUES, op(2, "dequeue", None, None, 40, None), op(3, "dequeue", None, "b", 60, 70)],
        True,
    ),
    (
        "consecutive holders",
        LOCK,
        [op(1, "acquire", None, None, 0, 10), op(1, "release", None, None, 20, 40), op(2, "acquire", None, 7, 5, 50)],
        True,
    ),
    (
        "two concurrent holders",
        LOCK,
        [op(1, "acquire", None, None, 0, 10), op(2, "acquire", None, None, 20, 30)],
        False,
    ),
    (
        "release by a process that is not the holder",
        LOCK,
        [op(1, "acquire", None, None, 0, 9), op(2, "release", None, True, 20, 30)],
        False,
    ),
    ("a lock that was taken", LOCK, [op(1, "acquire", None, None, 0, 9), op(2, "acquire", None, False, 20, 30)], True),
    ("a free lock that seems taken", LOCK, [op(2, "acquire", None, False, 20, 30)], False),
    (
        "a lock that expired",
        LOCK,
        [
            op(1, "acquire", None, None, 0, 10),
            op(1, "release", None, None, 20, None),
            op(2, "acquire", None, None, 40, 50),
        ],
        True,
    ),
    (
        "an acquire with an unknown outcome",
        LOCK,
        [op(1, "acquire", None, None, 0, None), op(2, "acquire", None, None, 20, 30)],
        True,
    ),
]


@pytest.mark.parametrize(
    ("model", "operations", "valid"), [case[1:] for case in CASES], ids=[f"{case[1].name}: {case[0]}" for case in CASES]
)
def test_verdict_of_handwritten_history(model: Model, operations: list[Operation], valid: bool) -> None:
    result = check(operations, model)
    assert result.verdict is (Verdict.VALID if valid else Verdict.INVALID)
    assert bool(result.counterexample) is not valid
    backwards = check(operations[::-1], model)
    assert backwards.verdict is result.verdict


@pytest.mark.integration
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize(
    ("size", "histories"), [(5, RANDOM_HISTORIES // 5), (7, RANDOM_HISTORIES // 5), *soak((5, RANDOM_HISTORIES))]
)
def test_verdict_matches_brute_force_checker(name: str, size: int, histories: int) -> None:
    verdicts = set()
    for seed in range(histories):
        operations = random_history(random.Random(f"{size}/{seed}/{name}"), name, size)
        result = check(operations, MODELS[name])
        expected = is_linearizable(operations, name)
        assert result.verdict is (Verdict.VALID if expected else Verdict.INVALID), (seed, operations)
        if result.verdict is Verdict.INVALID:
            assert not is_linearizable(list(result.counterexample), name), (seed, operations)
        verdicts.add(expected)
    assert verdicts == {True, False}


# --- time --------------------------------------------------------------------------------------


def test_equal_timestamps_of_different_clients_are_concurrent() -> None:
    """The write returned at the time the read began, so either could have been first."""
    assert check([op(1, "write", 1, None, 0, 10), op(2, "read", None, None, 10, 20)], REGISTER).verdict is Verdict.VALID


def test_equal_timestamps_of_one_client_keep_program_order() -> None:
    operations = [op(1, "write", 1, None, 0, 10), op(1, "read", None, None, 10, 20)]
    assert check(operations, REGISTER).verdict is Verdict.INVALID


def test_zero_duration_operations_keep_program_order() -> None:
    instant = [op(1, "write", value, None, 0, 0) for value in (1, 2)]
    assert check([*instant, op(1, "read", None, 2, 0, 0)], REGISTER).verdict is Verdict.VALID
    assert check([*instant, op(1, "read", None, 1, 0, 0)], REGISTER).verdict is Verdict.INVALID


# --- the counterexample --------------------------------------------------------------------------


def write_read_pairs(count: int) -> list[Operation]:
    """Return writes of 0, 1, 2, ..., each followed by a read of that value."""
    operations = []
    for number in range(count):
        operations += [
            op(1, "write", number, None, 100 * number, 100 * number + 10),
            op(2, "read", None, number, 100 * number + 20, 100 * number + 30),
        ]
    return operations


def summarize(operations: tuple[Operation, ...]) -> list[tuple[str, JsonValue]]:
    return [(item.f, item.argument if item.f == "write" else item.result) for item in operations]


def test_counterexample_is_minimal_and_explains_stale_read() -> None:
    operations = [*write_read_pairs(30), op(3, "read", None, 17, 5000, 5010), *write_read_pairs(0)]
    result = check([*operations, op(3, "read", None, 29, 6000, 6010)], REGISTER)
    assert result.verdict is Verdict.INVALID
    # The counterexample has the write of 17, an operation that definitely came later, and the stale read.
    assert summarize(result.counterexample)[0] == ("write", 17)
    assert summarize(result.counterexample)[-1] == ("read", 17)
    assert len(result.counterexample) == 3
    assert result.stuck == (result.counterexample[-1],)
    assert result.order == result.counterexample[:2]
    assert result.state.startswith("the value is ")


def test_shrinking_does_not_create_violation_by_dropping_release() -> None:
    """Dropping the first release would make the first two acquires conflict, although they are valid."""
    valid_prefix = [
        op(1, "acquire", None, None, 0, 10),
        op(1, "release", None, None, 20, 30),
        op(2, "acquire", None, None, 40, 50),
        op(2, "release", None, None, 60, 70),
    ]
    result = check([*valid_prefix, op(3, "acquire", None, None, 80, 90), op(4, "acquire", None, None, 100, 110)], LOCK)
    assert [item.process for item in result.counterexample] == [3, 4]


def test_result_names_invalid_key() -> None:
    result = check([*with_key(KV_WRITES, "fine"), *with_key([op(9, "get", None, 7, 0, 9)], "torn")], KV)
    assert (result.verdict, result.key, result.keys, result.operations) == (Verdict.INVALID, "torn", 2, 3)


KV_WRITES = [op(1, "put", 1, None, 0, 10), op(2, "put", 2, None, 20, 30)]


# --- unknown outcomes and step limits ------------------------------------------------------------------------


def expensive_history(letters: int = 7) -> list[Operation]:
    """Return concurrent appends followed by a read that no order of them can explain."""
    appends = [op(number, "append", chr(ord("a") + number), None, 0, 10) for number in range(1, letters)]
    return with_key([op(0, "put", "", None, 0, 10), *appends, op(0, "get", None, "z", 20, 30)])


@pytest.mark.integration
def test_running_out_of_steps_is_undecided() -> None:
    limited: CheckResult = check(expensive_history(), KV, max_steps=1_000)
    assert (limited.verdict, limited.key, limited.counterexample) == (Verdict.UNDECIDED, "x", ())
    assert limited.steps <= 1_000 + len(expensive_history())
    assert check(expensive_history(), KV).verdict is Verdict.INVALID


def test_an_undecided_key_does_not_hide_an_invalid_one() -> None:
    other = with_key([op(20, "get", None, 7, 0, 9)], "y")
    result = check([*expensive_history(), *other], KV, max_steps=1_000)
    assert (result.verdict, result.key) == (Verdict.INVALID, "y")


@pytest.mark.integration
def test_many_unknown_outcomes_stay_within_step_budget() -> None:
    unknown_writes = [op(100 + number, "write", number % 5, None, number, None) for number in range(200)]
    history = [*write_read_pairs(50), *unknown_writes]
    assert check(history, REGISTER, max_steps=500_000).verdict is Verdict.VALID
    invalid_history = [*history, op(3, "read", None, "nobody wrote this", 99_000, 99_010)]
    assert check(invalid_history, REGISTER, max_steps=500_000).verdict is Verdict.INVALID


def test_concurrent_enqueues_stay_within_step_budget() -> None:
    """The order within each pair is only revealed by the dequeues at the end."""
    pairs = 40
    queue = [
        op(client, "enqueue", f"{pair}/{client}", None, 10 * pair, 10 * pair + 5)
        for pair in range(pairs)
        for client in (1, 2)
    ]
    dequeue_order = [f"{pair}/{client}" for pair in range(pairs) for client in random.Random(pair).sample((1, 2), 2)]
    queue += [
        op(3, "dequeue", None, item, 1000 + 10 * number, 1005 + 10 * number)
        for number, item in enumerate(dequeue_order)
    ]
    assert check(queue, QUEUE, max_steps=20_000).verdict is Verdict.VALID
    last = queue.pop()
    invalid_history = [*queue, op(3, "dequeue", None, "0/1", last.invoked_at, last.returned_at)]
    assert check(invalid_history, QUEUE, max_steps=20_000).verdict is Verdict.INVALID


@pytest.mark.integration
def test_step_count_is_deterministic() -> None:
    assert check(expensive_history(), KV).steps == check(expensive_history(), KV).steps


# --- malformed operations ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("model", "operation", "reason"),
    [
        (
            REGISTER,
            op(1, "get", None, None, 7, 9),
            '"get" is not an operation of the register model; expected one of: read, write, cas',
        ),
        (KV, op(1, "get", None, None, 7, 9), "get needs a key"),
        (REGISTER, op(1, "read", ["x", None], None, 7, 9), r"the argument of read is \[\"x\",null\]; it must be null"),
        (REGISTER, op(1, "cas", "ab", None, 7, 9), r"it must be an \[old, new\] pair"),
        (REGISTER, op(1, "cas", [1], None, 7, 9), r"it must be an \[old, new\] pair"),
        (
            REGISTER,
            op(1, "write", 1, 2, 7, 9),
            "the result of write 1 is 2; a successful operation must return null, true or its argument",
        ),
        (KV, with_key([op(1, "put", None, None, 7, 9)])[0], "must not be null"),
        (KV, with_key([op(1, "append", 5, None, 7, 9)])[0], "must be a string"),
        (QUEUE, op(1, "enqueue", None, None, 7, 9), "must not be null"),
        (LOCK, op(1, "acquire", 5, None, 7, 9), "must be null"),
        (REGISTER, op(1, "read", None, None, 7, 6), "read returned before it was invoked"),
    ],
)
def test_malformed_operation_is_rejected(model: Model, operation: Operation, reason: str) -> None:
    with pytest.raises(HistoryError, match=reason) as caught:
        check([operation], model)
    assert caught.value.line == 107


def test_overlapping_operations_of_one_process_are_rejected() -> None:
    with pytest.raises(
        HistoryError, match="line 120: process 1 invokes read while its write on line 100 may still be running"
    ):
        check([op(1, "write", 1, None, 0, None), op(1, "read", None, 1, 20, 30)], REGISTER)
