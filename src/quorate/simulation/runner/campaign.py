"""Runs many simulation plans in parallel processes, reruns some to check determinism, and totals the results.

```python
for summary in run_campaign((generate_plan(seed, options) for seed in range(100)), run, jobs=2):
    print(summary.plan.seed, summary.check or "passed")
```
"""

from __future__ import annotations

import hashlib
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

from quorate.simulation.runner.process_pool import ProcessPool, TaskFailure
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
    )


def summarize_task_failure(plan: Plan, failure: TaskFailure) -> Summary:
    """Return a failed summary for a run that hung or crashed.

    That is a bug in the simulator or in the code under test.
    """
    return Summary(plan, failure.reason, failure.text)


def time_limit_s(plan: Plan) -> float:
    """Return the CPU time after which a run counts as hung, which is about 30 times what it should need."""
    scale = max(1.0, plan.nodes / 3) * max(1.0, plan.operations_per_s / 100)
    return 240.0 + scale * (plan.duration_s + 60.0)


def do_nothing() -> None:
    pass


def run_campaign(
    plans: Iterable[Plan],
    run: PlanRunner,
    jobs: int,
    *,
    keep_going: bool = False,
    twice: bool = False,
    limit_s: Callable[[Plan], float] = time_limit_s,
    on_tick: Callable[[], None] = do_nothing,
) -> Generator[Summary, None, None]:
    """Run plans in parallel and yield a summary of each, in order of completion.

    Closing the generator kills the worker processes.

    Args:
        plans: The plans to run, in the order in which they are started.
        run: Executes one plan in a worker process.
        jobs: The maximum number of worker processes.
        keep_going: Whether to start new runs after a violation. Runs in progress always finish, so the first failing
            plan is always reported, regardless of the speed of the processes.
        twice: Whether to repeat each passing plan, in another process if there is one, and to report a different result
            as a "determinism" violation.
        limit_s: Returns the CPU time limit for a plan, in seconds.
        on_tick: Called periodically while waiting, for example to show progress.
    """
    queue = _PlanQueue(iter(plans), jobs)
    with ProcessPool(jobs, partial(run_and_summarize, run)) as workers:
        while True:
            for worker in workers.idle:
                plan = queue.next_for(worker)
                if plan is not None:
                    workers.submit(worker, plan, limit_s(plan))
            if not workers.busy:
                return
            for worker, plan, result in workers.wait(TICK_INTERVAL_S):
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
    jobs: int
    reruns: deque[tuple[int, Plan]] = field(default_factory=deque)
    """The plans that are waiting for their second run, as (worker of the first run, plan)."""
    first_summaries: dict[int, Summary] = field(default_factory=dict)
    """The summary of each plan's first run, by seed."""

    def next_for(self, worker: int) -> Plan | None:
        for entry in self.reruns:
            # Rerun in a different process. It has a different hash seed and history, neither of which may affect the
            # result.
            if entry[0] != worker or self.jobs == 1:
                self.reruns.remove(entry)
                return entry[1]
        return next(self.plans, None)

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

    def add(self, summary: Summary) -> None:
        self.runs += 1
        self.simulated_s += summary.simulated_s
        self.digests[summary.plan.seed] = summary.digest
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
