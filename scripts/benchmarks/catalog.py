"""The commands that `make bench` runs, and the rows that the table shows for each."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

PER_SECOND = "/s"
ROUNDS = 3
"""Every step runs this often with each of its builds. A row with fewer rounds has no verdict."""


class Row(NamedTuple):
    """A case, as its script names it, with its title in the table. Lower is better for all units but `PER_SECOND`."""

    case: str
    title: str
    unit: str = PER_SECOND


class Section(NamedTuple):
    """A group of rows that compare two systems, as the script names them."""

    title: str
    peer: str
    rows: Sequence[Row]
    system: str = "Quorate"


class Step(NamedTuple):
    """A command line for a script in `bench/` that measures each case once."""

    command: str
    trial_options: str
    """Overrides the command's sizes in a trial run."""
    sections: Sequence[Section]
    programs: Sequence[str]
    """The servers and libraries that the command uses, as bench/versions.py names them."""
    has_uncompiled_rounds: bool = False


FILL = Row("fill", "Fill")
RESTART = Row("restart", "Restart of all nodes", "s")
MEMORY = Row("memory", "Anonymous memory per node", "MiB")
GET = Row("get", "Linearizable get, 256 in flight")
LIST = Row("list", "Page of 500 keys with a count, 4 in flight")
SMALL_LISTS = (
    Row("list", "Page of 500 keys with a count, cached"),
    Row("list-uncached", "Page of 500 keys with a count, uncached"),
)
TXN = Row("txn", "Compare and put, 256 in flight, 3 watchers")
WATCH = Row("watch-200", "Put, 200 watchers")
SEQUENTIAL_PUT = Row("put-1x1", "Put, one sequential client")
ZOOKEEPER_ROWS = (
    Row("getData", "getData, 512 in flight"),
    Row("setData", "setData, 512 in flight"),
    Row("multi", "multi of a check and two writes, 256 in flight"),
    Row("setData-1x1", "setData, one sequential client"),
)
CONSUL_ROWS = (
    Row("get", "Consistent get, 64 in flight"),
    Row("health", "Health of 20 instances, cached response"),
    Row("health-cold", "Health of 20 instances, cached instances"),
    Row("health-uncached", "Health of 20 instances, uncached"),
    Row("put", "Put, 64 in flight"),
    SEQUENTIAL_PUT,
)
CLIENT_ROWS = (
    Row("put-1", "Put, 1 caller"),
    Row("put-64", "Put, 64 callers"),
    Row("lock-1", "Lock and release, 1 caller"),
    Row("lock-64", "Lock and release, 64 callers"),
)
DRAIN = Row("drain-1", "Backlog, 1 worker, blocking function")
ASYNC_DRAINS = (
    Row("drain-async-1", "Backlog, 1 worker, async function"),
    Row("drain-async-4", "Backlog, 4 workers, async function"),
    Row("drain-async-16", "Backlog, 16 workers, async function"),
)
JOB_SIZES = (
    Row("small-jobs", "Backlog, 1 worker, jobs of 100 bytes"),
    Row("large-jobs", "Backlog, 1 worker, jobs of 100 KiB"),
)
ASYNC_END_TO_END = Row("end-to-end-async", "End to end, 64 producer tasks and 4 workers")
IDLE_LATENCY = Row("latency-1", "From submission to start, 1 idle worker", "ms")
LONG_JOBS = Row("long-jobs", "32 jobs of one second, 4 workers with 2 slots each", "s")
CELERY_ROWS = (
    DRAIN,
    Row("drain-4", "Backlog, 4 workers, blocking function"),
    Row("drain-16", "Backlog, 16 workers, blocking function"),
    *ASYNC_DRAINS,
    *JOB_SIZES,
    Row("end-to-end", "End to end, 64 producer threads and 4 workers"),
    ASYNC_END_TO_END,
    IDLE_LATENCY,
    Row("latency-16", "From submission to start, 16 idle workers", "ms"),
    LONG_JOBS,
    Row("put-1", "Plain queue: `put`, 1 process"),
    Row("put-16", "Plain queue: `put`, 16 processes"),
    Row("get-loop", "Plain queue: `get` loop, 1 process"),
)
PGQUEUER_ROWS = (
    DRAIN,
    *ASYNC_DRAINS,
    Row("large-backlog", "Backlog of 200,000 jobs, 1 worker, async function"),
    *JOB_SIZES,
    ASYNC_END_TO_END,
    IDLE_LATENCY,
    LONG_JOBS,
)
FAILOVER_ROWS = (Row("SIGKILL", "Leader killed", "ms"), Row("SIGSTOP", "Leader frozen", "ms"))
TRANSFER_ROWS = (Row("threads-1", "1 thread"), Row("threads-16", "16 threads"))
ONE_DATABASE_ROWS = (Row("postgresql-16", "PostgreSQL, 16 threads"), Row("mariadb-16", "MariaDB, 16 threads"))
ROUND_TRIP_ROWS = (
    Row("follower read, etcd API, raft", "Linearizable read on a follower", "RTT"),
    Row("handover beside the leader, Lock RPC, raft", "Lock handover beside the leader", "RTT"),
    Row("handover beside a follower, Lock RPC, raft", "Lock handover beside a follower", "RTT"),
)


def object_rows(clients: str) -> list[Row]:
    return [
        Row(f"one, {clients}", "Update one hot object"),
        Row(f"all, {clients}", "Update 1,000 objects"),
        Row(f"transfer, {clients}", "Transfer between two objects"),
        Row(f"read strong, {clients}", "Linearizable read"),
    ]


