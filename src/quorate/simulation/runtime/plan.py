"""The plan that reproduces a simulator run (seed, cluster, workload and fault schedule), and the run's result.

All faults are generated before a run starts and are listed in its plan. A failing run can therefore be shrunk by
removing items from the plan, and a plan file is enough to reproduce it.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Literal, TypeAlias

import msgspec

from quorate.common.text import split_list
from quorate.common.user_files import read_text
from quorate.node.config.config import MAX_CORE_NODES, MAX_MEMBERS
from quorate.node.config.protocols import check_quorums, parse_protocols
from quorate.services.registry import SERVICES
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.trace import Trace

ALL_SERVICES = "all"
MAX_SHARDS = 128
LARGE_CLUSTER_CORE_NODES = 5
MAX_CLIENTS = 250
"""A client's number determines the last part of its address, and the final checks need one more per service."""
MAX_OPERATIONS_PER_S = 100_000.0
MAX_DURATION_S = 1_000_000.0
MAX_ROUND_TRIP_MS = 150
MAX_CORE_FAULTS_S = 4
"""Longer faults in the core would end the ZooKeeper sessions of the probes."""
TARGET_PATTERN = re.compile(r"all|leader|follower|majority|(?P<node>[0-9]{1,3})|client-(?P<client>[0-9]{1,3})")


class Injection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One fault scheduled in a simulation plan, with its start time, duration and target."""

    fault: str
    """Key in `quorate.simulation.faults.FAULTS`."""
    at_s: float
    """True time at which the fault starts."""
    for_s: float
    """Duration of the fault, or 0 if it is instantaneous."""
    target: str = ""
    """Affected machines, as a comma-separated list of node numbers, "leader", "follower", "majority", "all" and clients
    such as "client-3". Each fault defines which targets it accepts.
    """
    amount: float = 0.0
    """Intensity of the fault. Each fault defines its meaning."""


OutageKind: TypeAlias = Literal[
    "silent-nodes",
    "silent-zone",
    "isolation",
    "one-way-partition",
    "partial-partition",
    "broken-link",
    "client-partition",
    "slow-links",
    "slow-disks",
    "hung-disks",
    "slow-restart",
    # One shard loses its quorum between two steps of a commit or a slot move.
    "primary-after-prepare",
    "primary-after-commit",
    "participant-after-commit",
    "source-after-release",
    "target-after-release",
    "source-after-adopt",
]


class Outage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A lasting fault of the liveness phase. It spares a healthy core, which must serve the clients meanwhile."""

    kind: OutageKind
    for_s: float
    target: Literal["leader", "follower"] = "leader"
    """The first node that is left out of the core. The seed may add others."""
    core_faults_s: float = 0.0
    """For this long before the outage, the core has crashes and partitions. Then only the core is healed."""


class Plan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All inputs that determine a simulator run. Times are in simulated seconds."""

    seed: int
    protocol: str | None = None
    """Consensus protocol as in `NodeConfig`. None selects each service's default."""
    service: str = "zookeeper"
    """A comma-separated list of the services that the cluster hosts together, or "all"."""
    nodes: int = 3
    clients: int = 10
    """Number of concurrent clients, which are assigned to the services round-robin."""
    operations_per_s: float = 100.0
    """Combined rate of all clients."""
    duration_s: float = 60.0
    """Duration of the safety phase. The healing phase follows it."""
    faults: tuple[str, ...] = ()
    """Names of the faults from which `injections` was generated."""
    injections: tuple[Injection, ...] = ()
    client_numbers: tuple[int, ...] | None = None
    """The clients that take part, or None for all of them."""
    max_operations: int | None = None
    """Each client stops after this many operations."""
    shards: int = 1
    """The number of shards to which the objects service is resharded early in the run. With 1, it stays unsharded."""
    core_nodes: int | None = None
    """How many of the nodes are core nodes. The others are data nodes. By default, up to nine nodes are all core nodes,
    and a larger cluster has five.
    """
    liveness: bool = True
    """Whether `outages` was to be generated. Like `faults`, it only records the options."""
    outages: tuple[Outage, ...] = ()
    """The outages of the liveness phase, in order. Without any, the phase is skipped."""
    zones: int = 0
    """The number of zones of an unsharded cluster. With 0, each node is a zone. With shards, the seed chooses."""
    round_trip_ms: float = 1
    """The round trip between zones during the liveness phase."""

    def core_count(self) -> int:
        """Return the number of core nodes. They have the lowest IDs."""
        if self.core_nodes is not None:
            return self.core_nodes
        return self.nodes if self.nodes <= MAX_CORE_NODES else LARGE_CLUSTER_CORE_NODES

    def active_clients(self) -> tuple[int, ...]:
        """Return the numbers of the clients that take part."""
        return tuple(range(self.clients)) if self.client_numbers is None else self.client_numbers


def choose_size(seed: int, nodes: range, shards: range) -> tuple[int, int]:
    """Return the numbers of nodes and shards for one seed of a campaign that covers several sizes."""
    random = Random(f"{seed}/size")
    return random.choice(nodes), random.choice(shards)


def service_names(spec: str) -> tuple[str, ...]:
    """Return the names in `Plan.service`, in the order in which the nodes host the services."""
    names = SERVICES if spec == ALL_SERVICES else dict.fromkeys(split_list(spec) or [spec])
    return tuple(sorted(names, key=lambda name: SERVICES[name].group_id if name in SERVICES else math.inf))


