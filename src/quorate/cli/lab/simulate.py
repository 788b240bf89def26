"""`quorate simulate`: runs the production node code on a simulated network, disk and clock, with seeded faults."""

from __future__ import annotations

import itertools
import json
import math
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from click.core import ParameterSource

from quorate.cli.common.errors import EXIT_FAILURE, EXIT_UNAVAILABLE
from quorate.cli.common.paths import UserPath
from quorate.cli.common.progress import REDRAW_INTERVAL_S, ProgressDisplay
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo, supports_unicode
from quorate.common.docs_links import docs_help
from quorate.common.text import split_list
from quorate.node.config.config import MAX_MEMBERS
from quorate.node.config.protocols import PROTOCOL_NAMES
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
from quorate.simulation.runtime.plan import (
    MAX_CLIENTS,
    MAX_DURATION_S,
    MAX_OPERATIONS_PER_S,
    MAX_SHARDS,
    Injection,
    Plan,
    choose_size,
    find_plan_error,
    read_plan,
    service_names,
    write_plan,
)

EXIT_WRITE_FAILED = 2
"""An output file could not be written. This is the code for a usage error, since the path was an option."""
EXIT_INTERRUPTED = 130
MIN_WIDTH, DEFAULT_WIDTH, MAX_WIDTH = 80, 120, 200
"""The minimum width of a diagram, its width without a terminal, and its maximum width, in characters."""
PLAN_SUFFIX = ".plan.json"
COUNT_HEADERS = ("times", "in runs")

ALL, NONE = "all", "none"
DEFAULT_SHRINK_RUNS = 200

PLAN_OPTIONS = (
    "seed",
    "seeds",
    "protocol",
    "service",
    "nodes",
    "shards",
    "clients",
    "rate",
    "duration",
    "faults",
    "liveness",
)
"""The options whose values a plan file already contains, and which therefore conflict with --plan."""

EPILOG = """\b
Examples:
  quorate simulate                              one run with seed 0, all faults and 60 simulated seconds
  quorate simulate --seeds 1000                 a campaign on all cores that stops at the first violation
  quorate simulate --service all --seeds 100    all services together, on one WAL
  quorate simulate --seeds 300 --nodes 5 --keep-going
  quorate simulate --service objects --nodes 3-9 --shards 2-8 --seeds 100
  quorate simulate --service objects --nodes 30 --shards 16 --duration 20
  quorate simulate --seeds 100000 --scheduler tcp://10.0.0.1:8786 --resume campaign.jsonl
  quorate simulate --seed 17 --trace run.jsonl --diagram run.html
  quorate simulate --faults crash,power-loss --duration 20 --no-liveness
  quorate simulate --faults none --duration 1   little more than the liveness phase
  quorate simulate --seeds 20 --check-determinism   run each seed twice and compare
  quorate simulate --plan quorate-failure-17.plan.json

The seed and options determine a run exactly. After a violation, the run is shrunk for as long as the same check
still fails. Its plan, trace and diagram are then saved, and a command to reproduce it is printed. Ctrl-C stops a
campaign and prints the results so far.

\b
Exit codes:
  0    no violations, and any required coverage was reached
  1    a violation, or missing coverage
  2    invalid options, plan file or journal, or a file could not be written
  69   the Dask cluster cannot be used
  130  interrupted by Ctrl-C

A campaign must reach full coverage (elections, snapshots, torn writes and so on) if it has all faults, at least 3
nodes, at least 20 runs and at least 1200 simulated seconds in total. With 100 or more such runs, every fault must
also take effect.
""" + docs_help("guides/simulate.md")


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


def load_simulator() -> SimulatorApi:
    """Import the simulator.

    This is done lazily, because `quorate --help` imports every command and should not load the server code.
    """
    from quorate.simulation.faults import FAULTS, find_injection_error
    from quorate.simulation.runner.run import PlanOptions, generate_plan, impossible_faults, required_coverage, run
    from quorate.simulation.workloads.registry import SERVICES

    def generate(seed: int, settings: Plan) -> Plan:
        options = PlanOptions(
            protocol=settings.protocol,
            service=settings.service,
            nodes=settings.nodes,
            clients=settings.clients,
            operations_per_s=settings.operations_per_s,
            duration_s=settings.duration_s,
            faults=settings.faults,
            shards=settings.shards,
            liveness=settings.liveness,
        )
        plan = generate_plan(seed, options)
        # A very short run can end before some of its faults start. Drop those, because a plan may not contain a fault
        # with no duration.
        injections = tuple(injection for injection in plan.injections if injection.at_s < plan.duration_s)
        return msgspec.structs.replace(plan, injections=injections)

    descriptions = {name: fault.description for name, fault in FAULTS.items()}
    return SimulatorApi(
        run, generate, descriptions, find_injection_error, tuple(SERVICES), required_coverage, impossible_faults
    )


