"""`quorate compare`: benchmarks Raft, Paxos and ZAB against each other, in simulation and with real nodes."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from quorate.cli.common.errors import CliError, CommandInterruptedError
from quorate.cli.common.paths import UserPath
from quorate.cli.common.plots import require_matplotlib
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.terminal import echo
from quorate.common.docs_links import docs_help
from quorate.node.config.config import MAX_CORE_NODES
from quorate.node.config.protocols import quorum_sizes

PROFILE_NAMES = ("rack", "zones", "continents", "slow-node", "lossy")
VARIANT_NAMES = ("raft", "paxos", "zab", "flexible")
MIN_NODES = 3
QUICK_REQUESTS, QUICK_LOADED_REQUESTS, QUICK_CRASHES, QUICK_OBJECT_WRITES = 30, 500, 5, 10
QUICK_ROUNDS, QUICK_KILLS = 2, 2

EPILOG = """\b
Examples:
  quorate compare                                   run everything; takes a few minutes
  quorate compare --quick                           use fewer requests, crashes and rounds
  quorate compare --profile continents --no-real    simulate a single network
  quorate compare --protocol paxos --protocol paxos:5+3 --nodes 7
  quorate compare --output report                   also write report.html, plots and figures.json

\b
Networks (--profile):
  rack        a single rack
  zones       three zones
  continents  three continents
  slow-node   a rack with one slow node
  lossy       three zones with 1% packet loss

The protocol paxos:4+2 is Paxos with an election quorum of 4 nodes and a write quorum of 2. The protocol flexible is
Paxos with a write quorum of one less than a majority, and a correspondingly larger election quorum.

Simulated results come from complete nodes on a simulated network, and the same seed always gives the same results.
Real results come from a three-node cluster per protocol on this machine. The clusters are loaded one at a time and
keep their data in a temporary directory. Custom quorums such as paxos:4+2 run on real nodes only with --nodes 3.
Without custom quorums, the simulation also splits four nodes into two halves. Objects are only simulated, with
the first of the selected protocols in the order of the tables.

\b
Exit codes:
  0    success
  1    a trial failed, nodes did not start, or the report could not be written
  2    invalid options
  130  interrupted by Ctrl-C
