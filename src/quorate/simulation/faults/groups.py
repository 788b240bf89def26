"""The `group-churn` fault, which creates and drops groups and moves their replicas while it writes to them."""

from __future__ import annotations

from random import Random

from quorate.consensus.registry import PROTOCOLS
from quorate.services.membership.commands import CreateGroup, DropGroup, SetReplicas
from quorate.simulation.faults.base import Fault, FaultContext, combine_undos, repeat
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.scratch_service import SCRATCH_SERVICE
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

MAX_GROUPS = 3
"""No group is requested while this many exist, because each one slows the simulation down."""
CREATE_INTERVAL_S = 0.5
"""Limits the requests that pile up while the cluster group has no leader, and that would exceed `MAX_GROUPS`."""
WRITE_INTERVALS_S = (0.05, 0.1, 0.3, 2.0)
"""Each injection picks one. With the longest, the groups fall asleep between writes."""


class GroupChurn(Fault):
    """A simulator fault that keeps changing the group directory. The groups that exist when it ends remain."""

    name = "group-churn"
    description = "groups are created, written to and dropped, and their replicas leave nodes and return"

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


def _choose_command(world: World, random: Random) -> CreateGroup | DropGroup | SetReplicas | None:
    latest = world.operator.latest_members()
    if latest is None or not latest.directory.version:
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
