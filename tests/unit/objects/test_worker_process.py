"""The process beside a node: what runs wild in it is stopped, and it goes on."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from quorate.objects.model.schema import read_offer
from quorate.objects.protocol.messages import (
    Call,
    Calls,
    CallsDone,
    Catalogue,
    FromWorker,
    ObjectName,
    Problem,
    Run,
    RunDone,
)
from quorate.runtime.log_config import LogConfig
from quorate.services.objects.workers import supervisor
from quorate.services.objects.workers.pool import WorkerPair
from quorate.services.objects.workers.supervisor import WorkerOptions, WorkerProcess

pytestmark = pytest.mark.processes

CODE = """
import os, re, subprocess, sys, time
import quorate

print("nobody takes this for a message")

KEPT = []

class Wild(quorate.Object):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count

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

    def confuse(self) -> None:
        sys.stderr.close()  # where our traces go
        raise RuntimeError

    def keep(self) -> None:
        while True:
            KEPT.append(bytes(1 << 20))

    def die(self) -> None:
        os._exit(3)

@quorate.transaction
async def doze(t: quorate.Transaction) -> None:
    time.sleep(60)

@quorate.transaction
async def spin(t: quorate.Transaction) -> None:
    while True:
        pass
"""


class Beside:
    """A worker, and what it says."""

    def __init__(self, file: Path, log_format: str = "text") -> None:
        self.worker = WorkerProcess(WorkerOptions(file, 0.4, 150 << 20, LogConfig(format=log_format), node=2))
        self._kind = file.stem
        self._heard: asyncio.Queue[FromWorker] = asyncio.Queue()

    async def start(self) -> None:
        await self.worker.start(self._heard.put_nowait)
        await self.catalogue()

    async def catalogue(self) -> None:
        assert isinstance(await self._heard.get(), Catalogue)

    async def call(self, work: int, method: str) -> CallsDone:
        self.worker.send(Calls(work, ObjectName(self._kind, str(work)), 0, None, (Call(method, b"{}"),)))
        done = await self._heard.get()
        assert isinstance(done, CallsDone)
        assert done.work == work
        return done

    async def run(self, work: int) -> RunDone:
        self.worker.send(Run(work, "spin", b""))
        done = await self._heard.get()
        assert isinstance(done, RunDone)
        return done


@pytest.fixture
def play(tmp_path: Path) -> Callable[[Callable[[Beside], Awaitable[None]]], None]:
    file = tmp_path / "wild.py"
    file.write_text(CODE)

    async def act(scene: Callable[[Beside], Awaitable[None]]) -> None:
        beside = Beside(file)
        await beside.start()
        try:
            await scene(beside)
        finally:
            await beside.worker.stop()

    return lambda scene: asyncio.run(act(scene))


def test_what_runs_wild_is_stopped_and_blamed(
    play: Callable[[Callable[[Beside], Awaitable[None]]], None], tmp_path: Path
) -> None:
    file = tmp_path / "wild.py"

    async def scene(beside: Beside) -> None:
        await asyncio.to_thread(file.write_text, "1 / 0")  # edited: that is for the next start of the nodes
        eaten = (await beside.call(1, "eat")).results[0].problem
        assert eaten is not None
        assert eaten.message == "Wild.eat wanted more memory than objects.max_memory_bytes allows"

        too_long = Problem("too_long", "TooLong", "it took longer than 0.4 s, and was stopped")
        assert (await beside.call(2, "match")).problem == too_long
        await beside.catalogue()
        assert (await beside.run(3)).problem == too_long
        await beside.catalogue()

        died = (await beside.call(4, "die")).problem
        assert died is not None
        assert died.message == "it ended the process that it ran in (exit code 3)"
        await beside.catalogue()
        assert (await beside.call(5, "add")).results[0].answer == b"1"

        kept = (await beside.call(7, "keep")).results[0].problem
        assert kept is not None
        assert kept.name == "MemoryError"
        await beside.catalogue()  # else there would be no memory for anybody

        confused = (await beside.call(6, "confuse")).problem
        assert confused is not None
        assert confused.message.startswith("it ended the process that it ran in")
        await beside.catalogue()

    play(scene)
    child = (tmp_path / "wild.py.child").read_text()
    assert not (status := Path(f"/proc/{child}/status")).exists() or "zombie" in status.read_text()


def test_code_logs_as_its_node_does(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "speaker.py"
    file.write_text("""
