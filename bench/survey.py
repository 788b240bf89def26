"""Times each feature through each interface, with a small and a large input, against a peer or a floor.

The table lists the marked rows first, and then the worst ratios. A row is marked "slow" if it needs more CPU time than
its limit allows, and "grows" if its cost grows faster than its result. docs/reference/survey.md has the method.
"""

from __future__ import annotations

import argparse
import datetime
import itertools
import os
import re
import subprocess
import sys
from pathlib import Path

from harness.cluster import BenchmarkError, exit_on_error
from quorate.common.compilation.finder import BuildState, build_state
from survey_suite import clients, commands, consul_api, embedded, etcd_api, replicated_objects, report, zookeeper_api
from survey_suite.measurement import measure
from survey_suite.servers import Servers

MODULES = (clients, replicated_objects, embedded, commands, etcd_api, zookeeper_api, consul_api)
"""The modules that have rows. The rows of one module share servers. In a trial, all rows do."""


def run(pattern: str, is_trial: bool) -> list[report.Result]:
    results = []
    groups = [module.ROWS for module in MODULES]
    for rows in [list(itertools.chain(*groups))] if is_trial else groups:
        with Servers() as small, Servers() as large:
            for row in rows:
                if re.search(pattern, row.name):
                    results.append(measure(row, small, large, is_trial))
                    print(*results[-1].cells(), sep=" | ", file=sys.stderr)
    if not results:
        raise BenchmarkError(f"no row matches {pattern!r}")
    return results


def describe_setup() -> str:
    build = "compiled" if build_state() is BuildState.CURRENT else "uncompiled"
    commit = subprocess.check_output(["git", "rev-parse", "--short=9", "HEAD"], cwd=report.ROOT, text=True).strip()
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    machine = f"{model[1] if model else os.uname().machine}, {os.process_cpu_count()} cores"
    return f"`make survey` measured commit `{commit}`, {build}, on {datetime.date.today()} ({machine})."


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", metavar="PATTERN", help="run the rows that match this regular expression")
    parser.add_argument("--trial", action="store_true", help="run each row once with a tiny input, to check its result")
    parser.add_argument("--record", action="store_true", help="save a complete run, and update the page")
    parser.add_argument("--render", action="store_true", help="only print the recorded run, and update the page")
    options = parser.parse_args()
    if options.record and (options.only or options.trial):
        parser.error("--record needs a complete run, without --only or --trial")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Every command would include compiling the source.
    if options.render:
        record = report.Record.load()
    else:
        record = report.Record(describe_setup() if options.record else "", run(options.only, options.trial))
    print(report.terminal_table(record.results))
    if options.record or options.render:
        record.save()
        for name in report.unexplained_rows(record.results):
            print(f"{report.PAGE.name} names no limit for {name!r}", file=sys.stderr)


if __name__ == "__main__":
    with exit_on_error():
        main()
