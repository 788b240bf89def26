"""The `write-burst` fault, which makes half of the clients pipeline writes to a leader that may then be cut off."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import Fault, FaultContext
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.workload import WRITE_BURST
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection


class WriteBurst(Fault):
    """A simulator fault that makes half of the clients write without waiting for responses.

    The clients read the times from the plan, so injecting this fault only records it.
    """

    name = WRITE_BURST
    description = "half of the clients write without waiting for responses"
    needs_target = False
    is_rare_path_only = True

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        return [context.random_injection(random, self.name, (0.2, 1.0), "all")]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        world.record_fault(injection, "clients do not wait for responses")
        return None