def production_step(options: str, section: Section, has_uncompiled_rounds: bool = False) -> Step:
    command = f"production.py {options} --rounds 1 --only {' '.join(row.case for row in section.rows)}"
    return Step(command, "--keys 1000 --instances 500 --seconds 0.3", [section], [section.peer], has_uncompiled_rounds)


STEPS = {
    "etcd": production_step(
        "etcd --keys 500000 --seconds 3",
        Section("etcd, 500,000 keys of 1 KiB", "etcd", [FILL, GET, LIST, TXN, SEQUENTIAL_PUT, RESTART, MEMORY]),
        has_uncompiled_rounds=True,
    ),
    "etcd-small": production_step(
        "etcd --keys 5000 --seconds 2",
        Section("etcd, 5,000 keys of 1 KiB", "etcd", [*SMALL_LISTS, TXN, WATCH, SEQUENTIAL_PUT, RESTART, MEMORY]),
        has_uncompiled_rounds=True,
    ),
    "etcd-large-values": production_step(
        "etcd --keys 150000 --value-bytes 3500 --seconds 4",
        Section("etcd, 150,000 keys of 3,500 bytes", "etcd", [FILL, SEQUENTIAL_PUT, RESTART, MEMORY]),
    ),
    "round-trips": Step(
        "round_trips.py --protocols raft --services etcd",
        "--samples 1",
        [Section("etcd, round trips between zones", "etcd", ROUND_TRIP_ROWS)],
        ["etcd"],
    ),
    "zookeeper": production_step(
        "zookeeper --keys 100000 --seconds 4",
        Section("ZooKeeper, 100,000 znodes of 1 KiB", "ZooKeeper", [FILL, *ZOOKEEPER_ROWS, RESTART, MEMORY]),
    ),
    "failover": Step(
        "failover.py --only processes --loads moderate --kills 3 --zookeeper-stops 1 --rolling 0",
        "--kills 1",
        [Section("ZooKeeper, longest write outage", "ZooKeeper", FAILOVER_ROWS)],
        ["ZooKeeper", "kazoo"],
    ),
    "consul": production_step(
        "consul --keys 100000 --seconds 2",
        Section("Consul, 100,000 keys and 10,000 instances", "Consul", [FILL, *CONSUL_ROWS, RESTART, MEMORY]),
    ),
    "objects": Step(
        "objects.py --clients libraries blocking --only one all transfer 'read strong' --seconds 2",
        "--seconds 0.2",
        [
            Section("PostgreSQL, 64 tasks of one asyncio client", "PostgreSQL", object_rows("libraries")),
            Section("PostgreSQL, 64 blocking clients", "PostgreSQL", object_rows("blocking")),
        ],
        ["PostgreSQL", "asyncpg", "psycopg"],
        has_uncompiled_rounds=True,
    ),
    "workflows": Step(
        "objects.py --workflows --seconds 3",
        "--seconds 0.3",
        [Section("DBOS on PostgreSQL", "DBOS", [Row("workflow", "Completed workflows, 64 callers")])],
        ["PostgreSQL", "DBOS"],
        has_uncompiled_rounds=True,
    ),
    "clients": Step(
        "client.py --only put,lock --rounds 1 --seconds 1.5",
        "--seconds 0.2",
        [
            Section("python-etcd3 on etcd", "python-etcd3", CLIENT_ROWS, "quorate"),
            Section("aetcd on etcd, with asyncio", "aetcd", CLIENT_ROWS, "quorate, async"),
            Section("kazoo on ZooKeeper", "kazoo", CLIENT_ROWS, "quorate"),
            Section("redis-py on one Redis server with fsync", "redis-py, synced", CLIENT_ROWS, "quorate"),
        ],
        ["etcd", "ZooKeeper", "Redis", "python-etcd3", "aetcd", "kazoo", "redis-py"],
    ),
    "queue": Step(
        "job_queue.py",
        "--jobs 16 --workers 2",
        [
            Section("Celery on one Redis server with fsync", "Celery", CELERY_ROWS),
            Section("PGQueuer on PostgreSQL with two standbys, batches of 32", "PGQueuer-standbys-32", PGQUEUER_ROWS),
            Section(
                "PGQueuer on PostgreSQL with two standbys, batches of 10", "PGQueuer-standbys-10", ASYNC_DRAINS[:1]
            ),
            Section(
                "PGQueuer on one PostgreSQL server, batches of 32", "PGQueuer-32", [*ASYNC_DRAINS[:2], ASYNC_END_TO_END]
            ),
            Section("PGQueuer on one PostgreSQL server, batches of 10", "PGQueuer-10", ASYNC_DRAINS[:1]),
        ],
        ["Redis", "PostgreSQL", "Celery", "redis-py", "PGQueuer", "asyncpg"],
    ),
    "twophase": Step(
        "twophase.py throughput --rounds 3 --seconds 1.6",
        "--seconds 0.2",
        [
            Section(
                "SQLAlchemy's `twophase=True`, two databases",
                "twophase=True",
                [*TRANSFER_ROWS, Row("tasks-16", "16 asyncio tasks")],
                "manager",
            ),
            Section("SQLAlchemy's plain commits, two databases", "plain commits", TRANSFER_ROWS, "manager"),
            Section("SQLAlchemy's plain commit, one database", "plain commits", ONE_DATABASE_ROWS, "manager"),
        ],
        ["PostgreSQL", "MariaDB", "SQLAlchemy", "psycopg", "PyMySQL", "aiomysql"],
    ),
}
