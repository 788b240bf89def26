"""Tests for campaigns, using fake runs: results, stopping conditions, and workers that hang or die."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator

import pytest

from quorate.simulation.runner.campaign import CampaignTotals, PlanRunner, Summary, run_campaign, time_limit_s
from quorate.simulation.runner.process_pool import HANG
from quorate.simulation.runtime.plan import Plan
from tests.support.simulation.fake_runs import (
    run_blocking,
    run_exiting,
    run_failing_some_seeds,
    run_nondeterministic,
    run_passing,
    run_raising,
    run_spinning,
)


def plans(*seeds: int) -> Iterator[Plan]:
    return (Plan(seed=seed, duration_s=10.0) for seed in seeds)


def checks(summaries: Iterator[Summary]) -> dict[int, str]:
    return {summary.plan.seed: summary.check for summary in summaries}


@pytest.mark.integration
@pytest.mark.parametrize("jobs", [1, 3])
def test_every_plan_is_run_once(jobs: int) -> None:
    totals = CampaignTotals()
    for summary in run_campaign(plans(*range(20)), run_passing, jobs):
        assert summary.check == ""
        totals.add(summary)
    assert sorted(totals.digests) == list(range(20))
    assert totals.runs == 20
    assert totals.simulated_s == 200.0
    assert totals.coverage["elections"] == 40
    assert totals.runs_covering["elections"] == 20
    assert totals.runs_covering["watches fired"] == 0
    assert totals.missing_coverage(["elections", "watches fired", "unknown key"]) == ["watches fired", "unknown key"]


def test_campaign_digest_is_independent_of_completion_order() -> None:
    summaries = [Summary(Plan(seed=seed), digest=f"digest of {seed}") for seed in range(5)]
    totals, reverse, other = CampaignTotals(), CampaignTotals(), CampaignTotals()
    for summary in summaries:
        totals.add(summary)
    for summary in reversed(summaries):
        reverse.add(summary)
    for summary in summaries[:4]:
        other.add(summary)
    assert totals.digest() == reverse.digest() != other.digest()


@pytest.mark.integration
def test_violation_stops_campaign_and_includes_lowest_failing_seed() -> None:
    results = checks(run_campaign(plans(*range(10, 1000)), run_failing_some_seeds, 3))
    assert results[13] == "unlucky"
    assert set(range(10, 13)) <= set(results)
    assert len(results) <= 3 + 2 * 3  # the earlier seeds, plus the runs in flight in three workers


@pytest.mark.integration
def test_keep_going_runs_all_plans_and_reports_all_failures() -> None:
    totals = CampaignTotals()
    for summary in run_campaign(plans(*range(10, 20)), run_failing_some_seeds, 2, keep_going=True):
        totals.add(summary)
    assert totals.runs == 10
    assert sorted(totals.failures) == [13, 15, 17]
    assert [summary.plan.seed for summary in totals.first_failures()] == [13, 15]
    assert totals.failures[13].text == "it is 13"
    assert totals.failures[13].violated_at_s == 12.5


@pytest.mark.integration
def test_exception_in_run_is_reported_as_violation() -> None:
    summaries = {
        summary.plan.seed: summary for summary in run_campaign(plans(1, 2, 3, 4), run_raising, 1, keep_going=True)
    }
    assert [summaries[seed].check for seed in (1, 2, 3, 4)] == ["", "error LookupError", "", "raised"]
    assert "there is no such thing" in summaries[2].text
    assert "run_raising" in summaries[2].text, "the text must include the traceback"
    assert summaries[4].text == "all the way"


@pytest.mark.integration
def test_spinning_run_is_killed_and_other_runs_complete() -> None:
    def limit_s(plan: Plan) -> float:
        return 1.0 if plan.seed == 1 else 60.0

    summaries = list(run_campaign(plans(*range(6)), run_spinning, 2, keep_going=True, limit_s=limit_s))
    assert checks(iter(summaries)) == {0: "", 1: HANG, 2: "", 3: "", 4: "", 5: ""}
    assert next(summary.text for summary in summaries if summary.check) == "did not finish within 1 s of CPU time"


@pytest.mark.integration
def test_blocked_run_is_killed() -> None:
    def limit_s(plan: Plan) -> float:
        return 0.2 if plan.seed == 1 else 60.0

    assert checks(run_campaign(plans(0, 1), run_blocking, 1, limit_s=limit_s)) == {0: "", 1: HANG}


@pytest.mark.integration
def test_dead_worker_is_reported_and_replaced() -> None:
    summaries = {
        summary.plan.seed: summary for summary in run_campaign(plans(0, 1, 2), run_exiting, 1, keep_going=True)
    }
    assert [summaries[seed].check for seed in (0, 1, 2)] == ["", "died", ""]
    assert "code 9" in summaries[1].text


@pytest.mark.integration
def test_run_is_retried_if_its_process_is_killed() -> None:
    is_first_tick = iter([True])

    def kill_once() -> None:
        if next(is_first_tick, False):
            multiprocessing.active_children()[0].kill()

    summaries = run_campaign(plans(1), run_spinning, 1, limit_s=lambda _: 0.5, on_tick=kill_once)
    assert checks(summaries) == {1: HANG}, "the second attempt must run until its time limit"


@pytest.mark.integration
def test_running_twice_detects_nondeterminism() -> None:
    assert checks(run_campaign(plans(*range(6)), run_nondeterministic, 2, keep_going=True)) == dict.fromkeys(
        range(6), ""
    )
    results = list(run_campaign(plans(*range(6)), run_nondeterministic, 2, keep_going=True, twice=True))
    assert checks(iter(results)) == {0: "", 1: "", 2: "", 3: "determinism", 4: "", 5: ""}
    assert len(results) == 6, "each pair of runs must produce one summary"


@pytest.mark.integration
@pytest.mark.parametrize("run", [run_passing, run_failing_some_seeds])
def test_running_twice_accepts_deterministic_runs(run: PlanRunner) -> None:
    results = checks(run_campaign(plans(12, 13), run, 1, keep_going=True, twice=True))
    assert results == {12: "", 13: "unlucky" if run is run_failing_some_seeds else ""}


@pytest.mark.integration
def test_closing_campaign_stops_its_workers() -> None:
    summaries = run_campaign(plans(1, 2, 3), run_spinning, 2)
    assert next(summaries).plan.seed == 2, "seed 1 hangs in the other process"
    assert multiprocessing.active_children()
    summaries.close()
    assert not multiprocessing.active_children()


def test_on_tick_is_called_while_no_run_finishes() -> None:
    class StopCampaign(Exception):
        """Raised by the tick callback to abort the campaign."""

    def tick() -> None:
        raise StopCampaign

    with pytest.raises(StopCampaign):
        list(run_campaign(plans(1), run_spinning, 1, on_tick=tick))
    assert not multiprocessing.active_children()


def test_time_limit_grows_with_plan_size() -> None:
    default_limit_s = time_limit_s(Plan(seed=0))
    assert default_limit_s > 60
    assert time_limit_s(Plan(seed=0, duration_s=600.0)) > default_limit_s
    assert time_limit_s(Plan(seed=0, nodes=5)) > default_limit_s
    assert time_limit_s(Plan(seed=0, operations_per_s=1000.0)) > default_limit_s
