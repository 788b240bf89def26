"""Measures how long clients wait after a process fails, during a rolling restart, and while packets are dropped.

The part `processes`
--------------------

Quorate and ZooKeeper 3.8 each run three nodes on loopback with default settings, one system after the other so that
they do not compete for CPU. `write_load.py` writes continuously through all nodes from a separate process. The
*moderate* load has 32 sessions that each pause 20 ms after a response. The *full* load has 64 sessions with 8 writes in
flight each and no pause, which saturates two cores.

SIGKILL and SIGSTOP: for each fault, two new kazoo clients per follower write sequentially, each to its own znode. They
know only the followers' addresses. The signal is sent to the leader. For each client, the benchmark measures the time
from just before the signal to the response to the first successful write that *started* after it, so writes already in
flight do not count. Clients retry and reconnect after 2 ms, so the gap reflects the service and not client backoff. The
node is then restarted (or receives SIGCONT), and the next fault waits until all nodes have caught up and the load has
run for a while.

In the output, "first" is the client that recovered first, and "last" is the one that waited longest. The targets apply
to the last. "quiet" is the baseline: the longest gap between two successful writes of one client in the second before
the fault.

Rolling restart: each node in turn receives SIGTERM, is restarted once it has exited, and catches up before the next one
stops. Four kazoo clients that know all nodes write continuously. A write fails if its retries do not succeed within 10
s. The gap is the longest time between two successful writes of one client.

Targets: SIGKILL median < 300 ms and worst < 800 ms; SIGSTOP median < 600 ms; rolling restart with no failed write and a
longest gap < 150 ms. A verdict is "unknown" if it is based on fewer than ten faults or node restarts.

The parts `stalls` and `locks`
------------------------------

Quorate, etcd and ZooKeeper each run five nodes with default settings, on separate hosts in three zones. The hosts are
network namespaces, so run as root or under `unshare --map-root-user`. `stalls` drops packets silently, and measures the
longest gap between two successes of each client. `locks` silences the leader's zone while 40 clients in another zone
hold locks. docs/operations/availability.md describes the faults.

Targets: Quorate's Python clients stall for at most 3 s with a round trip of 1 ms between zones, and 5 s with 80 ms. No
lock is lost, and no lock has two holders.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import logging
import math
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import ConnectionLoss, NodeExistsError, OperationTimeoutError, SessionExpiredError
from kazoo.retry import KazooRetry

from harness.cluster import (
    BenchmarkError,
    MissingSoftwareError,
    QuorateNodes,
    ZooKeeperCluster,
    exit_on_error,
    wait_caught_up,
)
from network_faults import locks, stalls
from network_faults.systems import ETCD_PORT, Etcd, Quorate, System, ZooKeeper

PARTS = ("processes", "stalls", "locks")
SYSTEMS: dict[str, type[System]] = {"quorate": Quorate, "etcd": Etcd, "zookeeper": ZooKeeper}
NODES = 3
LOADS = {"moderate": (32, 1, 0.02), "full": (64, 8, 0.0)}
"""The sessions, window size and pause in seconds of each background load."""
FAULTS = {"SIGKILL": signal.SIGKILL, "SIGSTOP": signal.SIGSTOP}
MEDIAN_TARGET_MS = {"SIGKILL": 300.0, "SIGSTOP": 600.0}
WORST_TARGET_MS = {"SIGKILL": 800.0}
ROLLING_TARGET_MS = 150.0
MIN_FAULTS = 10
"""The minimum number of measurements for a verdict."""
CLIENTS_PER_FOLLOWER = 2
ROLLING_CLIENTS = 4
RETRY_DELAY_S = 0.002
SETTLE_S = 1.5
"""How long clients write before a fault. A random delay of up to half a second is added."""
TIMEOUT_S = 60.0
WRITE_DEADLINE_S = 10.0
RETRYABLE_ERRORS = (ConnectionLoss, OperationTimeoutError, SessionExpiredError)

Ensemble = QuorateNodes | ZooKeeperCluster


class FaultResult(msgspec.Struct, frozen=True):
    """The write outage after one leader fault, in milliseconds. It is infinite if no write succeeded in `TIMEOUT_S`."""

    first_ms: float
    last_ms: float
    quiet_ms: float


class RollingRestartResult(msgspec.Struct, frozen=True):
    """The longest write gap and the write counts during one rolling restart of all nodes."""

    longest_gap_ms: float
    quiet_ms: float
    writes: int
    repeated: int
    """The number of failed attempts that were retried."""
    failed: int
    slowest_node: str
    """The node that was being restarted when the longest gap ended, and its role."""


@dataclass(slots=True)
class WriteTiming:
    """The start and completion times of one successful write."""

    started_s: float
    done_s: float


class Writer:
    """A kazoo client that repeatedly writes one znode from a thread and records the `time.monotonic()` timings."""

    def __init__(self, hosts: Sequence[str], path: str) -> None:
        retry = {"max_tries": -1, "delay": RETRY_DELAY_S, "backoff": 1, "max_jitter": 0.0, "max_delay": RETRY_DELAY_S}
        self._client = KazooClient(hosts=",".join(hosts), connection_retry=KazooRetry(**retry))
        self._path = path
        self.writes: list[WriteTiming] = []
        self.retries = self.failed = 0
        self.failure: BaseException | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self._client.start(timeout=TIMEOUT_S)
        self._thread.start()

    def _run(self) -> None:
        try:
            with contextlib.suppress(NodeExistsError):
                KazooRetry(max_tries=-1, delay=RETRY_DELAY_S)(self._client.create, self._path, b"")
            first_attempt_s = time.monotonic()
            while not self._stopping.is_set():
                started_s = time.monotonic()
                try:
                    self._client.set(self._path, b"x" * 100)
                except RETRYABLE_ERRORS:
                    self.retries += 1
                    if time.monotonic() - first_attempt_s > WRITE_DEADLINE_S:
                        self.failed += 1
                        first_attempt_s = time.monotonic()
                    time.sleep(RETRY_DELAY_S)
                    continue
                first_attempt_s = time.monotonic()
                self.writes.append(WriteTiming(started_s, first_attempt_s))
        except BaseException as error:
            self.failure = error

    def stop(self) -> None:
        """Stop the writer. If the client hangs, its daemon thread is abandoned."""
        self._stopping.set()
        self._thread.join(TIMEOUT_S)
        self._client.stop()
        self._client.close()
        if self.failure is not None:
            raise BenchmarkError(f"a client failed: {self.failure!r}")

    def first_success_after(self, time_s: float) -> float | None:
        """Return the completion time of the first successful write that started after `time_s`, if any."""
        success_s = None
        for write in reversed(self.writes[:]):
            if write.started_s <= time_s:
                break
            success_s = write.done_s
        return success_s

    def longest_gap(self, from_s: float, until_s: float) -> tuple[float, float]:
        """Return the length and end time of the longest gap between successful writes that overlaps the interval."""
        times = [write.done_s for write in self.writes[:]]
        gaps = [(b - a, b) for a, b in itertools.pairwise(times) if b >= from_s and a <= until_s]
        return max(gaps, default=(math.inf, until_s))


@contextlib.contextmanager
def background_load(endpoints: Sequence[str], name: str) -> Iterator[None]:
    sessions, window, pause_s = LOADS[name]
    options = {"--connections": sessions, "--window": window, "--pause": pause_s}
    arguments = [text for option, value in options.items() for text in (option, str(value))]
    command = [sys.executable, str(Path(__file__).parent / "loadgen" / "write_load.py"), *arguments, *endpoints]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    started_s = time.monotonic()
    try:
        yield
    finally:
        ended_early = process.poll() is not None
        process.terminate()
        output, _ = process.communicate()
    if ended_early or not output.strip() or int(output) == 0:
        raise BenchmarkError("the load generator failed, so these results are invalid")
    print(
        f"  ({int(output) / (time.monotonic() - started_s):,.0f} writes/s of {name} load, faults included)", flush=True
    )


@contextlib.contextmanager
def running_writers(hosts: Sequence[Sequence[str]]) -> Iterator[list[Writer]]:
    """Run one writer for each list of hosts while the context is active."""
    writers = [Writer(endpoints, f"/failover-{i}") for i, endpoints in enumerate(hosts)]
    started: list[Writer] = []
    try:
        for writer in writers:
            writer.start()
            started.append(writer)
        yield writers
    finally:
        for writer in started:
            writer.stop()


def baseline_gap_ms(writers: Sequence[Writer]) -> float:
    now_s = time.monotonic()
    return max(writer.longest_gap(now_s - 1.0, now_s)[0] for writer in writers) * 1000


def wait_for_single_leader(ensemble: Ensemble) -> dict[str, str]:
    """Wait until all nodes have caught up and exactly one leads, and return the modes.

    After SIGCONT, a deposed leader calls itself the leader until it notices the new one.
    """
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        modes = wait_caught_up(ensemble)
        if [*modes.values()].count("leader") == 1 and ensemble.modes() == modes:
            return modes
        time.sleep(0.05)
    raise BenchmarkError(f"{ensemble.name}: the nodes do not agree on one leader after {TIMEOUT_S:g} s")


def measure_fault(ensemble: Ensemble, name: str) -> FaultResult:
    """Signal the leader, wait until every client has written again, and restore the node."""
    modes = wait_for_single_leader(ensemble)
    leader = next(i for i, endpoint in enumerate(ensemble.endpoints) if modes[endpoint] == "leader")
    followers = [endpoint for endpoint in ensemble.endpoints if modes[endpoint] == "follower"]
    # Each client lists its own follower first, because kazoo tries hosts in list order when it reconnects.
    hosts = [followers[i:] + followers[:i] for i in range(len(followers)) for _ in range(CLIENTS_PER_FOLLOWER)]
    with running_writers(hosts) as writers:
        time.sleep(SETTLE_S + random.random() / 2)
        quiet_ms = baseline_gap_ms(writers)
        if ensemble.modes() != modes:
            raise BenchmarkError(f"{ensemble.name}: the leader changed before the fault; use an idle machine")
        fault_s = time.monotonic()
        os.kill(ensemble.processes[leader].pid, FAULTS[name])
        try:
            times = [wait_for_write(writer, fault_s) for writer in writers]
        finally:
            if name == "SIGSTOP":
                os.kill(ensemble.processes[leader].pid, signal.SIGCONT)
            else:
                ensemble.start_node(leader)
    return FaultResult((min(times) - fault_s) * 1000, (max(times) - fault_s) * 1000, quiet_ms)


def wait_for_write(writer: Writer, since_s: float) -> float:
    while time.monotonic() < since_s + TIMEOUT_S:
        success_s = writer.first_success_after(since_s)
        if success_s is not None:
            return success_s
        if writer.failure is not None:
            break
        time.sleep(0.005)
    return math.inf


def measure_rolling_restart(ensemble: Ensemble) -> RollingRestartResult:
    """Restart each node in turn while clients that know all nodes keep writing."""
    wait_caught_up(ensemble)
    with running_writers([ensemble.endpoints] * ROLLING_CLIENTS) as writers:
        time.sleep(SETTLE_S)
        quiet_ms = baseline_gap_ms(writers)
        started_s = time.monotonic()
        restarts: list[tuple[float, str]] = []
        for i, endpoint in enumerate(ensemble.endpoints):
            modes = ensemble.modes()
            restarts.append((time.monotonic(), f"node {i}, a {modes[endpoint]}"))
            ensemble.processes[i].terminate()
            ensemble.start_node(i)
            wait_caught_up(ensemble)
            time.sleep(SETTLE_S)
        done_s = time.monotonic()
    gap_s, ended_s = max(writer.longest_gap(started_s, done_s) for writer in writers)
    return RollingRestartResult(
        longest_gap_ms=gap_s * 1000,
        quiet_ms=quiet_ms,
        writes=sum(len(writer.writes) for writer in writers),
        repeated=sum(writer.retries for writer in writers),
        failed=sum(writer.failed for writer in writers),
        slowest_node=max((restart for restart in restarts if restart[0] <= ended_s), default=(0.0, "none"))[1],
    )


# --- Output ----------------------------------------------------------------------------------------


class FailoverResults(msgspec.Struct):
    """All results of one failover benchmark run, by system, load and fault."""

    faults: dict[str, list[FaultResult]] = {}
    rolling: dict[str, list[RollingRestartResult]] = {}
    network_faults: list[stalls.StallResult] = []
    zone_losses: dict[str, list[locks.ZoneLossResult]] = {}


def format_verdict(value: float, target: float, faults: int) -> str:
    """Return whether `value` meets the target, or "unknown" if `faults` measurements are too few."""
    if faults < MIN_FAULTS:
        return "unknown"
    return "met" if value < target else "MISSED"


def format_fault_table(faults: dict[str, list[FaultResult]]) -> Iterator[str]:
    yield "ms from the signal to the next successful write; targets are for the client that waited longest"
    yield ""
    yield f"{'':<30}{'first client':>15}{'last client':>18}{'quiet':>15}"
    yield f"{'':<24}faults  median  worst    median  worst    median  worst   targets"
    for name, samples in faults.items():
        system, _, fault = name.split()
        last = [sample.last_ms for sample in samples]
        measured = ([sample.first_ms for sample in samples], last, [sample.quiet_ms for sample in samples])
        columns = [f"{statistics.median(values):>8,.0f} {max(values):>6,.0f}  " for values in measured]
        line = f"{name:<26}{len(samples):>4}{' '.join(columns)}"
        if system == "Quorate":
            target = MEDIAN_TARGET_MS[fault]
            line += f" median < {target:g} {format_verdict(statistics.median(last), target, len(last))}"
            if fault in WORST_TARGET_MS:
                line += (
                    f", worst < {WORST_TARGET_MS[fault]:g} "
                    f"{format_verdict(max(last), WORST_TARGET_MS[fault], len(last))}"
                )
        yield line.rstrip()


def format_rolling_table(rolling: dict[str, list[RollingRestartResult]]) -> Iterator[str]:
    yield "rolling restart: longest gap between two successful writes of one client, ms"
    yield ""
    yield f"{'':<20}rounds  median  worst   quiet    writes  repeated  failed   targets"
    for name, rounds in rolling.items():
        gaps = [result.longest_gap_ms for result in rounds]
        failed = sum(result.failed for result in rounds)
        line = (
            f"{name:<20}{len(rounds):>6}{statistics.median(gaps):>8,.0f}{max(gaps):>7,.0f}"
            f"{max(result.quiet_ms for result in rounds):>8,.0f}{sum(result.writes for result in rounds):>10,}"
            f"{sum(result.repeated for result in rounds):>10,}{failed:>8}"
        )
        if name.startswith("Quorate"):
            restarts = NODES * len(rounds)
            line += f"   gap < {ROLLING_TARGET_MS:g} {format_verdict(max(gaps), ROLLING_TARGET_MS, restarts)}"
            line += f", failed < 1 {format_verdict(failed, 1, restarts)}"
        yield line.rstrip()


# --- Running the benchmark -------------------------------------------------------------------------


def measure(
    ensemble: Ensemble, loads: Sequence[str], counts: dict[str, int], rounds: int, results: FailoverResults
) -> None:
    """Run all loads and faults against one system, and add the measurements to `results`."""
    for load_name in loads:
        with background_load(ensemble.endpoints, load_name):
            time.sleep(2 * SETTLE_S)
            for fault, count in counts.items():
                name = f"{ensemble.name} {load_name} {fault}"
                for number in range(count):
                    sample = measure_fault(ensemble, fault)
                    results.faults.setdefault(name, []).append(sample)
                    print(
                        f"{name} {number + 1:>2}: first {sample.first_ms:,.0f} ms, last {sample.last_ms:,.0f} ms, "
                        f"quiet {sample.quiet_ms:,.0f} ms",
                        flush=True,
                    )
            for number in range(rounds):
                rolling = measure_rolling_restart(ensemble)
                results.rolling.setdefault(f"{ensemble.name} {load_name}", []).append(rolling)
                print(
                    f"{ensemble.name} {load_name} rolling restart {number + 1}: gap {rolling.longest_gap_ms:,.0f} ms "
                    f"({rolling.slowest_node}), {rolling.repeated} attempts repeated, {rolling.failed} writes failed",
                    flush=True,
                )


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to run (default: all)")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="the servers (default: all)")
    parser.add_argument(
        "--faults", nargs="+", choices=stalls.FAULTS, default=stalls.FAULTS, help="the network faults (default: all)"
    )
    parser.add_argument(
        "--round-trips",
        nargs="+",
        type=float,
        default=stalls.TARGETS_S,
        metavar="MS",
        help="between zones (default 1 80)",
    )
    parser.add_argument(
        "--zone-losses", type=int, default=20, metavar="N", help="for `locks`, at the longest round trip (default 20)"
    )
    parser.add_argument("--kills", type=int, default=30, help="SIGKILLs under each load (default 30)")
    parser.add_argument("--stops", type=int, help="SIGSTOPs under each load (default: as --kills)")
    parser.add_argument("--rolling", type=int, default=4, metavar="N", help="rolling restarts (default 4)")
    parser.add_argument(
        "--zookeeper-stops",
        type=int,
        default=3,
        metavar="N",
        help="maximum SIGSTOPs for ZooKeeper, which takes 10 s to detect each (default 3)",
    )
    parser.add_argument(
        "--loads", default="moderate,full", help="comma-separated background loads (default moderate,full)"
    )
    parser.add_argument(
        "--data", type=Path, help="parent of the data directories, to choose the disk (default: temporary)"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all results to this file")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.loads.split(",") if name not in LOADS]:
        parser.error(f"--loads {unknown[0]}: expected some of {', '.join(LOADS)}")
    return arguments


def measure_processes(name: str, arguments: argparse.Namespace, results: FailoverResults) -> None:
    """Run the part `processes` on Quorate or ZooKeeper."""
    stops = arguments.kills if arguments.stops is None else arguments.stops
    if name == "zookeeper":
        stops = min(stops, arguments.zookeeper_stops)
    with tempfile.TemporaryDirectory(prefix="bench-failover-", dir=arguments.data) as directory:
        ensemble: Ensemble = QuorateNodes(Path(directory)) if name == "quorate" else ZooKeeperCluster(Path(directory))
        with ensemble:
            counts = {"SIGKILL": arguments.kills, "SIGSTOP": stops}
            measure(ensemble, arguments.loads.split(","), counts, arguments.rolling, results)


def measure_network(
    kind: type[System], round_trip_ms: float, arguments: argparse.Namespace, results: FailoverResults
) -> None:
    """Run the parts `stalls` and `locks` on one system, as far as they were requested and apply to it."""
    faults = arguments.faults if "stalls" in arguments.only else ()
    has_locks = "locks" in arguments.only and ETCD_PORT in kind.ports and round_trip_ms == max(arguments.round_trips)
    if not faults and not has_locks:
        return
    name = f"{kind.name} {round_trip_ms:g} ms"
    with kind.running(round_trip_ms, arguments.data) as system:
        for fault in faults:
            measured = asyncio.run(stalls.measure_stalls(system, fault))
            results.network_faults.append(stalls.StallResult(kind.name, round_trip_ms, fault, measured))
            print(
                f"{name} {fault}:", ", ".join(f"{client} {stall} s" for client, stall in measured.items()), flush=True
            )
        if has_locks:
            for _ in range(arguments.zone_losses):
                results.zone_losses.setdefault(name, []).append(asyncio.run(locks.measure_zone_loss(system)))
                print(locks.format_zone_losses(name, results.zone_losses[name]), flush=True)


def format_tables(results: FailoverResults) -> Iterator[str]:
    if results.faults:
        yield "\n".join(format_fault_table(results.faults))
    if results.rolling:
        yield "\n".join(format_rolling_table(results.rolling))
    if results.network_faults:
        yield stalls.format_stall_table(results.network_faults)
    yield from itertools.starmap(locks.format_zone_losses, results.zone_losses.items())


def main() -> None:
    arguments = parse_arguments()
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)
    logging.getLogger("quorate").setLevel(logging.ERROR)
    steps: list[Callable[[argparse.Namespace, FailoverResults], None]] = []
    if "processes" in arguments.only:
        steps += [partial(measure_processes, name) for name in arguments.systems if name != "etcd"]
    # These steps come last, because they leave this thread in another network namespace.
    for name, round_trip_ms in itertools.product(arguments.systems, arguments.round_trips):
        steps.append(partial(measure_network, SYSTEMS[name], round_trip_ms))
    results = FailoverResults()
    skipped: set[str] = set()
    for step in steps:
        try:
            step(arguments, results)
        except MissingSoftwareError as error:
            skipped.add(f"skipped: {error}")
    for text in (*format_tables(results), *sorted(skipped)):
        print(f"\n{text}")
    if arguments.json is not None:
        arguments.json.write_bytes(msgspec.json.format(msgspec.json.encode(results)))


if __name__ == "__main__":
    with exit_on_error():
        main()
