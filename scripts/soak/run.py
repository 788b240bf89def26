"""Runs or resumes steps, and copies the totals of their journals to the results while they run."""

from __future__ import annotations

import fcntl
import json
import os
import platform
import shlex
import subprocess
import sys
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from scripts.benchmarks.run import RunError, describe_machine, output_of
from scripts.soak.catalog import FIRST_SEED, OUTAGES, Kind, Step
from scripts.soak.results import RESULTS_DIR, Outcome, Results, Run, current_runs, load_results

WORK_DIR = "build/soak"
JOURNAL = "journal.jsonl"
OUTPUT_PATHS = (RESULTS_DIR, "tests/mutation/seeds.*", "docs/internals/evidence.md")
"""The procedure itself changes these paths, so they may differ from the commit."""
SOURCE_PATHSPEC = ("--", ".", *(f":!{path}" for path in OUTPUT_PATHS))
SAVE_INTERVAL_S = 15


def read_journal(directory: Path) -> list[Any]:
    """Return the entries of a journal, without a torn last line."""
    path = directory / JOURNAL
    return [json.loads(line) for line in path.read_bytes().split(b"\n")[:-1]] if path.exists() else []


def portable_journal(directory: Path) -> list[str]:
    """Return the lines of a campaign's journal without the error messages, which may contain local paths."""
    return [json.dumps({key: entry[key] for key in entry if key != "text"}) + "\n" for entry in read_journal(directory)]


def campaign_outcome(directory: Path, exit_code: int | None) -> Outcome:
    if not (entries := read_journal(directory)):
        return Outcome()
    header, *runs = entries
    faults = {name: sum(run["coverage"].get(name, 0) for run in runs) for name in (*header["faults"], *OUTAGES)}
    return Outcome(
        is_complete=len(runs) == header["seeds"] and exit_code in (0, 1),
        counts={
            "seeds": len(runs),
            "simulated seconds": int(sum(run["simulated_s"] for run in runs)),
        },
        failures={f"seed {run['seed']}": run["check"] for run in runs if run["check"]},
        details={"faults": faults},
    )


def pytest_outcome(directory: Path, exit_code: int | None) -> Outcome:
    entries = read_journal(directory)
    failed = {entry["test"]: entry for entry in entries if entry.get("outcome") == "failed"}
    tests = {entry["test"]: entry for entry in entries if "test" in entry} | failed
    files: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for name, entry in sorted(tests.items()):
        files[name.partition("::")[0]].update({entry["outcome"]: 1, **entry["figures"]})
    counts = Counter(entry["outcome"] for entry in tests.values())
    has_run_a_test = counts.total() > counts["skipped"]
    is_complete = has_run_a_test and "end" in entries[-1] and exit_code is not None
    return Outcome(is_complete, counts, dict.fromkeys(failed, "failed"), dict(files))


def mutants_outcome(directory: Path, exit_code: int | None) -> Outcome:
    if not (path := directory / "report.json").exists():
        return Outcome()
    report = json.loads(path.read_bytes())
    counts = Counter(report["statuses"].values())
    failures = {name: status for name, status in report["statuses"].items() if status not in ("found", "not finished")}
    return Outcome(not counts["not finished"] and exit_code is not None, counts, failures | report["errors"])


def read_outcome(kind: Kind, directory: Path, exit_code: int | None) -> Outcome:
    if exit_code is not None and exit_code < 0:
        exit_code = None  # A signal ended the command.
    if kind == "plain":
        return Outcome(is_complete=exit_code is not None)
    return {"tests": pytest_outcome, "campaign": campaign_outcome, "mutants": mutants_outcome}[kind](
        directory, exit_code
    )


def command_line(command: str, options: Sequence[str]) -> list[str]:
    """Add options to the command of a make target or of a Python module."""
    words = shlex.split(command)
    if words[0] != "make":
        return [sys.executable, "-m", *words, *options]
    if not words[-1].startswith("ARGS="):
        words.append("ARGS=")
    return [*words[:-1], f"{words[-1]} {shlex.join(options)}"]


@contextmanager
def local_scheduler() -> Iterator[str]:
    """Run a Dask cluster inside this process, so that it cannot outlive it. Each thread simulates in a child."""
    import distributed  # It is slow to import, and configures logging.

    dask: Any = distributed
    with dask.LocalCluster(
        n_workers=1,
        processes=False,
        protocol="tcp://",
        host="127.0.0.1",
        dashboard_address="127.0.0.1:0",
        scheduler_kwargs={"dashboard": False},
    ) as cluster:
        yield cluster.scheduler_address


