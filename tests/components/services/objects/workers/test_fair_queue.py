"""Tests for `FairQueue`, which decides the order in which a busy worker process receives work."""

from __future__ import annotations

from itertools import count

import pytest

from quorate.objects.protocol.messages import Call, CallBatch, ObjectName, RunTransaction
from quorate.services.objects.workers.fair_queue import MAX_BACKLOG_S, MAX_METHODS, FairQueue, method_name

work_ids = count(1)


def make_batch(method: str, arguments: bytes = b"{}") -> CallBatch:
    return CallBatch(next(work_ids), ObjectName("thing", "a"), 0, None, (Call(method, arguments),))


def record_duration(queue: FairQueue, method: str, duration_s: float) -> None:
    work = make_batch(method)
    assert queue.add(work)
    queue.complete(work.work_id, duration_s)


@pytest.mark.integration
def test_backlog_of_a_worker_process_is_bounded() -> None:
    queue = FairQueue()
    new = [make_batch("add") for _ in range(3)]
    assert [queue.add(work) for work in new] == [True, False, False], "the method's duration is not known yet"
    queue.complete(new[0].work_id, MAX_BACKLOG_S / 10)
    assert [queue.pop(), queue.pop(), queue.pop()] == [new[1], new[2], None]
    assert [queue.add(make_batch("add")) for _ in range(10)] == [True] * 8 + [False] * 2


def test_methods_get_equal_execution_time() -> None:
    queue = FairQueue()
    record_duration(queue, "slow", 0.1)
    record_duration(queue, "quick", 0.001)
    slow, quick = [make_batch("slow") for _ in range(10)], [make_batch("quick") for _ in range(300)]
    assert [work for work in (*slow, *quick) if queue.add(work)] == slow[:1]
    order: list[str] = []
    queue.complete(slow[0].work_id, 0.1)
    while (work := queue.pop()) is not None:
        assert isinstance(work, CallBatch)
        order.append(method_name(work)[1])
        queue.complete(work.work_id, 0.1 if order[-1] == "slow" else 0.001)
    assert len(order) == 309
    first, second, *_ = (index for index, name in enumerate(order) if name == "slow")
    assert 90 <= first <= 110 and 90 <= second - first <= 110


def test_idle_method_does_not_accumulate_credit() -> None:
    queue = FairQueue()
    record_duration(queue, "new", 0.01)
    for _ in range(100):
        record_duration(queue, "old", 0.01)
    old, new = [make_batch("old") for _ in range(10)], [make_batch("new") for _ in range(10)]
    dispatched = [work for pair in zip(old, new, strict=True) for work in pair if queue.add(work)]
    while dispatched:
        queue.complete(dispatched[-1].work_id, 0.01)
        work = queue.pop()
        if work is None:
            break
        assert isinstance(work, CallBatch)
        dispatched.append(work)
    assert abs(sum(work in new for work in dispatched[:10]) - 5) <= 1


def test_number_of_tracked_methods_is_bounded() -> None:
    queue = FairQueue()
    for number in range(2 * MAX_METHODS):
        record_duration(queue, f"no-{number}", 0.001)
    assert len(queue._methods) <= MAX_METHODS


def test_large_arguments_and_results_count_as_work() -> None:
    queue = FairQueue()
    record_duration(queue, "take", 0.0001)
    assert [queue.add(make_batch("take", bytes(1 << 20))) for _ in range(3)] == [True, False, False]
    queue = FairQueue()
    work = make_batch("grow")
    assert queue.add(work)
    queue.complete(work.work_id, 0.0001, 1 << 20)
    assert [queue.add(make_batch("grow")) for _ in range(2)] == [True, False]


def test_transactions_do_not_count_towards_the_backlog() -> None:
    queue = FairQueue()
    assert all(queue.add(RunTransaction(next(work_ids), "wait", b"{}")) for _ in range(1000))
    assert queue.add(make_batch("light"))
