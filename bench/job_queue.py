"""Compares Quorate's background jobs on three nodes with Celery on Redis, and with PGQueuer on PostgreSQL.

    python bench/job_queue.py                                  # the default cases of every system
    python bench/job_queue.py --quick                          # only Quorate's drain-1; add --only for another case
    python bench/job_queue.py --only put-1 put-16 get-loop --systems Quorate --baseline ../before

Redis is one server that syncs every write. PostgreSQL is one server, or a primary that commits once one of its two
standbys has synced. The number in PGQueuer's name is its batch size. Every case starts new servers. Starting processes
is not timed. A job is a JSON order of about 1 KiB. A case fails unless every job ran exactly once, was intact, and left
the queue; the cases without workers count the stored jobs.

    drain-N, drain-async-N   N workers empty a backlog, with a blocking or an async function
    large-backlog            like drain-async-1, with 200,000 jobs
    small-jobs, large-jobs   like drain-async-1, with jobs of 100 bytes and of 100 KiB
    end-to-end[-async]       4 workers, and 64 producers: 4 processes with 16 threads, or 16 tasks, each
    latency-N                from before the submission to the start of the function, with N idle workers
    long-jobs                the time for 32 jobs of one second on 4 workers with 2 slots each; the ideal is 4 s
    put-N                    N processes call a plain queue's blocking `put`; put-1 also measures a key's `put`
    get-loop                 one process empties a plain queue with a blocking loop

Celery has no async functions, no async client and no plain queues, so it runs the blocking equivalent of such a case.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from pathlib import Path

from harness.cluster import BenchmarkError, exit_on_error
from queues.cases import CASES, Case, Figures, drain, end_to_end
from queues.systems import SOURCE_DIR, Deployment, start_celery, start_pgqueuer, start_quorate
from queues.trial import Trial

CELERY_MAX_JOBS = 6_000
"""Celery's jobs in a case of throughput, which takes it about as long as the others need for theirs."""


@dataclass(frozen=True)
class System:
    """A system under test. `--only` can add cases to its defaults, which are limited to keep a whole run short."""

    start: Callable[[Path, Case], AbstractContextManager[Deployment]]
    default_cases: Collection[str]
    adapt: Callable[[Case], Case | None] = lambda case: case
    """Returns the equivalent of a case that this system can run, if there is one."""


def adapt_to_celery(case: Case) -> Case:
    jobs = min(case.jobs, CELERY_MAX_JOBS) if case.measure in (drain, end_to_end) else case.jobs
    return replace(case, is_async=False, is_plain=False, jobs=jobs)


def define_systems(node_source: Path, baseline_source: Path | None) -> dict[str, System]:
    def quorate(client_source: Path) -> System:
        return System(
            lambda directory, case: start_quorate(directory, case.is_plain, node_source, client_source), CASES
        )

    def pgqueuer(standbys: int, batch_size: int, *more_cases: str) -> System:
        return System(
            lambda directory, case: start_pgqueuer(directory, standbys, batch_size),
            ("drain-async-1", *more_cases),
            lambda case: replace(case, is_plain=False),
        )

    sizes = ("large-backlog", "small-jobs", "large-jobs")
    systems = {
        "Quorate": quorate(SOURCE_DIR),
        "Celery": System(lambda directory, _: start_celery(directory), {*CASES} - {"large-backlog"}, adapt_to_celery),
        "PGQueuer-standbys-10": pgqueuer(2, 10),
        "PGQueuer-standbys-32": pgqueuer(
            2, 32, "drain-1", "drain-async-4", "drain-async-16", *sizes, "end-to-end-async", "latency-1", "long-jobs"
        ),
        "PGQueuer-10": pgqueuer(0, 10),
        "PGQueuer-32": pgqueuer(0, 32, "drain-async-4", "end-to-end-async"),
    }
    if baseline_source is not None:
        systems["baseline"] = replace(quorate(baseline_source), adapt=lambda case: case if case.is_plain else None)
    return systems