""" + docs_help("concepts/choosing.md")


if TYPE_CHECKING:
    StringChoice = click.Choice[str]
else:
    StringChoice = click.Choice  # not generic before click 8.2


class ProtocolChoice(StringChoice):
    """A click choice of protocol names that also accepts custom quorum sizes, such as `paxos:4+2`."""

    def convert(self, value: str, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if quorum_sizes(value) is not None:
            return value
        if value not in self.choices:
            self.fail(
                f"{value!r} is not one of {', '.join(map(repr, self.choices))}, or a custom quorum such as "
                "'paxos:4+2'.",
                param,
                ctx,
            )
        return value


@click.command(epilog=EPILOG)
@click.option(
    "--profile",
    "profiles",
    type=click.Choice(PROFILE_NAMES),
    multiple=True,
    help="Network to simulate. Can be repeated.  [default: all]",
)
@click.option(
    "--protocol",
    "protocols",
    type=ProtocolChoice(VARIANT_NAMES),
    multiple=True,
    help="Protocol to compare, or a custom quorum such as paxos:4+2. Can be repeated.  [default: all listed]",
)
@click.option(
    "--nodes",
    type=click.IntRange(MIN_NODES, MAX_CORE_NODES),
    default=5,
    show_default=True,
    metavar="N",
    help="Number of nodes in a simulated cluster.",
)
@click.option("--seed", type=int, metavar="N", default=0, show_default=True, help="Random seed for the simulation.")
@click.option("--quick", is_flag=True, help="Use fewer requests, crashes and rounds.")
@click.option("--real/--no-real", default=True, help="Also measure real nodes on this machine.  [default: real]")
@click.option(
    "--output",
    type=UserPath(path_type=Path, file_okay=False),
    metavar="DIR",
    help="Also write an HTML report with plots to this directory.",
)
@click.option("--json", "wants_json", is_flag=True, help="Print all results as JSON instead of tables.")
def compare(
    profiles: tuple[str, ...],
    protocols: tuple[str, ...],
    nodes: int,
    seed: int,
    quick: bool,
    real: bool,
    output: Path | None,
    wants_json: bool,
) -> None:
    """Benchmark Raft, Paxos and ZAB against each other.

    Measures latency, message counts, failover time and availability during partitions. The same workload runs on each
    protocol, including Paxos with flexible quorums, both on simulated networks and with real nodes on this machine.
    The simulation also compares strong and eventually consistent objects under the same partitions and delays.
    """
    # Imported lazily, because `quorate --help` imports every command and should not load the server code.
    from quorate.cli.lab.compare_processes import (
        REAL_NODE_COUNT,
        RealBenchmarkSize,
        RealClusterError,
        measure_real,
        real_protocols,
    )
    from quorate.cli.lab.compare_report import REPORT_FILE, results_to_json, write_report
    from quorate.cli.lab.compare_tables import build_sections, format_introduction
    from quorate.lab.comparison.commits import CommitWorkload
    from quorate.lab.comparison.jobs import ComparisonOptions, TaskFailedError
    from quorate.lab.comparison.jobs import compare as compare_simulated
    from quorate.lab.comparison.profiles import parse_variant

    if output is not None:
        require_matplotlib()
    directory = _prepare_directory(output)
    selected = protocols or VARIANT_NAMES
    # Skip custom sizes that equal those of `flexible`, which already has a row.
    builtin_titles = {parse_variant(name).title(nodes) for name in selected if name in VARIANT_NAMES}
    custom_quorums = tuple(name for name in dict.fromkeys(selected) if name not in (*VARIANT_NAMES, *builtin_titles))
    for name in custom_quorums:
        if (problem := parse_variant(name).validation_error(nodes)) is not None:
            raise click.BadParameter(f"{name} on {nodes} nodes: {problem}", param_hint="'--protocol'")
    options = ComparisonOptions(
        profiles=tuple(name for name in PROFILE_NAMES if name in (profiles or PROFILE_NAMES)),
        variants=(*(name for name in VARIANT_NAMES if name in selected), *custom_quorums),
        nodes=nodes,
        seed=seed,
        commits=CommitWorkload(QUICK_REQUESTS, QUICK_LOADED_REQUESTS) if quick else CommitWorkload(),
        **({"crashes": QUICK_CRASHES, "object_writes": QUICK_OBJECT_WRITES} if quick else {}),
    )
    progress = ProgressDisplay(sys.stderr)
    try:
        simulated = compare_simulated(
            options, lambda done, tasks: progress.update(lambda: f"simulated: {done} of {tasks} trials", done, tasks)
        )
        real_results = []
        real_names = real_protocols(options)
        if real and real_names:
            size = RealBenchmarkSize(QUICK_ROUNDS, QUICK_KILLS) if quick else RealBenchmarkSize()
            real_results = measure_real(
                real_names, size, directory, lambda text, done, total: progress.update(lambda: text, done, total)
            )
    except (TaskFailedError, RealClusterError) as error:
        raise CliError(str(error)) from error
    except KeyboardInterrupt:
        raise CommandInterruptedError("interrupted; all child processes have been stopped.") from None
    finally:
        progress.clear()
    if real and len(real_names) < len(options.variants):
        echo(
            f"{', '.join(custom_quorums)}: not measured with real nodes, because the real clusters have "
            f"{REAL_NODE_COUNT} nodes.",
            err=True,
        )
    if wants_json:
        echo(results_to_json(options, simulated, real_results).decode(), nl=False)
    else:
        sections = (section.render() for section in build_sections(options, simulated, real_results))
        echo("\n\n\n".join([format_introduction(options), *sections]))
    if output is not None:
        write_report(output, options, simulated, real_results)
        echo(f"\nWrote the report to {output / REPORT_FILE}.", err=wants_json)


def _prepare_directory(output: Path | None) -> Path:
    """Create and return the directory for the report and for the temporary data of real nodes.

    The default is the current directory, so that the nodes are measured on a disk that the user works on.
    """
    if output is None:
        return Path.cwd()
    try:
        output.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CliError(f"cannot use {output}: {error.strerror}") from error
    return output
