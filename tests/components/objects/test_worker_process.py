"""Tests for the worker process that runs user code: runaway calls are stopped, and the worker recovers."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from quorate.common.runtime.log_config import LogConfig
from quorate.crdt.entries import Tally
from quorate.objects.model.schema import parse_schema
from quorate.objects.protocol.eventual import encode_entries
from quorate.objects.protocol.messages import (
    BatchResult,
    Call,
    CallBatch,
    Catalogue,
    FromWorker,
    ObjectName,
    Problem,
    RunTransaction,
    TransactionResult,
)
from quorate.objects.supervision import supervisor
from quorate.objects.supervision.supervisor import WorkerOptions, WorkerProcess
from quorate.services.objects.workers.pool import WorkerPair
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.paths import ROOT
from tests.support.process_state import has_exited

pytestmark = pytest.mark.processes

CODE = """
import logging, os, re, subprocess, time
from concurrent.futures import ThreadPoolExecutor
import quorate

print("nobody takes this for a message")

KEPT = []

class Wild(quorate.Object):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def pid(self) -> int:
        return os.getpid()

    def sleep(self) -> None:
        time.sleep(60)

    def match(self) -> None:
        child = subprocess.Popen(["sleep", "60"])
        open(__file__ + ".child", "w").write(str(child.pid))
        re.match("(a+)+b", "a" * 60)  # in C, and never lets go of the interpreter

    def eat(self) -> None:
        eaten = []
        while True:
            eaten.append(bytes(1 << 25))

    def fill(self) -> None:
        bytearray(150 << 20)

    def confuse(self) -> None:
        logging.Logger.handle = None  # the worker cannot log the error
        raise RuntimeError

    def keep(self) -> None:
        try:
            while True:
                KEPT.append(bytes(1 << 20))
        except MemoryError:
            pass
        while True:  # Leave too little for the modules that the first traceback imports.
            KEPT.append(bytes(1 << 14))

    def complain(self) -> None:
        raise RuntimeError("x" * 100_000)

    def die(self) -> None:
        os._exit(3)

    def charge_in_thread(self) -> None:
        ThreadPoolExecutor(1).submit(charge).result()

@quorate.activity
def charge() -> None: ...

@quorate.transaction
async def doze(t: quorate.Transaction) -> None:
    time.sleep(60)

@quorate.transaction
async def spin(t: quorate.Transaction) -> None:
    while True:
        pass
