"""Runs function jobs for `Server.run_jobs`: the real worker on the server's thread, and the functions in the test's.

The test's thread has its database connections, its transactions and its debugger. Only the child process is replaced,
so arguments, results, retries and dead letters behave as in production.

The worker's clock stands still. Otherwise, the speed of the machine would decide which delayed jobs run.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from queue import SimpleQueue
from types import ModuleType
from typing import Any

import msgspec

from quorate.client.jobs.function_job import FunctionPolicy
from quorate.client.jobs.handle import JobFailed
from quorate.client.shared.config import make_settings
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import prefix_range_end
from quorate.client.worker.periodic import submit_next_run
from quorate.client.worker.worker import JobWorker, WorkerSettings
from quorate.common.runtime.log_config import LogConfig
from quorate.errors import NotAcquired
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest
from quorate.net.wire.job_records import decode_record
from quorate.objects.model.activity import MAX_TIMEOUT_S
from quorate.objects.model.job_calls import job_options
from quorate.objects.model.loader import UserCode, job_definitions
from quorate.objects.protocol.messages import ActivityResult, FromWorker, JobSchedule, ToWorker
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.supervision.supervisor import WorkerOptions, job_worker_options
from quorate.objects.worker.environment import real_environment
from quorate.objects.worker.executor import UserCodeExecutor
from quorate.testing.clock import ServerClock


@dataclass
class _Call:
    """One attempt, which the worker hands to the test. A future could not carry every kind of exception."""

    function: partial[Any]
    context: Context = field(default_factory=copy_context)
    value: Any = None
    error: BaseException | None = None
    done: Future[None] = field(default_factory=Future)

    def start(self) -> None:
        try:
            self.value = self.context.run(self.function)
        except BaseException as error:
            self.error = error

    async def finish(self) -> None:
        try:
            self.value = await self.value
        except BaseException as error:
            self.error = error


class _InlineProcess(asyncio.Event):
    """Takes the place of a `ChildProcess`. The event is set when it has ended."""

    kill = close = asyncio.Event.set

    def read_progress(self) -> tuple[int, int, int]:
        return 0, 0, 0

    def cpu_wait_s(self) -> float:
        return 0.0


class InlineJobs:
    """One call of `Server.run_jobs`. The server's thread runs `serve`, and the test calls `run` or `arun`."""

    def __init__(self, code: Sequence[Any], queue: str | Sequence[str], clock: ServerClock) -> None:
        self._queues = (queue,) if isinstance(queue, str) else tuple(queue)
        if not self._queues:
            raise ValueError("queue=[]: expected at least one name")
        definitions: list[object] = []
        for each in code:
            if isinstance(each, str | ModuleType):
                definitions += job_definitions(importlib.import_module(each) if isinstance(each, str) else each)
            elif job_options(each):
                definitions.append(each)
        self._code = UserCode(definitions)
        if not (activities := self._code.catalogue.activities):
            raise TypeError("run_jobs got no activity: pass the functions of the jobs, or their modules")
        for name, options in activities.items():
            activities[name] = msgspec.structs.replace(options, timeout_s=MAX_TIMEOUT_S)
        self._clock = clock
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._error: BaseException | None = None
        self._count = 0

    def run(self, serving: Future[None]) -> int:
        serving.add_done_callback(lambda _: self._calls.put(None))
        try:
            with closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
                while call := self._calls.get():
                    call.start()
                    if inspect.isawaitable(call.value):
                        runner.run(call.finish(), context=call.context)
                    call.done.set_result(None)
        finally:
            serving.cancel()
        return self._result(serving)

    async def arun(self, serving: Future[None]) -> int:
        serving.add_done_callback(lambda _: self._calls.put(None))
        try:
            while call := await asyncio.to_thread(self._calls.get):
                await asyncio.to_thread(call.start)
                if inspect.isawaitable(call.value):
                    await asyncio.create_task(call.finish(), context=call.context)
                call.done.set_result(None)
        finally:
            serving.cancel()
        return self._result(serving)

    def _result(self, serving: Future[None]) -> int:
        if self._error is not None:
            raise self._error
        serving.result()
        return self._count

    async def serve(self, address: str, used_schedules: set[JobSchedule]) -> None:
        """Run the worker until no job is ready. A schedule's first use is dated back to the start of the clock."""
        now_ms, end_ms = self._clock.start_ms, self._clock.now_ms()
        context = ClientContext(make_settings(address, {"wall_clock": lambda: now_ms / 1000}))
        policies = {name: FunctionPolicy(name, context.settings.wall_clock, context.random) for name in self._queues}
        try:
            for schedule in self._code.catalogue.schedules:
                if schedule.queue in policies and schedule not in used_schedules:
                    used_schedules.add(schedule)
                    with suppress(NotAcquired):
                        await submit_next_run(context, policies[schedule.queue], schedule, MAX_TIMEOUT_S, 0)
            now_ms = end_ms
            settings = WorkerSettings(self._queues, concurrency=1, ttl_s=MAX_TIMEOUT_S)
            self._worker = JobWorker(context, settings, job_worker_options(["test"], LogConfig()), self._spawn)
            await self._worker.run(until_empty=True)
            for name, policy in policies.items():
                prefix = policy.waiting_key(b"")
                left = await context.etcd.range(RangeRequest(key=prefix, range_end=prefix_range_end(prefix)))
                if missing := {decode_record(job.value).function for job in left.kvs} - {*self._code.activities}:
                    raise JobFailed(f"queue {name!r} has jobs for {sorted(missing)}: pass their functions to run_jobs")
        finally:
            await context.close()

    async def _spawn(self, options: WorkerOptions, pipe: WorkerPipe) -> _InlineProcess:
        def send(message: FromWorker) -> None:
            if isinstance(message, ActivityResult) and message.problem is not None:
                self._error = self._error or JobFailed(message.error)
                self._worker.stop()
            own_pipe.send(message)

        replaced = {each.run: partial(self._hand_over, each.run) for each in self._code.activities.values()}
        environment = replace(real_environment(), now_ms=self._clock.now_ms, threads=None, replaced_activities=replaced)
        own_pipe = WorkerPipe(ToWorker, UserCodeExecutor(self._code, environment, send).handle, lambda: None)
        loop, sockets = asyncio.get_running_loop(), socket.socketpair()
        await loop.create_connection(lambda: pipe, sock=sockets[0])
        await loop.create_connection(lambda: own_pipe, sock=sockets[1])
        send(self._code.catalogue)
        return _InlineProcess()

    async def _hand_over(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._calls.put(call := _Call(partial(function, *args, **kwargs)))
        await asyncio.shield(asyncio.wrap_future(call.done))
        self._count += 1
        if call.error is not None:
            self._error = call.error
            raise call.error
        return call.value
