"""Tests for the order in which the `Scheduler` runs jobs, and for its budget, using a fake clock."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import pytest

from quorate.common.runtime.scheduler import INLINE_SHARE_S, SHARES_S, TURN_S, Priority, Scheduler, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps


class Loop:
    """An event loop whose clock advances only when a step says so."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.ready: list[Callable[[], None]] = []
        self.scheduler = Scheduler(lambda: self.now_s, self.ready.append)
        self.log: list[object] = []

    def iterate(self) -> None:
        for _ in range(len(self.ready)):
            self.ready.pop(0)()

    def steps(self, name: object, count: int = 10**9, step_s: float = TURN_S * 1.01, work: int = 0) -> Steps[object]:
        for _ in range(count):
            self.log.append(name)
            self.now_s += step_s
            yield work
        return name


def test_classes_run_in_order_and_each_gets_its_share() -> None:
    loop = Loop()
    for priority in reversed(Priority):
        for _ in range(100):
            loop.scheduler.spawn(loop.steps(priority), priority)
    assert not loop.log
    loop.iterate()
    assert loop.log == [priority for priority in Priority for _ in range(round(SHARES_S[priority] / TURN_S))]
    assert [queue.busy_s for queue in loop.scheduler.queues] == pytest.approx(SHARES_S, rel=0.02)
    assert [queue.job_count for queue in loop.scheduler.queues] == [100] * 4


def test_slow_steps_do_not_starve_lower_classes() -> None:
    loop = Loop()
    loop.scheduler.spawn(loop.steps("slow", step_s=1), Priority.CONTROL)
    loop.scheduler.spawn(loop.steps("low", 1), Priority.BACKGROUND)
    loop.iterate()
    assert loop.log == ["slow", "low"]


def test_bulk_class_rests_after_a_long_step_while_the_others_run() -> None:
    loop, timers = Loop(), list[tuple[float, Callable[[], None]]]()
    scheduler = Scheduler(lambda: loop.now_s, loop.ready.append, lambda *timer: timers.append(timer))
    scheduler.spawn(loop.steps("long", 2, step_s=0.01), Priority.BULK)
    loop.iterate()
    assert not loop.ready
    scheduler.spawn(loop.steps("small", 1), Priority.FOREGROUND)
    loop.iterate()
    [(delay_s, end_rest)] = timers
    assert loop.log == ["long", "small"] and delay_s == pytest.approx(0.01)
    end_rest()
    loop.iterate()
    assert loop.log == ["long", "small", "long"]


def test_flow_with_many_jobs_gets_no_more_turns() -> None:
    loop = Loop()
    for flow in ["greedy"] * 50 + ["modest"]:
        loop.scheduler.spawn(loop.steps(flow), Priority.BULK, flow)
    for _ in range(10):
        loop.iterate()
    assert Counter(loop.log) == {"greedy": 40, "modest": 40}


def test_flow_of_short_jobs_gets_as_much_time_as_one_with_long_steps() -> None:
    loop = Loop()
    loop.scheduler.spawn(loop.steps("long", step_s=1e-3), Priority.BULK)
    for _ in range(1_000):
        loop.scheduler.spawn(loop.steps("short", 1, step_s=5e-5), Priority.BULK, "short")
    for _ in range(20):
        loop.iterate()
    counts = Counter(loop.log)
    assert counts["short"] == pytest.approx(20 * counts["long"], rel=0.1)


def test_one_stalled_step_does_not_suspend_its_flow_for_long() -> None:
    loop = Loop()
    loop.scheduler.spawn(loop.steps("stalled", 2, step_s=1), Priority.BULK)
    loop.scheduler.spawn(loop.steps("other"), Priority.BULK)
    for _ in range(3):
        loop.iterate()
    assert loop.log.count("stalled") == 2


@pytest.mark.parametrize("work", [0, 1, TURN_WORK])
def test_budget_runs_out_while_the_clock_stands_still(work: int) -> None:
    loop = Loop()
    loop.scheduler.spawn(loop.steps("job", step_s=0, work=work), Priority.BULK)
    loop.iterate()
    assert 1_500 <= len(loop.log) * max(work, 1) <= 2_500


def test_exception_is_raised_and_other_jobs_continue() -> None:
    def fail() -> Steps[None]:
        yield 1
        raise KeyError("bug")

    loop = Loop()
    failed = loop.scheduler.spawn(fail(), Priority.BULK, "flow")
    loop.scheduler.spawn(loop.steps("other", 20), Priority.BULK, "flow")
    loop.iterate()
    with pytest.raises(KeyError):
        loop.iterate()
    while loop.ready:
        loop.iterate()
    assert failed.is_done and len(loop.log) == 20
    assert not any(queue.job_count or queue.flows for queue in loop.scheduler.queues)


def test_worker_runs_once_however_often_it_is_woken() -> None:
    def drain() -> Steps[None]:
        yield from loop.steps("work", 1)

    loop = Loop()
    worker = Worker(loop.scheduler, Priority.BULK, drain)
    for expected_count in (1, 2):
        worker.wake()
        worker.wake()
        loop.iterate()
        assert len(loop.log) == expected_count
    worker.wake()
    worker.cancel()
    loop.iterate()
    assert len(loop.log) == 2 and not loop.ready


def test_inline_share_is_renewed_once_per_iteration() -> None:
    loop = Loop()
    assert loop.scheduler.has_time()
    loop.now_s += INLINE_SHARE_S
    assert not loop.scheduler.has_time()
    loop.iterate()
    assert loop.scheduler.has_time()
    assert not loop.scheduler.has_time(5_000), "work counts although the clock stands still"
    loop.iterate()
    assert loop.scheduler.has_time()
    loop.iterate()
    assert loop.scheduler.has_time() and not loop.ready, "a lone request must not cost an extra iteration"


def test_future_gets_the_result_and_cancels_the_job() -> None:
    async def scenario() -> None:
        loop, scheduler = Loop(), Scheduler()
        scheduler.run(loop.steps("cancelled"), Priority.BULK).cancel()
        assert await scheduler.run(loop.steps("result", 2), Priority.BULK) == "result"
        assert loop.log == ["result"] * 2
        with pytest.raises(ZeroDivisionError):
            await scheduler.run((1 // n for n in (1, 0)), Priority.BULK)

    asyncio.run(scenario())


def test_coroutines_resume_a_few_per_iteration() -> None:
    async def scenario() -> None:
        loop = Loop()
        turns = [loop.scheduler.turn(Priority.BULK, work=1_000) for _ in range(7)]
        turns.pop(0).cancel()
        for resumed_count in (2, 4, 6):
            loop.iterate()
            assert sum(turn.done() for turn in turns) == resumed_count

    asyncio.run(scenario())
