"""`quorate simulate`: runs the production node code on a simulated network, disk and clock, with seeded faults.

This module defines and validates the options. `simulate_campaign` runs the seeds that they select.
"""

from __future__ import annotations

import itertools
import math
import os
import sys
import tempfile
from collections.abc import Mapping
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from click.core import ParameterSource

from quorate.cli.common.paths import UserPath
from quorate.cli.common.tables import render_table
from quorate.cli.common.terminal import echo
from quorate.cli.lab.simulate_campaign import CampaignOptions, SimulateCommand, SimulatorApi
from quorate.common.docs_links import docs_help
from quorate.common.text import split_list
from quorate.node.config.config import MAX_MEMBERS
from quorate.node.config.protocols import PROTOCOL_NAMES
from quorate.simulation.runtime.plan import (
    MAX_CLIENTS,
    MAX_DURATION_S,
    MAX_OPERATIONS_PER_S,
    MAX_SHARDS,
    Plan,
    choose_size,
    find_plan_error,
    read_plan,
    service_names,
)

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
