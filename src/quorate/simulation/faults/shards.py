"""Faults that reshard, move replicas, drain nodes, lose zones, back up, recover, and interrupt commits and moves.

They occur only in runs with several shards, where most last through many bursts of the other faults.
"""

from __future__ import annotations

from abc import abstractmethod
from functools import partial
from random import Random

from quorate.node.sharding.operations import ShardOperations
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.store.commands import Command, Commit, Prepare, Resolve, Sweep
from quorate.simulation.faults.base import INTERVAL_RANGE_S, Fault, FaultContext, combine_undos, repeat
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

DURATION_S = (15.0, 60.0)
MAX_EXTRA_SHARDS = 2
"""A reshard creates at most this many shards beyond the plan's number, because each one slows the simulation down."""
INTERRUPTION_S = (0.05, 3.0)
LATE_VOTE_S = 1.0
"""The longest time for which a vote is held back."""
STEP_DELAYS_S = (0.0, 0.0, 0.001, 0.005)
"""The choices for the time between a step and its interruption."""
STEP_WAIT_S = 3.0
"""If the chosen step has not occurred for this long, another one is chosen."""
MIN_NODES_FOR_RECOVERY = 5
"""With fewer nodes, the cluster group loses its quorum together with a shard."""
MIN_COMMANDS_FOR_RECOVERY = 30
REVISION_BUMP = 50_000
"""More than a run writes. The checkers keep a list as long as the log."""
RECOVERY_POLL_S = 0.5
ZONE_LOSS_S = (3.0, 12.0)
ZONE_POWER_LOSS, ZONE_ISOLATION = 1.0, 2.0
"""Values of `Injection.amount` that select how a zone is lost."""
ZONE_SURVIVED_KEY = "zone losses with all groups led"


class _ShardFault(Fault):
    """A simulator fault that needs several shards, and chooses its own targets."""

    amount_range = INTERVAL_RANGE_S
    needs_target = False
    needs_shards = True


class _RepeatedRequest(_ShardFault):
    """A simulator fault that makes an operator's request about every `amount` seconds."""

    intervals_s: tuple[float, ...]

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, DURATION_S, "", random.choice(self.intervals_s))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        random = world.random_for(injection)

        def attempt() -> None:
            if world.shards.shard_map() is not None and world.shards.placement():
                self.request(world, injection, random)

        return repeat(world, random, injection.amount, attempt)

    @abstractmethod
    def request(self, world: World, injection: Injection, random: Random) -> None:
        """Make one request of a sharded cluster."""


class Reshard(_RepeatedRequest):
    """A simulator fault that keeps changing the number of shards, and cancels some of the changes."""

    name = "reshard"
    description = "the number of shards goes up and down, which moves slots (needs --shards)"
    intervals_s = (0.5, 2.0, 5.0)

    def request(self, world: World, injection: Injection, random: Random) -> None:
        count = random.randint(1, world.cluster.settings.shards + MAX_EXTRA_SHARDS)
        on_success = partial(world.record_fault, injection, f"to {count} shards")
        world.shards.request(lambda operations: operations.reshard(count), on_success)
        if random.random() < 0.3:
            on_cancelled = partial(world.record_fault, injection, "is cancelled")
            delay_s = random.choice([0.02, 0.1, 0.5]) * random.uniform(1, 3)
            world.simulation.after(delay_s, world.shards.request, ShardOperations.cancel_reshard, on_cancelled)


class Backup(_RepeatedRequest):
    """A simulator fault that saves backups. The objects workload restores some of them after the run."""

    name = "backup"
    description = "backups are saved, and some are later restored as new clusters and checked (needs --shards)"
    intervals_s = (2.0, 5.0, 10.0)

    def request(self, world: World, injection: Injection, random: Random) -> None:
        world.shards.save_backup(partial(world.record_fault, injection, "saved"))


class MoveReplica(_RepeatedRequest):
    """A simulator fault that keeps moving the replicas of shards, mostly of the first two, so that they soon return."""

    name = "move-replica"
    description = "replicas of shards move to other nodes and back, and are rebalanced (needs --shards)"
    intervals_s = (0.3, 1.0, 3.0)

    def request(self, world: World, injection: Injection, random: Random) -> None:
        placement, latest = world.shards.placement(), world.operator.latest_members()
        shard = random.choice([*placement][: random.choice([2, None])])
        targets = [] if latest is None else [node for node in latest.shard_voters if node not in placement[shard]]
        if random.random() < 0.05:
            zone = random.choice(["", world.cluster.config(random.choice(placement[shard])).placement.zone])
            world.shards.request(lambda operations: operations.set_leader_zone(zone))
        if not targets or random.random() < 0.1:
            world.shards.request(lambda operations: operations.rebalance())
            return
        source, target = random.choice(placement[shard]), random.choice(targets)
        on_success = partial(world.record_fault, injection, f"shard {shard} from node-{source} to node-{target}")
        world.shards.request(lambda operations: operations.move(shard, source, target), on_success)


