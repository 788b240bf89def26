"""Formats simulation results as text and JSON, and records a single run as a trace file and a sequence diagram."""

from __future__ import annotations

import shlex
import textwrap
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from quorate.common.text import format_count
from quorate.simulation.runner.campaign import CampaignTotals, PlanRunner, Summary, summarize_result
from quorate.simulation.runtime.plan import Injection, Outage, Plan, RunResult
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.diagram_html import RunSummary, render_html
from quorate.simulation.tracing.diagram_text import LateViolation, render_text
from quorate.simulation.tracing.trace import Trace, TraceEvent, relevant

MAX_TEXT_DIAGRAM_EVENTS = 60
"""The number of events in a sequence diagram for the terminal."""
MAX_HTML_DIAGRAM_EVENTS = 400
"""The number of events in an HTML sequence diagram."""
MAX_LINE_CHARS = 100
"""A violation message is truncated to this width in tables, and wrapped at it elsewhere."""
MAX_SHRUNK_MESSAGE_LINES = 20
"""The number of lines shown of a shrunk run's violation message, which follows the original message."""
MESSAGE_PREFIX = "  message  "


# --- recording a run ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RecordingOptions:
    """Specifies a simulator run to trace, the files to write, and how to draw its sequence diagram."""

    plan: Plan
    command: str
    """The shell command that reproduces the run."""
    width: int
    """The width of the text diagram, in characters."""
    trace_path: Path | None = None
    """Where to write the events as JSON lines."""
    html_path: Path | None = None
    """Where to write the HTML page with the player and the diagram."""
    ascii_only: bool = False


@dataclass(frozen=True, slots=True)
class RecordedRun:
    """The result of tracing a simulator run: its summary, its text diagram and any errors from writing files."""

    summary: Summary
    diagram: str
    """A text diagram of the last relevant events, or "" if there is no trace."""
    write_errors: tuple[str, ...] = ()
    """An error message for each file that could not be written."""


def record_run(run: PlanRunner, options: RecordingOptions) -> RecordedRun:
    """Execute a plan with tracing, draw a diagram of its last relevant events, and write the requested files."""
    started_s = time.perf_counter()
    try:
        result = run(options.plan, record=True)
    except Violation as violation:
        result = RunResult(options.plan, violation)
    summary = summarize_result(result, time.perf_counter() - started_s)
    focus_event = _event_to_explain(result.trace, result.violation) if result.trace is not None else None
    if result.trace is None or focus_event is None:
        return RecordedRun(summary, "")
    events = relevant(result.trace, focus_event, MAX_TEXT_DIAGRAM_EVENTS)
    # A violation found by the final checks has no event of its own at this point in the trace.
    late_violation = (
        LateViolation(focus_event, str(result.violation))
        if result.violation and focus_event.kind != "violation"
        else None
    )
    diagram = render_text(events, options.width, late_violation, ascii_only=options.ascii_only)
    write_errors = []
    for file, write in ((options.trace_path, _write_trace), (options.html_path, _write_html)):
        if file is None:
            continue
        try:
            write(file, options, summary, result.trace, focus_event)
        except OSError as error:
            write_errors.append(f"cannot write {file}: {error.strerror}")
    return RecordedRun(summary, diagram, tuple(write_errors))


def _write_trace(
    file: Path, options: RecordingOptions, summary: Summary, trace: Trace, focus_event: TraceEvent
) -> None:
    with file.open("wb") as stream:
        stream.writelines(trace.lines())


def _write_html(file: Path, options: RecordingOptions, summary: Summary, trace: Trace, focus_event: TraceEvent) -> None:
    header = RunSummary(options.plan.seed, summary.check, summary.text, options.command)
    violation = focus_event if summary.check else None
    page = render_html(relevant(trace, focus_event, MAX_HTML_DIAGRAM_EVENTS), header, violation, trace.events)
    file.write_text(page, encoding="utf-8")


def _event_to_explain(trace: Trace, violation: Violation | None) -> TraceEvent | None:
    """Return the event at which the violation occurred, or else the last event, or None if the trace is empty."""
    events = trace.events
    if violation is not None and violation.at_s is not None:
        # The violation was found after the run, in a client's history.
        earlier_events = [
            event for event in events if event.place == violation.place and event.time_s <= violation.at_s
        ]
        if earlier_events:
            return earlier_events[-1]
    return next((event for event in events if event.kind == "violation"), events[-1] if events else None)


# --- plans ---------------------------------------------------------------------------------------


def command_for_seed(plan: Plan, all_faults: Sequence[str]) -> str:
    """Return the shell command that regenerates this plan from its seed and runs it."""
    defaults = Plan(seed=0)
    argv = ["quorate", "simulate", "--seed", str(plan.seed)]
    for option, value, default in (
        ("--protocol", plan.protocol or "", ""),
        ("--service", plan.service, defaults.service),
        ("--nodes", str(plan.nodes), str(defaults.nodes)),
        ("--shards", str(plan.shards), str(defaults.shards)),
        ("--clients", str(plan.clients), str(defaults.clients)),
        ("--rate", _format_exact(plan.operations_per_s), _format_exact(defaults.operations_per_s)),
        ("--duration", _format_exact(plan.duration_s), _format_exact(defaults.duration_s)),
        ("--faults", ",".join(plan.faults) or "none", ",".join(all_faults)),
    ):
        if value != default:
            argv += [option, value]
    if not plan.liveness:
        argv.append("--no-liveness")
    return shlex.join(argv)


def _format_exact(number: float) -> str:
    """Format a number so that parsing it gives exactly the same value."""
    return repr(number).removesuffix(".0")


