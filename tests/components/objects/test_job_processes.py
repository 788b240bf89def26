"""Tests the `ActivityPool` with real child processes that run activities as jobs."""

# ruff: noqa: ASYNC110, ASYNC240, the tests and their jobs communicate through small files

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from itertools import count
from pathlib import Path
from typing import Any, ParamSpec

import pytest
from msgspec.structs import replace

from quorate.common.runtime.log_config import LogConfig
from quorate.objects.protocol.messages import NOT_STARTED, ActivityResult, RunActivity, TraceContext
from quorate.objects.supervision import activity_pool
from quorate.objects.supervision.activity_pool import ActivityPool
from quorate.objects.supervision.supervisor import job_worker_options, spawn_subprocess
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.process_state import has_exited

pytestmark = [pytest.mark.processes, pytest.mark.integration]

P = ParamSpec("P")

CODE = """
import asyncio, multiprocessing, os, re, subprocess, threading, time
from pathlib import Path
import quorate

def note(file):
    Path(file + ".new").write_text(str(os.getpid()))
    os.rename(file + ".new", file)

@quorate.activity
def info() -> list[int | str]:
    current = quorate.current_activity()
    return [current.idempotency_key, current.attempt, current.token]

@quorate.activity
async def async_info() -> list[int | str]:
    await asyncio.sleep(0)
    return info()

@quorate.activity
def decorated_info() -> list[int | str]:
    return async_info()

@quorate.activity
def pid() -> int:
    return os.getpid()

@quorate.activity
def fail(kind: str, text: str = "") -> int:
    if kind == "result":
        return text
    raise {"permanent": quorate.PermanentError, "exit": SystemExit, "value": ValueError}[kind](text)

@quorate.activity
async def async_fail(kind: str, text: str = "") -> int:
    return fail(kind, text)

@quorate.activity
def repeat(count: int) -> str:
    return "x" * count

BARRIER = threading.Barrier(40)

@quorate.activity
def meet() -> None:
    BARRIER.wait()

@quorate.activity
def hold(file: str) -> int:
    note(file)
    while Path(file).exists():
        time.sleep(0.01)
    return os.getpid()

@quorate.activity
async def hold_in_thread(file: str) -> int:
    return await asyncio.to_thread(hold, file)

@quorate.activity
async def hold_loop(file: str) -> int:
    return hold(file)

@quorate.activity
async def touch(file: str) -> None:
    note(file)

@quorate.activity
def hold_gil(file: str) -> None:
    Path(file + ".child").write_text(str(subprocess.Popen(["sleep", "600"]).pid))
    note(file)
    re.match("(a+)+b", "a" * 99)

@quorate.activity
async def wait_forever() -> None:
    await asyncio.Event().wait()

@quorate.activity
def crash() -> None:
    os._exit(3)

@quorate.activity
def terminate_children() -> list[int]:
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
    fork.start()
    fork.terminate()
    fork.join()
    return [program.wait(), fork.exitcode]

@quorate.activity
def fork_and_return() -> None:
    if child := os.fork():
        os.waitpid(child, 0)

@quorate.activity
def append(file: str) -> None:
    with open(file, "a") as output:
        output.write("x")
"""


class Jobs:
    """Submits jobs to a pool, and checks that none of them gets two results."""

    def __init__(self, *modules: str) -> None:
        self.pool = ActivityPool(job_worker_options(modules, LogConfig()), spawn_subprocess, self._on_result)
        self._results: dict[int, asyncio.Future[ActivityResult]] = defaultdict(asyncio.Future)
        self._work_ids = count(1)
        self.repeated: list[ActivityResult] = []

    def _on_result(self, result: ActivityResult) -> None:
        if self._results[result.work_id].done():
            self.repeated.append(result)
        else:
            self._results[result.work_id].set_result(result)

    def run(self, name: str, arguments: object = None, **fields: Any) -> asyncio.Future[ActivityResult]:
        encoded = json.dumps(arguments or {}).encode()
        work = RunActivity(next(self._work_ids), name, encoded, 0, "id", 1, 600, True, task_label="job id", is_job=True)
        self.pool.submit(replace(work, **fields))
        return self._results[work.work_id]

    async def value(self, name: str, arguments: object = None, **fields: Any) -> Any:
        result = await self.run(name, arguments, **fields)
        assert result.problem is None, result
        return json.loads(result.value)

    async def hold(self, file: str, name: str = "hold", **fields: Any) -> tuple[asyncio.Future[ActivityResult], int]:
        """Start a job that runs until the file is deleted. Return its result and the ID of its process."""
        result = self.run(name, {"file": file}, **fields)
        await until(Path(file).exists)
        return result, read_pid(file)


