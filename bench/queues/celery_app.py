"""Celery's producer and worker.

The worker uses the solo pool, so it neither forks nor passes jobs between processes. It acknowledges a job after it has
run, prefetches as usual, stores no results, and sends no events. For long jobs, it has a process for each slot, and
prefetches nothing beyond them.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from celery import Celery, signals

from queues import workload
from queues.workload import QUEUE, Order, settings


def create_app() -> Any:
    app = Celery(broker=f"redis://{settings().endpoint}")
    app.conf.update(
        task_default_queue=QUEUE, task_acks_late=True, task_ignore_result=True, worker_enable_remote_control=False
    )
    return app


def produce() -> None:
    app = create_app()

    def connect() -> Callable[[list[Order]], None]:
        producer = app.amqp.Producer(app.connection_for_write(), auto_declare=False)

        def add(orders: list[Order]) -> None:
            for order in orders:
                # Without argsrepr, Celery would format each order for its logs, and send that text too.
                app.send_task("run", [order], producer=producer, ignore_result=True, argsrepr="")

        return add

    workload.produce(connect)


def work() -> None:
    app = create_app()
    app.conf.worker_redirect_stdouts = False
    app.task(name="run")(workload.run)
    signals.worker_ready.connect(lambda **_: print("ready", flush=True), weak=False)
    slots = settings().slots
    pool = ["--pool=solo"] if slots is None else [f"--concurrency={slots}", "--prefetch-multiplier=1"]
    without = [f"--without-{feature}" for feature in ("gossip", "mingle", "heartbeat")]
    app.worker_main(["--quiet", "worker", "--loglevel=error", *pool, *without])


if __name__ == "__main__":
    {"produce": produce, "work": work}[sys.argv[1]]()
