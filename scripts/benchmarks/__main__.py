"""Compares Quorate with its peers, and updates the benchmark page, its charts and the READMEs.

If a step fails or the run is interrupted, the completed rounds are published. The same command then runs only the
missing rounds, provided that the commit, the machine and the peers' versions have not changed.
"""

from __future__ import annotations

import argparse
import contextlib
import sys

from scripts.benchmarks.catalog import STEPS
from scripts.benchmarks.charts import draw_charts
from scripts.benchmarks.results import RESULTS_FILE, ROOT, Results
from scripts.benchmarks.run import RunError, check_source, current_setup, pending_rounds, resume, run_pending
from scripts.benchmarks.tables import updated_pages

PROGRESS_FILE = ROOT / "build" / "bench-progress.json"


def render(results: Results) -> None:
    for path, text in updated_pages(results).items():
        path.write_text(text, encoding="utf-8")
    draw_charts(results)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m scripts.benchmarks", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=STEPS, default=STEPS, help="leave the other steps for later")
    parser.add_argument("--trial", action="store_true", help="run each step once with tiny sizes, to test it")
    parser.add_argument("--render", action="store_true", help="only update the pages from the recorded results")
    options = parser.parse_args()
    if options.render:
        render(Results.load(RESULTS_FILE))
        return
    results = resume(PROGRESS_FILE, current_setup(options.trial))
    check_source(results.setup)
    with contextlib.suppress(KeyboardInterrupt):
        run_pending(results, options.only, PROGRESS_FILE)
    if results.rounds:
        results.save(RESULTS_FILE)
        render(results)
    if unfinished := dict(pending_rounds(results, STEPS)):
        raise RunError(f"these steps lack rounds: {', '.join(unfinished)}; run `make bench` again to add them")
    PROGRESS_FILE.unlink()


if __name__ == "__main__":
    try:
        main()
    except RunError as error:
        sys.exit(f"error: {error}")
