"""Faults that change the membership, crash nodes during a change, transfer leadership or wipe data directories.

Changes are requested through `simulation.harness.operator` as an administrator would, and are retried until they take
effect or the fault ends. Once committed, a change completes on its own, as it does in production.
"""

from __future__ import annotations

from functools import partial
from random import Random

from quorate.consensus.api.membership import Configuration
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.sharding.operations import ShardOperations
from quorate.services.membership.commands import Add, Promote, Remove
from quorate.simulation.faults.base import INTERVAL_RANGE_S, Fault, FaultContext, combine_undos, repeat
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.operator import WRONG_PORT
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

RETRY_INTERVAL_S = 0.3
WRONG_ADDRESS_PROBABILITY = 0.2
CHANGE_DURATION_S = (3.0, 12.0)
PROMOTED, FORCED, WITH_POWER_LOSS = 1.0, 1.0, 1.0
"""Values of `Injection.amount` that select a variant of a fault."""


class LeaderTransfer(Fault):
    """A simulator fault that repeatedly transfers the leadership of the services' groups, the cluster group or all."""

    name = "leader-transfer"
    description = "leaders transfer leadership to any voter, or to the one that is furthest behind"
    amount_range = INTERVAL_RANGE_S

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        interval_s = random.choice([0.05, 0.3, 1.0, 3.0])
        return [context.random_injection(random, self.name, (0.1, 5.0), "all", interval_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Start a transfer about every `amount` seconds."""
        random, operator = world.random_for(injection), world.operator

        def attempt() -> None:
            groups = [*world.service_groups(), CLUSTER_GROUP]
            for group in random.choice([*([group] for group in groups), groups]):
                voters = operator.voters(group)
                target = random.choice([None, voters[0], random.choice(voters)]) if voters else None
                if operator.transfer_leadership(group, target):
                    world.record_fault(
                        injection, f"group {group} to {'any voter' if target is None else f'node-{target}'}"
                    )

        return repeat(world, random, injection.amount, attempt)


class AddMember(Fault):
    """A simulator fault that starts a spare node, adds it as a learner and usually promotes it."""

    name = "add-member"
    description = "a spare node is started, added as a learner and usually promoted"
    amount_range = (0.0, 1.0)
    needs_target = False
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        promoted = PROMOTED if random.random() < 0.8 else 0.0
        return [context.random_injection(random, self.name, CHANGE_DURATION_S, "", promoted)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Add a spare node, and promote it if `amount` is 1."""
        operator = world.operator
        spare = world.start_spare()
        if spare is None:
            return None
        added: list[bool] = []
        is_wrong = world.random_for(injection).random() < WRONG_ADDRESS_PROBABILITY
        address = f"{node_host(spare)}:{WRONG_PORT}" if is_wrong else world.cluster.peer_address(spare)

        def attempt() -> None:
            latest = operator.latest_members()
            member = latest.members.get(spare) if latest is not None else None
            if member is None and not added:
                operator.request_change(Add(0, spare, address))
            elif not added:
                added.append(True)
                world.record_fault(injection, f"node-{spare}")
            if member is not None and not member.voter and injection.amount == PROMOTED:
                operator.request_change(Promote(0, spare))

        return repeat(world, world.random_for(injection), RETRY_INTERVAL_S, attempt)


class RemoveMember(Fault):
    """A simulator fault that removes a member from the cluster, sometimes overriding the safety check."""

    name = "remove-member"
    description = "a member is removed, sometimes even if the cluster can then tolerate no failure"
    amount_range = (0.0, 1.0)
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        forced = FORCED if random.random() < 0.3 else 0.0
        return [context.random_injection(random, self.name, CHANGE_DURATION_S, context.random_victim(random), forced)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Remove the targets, with a forced change if `amount` is 1. A sharded cluster drains them first."""
        operator = world.operator
        leaving = dict.fromkeys(world.target_nodes(injection))

        def attempt() -> None:
            latest = operator.latest_members()
            if latest is None:
                return
            for node in [*leaving]:
                if node in latest.members:
                    if latest.shard_map is not None and node not in latest.sharding.draining:
                        world.shards.request(partial(ShardOperations.drain, node=node))
                    operator.request_change(Remove(0, node), forced=injection.amount == FORCED)
                else:
                    del leaving[node]
                    world.record_fault(injection, f"node-{node}")

        return repeat(world, world.random_for(injection), RETRY_INTERVAL_S, attempt)


class ReplaceMember(Fault):
    """A simulator fault that adds a spare node, which replaces an existing member once it has caught up."""

    name = "replace-member"
    description = "a spare node is added, and replaces a member as a voter once it has caught up"
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, CHANGE_DURATION_S, context.random_victim(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        operator = world.operator
        targets = world.target_nodes(injection)
        spare = world.start_spare() if targets else None
        if spare is None:
            return None
        added: list[bool] = []

        def attempt() -> None:
            latest = operator.latest_members()
            if latest is None or added:
                return
            if spare in latest.members:
                added.append(True)
                world.record_fault(injection, f"node-{spare} replaces node-{targets[0]}")
            elif targets[0] in latest.members:
                operator.request_change(Add(0, spare, world.cluster.peer_address(spare), replaces=targets[0]))

        return repeat(world, world.random_for(injection), RETRY_INTERVAL_S, attempt)


class Wipe(Fault):
    """A simulator fault that crashes a node and erases its data directory, provided an intact quorum remains."""

    name = "wipe"
    description = "a stopped node loses its data directory, but an intact quorum always remains"
    amount_range = (0.0, 1.0)
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        amount = WITH_POWER_LOSS if random.random() < 0.5 else 0.0
        return [context.random_injection(random, self.name, (0.05, 3.0), context.random_victim(random), amount)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Crash and wipe the targets. The crash is a power loss if `amount` is 1."""
        undos = []
        for node in world.target_nodes(injection):
            if world.operator.can_lose_data(node):
                undos.append(world.crash(node, power_loss=injection.amount == WITH_POWER_LOSS))
                world.wipe(node)
                world.record_fault(injection, f"node-{node}")
        return combine_undos(undos)


class CrashDuringReconfig(Fault):
    """A simulator fault that crashes the leader or a learner as soon as a membership change starts.

    Joint consensus is too brief to be hit by faults whose times are fixed before the run.
    """

    name = "crash-during-reconfig"
    description = "the leader, or a learner that is catching up, crashes as soon as the membership changes"
    amount_range = (0.0, 1_000.0)
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        max_delay_s = random.choice([0.0, 0.002, 0.02, 0.3])
        target = random.choice(["leader", "leader", "follower"])
        return [context.random_injection(random, self.name, CHANGE_DURATION_S, target, max_delay_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Crash a node within `amount` seconds after each configuration change.

        The target "leader" crashes the leader of a joint configuration, and "follower" crashes the learners. A node
        number selects the variant in `_keep_down_until_resync`.
        """
        if injection.target.isdigit():
            return _keep_down_until_resync(world, injection, int(injection.target))
        random, listeners = world.random_for(injection), world.observer.on_configuration
        seen_configurations: dict[bytes, None] = {}
        releases: list[Undo] = []

        def on_configuration(node: int, configuration: Configuration) -> None:
            is_trigger = configuration.is_joint if injection.target == "leader" else bool(configuration.learners)
            key = configuration.encode()
            if is_trigger and key not in seen_configurations:
                seen_configurations[key] = None
                world.simulation.after(random.uniform(0.0, injection.amount), trigger, node, configuration)

        def trigger(node: int, configuration: Configuration) -> None:
            victims = [node] if injection.target == "leader" else [*configuration.learners]
            for victim in victims:
                if on_configuration in listeners and world.cluster.is_up(victim):
                    world.record_fault(injection, f"node-{victim} at version {configuration.version}")
                    release = world.crash(victim, power_loss=random.random() < 0.5)
                    world.simulation.after(random.uniform(0.1, 2.0), release)
                    releases.append(release)

        listeners.append(on_configuration)

        def undo() -> None:
            listeners.remove(on_configuration)
            for release in releases:
                release()

        return undo


def _keep_down_until_resync(world: World, injection: Injection, stale_voter: int) -> Undo:
    """Keep a voter down while new voters are added, and bring it back when a wiped voter starts to resync.

    At that moment, the leader crashes and the new voters are paused. Only the initial members are left, and
    `stale_voter` knows nothing about the new ones.
    """
    listeners = world.observer.on_configuration
    undos = [world.crash(stale_voter)]
    initial_members = world.cluster.initial_members

    def on_configuration(node: int, configuration: Configuration) -> None:
        resyncing = configuration.old_voters.keys() & configuration.learners.keys()
        if resyncing and on_configuration in listeners:
            listeners.remove(on_configuration)
            world.simulation.after(
                0.0, trigger, node, [voter for voter in configuration.voters if voter not in initial_members]
            )

    def trigger(leader: int, new_voters: list[int]) -> None:
        world.record_fault(injection, f"node-{leader} crashes, node-{stale_voter} returns")
        undos.pop()()
        undos.append(world.crash(leader))
        undos.extend(undo for node in new_voters if (undo := world.fault_state.pause(node_host(node))) is not None)

    def undo() -> None:
        if on_configuration in listeners:
            listeners.remove(on_configuration)
        for release in undos:
            release()

    listeners.append(on_configuration)
    return undo


MEMBER_FAULTS = (LeaderTransfer(), AddMember(), RemoveMember(), ReplaceMember(), Wipe(), CrashDuringReconfig())
