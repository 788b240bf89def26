"""Recipes as a campaign of the simulator (`quorate.simulation.harness.api.CampaignService`)."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.simulation.harness.api import WatchedService
from quorate.simulation.harness.scenario import ClientWorld, Scenario, ScenarioUnderTest, ScenarioWorkload
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.recipes import barriers, config_discovery, counters, locks, maintenance, queues
from quorate.simulation.workloads.recipes.client import CALL_LIMIT_S, Activity, Arena, Player

INSPECTION_CALL_LIMIT_S: Final = 15.0
"""The final inspection must not time out. A node whose disk stays slow can take several seconds to serve a read."""
LOOK_S: Final = 0.1
LONGEST_LEASE_S: Final = 20.0
"""With a moment more.  What the recipes choose themselves is 10 s."""


ACTIVITIES: Final[tuple[Activity, ...]] = (
    *(locks.hold,) * 6,
    *(locks.read_ledger, locks.watch_ledger),
    locks.observe,
    maintenance.evict,
    maintenance.compact,
    maintenance.unlock,
    *(queues.put, queues.work) * 3,
    *(counters.count, counters.hit) * 2,
    counters.transfer,
    *(barriers.keep_gate, barriers.pass_gate, barriers.meet, barriers.meet),
    *(config_discovery.configure, config_discovery.read_settings, config_discovery.serve, config_discovery.lend),
)


async def live(arena: Arena, world: ClientWorld) -> None:
    """One client after another, until the run stops."""
    while world.number not in arena.ended:
        async with _client(world) as client:
            player = Player(arena, world, client)
            await player.play(ACTIVITIES)
            if world.stopping:
                await _insist(player)
                arena.ended[world.number] = None
                # Whoever left something in others' way must still be there, else it would go with his session.
                while len(arena.ended) < arena.players:
                    world.progress()
                    await asyncio.sleep(LOOK_S)


def _client(world: ClientWorld, timeout_s: float = CALL_LIMIT_S) -> AsyncClient:
    return AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock, timeout=timeout_s)


async def _insist(player: Player) -> None:
    """All faults are over: now everything must be possible."""
    while True:
        try:
            await locks.take_in_turn(player)
            await config_discovery.see_all(player)
        except (Refused, OutcomeUnknown, LockLost):
            await asyncio.sleep(LOOK_S)
        else:
            return


async def inspect(arena: Arena, world: ClientWorld) -> None:
    """Nothing may be left of programs that are gone, a little after their leases have run out."""
    async with _client(world, INSPECTION_CALL_LIMIT_S) as client:
        until_s = world.now_s() + LONGEST_LEASE_S
        while left := [entry.key async for entry in client.scan() if entry.lease]:
            if world.now_s() > until_s:
                world.fail("leftovers", f"all clients are gone, and these keys are left: {', '.join(left)}")
                return
            await asyncio.sleep(LOOK_S)
        await queues.finish(arena.record(queues.Jobs), world, client)
        await counters.check_counter(arena.record(counters.Numbers), world, client)


class RecipesUnderTest:
    """`quorate.AsyncClient` and its recipes, on nodes that serve etcd's API."""

    name = "recipes"
    clients_return = True
    clients_hurry = False
    required_coverage: tuple[str, ...] = (
        *("printer held", "throne held", "gpus held", "table held", "holds lost", "holds given up", "sessions evicted"),
        *("compactions", "locks released by an operator"),
        *(
            "fenced writes taken",
            "fenced writes refused",
            "leaders observed",
            "changes watched",
            "gates passed",
            "rounds left",
        ),
        *("jobs put", "jobs done", "jobs failed", "dead letters", "counted", "hits accepted", "hits refused"),
        *("settings changed", "services left", "transactions refused", "clients crashed", "unknown outcomes"),
    )

    def __init__(self, served: WatchedService) -> None:
        self._served = served
        self.service, self.look = served.service, served.look
        self.position, self.describe = served.position, served.describe

    def workload(self, simulation: Simulation, servers: list[str], plan: Plan) -> ScenarioWorkload:
        players = plan.clients if plan.client_numbers is None else len(plan.client_numbers)
        arena = Arena(pause_s=plan.clients / plan.operations_per_s, players=players)
        scenario = Scenario(partial(live, arena), partial(inspect, arena))
        return ScenarioUnderTest(scenario, self._served).workload(simulation, servers, plan)
