"""Who comes next where a process of user code has much to do."""

from __future__ import annotations

from itertools import count

from quorate.objects.protocol.messages import Call, Calls, ObjectName, Run
from quorate.services.objects.workers.fair_queue import BUSY_S, MAX_METHODS, Ration

numbers = count(1)


def calls(method: str, arguments: bytes = b"{}") -> Calls:
    return Calls(next(numbers), ObjectName("thing", "a"), 0, None, (Call(method, arguments),))


def learn(ration: Ration, method: str, took_s: float) -> None:
    work = calls(method)
    assert ration.add(work)
    ration.answered(work.work, took_s)


def test_a_process_gets_little_at_a_time() -> None:
    ration = Ration()
    new = [calls("add") for _ in range(3)]
    assert [ration.add(work) for work in new] == [True, False, False], "nobody knows how long it takes"
    ration.answered(new[0].work, BUSY_S / 10)
    assert [ration.next(), ration.next(), ration.next()] == [new[1], new[2], None]
    assert [ration.add(calls("add")) for _ in range(10)] == [True] * 8 + [False] * 2


def test_each_method_has_the_same_time() -> None:
    ration = Ration()
    learn(ration, "slow", 0.1)
    learn(ration, "quick", 0.001)
    slow, quick = [calls("slow") for _ in range(10)], [calls("quick") for _ in range(300)]
    assert [work for work in (*slow, *quick) if ration.add(work)] == slow[:1]
    order: list[str] = []
    ration.answered(slow[0].work, 0.1)
    while (work := ration.next()) is not None:
        assert isinstance(work, Calls)
        order.append(work.calls[0].method)
        ration.answered(work.work, 0.1 if order[-1] == "slow" else 0.001)
    assert len(order) == 309
    first, second, *_ = (place for place, name in enumerate(order) if name == "slow")
    assert 90 <= first <= 110 and 90 <= second - first <= 110


def test_who_was_silent_gets_no_more_than_others_for_it() -> None:
    ration = Ration()
    learn(ration, "new", 0.01)
    for _ in range(100):
        learn(ration, "old", 0.01)
    old, new = [calls("old") for _ in range(10)], [calls("new") for _ in range(10)]
    given = [work for pair in zip(old, new, strict=True) for work in pair if ration.add(work)]
    while given:
        ration.answered(given[-1].work, 0.01)
        work = ration.next()
        if work is None:
            break
        assert isinstance(work, Calls)
        given.append(work)
    assert abs(sum(work in new for work in given[:10]) - 5) <= 1


def test_names_that_somebody_makes_up_are_forgotten() -> None:
    ration = Ration()
    for number in range(2 * MAX_METHODS):
        learn(ration, f"no-{number}", 0.001)
    assert len(ration._methods) <= MAX_METHODS


def test_much_data_is_much_work() -> None:
    ration = Ration()
    learn(ration, "take", 0.0001)
    assert [ration.add(calls("take", bytes(1 << 20))) for _ in range(3)] == [True, False, False]
    ration = Ration()
    work = calls("grow")
    assert ration.add(work)
    ration.answered(work.work, 0.0001, 1 << 20)
    assert [ration.add(calls("grow")) for _ in range(2)] == [True, False]


def test_transactions_mostly_wait_and_hold_nobody_up() -> None:
    ration = Ration()
    assert all(ration.add(Run(next(numbers), "wait", b"{}")) for _ in range(1000))
    assert ration.add(calls("light"))
