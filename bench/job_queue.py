"""Compares Quorate's job queue on three nodes with Celery on one Redis server that syncs every write.

Producers and workers are long-lived processes with blocking clients, which add or run one job at a time. A job is a
JSON order of about 1 KiB, and is acknowledged after it has run. Celery uses its solo pool, so it neither forks nor
passes jobs between processes. It prefetches as usual, stores no results, and sends no events.

The producers first fill the queue ("enqueue"), the workers then empty it ("drain"), and finally both run together
("end-to-end"). Starting the processes is not timed. The benchmark fails unless every job ran exactly once.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

from celery import Celery, signals

import quorate
from client import RedisServer
from harness.cluster import BenchmarkError, Cluster, QuorateNodes, exit_on_error, wait_idle
from harness.etcd_cluster import etcd_mode

PROCESS_COUNTS = (1, 4)
TIMEOUT_S = 300
CONTEXT = multiprocessing.get_context("spawn")
ITEMS = [{"sku": f"SKU-{n:08}", "title": "Cotton shirt, navy blue", "quantity": 2, "cents": 2499} for n in range(11)]


@dataclass(frozen=True)
class JobQueue:
    """A queue of either system. Its workers append the number of each job that they run to `journal`."""

    system: str
    endpoint: str
    name: str
    journal: Path

    def celery(self) -> Any:
        app = Celery(broker=f"redis://{self.endpoint}")
        app.conf.update(
            task_default_queue=self.name,
            task_acks_late=True,
            task_ignore_result=True,
            worker_enable_remote_control=False,
        )
        return app

    def produce(self, batches: Sequence[range], barrier: Barrier) -> None:
        """Add the jobs, and wait at the barrier before and after each batch."""
        with contextlib.ExitStack() as stack:
            put: Callable[[Any], object]
            if self.system == "Quorate":
                put = stack.enter_context(quorate.Client([self.endpoint])).queue(self.name).put
            else:
                app = self.celery()
                producer = stack.enter_context(app.producer_or_acquire())

                def put(order: Any) -> object:
                    # Without argsrepr, Celery would format each order for its logs, and send that text too.
                    return app.send_task("run", [order], producer=producer, ignore_result=True, argsrepr="")

            for batch in batches:
                barrier.wait()
                for number in batch:
                    put({"number": number, "customer": f"customer-{number}@example.com", "items": ITEMS})
                barrier.wait()

    def work(self, barrier: Barrier) -> None:
        """Wait at the barrier, and then run jobs forever."""
        journal = os.open(self.journal, os.O_WRONLY | os.O_APPEND)

        def run(order: dict[str, Any]) -> None:
            os.write(journal, b"%09d\n" % (order["number"] if order["items"] == ITEMS else -1))

        if self.system == "Quorate":
            queue = quorate.Client([self.endpoint]).queue(self.name)
            queue.counts()  # Connect, as Celery does before it reports that it is ready.
            barrier.wait()
            for job in queue:
                with job:
                    run(job.value)
        else:
            app = self.celery()
            app.task(name="run")(run)
            signals.worker_ready.connect(lambda **_: barrier.wait(), weak=False)
            without = [f"--without-{feature}" for feature in ("gossip", "mingle", "heartbeat")]
            app.worker_main(["--quiet", "worker", "--pool=solo", "--loglevel=error", *without])

    def wait_for_jobs(self, count: int) -> float:
        """Return the time at which `count` jobs had run. Raise `BenchmarkError` unless each ran once, and intact."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while self.journal.stat().st_size < 10 * count and time.monotonic() < deadline_s:
            time.sleep(0.005)
        end_s = time.monotonic()
        wait_idle()
        numbers = sorted(map(int, self.journal.read_bytes().split()))
        if numbers != list(range(count)):
            missing = len(set(range(count)) - set(numbers))
            raise BenchmarkError(f"{self.system} ran {len(numbers)} jobs for {count}, and missed {missing}")
        return end_s


@contextlib.contextmanager
def processes(targets: Sequence[Callable[[Barrier], None]]) -> Iterator[Barrier]:
    """Run each function in a process, and provide a barrier for all of them and the caller."""
    barrier = CONTEXT.Barrier(len(targets) + 1, timeout=TIMEOUT_S)
    with contextlib.ExitStack() as stack:
        for target in targets:
            process = CONTEXT.Process(target=target, args=(barrier,))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield barrier


def measure(queue: JobQueue, count: int, jobs: int) -> dict[str, float]:
    """Return the jobs per second of each case, with `count` producers and as many workers."""
    queue.journal.write_bytes(b"")
    warmup, first, second = range(count), range(count, count + jobs), range(count + jobs, count + 2 * jobs)
    shares = [[batch[index::count] for batch in (warmup, first, second)] for index in range(count)]

    def start(barrier: Barrier) -> float:
        barrier.wait()
        return time.monotonic()

    with processes([partial(queue.produce, share) for share in shares]) as producers:
        producers.wait()
        producers.wait()  # Each producer has connected, and added one job.
        wait_idle()
        start_s = start(producers)
        producers.wait()
        rates = {"enqueue": jobs / (time.monotonic() - start_s)}
        with processes([queue.work] * count) as workers:
            start_s = start(workers)
            rates["drain"] = first.stop / (queue.wait_for_jobs(first.stop) - start_s)
            start_s = start(producers)
            rates["end-to-end"] = jobs / (queue.wait_for_jobs(second.stop) - start_s)
    return {f"{case}-{count}": round(rate, 1) for case, rate in rates.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=3_000, help="jobs per case (default %(default)s)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the jobs per second to this file")
    options = parser.parse_args()
    servers: dict[str, Callable[[Path], Cluster]] = {
        "Celery": partial(RedisServer, sync="always"),
        "Quorate": partial(QuorateNodes, service="etcd", get_mode=etcd_mode),
    }
    rates: dict[str, dict[str, float]] = {system: {} for system in servers}
    for system, create in servers.items():
        with tempfile.TemporaryDirectory(prefix="bench-queue-") as directory, create(Path(directory)) as server:
            for count in PROCESS_COUNTS:
                leader = next(endpoint for endpoint, mode in server.modes().items() if mode == "leader")
                queue = JobQueue(system, leader, f"orders-{count}", Path(directory, "journal"))
                rates[system] |= measure(queue, count, options.jobs)
        print(f"{system:<9}", *(f"{case}={rate:,.0f}/s" for case, rate in rates[system].items()), flush=True)
    if options.json is not None:
        options.json.write_text(json.dumps(rates, indent=2))


if __name__ == "__main__":
    with exit_on_error():
        main()
