"""Runs many simulation plans in parallel, reruns some to check determinism, and totals the results.

```python
for summary in run_campaign((generate_plan(seed, options) for seed in range(100)), run, workers=2):
    print(summary.plan.seed, summary.check or "passed")
```
"""

from __future__ import annotations

import hashlib
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol, TypeAlias

from quorate.simulation.runner.process_pool import DIED, ProcessPool, TaskFailure
from quorate.simulation.runtime.plan import Plan, RunResult
from quorate.simulation.runtime.violation import Violation

TICK_INTERVAL_S = 0.25
"""The longest real time between two calls of `on_tick` while waiting for runs."""

COVERAGE_MIN_RUNS, COVERAGE_MIN_SIMULATED_S, COVERAGE_MIN_NODES = 20, 1200.0, 3
"""A campaign with at least this many runs, total simulated seconds and nodes must reach the required coverage.

With fewer nodes, leaders never step down and no node's data may be corrupted. A short run ends before it takes any
snapshots.
"""
FULL_COVERAGE_MIN_RUNS = 100
"""A campaign with at least this many runs must exercise every fault. Each run uses only a subset of them."""

DETERMINISM_CHECK = "determinism"


class PlanRunner(Protocol):
    """The signature of a function that executes one simulation plan and returns its result.

    It must be a module-level function so that worker processes can call it.
    """

    def __call__(self, plan: Plan, *, record: bool = False) -> RunResult: ...


@dataclass(frozen=True, slots=True)
class Summary:
    """The result of a simulator run without its trace, small enough to be sent between processes."""

    plan: Plan
    check: str = ""
    """The name of the violated check, or "" if the run passed."""
    text: str = ""
    violated_at_s: float = 0.0
    coverage: Mapping[str, int] = field(default_factory=dict)
    digest: str = ""
    simulated_s: float = 0.0
    real_s: float = 0.0
    longest_stall_s: float = 0.0
    longest_stall: str = ""


class WorkerPool(Protocol):
    """The numbered workers that run a campaign's plans: a `ProcessPool` or a `DaskPool`."""

    @property
    def idle(self) -> list[int]: ...

    @property
    def busy(self) -> list[int]: ...

    def submit(self, worker: int, task: Plan, limit_s: float) -> None: ...

    def wait(self, timeout_s: float) -> list[tuple[int, Plan, Summary | TaskFailure]]: ...

    def close(self) -> None: ...


PoolFactory: TypeAlias = Callable[[Callable[[Plan], Summary]], WorkerPool]
"""Creates a pool whose workers call the given function."""


def run_and_summarize(run: PlanRunner, plan: Plan) -> Summary:
    """Execute a plan and return its summary. Exceptions from `run` other than `Violation` propagate."""
    started_s = time.perf_counter()
    try:
        result = run(plan)
    except Violation as violation:
        result = RunResult(plan, violation)
    return summarize_result(result, time.perf_counter() - started_s)


def summarize_result(result: RunResult, real_s: float) -> Summary:
    """Return the summary of a run that took `real_s` seconds of real time."""
    violation = result.violation
    return Summary(
        plan=result.plan,
        check=violation.check if violation is not None else "",
        text=violation.details() if violation is not None else "",
        violated_at_s=result.violated_at_s,
        coverage=dict(result.coverage),
        digest=result.digest,
        simulated_s=result.simulated_s,
        real_s=real_s,
        longest_stall_s=result.longest_stall_s,
        longest_stall=result.longest_stall,
    )


def summarize_task_failure(plan: Plan, failure: TaskFailure) -> Summary:
    """Return a failed summary for a run that hung or crashed.

    That is a bug in the simulator or in the code under test.
    """
    return Summary(plan, failure.reason, failure.text)


def time_limit_s(plan: Plan) -> float:
    """Return the CPU time after which a run counts as hung, which is about 30 times what it should need."""
    scale = max(1.0, plan.nodes / 3) * max(1.0, plan.shards / 2) * max(1.0, plan.operations_per_s / 100)
    return 240.0 + scale * (plan.duration_s + sum(outage.for_s for outage in plan.outages) + 60.0)


def do_nothing() -> None:
    pass


