"""What the worst client can do to everybody else: `python bench/hostile.py --help`.

Each attack (`--list`) meets three nodes on loopback with default settings and 100,000 keys, znodes or objects.  It goes
on for ten seconds against one node, from a process of its own that gets only the processor time that nobody else wants.
Meanwhile two bystanders (bystander.py) write and read 100 times a second each, one through the attacked node and one
through another one, and go on for two seconds after it.

    attacked, other   how long the calls of these bystanders took: median / 99 % / longest, in ms
    loops             the longest time for which the event loop of each node stood still, in ms; the attacked node first
    memory            by how much the resident memory of each node grew at most, in MiB
    CPU               processor time of each node, and of the attacker, in seconds
    elections         candidacies, won or lost; a leadership that was handed over in order is none

Wanted: no election, no node ended, no failed call and no lost write of a bystander, and the limits in `LIMITS`.  A busy
machine misses them by itself: the attacks named `nothing` show by how much.  There root may give the shell, and so all
of this, the processors first: `echo -5 > /proc/self/autogroup`.

Exit code: 0 all wanted figures were met; 1 some were missed, or an attack could not be made; 130 ended by Ctrl-C.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

import quorate
from attacks.catalog import ATTACKS, Attack
from attacks.object_classes import fill_some
from harness.cluster import (
    AUTHORITY,
    BENCH_DIR,
    BenchmarkError,
    LoadGenerator,
    QuorateNodes,
    cpu_seconds,
    make_certificates,
    mode,
    reported_errors,
    wait_idle,
)
from harness.etcd_cluster import TXN, Calls, etcd_mode
from harness.helper_process import Helper, deaf_to_interrupts
from harness.report import memory_mib
from leader_stability import NodeSample, is_led, look_at
from loadgen.bystander import Record, connect
from objects import mode_of
from quorate.wire.etcd import etcd_pb2 as pb

KEYS = 100_000
KEYS_PER_TXN = 125
OBJECTS_PER_TRANSACTION = 1_000
OBJECTS_CODE = BENCH_DIR / "attacks" / "object_classes.py"
VALUE = b"v" * 100
AFTER_S = 2.0
"""Bystanders go on for so long after an attack."""
LOOK_S = 0.2
MEMORY = Path("/dev/shm")
"""Data lies here, so that neither the disk nor others who use it are measured."""
SILENT_S = 60.0
"""A node that does not answer for so long after an attack is given up."""
EXIT_MISSED, EXIT_INTERRUPTED = 1, 130


class Limits(msgspec.Struct, frozen=True):
    attacked_ms: float = 500.0
    other_ms: float = 100.0
    loop_ms: float = 100.0
    memory_mib: float = 768.0
    """What a node's limits of unread answers and of watches come to.  What clients have stored has its own quota."""


LIMITS = Limits()


class Outcome(msgspec.Struct):
    """What one attack did.  Lists are by node, the attacked one first."""

    attack: str
    attacked: Record
    other: Record
    loops_ms: list[float | None]
    """None: the node did not answer any more."""
    memory_mib: list[float]
    stored_mib: float
    """By how much the store grew."""
    cpu_s: list[float]
    attacker_cpu_s: float
    answers: dict[str, int]
    handovers: int
    elections: int
    ended: int
    """Nodes whose process ended."""
    lost: int | None
    """Acknowledged writes of the bystanders that a node does not have; None where one could not be asked."""

    def missed(self) -> list[str]:
        """What was wanted and is not so."""
        judged = {
            f"{self.elections} elections": self.elections > 0,
            f"{self.ended} nodes ended": self.ended > 0,
            "lost writes unknown" if self.lost is None else f"{self.lost} writes lost": self.lost != 0,
            "a node is silent": None in self.loops_ms and not self.ended,
            "loop stopped": max(stop or 0.0 for stop in self.loops_ms) > LIMITS.loop_ms,
            "wait at the attacked": max(self.attacked.waits_ms) > LIMITS.attacked_ms,
            "wait at another": max(self.other.waits_ms) > LIMITS.other_ms,
            "memory": max(self.memory_mib) > LIMITS.memory_mib + self.stored_mib,
        }
        for where, record in (("the attacked", self.attacked), ("another", self.other)):
            for name, count in record.failures.items():
                judged[f"{count} x {name} at {where}"] = True
        return [what for what, is_missed in judged.items() if is_missed]


