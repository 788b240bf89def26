"""The job that every system runs, the journal that records its runs, and the loop of a producer process."""

from __future__ import annotations

import asyncio
import functools
import os
import random
import struct
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeAlias

import msgspec

SETTINGS_ENV_VAR = "BENCH_QUEUE_SETTINGS"
QUEUE = "orders"
ORDER_BYTES, ITEM_BYTES = 100, 85
"""The approximate sizes of an order without items, and of each item, as JSON."""
RECORD = struct.Struct("qddd")
CORRUPT = -1
"""The number that the journal records for a job whose items have changed."""

Order: TypeAlias = dict[str, Any]


class Settings(msgspec.Struct, frozen=True):
    """The settings of a producer or worker process, which it reads from its environment."""

    endpoint: str
    journal: str
    job_bytes: int
    is_async: bool
    """Whether the jobs call the async function."""
    slots: int | None
    """The number of jobs that a worker may run at a time, or None for the system's usual configuration."""
    batch_size: int = 1
    """The number of jobs that a PGQueuer worker takes in one query."""
    callers: int = 1
    """The number of threads or tasks in a producer process."""


class Request(msgspec.Struct, frozen=True):
    """Tells a producer to add the jobs with these numbers."""

    numbers: list[int]
    sleep_s: float = 0
    """The duration of each job."""
    pause_s: float = 0
    """The time that a blocking caller waits before each call."""
    jobs_per_call: int = 1
    """Above 1, the producer uses its client's batch call, if there is one."""


class Run(NamedTuple):
    """One execution of a job. The times are from the monotonic clock, which all processes of a machine share."""

    number: int
    submitted_s: float
    started_s: float
    ended_s: float


@functools.cache
def settings() -> Settings:
    return msgspec.json.decode(os.environ[SETTINGS_ENV_VAR], type=Settings)


@functools.cache
def items() -> list[dict[str, Any]]:
    """Return the items of every order. Their text is random, because PostgreSQL compresses large values."""
    generator = random.Random(0)
    return [
        {"sku": generator.randbytes(6).hex(), "title": generator.randbytes(12).hex(), "quantity": 2, "cents": 2499}
        for _ in range((settings().job_bytes - ORDER_BYTES) // ITEM_BYTES)
    ]


@functools.cache
def journal_fd() -> int:
    return os.open(settings().journal, os.O_WRONLY | os.O_APPEND)


def record(order: Order, started_s: float) -> None:
    number = order["number"] if order["items"] == items() else CORRUPT
    os.write(journal_fd(), RECORD.pack(number, order["submitted_s"], started_s, time.monotonic()))


def run(order: Order) -> None:
    started_s = time.monotonic()
    if order["sleep_s"]:
        time.sleep(order["sleep_s"])
    record(order, started_s)


async def run_async(order: Order) -> None:
    started_s = time.monotonic()
    if order["sleep_s"]:
        await asyncio.sleep(order["sleep_s"])
    record(order, started_s)


def orders_by_call(request: Request, caller: int) -> Iterator[list[Order]]:
    """Yield the orders for each call of one thread or task, with the current time as that of their submission."""
    numbers = request.numbers[caller :: settings().callers]
    for start in range(0, len(numbers), request.jobs_per_call):
        if request.pause_s:
            time.sleep(request.pause_s)
        common = {"submitted_s": time.monotonic(), "sleep_s": request.sleep_s, "currency": "EUR", "items": items()}
        yield [{"number": number, **common} for number in numbers[start : start + request.jobs_per_call]]


def next_request() -> Request | None:
    """Report that this producer is ready, and wait for a request. Return None when stdin is closed."""
    print("ready", flush=True)
    line = sys.stdin.readline()
    return msgspec.json.decode(line, type=Request) if line else None


def produce(connect: Callable[[], Callable[[list[Order]], object]]) -> None:
    """Serve requests with threads. `connect` returns the function with which one thread adds jobs."""
    functions = [connect() for _ in range(settings().callers)]

    def call(request: Request, caller: int) -> None:
        for orders in orders_by_call(request, caller):
            functions[caller](orders)

    with ThreadPoolExecutor(len(functions)) as threads:
        while request := next_request():
            list(threads.map(functools.partial(call, request), range(len(functions))))


async def produce_async(add: Callable[[list[Order]], Awaitable[object]]) -> None:
    """Serve requests with tasks."""

    async def call(request: Request, caller: int) -> None:
        for orders in orders_by_call(request, caller):
            await add(orders)

    while request := await asyncio.to_thread(next_request):
        await asyncio.gather(*(call(request, caller) for caller in range(settings().callers)))
