"""Tests for planning and running the tasks of a protocol comparison, and for collecting their results."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from quorate.lab.comparison.commits import CommitBenchmarkResult, CommitWorkload
from quorate.lab.comparison.crashes import CrashType, FailoverResult
from quorate.lab.comparison.jobs import (
    BenchmarkTask,
    ComparisonOptions,
    TaskFailedError,
    collect_results,
    compare,
    plan_tasks,
    run_task,
)
from quorate.lab.comparison.partitions import PartitionResult, scenarios_for
from quorate.lab.comparison.profiles import PROFILES, VARIANTS

TINY_OPTIONS = ComparisonOptions(("rack",), ("raft",), 3, commits=CommitWorkload(3, 20), crashes=1)


def test_plan_covers_every_profile_crash_and_partition_for_each_variant() -> None:
    options = ComparisonOptions(nodes=5)
    tasks = plan_tasks(options)
    assert len(set(tasks)) == len(tasks)
    expected = 1 + len(PROFILES) * (1 + len(CrashType)) + len(scenarios_for(5))
    assert Counter(task.variant for task in tasks if task.objects is None) == dict.fromkeys(VARIANTS, expected)
    assert Counter(task.profile for task in tasks if task.objects is not None) == dict.fromkeys(PROFILES, 3)


@pytest.mark.integration
def test_results_are_grouped_by_benchmark_profile_and_variant() -> None:
    tasks = [
        BenchmarkTask(TINY_OPTIONS, "raft", "rack", crash=CrashType.PROCESS),
        BenchmarkTask(TINY_OPTIONS, "raft", "rack", partition=0),
    ]
    tasks += [BenchmarkTask(TINY_OPTIONS, "raft", "steps"), BenchmarkTask(TINY_OPTIONS, "raft", "rack")]
    results = collect_results([(task, run_task(task)) for task in tasks])
    assert isinstance(results.crashes["rack"][CrashType.PROCESS.value]["raft"], FailoverResult)
    assert isinstance(results.partitions[scenarios_for(3)[0].name]["raft"], PartitionResult)
    assert isinstance(results.commits["rack"]["raft"], CommitBenchmarkResult)
    assert results.steps["raft"].quorum_round_trip_ms == pytest.approx(100)


@pytest.mark.integration
def test_error_names_the_failed_task() -> None:
    with pytest.raises(TaskFailedError, match=r"(?s)raft on nonsense, \w+.*KeyError"):
        compare(
            replace(TINY_OPTIONS, profiles=("nonsense",), variants=("raft",)), lambda done, tasks: None, processes=1
        )