def measure(system: System, case: Case) -> Figures:
    with (
        tempfile.TemporaryDirectory(prefix="bench-queue-") as directory,
        system.start(Path(directory), case) as deployment,
        Trial(Path(directory), deployment, case.job_bytes, case.is_async, case.slots) as trial,
    ):
        return {name: round(value, 3) for name, value in case.measure(case, trial).items()}


def format_figure(name: str, value: float) -> str:
    return f"{value:,.0f}/s" if name == "per_second" else f"{value:,.2f} {'ms' if name.endswith('_ms') else 's'}"


def print_table(results: dict[str, dict[str, Figures]]) -> None:
    """Print the first figure of each result, and Quorate's figure divided by it."""
    print("\nIn parentheses: Quorate's figure divided by this one. Above 1 is better for rates, and worse for times.")
    print(f"{'':<17}", *(f"{system:>21}" for system in results))
    for case in CASES:
        cells = []
        for system, cases in results.items():
            text = ""
            if case in cases:
                name, value = next(iter(cases[case].items()))
                text = format_figure(name, value)
                if system != "Quorate" and (ours := results.get("Quorate", {}).get(case)):
                    text += f" ({ours[name] / value:.2f})"
            cells.append(text)
        if any(cells):
            print(f"{case:<17}", *(f"{cell:>21}" for cell in cells))


def source_of_checkout(text: str) -> Path:
    source = Path(text, "src").resolve()
    if not (source / "quorate").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout: it has no src/quorate")
    return source


def positive_int(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected at least 1, got {text}")
    return int(text)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, systems = parser.add_argument, list(define_systems(SOURCE_DIR, None))
    add("--only", nargs="+", choices=CASES, metavar="CASE", help="run these cases, on all selected systems")
    add("--systems", nargs="+", choices=systems, default=systems, metavar="SYSTEM", help=", ".join(systems))
    add("--quick", action="store_true", help="run only Quorate, and by default only drain-1")
    add("--jobs", type=positive_int, help="replace the number of jobs in every case")
    add("--workers", type=positive_int, help="replace the number of workers in every case")
    add("--nodes", type=source_of_checkout, default=SOURCE_DIR, metavar="CHECKOUT", help="run the nodes of this source")
    add("--baseline", type=source_of_checkout, metavar="CHECKOUT", help="also run the plain cases with this client")
    add("--json", type=Path, metavar="FILE", help="write the figures to this file, by system and case")
    options = parser.parse_args()
    if options.quick:
        options.systems, options.only = ["Quorate"], options.only or ["drain-1"]
    return options


def main() -> None:
    options = parse_options()
    systems = define_systems(options.nodes, options.baseline)
    systems = {name: system for name, system in systems.items() if name in (*options.systems, "baseline")}
    results: dict[str, dict[str, Figures]] = {name: {} for name in systems}
    measured: dict[tuple[str, Case], Figures] = {}
    failures = []
    for case_name in options.only or CASES:
        for name, system in systems.items():
            case = system.adapt(CASES[case_name])
            if case is None or not (options.only or case_name in system.default_cases):
                continue
            case = replace(case, jobs=options.jobs or case.jobs, workers=options.workers or case.workers)
            if (name, case) not in measured:
                print(f"{case_name} on {name}, {case.jobs:,} jobs", flush=True)
                start_s = time.monotonic()
                try:
                    measured[name, case] = measure(system, case)
                except BenchmarkError as error:
                    print(f"    error: {error}", flush=True)
                    failures.append(f"{case_name} on {name}")
                    continue
                figures = (f"{figure}={value:,.2f}" for figure, value in measured[name, case].items())
                print("   ", *figures, f"(took {time.monotonic() - start_s:.0f} s)", flush=True)
            results[name][case_name] = measured[name, case]
    print_table(results)
    if options.json is not None:
        options.json.write_text(json.dumps(results, indent=2))
    if failures:
        raise BenchmarkError(f"these cases failed: {', '.join(failures)}")


if __name__ == "__main__":
    with exit_on_error():
        main()