def command_for_plan_file(file: Path) -> str:
    return shlex.join(["quorate", "simulate", "--plan", str(file)])


def describe_size(plan: Plan) -> str:
    """Return a one-line description of a plan's size: its faults, clients, operations, duration and outages."""
    operations = "" if plan.max_operations is None else f" with {format_count(plan.max_operations, 'operation')} each"
    outages = f", {format_count(len(plan.outages), 'outage')}" if plan.outages else ""
    faults, clients = format_count(len(plan.injections), "fault"), format_count(len(plan.active_clients()), "client")
    return f"{faults}, {clients}{operations}, {plan.duration_s:g} s{outages}"


def describe_injection(injection: Injection) -> str:
    duration = f" for {injection.for_s:g} s" if injection.for_s else ""
    target = f", target {injection.target}" if injection.target else ""
    amount = f", amount {injection.amount:g}" if injection.amount else ""
    return f"{injection.fault} at {injection.at_s:g} s{duration}{target}{amount}"


def describe_outage(outage: Outage) -> str:
    core_faults = f", after {outage.core_faults_s:g} s of faults in the core" if outage.core_faults_s else ""
    return f"{outage.kind} outage for {outage.for_s:g} s, target {outage.target}{core_faults}"


# --- violations ----------------------------------------------------------------------------------


def render_violation(summary: Summary, command: str) -> str:
    """Format a failed run for the terminal, with the `command` that reproduces it."""
    when = f" after {summary.violated_at_s:.3f} simulated s" if summary.violated_at_s else ""
    return (
        f"VIOLATION in seed {summary.plan.seed}{when}\n"
        f"  check    {summary.check}\n{_indent(_wrap(summary.text))}\n  rerun    {command}"
    )


def render_shrunk_message(text: str) -> str:
    """Format the violation message of a shrunk run. A traceback is reduced to its last line."""
    lines = [headline(text)] if text.startswith("Traceback") else _wrap(text)
    more = (
        [f"... and {len(lines) - MAX_SHRUNK_MESSAGE_LINES} more lines"] if len(lines) > MAX_SHRUNK_MESSAGE_LINES else []
    )
    return _indent(lines[:MAX_SHRUNK_MESSAGE_LINES] + more)


def _wrap(text: str) -> list[str]:
    wrapper = textwrap.TextWrapper(
        MAX_LINE_CHARS, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )
    return [part for line in text.strip().splitlines() for part in wrapper.wrap(line) or [""]] or [""]


def _indent(lines: Sequence[str]) -> str:
    return MESSAGE_PREFIX + f"\n{' ' * len(MESSAGE_PREFIX)}".join(lines)


def failure_rows(failures: Iterable[Summary]) -> list[list[str]]:
    """Return a table row for each failure: seed, check, simulated time and message."""
    return [
        [str(summary.plan.seed), summary.check, f"{summary.violated_at_s:.3f}", headline(summary.text)]
        for summary in failures
    ]


def headline(text: str) -> str:
    """Return the most informative line, truncated: the last line of a traceback, or the first line of other text."""
    lines = text.strip().splitlines() or [""]
    line = lines[-1] if lines[0].startswith("Traceback") else lines[0]
    return line if len(line) <= MAX_LINE_CHARS else line[: MAX_LINE_CHARS - 3] + "..."


# --- campaigns -----------------------------------------------------------------------------------


def coverage_rows(totals: CampaignTotals, names: Iterable[str]) -> list[list[str]]:
    """Return a table row for each coverage counter, highest count first: name, count and number of runs that hit it."""
    by_frequency = sorted(names, key=lambda name: (-totals.coverage[name], name))
    return [[name, str(totals.coverage[name]), str(totals.runs_covering[name])] for name in by_frequency]


def render_totals(totals: CampaignTotals, real_s: float) -> str:
    """Return the one-line summary of a campaign that took `real_s` seconds of real time."""
    speed = totals.simulated_s / real_s if real_s else 0.0
    verdict = format_count(len(totals.failures), "violation") if totals.failures else "no violation"
    return (
        f"{format_count(totals.runs, 'run')}, {totals.simulated_s:.0f} simulated s in {real_s:.1f} s "
        f"({speed:.1f} per s), digest {totals.digest()[:16]}: {verdict}"
    )


def render_missing_coverage(missing: Sequence[str], runs: int) -> str:
    return (
        f"NOT EXERCISED in {runs} runs: {', '.join(missing)}\n  All faults were enabled, but no run reached these "
        "cases, so they are untested. Run more seeds or longer runs\n  (--seeds, --duration), or use more clients "
        "and operations (--clients, --rate). If that does not help, the\n  faults or the workload need to be fixed. "
        "This requirement does not apply if you select a subset with --faults."
    )


def totals_to_json(totals: CampaignTotals, real_s: float) -> dict[str, object]:
    """Return the campaign's totals for the `--json` output."""
    return {
        "runs": totals.runs,
        "simulated_s": round(totals.simulated_s, 3),
        "elapsed_s": round(real_s, 3),
        "longest_stall_s": round(totals.longest_stall[0], 1),
        "longest_stall": totals.longest_stall[1] or None,
        "digest": totals.digest(),
        "digests": {str(seed): digest for seed, digest in sorted(totals.digests.items())},
        "coverage": {name: totals.coverage[name] for name in sorted({**totals.coverage, **totals.faults})},
    }


def failure_to_json(summary: Summary, command: str) -> dict[str, object]:
    """Return a failed run for the `--json` output, with the `command` that reproduces it."""
    return {
        "seed": summary.plan.seed,
        "check": summary.check,
        "message": summary.text,
        "violated_at_s": summary.violated_at_s,
        "reproduce_command": command,
    }