class DrainNode(_RepeatedRequest):
    """A simulator fault that keeps draining nodes, and cancelling that."""

    name = "drain-node"
    description = "a node gives up all its replicas of shards, and later gets its share again (needs --shards)"
    intervals_s = (1.0, 4.0)

    def request(self, world: World, injection: Injection, random: Random) -> None:
        latest = world.operator.latest_members()
        if latest is None:
            return
        cancel = bool(latest.sharding.draining) and random.random() < 0.7
        node = random.choice(latest.sharding.draining if cancel else latest.shard_voters)
        on_success = partial(world.record_fault, injection, f"node-{node}{' is cancelled' if cancel else ''}")
        world.shards.request(lambda operations: operations.drain(node, cancel=cancel), on_success)


class ZoneLoss(_ShardFault):
    """A simulator fault that powers off all nodes of a zone at once, or cuts them off from the other zones."""

    name = "zone-loss"
    description = "all nodes of one zone lose power, or are cut off from the other zones (needs --shards)"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        kind = random.choice([ZONE_POWER_LOSS, ZONE_ISOLATION])
        return [context.random_injection(random, self.name, ZONE_LOSS_S, "", kind)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        cluster = world.cluster
        zones = {node: cluster.config(node).placement.zone for node in cluster.all_node_ids}
        if not (zone := zones[world.random_for(injection).choice([*world.in_service])]):
            return None
        lost = [node for node in zones if zones[node] == zone]
        if injection.amount == ZONE_POWER_LOSS:
            world.record_fault(injection, f"{zone} loses power")
            undos = [world.crash(node, power_loss=True) for node in lost if node in world.in_service]
        else:
            world.record_fault(injection, f"{zone} is cut off")
            links = [(node_host(a), node_host(b)) for a in zones for b in zones if (a in lost) != (b in lost)]
            undos = [world.fault_state.cut(links)]

        def count_survival() -> None:
            leaders = {cluster.leader(group) for group in world.service_groups()}
            world.coverage[ZONE_SURVIVED_KEY] += leaders.isdisjoint([None, *lost])

        return combine_undos([count_survival, *undos])


class RecoverShards(_RepeatedRequest):
    """A simulator fault that destroys two replicas of a shard, and lets the operator run `quorate shard recover`."""

    name = "shard-recovery"
    description = "two nodes are lost for good, and their shards are recovered (needs --shards and 5 nodes)"
    intervals_s = (2.0, 6.0)
    changes_membership = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return super().generate(random, context) if context.nodes >= MIN_NODES_FOR_RECOVERY else []

    def request(self, world: World, injection: Injection, random: Random) -> None:
        shard, placed = random.choice([*world.shards.placement().items()])
        nodes = [*placed]
        random.shuffle(nodes)
        # Only the objects workload, which knows what a recovery may lose, has these stores.
        stores = world.shards.invariants.replicas[shard].values()
        has_data = any(store.applied_count >= MIN_COMMANDS_FOR_RECOVERY for store in stores)
        if has_data and world.operator.begin_recovery(nodes[:2], world.shards.groups().values()):
            _NodeLoss(world, injection, random, nodes[:2], nodes[2:])


class _NodeLoss:
    """Carries out one recovery for `RecoverShards`. The operator keeps at it even after the faults have ended.

    The survivors are usually cut off first, so that they miss writes, decisions and slot moves. One node restarts
    empty at some time. The other often returns with its old data after the recovery, but clients cannot reach it.
    """

    def __init__(self, world: World, injection: Injection, random: Random, lost: list[int], others: list[int]) -> None:
        latest = world.operator.latest_members()
        assert latest is not None
        self._world = world
        self._injection = injection
        self._random = random
        self._lost = {node: latest.members[node].incarnation for node in lost if node in latest.members}
        self._returning: int | None = None
        """The node that is kept down with its old data."""
        self._reconnect_clients: Undo = lambda: None
        heal = self._cut([node_host(node) for node in lost], [node_host(node) for node in others])
        world.simulation.after(random.choice([0.0, 0.3, 2.0, 2.0, 4.0]), self._destroy, heal)

    def _cut(self, first: list[str], second: list[str]) -> Undo:
        return self._world.fault_state.cut([link for a in first for b in second for link in ((a, b), (b, a))])

    def _destroy(self, heal: Undo) -> None:
        world, random = self._world, self._random
        if world.simulation.now_s >= self._injection.at_s + self._injection.for_s:
            heal()
            world.operator.is_recovering = False
            return
        world.record_fault(self._injection, f"nodes {[*self._lost]} are lost for good")
        for node in self._lost:
            world.simulation.after(random.uniform(0, 8), world.crash(node, power_loss=True))
            for replicas in world.shards.invariants.replicas.values():
                replicas.pop(node, None)
            if self._returning is None and random.random() < 0.5:
                self._returning = node
                world.withheld.add(node)
                world.operator.record_data_loss(node)
                self._reconnect_clients = self._cut([node_host(node)], world.client_hosts())
            else:
                world.wipe(node)
        heal()
        world.simulation.after(random.uniform(0, 2), self._poll)

    def _poll(self) -> None:
        world, latest = self._world, self._world.operator.latest_members()
        if latest is not None and latest.sharding.active_recovery is None:
            members = latest.leaving | latest.members
            remaining = [n for n, lost in self._lost.items() if n in members and members[n].incarnation == lost]
            if remaining or any(world.cluster.leader(group) is None for group in world.shards.groups().values()):
                world.shards.request(partial(self._recover, remaining))
            if self._returning is not None and self._lost[self._returning] in latest.sharding.lost_incarnations:
                world.coverage["lost nodes returned"] += 1
                self._release()
            if not remaining and all(members[node].incarnation for node in self._lost if node in members):
                self._reconnect_clients()
                sets = [latest.replica_set(group) for group in world.shards.groups().values()]
                if not latest.pending_groups() and all(s and len(s.nodes) >= 3 and not s.is_changing for s in sets):
                    world.operator.is_recovering = False
                    return
        world.simulation.after(RECOVERY_POLL_S, self._poll)

    async def _recover(self, nodes: list[int], operations: ShardOperations) -> None:
        try:
            plan = await operations.recover(nodes, REVISION_BUMP)
        except ClusterChangeError as error:
            latest = self._world.operator.latest_members()
            if latest is None or "being replaced" not in str(error):
                raise
            plan = await operations.recover([*nodes, *latest.leaving], REVISION_BUMP)
        if plan.command is None:
            self._world.simulation.after(0.0, self._wipe_unless_declared_lost)

    def _wipe_unless_declared_lost(self) -> None:
        """Let the nodes resync as usual, because their replicas had moved away in time."""
        latest = self._world.operator.latest_members()
        if (
            self._returning is None
            or latest is None
            or self._lost[self._returning] in latest.sharding.lost_incarnations
        ):
            return
        self._world.wipe(self._returning)
        self._release()

    def _release(self) -> None:
        assert self._returning is not None
        self._world.withheld.remove(self._returning)
        self._world.hold_down(self._returning)()
        self._returning = None


class InterruptShardStep(_ShardFault):
    """A simulator fault that kills, pauses or isolates a leader right after a step of two-phase commit or a slot move.

    These steps are milliseconds apart, so faults whose times are fixed before the run would rarely separate them.
    """

    name = "interrupt-shard-step"
    description = "a leader is killed, paused or isolated between two steps of a commit or slot move (needs --shards)"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, DURATION_S, "", random.choice([1.0, 2.5, 5.0]))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Interrupt a step, and wait about `amount` seconds before the next."""
        return _StepInterrupter(world, injection).stop


class _StepInterrupter:
    """Carries out one injection of `InterruptShardStep`."""

    def __init__(self, world: World, injection: Injection) -> None:
        self._world = world
        self._injection = injection
        self._random = world.random_for(injection)
        self._seen_steps: dict[str, None] = {}
        self._chosen_step = Prepare.__name__
        self._armed_s = world.simulation.now_s
        self._active: dict[Undo, None] = {}
        self._late_votes: dict[bytes, tuple[int, int, Undo]] = {}
        """For each attempt whose vote is held back: the participant, the coordinator's successor, and the undo."""
        self._is_stopped = False
        world.shards.invariants.on_command.append(self._on_command)

    def stop(self) -> None:
        self._is_stopped = True
        self._world.shards.invariants.on_command.remove(self._on_command)
        for undo in [*self._active]:
            self._end(undo)

    def _on_command(self, node: int, shard: ShardId, command: Command) -> None:
        if isinstance(command, Sweep) or (isinstance(command, Commit) and command.attempt is None):
            return
        if isinstance(command, Resolve) and command.attempt_id in self._late_votes:
            self._deliver_vote(*self._late_votes.pop(command.attempt_id))
        simulation, random, step = self._world.simulation, self._random, type(command).__name__
        self._seen_steps[step] = None
        if simulation.now_s >= self._armed_s + (0.0 if step == self._chosen_step else STEP_WAIT_S):
            self._armed_s = simulation.now_s + self._injection.amount * random.uniform(0.5, 1.5)
            self._chosen_step = random.choice([*self._seen_steps, *3 * [Prepare.__name__]])
            if not (isinstance(command, Prepare) and random.random() < 0.6 and self._delay_vote(node, command)):
                simulation.after(random.choice(STEP_DELAYS_S), self._interrupt_step, node, shard, command)

    def _interrupt_step(self, node: int, shard: ShardId, command: Command) -> None:
        world, random = self._world, self._random
        group = _next_group(world, command, random)
        other = None if group is None else world.leader(group)
        victim = node if other is None or random.random() < 0.5 else other
        if self._is_stopped or not world.cluster.is_up(victim):
            return
        action, undo = _interrupt(world, victim, node if victim != node else other, random)
        if undo is not None:
            text = f"node-{victim} {action} after {type(command).__name__} on shard {shard}"
            world.record_fault(self._injection, text)
            self._end_after(random.uniform(*INTERRUPTION_S), undo)

    def _delay_vote(self, participant: int, prepare: Prepare) -> bool:
        """Hold a vote back until the coordinator's successor has aborted the attempt. Return False if there is none."""
        world = self._world
        group = _next_group(world, prepare, self._random)
        if group is None or (coordinator := world.leader(group)) is None or coordinator == participant:
            return False
        successors = [node for node in world.operator.voters(group) if node not in (participant, coordinator)]
        if not successors:
            return False
        world.record_fault(self._injection, f"node-{coordinator} stops leading, and node-{participant}'s vote is late")
        self._late_votes[prepare.attempt.id] = participant, successors[-1], self._cut(participant, coordinator)
        world.simulation.after(0.0, self._transfer_leadership, group, successors[-1])
        return True

    def _transfer_leadership(self, group: int, successor: int) -> None:
        self._world.operator.transfer_leadership(group, successor)

    def _deliver_vote(self, participant: int, successor: int, undo: Undo) -> None:
        """Let the old coordinator send its late `Commit`, and keep the successor's retry from committing first."""
        self._world.simulation.after(0.0, self._end, undo)
        self._cut(participant, successor)

    def _cut(self, sender: int, recipient: int) -> Undo:
        undo = self._world.fault_state.cut([(node_host(sender), node_host(recipient))])
        self._end_after(LATE_VOTE_S, undo)
        return undo

    def _end_after(self, delay_s: float, undo: Undo) -> None:
        self._active[undo] = None
        self._world.simulation.after(delay_s, self._end, undo)

    def _end(self, undo: Undo) -> None:
        if undo in self._active:
            del self._active[undo]
            undo()