"""


class WorkerHarness:
    """Runs a worker process and receives its messages."""

    def __init__(self, file: Path, log_format: str = "text", time_limit_s: float = 0.4) -> None:
        self.worker = WorkerProcess(WorkerOptions(file, time_limit_s, 150 << 20, LogConfig(format=log_format), node=2))
        self._type_name = file.stem
        self._received: asyncio.Queue[FromWorker] = asyncio.Queue()

    async def start(self) -> None:
        await self.worker.start(self._received.put_nowait)
        await self.wait_for_catalogue()

    async def wait_for_catalogue(self) -> None:
        assert isinstance(await self._received.get(), Catalogue)

    async def call(self, work_id: int, method: str) -> BatchResult:
        self.worker.send(CallBatch(work_id, ObjectName(self._type_name, str(work_id)), 0, None, (Call(method, b"{}"),)))
        response = await self._received.get()
        assert isinstance(response, BatchResult)
        assert response.work_id == work_id
        return response

    async def run(self, work_id: int) -> TransactionResult:
        self.worker.send(RunTransaction(work_id, "spin", b""))
        response = await self._received.get()
        assert isinstance(response, TransactionResult)
        return response


@pytest.fixture
def run_scenario(tmp_path: Path) -> Callable[[Callable[[WorkerHarness], Awaitable[None]]], None]:
    file = tmp_path / "wild.py"
    file.write_text(CODE)

    async def main(scenario: Callable[[WorkerHarness], Awaitable[None]]) -> None:
        harness = WorkerHarness(file)
        await harness.start()
        try:
            await scenario(harness)
        finally:
            await harness.worker.stop()

    return lambda scenario: asyncio.run(main(scenario))


@pytest.mark.integration
def test_pause_of_the_whole_machine_does_not_count_towards_the_time_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (file := tmp_path / "wild.py").write_text(CODE)

    async def scenario() -> None:
        harness = WorkerHarness(file, time_limit_s=1)
        await harness.start()
        try:
            pid = int((await harness.call(1, "pid")).results[0].value)
            os.kill(pid, signal.SIGSTOP)
            call = asyncio.create_task(harness.call(2, "add"))
            await asyncio.sleep(0.05)  # The supervisor reads the last heartbeat.
            loop = asyncio.get_running_loop()
            clock = loop.time
            monkeypatch.setattr(loop, "time", lambda: clock() + 60)  # This is all that the node sees of its own pause.
            await asyncio.sleep(0.05)  # The node resumes first.
            os.kill(pid, signal.SIGCONT)
            assert (await call).problem is None
        finally:
            await harness.worker.stop()

    asyncio.run(scenario())


@pytest.mark.integration
def test_runaway_call_is_stopped_and_fails(
    run_scenario: Callable[[Callable[[WorkerHarness], Awaitable[None]]], None], tmp_path: Path
) -> None:
    file = tmp_path / "wild.py"

    async def scenario(harness: WorkerHarness) -> None:
        await asyncio.to_thread(file.write_text, "1 / 0")  # an edit takes effect only when the node restarts
        memory_problem = (await harness.call(1, "eat")).results[0].problem
        assert memory_problem is not None
        assert memory_problem.message == "Wild.eat needed more memory than objects.max_memory_bytes allows"

        too_long = Problem("too_long", "TooLong", "the call ran for more than 0.4 s and was stopped")
        assert (await harness.call(2, "match")).problem == too_long
        await harness.wait_for_catalogue()
        assert (await harness.run(3)).problem == too_long
        await harness.wait_for_catalogue()

        exit_problem = (await harness.call(4, "die")).problem
        assert exit_problem is not None
        assert exit_problem.message == "the worker process exited during the call (exit code 3)"
        await harness.wait_for_catalogue()
        assert (await harness.call(5, "add")).results[0].value == b"1"

        leak_problem = (await harness.call(7, "keep")).results[0].problem
        assert leak_problem is not None
        assert leak_problem.name == "MemoryError"
        await harness.wait_for_catalogue()  # the process restarts, or the leak would leave no memory for other calls

        logging_problem = (await harness.call(6, "confuse")).problem
        assert logging_problem is not None
        assert logging_problem.message.startswith("the worker process exited during the call")
        await harness.wait_for_catalogue()

    run_scenario(scenario)
    child = (tmp_path / "wild.py.child").read_text()
    assert has_exited(child)


@pytest.mark.integration
def test_user_code_logs_in_the_format_of_its_node(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "speaker.py"
    file.write_text("""
import logging, quorate
class Speaker(quorate.Object):
    def speak(self) -> None:
        logging.getLogger("shop").info("sold %d", 3)
        1 / 0
""")

    async def scenario() -> None:
        harness = WorkerHarness(file, "json")
        await harness.start()
        await harness.call(1, "speak")
        await harness.worker.stop()

    asyncio.run(scenario())
    # A thread relays the output, and `readouterr` would lose what arrives while it truncates the file.
    eventually(lambda: os.pread(2, 1 << 20, 0).count(b"\n") >= 2, "both lines are relayed")
    sold, failed = map(json.loads, capfd.readouterr().err.splitlines())
    assert (sold["level"], sold["node"], sold["logger"], sold["message"]) == ("info", 2, "shop", "sold 3")
    assert failed["message"] == "Speaker.speak of '1' failed"
    assert failed["stacktrace"].endswith("ZeroDivisionError: division by zero")


NOISY_CODE = """
import logging, os, subprocess, quorate
class Noisy(quorate.Object):
    def shout(self) -> int:
        for _ in range(100):
            print("x" * 10_000)
            os.write(2, b"y" * 10_000)
            logging.error("z" * 10_000)
        return subprocess.call(["head", "-c", "1000000", "/dev/zero"])
"""
NOISY_NODE = """
import asyncio, os, pathlib, sys
from tests.components.objects.test_worker_process import WorkerHarness
async def main():
    harness = WorkerHarness(pathlib.Path(sys.argv[1]), time_limit_s=float(sys.argv[2]))
    await harness.start()
    result = await harness.call(1, "shout")
    print(result.problem or result.results[0].value.decode(), flush=True)
    os._exit(0)