class Recorder:
    """Runs steps in a checkout, and attributes their results to the last commit that changed more than results."""

    def __init__(self, root: Path, scheduler: str | None = None) -> None:
        self._root = root
        self._scheduler = scheduler
        self.commit = self._git("rev-list", "-1", "HEAD", *SOURCE_PATHSPEC)

    def run(self, steps: Sequence[Step], again: bool = False) -> bool:
        """Run or resume each step that still needs a run, or start all `again`. Return whether all have passed."""
        (self._root / WORK_DIR).mkdir(parents=True, exist_ok=True)
        with (self._root / WORK_DIR / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise RunError(
                    f"an earlier run or its command still holds {lock.name}; wait for it or end it"
                ) from None
            history = load_results(self._root)
            results = history.get(self.commit, Results(self.commit, first_seed=FIRST_SEED))
            current = current_runs(history.values(), steps)
            ancestors = self._git("rev-list", "HEAD").split()
            has_passed = True
            for step in steps:
                if changes := self._source_changes():
                    raise RunError(f"the checkout differs from commit {self.commit[:12]}:\n{changes}")
                run = results.latest(step.name)
                if step.name in current and not again and (run is None or run.is_complete):
                    commit, latest = current[step.name]
                    if latest.status == "passed" and commit in ancestors:
                        print(f"{step.name}: passed on {commit[:12]}", flush=True)
                        continue
                    if commit != self.commit:
                        run = None
                if run is None or again or not (run.is_complete or self._can_resume(run)):
                    directory = f"{WORK_DIR}/{self.commit[:12]}/{step.name}-{uuid.uuid4().hex[:6]}"
                    run = Run(step.name, step.command, "", directory)
                    results.runs.append(run)
                if not run.is_complete:
                    print(f"{time.strftime('%X')} {step.command} > {run.directory}/log", flush=True)
                    self._execute(step.kind, run, results, lock.fileno())
                print(f"{step.name}: {run.status}", *run.outcome.failures, sep="\n  ", flush=True)
                has_passed &= run.status == "passed"
            return has_passed

    def _can_resume(self, run: Run) -> bool:
        return not run.source_changed and (bool(run.journal) or (self._root / run.directory).exists())

    def _execute(self, kind: Kind, run: Run, results: Results, lock_fd: int) -> None:
        directory = self._root / run.directory
        directory.mkdir(parents=True, exist_ok=True)
        if len(run.journal) > len(read_journal(directory)):
            (directory / JOURNAL).write_text("".join(run.journal), encoding="utf-8")
        run.date = datetime.now(UTC).strftime("%F %T.%f")
        machine = f"{describe_machine()}, {platform.system()}, Python {platform.python_version()}"
        if kind == "campaign" and self._scheduler:
            machine += ", as the client of a Dask cluster"
        run.machines = sorted({*run.machines, machine})
        run.exit_codes.append(None)
        results.save(self._root)
        started_s = time.monotonic() - run.duration_s
        with ExitStack() as stack:
            process = subprocess.Popen(
                command_line(run.command, self._journal_options(kind, run.directory, stack)),
                cwd=self._root,
                env={**os.environ, "MAKEFLAGS": "", "PYTEST_ADDOPTS": "", "PYTHONPATH": "", "PYTHONUNBUFFERED": "1"},
                stdout=stack.enter_context((directory / "log").open("ab")),
                stderr=subprocess.STDOUT,
                pass_fds=[lock_fd],  # If only this process is killed, the command must not be started a second time.
            )
            stack.callback(process.wait)  # After Ctrl-C, let the command stop its servers.
            while run.exit_codes[-1] is None:
                try:
                    with suppress(subprocess.TimeoutExpired):
                        run.exit_codes[-1] = process.wait(SAVE_INTERVAL_S)
                finally:
                    if self._source_changes():
                        run.source_changed = True
                        process.terminate()
                    outcome = read_outcome(kind, directory, run.exit_codes[-1])
                    outcome.failures = run.outcome.failures | outcome.failures
                    run.outcome, run.duration_s = outcome, round(time.monotonic() - started_s, 1)
                    run.journal = portable_journal(directory) if kind == "campaign" and not outcome.is_complete else []
                    results.save(self._root)

    def _journal_options(self, kind: Kind, directory: str, stack: ExitStack) -> list[str]:
        resume, output = f"--resume={directory}/{JOURNAL}", f"--output={directory}"
        if kind == "campaign":
            # Shrinking can take longer than the campaign, and cannot be resumed.
            scheduler = self._scheduler or stack.enter_context(local_scheduler())
            return [resume, output, "--no-shrink", f"--scheduler={scheduler}"]
        return {"tests": [resume], "mutants": [output]}.get(kind, [])

    def _source_changes(self) -> str:
        changed = self._git("diff", "--name-only", self.commit, *SOURCE_PATHSPEC)
        return changed or self._git("ls-files", "--others", "--exclude-standard", "--", "*.py")

    def _git(self, *arguments: str) -> str:
        return output_of("git", "-C", str(self._root), *arguments)