import logging, quorate
class Speaker(quorate.Object):
    def speak(self) -> None:
        logging.getLogger("shop").info("sold %d", 3)
        1 / 0
""")

    async def scene() -> None:
        beside = Beside(file, "json")
        await beside.start()
        await beside.call(1, "speak")
        await beside.worker.stop()

    asyncio.run(scene())
    sold, failed = map(json.loads, capfd.readouterr().err.splitlines())
    assert (sold["level"], sold["node"], sold["logger"], sold["message"]) == ("info", 2, "shop", "sold 3")
    assert failed["message"] == "Speaker.speak of '1' failed"
    assert failed["stacktrace"].endswith("ZeroDivisionError: division by zero")


def test_a_process_that_cannot_be_started_is_started_later(
    play: Callable[[Callable[[Beside], Awaitable[None]]], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a method that has started thousands of others, say."""
    start = asyncio.create_subprocess_exec
    tries: list[str] = []

    async def scarcely(*command: str, **options: Any) -> asyncio.subprocess.Process:
        tries.append(command[0])
        if len(tries) < 3:
            raise BlockingIOError(11, "Resource temporarily unavailable")
        return await start(*command, **options)

    monkeypatch.setattr(supervisor, "FIRST_PAUSE_S", 0.01)
    monkeypatch.setattr(asyncio, "create_subprocess_exec", scarcely)

    async def scene(beside: Beside) -> None:
        assert (await beside.call(1, "add")).results[0].answer == b"1"

    play(scene)
    assert len(tries) == 3


def test_who_killed_the_process_is_guessed_only_the_second_time(tmp_path: Path) -> None:
    """An operator's `kill -9`, say: all that was under way can run again."""
    worker = WorkerProcess(WorkerOptions(tmp_path))
    heard: list[FromWorker] = []
    worker._heard = heard.append

    def end(*under_way: Calls | Run, work: int = 0, why: str = "ProcessKilled") -> list[int]:
        worker._under_way = {message.work: message for message in under_way}
        heard.clear()
        worker._blame(work, Problem("failed", why, ""))
        return [message.work for message in heard if isinstance(message, CallsDone | RunDone)]

    target = ObjectName("wild", "a")
    assert end(Run(1, "pay", b"", "first"), Calls(2, target, 0, None, (Call("add", b"", "second"),))) == []
    assert end(Run(3, "pay", b"", "third"), Calls(4, target, 0, None, (Call("add", b"", "second"),))) == [4]
    assert end(Run(5, "pay", b"", "third"), Run(6, "pay", b"", "first"), work=6) == [6]
    assert end(Run(7, "pay", b"", "third")) == []
    assert end(Run(8, "pay", b"", "fourth"), why="TooLong") == [8], "a task that it has started"


def test_nobody_waits_for_a_thread_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "busy.py"
    file.write_text(CODE + "import threading\nthreading.Thread(target=threading.Event().wait).start()\n")
    command = [sys.executable, "-P", "-m", "quorate.objects.worker.main", str(file)]
    said = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True).stdout
    assert "spin" in read_offer(said).transactions


def test_nobody_waits_for_a_method_that_takes_long(tmp_path: Path) -> None:
    file = tmp_path / "wild.py"
    file.write_text(CODE)
    heard: list[FromWorker] = []
    pair = WorkerPair(WorkerOptions(file, limit_s=30.0, memory_bytes=150 << 20))

    def call(work: int, key: str, method: str) -> None:
        pair.send(Calls(work, ObjectName("wild", key), 0, None, (Call(method, b"{}"),)))

    def answers() -> dict[int, CallsDone | RunDone]:
        return {done.work: done for done in heard if isinstance(done, CallsDone | RunDone)}

    async def until_answered(*works: int) -> None:
        while not answers().keys() >= {*works}:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def act() -> None:
        await pair.start(heard.append)
        while not heard:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        call(1, "a", "sleep")
        call(2, "b", "add")
        await until_answered(2)
        call(3, "c", "sleep")
        call(4, "d", "add")
        await until_answered(4)
        pair.send(Run(5, "doze", b"{}"))
        call(6, "e", "add")
        await until_answered(6)
        await pair.stop()

    asyncio.run(act())
    assert [*answers()] == [2, 4, 6]
