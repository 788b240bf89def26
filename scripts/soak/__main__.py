"""Runs the long checks, records their results by commit, and generates the evidence page from them."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from scripts.benchmarks.results import ROOT
from scripts.benchmarks.run import RunError
from scripts.soak.catalog import CAMPAIGNS, SEEDS, STEPS, rerun_steps
from scripts.soak.page import PAGE, updated_page
from scripts.soak.results import load_results
from scripts.soak.run import Recorder, command_line


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m scripts.soak", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="run or resume the steps that lack a complete run on this commit")
    names = [step.name for step in STEPS]
    selection = run.add_mutually_exclusive_group()
    selection.add_argument("--only", nargs="+", choices=[*names, "campaigns"], default=names, help="run these steps")
    selection.add_argument("--rerun", type=int, metavar="SEED", help="run a failed seed and a tenth of its campaign")
    run.add_argument("--again", action="store_true", help="start new runs; the earlier ones stay on record")
    run.add_argument("--scheduler", metavar="ADDRESS", help="a Dask scheduler (default: a cluster on loopback)")
    page = commands.add_parser("page", help="update the evidence page")
    page.add_argument("commit", help="the hash of the commit whose figures the page shows")
    campaigns = commands.add_parser("campaigns", help="run the campaigns on the working tree, and record nothing")
    campaigns.add_argument("seed", type=int)
    campaigns.add_argument("seeds", type=int)
    campaigns.add_argument("options", nargs=argparse.REMAINDER, help="options for quorate simulate")
    return parser.parse_args(arguments)


def record(options: argparse.Namespace, root: Path) -> bool:
    if options.rerun is None:
        names = {*options.only, *(CAMPAIGNS if "campaigns" in options.only else ())}
        steps = [step for step in STEPS if step.name in names]
    elif name := next((name for name, seeds in SEEDS.items() if options.rerun in seeds), None):
        steps = rerun_steps(name, options.rerun)
    else:
        raise RunError(f"no campaign of `make soak` has seed {options.rerun}")
    return Recorder(root, options.scheduler).run(steps, options.again)


def write_page(commit: str, root: Path) -> None:
    history = load_results(root)
    matches = [results for results in history.values() if results.commit.startswith(commit)]
    if len(matches) != 1:
        raise RunError(f"{commit} must match exactly one of the commits with results: {sorted(history)}")
    page = root / PAGE
    page.write_text(updated_page(page.read_text(encoding="utf-8"), matches[0], history.values()), encoding="utf-8")


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    options = parse(arguments)
    if options.command == "run":
        return 0 if record(options, root) else 1
    if options.command == "page":
        write_page(options.commit, root)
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
