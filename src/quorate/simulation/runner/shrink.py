"""Shrinks a failing run to one that violates the same check with fewer faults, clients and operations, in less time.

The lists in a plan are minimized by delta debugging (Zeller and Hildebrandt, *Simplifying and Isolating
Failure-Inducing Input*, 2002). Only complements are tested, which amounts to a binary search when there is a single
cause. Numbers are minimized by trying small values first.

Candidates run in parallel, but the one adopted is always the first in order that violates the same check. The result
therefore depends only on the plan and the number of tries, not on the number or speed of the processes.

The number of nodes is never reduced. A cluster of another size has different quorums, so it would show a different
failure.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Protocol

import msgspec

from quorate.simulation.runner.campaign import (
    TICK_INTERVAL_S,
    PlanRunner,
    Summary,
    do_nothing,
    run_and_summarize,
    summarize_task_failure,
    time_limit_s,
)
from quorate.simulation.runner.process_pool import ProcessPool, TaskFailure
from quorate.simulation.runtime.plan import Plan

END_MARGIN_S = 0.1
"""A shortened run ends this long after its violation or its last injection."""

MIN_DURATION_S = 0.05
"""Injections and runs are not shortened below this duration, because that would not make them easier to read."""

SHRINK_FRACTIONS = (0.125, 0.25, 0.5, 0.75)


@dataclass(slots=True)
class ShrinkProgress:
    """The smallest failing simulator run that shrinking has found so far, and the number of tries used.

    It stays valid if shrinking is interrupted.
    """

    smallest: Summary
    """The smallest known run that violates the same check as the original run."""
    max_tries: int
    tries: int = 0
    """The number of candidates evaluated. Runs that were only started speculatively are not counted."""


def shrink(
    progress: ShrinkProgress,
    run: PlanRunner,
    jobs: int,
    *,
    limit_s: Callable[[Plan], float] = time_limit_s,
    on_tick: Callable[[], None] = do_nothing,
) -> None:
    """Shrink `progress.smallest` in `jobs` processes, until nothing more can be removed or the tries are used up."""
    assert progress.smallest.check, "cannot shrink a run that passed"
    with ProcessPool(jobs, partial(run_and_summarize, run)) as workers:
        shrink_with(workers, progress, limit_s=limit_s, on_tick=on_tick)


class PlanExecutor(Protocol):
    """The interface through which the shrinker runs candidate simulation plans, in a pool or in process."""

    @property
    def idle(self) -> Sequence[int]: ...

    def submit(self, worker: int, task: Plan, limit_s: float) -> None: ...

    def wait(self, timeout_s: float) -> Sequence[tuple[int, Plan, Summary | TaskFailure]]: ...


def shrink_with(
    workers: PlanExecutor,
    progress: ShrinkProgress,
    *,
    limit_s: Callable[[Plan], float] = time_limit_s,
    on_tick: Callable[[], None] = do_nothing,
) -> None:
    """Shrink like `shrink`, but run the candidates on the given executor."""
    shrinker = _PlanShrinker(progress, workers, limit_s, on_tick)
    while not shrinker.is_exhausted:
        previous_plan = shrinker.plan
        _simplify_outages(shrinker)
        for reduce in (_cut_after_violation, _drop_injections, _drop_clients, _drop_operations, _shorten):
            reduce(shrinker)
        if shrinker.plan == previous_plan:
            return


@dataclass(slots=True)
class _PlanShrinker:
    """Minimizes a failing simulation plan by running smaller candidates and keeping the smallest that fails."""

    progress: ShrinkProgress
    workers: PlanExecutor
    limit_s: Callable[[Plan], float]
    on_tick: Callable[[], None]
    summaries: dict[Plan, Summary] = field(default_factory=dict)
    submitted: set[Plan] = field(default_factory=set)
    counted: set[Plan] = field(default_factory=set)

    @property
    def plan(self) -> Plan:
        return self.progress.smallest.plan

    @property
    def is_exhausted(self) -> bool:
        return self.progress.tries >= self.progress.max_tries

    def try_candidates(self, candidates: Sequence[Plan]) -> bool:
        """Adopt the first candidate that violates the same check.

        Return False if none does or the tries are used up.
        """
        candidates = [plan for plan in candidates if plan != self.plan]
        for index, plan in enumerate(candidates):
            if plan not in self.counted:
                if self.is_exhausted:
                    return False
                self.progress.tries += 1
                self.counted.add(plan)
            summary = self._evaluate_first(candidates[index:])
            if summary.check == self.progress.smallest.check:
                self.progress.smallest = summary
                return True
        return False

    def _evaluate_first(self, plans: Sequence[Plan]) -> Summary:
        """Return the summary of the first plan. Idle workers run the other plans speculatively in the meantime."""
        while plans[0] not in self.summaries:
            unsubmitted = (plan for plan in plans if plan not in self.submitted)
            for worker, plan in zip(self.workers.idle, unsubmitted, strict=False):
                self.workers.submit(worker, plan, self.limit_s(plan))
                self.submitted.add(plan)
            for _, plan, result in self.workers.wait(TICK_INTERVAL_S):
                self.summaries[plan] = (
                    summarize_task_failure(plan, result) if isinstance(result, TaskFailure) else result
                )
            self.on_tick()
        return self.summaries[plans[0]]


def _cut_after_violation(shrinker: _PlanShrinker) -> None:
    """Try to end the run just after the violation, and to drop the injections that start later."""
    plan, violated_at_s = shrinker.plan, shrinker.progress.smallest.violated_at_s
    earlier = tuple(injection for injection in plan.injections if injection.at_s <= violated_at_s)
    duration_s = min(plan.duration_s, round(violated_at_s + END_MARGIN_S, 3))
    shrinker.try_candidates(
        [
            msgspec.structs.replace(plan, injections=earlier, duration_s=duration_s),
            msgspec.structs.replace(plan, injections=earlier),
        ]
    )


def _simplify_outages(shrinker: _PlanShrinker) -> None:
    """Try the liveness phase on its own, with fewer outages, without faults in the core, and with nearby zones."""
    replace = msgspec.structs.replace
    _minimize(shrinker, lambda plan: plan.outages, lambda plan, outages: replace(plan, outages=outages))
    if not shrinker.plan.outages:
        return
    shrinker.try_candidates([replace(shrinker.plan, injections=(), duration_s=min(shrinker.plan.duration_s, 1.0))])
    outages = tuple(replace(outage, core_faults_s=0.0) for outage in shrinker.plan.outages)
    shrinker.try_candidates([replace(shrinker.plan, outages=outages)])
    shrinker.try_candidates([replace(shrinker.plan, round_trip_ms=1)])


def _drop_injections(shrinker: _PlanShrinker) -> None:
    _minimize(
        shrinker,
        lambda plan: plan.injections,
        lambda plan, injections: msgspec.structs.replace(plan, injections=injections),
    )


def _drop_clients(shrinker: _PlanShrinker) -> None:
    _minimize(
        shrinker,
        Plan.active_clients,
        lambda plan, numbers: msgspec.structs.replace(plan, client_numbers=numbers),
    )


def _minimize[Item](
    shrinker: _PlanShrinker,
    items_of: Callable[[Plan], tuple[Item, ...]],
    with_items: Callable[[Plan, tuple[Item, ...]], Plan],
) -> None:
    """Minimize a list by delta debugging: drop chunks of decreasing size until no single item can be dropped."""
    if items_of(shrinker.plan) and shrinker.try_candidates([with_items(shrinker.plan, ())]):
        return
    parts = 2
    while len(items := items_of(shrinker.plan)) > 1:
        parts = min(parts, len(items))
        bounds = [len(items) * part // parts for part in range(parts + 1)]
        complements = [items[:begin] + items[end:] for begin, end in pairwise(bounds)]
        if shrinker.try_candidates([with_items(shrinker.plan, smaller) for smaller in complements]):
            parts = max(2, parts - 1)
        elif parts == len(items):
            return
        else:
            parts *= 2


def _drop_operations(shrinker: _PlanShrinker) -> None:
    """Try to limit the number of operations per client, starting with the lowest power of two."""
    plan, clients = shrinker.plan, len(shrinker.plan.active_clients())
    if not clients:
        return
    current_limit = plan.max_operations
    if current_limit is None:
        current_limit = math.ceil(plan.operations_per_s * plan.duration_s / clients)
    lower_limits = [2**power for power in range(current_limit.bit_length()) if 2**power < current_limit]
    shrinker.try_candidates([msgspec.structs.replace(plan, max_operations=limit) for limit in lower_limits])


def _shorten(shrinker: _PlanShrinker) -> None:
    """Try shorter injections, first all together and then one by one. Then try ending the run earlier."""
    plan = shrinker.plan
    shrinker.try_candidates(
        [_with_shorter_injections(plan, range(len(plan.injections)), fraction) for fraction in SHRINK_FRACTIONS]
    )
    for index in range(len(plan.injections)):
        shrinker.try_candidates(
            [_with_shorter_injections(shrinker.plan, [index], fraction) for fraction in SHRINK_FRACTIONS]
        )
    plan = shrinker.plan
    ends = [injection.at_s + injection.for_s for injection in plan.injections]
    durations = [plan.duration_s * fraction for fraction in SHRINK_FRACTIONS]
    durations.append(max(ends, default=0.0) + END_MARGIN_S)
    shrinker.try_candidates(
        [
            msgspec.structs.replace(
                plan,
                duration_s=round(duration_s, 3),
                injections=tuple(injection for injection in plan.injections if injection.at_s < duration_s),
            )
            for duration_s in sorted(durations)
            if MIN_DURATION_S <= duration_s < plan.duration_s
        ]
    )


def _with_shorter_injections(plan: Plan, indexes: Sequence[int], fraction: float) -> Plan:
    """Return the plan with the given injections shortened to `fraction`, except those that would become too short."""
    injections = list(plan.injections)
    for index in indexes:
        for_s = round(injections[index].for_s * fraction, 3)
        if for_s >= MIN_DURATION_S:
            injections[index] = msgspec.structs.replace(injections[index], for_s=for_s)
    return msgspec.structs.replace(plan, injections=tuple(injections))
