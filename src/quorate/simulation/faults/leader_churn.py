"""The `leader-churn` fault, which deposes each leader shortly after its election.

Logs diverge across several terms only if leaderships are short. Figure 8 of the Raft paper needs four leaders, none of
which commits anything. Faults whose times are fixed before the run cannot follow elections that closely.
"""

from __future__ import annotations

import math
from collections import deque
from random import Random

from quorate.consensus.api.replica import Role
from quorate.simulation.faults.base import Fault, FaultContext, repeat
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.plan import Injection

POLL_INTERVAL_S = 0.01


class LeaderChurn(Fault):
    """A simulator fault that isolates, pauses or kills each new leader shortly after it is elected."""

    name = "leader-churn"
    description = "each new leader is soon isolated, paused or killed, and returns when a successor is deposed"
    amount_range = (0.0, 1_000.0)
    needs_target = False

    def generate(self, random: Random, context: FaultContext) -> list[Injection]:
        max_tenure_s = math.exp(random.uniform(math.log(0.005), math.log(0.5)))
        return [context.random_injection(random, self.name, (1.0, 5.0), "", max_tenure_s)]

    def inject(self, world: World, injection: Injection) -> Undo | None:
        """Depose each new leader within `amount` seconds."""
        if _max_deposed(world) == 0:
            return None
        random, group_id = world.random_for(injection), world.target_group(injection)
        deposed: deque[Undo] = deque()
        latest_term = [0]
        active = [True]

        def poll() -> None:
            term, node = _latest_leader(world, group_id)
            if term > latest_term[0]:
                latest_term[0] = term
                world.simulation.after(random.uniform(0.0, injection.amount), depose_leader, node)

        def depose_leader(node: int) -> None:
            if not active:
                return
            # Restore an earlier leader at the same moment, so that a majority remains to elect the next one.
            while deposed and len(deposed) >= _max_deposed(world):
                deposed.popleft()()
            deposed.append(_depose(world, injection, random, node))

        stop_polling = repeat(world, random, POLL_INTERVAL_S, poll)

        def undo() -> None:
            stop_polling()
            active.clear()
            while deposed:
                deposed.popleft()()

        return undo


def _max_deposed(world: World) -> int:
    """Return the size of the largest minority, which is how many nodes may be deposed at once."""
    return (len(world.in_service) - 1) // 2


def _latest_leader(world: World, group_id: int) -> tuple[int, int]:
    """Return the highest term in which a node considers itself the leader, and that node.

    The term is 0 if there is none.
    """
    latest = (0, 0)
    for node in world.cluster.nodes:
        # This runs every few milliseconds. Building each node's full status would take a quarter of the run time.
        group = world.cluster.group(node, group_id)
        if group is not None and group.leadership.role is Role.LEADER:
            latest = max(latest, (group.leadership.term, node))
    return latest


def _depose(world: World, injection: Injection, random: Random, node: int) -> Undo:
    method = random.choice(["cut", "cut", "pause", "crash", "power-loss"])
    world.record_fault(injection, f"{method} of node-{node}")
    host = node_host(node)
    if method == "cut":
        others = [other for other in world.node_hosts() if other != host]
        return world.fault_state.cut([link for other in others for link in ((host, other), (other, host))])
    if method == "pause":
        undo = world.fault_state.pause(host)
        if undo is not None:
            return undo
    return world.crash(node, power_loss=method == "power-loss")