def run_campaign(
    plans: Iterable[Plan],
    run: PlanRunner,
    workers: int | PoolFactory,
    *,
    keep_going: bool = False,
    twice: bool = False,
    limit_s: Callable[[Plan], float] = time_limit_s,
    on_tick: Callable[[], None] = do_nothing,
) -> Generator[Summary]:
    """Run plans in parallel and yield a summary of each, in order of completion.

    Closing the generator stops the runs in progress. A plan whose process dies is tried once more, because the cause
    may lie outside the run.

    Args:
        plans: The plans to run, in the order in which they are started.
        run: Executes one plan in a worker process.
        workers: The maximum number of local worker processes, or a function that creates another kind of pool.
        keep_going: Whether to start new runs after a violation. Runs in progress always finish, so the first failing
            plan is always reported, regardless of the speed of the processes.
        twice: Whether to repeat each passing plan, in another process if there is one, and to report a different result
            as a "determinism" violation.
        limit_s: Returns the CPU time limit for a plan, in seconds.
        on_tick: Called periodically while waiting, for example to show progress.
    """
    queue = _PlanQueue(iter(plans))
    function = partial(run_and_summarize, run)
    pool: WorkerPool = ProcessPool(workers, function) if isinstance(workers, int) else workers(function)
    with closing(pool):
        while True:
            idle = pool.idle
            is_only_worker = len(idle) + len(pool.busy) == 1
            for worker in idle:
                plan = queue.next_for(worker, is_only_worker)
                if plan is not None:
                    pool.submit(worker, plan, limit_s(plan))
            if not pool.busy:
                return
            for worker, plan, result in pool.wait(TICK_INTERVAL_S):
                if isinstance(result, TaskFailure) and result.reason == DIED and queue.retry(plan):
                    continue
                summary = summarize_task_failure(plan, result) if isinstance(result, TaskFailure) else result
                final_summary = queue.on_run_finished(worker, summary) if twice else summary
                if final_summary is None:
                    continue
                if final_summary.check and not keep_going:
                    queue.stop()
                yield final_summary
            on_tick()


@dataclass(slots=True)
class _PlanQueue:
    """Chooses the next simulation plan for each idle worker process, and schedules reruns that check determinism."""

    plans: Iterator[Plan]
    reruns: deque[tuple[int | None, Plan]] = field(default_factory=deque)
    """The plans that are waiting to run again, as (worker to avoid, plan)."""
    first_summaries: dict[int, Summary] = field(default_factory=dict)
    """The summary of each plan's first run, by seed."""
    retried_seeds: set[int] = field(default_factory=set)

    def next_for(self, worker: int, is_only_worker: bool) -> Plan | None:
        for entry in self.reruns:
            # Rerun in a different process. It has a different hash seed and history, neither of which may affect the
            # result.
            if entry[0] != worker or is_only_worker:
                self.reruns.remove(entry)
                return entry[1]
        return next(self.plans, None)

    def retry(self, plan: Plan) -> bool:
        """Queue a plan whose process died and return True, unless that has happened to it before."""
        if plan.seed in self.retried_seeds:
            return False
        self.retried_seeds.add(plan.seed)
        self.reruns.append((None, plan))
        return True

    def on_run_finished(self, worker: int, summary: Summary) -> Summary | None:
        """Return the plan's final summary, or None if this was a passing first run and a second run has been queued."""
        first = self.first_summaries.pop(summary.plan.seed, None)
        if first is None:
            if summary.check:
                return summary
            self.first_summaries[summary.plan.seed] = summary
            self.reruns.append((worker, summary.plan))
            return None
        if not summary.check and summary.digest == first.digest:
            return first
        second = summary.digest if not summary.check else f"{summary.check}: {summary.text}"
        return replace(
            first,
            check=DETERMINISM_CHECK,
            text=f"the first run had digest {first.digest}, but the second run ended with {second}",
        )

    def stop(self) -> None:
        """Start no more new plans. Plans that have already started still get their second run."""
        self.plans = iter(())


@dataclass(slots=True)
class CampaignTotals:
    """The aggregated coverage and failures of many simulator runs, independent of the order they finished in."""

    runs: int = 0
    simulated_s: float = 0.0
    coverage: Counter[str] = field(default_factory=Counter)
    runs_covering: Counter[str] = field(default_factory=Counter)
    """For each coverage counter, the number of runs in which it was nonzero."""
    faults: dict[str, None] = field(default_factory=dict)
    """The enabled faults, in order. They are reported even if they were never injected."""
    failures: dict[int, Summary] = field(default_factory=dict)
    """The failed runs, by seed."""
    digests: dict[int, str] = field(default_factory=dict)
    """The digest of each run, by seed."""
    longest_stall: tuple[float, str] = (0.0, "")
    """The duration in seconds and the description of the longest stall in any liveness phase."""

    def add(self, summary: Summary) -> None:
        self.runs += 1
        self.simulated_s += summary.simulated_s
        self.digests[summary.plan.seed] = summary.digest
        if summary.longest_stall:
            stall = summary.longest_stall_s, f"seed {summary.plan.seed}, {summary.longest_stall}"
            self.longest_stall = max(self.longest_stall, stall)
        self.faults.update(dict.fromkeys(summary.plan.faults))
        for name, count in summary.coverage.items():
            self.coverage[name] += count
            self.runs_covering[name] += count > 0
        if summary.check:
            self.failures[summary.plan.seed] = summary

    def digest(self) -> str:
        """Return a hash of all seeds and their digests, which is equal for identical campaigns."""
        runs = sorted(self.digests.items())
        return hashlib.blake2b(repr(runs).encode(), digest_size=16).hexdigest()

    def first_failures(self) -> list[Summary]:
        """Return the failed run with the lowest seed for each violated check, ordered by seed."""
        first_by_check: dict[str, Summary] = {}
        for _, summary in sorted(self.failures.items()):
            first_by_check.setdefault(summary.check, summary)
        return list(first_by_check.values())

    def missing_coverage(self, required: Collection[str]) -> list[str]:
        """Return the required coverage counters that no run hit."""
        return [name for name in required if not self.coverage[name]]
