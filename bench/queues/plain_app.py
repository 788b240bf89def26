"""The producer and the `get` loop of a plain queue. They also run with checkouts that have no function jobs."""

from __future__ import annotations

import sys

import quorate
from queues import workload
from queues.workload import QUEUE, Order, settings


def produce(client: quorate.Client) -> None:
    queue = client.queue(QUEUE)
    workload.produce(lambda: lambda orders: queue.put(orders[0]) if len(orders) == 1 else queue.put_many(orders))


def put_keys(client: quorate.Client) -> None:
    def add(orders: list[Order]) -> None:
        for order in orders:
            client.put(f"keys/{order['number']:09}", order)

    workload.produce(lambda: add)


def work(client: quorate.Client) -> None:
    print("ready", flush=True)
    for job in client.queue(QUEUE):
        with job:
            workload.run(job.value)


if __name__ == "__main__":
    with quorate.Client([settings().endpoint]) as connected:
        {"produce": produce, "put-keys": put_keys, "work": work}[sys.argv[1]](connected)
