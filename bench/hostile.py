"""Measures how much an abusive client can affect other clients and the stability of the cluster.

Each attack (see `--list`) runs against three nodes on loopback with default settings and 100,000 keys, znodes or
objects. It targets one node for ten seconds from a separate low-priority process. Meanwhile two bystanders
(loadgen/bystander.py) each make 100 reads and writes per second, one through the attacked node and one through another
node. They continue for two seconds after the attack.

    attacked, other   latency of each bystander's calls: median / p99 / maximum, in ms
    loops             longest event loop stall of each node, in ms, with the attacked node first
    memory            peak growth of each node's resident memory, in MiB
    CPU               CPU time of each node and of the attacker, in seconds
    elections         campaigns, won or lost, excluding graceful leadership transfers

The targets are no elections, no node exits, no failed calls or lost writes for bystanders, and the limits in `LIMITS`.
A busy machine can miss them without any attack, and the attacks named `nothing` show this baseline. On such a machine,
root can raise the priority of the shell and its children with `echo -5 > /proc/self/autogroup`.

Exit code: 0 if all targets were met, 1 if any was missed or an attack could not run, 130 after Ctrl-C.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path

import msgspec

import quorate
from attacks.catalog import ATTACKS, Attack
from attacks.object_classes import fill_some
from harness.cluster import (
    BENCH_DIR,
    CA_ENV_VAR,
    BenchmarkError,
    QuorateNodes,
    ZkLoadGenerator,
    cpu_seconds,
    exit_on_error,
    make_certificates,
    wait_idle,
    zookeeper_mode,
)
from harness.consul_cluster import MANAGEMENT_TOKEN, acl_settings, call, consul_mode, grant
from harness.etcd_cluster import TXN, UnaryClient, etcd_mode
from harness.helper_process import HelperProcess, sigint_blocked
from harness.report import memory_mib
from leader_stability import NodeSample, leaders_agreed, sample_node
from loadgen.bystander import BystanderResult, connect
from objects import objects_mode
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.consul.store.acl_rows import ANONYMOUS_ID

KEYS = 100_000
KEYS_PER_TXN = 125
OBJECTS_PER_TRANSACTION = 1_000
OBJECTS_CODE = BENCH_DIR / "attacks" / "object_classes.py"
VALUE = b"v" * 100
COOLDOWN_S = 2.0
"""How long the bystanders continue after an attack."""
POLL_INTERVAL_S = 0.2
TMPFS_DIR = Path("/dev/shm")
"""Data is kept in memory, so that neither the disk nor its other users affect the results."""
NODE_TIMEOUT_S = 60.0
"""How long to wait for an unresponsive node after an attack."""
EXIT_MISSED, EXIT_INTERRUPTED = 1, 130


class Limits(msgspec.Struct, frozen=True):
    """The maximum latency, event loop stall and memory growth that an attack may cause."""

    attacked_ms: float = 500.0
    attacked_p99_ms: float = 100.0
    other_ms: float = 100.0
    loop_ms: float = 100.0
    memory_mib: float = 768.0
    """The sum of a node's limits for unread responses and for watches. Stored data has a separate quota."""


LIMITS = Limits()


class AttackResult(msgspec.Struct):
    """The measured effects of one attack. Lists have one item per node, with the attacked node first."""

    attack: str
    attacked: BystanderResult
    other: BystanderResult
    loops_ms: list[float | None]
    """The longest stall of each node, or None if the node stopped responding."""
    memory_mib: list[float]
    stored_mib: float
    """The growth of the stored data."""
    cpu_s: list[float]
    attacker_cpu_s: float
    responses: dict[str, int]
    leader_transfers: int
    elections: int
    ended: int
    """The number of node processes that exited."""
    lost: int | None
    """The number of acknowledged bystander writes that a node lacks, or None if a node could not be queried."""

    def missed_targets(self) -> list[str]:
        """Return a description of each missed target."""
        checks = {
            f"{self.elections} elections": self.elections > 0,
            f"{self.ended} nodes exited": self.ended > 0,
            "lost writes unknown" if self.lost is None else f"{self.lost} writes lost": self.lost != 0,
            "a node is unresponsive": None in self.loops_ms and not self.ended,
            "loop stalled": max(stall_ms or 0.0 for stall_ms in self.loops_ms) > LIMITS.loop_ms,
            "latency at the attacked node": max(self.attacked.latencies_ms) > LIMITS.attacked_ms,
            "p99 at the attacked node": percentile(self.attacked, 99) > LIMITS.attacked_p99_ms,
            "latency at another node": max(self.other.latencies_ms) > LIMITS.other_ms,
            "memory": max(self.memory_mib) > LIMITS.memory_mib + self.stored_mib,
        }
        for location, record in (("the attacked", self.attacked), ("another", self.other)):
            for name, count in record.failures.items():
                checks[f"{count} x {name} at {location}"] = True
        return [label for label, is_missed in checks.items() if is_missed]


