"""Starts the servers of each system, and names the programs of its producers and workers."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import redis

import quorate
from client import RedisServer
from harness.cluster import BENCH_DIR, BenchmarkError, QuorateNodes
from harness.etcd_cluster import etcd_mode
from harness.postgres import PostgresCluster
from production import QUOTA_SETTINGS
from queues.workload import QUEUE

SOURCE_DIR = Path(quorate.__file__).resolve().parents[1]


@dataclass(frozen=True)
class Deployment:
    """The running servers of one system, with one empty queue."""

    endpoint: str
    process_ids: dict[str, int]
    count_jobs: Callable[[], int]
    """Returns the number of jobs that are stored and not acknowledged."""
    app: str
    """The module whose commands "produce" and "work" run a producer and a worker."""
    has_async_client: bool = False
    source_dir: Path = SOURCE_DIR
    """The directory from which producers and workers import Quorate."""
    batch_size: int = 1
    after_fill: Callable[[], object] = lambda: None

    def worker_arguments(self, slots: int | None) -> list[str]:
        """Return the arguments with which Python runs a worker."""
        if self.app != "queues.quorate_app":
            return ["-m", self.app, "work"]
        concurrency = [] if slots is None else [f"--concurrency={slots}"]
        return ["-m", "quorate", "worker", self.app, f"--queue={QUEUE}", *concurrency]


@contextlib.contextmanager
def start_quorate(directory: Path, is_plain: bool, node_source: Path, client_source: Path) -> Iterator[Deployment]:
    nodes = QuorateNodes(directory, service="etcd", get_mode=etcd_mode, settings=lambda node: QUOTA_SETTINGS)
    nodes.interpreter = ["env", f"PYTHONPATH={node_source}", sys.executable]
    with nodes:
        modes = nodes.modes()
        leader = next(endpoint for endpoint, mode in modes.items() if mode == "leader")

        def count_jobs() -> int:
            with quorate.Client([leader]) as client:
                counts = client.queue(QUEUE).counts()
            return counts.waiting + counts.delayed + counts.in_flight + counts.dead

        process_ids = {
            f"node {index} ({modes[endpoint]})": process.pid
            for index, (endpoint, process) in enumerate(zip(nodes.endpoints, nodes.processes, strict=True))
        }
        app = "queues.plain_app" if is_plain else "queues.quorate_app"
        yield Deployment(leader, process_ids, count_jobs, app, not is_plain, client_source)


@contextlib.contextmanager
def start_celery(directory: Path) -> Iterator[Deployment]:
    with RedisServer(directory, sync="always") as server, redis.Redis.from_url(f"redis://{server.endpoints[0]}") as db:

        def count_jobs() -> int:
            return sum(db.pipeline().llen(QUEUE).hlen("unacked").execute())

        process_id = db.pipeline().info("server").execute()[0]["process_id"]
        yield Deployment(server.endpoints[0], {"Redis": process_id}, count_jobs, "queues.celery_app")


@contextlib.contextmanager
def start_pgqueuer(directory: Path, standbys: int, batch_size: int) -> Iterator[Deployment]:
    app = "queues.pgqueuer_app"
    with PostgresCluster(directory, standbys) as postgres:
        if subprocess.call([sys.executable, "-m", app, "install", postgres.url], cwd=BENCH_DIR) != 0:
            raise BenchmarkError("cannot create PGQueuer's tables; the extra `bench` installs PGQueuer")
        yield Deployment(
            postgres.url,
            postgres.process_ids(),
            lambda: int(postgres.query("SELECT count(*) FROM pgqueuer")),
            app,
            has_async_client=True,
            batch_size=batch_size,
            # Autovacuum would have given the planner its statistics while a real backlog grew.
            after_fill=lambda: postgres.query("ANALYZE pgqueuer"),
        )
