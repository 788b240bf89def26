"""Checks that a cluster under full load and without faults holds no elections.

Three nodes run on loopback with default settings. `write_load.py` writes through all of them with the *full* load of
`failover.py`: 64 sessions with 8 writes in flight each and no pause, which saturates two cores. Once per second, the
benchmark samples each node's status, metrics and longest event loop stall since the previous sample, so the results
have a resolution of one second. The first sample is taken before the load starts, so the ramp-up is part of the test.

An election is a new term, or a campaign that was won or lost, on any node since the first sample. A leadership transfer
also counts, and is labeled as such. Changes within 3 s of each other are reported as one event, together with the
stalls from 5 s before to 2 s after it. If a sample shows that a follower lost contact with its leader and found it
again without a vote (pre-vote), this is reported but is not an election.

Ctrl-C stops the run early and prints the results so far. Exit code: 0 if there was no election, 1 after an election or
an error, 130 if interrupted before any election.
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import os
import signal
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from failover import background_load
from harness.cluster import (
    ADMIN_PORT_OFFSET,
    START_TIMEOUT_S,
    BenchmarkError,
    QuorateNodes,
    exit_on_error,
    wait_caught_up,
)
from quorate.cli.common.progress import ProgressDisplay
from quorate.cli.common.tables import render_table

SERVICES = ("zookeeper", "cluster")
"""The consensus groups to monitor, by service name."""
INTERVAL_S = 1.0
REQUEST_TIMEOUT_S = 5.0
EVENT_MERGE_S = 3.0
"""Changes in one group that are at most this far apart form one event."""
CONTEXT_BEFORE_S, CONTEXT_AFTER_S = 5.0, 2.0
"""The time window around an event whose stalls are reported with it."""
STALL_BOUNDS_MS = (100, 200, 400)
"""A subset of the bucket bounds of `quorate_event_loop_stall_duration_seconds`."""
MAX_LOG_LINES = 20
EXIT_FAILURE, EXIT_INTERRUPTED = 1, 130


class GroupSample(msgspec.Struct, frozen=True):
    """One node's view of a consensus group: term, leader and election counters."""

    term: int
    leader: int | None
    won: int
    lost: int
    election_timeout_ms: int
    """The effective timeout, which grows with the measured round-trip time."""


class NodeSample(msgspec.Struct, frozen=True):
    """The status and metrics of one node at one moment. Counters are cumulative since the node started."""

    groups: dict[str, GroupSample]
    requests: int
    stalls: int
    stalls_within: dict[int, int]
    """For each bound in milliseconds, the number of stalls that did not exceed it."""
    max_stall_ms: float
    """The longest event loop stall since the previous sample."""
    slow_syncs: int
    transfers: dict[str, int]
    """The number of leadership transfers, by reason."""
    stored_bytes: int
    """The size of keys including their history, plus the size of znode data."""


class ClusterSample(msgspec.Struct, frozen=True):
    """Samples of all nodes and of the machine's CPU time, taken at one moment."""

    at_s: float
    """Seconds since the first sample."""
    clock: str
    nodes: tuple[NodeSample | None, ...]
    """None for a node that did not respond in time."""
    busy_s: float
    total_s: float
    """CPU time of all cores of the machine since boot."""


# --- Sampling --------------------------------------------------------------------------------------