@dataclass(slots=True)
class RunResult:
    """The result of a simulator run: its violation (if any), coverage counters and digest."""

    plan: Plan
    violation: Violation | None = None
    violated_at_s: float = 0.0
    coverage: Counter[str] = field(default_factory=Counter)
    """Counts of the events that the run exercised, such as elections, snapshots sent, crashes and watches fired."""
    digest: str = ""
    """Hash of the run. Identical runs have the same digest."""
    simulated_s: float = 0.0
    trace: Trace | None = None
    """Set only if a trace was requested."""
    longest_stall_s: float = 0.0
    longest_stall: str = ""
    """Describes the call that waited longest during the liveness phase, if there was one."""


def find_plan_error(plan: Plan) -> str:
    """Return a message that describes the first invalid field of `plan`, or "" if the plan is valid.

    Service names, fault names and the valid amounts for each fault are checked by the modules that define them.
    """
    return next(_plan_errors(plan), "")


def _plan_errors(plan: Plan) -> Iterator[str]:
    try:
        check_quorums(parse_protocols(plan.protocol, service_names(plan.service)), plan.nodes)
    except ValueError as error:
        yield f"protocol: {error}"
    if not 1 <= plan.nodes <= MAX_MEMBERS:
        yield f"nodes is {plan.nodes}; it must be from 1 to {MAX_CORE_NODES}, or to {MAX_MEMBERS} with shards"
    if not 1 <= plan.core_count() <= min(plan.nodes, MAX_CORE_NODES):
        yield f"core_nodes is {plan.core_nodes}; it must be from 1 to {min(plan.nodes, MAX_CORE_NODES)}"
    if plan.core_count() < plan.nodes and plan.shards == 1:
        yield f"nodes is {plan.nodes}, which includes data nodes; they need the objects service and at least 2 shards"
    if not 1 <= plan.shards <= MAX_SHARDS:
        yield f"shards is {plan.shards}; it must be from 1 to {MAX_SHARDS}"
    if plan.shards > 1 and {"objects", "eventual", "releases", "small-disks"}.isdisjoint(service_names(plan.service)):
        yield f"shards is {plan.shards}, but only the objects service can be sharded; add it to the services"
    if plan.shards > 1 and ":" in (plan.protocol or ""):
        yield f"shards is {plan.shards}, but a cluster with fixed quorum sizes cannot be sharded"
    if not 1 <= plan.clients <= MAX_CLIENTS:
        yield f"clients is {plan.clients}; it must be from 1 to {MAX_CLIENTS}"
    for name, value, maximum in (
        ("operations_per_s", plan.operations_per_s, MAX_OPERATIONS_PER_S),
        ("duration_s", plan.duration_s, MAX_DURATION_S),
        ("round_trip_ms", plan.round_trip_ms, MAX_ROUND_TRIP_MS),
        *((f"outages[{index}].for_s", outage.for_s, MAX_DURATION_S) for index, outage in enumerate(plan.outages)),
    ):
        if not 0 < value <= maximum:  # This also rejects NaN.
            yield f"{name} is {value}; it must be more than 0, and at most {maximum:.0f}"
    for index, outage in enumerate(plan.outages):
        if not 0 <= outage.core_faults_s <= MAX_CORE_FAULTS_S:
            yield f"outages[{index}].core_faults_s is {outage.core_faults_s}; it must be from 0 to {MAX_CORE_FAULTS_S}"
    if plan.zones < 0:
        yield f"zones is {plan.zones}; it must be at least 0"
    if plan.max_operations is not None and plan.max_operations < 1:
        yield f"max_operations is {plan.max_operations}; it must be at least 1"
    numbers = plan.client_numbers or ()
    for number in numbers:
        if not 0 <= number < plan.clients:
            yield (
                f"client_numbers contains {number}; with {plan.clients} clients, numbers must be from 0 to "
                f"{plan.clients - 1}"
            )
    if len(set(numbers)) < len(numbers):
        yield "client_numbers contains a duplicate"
    for index, injection in enumerate(plan.injections):
        for problem in _injection_errors(injection, plan):
            yield f"injections[{index}] ({injection.fault}): {problem}"


def _added_member_count(plan: Plan) -> int:
    """Return how many members the plan can add. They get the numbers after those of the initial nodes."""
    return sum(injection.fault == "add-member" for injection in plan.injections)


def _injection_errors(injection: Injection, plan: Plan) -> Iterator[str]:
    for name, value in (("at_s", injection.at_s), ("for_s", injection.for_s)):
        if not 0 <= value <= MAX_DURATION_S:  # This also rejects NaN.
            yield f"{name} is {value}; it must be from 0 to {MAX_DURATION_S:.0f}"
    if not math.isfinite(injection.amount):
        yield f"amount is {injection.amount}; it must be finite"
    if not injection.target:
        return
    for part in split_list(injection.target) or [injection.target]:
        match = TARGET_PATTERN.fullmatch(part)
        if match is None:
            yield (
                f"target {injection.target!r} contains {part!r}; a target is a comma-separated list of all, leader, "
                "follower, majority, node numbers and client-N"
            )
        elif match["node"] and int(match["node"]) >= plan.nodes + _added_member_count(plan):
            yield f"target {injection.target!r}: there is no node {part}; nodes are numbered from 0 to {plan.nodes - 1}"
        elif match["client"] and int(match["client"]) >= plan.clients:
            yield f"target {injection.target!r}: there is no {part}; clients are numbered from 0 to {plan.clients - 1}"


def write_plan(plan: Plan, path: Path) -> None:
    """Save the plan as a JSON file that `read_plan` can load."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(plan), indent=1) + b"\n")


def read_plan(path: Path) -> Plan:
    """Load a plan file.

    Raises `OSError` if the file cannot be read, and `ValueError` if it is malformed. Use `find_plan_error` to validate
    the values.
    """
    try:
        return msgspec.json.decode(read_text(path), type=Plan, strict=True)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"{path} is not a valid simulator plan: {error}") from error
