"""All trials of a comparison."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from quorate.comparison.commits import CommitResult, CommitWorkload
from quorate.comparison.crashes import CrashResult, CrashType
from quorate.comparison.jobs import (
    BenchmarkTask,
    ComparisonOptions,
    TaskFailedError,
    collect_results,
    compare,
    plan_tasks,
    run_task,
)
from quorate.comparison.partitions import PartitionResult, scenarios_for
from quorate.comparison.profiles import PROFILES, VARIANTS

TINY = ComparisonOptions(("rack",), ("raft",), 3, commits=CommitWorkload(3, 20), crashes=1)


def test_every_variant_meets_every_network_crash_and_partition() -> None:
    choice = ComparisonOptions(nodes=5)
    tasks = plan_tasks(choice)
    assert len(set(tasks)) == len(tasks)
    expected = 1 + len(PROFILES) * (1 + len(CrashType)) + len(scenarios_for(5))
    assert Counter(task.variant for task in tasks) == dict.fromkeys(VARIANTS, expected)


def test_figures_go_where_they_belong() -> None:
    tasks = [
        BenchmarkTask(TINY, "raft", "rack", crash=CrashType.PROCESS),
        BenchmarkTask(TINY, "raft", "rack", partition=0),
    ]
    tasks += [BenchmarkTask(TINY, "raft", "steps"), BenchmarkTask(TINY, "raft", "rack")]
    found = collect_results([(task, run_task(task)) for task in tasks])
    assert isinstance(found.crashes["rack"][CrashType.PROCESS.value]["raft"], CrashResult)
    assert isinstance(found.partitions[scenarios_for(3)[0].name]["raft"], PartitionResult)
    assert isinstance(found.commits["rack"]["raft"], CommitResult)
    assert found.steps["raft"].quorum_round_trip_ms == pytest.approx(100)


@pytest.mark.thorough
def test_a_trial_that_fails_is_named() -> None:
    with pytest.raises(TaskFailedError, match=r"(?s)raft on nonsense, \w+.*KeyError"):
        compare(replace(TINY, profiles=("nonsense",), variants=("raft",)), lambda done, tasks: None, processes=1)