# --- the cluster -----------------------------------------------------------------------------------


def fill(service: str, endpoint: str, folder: Path) -> None:
    """The folder is for the load generator.  Raises BenchmarkError."""
    if service == "zookeeper":
        load = LoadGenerator(folder).run(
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
            raise BenchmarkError(f"the znodes could not be made: {load.failures()}")
        return
    if service == "objects":
        with quorate.Objects(f"http://{endpoint}", timeout=60.0) as objects:
            for first in range(0, KEYS, OBJECTS_PER_TRANSACTION):
                objects.run(fill_some, first, OBJECTS_PER_TRANSACTION)
        return
    txns = []
    for first in range(0, KEYS, KEYS_PER_TXN):
        puts = [pb.PutRequest(key=b"key/%06d" % (first + i), value=VALUE) for i in range(KEYS_PER_TXN)]
        txns.append(pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]))
    errors: list[str | None] = []
    with Calls(endpoint) as calls:
        calls.call_all(TXN, txns, 16, errors.append)
    if any(errors):
        raise BenchmarkError(f"the keys could not be made: {set(errors)}")


class Meter:
    """What one node uses from now on."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        # The peak is counted anew from here.
        Path(f"/proc/{process.pid}/clear_refs").write_text("5")
        self._before = memory_mib(process.pid), cpu_seconds(process.pid)
        self.memory_mib = self.cpu_s = 0.0

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def look(self) -> None:
        """Once it has ended, what was seen last stays."""
        if not self.has_ended():
            self.memory_mib = memory_mib(self._process.pid, "VmHWM") - self._before[0]
            self.cpu_s = cpu_seconds(self._process.pid) - self._before[1]


# --- one attack ------------------------------------------------------------------------------------


def sample(endpoint: str, meter: Meter, *, reset: bool = True) -> NodeSample | None:
    """None for a node that has ended, or is silent for a long time."""
    deadline_s = time.monotonic() + SILENT_S
    while time.monotonic() < deadline_s and not meter.has_ended():
        if (found := look_at(endpoint, reset=reset)) is not None:
            return found
    return None


def wait_until_led(endpoints: Sequence[str], meters: Sequence[Meter]) -> list[NodeSample | None]:
    """All groups, the cluster's own too.  Raises BenchmarkError."""
    deadline_s = time.monotonic() + SILENT_S
    while time.monotonic() < deadline_s:
        found = [sample(endpoint, meter) for endpoint, meter in zip(endpoints, meters, strict=True)]
        if is_led(found):
            return found
        time.sleep(LOOK_S)
    raise BenchmarkError(f"not all groups are led after {SILENT_S:g} s")


def stored_bytes(samples: Sequence[NodeSample | None]) -> int:
    return max((sample.stored_bytes for sample in samples if sample), default=0)


def handovers(before: Sequence[NodeSample | None], after: Sequence[NodeSample | None]) -> int:
    """Leaderships that were handed over in order, to a node that runs better."""
    pairs = zip(before, after, strict=True)
    return sum(sum(b.handovers.values()) - sum(a.handovers.values()) for a, b in pairs if a and b)


def elections(before: Sequence[NodeSample | None], after: Sequence[NodeSample | None]) -> int:
    """Of all groups: generations that came, or candidacies where these were more; hand-overs are some of them."""
    count = 0
    pairs = [(a, b) for a, b in zip(before, after, strict=True) if a and b]
    for service in {service for a, _ in pairs for service in a.groups}:
        groups = [(a.groups[service], b.groups[service]) for a, b in pairs]
        stood = sum(b.won + b.lost - a.won - a.lost for a, b in groups)
        count += max(stood, *(b.generation != a.generation for a, b in groups))
    return count


def lost_writes(service: str, endpoints: Sequence[str], records: dict[str, Record]) -> int | None:
    """The most that any node misses; None where one cannot say."""
    lost = 0
    for endpoint in endpoints:
        for name, record in records.items():
            try:
                with contextlib.closing(connect(service, endpoint, name)) as client:
                    lost = max(lost, len(set(record.acknowledged) - client.written()))
            except OSError:
                return None
    return lost


