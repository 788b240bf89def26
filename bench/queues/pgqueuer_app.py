"""PGQueuer's producer and worker, configured as its guide to performance tuning recommends.

They use asyncpg and uvloop, with a pool for producers and one connection for a worker. Blocking producers use psycopg.
The durability is "balanced": the jobs are in the WAL, but their history and statistics are not. PGQueuer runs only
async functions, so a blocking function runs in `asyncio.to_thread`.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from datetime import timedelta

import asyncpg
import msgspec
import psycopg
import uvloop
from pgqueuer import Job, Queries, QueueManager
from pgqueuer.db import SyncPsycopgDriver
from pgqueuer.queries import SyncQueries

from queues import workload
from queues.workload import QUEUE, Order, settings


def enqueue_arguments(orders: list[Order]) -> tuple[list[str], list[bytes], list[int]]:
    return [QUEUE] * len(orders), [msgspec.json.encode(order) for order in orders], [0] * len(orders)


async def install(url: str) -> None:
    os.environ["PGQUEUER_DURABILITY"] = "balanced"
    connection = await asyncpg.connect(url)
    queries = Queries.from_asyncpg_connection(connection)
    await queries.install()
    await queries.optimize_autovacuum()
    tables = await connection.fetch("SELECT relname, relpersistence::text FROM pg_class WHERE relkind = 'r'")
    is_logged = {name: persistence == "p" for name, persistence in tables}
    assert is_logged["pgqueuer"] and not is_logged["pgqueuer_log"], "the durability is not balanced"
    await connection.close()


def produce() -> None:
    def connect() -> Callable[[list[Order]], object]:
        queries = SyncQueries(SyncPsycopgDriver(psycopg.connect(settings().endpoint, autocommit=True)))
        return lambda orders: queries.enqueue(*enqueue_arguments(orders))

    workload.produce(connect)


async def produce_async() -> None:
    async def keep_session(connection: object) -> None:
        """Replace the query with which the pool would reset a connection after every call."""

    size = settings().callers
    async with asyncpg.create_pool(settings().endpoint, min_size=size, max_size=size, reset=keep_session) as pool:
        queries = Queries.from_asyncpg_pool(pool)
        await workload.produce_async(lambda orders: queries.enqueue(*enqueue_arguments(orders)))


async def work() -> None:
    manager = QueueManager(Queries.from_asyncpg_connection(await asyncpg.connect(settings().endpoint)))

    async def run(job: Job) -> None:
        order = msgspec.json.decode(job.payload)
        await (workload.run_async(order) if settings().is_async else asyncio.to_thread(workload.run, order))

    manager.entrypoint(QUEUE)(run)
    slots = settings().slots
    print("ready", flush=True)
    await manager.run(
        batch_size=settings().batch_size if slots is None else slots // 2,  # The limit must be two batches or more.
        max_concurrent_tasks=slots,
        log_aggregation_interval=timedelta(0),
    )


if __name__ == "__main__":
    match sys.argv[1]:
        case "install":
            uvloop.run(install(sys.argv[2]))
        case "produce":
            produce()
        case "produce-async":
            uvloop.run(produce_async())
        case _:
            uvloop.run(work())