class FiniteRange(click.FloatRange):
    """A `click.FloatRange` that also rejects NaN, which would otherwise pass every range check."""

    def convert(self, value: float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        number = float(super().convert(value, param, ctx))
        if not math.isfinite(number):
            self.fail(f"{value} is not a finite number.", param, ctx)
        return number


if TYPE_CHECKING:
    RangeType = click.ParamType[range]
else:
    RangeType = click.ParamType  # not generic before click 8.4


class CountRange(RangeType):
    """A count such as `5`, or an inclusive range of counts such as `3-9`."""

    name = "count"

    def __init__(self, maximum: int) -> None:
        self._count = click.IntRange(1, maximum)

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> range:
        first, dash, last = value.partition("-")
        try:
            counts = (int(first), int(last)) if first and dash else (int(value), int(value))
        except ValueError:
            self.fail(f"{value!r} is not a valid integer or range.", param, ctx)
        low, high = (self._count.convert(count, param, ctx) for count in counts)
        if low > high:
            self.fail(f"the range {value} is empty; write the smaller number first.", param, ctx)
        return range(low, high + 1)


@click.command(epilog=EPILOG)
@click.option("--seed", type=int, metavar="N", default=0, show_default=True, help="First seed.")
@click.option(
    "--seeds", type=click.IntRange(1), default=1, show_default=True, metavar="N", help="Number of seeds to run."
)
@click.option(
    "--protocol",
    metavar="NAME",
    help=f"Consensus protocol: {', '.join(PROTOCOL_NAMES)}, or paxos:4+2 for quorums of 4 in phase 1 and 2 in phase 2. "
    "Can be set per group, as in cluster=raft,zookeeper=zab.  [default: zab for zookeeper, raft for other "
    "services and the cluster group]",
)
@click.option(
    "--service",
    default="zookeeper",
    show_default=True,
    metavar="LIST",
    help="Comma-separated services that the cluster hosts together: zookeeper, etcd, consul, objects, recipes "
    "(quorate.AsyncClient on the etcd service), eventual (eventually consistent objects on the objects service), "
    "jobs (`quorate worker` and its producers, on the etcd service), "
    "releases (deployments of object code; it runs alone, and needs pydantic), "
    "twophase (transactions across modeled SQL databases, on the etcd service), "
    "small-quota (a queue that fills the storage quota; it runs alone), "
    "or small-disks (objects that fill disks of a fixed size; it runs alone). "
    "`all` selects every service.",
)
@click.option(
    "--nodes",
    type=CountRange(MAX_MEMBERS),
    default="3",
    show_default=True,
    metavar="N",
    help="Number of nodes, or a range such as 3-9 from which each seed chooses. More than 9 need --shards.",
)
@click.option(
    "--shards",
    type=CountRange(MAX_SHARDS),
    default="1",
    show_default=True,
    metavar="N",
    help="Number of shards of the objects service, or a range. With 1, it is never resharded.",
)
@click.option(
    "--clients",
    type=click.IntRange(1, MAX_CLIENTS),
    default=10,
    show_default=True,
    metavar="N",
    help="Number of concurrent clients, over all services.",
)
@click.option(
    "--rate",
    type=FiniteRange(0, MAX_OPERATIONS_PER_S, min_open=True),
    default=100.0,
    show_default=True,
    metavar="N",
    help="Total operations per simulated second, over all clients.",
)
@click.option(
    "--duration",
    type=FiniteRange(0, MAX_DURATION_S, min_open=True),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="Simulated seconds during which faults are injected. A recovery phase follows.",
)
@click.option(
    "--faults", default=ALL, show_default=True, metavar="LIST", help="Comma-separated fault names, `all` or `none`."
)
@click.option(
    "--liveness/--no-liveness",
    default=True,
    show_default=True,
    help="End each run with lasting outages, regardless of --faults, and check that a healthy core serves the clients.",
)
@click.option("--list-faults", is_flag=True, help="List the available faults and exit.")
@click.option(
    "--jobs", type=click.IntRange(1, 1024), metavar="N", help="Number of worker processes.  [default: one per core]"
)
@click.option(
    "--scheduler",
    metavar="ADDRESS",
    help="Run the seeds on the Dask cluster with this scheduler. Failures are still shrunk and saved locally.",
)
@click.option(
    "--resume",
    type=UserPath(path_type=Path),
    metavar="FILE",
    help="Record finished seeds in this journal, and skip those that it already holds.",
)
@click.option("--keep-going", is_flag=True, help="Continue with the remaining seeds after a violation.")
@click.option(
    "--check-determinism", is_flag=True, help="Run each seed twice, and report any difference as a violation."
)
@click.option(
    "--plan",
    "plan_file",
    type=UserPath(path_type=Path),
    metavar="FILE",
    help="Run a plan from a file.",
)
@click.option(
    "--trace", type=UserPath(path_type=Path), metavar="FILE", help="Write the events of a single run as JSON Lines."
)
@click.option(
    "--diagram",
    type=UserPath(path_type=Path),
    metavar="FILE",
    help="Write the end of a single run as one HTML file, with a player and a diagram.",
)
@click.option(
    "--shrink/--no-shrink", default=None, help="Minimize a failing run.  [default: shrink, except with --plan]"
)
@click.option(
    "--max-shrink-runs",
    type=click.IntRange(1),
    default=DEFAULT_SHRINK_RUNS,
    show_default=True,
    metavar="N",
    help="Maximum number of runs to spend on shrinking.",
)
@click.option(
    "--output",
    type=UserPath(path_type=Path),
    default=Path(),
    metavar="DIR",
    help="Directory for the plan, trace and diagram of a failure.  [default: the current directory]",
)
@click.option("--json", "as_json", is_flag=True, help="Print only the results, as JSON.")
@click.pass_context
def simulate(
    ctx: click.Context,
    seed: int,
    seeds: int,
    protocol: str | None,
    service: str,
    nodes: range,
    shards: range,
    clients: int,
    rate: float,
    duration: float,
    faults: str,
    liveness: bool,
    list_faults: bool,
    jobs: int | None,
    scheduler: str | None,
    resume: Path | None,
    keep_going: bool,
    check_determinism: bool,
    plan_file: Path | None,
    trace: Path | None,
    diagram: Path | None,
    shrink: bool | None,
    max_shrink_runs: int,
    output: Path,
    as_json: bool,
) -> None:
    """Test simulated clusters under faults and check every history."""
    simulator = load_simulator()
    if list_faults:
        echo(render_table(["fault", "description"], list(simulator.faults.items())))
        return
    _check_option_conflicts(ctx)
    if plan_file is not None:
        settings = _read_plan(plan_file, simulator)
    else:
        settings = Plan(
            seed=seed,
            protocol=protocol,
            service=service,
            nodes=nodes[0],
            shards=shards[-1],
            clients=clients,
            operations_per_s=rate,
            duration_s=duration,
            faults=_parse_faults(faults, simulator.faults),
            liveness=liveness,
        )
        for node_count, shard_count in itertools.product(nodes, (shards[-1], shards[0])):
            sized = msgspec.structs.replace(settings, nodes=node_count, shards=shard_count)
            if problem := _validate_plan(sized, simulator):
                raise click.UsageError(problem)
    _check_output_paths(output, plan_file, trace, diagram)

    def generate(number: int) -> Plan:
        node_count, shard_count = choose_size(number, nodes, shards)
        return simulator.generate_plan(number, msgspec.structs.replace(settings, nodes=node_count, shards=shard_count))

    options = CampaignOptions(
        seeds=range(settings.seed, settings.seed + seeds),
        plan_for_seed=lambda number: settings if plan_file is not None else generate(number),
        settings=settings,
        size_ranges={"nodes": nodes, "shards": shards},
        plan_file=plan_file,
        jobs=jobs or os.cpu_count() or 1,
        scheduler=scheduler,
        journal=resume,
        keep_going=keep_going,
        check_determinism=check_determinism,
        trace=trace,
        diagram=diagram,
        max_shrink_runs=max_shrink_runs if (plan_file is None if shrink is None else shrink) else 0,
        output=output,
        as_json=as_json,
    )
    sys.exit(SimulateCommand(simulator, options).run())


def _check_option_conflicts(ctx: click.Context) -> None:
    given = {name for name in ctx.params if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE}
    if "plan_file" in given:
        for name in PLAN_OPTIONS:
            if name in given:
                raise click.UsageError(f"--{name} cannot be combined with --plan, which already sets it.")
    for name in ("trace", "diagram"):
        if name in given and (ctx.params["seeds"] > 1 or ctx.params["check_determinism"]):
            raise click.UsageError(
                f"--{name} needs a single run and cannot be combined with --seeds or --check-determinism."
            )
        for other in ("scheduler", "resume"):
            if name in given and other in given:
                raise click.UsageError(f"--{name} records one local run and cannot be combined with --{other}.")
    if "max_shrink_runs" in given and ctx.params["shrink"] is False:
        raise click.UsageError("--max-shrink-runs cannot be combined with --no-shrink.")


def _check_output_paths(output: Path, plan: Path | None, trace: Path | None, diagram: Path | None) -> None:
    """Check the output paths in advance, so that a long campaign cannot lose its failure to a write error."""
    for directory in (output, *(file.parent for file in (trace, diagram) if file is not None)):
        if not directory.is_dir():
            raise click.UsageError(f"{directory} is not a directory. Create it first, or choose another path.")
    paths = [(name, file) for name, file in (("plan", plan), ("trace", trace), ("diagram", diagram)) if file]
    for (option, file), (other_option, other_file) in combinations(paths, 2):
        if file.resolve() == other_file.resolve():
            raise click.UsageError(f"--{option} and --{other_option} are the same file: {other_file}")
    try:
        with tempfile.TemporaryFile(dir=output):
            pass
    except OSError as error:
        raise click.UsageError(
            f"cannot write to {output.absolute()}: {error.strerror}. Choose another directory with --output."
        ) from error


def _parse_faults(text: str, known: Mapping[str, str]) -> tuple[str, ...]:
    """Parse --faults.

    The result is in the order of `known`, so that the order of the names does not affect the plan.
    """
    if text in (ALL, NONE):
        return tuple(known) if text == ALL else ()
    names = split_list(text) or [text]
    for name in names:
        if name not in known:
            raise click.BadParameter(
                f"unknown fault {name!r}. Use `all`, `none`, or any of: {', '.join(known)}.",
                param_hint="--faults",
            )
    return tuple(name for name in known if name in names)


def _read_plan(file: Path, simulator: SimulatorApi) -> Plan:
    try:
        plan = read_plan(file)
    except OSError as error:
        raise click.BadParameter(f"cannot read {file}: {error.strerror}", param_hint="--plan") from error
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--plan") from error
    if problem := _validate_plan(plan, simulator):
        raise click.BadParameter(f"{file}: {problem}", param_hint="--plan")
    return plan


def _validate_plan(plan: Plan, simulator: SimulatorApi) -> str:
    """Return the reason why the plan cannot be run, or "" if it is valid."""
    services = service_names(plan.service)
    for name in services:
        if name not in simulator.services:
            return f"unknown service {name!r}; expected one of: {', '.join(simulator.services)}"
        if name in ("small-disks", "small-quota") and len(services) > 1:
            return f"the {name} workload must run alone, because other workloads never delete their data"
    if "releases" in services and len(services) > 1:
        return "the releases workload must run alone, because it restarts nodes after the faults have ended"
    if "releases" in services and (plan.nodes < 3 or ":" in (plan.protocol or "")):
        return "the releases workload adds and removes members, so it needs at least 3 nodes and no fixed quorum sizes"
    if "releases" in services and find_spec("pydantic") is None:
        return "the releases workload needs pydantic: pip install 'quorate-cluster[pydantic]'"
    for name, other in (*combinations(("etcd", "recipes", "jobs", "twophase"), 2), ("objects", "eventual")):
        if name in services and other in services:
            hosted = "objects" if name == "objects" else "etcd"
            return f"the {name} and {other} workloads cannot run together, because each needs its own {hosted} service"
    for name in plan.faults:
        if name not in simulator.faults:
            return f"faults: unknown fault {name!r}; expected one of: {', '.join(simulator.faults)}"
    for index, injection in enumerate(plan.injections):
        if problem := simulator.find_injection_error(injection):
            return f"injections[{index}]: {problem}"
    return find_plan_error(plan)


# --- Running the command -------------------------------------------------------------------------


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
