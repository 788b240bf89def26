"""Measures the CPU cost of a request to each service, and the share of the request metrics in it.

    python bench/request_cost.py                  # compare this checkout with the baseline; about four minutes
    python bench/request_cost.py --record         # make this checkout the baseline
    python bench/request_cost.py ../before .      # compare checkouts; run `make compile` in each first

CPU time varies by more between runs than most changes cost, so each case runs twice on one node. The first run measures
the node's CPU time and the kernel's share of it. The second counts user-space instructions with Valgrind's callgrind,
without those of timers, whose number depends on the duration of the run. The worker processes that run object code
appear only in the column `worker µs`, which has their CPU time in the first run.

The column `in metrics` has the instructions inside the compiled functions that record requests. It omits the work of
their callers, such as reading the clock when a request arrives. Only a comparison of checkouts includes that.

The baseline in bench/results/instructions.json keeps small losses from adding up unnoticed. It is valid only for the
interpreter and processor architecture that it names. Exit code: 1 if a case needs 5% more instructions than it has.
"""

from __future__ import annotations

import argparse
import json
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness import cluster, consul_cluster, etcd_cluster
from harness.cluster import BenchmarkError, MissingSoftwareError, QuorateNodes, ZkLoadGenerator
from loadgen import h2load
from objects import objects_mode
from quorate.net.wire.etcd import etcd_pb2 as pb

VALUE = bytes(100)
MIN_CPU_S = 1.0
"""A case is repeated until the node has used this much CPU time, which the kernel reports in steps of 10 ms."""
BASELINE_FILE = cluster.BENCH_DIR / "results" / "instructions.json"
PLATFORM = f"{platform.python_implementation()} {platform.python_version()} on {platform.machine()}"
MAX_INCREASE = 0.05
"""The counts vary by about 2% between runs, because the node's batches depend on timing."""
TIMERS_FUNCTION = "uv__run_timers"
METRICS_FUNCTION = re.compile(r"___request_metrics___|___zookeeper___server___stats___")
SETTINGS = "[timing]\nelection_timeout_ms = 5000\nmax_election_timeout_ms = 5000\n"
LAUNCHER = "import runpy, time; time.monotonic = float; runpy.run_module('quorate', run_name='__main__')"
"""Runs a node whose scheduler has a stopped clock. Under callgrind, its time slices would otherwise split the batches,
and more so on a slower processor. Timers use uvloop's own clock.
"""
OBJECT_CODE = """\
import quorate

class Counter(quorate.Object):
    value: int = 0

    def add(self) -> int:
        self.value += 1
        return self.value
"""
MODE_GETTERS = {
    "zookeeper": cluster.zookeeper_mode,
    "etcd": etcd_cluster.etcd_mode,
    "consul": consul_cluster.consul_mode,
    "objects": objects_mode,
}


@dataclass(frozen=True)
class Case:
    """A number of identical requests to one service."""

    service: str
    operation: str
    shape: h2load.Concurrency
    requests: int

    def __str__(self) -> str:
        return f"{self.service}-{self.operation}-{self.shape}"


# With several connections, the sizes of the node's batches depend on timing, and the counts vary by 5% or more.
CASES = (
    Case("zookeeper", "getData", h2load.Concurrency(1, 1), 2_000),
    Case("zookeeper", "getData", h2load.Concurrency(1, 8), 24_000),
    Case("zookeeper", "setData", h2load.Concurrency(1, 8), 8_000),
    Case("etcd", "range", h2load.Concurrency(1, 1), 600),
    Case("etcd", "range", h2load.Concurrency(1, 32), 8_000),
    Case("etcd", "put", h2load.Concurrency(1, 32), 8_000),
    Case("etcd", "txn", h2load.Concurrency(1, 32), 4_000),
    Case("consul", "get", h2load.Concurrency(1, 1), 600),
    Case("objects", "call", h2load.Concurrency(1, 1), 300),
)


@dataclass(frozen=True)
class CpuTime:
    """The CPU time of one request."""

    node_us: float
    kernel_share: float
    workers_us: float


