"""Faults that kill, power off, gracefully stop or pause nodes and clients, or restart nodes with other code."""

from __future__ import annotations

from functools import partial
from random import Random

from quorate.simulation.faults.base import Fault, FaultContext, combine_undos
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.release_operator import ReleaseOperator
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.plan import Injection

DOWNTIME_S = (0.05, 5.0)
QUICK_RESTART_S = 0.01
CLIENT_TARGET_PROBABILITY = 0.4
"""Probability that a crash targets a client, if clients can restart."""


def _format_nodes(nodes: list[int]) -> str:
    return ", ".join(f"node-{node}" for node in nodes)


def _generate_crash(random: Random, context: FaultContext, name: str) -> list[Injection]:
    is_client = context.clients_can_restart and random.random() < CLIENT_TARGET_PROBABILITY
    return [
        context.random_injection(
            random, name, DOWNTIME_S, context.random_client(random) if is_client else context.random_victims(random)
        )
    ]


def _crash_clients(world: World, injection: Injection, *, power_loss: bool) -> list[Undo]:
    undo_by_host = {host: world.crash_client(host, power_loss=power_loss) for host in world.target_clients(injection)}
    undos = {host: undo for host, undo in undo_by_host.items() if undo is not None}
    if undos:
        world.record_fault(injection, ", ".join(undos))
    return [*undos.values()]


class Crash(Fault):
    """A simulator fault that kills processes as SIGKILL does, and restarts them when it ends."""

    name = "crash"
    description = "processes are killed between event loop iterations, and restarted"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return _generate_crash(random, context, self.name)

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = [node for node in world.target_nodes(injection) if world.cluster.is_up(node)]
        if nodes:
            world.record_fault(injection, _format_nodes(nodes))
        undos = [world.crash(node) for node in nodes]
        return combine_undos(undos + _crash_clients(world, injection, power_loss=False))


class CrashDuringRead(Fault):
    """A simulator fault that kills and quickly restarts a follower each time it requests a read index."""

    name = "crash-during-read"
    description = "a node is killed and restarted whenever it has just requested a read index from its leader"
    amount_range = (0.0, 1_000.0)
    is_rare_path_only = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (1.0, 4.0), context.random_node(random), 0.02)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Kill the target within `amount` seconds after each request."""
        random, listeners = world.random_for(injection), world.observer.on_forwarded_read
        victims = world.target_nodes(injection)
        scheduled: dict[Machine, None] = {}

        def on_read_index_request(node: int) -> None:
            machine = world.cluster.machine(node)
            if node in victims and machine not in scheduled:
                scheduled[machine] = None
                world.simulation.after(random.uniform(0.0, injection.amount), crash_node, node, machine)

        def crash_node(node: int, machine: Machine) -> None:
            if machine.alive and on_read_index_request in listeners:
                world.record_fault(injection, f"node-{node}")
                world.simulation.after(QUICK_RESTART_S, world.crash(node))

        listeners.append(on_read_index_request)
        return lambda: listeners.remove(on_read_index_request)


class PowerLoss(Fault):
    """A simulator fault that powers machines off, which can lose unsynced writes, and restarts them when it ends."""

    name = "power-loss"
    description = "machines lose power, which can discard unsynced writes"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return _generate_crash(random, context, self.name)

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        if nodes:
            world.record_fault(injection, _format_nodes(nodes))
        undos = [world.crash(node, power_loss=True) for node in nodes]
        return combine_undos(undos + _crash_clients(world, injection, power_loss=True))


class PowerLossDuringIo(Fault):
    """A simulator fault that cuts the power of nodes in the middle of a sequence of disk operations."""

    name = "power-loss-during-io"
    description = "machines lose power during a disk operation"
    amount_range = (0.0, 1_000_000.0)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        operations = float(int(random.uniform(0, 5) ** 3))
        return [context.random_injection(random, self.name, (0.5, 5.0), context.random_victims(random), operations)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Cut the power after `amount` more operations. With several targets, each gets up to three extra ones."""
        random = world.random_for(injection)
        nodes = world.target_nodes(injection)
        undos = []
        for node in nodes:
            operations = int(injection.amount) + (random.randrange(4) if len(nodes) > 1 else 0)
            undo = world.cut_power_after(node, operations, partial(world.record_fault, injection, f"node-{node}"))
            if undo is not None:
                undos.append(undo)
        return combine_undos(undos)


class GracefulStop(Fault):
    """A simulator fault that stops nodes as SIGTERM does, and restarts them when it ends."""

    name = "graceful-stop"
    description = "nodes are stopped gracefully (SIGTERM) and restarted"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.3, 4.0), context.random_victims(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = [node for node in world.target_nodes(injection) if world.cluster.is_up(node)]
        if nodes:
            world.record_fault(injection, _format_nodes(nodes))
        return combine_undos([world.stop(node) for node in nodes])


class Rollout(Fault):
    """A simulator fault that deploys releases of the objects' code, with about `amount` seconds between restarts."""

    name = "rollout"
    description = "nodes restart one at a time with changed, rolled back or incompatible classes (needs objects)"
    amount_range = (0.0, 1_000.0)
    needs_target = False
    needs_objects = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (20.0, 60.0), "", random.choice([0.3, 1.0, 3.0]))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        operator = ReleaseOperator(world, world.random_for(injection), injection.amount)
        operator.poll()
        return operator.stop


class Pause(Fault):
    """A simulator fault that suspends nodes or clients as SIGSTOP does, and resumes them when it ends."""

    name = "pause"
    description = "nodes or clients are paused for a while (SIGSTOP)"

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        duration_range_s = random.choice([(0.05, 0.5), (0.3, 2.0), (1.0, 6.0)])
        if random.random() < 0.3:
            return [context.random_injection(random, self.name, (0.5, 15.0), context.random_client(random))]
        return [context.random_injection(random, self.name, duration_range_s, context.random_victims(random))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        hosts = [*map(node_host, world.target_nodes(injection)), *world.target_clients(injection)]
        undos = [undo for host in hosts if (undo := world.fault_state.pause(host)) is not None]
        if undos:
            world.record_fault(injection, ", ".join(hosts))
        return combine_undos(undos)