def measure(attack: Attack, nodes: QuorateNodes, role: str, seconds: float) -> Outcome:
    """Raises BenchmarkError where the attack, or a bystander, could not be made."""
    modes = nodes.modes()
    order = sorted(range(len(nodes.endpoints)), key=lambda node: modes[nodes.endpoints[node]] != role)
    endpoints = [nodes.endpoints[node] for node in order]
    with contextlib.ExitStack() as stack:
        attacker = stack.enter_context(Helper(["-m", "attacks", attack.name, endpoints[0]], niceness=10))
        bystanders = {
            name: stack.enter_context(Helper(["-m", "loadgen.bystander", attack.service, name, endpoint]))
            for name, endpoint in (("attacked", endpoints[0]), ("other", endpoints[-1]))
        }
        wait_idle()
        meters = [Meter(nodes.processes[node]) for node in order]
        before = wait_until_led(endpoints, meters)
        cpu_before_s = attacker.cpu_s()
        for helper in (*bystanders.values(), attacker):
            helper.begin()
        watch(meters, seconds)
        attacker_cpu_s = attacker.cpu_s() - cpu_before_s
        answers = attacker.end()
        watch(meters, AFTER_S)
        records = {name: msgspec.json.decode(helper.end(), type=Record) for name, helper in bystanders.items()}
        after = [sample(endpoint, meter, reset=False) for endpoint, meter in zip(endpoints, meters, strict=True)]
        watch(meters, 0)
    return Outcome(
        attack=attack.name,
        **records,
        loops_ms=[None if node is None else node.longest_stop_ms for node in after],
        memory_mib=[meter.memory_mib for meter in meters],
        stored_mib=max(0, stored_bytes(after) - stored_bytes(before)) / (1 << 20),
        cpu_s=[meter.cpu_s for meter in meters],
        attacker_cpu_s=attacker_cpu_s,
        answers=msgspec.json.decode(answers, type=dict[str, int]) if answers else {},
        handovers=(handed := handovers(before, after)),
        elections=max(0, elections(before, after) - handed),
        ended=sum(meter.has_ended() for meter in meters),
        lost=lost_writes(attack.service, endpoints, records),
    )


def watch(meters: Sequence[Meter], seconds: float) -> None:
    """Look at the nodes until the time is over."""
    end_s = time.monotonic() + seconds
    while True:
        for meter in meters:
            meter.look()
        if time.monotonic() >= end_s:
            return
        time.sleep(min(LOOK_S, max(0.0, end_s - time.monotonic())))


class Filled:
    """Three nodes of one service that can be put back to their 100,000 keys.  A context manager."""

    def __init__(self, service: str, tls: bool, folder: Path) -> None:
        self._service = service
        self._folder = folder / f"{service}{'-tls' if tls else ''}"
        self._kept = self._folder.with_suffix(".kept")
        certificates = folder / "certificates"
        if tls:
            make_certificates(certificates, 1)
        settings = f'[tls.{service}]\ncert = "{certificates}/node-0.pem"\nkey = "{certificates}/node-0.key"\n'
        if not tls:
            settings = f'[objects]\ncode = "{OBJECTS_CODE}"\n' if service == "objects" else ""
        ask = {"etcd": etcd_mode, "zookeeper": mode, "objects": mode_of}[service]
        self.nodes = QuorateNodes(self._folder, service=service, ask=ask, settings=lambda _: settings)

    def __enter__(self) -> Filled:
        with deaf_to_interrupts():
            self.nodes.__enter__()
        try:
            leader = next(endpoint for endpoint, found in self.nodes.modes().items() if found == "leader")
            fill(self._service, leader, self._folder)
            wait_idle()
        except BaseException:
            self.__exit__()
            raise
        self._kill()
        shutil.copytree(self._folder, self._kept)
        return self

    def __exit__(self, *reason: object) -> None:
        os.environ.pop(AUTHORITY, None)
        self._kill()
        self.nodes.__exit__()

    def restart(self) -> None:
        self._kill()
        shutil.rmtree(self._folder)
        shutil.copytree(self._kept, self._folder)
        with deaf_to_interrupts():
            for node in range(len(self.nodes.processes)):
                self.nodes.start_node(node)
            self.nodes.modes()

    def _kill(self) -> None:
        """Nobody needs what they have not synced, and some would take long to end in order."""
        for process in self.nodes.processes:
            process.kill()


