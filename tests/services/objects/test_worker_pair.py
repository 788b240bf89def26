"""Whichever process runs a call, and however often: it runs on the state that the node wanted."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from quorate.objects.messages import Call, Called, Calls, CallsDone, Catalogue, FromWorker, ObjectName, ToWorker
from quorate.services.objects import ration, worker_pair, worker_process
from quorate.services.objects.table import Row
from quorate.services.objects.worker_pair import WorkerPair
from quorate.services.objects.worker_process import WorkerOptions
from quorate.services.objects.works import Works

CATALOGUE = Catalogue("", ("cell",), (), b"")


class Process:
    """Counts.  It keeps what its last call of an object left, as the real one does."""

    all: list[Process]

    def __init__(self, options: WorkerOptions, is_long: Callable[[int, int, float], None]) -> None:
        self.is_long = is_long
        self.is_stuck = False
        self.is_begun = False
        self.sent: list[ToWorker] = []
        self.held: dict[ObjectName, bytes] = {}
        self.all.append(self)

    def begin(self, heard: Callable[[FromWorker], None]) -> None:
        self.heard = heard
        self.is_begun = True
        self.start_anew()

    def send(self, message: ToWorker) -> None:
        self.sent.append(message)

    def start_anew(self) -> None:
        self.sent, self.held, self.is_stuck = [], {}, False
        asyncio.get_running_loop().call_soon(self.heard, CATALOGUE)

    def work(self) -> None:
        message = self.sent.pop(0)
        if isinstance(message, Calls):
            state, held = message.state, self.held.pop(message.target, None)
            if state is None and message.revision:
                if held is None:
                    self.heard(CallsDone(message.work, (), needs_state=True))
                    return
                state = held
            count = int(state or b"0") + len(message.calls)
            self.held[message.target] = b"%d" % count
            self.heard(CallsDone(message.work, (Called(b"%d" % count),) * len(message.calls), b"%d" % count))


@pytest.mark.parametrize("seed", range(10))
def test_each_call_runs_on_the_state_that_the_node_wanted(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(seed)
    Process.all = []
    monkeypatch.setattr(worker_pair, "WorkerProcess", Process)
    monkeypatch.setattr(worker_pair, "REMEMBERED_S", 0.002)
    monkeypatch.setattr(ration, "BUSY_S", 2 * ration.UNKNOWN_S)
    rows: dict[ObjectName, Row] = {}
    answered = asked = 0

    async def act() -> None:
        nonlocal answered, asked
        works = Works(WorkerPair(WorkerOptions(Path())))
        await works.start()
        await asyncio.sleep(0)

        def call(target: ObjectName) -> None:
            row = rows.get(target)

            def done(answer: CallsDone | None) -> None:
                nonlocal answered
                answered += 1
                if answer is None:
                    return
                assert answer.results[0].answer == b"%d" % (int(row[1] if row else 0) + 1)
                if random.random() < 0.6 and rows.get(target) == row:
                    revision = (row[0] if row else 0) + 1
                    assert answer.state is not None
                    rows[target] = revision, answer.state
                    works.note_cached(target, revision, answer.cache_tag)

            works.call(target, row, (Call(random.choice("abc"), b""),), done)

        for _ in range(400):
            process = random.choice(Process.all)
            chance = random.random()
            if chance < 0.4:
                asked += 1
                call(ObjectName("cell", random.choice("xyz")))
            elif chance < 0.95:
                if process.sent and not process.is_stuck:
                    process.work()
            elif process.is_begun and process.sent and isinstance(first := process.sent[0], Calls):
                process.is_stuck = not process.is_stuck
                if process.is_stuck:
                    process.is_long(first.work, 0, random.random() / 4)
                else:
                    process.start_anew()
            await asyncio.sleep(0.0001 if random.random() < 0.1 else 0)
        for _ in range(1000):
            for process in Process.all:
                process.is_stuck = False
                if process.sent:
                    process.work()
            await asyncio.sleep(0)

    asyncio.run(act())
    assert answered >= asked > 100


def test_the_second_process_is_ready_before_it_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    Process.all = []
    monkeypatch.setattr(worker_pair, "WorkerProcess", Process)

    def call(work: int) -> Calls:
        return Calls(work, ObjectName("cell", str(work)), 0, None, (Call(f"method{work}", b""),))

    async def act() -> None:
        pair = WorkerPair(WorkerOptions(Path()))
        await pair.start(lambda message: None)
        for _ in range(3):
            await asyncio.sleep(0)
        quick, slow = Process.all
        pair.send(call(1))
        pair.send(call(2))
        assert [quick.sent, slow.sent] == [[call(1)], []]
        quick.is_stuck = True
        quick.is_long(1, 0, worker_process.LONG_S)
        assert slow.sent == [call(2)]

    asyncio.run(act())
