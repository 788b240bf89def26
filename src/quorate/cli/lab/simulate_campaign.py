"""Runs the seeds of `quorate simulate`, prints the results, and shrinks and saves the failing runs."""

from __future__ import annotations

import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from quorate.cli.common.errors import EXIT_FAILURE, EXIT_UNAVAILABLE
from quorate.cli.common.progress import REDRAW_INTERVAL_S, ProgressDisplay
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo, supports_unicode
from quorate.simulation.runner import report
from quorate.simulation.runner.campaign import (
    COVERAGE_MIN_NODES,
    COVERAGE_MIN_RUNS,
    COVERAGE_MIN_SIMULATED_S,
    DETERMINISM_CHECK,
    FULL_COVERAGE_MIN_RUNS,
    CampaignTotals,
    PlanRunner,
    Summary,
    run_campaign,
    time_limit_s,
)
from quorate.simulation.runner.dask_pool import ClusterError, DaskPool
from quorate.simulation.runner.journal import Journal, JournalError, open_journal
from quorate.simulation.runner.process_pool import HANG, ProcessPool, TaskFailure
from quorate.simulation.runner.report import RecordedRun, RecordingOptions
from quorate.simulation.runner.shrink import ShrinkProgress, shrink
from quorate.simulation.runtime.plan import Injection, Plan, write_plan

EXIT_WRITE_FAILED = 2
"""An output file could not be written. This is the code for a usage error, since the path was an option."""
EXIT_INTERRUPTED = 130
MIN_WIDTH, DEFAULT_WIDTH, MAX_WIDTH = 80, 120, 200
"""The minimum width of a diagram, its width without a terminal, and its maximum width, in characters."""
PLAN_SUFFIX = ".plan.json"
COUNT_HEADERS = ("times", "in runs")


@dataclass(frozen=True, slots=True)
class SimulatorApi:
    """The simulator functions and tables that `quorate simulate` uses, bundled so that they can be imported lazily."""

    run: PlanRunner
    generate_plan: Callable[[int, Plan], Plan]
    """Generates the plan for a seed, taking all other settings from a template plan."""
    faults: Mapping[str, str]
    """Maps each fault name to a one-line description."""
    find_injection_error: Callable[[Injection], str]
    """Returns the reason why a fault injection is invalid, or "" if it is valid."""
    services: tuple[str, ...]
    required_coverage: Callable[[Plan, int], tuple[str, ...]]
    """Returns the coverage counters that a campaign must hit, given one of its plans and its number of runs."""
    impossible_faults: Callable[[Plan], tuple[str, ...]] = lambda plan: ()
    """Returns the faults that cannot occur in a plan of this size."""


@dataclass(frozen=True, slots=True)
class CampaignOptions:
    """The validated options of one `quorate simulate` invocation."""

    seeds: range
    plan_for_seed: Callable[[int], Plan]
    """Returns the plan to run for a seed."""
    settings: Plan
    """The plan from which those of all seeds are derived."""
    size_ranges: Mapping[str, range]
    """The fields of `settings` that each seed chooses for itself."""
    plan_file: Path | None
    """The file given with --plan, if any."""
    jobs: int
    scheduler: str | None
    """The address of a Dask scheduler, or None to use local processes."""
    journal: Path | None
    keep_going: bool
    check_determinism: bool
    trace: Path | None
    diagram: Path | None
    max_shrink_runs: int
    """0 disables shrinking."""
    output: Path
    as_json: bool


@dataclass(slots=True)
class FailureFiles:
    """The paths of the plan, trace and diagram that `quorate simulate` saves for a failing simulation run."""

    plan: Path
    trace: Path
    diagram: Path

    def items(self) -> Iterator[tuple[str, Path]]:
        yield from (("plan", self.plan), ("trace", self.trace), ("diagram", self.diagram))


