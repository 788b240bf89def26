"""The functions that real workers run in tests. They record their attempts in a `Journal`, and wait at its gate."""

from __future__ import annotations

import asyncio
import ctypes
import json
import os
import signal
import threading
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import quorate

FAST = quorate.Backoff(0.01, 0.01)
HOUR_S = 3600
POLL_S = 0.02


def pause(seconds: float) -> None:
    """Stand in for a job's work, or wait between polls. Importing `cluster.pause` would slow down every child."""
    threading.Event().wait(seconds)


class Event(NamedTuple):
    """The start or the end of an attempt."""

    kind: str
    label: str
    job_id: str
    attempt: int
    token: int
    pid: int
    worker_pid: int


class Journal:
    """A file to which jobs append their events, and a gate that holds some jobs until a test opens it."""

    def __init__(self, path: str) -> None:
        self.path = path

    def record(self, kind: str, label: str) -> None:
        job = quorate.current_activity()
        line = json.dumps([kind, label, job.idempotency_key, job.attempt, job.token, os.getpid(), os.getppid()])
        with open(self.path, "ab", buffering=0) as file:
            file.write(f"\n{line}".encode())  # If a kill cuts this write short, the next line is still intact.

    def events(self, kind: str, prefix: str = "") -> list[Event]:
        lines = Path(self.path).read_text().split("\n") if os.path.exists(self.path) else []
        events = [Event(*json.loads(line)) for line in lines if line.endswith("]")]
        return [event for event in events if event.kind == kind and event.label.startswith(prefix)]

    def open_gate(self) -> None:
        Path(f"{self.path}.open").touch()

    def is_gate_open(self) -> bool:
        return os.path.exists(f"{self.path}.open")


@quorate.activity(attempts=None, backoff=FAST, timeout=HOUR_S)
def work(path: str, label: str, seconds: float = 0, is_gated: bool = False) -> None:
    journal = Journal(path)
    journal.record("start", label)
    pause(seconds)
    while is_gated and not journal.is_gate_open():
        pause(POLL_S)
    journal.record("end", label)


@quorate.activity(attempts=None, backoff=FAST, timeout=HOUR_S, keep_result=HOUR_S)
async def work_async(path: str, label: str, seconds: float = 0, is_gated: bool = False) -> str:
    journal = Journal(path)
    journal.record("start", label)
    await asyncio.sleep(seconds)
    while is_gated and not journal.is_gate_open():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    journal.record("end", label)
    return label


@quorate.activity(attempts=1, timeout=HOUR_S)
def work_once(path: str, label: str, seconds: float = 0, is_gated: bool = False) -> None:
    work(path, label, seconds, is_gated)


@quorate.activity(concurrency=2, timeout=HOUR_S)
def work_in_pairs(path: str, label: str) -> None:
    work(path, label, is_gated=True)


@quorate.activity(attempts=2, backoff=quorate.Backoff(0.5, 0.5), concurrency=1, timeout=HOUR_S)
def work_alone(path: str, label: str, is_gated: bool = False, fails: bool = False) -> None:
    if fails and quorate.current_activity().attempt == 1:
        Journal(path).record("failed", label)
        raise ValueError("the database is down")
    work(path, label, is_gated=is_gated)


@quorate.activity(keep_result=timedelta(hours=1))
def add_tax(total: Decimal) -> Decimal:
    return total * Decimal("1.2")


@quorate.activity(keep_result=HOUR_S)
async def make_text(size: int) -> str:
    return "x" * size


@quorate.activity
def discard(text: str) -> None:
    pass


@quorate.activity
async def discard_async(text: str) -> None:
    pass


@quorate.activity(attempts=3, backoff=FAST)
def fail(path: str, label: str, failures: int) -> None:
    Journal(path).record("start", label)
    if quorate.current_activity().attempt <= failures:
        raise ValueError("the database is down")


@quorate.activity
async def fail_for_good() -> None:
    raise quorate.PermanentError("no such order")


@quorate.activity(attempts=2, backoff=FAST)
def crash(path: str, label: str) -> None:
    Journal(path).record("start", label)
    os._exit(3)


@quorate.activity(attempts=2, backoff=FAST)
def kill_worker(path: str, label: str) -> None:
    Journal(path).record("start", label)
    os.kill(os.getppid(), signal.SIGKILL)
    pause(HOUR_S)


@quorate.activity(attempts=2, backoff=FAST, timeout=0.3)
async def hang_async(path: str, label: str) -> None:
    try:
        await asyncio.sleep(HOUR_S)
    except asyncio.CancelledError:
        Journal(path).record("cancelled", label)
        raise


@quorate.activity(attempts=1, timeout=0.5)
def hang(path: str, label: str, holds_gil: bool = False) -> None:
    Journal(path).record("start", label)
    while True:
        (ctypes.PyDLL if holds_gil else ctypes.CDLL)(None).sleep(HOUR_S)


@quorate.activity(keep_result=HOUR_S)
def current_trace_id() -> int:
    from opentelemetry import trace

    return trace.get_current_span().get_span_context().trace_id


@quorate.activity(keep_result=HOUR_S, attempts=1)
def read_key(key: str) -> str:
    with quorate.Client() as client:
        entry = client.get(key)
    return "" if entry is None else entry.value.decode()


@quorate.periodic("* * * * * *", queue="ticks", arguments={"name": "tick"})
@quorate.activity
def tick(name: str) -> None:
    Journal(os.environ["TICK_JOURNAL"]).record("start", name)
