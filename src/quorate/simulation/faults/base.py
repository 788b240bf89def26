"""The `Fault` interface, and helpers that choose random targets, repeat actions and combine undo functions.

Before a run, each fault generates injections, which specify a start time, a duration, a target and an amount. During
the run, `Fault.inject` starts an injection and returns a function that undoes it.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

INTERVAL_RANGE_S = (0.001, 1_000.0)
"""The valid intervals of a fault that repeats. An interval of zero would stop virtual time from advancing."""


@dataclass(frozen=True, slots=True)
class FaultContext:
    """The simulated nodes, clients and time window from which a fault picks its random targets and times.

    All injections start and end between `begin_s` and `end_s`.
    """

    nodes: int
    clients: int
    begin_s: float
    end_s: float
    protocols: frozenset[str] = frozenset()
    """The consensus protocols that the cluster's groups use."""
    clients_can_restart: bool = False
    """Whether clients can be killed and restarted."""
    is_sharded: bool = False
    has_objects: bool = False
    has_consul: bool = False

    def random_injection(
        self, random: Random, fault: str, duration_range_s: tuple[float, float], target: str = "", amount: float = 0.0
    ) -> Injection:
        """Return an injection with a random start and duration, shortened if necessary to fit the time window."""
        for_s = min(random.uniform(*duration_range_s), self.end_s - self.begin_s)
        at_s = random.uniform(self.begin_s, self.end_s - for_s)
        return Injection(fault, at_s, for_s, target, amount)

    def random_node(self, random: Random) -> str:
        return str(random.randrange(self.nodes))

    def random_client(self, random: Random) -> str:
        """Return a random client as a target, or a node if there are no clients."""
        return f"client-{random.randrange(self.clients)}" if self.clients else self.random_node(random)

    def random_victim(self, random: Random) -> str:
        """Return a random single-node target, with a bias toward the leader."""
        return random.choice(["leader", "leader", "follower", self.random_node(random)])

    def random_victims(self, random: Random) -> str:
        """Return a random target of one or several nodes."""
        return random.choice(
            [self.random_victim(random), self.random_victim(random), self.random_victim(random), "majority", "all"]
        )


@dataclass(frozen=True, slots=True)
class FaultSequence:
    """A scripted series of simulator faults whose order and timing provoke a specific situation.

    Attributes:
        faults: Names of the faults that the sequence requires. A burst omits its other faults if they are disabled.
        duration_range_s: Range for the length of its time window. It needs at least the lower bound.
        generate: Returns the injections for a time window.
        protocol: If set, the sequence is used only when a group runs this protocol.
    """

    faults: frozenset[str]
    duration_range_s: tuple[float, float]
    generate: Callable[[Random, FaultContext], list[Injection]]
    protocol: str | None = None

    def applies_to(self, context: FaultContext) -> bool:
        return self.protocol is None or self.protocol in context.protocols


class Fault(ABC):
    """The base of a simulator fault type, which plans random injections before a run and then applies them."""

    name: str
    description: str
    """A one-line description for users."""
    background_range: tuple[float, float] | None = None
    """The range of amounts at which the fault can last for a whole run, or None if it is too disruptive."""
    amount_range: tuple[float, float] = (-math.inf, math.inf)
    """The amounts that a plan may specify. The range is much wider than that of the generated amounts."""
    needs_target: bool = True
    """False if the fault chooses its own targets."""
    needs_shards: bool = False
    """Whether the fault is generated only for plans with several shards."""
    needs_objects: bool = False
    """Whether the fault is generated only for plans with the objects workload."""
    changes_membership: bool = False
    """Whether the fault requests a membership change, or a node can afterwards only return as a new incarnation."""
    is_rare_path_only: bool = False
    """Whether the fault has little effect on its own, and is generated only by `scenarios.rare_paths`."""

    @abstractmethod
    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        """Return random injections of this fault within the time window of `context`."""

    @abstractmethod
    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Start the injection, and return a function that ends it, or None if there is nothing to undo."""


def log_uniform(random: Random, low: float, high: float) -> float:
    return math.exp(random.uniform(math.log(low), math.log(high)))


def combine_undos(undos: list[Undo]) -> Undo | None:
    """Return a function that calls all `undos` in order, or None if the list is empty."""
    if not undos:
        return None

    def undo_all() -> None:
        for undo in undos:
            undo()

    return undo_all


def repeat(world: World, random: Random, interval_s: float, action: Callable[[], None]) -> Undo:
    """Call `action` now and then every 0.5 to 1.5 times `interval_s`, until the returned function is called."""
    active = [True]

    def tick() -> None:
        if active:
            action()
            world.simulation.after(interval_s * random.uniform(0.5, 1.5), tick)

    tick()
    return active.clear
