"""Measures how long `quorate lab` takes to respond to a step, and to a rewind of a long run.

    python bench/laboratory.py [--steps 2000] [--nodes 7]

The requests are those of the page, sent over HTTP. Each rewind goes back by one step, which is the most expensive
case, because the server replays all the others.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from http.client import HTTPConnection
from statistics import median
from typing import Any
from urllib.parse import urlsplit

from quorate.lab.interactive.systems import PROTOCOLS

STEP_TARGET_MS = 50
REWIND_TARGET_MS = 1_000


def view(connection: HTTPConnection, link: str, action: str = "") -> tuple[dict[str, Any], float]:
    """Return the server's view of a link, and the milliseconds that the request took."""
    start_s = time.perf_counter()
    body = json.dumps({"link": link, "action": action}).encode()
    connection.request("POST", "/-/view", body, {"content-type": "application/json"})
    return json.load(connection.getresponse()), (time.perf_counter() - start_s) * 1000


def measure(connection: HTTPConnection, link: str, steps: int) -> tuple[list[float], list[float]]:
    """Return the times of the last 200 steps of a run with writes and crashes, and the times of five rewinds."""
    actions = [{0: "write", 50: "write", 70: "crash:2", 90: "restart:2"}.get(i % 100, "step") for i in range(steps)]
    current, _ = view(connection, link, ",".join(actions[:-200]))
    step_times_ms = []
    for action in actions[-200:]:
        current, time_ms = view(connection, current["link"], action)
        step_times_ms.append(time_ms)
    assert current["at"] == steps, "the run has ended in a violation"
    return step_times_ms, [view(connection, f"{current['link']}&at={steps - back}")[1] for back in range(1, 6)]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--steps", type=int, default=2_000)
    parser.add_argument("--nodes", type=int, default=7)
    options = parser.parse_args()
    command = [sys.executable, "-m", "quorate", "lab", "--port", "0", "--no-browser"]
    meets_targets = True
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            connection = HTTPConnection(urlsplit(server.stdout.readline().split()[-1]).netloc)
            print(f"{'milliseconds':20} {'step':>8} {'slowest':>8} {'rewind':>8} {'slowest':>8}")
            for name in [*PROTOCOLS, "raft&compare=zab"]:
                steps, rewinds = measure(connection, f"protocol={name}&nodes={options.nodes}", options.steps)
                print(f"{name:20} {median(steps):8.1f} {max(steps):8.1f} {median(rewinds):8.0f} {max(rewinds):8.0f}")
                meets_targets &= median(steps) < STEP_TARGET_MS and median(rewinds) < REWIND_TARGET_MS
        finally:
            server.terminate()
    if not meets_targets:
        sys.exit(f"error: the targets are {STEP_TARGET_MS} ms for a step and {REWIND_TARGET_MS} ms for a rewind")


if __name__ == "__main__":
    main()