# --- what is printed -------------------------------------------------------------------------------


def waits_text(record: Record) -> str:
    waits = sorted(record.waits_ms)
    return " / ".join(f"{wait:,.0f}" for wait in (waits[len(waits) // 2], waits[len(waits) * 99 // 100], waits[-1]))


def row(outcome: Outcome) -> list[str]:
    loops = ["silent" if stop is None else f"{stop:,.0f}" for stop in outcome.loops_ms]
    cpu = [f"{seconds:.1f}" for seconds in outcome.cpu_s]
    return [
        outcome.attack,
        waits_text(outcome.attacked),
        waits_text(outcome.other),
        " / ".join(loops),
        " / ".join(f"{size:,.0f}" for size in outcome.memory_mib),
        f"{' / '.join(cpu)}, {outcome.attacker_cpu_s:.1f}",
        f"{outcome.elections}{f', {outcome.handovers} handed over' if outcome.handovers else ''}",
        ", ".join(outcome.missed()) or "-",
    ]


HEADS = ("attack", "attacked, ms", "other, ms", "loops, ms", "memory, MiB", "CPU, s", "elections", "missed")


def table(outcomes: Sequence[Outcome]) -> str:
    """In Markdown."""
    lines = [HEADS, ["---"] * len(HEADS), *(row(outcome) for outcome in outcomes)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def details(outcome: Outcome) -> str:
    """What stands in the table, and what the attacker was told."""
    cells = [f"{head}: {cell}" for head, cell in zip(HEADS[1:], row(outcome)[1:], strict=True)]
    answers = ", ".join(f"{count:,} x {what}" for what, count in outcome.answers.items())
    return "\n    ".join([outcome.attack, "; ".join(cells), f"answers: {answers or 'none'}"])


def chosen(only: str | None) -> list[Attack]:
    """All, or those whose name contains one of the words.  Raises BenchmarkError."""
    found = [attack for attack in ATTACKS if only is None or any(word in attack.name for word in only.split(","))]
    if not found:
        raise BenchmarkError(f"--only {only}: no such attack; --list names them")
    return found


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", metavar="WORDS", help="attacks whose name contains one: txn,zookeeper-multi")
    parser.add_argument("--list", action="store_true", help="say what the attacks do, and end")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of each attack (default 10)")
    parser.add_argument("--target", choices=("leader", "follower"), default="leader", help="node to attack")
    parser.add_argument("--data", type=Path, help="parent of the data folders (default: in memory, where that can be)")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    attacks = chosen(arguments.only)
    if arguments.list:
        print(*(f"{attack.name}\n    {attack.run.__doc__}" for attack in attacks), sep="\n")
        return 0
    outcomes: list[Outcome] = []
    failed = interrupted = False
    parent = arguments.data or (MEMORY if MEMORY.is_dir() else None)
    with tempfile.TemporaryDirectory(prefix="bench-hostile-", dir=parent) as folder:
        try:
            for (service, tls), group in itertools.groupby(attacks, lambda attack: (attack.service, attack.tls)):
                with Filled(service, tls, Path(folder)) as filled:
                    for attack in group:
                        filled.restart()
                        try:
                            outcomes.append(measure(attack, filled.nodes, arguments.target, arguments.seconds))
                        except BenchmarkError as error:
                            failed = True
                            print(f"{attack.name}\n    could not be measured: {error}", flush=True)
                        else:
                            print(details(outcomes[-1]), flush=True)
        except KeyboardInterrupt:
            interrupted = True
    if outcomes:
        print("", table(outcomes), sep="\n")
    if interrupted:
        return EXIT_INTERRUPTED
    return EXIT_MISSED if failed or any(outcome.missed() for outcome in outcomes) else 0


if __name__ == "__main__":
    with reported_errors():
        sys.exit(main())