# --- Cluster setup ---------------------------------------------------------------------------------


def populate(service: str, acls: bool, endpoint: str, directory: Path) -> None:
    """Load the initial data, building the load generator in `directory`. Raise `BenchmarkError` on failure."""
    if service == "zookeeper":
        load = ZkLoadGenerator(directory).run(
            [endpoint],
            op="tree",
            connections=2,
            window=128,
            size=len(VALUE),
            parents=2,
            children=KEYS // 2,
            prefix="/tree",
        )
        if load.failures():
            raise BenchmarkError(f"could not create the znodes: {load.failures()}")
        return
    if service == "objects":
        with quorate.Objects(f"http://{endpoint}", timeout=60.0) as objects:
            for first in range(0, KEYS, OBJECTS_PER_TRANSACTION):
                objects.run(fill_some, first, OBJECTS_PER_TRANSACTION)
        return
    if service == "consul":
        if acls:
            rules = {"key_prefix": {"key/": {"policy": "read"}, "bystander/": {"policy": "write"}}}
            grant(endpoint, "bystanders", rules, f"acl/token/{ANONYMOUS_ID}")
        operation = {"Verb": "set", "Value": base64.b64encode(VALUE).decode()}
        for first in range(0, KEYS, KEYS_PER_TXN):
            operations = [{"KV": operation | {"Key": f"key/{first + i:06}"}} for i in range(KEYS_PER_TXN)]
            call(endpoint, "txn", operations, MANAGEMENT_TOKEN)
        return
    txns = []
    for first in range(0, KEYS, KEYS_PER_TXN):
        puts = [pb.PutRequest(key=b"key/%06d" % (first + i), value=VALUE) for i in range(KEYS_PER_TXN)]
        txns.append(pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]))
    errors: list[str | None] = []
    with UnaryClient(endpoint) as calls:
        calls.call_all(TXN, txns, 16, errors.append)
    if any(errors):
        raise BenchmarkError(f"could not create the keys: {set(errors)}")