def admin_request(endpoint: str, method: str, path: str) -> bytes:
    """Send a request to the admin listener of the node with this client endpoint. Raise `OSError` on failure."""
    host, _, port = endpoint.rpartition(":")
    url = f"http://{host}:{int(port) + ADMIN_PORT_OFFSET}{path}"
    request = urllib.request.Request(url, method=method, headers={"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=REQUEST_TIMEOUT_S) as response:
        body: bytes = response.read()
    return body


def sample_node(endpoint: str, *, reset: bool = True) -> NodeSample | None:
    """Return a sample of one node, or None if it does not respond.

    Pass `reset=False` to keep the node's record of its longest stall. Otherwise that value is lost if the response
    times out.
    """
    try:
        # Read the stall first, because the next stall may delay the following requests.
        method, path = ("POST", "/reset-max-stall") if reset else ("GET", "/status")
        stall_ms = json.loads(admin_request(endpoint, method, path))["event_loop_max_stall_ms"]
        return parse_sample(
            json.loads(admin_request(endpoint, "GET", "/status")),
            admin_request(endpoint, "GET", "/metrics").decode(),
            stall_ms,
        )
    except OSError, http.client.HTTPException:
        return None


def parse_sample(status: Mapping[str, Any], metrics_text: str, max_stall_ms: float) -> NodeSample:
    """Build a sample from a node's status document and its Prometheus metrics."""
    counts = {
        (sample.name, *(label for _, label in sorted(sample.labels.items()))): int(sample.value)
        for family in text_string_to_metric_families(metrics_text)
        if family.type in ("counter", "histogram")
        for sample in family.samples
    }
    by_service = {group["service"]: group for group in status["groups"]}
    return NodeSample(
        groups={
            service: GroupSample(
                term=group["term"],
                leader=group["leader"],
                won=counts["quorate_elections_total", "won", service],
                lost=counts["quorate_elections_total", "lost", service],
                election_timeout_ms=group["protocol_state"]["election_timeout_ms"],
            )
            for service, group in by_service.items()
        },
        requests=sum(group["frontend"].get("requests", 0) for group in status["groups"]),
        stalls=counts[("quorate_event_loop_stalls_total",)],
        stalls_within={
            ms: counts["quorate_event_loop_stall_duration_seconds_bucket", str(ms / 1000)] for ms in STALL_BOUNDS_MS
        },
        max_stall_ms=max_stall_ms,
        slow_syncs=counts[("quorate_wal_slow_fsyncs_total",)],
        transfers={key[1]: count for key, count in counts.items() if key[0] == "quorate_leader_transfers_total"},
        stored_bytes=sum(
            group["store"].get(name, 0) for group in status["groups"] for name in ("size_bytes", "data_bytes")
        ),
    )


def machine_cpu_s() -> tuple[float, float]:
    """Return the machine's busy and total CPU time since boot. Time stolen by a hypervisor counts as busy."""
    with open("/proc/stat") as file:
        ticks = [int(text) for text in file.readline().split()[1:9]]
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    return (sum(ticks) - ticks[3] - ticks[4]) / ticks_per_s, sum(ticks) / ticks_per_s


def leaders_agreed(nodes: Sequence[NodeSample | None]) -> bool:
    """Return whether all nodes agree on the term and leader of every group."""
    views = {
        None if node is None else tuple((group.term, group.leader) for _, group in sorted(node.groups.items()))
        for node in nodes
    }
    return (
        len(views) == 1
        and None not in views
        and all(leader is not None for groups in views if groups for _, leader in groups)
    )


class ClusterMonitor:
    """Periodically samples all nodes of a cluster and keeps the samples."""

    def __init__(self, nodes: QuorateNodes) -> None:
        self.rounds: list[ClusterSample] = []
        self._nodes = nodes
        self._threads = ThreadPoolExecutor(len(nodes.endpoints))
        self._started_s = time.monotonic()

    def wait_for_leaders(self) -> None:
        """Wait until every group has a leader, and keep that sample as the first. Raise `BenchmarkError` on timeout."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            self._started_s = time.monotonic()
            self.take_sample()
            if leaders_agreed(self.rounds[-1].nodes):
                del self.rounds[:-1]
                return
            time.sleep(INTERVAL_S)
        raise BenchmarkError(f"not all groups have a leader after {START_TIMEOUT_S:g} s")

    def take_sample(self) -> None:
        """Sample all nodes. Raise `BenchmarkError` if a node's process has exited."""
        for node, process in enumerate(self._nodes.processes):
            if process.poll() is not None:
                raise BenchmarkError(f"node {node} exited with code {process.returncode}")
        at_s = time.monotonic() - self._started_s
        nodes = tuple(self._threads.map(sample_node, self._nodes.endpoints))
        self.rounds.append(ClusterSample(at_s, time.strftime("%H:%M:%S"), nodes, *machine_cpu_s()))

    def run(self, duration_s: float) -> bool:
        """Take a sample every second, and return False if interrupted by Ctrl-C. The caller must block SIGINT."""
        with ProgressDisplay(sys.stderr) as progress:
            while (now_s := time.monotonic() - self._started_s) < duration_s:
                next_s = min(duration_s, (now_s // INTERVAL_S + 1) * INTERVAL_S)
                time.sleep(next_s - now_s)
                if signal.SIGINT in signal.sigpending():
                    signal.sigwait({signal.SIGINT})
                    return False
                self.take_sample()
                progress.update(lambda: format_progress(self.rounds, duration_s), int(next_s), round(duration_s))
        return True


# --- Analysis --------------------------------------------------------------------------------------


class LeadershipEvent(msgspec.Struct):
    """An election or a temporary loss of the leader in one group, spanning one or more samples."""

    service: str
    first: int
    last: int
    """Indexes of the first and last samples that showed the change."""
    before: GroupSample
    after: GroupSample
    """The group before and after the event, as seen by the node with the highest term."""
    campaigns: dict[int, tuple[int, int]]
    """The numbers of campaigns won and lost, by node."""

    def is_election(self) -> bool:
        return self.after.term != self.before.term or bool(self.campaigns)


def find_events(rounds: Sequence[ClusterSample]) -> list[LeadershipEvent]:
    """Return the leadership events of all groups in chronological order."""
    events = [event for service in SERVICES for event in _find_group_events(rounds, service)]
    return sorted(events, key=lambda event: event.first)


def _find_group_events(rounds: Sequence[ClusterSample], service: str) -> Iterator[LeadershipEvent]:
    latest_by_node: dict[int, GroupSample] = {}
    event: LeadershipEvent | None = None
    for index, cluster_sample in enumerate(rounds):
        if event is not None and cluster_sample.at_s - rounds[event.last].at_s > EVENT_MERGE_S:
            yield event
            event = None
        before = max(latest_by_node.values(), key=_recency_key, default=None)
        for node, sample in enumerate(cluster_sample.nodes):
            current = sample.groups.get(service) if sample is not None else None
            if current is None:
                continue
            previous = latest_by_node.get(node, current)
            latest_by_node[node] = current
            won, lost = current.won - previous.won, current.lost - previous.lost
            if (won, lost, current.term, current.leader) == (0, 0, previous.term, previous.leader) or before is None:
                continue
            if event is None:
                event = LeadershipEvent(service, index, index, before, before, {})
            event.last = index
            if won or lost:
                sum_won, sum_lost = event.campaigns.get(node, (0, 0))
                event.campaigns[node] = sum_won + won, sum_lost + lost
        if event is not None:
            event.after = max(latest_by_node.values(), key=_recency_key)
    if event is not None:
        yield event


def _recency_key(group: GroupSample) -> tuple[int, bool]:
    return group.term, group.leader is not None


def increase(counts: Sequence[int]) -> int:
    """Return the increase of a counter over one node's samples."""
    return counts[-1] - counts[0] if counts else 0


def node_samples(rounds: Sequence[ClusterSample], node: int) -> list[NodeSample]:
    return [sample for cluster_sample in rounds if (sample := cluster_sample.nodes[node]) is not None]


def format_transfers(samples: Sequence[NodeSample]) -> str:
    reasons = samples[-1].transfers if samples else {}
    by_reason = {reason: increase([sample.transfers[reason] for sample in samples]) for reason in reasons}
    return ", ".join(f"{count} ({reason})" for reason, count in by_reason.items() if count) or "none"


def request_rates(rounds: Sequence[ClusterSample]) -> list[float]:
    """Return the cluster's request rate in each interval, skipping intervals in which a node did not respond."""
    per_second = []
    for a, b in itertools.pairwise(rounds):
        deltas = [y.requests - x.requests for x, y in zip(a.nodes, b.nodes, strict=True) if x and y]
        if len(deltas) == len(a.nodes):
            per_second.append(sum(deltas) / (b.at_s - a.at_s))
    return per_second


def cpu_utilization(rounds: Sequence[ClusterSample]) -> list[float]:
    """Return the fraction of the machine's CPU time that was used in each interval."""
    pairs = itertools.pairwise(rounds)
    return [(b.busy_s - a.busy_s) / (b.total_s - a.total_s) for a, b in pairs if b.total_s > a.total_s]


# --- Output ----------------------------------------------------------------------------------------


def format_minutes(seconds: float) -> str:
    return f"{int(seconds) // 60}:{int(seconds) % 60:02}"


def format_progress(rounds: Sequence[ClusterSample], duration_s: float) -> str:
    samples = [node_samples(rounds, node) for node in range(len(rounds[0].nodes))]
    campaigns = sum(
        increase([sum(group.won + group.lost for group in s.groups.values()) for s in history]) for history in samples
    )
    stalls = sum(increase([s.stalls for s in history]) for history in samples)
    longest_ms = max((s.max_stall_ms for history in samples for s in history[1:]), default=0.0)
    slow_syncs = sum(increase([s.slow_syncs for s in history]) for history in samples)
    timeouts = [group.election_timeout_ms for history in samples for s in history[-1:] for group in s.groups.values()]
    rate = (request_rates(rounds[-2:]) or [0.0])[0]
    return (
        f"{format_minutes(rounds[-1].at_s)} of {format_minutes(duration_s)}: elections {campaigns}, {rate:,.0f} "
        f"requests/s, {stalls} stalls (longest {longest_ms:,.0f} ms), {slow_syncs} slow syncs, election timeout "
        f"{max(timeouts, default=0)} ms"
    )


def format_node_table(rounds: Sequence[ClusterSample]) -> str:
    headers = ["node", *SERVICES, "campaigns", "loop stalls", "longest stall", "slow syncs", "transfers"]
    headers += ["election timeout", "unanswered"]
    rows = []
    for node in range(len(rounds[0].nodes)):
        samples = node_samples(rounds, node)
        groups = [group for sample in samples for group in sample.groups.values()]
        won = increase([sum(group.won for group in sample.groups.values()) for sample in samples])
        lost = increase([sum(group.lost for group in sample.groups.values()) for sample in samples])
        timeouts = [group.election_timeout_ms for group in groups]
        row = [str(node), *(_format_role(samples[-1], service, node) if samples else "-" for service in SERVICES)]
        row += [f"{won} won, {lost} lost" if won or lost else "never", _format_stalls(samples)]
        row += [f"{max((sample.max_stall_ms for sample in samples[1:]), default=0.0):,.0f} ms"]
        row += [str(increase([sample.slow_syncs for sample in samples])), format_transfers(samples)]
        row += [f"{min(timeouts)} to {max(timeouts)} ms" if timeouts else "-", str(len(rounds) - len(samples))]
        rows.append(row)
    return render_table(headers, rows, right_aligned=frozenset({"longest stall", "slow syncs", "unanswered"}))


def _format_role(sample: NodeSample, service: str, node: int) -> str:
    group = sample.groups.get(service)
    if group is None:
        return "-"
    leader = "no leader" if group.leader is None else "leads" if group.leader == node else f"follows {group.leader}"
    return f"{leader}, term {group.term}"


def _format_stalls(samples: Sequence[NodeSample]) -> str:
    """Format stall counts, for example `17, over 100 ms: 3, over 200 ms: 1`."""
    count = increase([sample.stalls for sample in samples])
    longer = {ms: count - increase([sample.stalls_within[ms] for sample in samples]) for ms in STALL_BOUNDS_MS}
    return ", ".join([str(count), *(f"over {ms} ms: {over_bound}" for ms, over_bound in longer.items() if over_bound)])


def event_lines(rounds: Sequence[ClusterSample], event: LeadershipEvent) -> Iterator[str]:
    started_s, ended_s = rounds[event.first].at_s, rounds[event.last].at_s
    nearby = [
        cluster_sample
        for cluster_sample in rounds
        if started_s - CONTEXT_BEFORE_S <= cluster_sample.at_s <= ended_s + CONTEXT_AFTER_S
    ]
    before, after = event.before, event.after
    description = "election" if event.is_election() else "a follower lost contact with its leader, without an election"
    yield (
        f"{rounds[event.first].clock}, {format_minutes(started_s)} after the first sample: {event.service}, "
        f"{description}: leader {_format_leader(before)} in term {before.term} -> {_format_leader(after)} in "
        f"{after.term}"
    )
    for node, (won, lost) in sorted(event.campaigns.items()):
        yield f"  node {node} campaigned: {won} won, {lost} lost"
    for node in range(len(nearby[0].nodes)):
        samples = node_samples(nearby, node)
        longest_ms = max((sample.max_stall_ms for sample in samples), default=0.0)
        missed_samples = len(nearby) - len(samples)
        unresponsive = f", unresponsive in {missed_samples} of {len(nearby)} samples" if missed_samples else ""
        yield (
            f"  node {node} around it: loop stalls {_format_stalls(samples)}, longest stall {longest_ms:,.0f} ms, "
            f"slow syncs {increase([sample.slow_syncs for sample in samples])}, transfers "
            f"{format_transfers(samples)}{unresponsive}"
        )


def _format_leader(group: GroupSample) -> str:
    return "nobody" if group.leader is None else f"node {group.leader}"


def log_lines(log: Path, offset: int) -> list[str]:
    """Return the first warnings, errors and leadership messages in a node's log after `offset`."""
    with log.open("rb") as file:
        file.seek(offset)
        lines = file.read().decode("utf-8", "replace").splitlines()
    relevant = [line for line in lines if " WARNING " in line or " ERROR " in line or "leader" in line]
    omitted = [f"({len(relevant) - MAX_LOG_LINES} more lines)"] if len(relevant) > MAX_LOG_LINES else []
    return relevant[:MAX_LOG_LINES] + omitted


def report(rounds: Sequence[ClusterSample], events: Sequence[LeadershipEvent]) -> Iterator[str]:
    throughputs, utilizations = request_rates(rounds), cpu_utilization(rounds)
    line = f"{format_minutes(rounds[-1].at_s)} minutes of full load, {len(rounds)} samples"
    if throughputs and utilizations:
        line += (
            f": {sum(throughputs) / len(throughputs):,.0f} requests/s, {min(throughputs):,.0f} in the slowest second; "
        )
        line += (
            f"{os.cpu_count()} cores {sum(utilizations) / len(utilizations):.0%} busy, {min(utilizations):.0%} in the "
            "idlest second"
        )
    yield from ("", line, "", format_node_table(rounds), "")
    for event in events:
        yield from event_lines(rounds, event)


# --- Running the benchmark -------------------------------------------------------------------------


def verdict(
    rounds: Sequence[ClusterSample], events: Sequence[LeadershipEvent], complete: bool, minutes: float
) -> tuple[int, str]:
    """Return the exit code and the final line of output."""
    elections = sum(event.is_election() for event in events)
    elapsed_text = f"in {format_minutes(rounds[-1].at_s)} of {format_minutes(60 * minutes)} minutes"
    if elections:
        return EXIT_FAILURE, f"{elections} election{'s' if elections > 1 else ''} {elapsed_text}"
    return (
        (0, f"no election {elapsed_text}")
        if complete
        else (EXIT_INTERRUPTED, f"no election {elapsed_text}, then interrupted")
    )


def run(directory: Path, minutes: float) -> int:
    """Run the benchmark and return the exit code. On failure, print the results so far and raise `BenchmarkError`."""
    with QuorateNodes(directory) as nodes:
        wait_caught_up(nodes)
        monitor = ClusterMonitor(nodes)
        monitor.wait_for_leaders()
        logs = [directory / f"quorate-{node}" / "node.log" for node in range(len(nodes.endpoints))]
        offsets = [log.stat().st_size for log in logs]
        complete = False
        failure: BenchmarkError | None = None
        try:
            with background_load(nodes.endpoints, "full"):
                complete = monitor.run(60 * minutes)
        except BenchmarkError as error:
            failure = error
        log_excerpts = [log_lines(log, offset) for log, offset in zip(logs, offsets, strict=True)]
    events = find_events(monitor.rounds)
    print(*report(monitor.rounds, events), sep="\n")
    if events or failure is not None:
        print("", "from the nodes' logs:", *(line for lines in log_excerpts for line in lines), "", sep="\n")
    if failure is not None:
        raise failure
    code, line = verdict(monitor.rounds, events, complete, minutes)
    print(line)
    return code


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30.0, help="duration in minutes (default 30)")
    parser.add_argument(
        "--data", type=Path, help="parent of the data directories, to choose the disk (default: temporary)"
    )
    arguments = parser.parse_args()
    if not arguments.minutes > 0:
        parser.error(f"--minutes {arguments.minutes:g}: must be more than 0")
    # The nodes and the load generator inherit the blocked SIGINT. A terminal sends Ctrl-C to all of them, and a node
    # that exits or transfers leadership before the run ends would be counted as an election.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    with tempfile.TemporaryDirectory(prefix="bench-steady-", dir=arguments.data) as directory:
        code = run(Path(directory), arguments.minutes)
    sys.exit(code)


if __name__ == "__main__":
    with exit_on_error():
        main()