asyncio.run(main())
"""


@pytest.mark.integration
def test_output_does_not_block_on_a_stalled_log_pipe(tmp_path: Path) -> None:
    (file := tmp_path / "noisy.py").write_text(NOISY_CODE)
    command = [sys.executable, "-c", NOISY_NODE, str(file), str(scaled(20))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, cwd=ROOT) as node:
        assert node.stdout is not None and node.stdout.readline() == b"0\n"


def test_failed_process_start_is_retried(
    run_scenario: Callable[[Callable[[WorkerHarness], Awaitable[None]]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting a process can fail, for example after a method has spawned thousands of them."""
    start = asyncio.create_subprocess_exec
    attempts: list[str] = []

    async def fail_twice(*command: str, **options: Any) -> asyncio.subprocess.Process:
        attempts.append(command[0])
        if len(attempts) < 3:
            raise BlockingIOError(11, "Resource temporarily unavailable")
        return await start(*command, **options)

    monkeypatch.setattr(supervisor, "INITIAL_BACKOFF_S", 0.01)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", fail_twice)

    async def scenario(harness: WorkerHarness) -> None:
        assert (await harness.call(1, "add")).results[0].value == b"1"

    run_scenario(scenario)
    assert len(attempts) == 3


def test_request_is_blamed_only_after_a_second_unexplained_kill(tmp_path: Path) -> None:
    """The first kill may be an operator's `kill -9`, so all requests that were in flight are run again."""
    worker = WorkerProcess(WorkerOptions(tmp_path))
    received: list[FromWorker] = []
    worker._on_message = received.append

    def blamed_work_ids(
        *in_flight: CallBatch | RunTransaction, work_id: int = 0, error_name: str = "ProcessKilled"
    ) -> list[int]:
        worker._in_flight = {message.work_id: message for message in in_flight}
        received.clear()
        worker._fail_culprit(work_id, Problem("failed", error_name, ""))
        return [message.work_id for message in received if isinstance(message, BatchResult | TransactionResult)]

    target = ObjectName("wild", "a")
    assert (
        blamed_work_ids(
            RunTransaction(1, "pay", b"", "first"), CallBatch(2, target, 0, None, (Call("add", b"", "second"),))
        )
        == []
    )
    assert blamed_work_ids(
        RunTransaction(3, "pay", b"", "third"), CallBatch(4, target, 0, None, (Call("add", b"", "second"),))
    ) == [4]
    assert blamed_work_ids(
        RunTransaction(5, "pay", b"", "third"), RunTransaction(6, "pay", b"", "first"), work_id=6
    ) == [6]
    assert blamed_work_ids(RunTransaction(7, "pay", b"", "third")) == []
    assert blamed_work_ids(RunTransaction(8, "pay", b"", "fourth"), error_name="TooLong") == [8], (
        "the time limit was exceeded by an asyncio task that the transaction started"
    )


@pytest.mark.integration
def test_stalled_log_reader_does_not_block_the_worker(tmp_path: Path) -> None:
    (file := tmp_path / "wild.py").write_text(CODE)

    async def main() -> None:
        harness = WorkerHarness(file, time_limit_s=10)
        unread_fd, log_fd, stderr_fd = *os.pipe(), os.dup(2)
        os.dup2(log_fd, 2)
        try:
            await harness.start()
        finally:
            os.dup2(stderr_fd, 2)
        try:
            for work_id in range(1, 4):
                assert (await harness.call(work_id, "complain")).problem is None, "only the call fails, not its batch"
        finally:
            await harness.worker.stop()
            for fd in (unread_fd, log_fd, stderr_fd):
                os.close(fd)

    asyncio.run(main())


@pytest.mark.integration
def test_worker_exits_without_waiting_for_user_threads(tmp_path: Path) -> None:
    file = tmp_path / "busy.py"
    file.write_text(CODE + "import threading\nthreading.Thread(target=threading.Event().wait).start()\n")
    command = [sys.executable, "-P", "-m", "quorate.objects.worker.main", str(file)]
    output = subprocess.run(command, capture_output=True, text=True, timeout=scaled(30), check=True).stdout
    assert "spin" in parse_schema(output).transactions