@dataclass(slots=True)
class SimulateCommand:
    """Implements `quorate simulate`: simulates many seeds, prints the results, and shrinks and saves failures."""

    simulator: SimulatorApi
    options: CampaignOptions
    progress: ProgressDisplay = field(default_factory=lambda: ProgressDisplay(sys.stderr))
    totals: CampaignTotals = field(default_factory=CampaignTotals)
    started_s: float = field(default_factory=time.monotonic)
    failures: list[dict[str, object]] = field(default_factory=list)
    """The failures as they appear in the `--json` output."""
    write_errors: list[str] = field(default_factory=list)
    """An error message for each file that could not be written."""

    def run(self) -> int:
        """Run the campaign, report the results and return the exit code."""
        interrupted = False
        cluster_error = ""
        try:
            with self.progress:
                self._run_all()
        except KeyboardInterrupt:
            interrupted = True
        except ClusterError as error:
            cluster_error = str(error)
        except JournalError as error:
            self.write_errors.append(str(error))
        elapsed_s = time.monotonic() - self.started_s
        aborted = bool(cluster_error or self.write_errors) and self.totals.runs < len(self.options.seeds)
        missing = self._missing_coverage() if not interrupted else []
        if self.totals.runs or interrupted:
            self._print_totals(elapsed_s, missing, interrupted or aborted)
        try:
            self._report_failures(interrupted)
        except KeyboardInterrupt:
            interrupted = True
            self._print("Interrupted.")
        for problem in filter(None, (cluster_error, *self.write_errors)):
            echo(f"Error: {problem}", err=True)
        if self.options.as_json:
            data = report.totals_to_json(self.totals, elapsed_s) | {
                "interrupted": interrupted,
                "missing_coverage": missing,
                "failures": self.failures,
                "write_errors": self.write_errors,
                "cluster_error": cluster_error or None,
            }
            echo(json.dumps(data, indent=2))
        if interrupted:
            return EXIT_INTERRUPTED
        if self.totals.failures or missing:
            return EXIT_FAILURE
        if cluster_error:
            return EXIT_UNAVAILABLE
        return EXIT_WRITE_FAILED if self.write_errors else 0

    # --- Runs --------------------------------------------------------------------------------

    def _run_all(self) -> None:
        options = self.options
        if options.trace is not None or options.diagram is not None:
            plan = options.plan_for_seed(options.seeds[0])
            recorded = self._record(plan, self._reproduce_command(plan), options.trace, options.diagram)
            self.totals.add(recorded.summary)
            return
        with ExitStack() as stack:
            journal = self._resume(stack, options.journal) if options.journal is not None else None
            # An uninterrupted campaign finishes every seed before the first failure, and starts none after it.
            end = options.seeds.stop if options.keep_going else min(self.totals.failures, default=options.seeds.stop)
            seeds = (seed for seed in range(options.seeds.start, end) if seed not in self.totals.digests)
            summaries = run_campaign(
                map(options.plan_for_seed, seeds),
                self.simulator.run,
                options.jobs if options.scheduler is None else partial(DaskPool, options.scheduler, self._on_resize),
                keep_going=options.keep_going,
                twice=options.check_determinism,
                on_tick=lambda: self.progress.update(self._progress_text, self.totals.runs, len(options.seeds)),
            )
            for summary in stack.enter_context(closing(summaries)):
                self.totals.add(summary)
                if journal is not None:
                    journal.append(summary, time.monotonic() - self.started_s)
                if summary.check:
                    self.progress.clear()
                    if options.keep_going:
                        echo(f"seed {summary.plan.seed}: {summary.check}", err=True)

    def _resume(self, stack: ExitStack, path: Path) -> Journal:
        """Open the journal until `stack` closes, and add its finished runs to the totals."""
        options = self.options
        settings = msgspec.structs.asdict(options.settings)
        settings |= {"seeds": len(options.seeds), "check_determinism": options.check_determinism}
        settings |= {name: f"{span[0]}-{span[-1]}" for name, span in options.size_ranges.items() if len(span) > 1}
        journal = stack.enter_context(open_journal(path, msgspec.to_builtins(settings), options.plan_for_seed))
        for summary in journal.finished.values():
            self.totals.add(summary)
        self.started_s -= journal.elapsed_s
        if journal.finished:
            self._notify(f"Resuming after {len(journal.finished)} of {len(options.seeds)} runs.")
        return journal

    def _on_resize(self, threads: int) -> None:
        if threads:
            self._notify(f"Dask worker threads: {threads}")
        else:
            # Print this even with --json, because the wait has no time limit.
            self.progress.clear()
            echo("The Dask cluster has no workers; waiting.", err=True)

    def _notify(self, text: str) -> None:
        self.progress.clear()
        if not self.options.as_json:
            echo(text, err=True)

    def _progress_text(self) -> str:
        totals, elapsed_s = self.totals, max(time.monotonic() - self.started_s, 0.001)
        return (
            f"{totals.runs}/{len(self.options.seeds)} seeds, {totals.simulated_s:.0f} simulated s, "
            f"{totals.simulated_s / elapsed_s:.1f} per s, {totals.coverage['operations'] / elapsed_s:.0f} "
            "operations/s, "
            f"{len(totals.failures)} violations"
        )

    def _record(self, plan: Plan, command: str, trace: Path | None, diagram: Path | None) -> RecordedRun:
        """Run `plan` in a worker process with tracing enabled, and write the trace and diagram if requested."""
        width = min(MAX_WIDTH, max(MIN_WIDTH, shutil.get_terminal_size((DEFAULT_WIDTH, 24)).columns))
        recording = RecordingOptions(plan, command, width, trace, diagram, ascii_only=not supports_unicode(sys.stdout))
        with self.progress, ProcessPool(1, partial(report.record_run, self.simulator.run)) as workers:
            workers.submit(0, recording, 3 * time_limit_s(plan))
            while not (finished := workers.wait(REDRAW_INTERVAL_S)):
                self.progress.update(lambda: f"recording seed {plan.seed} ...")
        _, _, result = finished[0]
        if isinstance(result, TaskFailure):
            return RecordedRun(Summary(plan, result.reason, result.text), "")
        self.write_errors += result.write_errors
        return result

    # --- Reporting ---------------------------------------------------------------------------

    def _missing_coverage(self) -> list[str]:
        """Return the required coverage that the campaign missed. Small or incomplete campaigns have no requirements."""
        seeds, totals = self.options.seeds, self.totals
        if len(seeds) < COVERAGE_MIN_RUNS or totals.runs < len(seeds):
            return []
        first = self.options.plan_for_seed(seeds[0])
        is_small = first.nodes < COVERAGE_MIN_NODES or len(seeds) * first.duration_s < COVERAGE_MIN_SIMULATED_S
        if is_small or set(first.faults) != set(self.simulator.faults):
            return []
        impossible = self.simulator.impossible_faults(first)
        missing_faults = [f"fault {name}" for name in totals.missing_coverage(first.faults) if name not in impossible]
        missing = totals.missing_coverage(self.simulator.required_coverage(first, len(seeds)))
        return missing + (missing_faults if len(seeds) >= FULL_COVERAGE_MIN_RUNS else [])

    def _print_totals(self, elapsed_s: float, missing: Sequence[str], interrupted: bool) -> None:
        totals = self.totals
        if totals.coverage:
            others = [name for name in totals.coverage if name not in totals.faults]
            for header, counters in (("exercised", others), ("fault", list(totals.faults))):
                # In a campaign, a zero reveals a gap in coverage. In a single run, most counters are expected to be 0.
                names = [name for name in counters if totals.coverage[name] or len(self.options.seeds) > 1]
                if names:
                    rows = report.coverage_rows(totals, names)
                    self._print(
                        render_table([header, *COUNT_HEADERS], rows, right_aligned=frozenset(COUNT_HEADERS)) + "\n"
                    )
        if interrupted:
            self._print(f"Interrupted after {totals.runs} of {len(self.options.seeds)} runs.")
            if self.options.journal is not None:
                self._print("Run the same command again to resume.")
        stall_s, stall = totals.longest_stall
        if stall:
            self._print(f"Longest stall in the liveness phase: {stall_s:.1f} s\n  {stall}")
        self._print(report.render_totals(totals, elapsed_s))
        if missing:
            self._print("\n" + report.render_missing_coverage(missing, totals.runs))
        if len(totals.failures) > 1:
            rows = report.failure_rows(failed for _, failed in sorted(totals.failures.items()))
            self._print(
                "\n" + render_table(["seed", "check", "at s", "seen"], rows, right_aligned=frozenset({"seed", "at s"}))
            )

    def _report_failures(self, interrupted: bool) -> None:
        """Report the first failure or, with --keep-going, the first of each check. After Ctrl-C, only print them."""
        failure_data = {}
        for seed, failed in sorted(self.totals.failures.items()):
            failure_data[seed] = report.failure_to_json(failed, self._reproduce_command(failed.plan, failed.check))
            self.failures.append(failure_data[seed])
        first = self.totals.first_failures()
        for failed in first if self.options.keep_going else first[:1]:
            self._print("\n" + report.render_violation(failed, self._reproduce_command(failed.plan, failed.check)))
            if not interrupted:
                self._shrink_and_save(failed, failure_data[failed.plan.seed])

    def _shrink_and_save(self, failed: Summary, failure_data: dict[str, object]) -> None:
        options = self.options
        if failed.check in (HANG, DETERMINISM_CHECK):
            self._print(
                f"A {failed.check} violation is not shrunk or recorded, because it cannot be reproduced reliably."
            )
            return
        progress = ShrinkProgress(failed, options.max_shrink_runs)
        reuses_plan_file = options.plan_file is not None and not options.max_shrink_runs
        files = (
            _files_for_plan(options.plan_file)
            if reuses_plan_file and options.plan_file
            else _files_for_seed(options, failed)
        )
        try:
            if options.max_shrink_runs:
                self._shrink(progress)
        finally:
            # Save the smallest plan found so far, even if Ctrl-C interrupts the shrinking.
            if not reuses_plan_file:
                self._print_shrink_result(failed, progress)
                self._write_plan(progress.smallest.plan, files.plan)
        failure_data |= {"shrink_runs": progress.tries, "shrunk_size": report.describe_size(progress.smallest.plan)}
        self._record_failure(progress.smallest, files)
        failure_data |= {name: str(file) for name, file in files.items() if file.exists()}
        failure_data["reproduce_shrunk_command"] = report.command_for_plan_file(files.plan)

    def _shrink(self, progress: ShrinkProgress) -> None:
        def text() -> str:
            plan = progress.smallest.plan
            return (
                f"shrinking: {progress.tries} of {progress.max_tries} runs; current size: {report.describe_size(plan)}"
            )

        self._print(f"Shrinking with at most {progress.max_tries} runs ...")
        try:
            shrink(
                progress,
                self.simulator.run,
                self.options.jobs,
                on_tick=lambda: self.progress.update(text, progress.tries, progress.max_tries),
            )
        finally:
            self.progress.clear()

    def _print_shrink_result(self, failed: Summary, progress: ShrinkProgress) -> None:
        before, after = failed.plan, progress.smallest.plan
        if after == before:
            self._print(f"Could not shrink the run: {report.describe_size(before)}." if progress.tries else "")
            return
        self._print(f"Shrunk in {progress.tries} runs:")
        self._print(f"  from     {report.describe_size(before)}\n  to       {report.describe_size(after)}")
        for injection in after.injections:
            self._print(f"             {report.describe_injection(injection)}")
        for outage in after.outages:
            self._print(f"             {report.describe_outage(outage)}")
        if progress.smallest.text != failed.text:
            self._print(report.render_shrunk_message(progress.smallest.text))

    def _record_failure(self, smallest: Summary, files: FailureFiles) -> None:
        command = report.command_for_plan_file(files.plan)
        recorded = self._record(smallest.plan, command, files.trace, files.diagram)
        if recorded.summary.check != smallest.check or recorded.summary.digest != smallest.digest:
            self._print(
                f"WARNING: the recorded run differs from the original ({recorded.summary.check or 'no violation'}, "
                f"digest {recorded.summary.digest[:16]} instead of {smallest.digest[:16]}). The simulation is not "
                "deterministic; investigate with --check-determinism."
            )
        if recorded.diagram:
            self._print(f"\nThe last relevant events:\n\n{recorded.diagram}\n")
        for name, file in files.items():
            if name != "plan" and not any(str(file) in problem for problem in self.write_errors):
                self._print_file(name, file)
        self._print(f"  rerun    {command}")

    def _write_plan(self, plan: Plan, file: Path) -> None:
        try:
            write_plan(plan, file)
        except OSError as error:
            self.write_errors.append(f"cannot write {file}: {error.strerror}")
        else:
            self._print_file("plan", file)

    def _print_file(self, name: str, file: Path) -> None:
        self._print(f"  {name:<8} {file}")

    def _reproduce_command(self, plan: Plan, check: str = "") -> str:
        if self.options.plan_file is not None:
            command = report.command_for_plan_file(self.options.plan_file)
        else:
            command = report.command_for_seed(plan, tuple(self.simulator.faults))
        return f"{command} --check-determinism" if check == DETERMINISM_CHECK else command

    def _print(self, text: str) -> None:
        if text and not self.options.as_json:
            echo(text)


def _files_for_seed(options: CampaignOptions, failed: Summary) -> FailureFiles:
    return _files_for_plan(options.output / f"quorate-failure-{failed.plan.seed}{PLAN_SUFFIX}")


def _files_for_plan(plan: Path) -> FailureFiles:
    stem = plan.name.removesuffix(PLAN_SUFFIX)
    return FailureFiles(plan, plan.with_name(f"{stem}.trace.jsonl"), plan.with_name(f"{stem}.html"))
