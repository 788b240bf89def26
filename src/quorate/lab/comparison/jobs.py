"""Plans the benchmarks of a protocol comparison as independent tasks and runs them in worker processes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from quorate.lab.comparison.commits import CommitBenchmarkResult, CommitWorkload, measure_commits
from quorate.lab.comparison.crashes import CrashType, FailoverResult, measure_crashes
from quorate.lab.comparison.objects import NO_PARTITION, OBJECT_PARTITIONS, WRITES, ObjectsResult, measure_objects
from quorate.lab.comparison.partitions import PartitionResult, PartitionScenario, measure_partition, scenarios_for
from quorate.lab.comparison.profiles import PROFILES, STEPS, VARIANTS, parse_variant
from quorate.lab.comparison.testbed import BenchmarkConfig
from quorate.simulation.runner.process_pool import ProcessPool, TaskFailure

TASK_TIMEOUT_S: Final = 300.0
"""In wall-clock time. A task normally takes a few seconds."""
POLL_INTERVAL_S: Final = 0.1

BenchmarkResult: TypeAlias = CommitBenchmarkResult | FailoverResult | PartitionResult | ObjectsResult


@dataclass(frozen=True, slots=True)
class ComparisonOptions:
    """The network profiles, protocol variants, cluster size and workload sizes that `quorate compare` benchmarks."""

    profiles: tuple[str, ...] = tuple(PROFILES)
    variants: tuple[str, ...] = tuple(VARIANTS)
    nodes: int = 5
    seed: int = 0
    commits: CommitWorkload = field(default_factory=CommitWorkload)
    crashes: int = 15
    """Number of crashes of each type."""
    object_writes: int = WRITES
    """Number of writes to objects per client and consistency level."""


@dataclass(frozen=True, slots=True)
class BenchmarkTask:
    """One simulated benchmark of a consensus protocol variant, which `quorate compare` runs in a worker process.

    It measures crashes if `crash` is set, a partition if `partition` is set, objects if `objects` is set, and otherwise
    commits.
    """

    options: ComparisonOptions
    variant: str
    profile: str
    """`STEPS.name`, or a name in `PROFILES`."""
    crash: CrashType | None = None
    partition: int | None = None
    """An index into the result of `applicable_scenarios`."""
    objects: str | None = None
    """The name of a scenario in `OBJECT_PARTITIONS`, or `NO_PARTITION`."""


@dataclass(slots=True)
class ComparisonResults:
    """All benchmark results of a consensus protocol comparison.

    The innermost key of each mapping except `objects` is the variant's name.

    `steps` holds the commit benchmark on the artificial `STEPS` network, where latency counts round trips.
    """

    steps: dict[str, CommitBenchmarkResult] = field(default_factory=dict)
    commits: dict[str, dict[str, CommitBenchmarkResult]] = field(default_factory=dict)
    """By profile and variant."""
    crashes: dict[str, dict[str, dict[str, FailoverResult]]] = field(default_factory=dict)
    """By profile, crash type and variant."""
    partitions: dict[str, dict[str, PartitionResult]] = field(default_factory=dict)
    """By partition and variant."""
    objects: dict[str, dict[str, ObjectsResult]] = field(default_factory=dict)
    """By profile and partition. Strong objects use the first variant."""


class TaskFailedError(Exception):
    """A benchmark task did not finish. The message names the task and the reason."""


def plan_tasks(options: ComparisonOptions) -> list[BenchmarkTask]:
    """Return all tasks of a comparison, in the order in which their results are displayed."""
    tasks = [BenchmarkTask(options, variant, STEPS.name) for variant in options.variants]
    tasks += [BenchmarkTask(options, variant, profile) for profile in options.profiles for variant in options.variants]
    tasks += [
        BenchmarkTask(options, variant, profile, crash=crash)
        for profile in options.profiles
        for crash in CrashType
        for variant in options.variants
    ]
    tasks += [
        BenchmarkTask(options, variant, PARTITION_PROFILE, partition=index)
        for index in range(len(applicable_scenarios(options)))
        for variant in options.variants
    ]
    # One variant is enough, because eventually consistent objects do not use consensus.
    tasks += [
        BenchmarkTask(options, options.variants[0], profile, objects=name)
        for profile in options.profiles
        for name in (NO_PARTITION, *(scenario.name for scenario in OBJECT_PARTITIONS))
    ]
    return tasks


def applicable_scenarios(options: ComparisonOptions) -> list[PartitionScenario]:
    """Return the partition scenarios to run.

    Explicit quorum sizes are valid only for `options.nodes`. If a variant has them, scenarios that require another
    cluster size are skipped.
    """
    has_explicit_sizes = any(parse_variant(name).explicit_sizes is not None for name in options.variants)
    return [
        scenario
        for scenario in scenarios_for(options.nodes)
        if not has_explicit_sizes or scenario.nodes in (None, options.nodes)
    ]


PARTITION_PROFILE: Final = "rack"
"""One profile is enough, because availability during a partition does not depend on network delays."""


def run_task(task: BenchmarkTask) -> BenchmarkResult:
    """Run one benchmark. A task gives the same result in every process."""
    options = task.options
    profile = STEPS if task.profile == STEPS.name else PROFILES[task.profile]
    # All variants use the same seed, so they see the same delays for as long as they behave the same.
    config = BenchmarkConfig(parse_variant(task.variant), options.nodes, profile, f"{options.seed}/{profile.name}")
    if task.crash is not None:
        return measure_crashes(config, task.crash, options.crashes)
    if task.partition is not None:
        partition = applicable_scenarios(options)[task.partition]
        nodes = partition.nodes or options.nodes
        return measure_partition(BenchmarkConfig(config.variant, nodes, profile, config.seed), partition)
    if task.objects is not None:
        scenario = next((scenario for scenario in OBJECT_PARTITIONS if scenario.name == task.objects), None)
        return measure_objects(config, scenario, options.object_writes)
    return measure_commits(config, options.commits)


def compare(options: ComparisonOptions, progress: Callable[[int, int], None], processes: int = 0) -> ComparisonResults:
    """Run all benchmarks of a comparison in parallel.

    Args:
        options: The variants, profiles and workload sizes.
        progress: Called periodically with the number of finished tasks and the total.
        processes: Number of worker processes, or 0 for one per CPU.

    Raises:
        TaskFailedError: A task failed or timed out.
    """
    tasks = plan_tasks(options)
    results: dict[BenchmarkTask, BenchmarkResult] = {}
    # Tasks are popped from the end, so the slowest start first and no worker is left running one alone at the end.
    queued = sorted(tasks, key=_is_slow)
    with ProcessPool(processes or os.cpu_count() or 1, run_task) as workers:
        while len(results) < len(tasks):
            for worker in workers.idle:
                if queued:
                    workers.submit(worker, queued.pop(), TASK_TIMEOUT_S)
            for _, task, result in workers.wait(POLL_INTERVAL_S):
                if isinstance(result, TaskFailure):
                    raise TaskFailedError(f"{_describe_task(task)}: {result.text}")
                results[task] = result
            progress(len(results), len(tasks))
    return collect_results((task, results[task]) for task in tasks)


def _is_slow(task: BenchmarkTask) -> bool:
    return task.profile in ("continents", STEPS.name)


def _describe_task(task: BenchmarkTask) -> str:
    benchmark = task.crash.value if task.crash is not None else "commits"
    if task.partition is not None:
        benchmark = applicable_scenarios(task.options)[task.partition].name
    if task.objects is not None:
        benchmark = f"objects (partition: {task.objects})"
    return f"{task.variant} on {task.profile}, {benchmark}"


def collect_results(
    results: Iterator[tuple[BenchmarkTask, BenchmarkResult]] | Sequence[tuple[BenchmarkTask, BenchmarkResult]],
) -> ComparisonResults:
    """Arrange the results of finished tasks by benchmark, profile and variant."""
    comparison = ComparisonResults()
    for task, result in results:
        if isinstance(result, FailoverResult):
            by_kind = comparison.crashes.setdefault(task.profile, {}).setdefault(result.kind, {})
            by_kind[task.variant] = result
        elif isinstance(result, PartitionResult):
            comparison.partitions.setdefault(result.partition, {})[task.variant] = result
        elif isinstance(result, ObjectsResult):
            comparison.objects.setdefault(task.profile, {})[result.partition] = result
        elif task.profile == STEPS.name:
            comparison.steps[task.variant] = result
        else:
            comparison.commits.setdefault(task.profile, {})[task.variant] = result
    return comparison