class ResourceMeter:
    """Tracks the peak memory growth and CPU time of one node process since the meter was created."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        # Reset the kernel's record of peak resident memory.
        Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        self._before = memory_mib(process.pid), cpu_seconds(process.pid)
        self.memory_mib = self.cpu_s = 0.0

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def update(self) -> None:
        """Refresh the measurements. After the process has exited, the last values are kept."""
        if not self.has_ended():
            self.memory_mib = memory_mib(self._process.pid, "VmHWM") - self._before[0]
            self.cpu_s = cpu_seconds(self._process.pid) - self._before[1]


# --- Running an attack -----------------------------------------------------------------------------


def sample_with_retry(endpoint: str, meter: ResourceMeter, *, reset: bool = True) -> NodeSample | None:
    """Return a sample of the node, or None if it has exited or does not respond within `NODE_TIMEOUT_S`."""
    deadline_s = time.monotonic() + NODE_TIMEOUT_S
    while time.monotonic() < deadline_s and not meter.has_ended():
        if (node_sample := sample_node(endpoint, reset=reset)) is not None:
            return node_sample
    return None


def wait_for_leaders(endpoints: Sequence[str], meters: Sequence[ResourceMeter]) -> list[NodeSample | None]:
    """Wait until every group, including the cluster group, has a leader. Raise `BenchmarkError` on timeout."""
    deadline_s = time.monotonic() + NODE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        samples = [sample_with_retry(endpoint, meter) for endpoint, meter in zip(endpoints, meters, strict=True)]
        if leaders_agreed(samples):
            return samples
        time.sleep(POLL_INTERVAL_S)
    raise BenchmarkError(f"not all groups have a leader after {NODE_TIMEOUT_S:g} s")


def stored_bytes(samples: Sequence[NodeSample | None]) -> int:
    return max((sample.stored_bytes for sample in samples if sample), default=0)


def count_transfers(before: Sequence[NodeSample | None], after: Sequence[NodeSample | None]) -> int:
    """Return the number of graceful leadership transfers to a healthier node."""
    pairs = zip(before, after, strict=True)
    return sum(sum(b.transfers.values()) - sum(a.transfers.values()) for a, b in pairs if a and b)


def count_elections(before: Sequence[NodeSample | None], after: Sequence[NodeSample | None]) -> int:
    """Return the number of campaigns in all groups, including those caused by leadership transfers.

    A group whose term changed counts at least once.
    """
    count = 0
    pairs = [(a, b) for a, b in zip(before, after, strict=True) if a and b]
    for service in {service for a, _ in pairs for service in a.groups}:
        groups = [(a.groups[service], b.groups[service]) for a, b in pairs]
        campaigns = sum(b.won + b.lost - a.won - a.lost for a, b in groups)
        count += max(campaigns, *(b.term != a.term for a, b in groups))
    return count


def count_lost_writes(service: str, endpoints: Sequence[str], records: dict[str, BystanderResult]) -> int | None:
    """Return the most acknowledged writes that any node lacks, or None if a node cannot be queried."""
    lost = 0
    for endpoint in endpoints:
        for name, record in records.items():
            try:
                with contextlib.closing(connect(service, endpoint, name)) as client:
                    lost = max(lost, len(set(record.acknowledged) - client.stored_writes()))
            except OSError:
                return None
    return lost


def measure(attack: Attack, nodes: QuorateNodes, role: str, seconds: float) -> AttackResult:
    """Run one attack against a node with the given role. Raise `BenchmarkError` if a helper process fails."""
    modes = nodes.modes()
    order = sorted(range(len(nodes.endpoints)), key=lambda node: modes[nodes.endpoints[node]] != role)
    endpoints = [nodes.endpoints[node] for node in order]
    with contextlib.ExitStack() as stack:
        attacker = stack.enter_context(HelperProcess(["-m", "attacks", attack.name, endpoints[0]], niceness=10))
        bystanders = {
            name: stack.enter_context(HelperProcess(["-m", "loadgen.bystander", attack.service, name, endpoint]))
            for name, endpoint in (("attacked", endpoints[0]), ("other", endpoints[-1]))
        }
        wait_idle()
        meters = [ResourceMeter(nodes.processes[node]) for node in order]
        before = wait_for_leaders(endpoints, meters)
        cpu_before_s = attacker.cpu_s()
        for helper in (*bystanders.values(), attacker):
            helper.start()
        monitor(meters, seconds)
        attacker_cpu_s = attacker.cpu_s() - cpu_before_s
        responses = attacker.finish()
        monitor(meters, COOLDOWN_S)
        records = {
            name: msgspec.json.decode(helper.finish(), type=BystanderResult) for name, helper in bystanders.items()
        }
        after = [
            sample_with_retry(endpoint, meter, reset=False) for endpoint, meter in zip(endpoints, meters, strict=True)
        ]
        monitor(meters, 0)
    return AttackResult(
        attack=attack.name,
        **records,
        loops_ms=[None if node is None else node.max_stall_ms for node in after],
        memory_mib=[meter.memory_mib for meter in meters],
        stored_mib=max(0, stored_bytes(after) - stored_bytes(before)) / (1 << 20),
        cpu_s=[meter.cpu_s for meter in meters],
        attacker_cpu_s=attacker_cpu_s,
        responses=msgspec.json.decode(responses, type=dict[str, int]) if responses else {},
        leader_transfers=(transfers := count_transfers(before, after)),
        elections=max(0, count_elections(before, after) - transfers),
        ended=sum(meter.has_ended() for meter in meters),
        lost=count_lost_writes(attack.service, endpoints, records),
    )


def monitor(meters: Sequence[ResourceMeter], seconds: float) -> None:
    """Update the meters periodically for `seconds`."""
    end_s = time.monotonic() + seconds
    while True:
        for meter in meters:
            meter.update()
        if time.monotonic() >= end_s:
            return
        time.sleep(min(POLL_INTERVAL_S, max(0.0, end_s - time.monotonic())))


class PopulatedCluster:
    """A three-node cluster with 100,000 keys that can be reset to that initial data before each attack."""

    def __init__(self, service: str, tls: bool, acls: bool, directory: Path) -> None:
        self._service = service
        self._acls = acls
        self._directory = directory / f"{service}{'-tls' if tls else ''}{'-acls' if acls else ''}"
        self._backup_dir = self._directory.with_suffix(".kept")
        certificates = directory / "certificates"
        if tls:
            make_certificates(certificates, 1)
        settings = f'[tls.{service}]\ncert = "{certificates}/node-0.pem"\nkey = "{certificates}/node-0.key"\n'
        if not tls:
            settings = f'[objects]\ncode = "{OBJECTS_CODE}"\n' if service == "objects" else ""
        if acls:
            settings = acl_settings(directory)
        get_mode = {"etcd": etcd_mode, "zookeeper": zookeeper_mode, "objects": objects_mode, "consul": consul_mode}[
            service
        ]
        self.nodes = QuorateNodes(self._directory, service=service, get_mode=get_mode, settings=lambda _: settings)

    def __enter__(self) -> PopulatedCluster:
        with sigint_blocked():
            self.nodes.__enter__()
        try:
            leader = next(endpoint for endpoint, role in self.nodes.modes().items() if role == "leader")
            populate(self._service, self._acls, leader, self._directory)
            wait_idle()
        except BaseException:
            self.__exit__()
            raise
        self._kill()
        shutil.copytree(self._directory, self._backup_dir)
        return self

    def __exit__(self, *exc_info: object) -> None:
        os.environ.pop(CA_ENV_VAR, None)
        self._kill()
        self.nodes.__exit__()

    def restart(self) -> None:
        self._kill()
        shutil.rmtree(self._directory)
        shutil.copytree(self._backup_dir, self._directory)
        with sigint_blocked():
            for node in range(len(self.nodes.processes)):
                self.nodes.start_node(node)
            self.nodes.modes()

    def _kill(self) -> None:
        """Kill the nodes. Their unsynced data is not needed, and a graceful shutdown can be slow after an attack."""
        for process in self.nodes.processes:
            process.kill()


# --- Output ----------------------------------------------------------------------------------------


def percentile(record: BystanderResult, percent: int) -> float:
    waits = sorted(record.latencies_ms)
    return waits[min(len(waits) * percent // 100, len(waits) - 1)]


def format_latencies(record: BystanderResult) -> str:
    return " / ".join(f"{percentile(record, percent):,.0f}" for percent in (50, 99, 100))


def format_row(result: AttackResult) -> list[str]:
    loops = ["silent" if stall_ms is None else f"{stall_ms:,.0f}" for stall_ms in result.loops_ms]
    cpu = [f"{seconds:.1f}" for seconds in result.cpu_s]
    return [
        result.attack,
        format_latencies(result.attacked),
        format_latencies(result.other),
        " / ".join(loops),
        " / ".join(f"{size:,.0f}" for size in result.memory_mib),
        f"{' / '.join(cpu)}, {result.attacker_cpu_s:.1f}",
        f"{result.elections}{f', {result.leader_transfers} transferred' if result.leader_transfers else ''}",
        ", ".join(result.missed_targets()) or "-",
    ]


HEADERS = ("attack", "attacked, ms", "other, ms", "loops, ms", "memory, MiB", "CPU, s", "elections", "missed")


def format_table(results: Sequence[AttackResult]) -> str:
    """Format the results as a Markdown table."""
    lines = [HEADERS, ["---"] * len(HEADERS), *(format_row(result) for result in results)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def format_details(result: AttackResult) -> str:
    """Format one result, including the responses that the attacker received."""
    cells = [f"{header}: {cell}" for header, cell in zip(HEADERS[1:], format_row(result)[1:], strict=True)]
    responses = ", ".join(f"{count:,} x {label}" for label, count in result.responses.items())
    return "\n    ".join([result.attack, "; ".join(cells), f"responses: {responses or 'none'}"])


def select_attacks(only: str | None) -> list[Attack]:
    """Return the attacks whose name contains a word in `only`, or all. Raise `BenchmarkError` if none matches."""
    matches = [attack for attack in ATTACKS if only is None or any(word in attack.name for word in only.split(","))]
    if not matches:
        raise BenchmarkError(f"--only {only}: no such attack; --list names them")
    return matches


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", metavar="WORDS", help="attacks whose name contains a word: txn,zookeeper-multi")
    parser.add_argument("--list", action="store_true", help="describe the attacks and exit")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each attack (default 10)")
    parser.add_argument("--target", choices=("leader", "follower"), default="leader", help="node to attack")
    parser.add_argument("--data", type=Path, help="parent of the data directories (default: /dev/shm if it exists)")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    attacks = select_attacks(arguments.only)
    if arguments.list:
        print(*(f"{attack.name}\n    {attack.run.__doc__}" for attack in attacks), sep="\n")
        return 0
    results: list[AttackResult] = []
    failed = interrupted = False
    parent = arguments.data or (TMPFS_DIR if TMPFS_DIR.is_dir() else None)
    with tempfile.TemporaryDirectory(prefix="bench-hostile-", dir=parent) as directory:
        try:
            for (service, tls, acls), group in itertools.groupby(attacks, attrgetter("service", "tls", "acls")):
                with PopulatedCluster(service, tls, acls, Path(directory)) as cluster:
                    for attack in group:
                        cluster.restart()
                        try:
                            results.append(measure(attack, cluster.nodes, arguments.target, arguments.seconds))
                        except BenchmarkError as error:
                            failed = True
                            print(f"{attack.name}\n    could not be measured: {error}", flush=True)
                        else:
                            print(format_details(results[-1]), flush=True)
        except KeyboardInterrupt:
            interrupted = True
    if results:
        print("", format_table(results), sep="\n")
    if interrupted:
        return EXIT_INTERRUPTED
    return EXIT_MISSED if failed or any(result.missed_targets() for result in results) else 0


if __name__ == "__main__":
    with exit_on_error():
        sys.exit(main())