def _next_group(world: World, command: Command, random: Random) -> int | None:
    """Return the group of a shard that takes the next step after `command`, if there is one."""
    shard_map = world.shards.shard_map()
    if shard_map is None:
        return None
    move = shard_map.next_move()
    if isinstance(command, Prepare):
        shards = [shard_map.owner(command.attempt.primary_slot)]
    elif isinstance(command, Commit):
        shards = [*command.participants]
    else:
        shards = [] if move is None else [move.source, move.target]
    groups = [shard_map.groups[shard] for shard in shards if shard in shard_map.groups]
    return random.choice(groups) if groups else None


def _interrupt(world: World, victim: int, partner: int | None, random: Random) -> tuple[str, Undo | None]:
    """Start a random fault of `victim`, and return its description. `partner` is the node that it works with."""
    host, roll = node_host(victim), random.random()
    if roll < 0.3:
        return "is killed", world.crash(victim, power_loss=random.random() < 0.5)
    if roll < 0.6:
        return "is paused", world.fault_state.pause(host)
    if roll < 0.8 and partner is not None and partner != victim:
        action, others = f"is cut off from node-{partner}", [node_host(partner)]
    else:
        action, others = "is isolated", [other for other in world.node_hosts() if other != host]
    return action, world.fault_state.cut([link for other in others for link in ((host, other), (other, host))])


SHARD_FAULTS = (Reshard(), MoveReplica(), DrainNode(), InterruptShardStep(), Backup(), RecoverShards(), ZoneLoss())