class LoadedNode:
    """A cluster of one node, with the load generators for its service."""

    def __init__(self, nodes: QuorateNodes, directory: Path) -> None:
        self._endpoint = nodes.endpoints[0]
        self._process_id = nodes.processes[0].pid
        self._directory = directory
        self._zkload = ZkLoadGenerator(directory)
        self._dumps = 0

    def send(self, case: Case, requests: int) -> None:
        endpoint, shape = self._endpoint, case.shape
        if case.service == "zookeeper":
            options = {"op": case.operation, "connections": shape.connections, "window": shape.streams}
            if failures := self._zkload.run([endpoint], count=requests, **options).failures():
                raise BenchmarkError(f"{case}: {failures}")
        elif case.service == "etcd":
            put = pb.PutRequest(key=b"key", value=VALUE)
            with etcd_cluster.UnaryClient(endpoint) as client:
                client.call(etcd_cluster.PUT, put, pb.PutResponse)
            if case.operation == "put":
                h2load.send(endpoint, etcd_cluster.PUT, put.SerializeToString(), shape, requests, ())
            elif case.operation == "txn":
                txn = pb.TxnRequest(
                    compare=[pb.Compare(key=put.key, target=pb.Compare.MOD, result=pb.Compare.GREATER, mod_revision=0)],
                    success=[pb.RequestOp(request_put=put)],
                    failure=[pb.RequestOp(request_range=pb.RangeRequest(key=put.key))],
                )
                h2load.send(endpoint, etcd_cluster.TXN, txn.SerializeToString(), shape, requests, ())
            else:
                body = pb.RangeRequest(key=put.key).SerializeToString()
                h2load.send(endpoint, etcd_cluster.RANGE, body, shape, requests, ())
        elif case.service == "consul":
            consul_cluster.call(endpoint, "kv/key", "x" * len(VALUE))
            self._send_http(case, requests, "/v1/kv/key")
        else:
            (body_file := self._directory / "body").write_text("{}")
            self._send_http(case, requests, "/counter/key/add", "-d", str(body_file))

    def _send_http(self, case: Case, requests: int, path: str, *options: str) -> None:
        command = ["h2load", "--h1", "-n", str(requests), "-c", str(case.shape.connections), *options]
        command += ["-H", "content-type: application/json", f"http://{self._endpoint}{path}"]
        (output,) = h2load.run_in_parallel([command])
        if f"status codes: {requests} 2xx" not in output:
            raise BenchmarkError(f"{case}: requests failed:\n{output}")

    def measure_cpu(self, case: Case) -> CpuTime:
        self.send(case, case.requests // 8)
        workers_before_s = cluster.worker_cpu_seconds(self._process_id)
        user_before_s, kernel_before_s = cluster.user_and_kernel_seconds(self._process_id)
        requests, total_s, kernel_s = 0, 0.0, 0.0
        while total_s < MIN_CPU_S:
            self.send(case, case.requests)
            requests += case.requests
            user_s, kernel_s = cluster.user_and_kernel_seconds(self._process_id)
            total_s = user_s + kernel_s - user_before_s - kernel_before_s
        workers_s = cluster.worker_cpu_seconds(self._process_id) - workers_before_s
        return CpuTime(1e6 * total_s / requests, (kernel_s - kernel_before_s) / total_s, 1e6 * workers_s / requests)

    def count_instructions(self, case: Case) -> tuple[float, float]:
        """Return the instructions per request, in total and in the metrics. The node must run under callgrind."""
        self._control_callgrind("--instr=on")
        self.send(case, case.requests // 8)
        self._control_callgrind("--zero")
        self.send(case, case.requests)
        self._control_callgrind("--dump")
        self._dumps += 1
        total, in_metrics = parse_profile((self._directory / f"callgrind.{self._dumps}").read_text())
        return total / case.requests, in_metrics / case.requests

    def _control_callgrind(self, option: str) -> None:
        subprocess.run(["callgrind_control", option, str(self._process_id)], check=True, capture_output=True)


def parse_profile(profile: str) -> tuple[int, int]:
    """Return the instructions in a callgrind profile: those outside timers, and those in calls into the metrics."""
    total = in_metrics = 0
    caller = callee = previous_key = ""
    for line in profile.splitlines():
        key, _, value = line.partition("=")
        if key == "fn":
            caller = value
        elif key == "cfn":
            callee = value
        elif line.startswith("totals:"):
            total += int(line.split()[1])
        elif previous_key == "calls" and callee == TIMERS_FUNCTION:
            total -= int(line.split()[1])
        elif previous_key == "calls" and METRICS_FUNCTION.search(callee) and not METRICS_FUNCTION.search(caller):
            in_metrics += int(line.split()[1])
        previous_key = key
    return total, in_metrics


@contextmanager
def running_node(python: str, service: str, *, is_profiled: bool) -> Iterator[LoadedNode]:
    with tempfile.TemporaryDirectory(prefix="quorate-bench-") as name:
        directory = Path(name)
        (directory / "app.py").write_text(OBJECT_CODE)
        settings = SETTINGS + (f'[objects]\ncode = "{directory / "app.py"}"\n' if service == "objects" else "")
        nodes = QuorateNodes(directory, 1, service, MODE_GETTERS[service], lambda _: settings)
        callgrind = ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--compress-strings=no"]
        callgrind.append(f"--callgrind-out-file={directory / 'callgrind'}")
        nodes.interpreter = ["env", "PYTHONHASHSEED=0", *(callgrind if is_profiled else ()), python]
        if is_profiled:
            nodes.program = ["-c", LAUNCHER]
        with nodes:
            yield LoadedNode(nodes, directory)


def compare(interpreters: dict[str, str], cases: Sequence[Case], baseline: dict[str, int]) -> dict[str, int]:
    """Print a row for each case and checkout, and return the instructions of the last checkout.

    The change in instructions is relative to `baseline`, or to the first checkout for a case that is not in it.
    """
    cpu_titles = f"{'CPU µs':>8}{'kernel':>8}{'worker µs':>11}"
    print(f"{'case':<24}{cpu_titles}{'instructions':>14}{'in metrics':>12}{'change':>8}  checkout")
    references, measured = dict(baseline), dict[str, int]()
    for service in dict.fromkeys(case.service for case in cases):
        for checkout, python in interpreters.items():
            with running_node(python, service, is_profiled=False) as node:
                cpu = {case: node.measure_cpu(case) for case in cases if case.service == service}
            with running_node(python, service, is_profiled=True) as node:
                for case, used in cpu.items():
                    total, in_metrics = node.count_instructions(case)
                    measured[str(case)] = round(total)
                    change = total / references.setdefault(str(case), round(total)) - 1
                    counts = f"{total:>14,.0f}{in_metrics / total:>12.1%}{change:>+8.1%}"
                    times = f"{used.node_us:>8.1f}{used.kernel_share:>8.0%}{used.workers_us:>11.1f}"
                    print(f"{case!s:<24}{times}{counts}  {checkout}", flush=True)
    return measured


def compare_with_baseline(cases: Sequence[Case], *, should_record: bool) -> None:
    """Measure this checkout, and record the result or raise `BenchmarkError` if it is worse than the baseline."""
    recorded = json.loads(BASELINE_FILE.read_text())
    baseline: dict[str, int] = recorded["instructions"] if recorded["platform"] == PLATFORM else {}
    if not baseline and not should_record:
        print(f"The baseline is for {recorded['platform']}, not {PLATFORM}. Compare two checkouts instead.")
    measured = compare({".": sys.executable}, cases, baseline)
    if should_record:
        document = {"platform": PLATFORM, "instructions": baseline | measured}
        BASELINE_FILE.write_text(json.dumps(document, indent=2) + "\n")
    elif slower := [case for case, count in measured.items() if count > (1 + MAX_INCREASE) * baseline.get(case, count)]:
        raise BenchmarkError(f"more instructions than the baseline: {', '.join(slower)}; did you run `make compile`?")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkouts", nargs="*", help="directories with a .venv (default: this interpreter's Quorate)")
    parser.add_argument("--only", nargs="+", choices=[str(case) for case in CASES], help="the cases to run")
    parser.add_argument("--record", action="store_true", help="save this checkout's counts as the baseline")
    options = parser.parse_args()
    if options.record and options.checkouts:
        parser.error("--record measures only this checkout")
    interpreters = {checkout: str(Path(checkout, ".venv/bin/python").absolute()) for checkout in options.checkouts}
    with cluster.exit_on_error():
        for program in ("valgrind", "h2load"):
            if shutil.which(program) is None:
                raise MissingSoftwareError(f"{program} is not installed (Debian: apt install valgrind nghttp2-client)")
        for checkout, python in interpreters.items():
            if not Path(python).exists():
                raise BenchmarkError(f"{python} does not exist: run `make compile` in {checkout}")
        cases = [case for case in CASES if options.only is None or str(case) in options.only]
        if interpreters:
            compare(interpreters, cases, {})
        else:
            compare_with_baseline(cases, should_record=options.record)


if __name__ == "__main__":
    main()
