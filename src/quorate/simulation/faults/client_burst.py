"""Clients that do not wait: so much may be under way to a leader when it is cut off."""

from __future__ import annotations

from random import Random

from quorate.simulation.faults.base import Setting
from quorate.simulation.harness.fault_state import End
from quorate.simulation.harness.nemesis_target import World
from quorate.simulation.harness.workload import HURRY
from quorate.simulation.runtime.plan import Injection


class Hurry:
    """The clients know from the plan when they are in a hurry."""

    name = HURRY
    about = "half of the clients write without waiting for answers"
    mild = None

    def draw(self, random: Random, setting: Setting) -> list[Injection]:
        return [setting.injection(random, self.name, (0.2, 1.0), "all")]

    def begin(self, world: World, injection: Injection) -> End | None:
        world.acted(injection, "clients do not wait for answers")
        return None
