"""The module that `quorate worker` loads. As a program, it is a producer of function jobs."""

from __future__ import annotations

import sys

import uvloop

import quorate
from queues import workload
from queues.workload import QUEUE, Order, settings


@quorate.activity
def run(order: Order) -> None:
    workload.run(order)


@quorate.activity
async def run_async(order: Order) -> None:
    await workload.run_async(order)


def produce() -> None:
    with quorate.Client([settings().endpoint]) as client:
        queue = client.queue(QUEUE)

        def add(orders: list[Order]) -> None:
            for order in orders:
                queue.submit(run_async if settings().is_async else run, order)

        workload.produce(lambda: add)


async def produce_async() -> None:
    async with quorate.AsyncClient([settings().endpoint]) as client:
        queue = client.queue(QUEUE)

        async def add(orders: list[Order]) -> None:
            for order in orders:
                await queue.submit(run_async if settings().is_async else run, order)

        await workload.produce_async(add)


if __name__ == "__main__":
    if sys.argv[1] == "produce":
        produce()
    else:
        uvloop.run(produce_async())
