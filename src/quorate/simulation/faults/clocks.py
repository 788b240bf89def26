"""Faults that make clocks drift or make wall clocks jump."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import Fault, FaultContext, combine_undos
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection


class ClockDrift(Fault):
    """A simulator fault that makes each target's clocks run fast or slow, by a fraction of up to `amount`."""

    name = "clock-skew"
    description = "clocks run up to two percent fast or slow, each at its own rate"
    background_range = (0.002, 0.02)
    amount_range = (0.0, 0.5)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        target = random.choice(["all", "all", context.random_victim(random)])
        if context.clients_can_restart:
            target = ",".join([target, *(f"client-{client}" for client in range(context.clients))])
        return [context.random_injection(random, self.name, (1.0, 8.0), target, random.uniform(0.005, 0.02))]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        random = world.random_for(injection)
        hosts = [*map(node_host, sorted(world.target_nodes(injection))), *world.target_clients(injection)]
        rates = {host: 1 + random.uniform(-injection.amount, injection.amount) for host in hosts}
        world.record_fault(injection, ", ".join(f"{host} at {rate:.4f}" for host, rate in rates.items()))
        return combine_undos([world.fault_state.skew_clock(host, rate) for host, rate in rates.items()])


class ClockJump(Fault):
    """A simulator fault that moves the target nodes' wall clocks forward or backward by `amount` milliseconds."""

    name = "clock-jump"
    description = "wall clocks jump forward or backward, by milliseconds to hours"
    amount_range = (-1e10, 1e10)

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        offset_ms = random.choice([-1, 1]) * float(int(10 ** random.uniform(1, 7)))
        return [context.random_injection(random, self.name, (0.5, 8.0), context.random_victims(random), offset_ms)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        nodes = world.target_nodes(injection)
        world.record_fault(injection, f"{injection.amount:+.0f} ms on {nodes}")
        return combine_undos([world.fault_state.jump_clock(node_host(node), injection.amount) for node in nodes])
