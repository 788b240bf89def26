"""Generates the figures of the evidence page. Totals include only the complete runs of one commit."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from scripts.benchmarks.tables import table_line
from scripts.soak.catalog import OUTSIDE_SUITES, STEPS
from scripts.soak.results import RESULTS_DIR, Results, Run

PAGE = "docs/internals/evidence.md"
START, END = "<!-- Start of the output of scripts.soak. -->\n", "<!-- End of the output of scripts.soak. -->\n"
MISSING = "**no complete recorded run**"
MAX_LISTED_FAILURES = 5


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (header, ["---"] * len(header), *rows)
    return "\n".join(table_line(*(cell.replace("|", r"\|") for cell in line)) for line in lines)


def format_counts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} {name}" for name, count in counts.items())


def step_rows(candidate: Results, complete: Mapping[str, Run]) -> Iterator[Sequence[str]]:
    for step in STEPS:
        if run := complete.get(step.name):
            count = sum(each.step == step.name for each in candidate.runs)
            status = run.status + (f" in the last of {count} runs" if count > 1 else "")
            yield step.name, status, format_counts(run.outcome.counts), f"`{run.command}`"
        else:
            yield step.name, MISSING, "", f"`{step.command}`"


def simulation_blocks(complete: Mapping[str, Run]) -> Iterator[str]:
    names = [step.name for step in STEPS if step.kind == "campaign"]
    outcomes = [complete[name].outcome for name in names if name in complete]
    if not outcomes:
        yield f"The campaigns have {MISSING}."
        return
    totals, faults = Counter[str](), Counter[str]()
    for outcome in outcomes:
        totals.update(outcome.counts)
        faults.update(outcome.details["faults"])
    yield (
        f"{len(outcomes)} of the {len(names)} campaigns above are complete. They total {totals['seeds']:,} seeds, "
        f"{totals['simulated seconds'] / 3600:,.1f} simulated hours and {totals['faults']:,} faults. "
        f"Seeds that failed: {sum(len(outcome.failures) for outcome in outcomes)}."
    )
    yield table(("Fault", "Times"), ((f"`{name}`", f"{count:,}") for name, count in faults.items()))


def outside_rows(complete: Mapping[str, Run]) -> Iterator[Sequence[str]]:
    for title, step, file in OUTSIDE_SUITES:
        path, target = f"tests/compat/{file}", "integration" if step == "compat" else step
        counts = complete[step].outcome.details.get(path, {}) if step in complete else {}
        yield title, format_counts(counts) if counts.keys() - {"skipped"} else MISSING, f"`make {target} ARGS={path}`"


def runs_by_date(history: Iterable[Results]) -> list[tuple[str, Run]]:
    return sorted(((each.commit, run) for each in history for run in each.runs), key=lambda pair: pair[1].date)


def rerun_rows(candidate: Results, history: Iterable[Results]) -> Iterator[Sequence[str]]:
    """Yield the latest run of each step on another commit, unless it is older than all runs of the candidate."""
    first_date = min(run.date for run in candidate.runs)
    others = runs_by_date(each for each in history if each.commit != candidate.commit)
    latest = {run.step: (commit, run) for commit, run in others if run.date >= first_date}
    for step, (commit, run) in sorted(latest.items()):
        yield step, f"`{commit[:12]}`", run.status, format_counts(run.outcome.counts)


def history_rows(history: Iterable[Results]) -> Iterator[Sequence[str]]:
    for commit, run in runs_by_date(history):
        failures = [f"`{name}`: {reason}" for name, reason in run.outcome.failures.items()]
        if len(failures) > MAX_LISTED_FAILURES:
            failures = [f"[{len(failures)} failures](../../{RESULTS_DIR}/{commit[:12]}.json)"]
        result = "; ".join([run.status, *failures])
        if run.exit_codes != [0]:
            result += f" (exit codes: {', '.join('none' if code is None else str(code) for code in run.exit_codes)})"
        minutes = f"{run.duration_s / 60:,.1f}"
        yield f"`{commit[:12]}`", run.date[:10], f"`{run.command}`", result, minutes, "; ".join(run.machines)


def updated_page(text: str, candidate: Results, history: Collection[Results]) -> str:
    """Return the page with new figures between its markers."""
    complete = {step.name: run for step in STEPS if (run := candidate.latest(step.name)) and run.is_complete}
    blocks = [
        "## Results",
        f"The figures in this section are from commit `{candidate.commit[:12]}`. To repeat one, check out that commit.",
        table(("Step", "Result", "Figures", "Command"), step_rows(candidate, complete)),
        "### Simulation",
        *simulation_blocks(complete),
        "### Outside test suites and programs",
        "*Upstream* tests are the other project's own. The remaining tests are Quorate's, and run the real program.",
        table(("Subject", "Tests", "Command"), outside_rows(complete)),
        "## Reruns after fixes",
        "These are the latest reruns on commits with [fixes](#defects-found). The next section has their commands.",
        table(("Step", "Commit", "Result", "Figures"), rerun_rows(candidate, history)),
        "## All recorded runs",
        "This list includes failed and incomplete runs, and reruns on other commits.",
        table(("Commit", "Date", "Command", "Result", "Minutes", "Machine"), history_rows(history)),
    ]
    return text[: text.index(START)] + START + "\n" + "\n\n".join(blocks) + "\n\n" + text[text.index(END) :]
