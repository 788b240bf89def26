"""The cases, and how each is measured. A measurement returns figures by name, of which the first is compared."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median
from typing import TypeAlias

from harness.cluster import wait_idle
from queues.trial import Process, Trial
from queues.workload import Request

Figures: TypeAlias = dict[str, float]

FILL_BYTES_PER_CALL = 100 << 10
WARMUP_JOBS_PER_WORKER = 25
IDLE_PAUSE_S = 0.01
LONG_JOB_S = 1.0
PUT_ROUNDS = 4


@dataclass(frozen=True)
class Case:
    """A workload. Cases that differ only in their number of jobs are equal."""

    measure: Callable[[Case, Trial], Figures]
    jobs: int = field(compare=False)
    workers: int = 1
    producers: int = 1
    callers: int = 1
    """The number of threads or tasks in each producer process."""
    job_bytes: int = 1024
    is_async: bool = False
    """Whether the function is async, and the measured producers use tasks instead of threads."""
    is_plain: bool = False
    """Whether the jobs are values for `put` and `get` instead of function calls."""
    slots: int | None = None


def drain(case: Case, trial: Trial) -> Figures:
    """Fill the queue, start the workers, and count the jobs from the moment at which all workers are ready."""
    producers = trial.start_producers(2, 32, "produce-async") if trial.deployment.has_async_client else None
    producers = producers or trial.start_producers(2, 4)
    cpu = trial.cpu_by_role()
    request = Request(trial.new_numbers(case.jobs), jobs_per_call=min(100, FILL_BYTES_PER_CALL // case.job_bytes))
    fill_s = trial.send(producers, request)
    trial.print_cpu(f"filling at {case.jobs / fill_s:,.0f}/s", cpu, case.jobs)
    trial.deployment.after_fill()
    wait_idle()
    trial.start_workers(case.workers)
    ready_s, early_jobs, cpu = time.monotonic(), trial.count_runs(), trial.cpu_by_role()
    trial.wait_for_runs()
    if early_jobs < 0.75 * case.jobs:
        trial.print_cpu("draining", cpu, case.jobs - early_jobs)
    else:
        print(f"    warning: {early_jobs:,} jobs ran while workers started, so the rate includes that; raise --jobs")
        ready_s = 0
    runs = [run for run in trial.finish() if run.ended_s >= ready_s]
    return {"per_second": len(runs) / (max(run.ended_s for run in runs) - min(run.started_s for run in runs))}


def large_drain(case: Case, trial: Trial) -> Figures:
    """Measure like `drain`. The separate function keeps a large backlog from being equal to a small one."""
    return drain(case, trial)


def start_warm(case: Case, trial: Trial) -> list[Process]:
    """Start workers and producers, pass some short jobs through them, and return the producers once all is idle."""
    trial.start_workers(case.workers)
    producers = trial.start_producers(case.producers, case.callers, "produce-async" if case.is_async else "produce")
    trial.send(producers, Request(trial.new_numbers(WARMUP_JOBS_PER_WORKER * case.workers)))
    trial.wait_for_runs()
    wait_idle()
    return producers


def run_all(case: Case, trial: Trial, sleep_s: float = 0) -> float:
    """Submit jobs to idle workers, and return the seconds from the first submission to the end of the last job."""
    producers = start_warm(case, trial)
    request, cpu = Request(trial.new_numbers(case.jobs), sleep_s), trial.cpu_by_role()
    trial.send(producers, request)
    trial.wait_for_runs()
    trial.print_cpu("end to end", cpu, case.jobs)
    runs = [run for run in trial.finish() if run.number >= request.numbers[0]]
    return max(run.ended_s for run in runs) - min(run.submitted_s for run in runs)


def end_to_end(case: Case, trial: Trial) -> Figures:
    return {"per_second": case.jobs / run_all(case, trial)}


def makespan(case: Case, trial: Trial) -> Figures:
    """Run long jobs. The same function was short during the warmup, which invites a worker to prefetch too many."""
    assert case.slots is not None
    seconds, ideal_s = run_all(case, trial, LONG_JOB_S), LONG_JOB_S * math.ceil(case.jobs / (case.workers * case.slots))
    return {"seconds": seconds, "ideal_s": ideal_s, "times_ideal": seconds / ideal_s}


def latency(case: Case, trial: Trial) -> Figures:
    """Submit one job at a time, with pauses, and measure from before the call to the start of the function."""
    producers = start_warm(case, trial)
    request = Request(trial.new_numbers(case.jobs), pause_s=IDLE_PAUSE_S)
    trial.send(producers, request)
    trial.wait_for_runs()
    runs = [run for run in trial.finish() if run.number >= request.numbers[0]]
    times_ms = sorted(1000 * (run.started_s - run.submitted_s) for run in runs)
    return {"median_ms": median(times_ms), "p99_ms": times_ms[math.ceil(0.99 * len(times_ms)) - 1]}


def enqueue(case: Case, trial: Trial) -> Figures:
    """Add jobs without workers. A single producer of a plain queue takes turns with one that puts keys."""
    producers = trial.start_producers(case.producers)
    key_writers = trial.start_producers(1, command="put-keys") if case.is_plain and case.producers == 1 else []
    trial.send(producers, Request(trial.new_numbers(10 * case.producers)))
    trial.send(key_writers, Request(list(range(-10, 0))))
    wait_idle()
    rounds = PUT_ROUNDS if key_writers else 1
    jobs_per_round, queue_s, keys_s, cpu = math.ceil(case.jobs / rounds), 0.0, 0.0, trial.cpu_by_role()
    for _ in range(rounds):
        request = Request(trial.new_numbers(jobs_per_round))
        queue_s += trial.send(producers, request)
        keys_s += trial.send(key_writers, request)
    jobs = rounds * jobs_per_round
    trial.print_cpu("with the put of a key" if key_writers else "adding", cpu, jobs)
    trial.check_stored()
    comparison = {"key_puts_per_second": jobs / keys_s, "times_key_put": queue_s / keys_s} if key_writers else {}
    return {"per_second": jobs / queue_s, **comparison}


CASES = {
    "drain-1": Case(drain, 25_000),
    "drain-4": Case(drain, 25_000, workers=4),
    "drain-16": Case(drain, 25_000, workers=16),
    "drain-async-1": Case(drain, 25_000, is_async=True),
    "drain-async-4": Case(drain, 25_000, workers=4, is_async=True),
    "drain-async-16": Case(drain, 25_000, workers=16, is_async=True),
    "large-backlog": Case(large_drain, 200_000, is_async=True),
    "small-jobs": Case(drain, 25_000, job_bytes=100, is_async=True),
    "large-jobs": Case(drain, 1_500, job_bytes=100 << 10, is_async=True),
    "end-to-end": Case(end_to_end, 10_000, workers=4, producers=4, callers=16),
    "end-to-end-async": Case(end_to_end, 10_000, workers=4, producers=4, callers=16, is_async=True),
    "latency-1": Case(latency, 300),
    "latency-16": Case(latency, 300, workers=16),
    "long-jobs": Case(makespan, 32, workers=4, slots=2),
    "put-1": Case(enqueue, 2_000, is_plain=True),
    "put-16": Case(enqueue, 6_000, producers=16, is_plain=True),
    "get-loop": Case(drain, 1_500, is_plain=True),
}
