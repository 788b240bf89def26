"""Barriers: who waits for whom."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Final

from quorate.simulation.workloads.recipes.checker import Hold
from quorate.simulation.workloads.recipes.client import TTLS_S, Player

COUNT: Final = 2
LIMIT_S: Final = 3.0
MOURNED_S: Final = 2 * max(TTLS_S) + LIMIT_S
"""Who gave up or died may be counted so much longer."""


@dataclass(slots=True)
class Round:
    """Of a double barrier."""

    inside: dict[Hold, None] = field(default_factory=dict)
    is_over: bool = False


@dataclass(slots=True)
class Meetings:
    """What is known of them."""

    gates: int = 0
    closed: dict[int, None] = field(default_factory=dict)
    """Gates that are certainly closed."""
    present: dict[int, float] = field(default_factory=dict)
    """Those who have wanted to enter the double barrier, and how long they may be counted."""
    rounds: dict[int, Round] = field(default_factory=dict)
    """By token."""


async def keep_gate(player: Player) -> None:
    """Close a gate, and open it after a while."""
    meetings = player.arena.record(Meetings)
    meetings.gates += 1
    gate = meetings.gates
    barrier = player.client.barrier(f"gate {gate}")
    await barrier.close()
    meetings.closed[gate] = None
    await asyncio.sleep(player.random.uniform(0.0, 1.0))
    del meetings.closed[gate]
    await barrier.open()


async def pass_gate(player: Player) -> None:
    closed = player.arena.record(Meetings).closed
    if closed:
        gate = player.random.choice([*closed][-3:])
        await player.client.barrier(f"gate {gate}").wait(LIMIT_S)
        if gate in closed:
            player.world.fail("barrier", f"somebody has passed gate {gate}, which is closed")
        player.world.coverage["gates passed"] += 1


async def meet(player: Player) -> None:
    """Enter and leave a double barrier together with others."""
    meetings, world = player.arena.record(Meetings), player.world
    key = len(meetings.present)
    meetings.present[key] = world.now_s() + LIMIT_S + MOURNED_S
    try:
        barrier = player.client.double_barrier("round", count=COUNT, ttl=player.random.choice(TTLS_S), timeout=LIMIT_S)
        await barrier.enter()
        if sum(until_s > world.now_s() for until_s in meetings.present.values()) < COUNT:
            world.fail("double barrier", "somebody has entered alone")
        round_ = meetings.rounds.setdefault(barrier.token, Round())
        hold = Hold(player, barrier, shared=True)
        if hold.is_believed():
            if round_.is_over:
                world.fail("double barrier", f"round {hold.token} was entered when others had left it")
            round_.inside[hold] = None
        await asyncio.sleep(player.random.uniform(0.0, 0.5))
        round_.inside.pop(hold, None)
        await barrier.leave()
        if left := [other.holder.world.name for other in round_.inside if other.is_believed()]:
            world.fail("double barrier", f"round {hold.token} has ended, and {', '.join(left)} are in it")
        round_.is_over = True
        world.coverage["rounds left"] += 1
    finally:
        meetings.present[key] = world.now_s() + MOURNED_S
