"""Tests that asyncio, uvloop and the simulated loop behave the same, so that no code depends on a difference.

Where the two real loops differ, a test says so and checks only what both guarantee. See test_connection_conformance.py
for connections, test_stream_conformance.py for streams, and test_scheduler.py for features that the simulated loop does
not support.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import threading
from typing import Any

import pytest
import uvloop

from tests.support.event_loops import LoopFactory, is_simulated, is_uvloop, on_every_loop, run

VARIABLE: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="default")


async def run_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


# --- callbacks -------------------------------------------------------------------------------


@on_every_loop
def test_callbacks_run_in_order_and_nested_ones_in_next_iteration(build: LoopFactory) -> None:
    async def main() -> None:
        loop, order = asyncio.get_running_loop(), list[str]()

        def first() -> None:
            order.append("first")
            loop.call_soon(order.append, "next iteration")

        loop.call_soon(first)
        loop.call_soon(order.append, "second")
        loop.call_soon_threadsafe(order.append, "third")
        assert order == []
        await run_iterations(1)
        assert order == ["first", "second", "third"]
        await run_iterations(1)
        assert order == ["first", "second", "third", "next iteration"]

    run(build, main())


@on_every_loop
def test_tasks_are_scheduled_round_robin(build: LoopFactory) -> None:
    async def main() -> None:
        order = list[str]()

        async def count(name: str) -> None:
            for number in range(3):
                order.append(f"{name}{number}")
                await asyncio.sleep(0)

        await asyncio.gather(count("a"), count("b"))
        assert order == ["a0", "b0", "a1", "b1", "a2", "b2"]

    run(build, main())


@on_every_loop
def test_timers_run_in_deadline_order_unless_cancelled(build: LoopFactory) -> None:
    async def main() -> None:
        loop, order = asyncio.get_running_loop(), list[str]()
        now = loop.time()
        loop.call_later(0.012, order.append, "late")
        loop.call_at(now + 0.003, order.append, "first")
        loop.call_at(now + 0.007, order.append, "second")
        cancelled = loop.call_later(0.005, order.append, "cancelled")
        cancelled.cancel()
        soon = loop.call_soon(order.append, "cancelled")
        soon.cancel()
        assert cancelled.cancelled() and soon.cancelled()
        await asyncio.sleep(0.02)
        assert order == ["first", "second", "late"]

    run(build, main())


@on_every_loop
def test_timer_can_cancel_another_due_timer(build: LoopFactory) -> None:
    async def main() -> None:
        loop, order = asyncio.get_running_loop(), list[str]()
        now = loop.time()
        other = loop.call_at(now + 0.004, order.append, "cancelled")
        loop.call_at(now + 0.002, other.cancel)
        await asyncio.sleep(0.008)
        assert order == []

    run(build, main())


@on_every_loop
def test_timers_with_same_deadline_all_run(build: LoopFactory) -> None:
    async def main() -> None:
        loop, order = asyncio.get_running_loop(), list[int]()
        when = loop.time() + 0.002
        for number in range(7):
            loop.call_at(when, order.append, number)
        await asyncio.sleep(0.006)
        # asyncio orders timers in a heap by deadline only, which is not stable. uvloop rounds to milliseconds.
        assert sorted(order) == list(range(7))
        if is_simulated():
            assert order == sorted(order)

    run(build, main())


@on_every_loop
def test_zero_delay_timer_does_not_run_synchronously(build: LoopFactory) -> None:
    async def main() -> None:
        loop, order = asyncio.get_running_loop(), list[str]()
        loop.call_later(0, order.append, "timer")
        loop.call_soon(order.append, "soon")
        loop.call_later(-1, order.append, "overdue")
        assert order == []
        await asyncio.sleep(0.005)
        # uvloop treats a zero delay as `call_soon`, whereas asyncio and the simulated loop treat it as a due timer.
        assert sorted(order) == ["overdue", "soon", "timer"]
        if not is_uvloop():
            assert order[0] == "soon"

    run(build, main())


@on_every_loop
def test_time_is_monotonic_and_timers_are_never_early(build: LoopFactory) -> None:
    async def main() -> None:
        loop, early = asyncio.get_running_loop(), list[float]()
        # uvloop rounds times to whole milliseconds.
        tolerance = 0.002 if is_uvloop() else 1e-8

        def check(when: float) -> None:
            if loop.time() < when - tolerance:
                early.append(when - loop.time())

        before = loop.time()
        for number in range(20):
            loop.call_later(number * 0.0007, check, before + number * 0.0007)
        last = before
        while last < before + 0.02:
            await asyncio.sleep(0)
            assert loop.time() >= last
            last = loop.time()
        assert early == []

    run(build, main())


@on_every_loop
def test_spinning_task_does_not_starve_timers(build: LoopFactory) -> None:
    async def main() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.005):
                while True:  # noqa: ASYNC110 (that is the case)
                    await asyncio.sleep(0)

    run(build, main())


# --- context ---------------------------------------------------------------------------------


@on_every_loop
def test_callbacks_timers_and_tasks_keep_their_creation_context(build: LoopFactory) -> None:
    async def main() -> None:
        loop, seen = asyncio.get_running_loop(), list[tuple[str, str]]()

        def record(name: str) -> None:
            seen.append((name, VARIABLE.get()))
            VARIABLE.set("changed by a callback")

        async def record_later(name: str) -> None:
            await asyncio.sleep(0.002)
            record(name)

        VARIABLE.set("before")
        other = contextvars.copy_context()
        other.run(VARIABLE.set, "other")
        loop.call_soon(record, "soon")
        loop.call_later(0.001, record, "timer")
        future: asyncio.Future[None] = loop.create_future()
        future.add_done_callback(lambda _: record("future"))
        tasks = [loop.create_task(record_later("task")), loop.create_task(record_later("other task"), context=other)]
        loop.call_soon(record, "other soon", context=other.copy())
        VARIABLE.set("after")
        future.set_result(None)
        await asyncio.wait(tasks)
        assert dict(seen) == {
            "soon": "before",
            "timer": "before",
            "future": "before",
            "task": "before",
            "other task": "other",
            "other soon": "other",
        }
        assert VARIABLE.get() == "after"

    run(build, main())


# --- tasks and synchronization -------------------------------------------------------------------------


@on_every_loop
def test_cancellation_is_raised_at_await_and_can_be_suppressed(build: LoopFactory) -> None:
    async def main() -> None:
        events = list[str]()

        async def suppress_cancellation() -> str:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                events.append("cancelled")
            await asyncio.sleep(0.001)
            return "still running"

        task = asyncio.create_task(suppress_cancellation(), name="stubborn")
        assert task.get_name() == "stubborn" and task in asyncio.all_tasks()
        await run_iterations(1)
        task.cancel()
        assert await task == "still running"
        assert events == ["cancelled"]

        never_started = asyncio.create_task(suppress_cancellation())
        never_started.cancel("no more")
        with pytest.raises(asyncio.CancelledError):
            await never_started
        assert events == ["cancelled"]

    run(build, main())


@on_every_loop
def test_wait_for_and_timeout_cancel_slow_operations(build: LoopFactory) -> None:
    async def main() -> None:
        loop, ended = asyncio.get_running_loop(), list[str]()

        async def slow() -> str:
            try:
                await asyncio.sleep(5)
            finally:
                ended.append("slow")
            return "never"

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(slow(), 0.003)
        assert ended == ["slow"]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.003):
                await slow()
        assert ended == ["slow", "slow"]
        async with asyncio.timeout(5) as limit:
            limit.reschedule(loop.time() + 20)
            assert await asyncio.wait_for(asyncio.sleep(0.001, "in time"), 5) == "in time"
        assert not limit.expired()

    run(build, main())


@on_every_loop
def test_shielded_task_outlives_its_waiter(build: LoopFactory) -> None:
    async def main() -> None:
        release = asyncio.Event()
        inner = asyncio.create_task(release.wait())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.shield(inner), 0.001)
        assert not inner.done()
        release.set()
        assert await inner

    run(build, main())


@on_every_loop
def test_task_group_gather_and_wait(build: LoopFactory) -> None:
    async def main() -> None:
        ended = list[str]()

        async def wait(name: str) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(name)

        async def fail() -> None:
            await asyncio.sleep(0.001)
            raise LookupError("on purpose")

        with pytest.raises(ExceptionGroup) as caught:
            async with asyncio.TaskGroup() as group:
                group.create_task(wait("a"))
                group.create_task(wait("b"))
                group.create_task(fail())
        assert [type(error) for error in caught.value.exceptions] == [LookupError]
        # The order is unspecified because a task group stores its tasks in a set.
        assert sorted(ended) == ["a", "b"]
        results = await asyncio.gather(fail(), asyncio.sleep(0.002, "fine"), return_exceptions=True)
        assert (type(results[0]), results[1]) == (LookupError, "fine")
        done, pending = await asyncio.wait(
            [asyncio.create_task(asyncio.sleep(delay_s, delay_s)) for delay_s in (0.001, 9)],
            return_when=asyncio.FIRST_COMPLETED,
        )
        assert [task.result() for task in done] == [0.001] and len(pending) == 1
        pending.pop().cancel()

    run(build, main())


@on_every_loop
def test_queues_semaphores_and_conditions_wake_waiters_in_fifo_order(build: LoopFactory) -> None:
    async def main() -> None:
        order = list[object]()
        queue: asyncio.Queue[int] = asyncio.Queue(1)
        semaphore, condition, event = asyncio.Semaphore(1), asyncio.Condition(), asyncio.Event()

        async def take(name: str) -> None:
            order.append((name, await queue.get()))

        async def hold(name: str) -> None:
            async with semaphore:
                await asyncio.sleep(0.001)
                order.append(name)

        async def notified(name: str) -> None:
            async with condition:
                await condition.wait()
                order.append(name)

        takers = [asyncio.create_task(take(name)) for name in "ab"]
        for number in range(2):
            await queue.put(number)
        await asyncio.gather(*takers)
        await asyncio.gather(*map(hold, "cd"))
        waiting = [asyncio.create_task(notified(name)) for name in "efg"]
        await run_iterations(2)
        async with condition:
            condition.notify(2)
        await asyncio.wait(waiting[:2])
        assert order == [("a", 0), ("b", 1), "c", "d", "e", "f"]
        waiting[2].cancel()
        asyncio.get_running_loop().call_later(0.001, event.set)
        assert await event.wait()

    run(build, main())


# --- errors ----------------------------------------------------------------------------------


@on_every_loop
def test_unhandled_exceptions_go_to_exception_handler(build: LoopFactory) -> None:
    async def main() -> None:
        loop, contexts = asyncio.get_running_loop(), list[dict[str, Any]]()
        loop.set_exception_handler(lambda _, context: contexts.append(context))
        assert loop.get_exception_handler() is not None
        after = list[str]()
        loop.call_soon(lambda: 1 // 0)
        loop.call_soon(after.append, "still running")
        empty = dict[str, int]()
        loop.call_later(0.001, lambda: empty["missing"])

        async def fail() -> None:
            raise LookupError("never retrieved")

        task = asyncio.create_task(fail())
        await asyncio.sleep(0.003)
        assert task.done() and after == ["still running"]
        # uvloop runs a timer that is already due before the ready callbacks, so the order varies on a busy machine.
        assert sorted(type(context["exception"]).__name__ for context in contexts) == ["KeyError", "ZeroDivisionError"]
        del task
        gc.collect()
        assert type(contexts[2]["exception"]) is LookupError
        assert "never retrieved" in contexts[2]["message"]
        loop.call_exception_handler({"message": "of our own"})
        assert contexts[3]["message"] == "of our own"

    run(build, main())


# --- the executor ----------------------------------------------------------------------------


@on_every_loop
def test_executor_returns_results_and_errors(build: LoopFactory) -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert await loop.run_in_executor(None, divmod, 7, 2) == (3, 1)
        with pytest.raises(ZeroDivisionError):
            await loop.run_in_executor(None, lambda: 1 // 0)
        VARIABLE.set("carried along")
        assert await asyncio.to_thread(VARIABLE.get) == "carried along"
        assert await asyncio.gather(*(asyncio.to_thread(chr, 97 + number) for number in range(5))) == [*"abcde"]

    run(build, main())


@on_every_loop
def test_executor_function_runs_outside_the_loop(build: LoopFactory) -> None:
    async def main() -> None:
        ran = list[str]()
        future = asyncio.get_running_loop().run_in_executor(None, ran.append, "aside")
        if is_simulated():
            assert ran == [], "the function must run later, as in a thread"
        await future
        assert ran == ["aside"]
        with pytest.raises(RuntimeError, match="no running event loop"):
            await asyncio.to_thread(asyncio.get_running_loop)

    run(build, main())


@on_every_loop
def test_result_of_cancelled_executor_call_is_dropped(build: LoopFactory) -> None:
    async def main() -> None:
        release = threading.Event()
        if is_simulated():
            release.set()  # the simulated loop has no threads, so the function must not block
        future = asyncio.get_running_loop().run_in_executor(None, release.wait, 5)
        future.cancel()
        release.set()
        with pytest.raises(asyncio.CancelledError):
            await future
        await asyncio.to_thread(int)

    run(build, main())


# --- loop lifecycle ------------------------------------------------------------------------------------


@on_every_loop
def test_pending_tasks_continue_when_loop_runs_again(build: LoopFactory) -> None:
    with asyncio.Runner(loop_factory=build) as runner:
        loop = runner.get_loop()
        assert not loop.is_running() and not loop.is_closed()
        release = asyncio.Event()
        task = loop.create_task(release.wait())
        with pytest.raises(LookupError):
            runner.run(raise_later(LookupError("passed on")))
        assert not task.done()

        async def wait() -> bool:
            assert asyncio.get_running_loop() is loop and loop.is_running()
            release.set()
            return await task

        assert runner.run(wait())
    assert loop.is_closed()


async def raise_later(error: Exception) -> None:
    await asyncio.sleep(0)
    raise error


@on_every_loop
def test_stop_finishes_current_iteration(build: LoopFactory) -> None:
    with asyncio.Runner(loop_factory=build) as runner:
        loop, order = runner.get_loop(), list[str]()

        def stop() -> None:
            loop.stop()
            loop.call_soon(order.append, "next iteration")

        loop.call_soon(stop)
        loop.call_soon(order.append, "same iteration")
        loop.run_forever()
        # uvloop runs one more iteration.
        assert order[0] == "same iteration" and (order == ["same iteration"] or isinstance(loop, uvloop.Loop))
        with pytest.raises(RuntimeError, match="stopped before Future completed"):
            loop.call_soon(loop.stop)
            loop.run_until_complete(loop.create_future())
        assert order == ["same iteration", "next iteration"]
        loop.call_soon(order.append, "before it began")
        loop.stop()
        loop.run_forever()
        assert order[2:] == ["before it began"]


@on_every_loop
def test_closing_runner_cancels_remaining_tasks(build: LoopFactory) -> None:
    ended = list[str]()

    async def wait() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.001)
            ended.append("tidied up")

    async def main() -> asyncio.Task[None]:
        task = asyncio.create_task(wait())
        await run_iterations(1)
        return task

    with asyncio.Runner(loop_factory=build) as runner:
        task = runner.run(main())
        assert not task.done()
    assert task.cancelled() and ended == ["tidied up"]


@on_every_loop
def test_running_loop_cannot_be_reentered_or_closed(build: LoopFactory) -> None:
    async def main() -> None:
        loop, waiting = asyncio.get_running_loop(), asyncio.sleep(0)
        with pytest.raises(RuntimeError, match="running"):
            loop.run_forever()
        with pytest.raises(RuntimeError, match="running"):
            loop.close()
        await waiting

    run(build, main())


@on_every_loop
def test_closed_loop_rejects_new_work(build: LoopFactory) -> None:
    loop = build()
    ran = list[str]()
    loop.call_soon(ran.append, "never")
    loop.close()
    loop.close()
    future: asyncio.Future[None] = asyncio.Future(loop=loop)
    for operation in (
        lambda: loop.call_soon(print),
        lambda: loop.call_soon_threadsafe(print),
        lambda: loop.call_later(1, print),
        lambda: loop.call_at(1, print),
        lambda: loop.run_in_executor(None, print),
        lambda: loop.run_until_complete(future),
        loop.run_forever,
    ):
        with pytest.raises(RuntimeError, match="Event loop is closed"):
            operation()
    assert loop.is_closed() and ran == []