def read_pid(file: str) -> int:
    return int(Path(file).read_text())


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


@asynccontextmanager
async def running(*modules: str) -> AsyncIterator[Jobs]:
    jobs = Jobs(*modules or ["shop"])
    try:
        async with asyncio.timeout(scaled(30)):
            yield jobs
    finally:
        await jobs.pool.stop()
    assert not jobs.repeated


def in_loop(test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        asyncio.run(test(*args, **kwargs))

    return run


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(f"import quorate\n{text}")


def activity(name: str, body: str = "return 1") -> str:
    return f"@quorate.activity\ndef {name}() -> int:\n    {body}\n"


@pytest.fixture(autouse=True)
def application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(CODE)


@in_loop
async def test_modules_are_loaded_once_by_name_or_path() -> None:
    classes = "class Cart(quorate.Object):\n    unsupported: complex\n"
    write(
        {
            "settings.py": "LOADS = []",
            "app/__init__.py": "",
            "app/mail.py": f"from settings import LOADS\nLOADS.append(1)\n{activity('loads', 'return len(LOADS)')}",
            "app/orders.py": f"from .mail import loads\n{classes}@quorate.periodic('@daily')\n{activity('order')}",
            "scripts/tool.py": f"import settings\n{activity('tool')}",
        }
    )
    async with running("scripts/tool.py", "app.orders", "app/mail.py", "app.mail") as jobs:
        assert [await jobs.value(name) for name in ("loads", "order", "tool")] == [1, 1, 1]
        catalogue = jobs.pool.catalogue
        assert jobs.pool.is_ready and catalogue is not None and not catalogue.type_names
        assert catalogue.activities.keys() == {"loads", "order", "tool"}
        assert [each.activity for each in catalogue.schedules] == ["order"]


@pytest.mark.parametrize(
    ("module", "message"),
    [
        ("missing", "there is no module missing"),
        ("broken", "broken.py:2: ZeroDivisionError"),
        ("twin", "shop and twin both have an activity pid"),
    ],
)
@in_loop
async def test_module_that_does_not_load_is_logged(
    module: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    write({"broken.py": "1 / 0", "twin.py": activity("pid")})
    async with running("shop", module) as jobs:
        result = await jobs.run("pid")
        assert result.problem is not None and result.problem.code == NOT_STARTED and not result.has_crashed
        assert jobs.pool.is_failing and not jobs.pool.is_ready
        log: list[str] = []

        def has_message() -> bool:
            log.append(capfd.readouterr().err)
            return message in "".join(log)

        await until(has_message)


@in_loop
async def test_script_can_submit_its_own_function() -> None:
    script = """
from dataclasses import dataclass
from quorate.objects.model.job_calls import encode_job_call

@dataclass
class Point:
    x: int

@quorate.activity
def first(point: "Point") -> int:
    return point.x

if __name__ == "__main__":
    name, arguments, _ = encode_job_call(first, [Point(7)], {})
    print(name, arguments.decode())
"""
    write({"script.py": script})
    output = await asyncio.to_thread(subprocess.check_output, [sys.executable, "script.py"], text=True)
    name, arguments = output.split()
    async with running("script.py") as jobs:
        assert await jobs.value(name, json.loads(arguments)) == 7


@in_loop
async def test_jobs_of_a_burst_run_concurrently_and_each_has_its_own_context() -> None:
    async with running() as jobs:
        result = await jobs.run("pid", needs_result=False)
        assert result == ActivityResult(result.work_id)
        for _ in range(2):  # First with one idle thread, and then with enough of them.
            assert await asyncio.gather(*[jobs.value("meet") for _ in range(40)]) == [None] * 40
        for name in ("info", "async_info", "decorated_info"):
            values = [jobs.value(name, task_id=f"j{n}", attempt=n, token=2 * n) for n in range(50)]
            assert await asyncio.gather(*values) == [[f"j{n}", n, 2 * n] for n in range(50)]


@in_loop
async def test_failures_are_described() -> None:
    async with running() as jobs:
        for name in ("fail", "async_fail"):
            result = await jobs.run(name, {"kind": "value", "text": "two\nlines"})
            assert (result.error, result.is_final, result.is_unreadable) == ("ValueError: two lines", False, False)
            assert result.traceback.endswith("ValueError: two\nlines\n") and ", in fail\n" in result.traceback
            assert all("shop.py" in line for line in result.traceback.splitlines() if line.startswith("  File"))
            result = await jobs.run(name, {"kind": "permanent", "text": "no such order"})
            assert (result.error, result.is_final) == ("PermanentError: no such order", True)
            result = await jobs.run(name, {"kind": "exit"})
            assert (result.error, result.is_final, result.has_crashed) == ("SystemExit", False, False)
        result = await jobs.run("fail", {"kind": "value", "text": "é" * 100_000})
        assert len(result.error) == 500 and len(result.traceback.encode()) <= 4096 and "shop.py" in result.traceback
        for result, error in [
            (await jobs.run("fail", {"kind": "result"}), "InvalidResult"),
            (await jobs.run("repeat", {"count": 256 << 10}), "TooLarge"),
        ]:
            assert result.is_final and result.error.startswith(error)
        for name, arguments, text in [("absent", {}, "no activity absent"), ("repeat", {"count": "a"}, "$.count")]:
            result = await jobs.run(name, arguments)
            assert result.is_unreadable and not result.is_final and text in result.error


@in_loop
async def test_async_job_is_cancelled_at_its_timeout() -> None:
    async with running() as jobs:
        pid = await jobs.value("pid")
        for timeout_s in (0.01, 0.15):
            result = await jobs.run("wait_forever", timeout_s=timeout_s)
            assert result.error == f"Timeout: wait_forever timed out after {timeout_s} s"
            assert "in wait_forever" in result.traceback
        assert await jobs.value("pid") == pid


@pytest.mark.parametrize("name", ["hold", "hold_in_thread", "hold_loop"])
@in_loop
async def test_timeout_is_reported_after_the_process_has_ended(name: str) -> None:
    async with running() as jobs:
        other, pid = await jobs.hold("other")
        stuck, _ = await jobs.hold("stuck", name, timeout_s=0.2)
        while await jobs.value("pid") == pid:
            await asyncio.sleep(0.05)
        assert not stuck.done() and not other.done()
        Path("other").unlink()
        assert (await stuck).error.startswith("Timeout") and has_exited(pid)
        assert not stuck.result().has_crashed and other.result().problem is None


@pytest.mark.parametrize("trace", [None, TraceContext(f"00-{'a' * 32}-{'b' * 16}-01")])
@in_loop
async def test_timeout_is_reported_after_the_thread_has_ended(trace: TraceContext | None) -> None:
    async with running() as jobs:
        other, pid = await jobs.hold("other")
        stuck, _ = await jobs.hold("stuck", timeout_s=0.2, trace=trace)
        await until(lambda: not jobs.pool.is_ready)
        assert not stuck.done()
        Path("stuck").unlink()
        assert (await stuck).error.startswith("Timeout") and not other.done() and not has_exited(pid)


@in_loop
async def test_job_that_holds_the_gil_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as jobs:
        await jobs.value("pid")
        monkeypatch.setattr(activity_pool, "RESPONSE_MARGIN_S", 0)
        stuck, pid = await jobs.hold("stuck", "hold_gil", timeout_s=scaled(0.5))
        assert (await stuck).error.startswith("Timeout") and has_exited(pid)
        await until(lambda: has_exited(read_pid("stuck.child")))


@in_loop
async def test_async_job_behind_a_blocked_loop_never_starts() -> None:
    async with running() as jobs:
        blocker, _ = await jobs.hold("blocker", "hold_loop")
        other, _ = await jobs.hold("other")
        result = await jobs.run("touch", {"file": "touched"}, timeout_s=0.1)
        assert result.problem is not None and result.problem.code == NOT_STARTED and not result.outcome_unknown
        Path("blocker").unlink()
        assert (await blocker).problem is None
        await jobs.value("async_info")
        Path("other").unlink()
        assert (await other).problem is None and not Path("touched").exists()


@in_loop
async def test_crash_fails_all_jobs_of_its_process_and_no_others() -> None:
    async with running() as jobs:
        shared, pid = await jobs.hold("shared")
        isolated, isolated_pid = await jobs.hold("isolated", is_isolated=True)
        assert (await jobs.run("crash", is_isolated=True)).has_crashed and not shared.done()
        for result in await asyncio.gather(jobs.run("crash"), shared):
            assert result.has_crashed and "exit code 3" in result.error
        assert await jobs.value("pid") not in (pid, isolated_pid)
        Path("isolated").unlink()
        assert (await isolated).problem is None
        await until(lambda: has_exited(isolated_pid))


@in_loop
async def test_child_ignores_stop_signals_but_its_children_do_not() -> None:
    async with running() as jobs:
        held, pid = await jobs.hold("held")
        os.kill(pid, signal.SIGTERM)
        os.kill(pid, signal.SIGINT)
        assert await jobs.value("terminate_children") == [-signal.SIGTERM] * 2
        assert await jobs.value("pid") == pid and not held.done()


@in_loop
async def test_fork_that_returns_runs_no_other_job() -> None:
    async with running() as jobs:
        await asyncio.gather(jobs.value("fork_and_return"), *[jobs.value("append", {"file": "log"}) for _ in range(8)])
        assert Path("log").read_text() == "x" * 8


@in_loop
async def test_stop_waits_until_all_processes_have_ended() -> None:
    async with running() as jobs:
        held = [await jobs.hold("retired"), await jobs.hold("stuck", timeout_s=0.05)]
        await until(lambda: not jobs.pool.is_ready)
        held += [await jobs.hold("isolated", is_isolated=True), await jobs.hold("current", "hold_gil")]
        jobs.run("pid", is_isolated=True)  # This process is still starting.
        await asyncio.sleep(0)
        await jobs.pool.stop()
        assert len({pid for _, pid in held}) == 3
        assert all(has_exited(pid) and not result.done() for result, pid in held)


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, the child needs the GIL to notice")
def test_child_and_its_programs_die_with_their_parent() -> None:
    parent_code = """
import asyncio
from quorate.common.runtime.log_config import LogConfig
from quorate.objects.protocol.messages import RunActivity
from quorate.objects.supervision.activity_pool import ActivityPool
from quorate.objects.supervision.supervisor import job_worker_options, spawn_subprocess

async def main():
    pool = ActivityPool(job_worker_options(["shop"], LogConfig()), spawn_subprocess, print)
    pool.submit(RunActivity(1, "hold_gil", b'{"file": "held"}', 0, "id", 1, 600, False, is_job=True))
    await asyncio.sleep(600)

asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", parent_code]) as parent:
        try:
            eventually(Path("held").exists, "the job has not started")
        finally:
            parent.kill()
    pid = read_pid("held")
    try:
        eventually(lambda: has_exited(pid) and has_exited(read_pid("held.child")), "a process has survived")
    finally:
        if not has_exited(pid):
            os.killpg(pid, signal.SIGKILL)


@in_loop
async def test_trace_continues_in_the_span_of_the_job() -> None:
    traced = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

trace.set_tracer_provider(TracerProvider())

@quorate.activity
def span() -> list[str]:
    span = trace.get_current_span()
    return [span.name, span.kind.name, f"{span.context.trace_id:x}", f"{span.parent.span_id:x}"]

@quorate.activity
async def async_span() -> list[str]:
    return span()
"""
    write({"traced.py": traced})
    async with running("traced") as jobs:
        for name in ("span", "async_span"):
            value = await jobs.value(name, trace=TraceContext(f"00-{'a' * 32}-{'b' * 16}-01"))
            assert value == [name, "CONSUMER", "a" * 32, "b" * 16]
