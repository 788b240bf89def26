"""Formats the results of a mutation run: a text or Markdown table of the mutants, and a summary."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

from tests.mutation.runner import MAX_REPORTED_CHARS, MutantSearch, Outcome, Status
from tests.mutation.worker import CONTROL_PREFIX


def describe(outcome: Outcome) -> str:
    if outcome.finding is None and outcome.other_checks:
        expected, actual = " or ".join(outcome.mutant.checks), ", ".join(sorted({*outcome.other_checks}))
        return f"{outcome.status.value}: expected {expected}, but got {actual}"
    if outcome.finding is None:
        return outcome.status.value
    if outcome.status is Status.FOUND:
        return f"found by seed {outcome.finding.seed}: {outcome.finding.check}"
    return f"not finished: seed {outcome.finding.seed} fails, but has no control run"


def text_table(outcomes: Sequence[Outcome]) -> str:
    table = [("mutant", "seeds", "result"), *((each.mutant.name, str(each.runs), describe(each)) for each in outcomes)]
    name_width = max(len(name) for name, _, _ in table)
    return "\n".join(f"{name:<{name_width}}  {seeds:>6}  {result}" for name, seeds, result in table)


def markdown_table(outcomes: Sequence[Outcome]) -> str:
    lines = ["| mutant | what it breaks | seeds | result |", "| --- | --- | ---: | --- |"]
    lines += [
        f"| `{each.mutant.name}` | {each.mutant.description} | {each.runs} | {describe(each)} |" for each in outcomes
    ]
    return "\n".join(lines)


def summary(search: MutantSearch) -> str:
    """Return the totals of each campaign and of the whole search, and the names of the mutants that were not found."""
    outcomes = [search.outcome(mutant) for mutant in search.mutants]
    lines = [
        f"{campaign}: {_totals(search, [each for each in outcomes if each.mutant.campaign == campaign])}"
        for campaign in _campaigns(search)
    ]
    lines.append(f"all {len(outcomes)} mutants: {_totals(search, outcomes)}")
    for status in (Status.SURVIVED, Status.WRONG_CHECK, Status.NOT_FINISHED):
        names = [each.mutant.name for each in outcomes if each.status is status]
        if names:
            lines.append(f"{status.value}: {' '.join(names)}")
    return "\n".join(lines + errors(search))


def errors(search: MutantSearch) -> list[str]:
    """Describe the failures of workers and of the unmutated code."""
    return [f"{name}: {error}" for name, error in search.worker_errors.items()] + [
        f"the unmutated code fails seed {seed} of {campaign}, {finding.check}: {finding.text[:MAX_REPORTED_CHARS]}"
        for campaign in _campaigns(search)
        for seed, finding in search.failed_controls(campaign).items()
    ]


def write_json(search: MutantSearch, path: Path) -> None:
    """Write the report that `make soak` records. It omits error messages, which may contain local paths."""
    statuses = {mutant.name: search.outcome(mutant).status.value for mutant in search.mutants}
    failures = dict.fromkeys(search.worker_errors, "the worker failed") | {
        f"unmutated {campaign}, seed {seed}": finding.check
        for campaign in _campaigns(search)
        for seed, finding in search.failed_controls(campaign).items()
    }
    temporary = path.with_suffix(".tmp")
    temporary.write_text(json.dumps({"statuses": statuses, "errors": failures}), encoding="utf-8")
    temporary.replace(path)


def _campaigns(search: MutantSearch) -> list[str]:
    return sorted({mutant.campaign for mutant in search.mutants})


def _totals(search: MutantSearch, outcomes: Sequence[Outcome]) -> str:
    counts = ", ".join(f"{sum(each.status is status for each in outcomes)} {status.value}" for status in Status)
    controls = {CONTROL_PREFIX + each.mutant.campaign for each in outcomes}
    control_runs = sum(len(search.journal.results[name]) for name in controls)
    cpu_s = sum(map(search.journal.cpu_s, controls | {each.mutant.name for each in outcomes}))
    return f"{counts} ({sum(each.runs for each in outcomes)} runs, {control_runs} control runs, {cpu_s:.0f} CPU s)"
