"""The `group-churn` fault, which creates and drops groups and moves their replicas while it writes to them.

If the run has several services, the cluster may also be formed without one of them (see `choose_late_service`).
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.protocols import fixed_membership_reason
from quorate.services.membership.commands import CreateGroup, DropGroup, SetReplicas
from quorate.simulation.faults.base import INTERVAL_RANGE_S, Fault, FaultContext, combine_undos, repeat
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.scratch_service import SCRATCH_SERVICE
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection, Plan

MAX_GROUPS = 3
"""No group is requested while this many exist, because each one slows the simulation down."""
CREATE_INTERVAL_S = 0.5
"""Limits the requests that pile up while the cluster group has no leader, and that would exceed `MAX_GROUPS`."""
WRITE_INTERVALS_S = (0.05, 0.1, 0.3, 2.0)
"""Each injection picks one. With the longest, the groups fall asleep between writes."""
LATE_SERVICE_PROBABILITY = 0.5
"""Among the runs with this fault and several services, the fraction in which one service is enabled late."""


class GroupChurn(Fault):
    """A simulator fault that keeps changing the group directory. The groups that exist when it ends remain."""

    name = "group-churn"
    description = "groups are created, written to and dropped, and their replicas leave nodes and return"
    amount_range = INTERVAL_RANGE_S
    needs_target = False
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        interval_s = random.choice([0.1, 0.4, 0.4, 1.5])
        return [context.random_injection(random, self.name, (10.0, 50.0), "", interval_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Request a change about every `amount` seconds."""
        random = world.random_for(injection)
        next_create_s = 0.0

        def change() -> None:
            nonlocal next_create_s
            command = _choose_command(world, random)
            if isinstance(command, CreateGroup):
                if world.simulation.now_s < next_create_s:
                    return
                next_create_s = world.simulation.now_s + CREATE_INTERVAL_S
            if command is not None:
                world.record_fault(injection, str(command))
                world.groups.request(command)

        def write() -> None:
            if records := world.groups.records():
                world.groups.write(random.choice(records).group)

        return combine_undos(
            [
                repeat(world, random, injection.amount, change),
                repeat(world, random, random.choice(WRITE_INTERVALS_S), write),
            ]
        )


@dataclass(frozen=True, slots=True)
class LateService:
    """A service that the simulated operator enables on the running cluster. Its clients retry until then."""

    position: int
    """The position among the run's services."""
    at_s: float
    """The time of the first request to enable it."""


def choose_late_service(plan: Plan, service_count: int) -> LateService | None:
    """Return the service to enable early in the plan's first `group-churn` injection, if any."""
    churn = next((injection for injection in plan.injections if injection.fault == GroupChurn.name), None)
    random = Random(f"{plan.seed}/late service")
    if churn is None or service_count < 2 or random.random() >= LATE_SERVICE_PROBABILITY:
        return None
    if fixed_membership_reason(plan.protocol or "") is not None:
        return None  # A new group cannot have its own quorum sizes.
    at_s = churn.at_s + random.uniform(0.0, churn.for_s / 3)
    return LateService(random.randrange(service_count), min(at_s, plan.duration_s))


def _choose_command(world: World, random: Random) -> CreateGroup | DropGroup | SetReplicas | None:
    latest = world.operator.latest_members()
    if latest is None or not latest.version or world.groups.is_service_missing():
        return None
    voters, records = sorted(latest.voters), world.groups.records()
    if not records or (len(records) < MAX_GROUPS and random.random() < 0.2):
        nodes = tuple(random.sample(voters, random.randint(1, len(voters)))) if random.random() < 0.75 else None
        return CreateGroup(SCRATCH_SERVICE, random.choice(sorted(PROTOCOLS)), nodes, is_exclusive=False)
    record = random.choice(records)
    if random.random() < 0.15:
        return DropGroup(record.group)
    if record.replica_set is None:
        return None
    # Add or remove one node, or two at once. There are few nodes, so a removed replica soon returns.
    changed = random.sample(voters, min(len(voters), random.choice([1, 1, 2])))
    nodes = tuple(sorted({*record.replica_set.nodes} ^ {*changed}))
    return SetReplicas(record.group, nodes) if nodes else None
