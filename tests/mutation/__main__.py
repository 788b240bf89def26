"""Check that the default campaigns find every mutant (`make mutants`).

The exit status is 0 if all mutants were found, and 1 if a mutant's check missed it, a worker failed, or the unmutated
code failed. Otherwise it is 3: the time limit or a signal ended the search, and the same command resumes it.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

from quorate.common.compilation.finder import source_digest
from tests.mutation import report
from tests.mutation.catalog import MUTANTS
from tests.mutation.records import SEEDS_FILE, Journal
from tests.mutation.runner import Job, MutantSearch, Status
from tests.support.paths import ROOT

EXIT_NOT_FINISHED: Final = 3
JOURNAL_DIR: Final = ROOT / "build" / "mutation"
SOURCE_PATHS: Final = ("src/quorate", "tests")


def log(line: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {line}", file=sys.stderr, flush=True)


def journal_path(directory: Path, duration_s: float | None) -> Path:
    """Name the journal after everything that determines a seed's result, so that no outdated result is reused."""
    libraries = sorted({(each.name, each.version) for each in distributions()})
    identity = (source_digest(ROOT, SOURCE_PATHS), sys.version, libraries, duration_s)
    return directory / f"{hashlib.sha256(repr(identity).encode()).hexdigest()[:16]}.jsonl"


def worker_command(duration_s: float | None, job: Job) -> list[str]:
    options = [f"--time-slice={job.time_slice_s}", *([] if duration_s is None else [f"--duration={duration_s}"])]
    return [sys.executable, "-m", "tests.mutation.worker", *options, job.name, *map(str, job.seeds)]


async def run_until_stopped(search: MutantSearch, workers: int, time_limit_s: float) -> None:
    """Run the search until it finishes, the time limit expires, or SIGINT or SIGTERM arrives."""
    loop = asyncio.get_running_loop()
    task = loop.create_task(search.run(workers))
    loop.call_later(time_limit_s, task.cancel)
    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


def exit_status(search: MutantSearch) -> int:
    statuses = {search.outcome(mutant).status for mutant in search.mutants}
    if statuses & {Status.SURVIVED, Status.WRONG_CHECK} or report.errors(search):
        return 1
    return EXIT_NOT_FINISHED if Status.NOT_FINISHED in statuses else 0


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="maximum number of seeds per mutant (default: 300)")
    parser.add_argument("--minutes", type=float, default=60, help="time limit, including control runs (default: 60)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of worker processes (default: one per core)"
    )
    parser.add_argument("--only", nargs="+", metavar="NAME", choices=list(MUTANTS), help="run only these mutants")
    parser.add_argument("--duration", type=float, metavar="S", help="simulated seconds per run; records no seeds")
    parser.add_argument("--markdown", action="store_true", help="print the table as Markdown")
    parser.add_argument("--output", type=Path, default=JOURNAL_DIR, help="directory for the journal and report.json")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    options = parse(arguments)
    path = journal_path(options.output, options.duration)
    journal = Journal(path)
    if journal.results:
        print(f"Reusing the results for the same code in {os.path.relpath(path)}; delete it to start over.", flush=True)
    # With another duration, a seed has other faults, so it must not replace the recorded one.
    seeds_file = SEEDS_FILE if options.duration is None else shutil.copyfile(SEEDS_FILE, path.with_suffix(".json"))
    mutants = [MUTANTS[name] for name in dict.fromkeys(options.only or MUTANTS)]
    search = MutantSearch(mutants, options.seeds, seeds_file, journal, partial(worker_command, options.duration), log)
    asyncio.run(run_until_stopped(search, options.jobs, options.minutes * 60))
    outcomes = [search.outcome(mutant) for mutant in mutants]
    print(report.markdown_table(outcomes) if options.markdown else report.text_table(outcomes))
    print(f"\n{report.summary(search)}")
    if journal_path(options.output, options.duration) != path:
        path.unlink()
        print("The code changed during the search, so these results are unreliable. Run the command again.")
        return 1
    report.write_json(search, options.output / "report.json")
    status = exit_status(search)
    if status == EXIT_NOT_FINISHED:
        print("The time limit or a signal ended the search. Run the same command again to resume.")
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