@pytest.mark.integration
def test_slow_method_does_not_block_other_calls(tmp_path: Path) -> None:
    file = tmp_path / "wild.py"
    file.write_text(CODE)
    received: list[FromWorker] = []
    pair = WorkerPair(WorkerOptions(file, time_limit_s=30.0, memory_bytes=150 << 20))

    def call(work_id: int, key: str, method: str) -> None:
        pair.send(CallBatch(work_id, ObjectName("wild", key), 0, None, (Call(method, b"{}"),)))

    def responses() -> dict[int, BatchResult | TransactionResult]:
        return {
            response.work_id: response for response in received if isinstance(response, BatchResult | TransactionResult)
        }

    async def wait_for_responses(*work_ids: int) -> None:
        while not responses().keys() >= {*work_ids}:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def main() -> None:
        await pair.start(received.append)
        while not received:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        call(1, "a", "sleep")
        call(2, "b", "add")
        await wait_for_responses(2)
        call(3, "c", "sleep")
        call(4, "d", "add")
        await wait_for_responses(4)
        pair.send(RunTransaction(5, "doze", b"{}"))
        call(6, "e", "add")
        await wait_for_responses(6)
        await pair.stop()

    asyncio.run(main())
    assert [*responses()] == [2, 4, 6]


@pytest.mark.integration
def test_memory_limit_holds_if_the_kernel_refuses_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This imitates macOS."""
    (tmp_path / "sitecustomize.py").write_text("""
import resource
def setrlimit(kind, limits):
    if kind == resource.RLIMIT_DATA:
        raise ValueError("current limit exceeds maximum limit")
resource.setrlimit = setrlimit
""")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    (file := tmp_path / "wild.py").write_text(CODE)

    async def main() -> None:
        harness = WorkerHarness(file, time_limit_s=60)
        await harness.start()
        try:
            assert (await harness.call(1, "add")).results[0].value == b"1"
            problem = (await harness.call(2, "fill")).problem
            assert problem is not None and "objects.max_memory_bytes" in problem.message
        finally:
            await harness.worker.stop()

    asyncio.run(main())


@pytest.mark.integration
def test_numpy_reserves_no_memory_for_each_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OPENBLAS_NUM_THREADS", raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", "64")
    (file := tmp_path / "solver.py").write_text("""
import glob, os, quorate
class Solver(quorate.Object):
    def count_new_threads(self) -> tuple[int, str]:
        before = glob.glob("/proc/self/task/*")
        import numpy
        return len(glob.glob("/proc/self/task/*")) - len(before), os.environ["OMP_NUM_THREADS"]
""")

    async def main() -> None:
        harness = WorkerHarness(file, time_limit_s=60)
        await harness.start()
        try:
            assert (await harness.call(1, "count_new_threads")).results[0].value == b'[0,"64"]'
        finally:
            await harness.worker.stop()

    asyncio.run(main())


def test_thread_of_a_method_cannot_call_an_activity(tmp_path: Path) -> None:
    (file := tmp_path / "wild.py").write_text(CODE)

    async def call() -> BatchResult:
        harness = WorkerHarness(file, time_limit_s=60)
        await harness.start()
        try:
            return await harness.call(1, "charge_in_thread")
        finally:
            await harness.worker.stop()

    assert "cannot be called directly" in str(asyncio.run(call()).results[0].problem)


@pytest.mark.integration
def test_cached_states_fit_in_a_low_memory_limit(tmp_path: Path) -> None:
    file = tmp_path / "votes.py"
    file.write_text("""
from quorate import EventualObject, crdt
class Votes(EventualObject):
    counts: crdt.Map[int, crdt.Map[int, crdt.Counter]]
    def size(self) -> int:
        return len(self.counts)
""")
    state = encode_entries({("me", number + 1): Tally(("counts", number, 0), 1) for number in range(10_000)})

    async def scenario() -> None:
        harness = WorkerHarness(file, time_limit_s=scaled(60))
        await harness.start()
        try:
            for work_id in range(1, 20):
                target = ObjectName("votes", str(work_id))
                harness.worker.send(CallBatch(work_id, target, 1, state, (Call("size", b"{}"),), replica="me"))
                response = await harness._received.get()
                assert isinstance(response, BatchResult)
                assert response.problem is None
                assert response.results[0].value == b"10000"
        finally:
            await harness.worker.stop()

    asyncio.run(scenario())
