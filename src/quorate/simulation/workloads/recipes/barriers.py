"""Workload activities that check that barriers and double barriers never release a client too early."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final

from quorate.simulation.workloads.recipes.checker import Hold
from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

PARTICIPANT_COUNT: Final = 2
WAIT_TIMEOUT_S: Final = 3.0
LINGER_S: Final = 2 * max(TTL_CHOICES_S) + WAIT_TIMEOUT_S
"""How long a double barrier may still count a participant that has given up or died."""


@dataclass(slots=True)
class BarrierRound:
    """The simulated clients that are inside one round of a double barrier, and whether the round has ended."""

    inside: dict[Hold, None] = field(default_factory=dict)
    has_ended: bool = False


@dataclass(slots=True)
class BarrierState:
    """The closed barriers and double-barrier participants, which simulated clients use to detect early releases.

    A *gate* is a simple barrier.
    """

    gate_count: int = 0
    closed_gates: dict[int, None] = field(default_factory=dict)
    """The gates that are certainly closed."""
    counted_until_s: dict[int, float] = field(default_factory=dict)
    """For each attempt to enter the double barrier, the time until which it may count as a participant."""
    rounds: dict[int, BarrierRound] = field(default_factory=dict)
    """The rounds by fencing token."""


async def close_and_open_barrier(actor: RecipeActor) -> None:
    """Close a new barrier and open it after a random delay."""
    history = actor.shared.history(BarrierState)
    history.gate_count += 1
    gate = history.gate_count
    barrier = actor.client.barrier(f"gate {gate}")
    await barrier.close()
    history.closed_gates[gate] = None
    await asyncio.sleep(actor.random.uniform(0.0, 1.0))
    del history.closed_gates[gate]
    await barrier.open()


async def wait_at_barrier(actor: RecipeActor) -> None:
    """Wait at a recently closed barrier, and check that the wait does not end while it is closed."""
    closed_gates = actor.shared.history(BarrierState).closed_gates
    if closed_gates:
        gate = actor.random.choice([*closed_gates][-3:])
        await actor.client.barrier(f"gate {gate}").wait(WAIT_TIMEOUT_S)
        if gate in closed_gates:
            actor.world.fail("barrier", f"a client passed gate {gate} while it was closed")
        actor.world.coverage["barriers passed"] += 1


async def use_double_barrier(actor: RecipeActor) -> None:
    """Enter and leave a double barrier, and check that both steps wait for the other participants."""
    history, world = actor.shared.history(BarrierState), actor.world
    attempt_id = len(history.counted_until_s)
    history.counted_until_s[attempt_id] = world.now_s() + WAIT_TIMEOUT_S + LINGER_S
    try:
        barrier = actor.client.double_barrier(
            "round", count=PARTICIPANT_COUNT, ttl=actor.random.choice(TTL_CHOICES_S), timeout=WAIT_TIMEOUT_S
        )
        await barrier.enter()
        if sum(until_s > world.now_s() for until_s in history.counted_until_s.values()) < PARTICIPANT_COUNT:
            world.fail("double barrier", "a client entered without enough other participants")
        round_ = history.rounds.setdefault(barrier.token, BarrierRound())
        hold = Hold(actor, barrier, shared=True)
        if hold.is_reported_held():
            if round_.has_ended:
                world.fail("double barrier", f"a client entered round {hold.token} after others had left it")
            round_.inside[hold] = None
        await asyncio.sleep(actor.random.uniform(0.0, 0.5))
        round_.inside.pop(hold, None)
        await barrier.leave()
        if remaining := [other.holder.world.name for other in round_.inside if other.is_reported_held()]:
            world.fail("double barrier", f"round {hold.token} ended while {', '.join(remaining)} were still inside")
        round_.has_ended = True
        world.coverage["double barrier rounds completed"] += 1
    finally:
        history.counted_until_s[attempt_id] = world.now_s() + LINGER_S
