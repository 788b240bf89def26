"""Runs the long checks, records their results by commit, and generates the evidence page from them."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from scripts.benchmarks.results import ROOT
from scripts.benchmarks.run import RunError
from scripts.soak.catalog import CAMPAIGNS, STEPS
from scripts.soak.page import write_page
from scripts.soak.run import Recorder, command_line


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m scripts.soak", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="run or resume the steps that have not passed on this commit or an ancestor")
    names = [step.name for step in STEPS]
    run.add_argument("--only", nargs="+", choices=[*names, "campaigns"], default=names, help="run these steps")
    run.add_argument("--again", action="store_true", help="start new runs; the earlier ones stay on record")
    run.add_argument("--scheduler", metavar="ADDRESS", help="a Dask scheduler (default: a cluster on loopback)")
    commands.add_parser("page", help="update the evidence page")
    campaigns = commands.add_parser("campaigns", help="run the campaigns on the working tree, and record nothing")
    campaigns.add_argument("seed", type=int)
    campaigns.add_argument("seeds", type=int)
    campaigns.add_argument("options", nargs=argparse.REMAINDER, help="options for quorate simulate")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    options = parse(arguments)
    if options.command == "run":
        names = {*options.only, *(CAMPAIGNS if "campaigns" in options.only else ())}
        steps = [step for step in STEPS if step.name in names]
        return 0 if Recorder(root, options.scheduler).run(steps, options.again) else 1
    if options.command == "page":
        write_page(root)
        return 0
    for campaign in CAMPAIGNS.values():
        command = campaign.command(campaign.seeds(options.seed, options.seeds))
        print(command, *options.options, flush=True)
        if exit_code := subprocess.call(command_line(command, options.options)):
            return exit_code
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except RunError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
