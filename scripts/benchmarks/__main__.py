"""Compares Quorate with its peers, and updates the benchmark page, its charts and the READMEs.

A step is recorded with its commit when all its rounds are complete, and the other steps keep their records. The same
command then runs only the missing rounds, provided that the commit, the machine and the peers' versions have not
changed. Delete build/bench-progress.json to repeat a step on the same commit.
"""

from __future__ import annotations

import argparse
import contextlib
import sys

from scripts.benchmarks.catalog import STEPS
from scripts.benchmarks.charts import draw_charts
from scripts.benchmarks.results import RESULTS_FILE, ROOT, Results
from scripts.benchmarks.run import RunError, check_source, current_setup, pending_rounds, resume, run_pending, run_round
from scripts.benchmarks.tables import updated_pages

PROGRESS_FILE = ROOT / "build" / "bench-progress.json"


def render(results: Results) -> None:
    for path, text in updated_pages(results).items():
        path.write_text(text, encoding="utf-8")
    draw_charts(results)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.benchmarks", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=STEPS, default=STEPS, help="run and record only these steps")
    parser.add_argument("--trial", action="store_true", help="run each step once with tiny sizes; record nothing")
    parser.add_argument("--render", action="store_true", help="only update the pages from the recorded results")
    options = parser.parse_args()
    if options.render:
        render(Results.load(RESULTS_FILE))
        return
    if options.trial:
        for name in options.only:
            run_round(name, "compiled", is_trial=True)
        return
    setup, names = current_setup(), [name for name in STEPS if name in options.only]
    check_source(setup)
    progress = resume(PROGRESS_FILE, setup, names)
    if not pending_rounds(progress, names):
        print(f"These steps have already run on this commit. Delete {PROGRESS_FILE} to repeat them.")
    with contextlib.suppress(KeyboardInterrupt):
        run_pending(progress, names, PROGRESS_FILE, RESULTS_FILE)
    render(Results.load(RESULTS_FILE))
    if unfinished := dict(pending_rounds(progress, names)):
        raise RunError(f"these steps lack rounds: {', '.join(unfinished)}; run the same command again to add them")


if __name__ == "__main__":
    try:
        main()
    except RunError as error:
        sys.exit(f"error: {error}")
