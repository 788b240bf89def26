"""What programs hold in memory: settings, and who serves."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from quorate.simulation.workloads.recipes.client import TTLS_S, Player

DEFAULT: Final = MappingProxyType({"left": 0, "right": 0})
"""Both are always changed together."""
ARRIVAL_LIMIT_S: Final = 10.0
"""Without faults a change comes within moments."""


@dataclass(slots=True)
class Setting:
    """One configuration.  It has one writer at a time, who only makes it greater."""

    written: int = 0
    confirmed: int = 0
    is_written: bool = False
    """Somebody is at it, or was when he was killed or did not learn the outcome: then it stays as it is."""


@dataclass(slots=True)
class Settings:
    """What is known of them."""

    shops: tuple[Setting, ...] = field(default_factory=lambda: tuple(Setting() for _ in range(5)))


async def configure(player: Player) -> None:
    number = player.random.randrange(len(player.arena.record(Settings).shops))
    shop = player.arena.record(Settings).shops[number]
    if shop.is_written:
        return
    shop.is_written = True
    shop.written += 1
    written = shop.written
    config = await player.client.config(f"shop {number}", default=DEFAULT)
    await config.update(left=written, right=written)
    shop.confirmed = written
    shop.is_written = False
    player.world.coverage["settings changed"] += 1


async def read_settings(player: Player) -> None:
    """They never go back, and are never seen by halves."""
    number = player.random.randrange(len(player.arena.record(Settings).shops))
    seen = 0

    def see(now: Mapping[str, int]) -> None:
        nonlocal seen
        if now["left"] != now["right"]:
            player.world.fail("config", f"shop {number}: {dict(now)} is half a change")
        if now["left"] < seen:
            player.world.fail("config", f"shop {number} went back from {seen} to {now['left']}")
        seen = now["left"]

    config = await player.client.config(f"shop {number}", default=DEFAULT, validate=see)
    await asyncio.sleep(player.random.uniform(0.0, 2.0))
    see(config.current)


async def serve(player: Player) -> None:
    async with player.client.register("api", address=player.world.name, ttl=player.random.choice(TTLS_S)):
        await asyncio.sleep(player.random.uniform(0.0, 2.0))
    player.world.coverage["services left"] += 1


async def lend(player: Player) -> None:
    """A key that goes with its lease: one that stays is found in the end."""
    async with player.client.lease(player.random.choice(TTLS_S)) as lease:
        await player.client.put(f"lent/{player.world.name}", "here", lease=lease)
        await asyncio.sleep(player.random.uniform(0.0, 1.0))


async def see_all(player: Player) -> None:
    """Without faults, every view comes to be up to date."""
    until_s = player.world.now_s() + ARRIVAL_LIMIT_S
    async with player.client.register("api", address=player.world.name) as here, player.client.service("api") as api:
        for number, shop in enumerate(player.arena.record(Settings).shops):
            config = await player.client.config(f"shop {number}", default=DEFAULT)
            while config["left"] < shop.confirmed:
                if player.world.now_s() > until_s:
                    player.world.fail("config", f"shop {number} stays at {config['left']}, not {shop.confirmed}")
                await asyncio.sleep(0.1)
        while here.id not in [instance.id for instance in await api.instances()]:
            if player.world.now_s() > until_s:
                player.world.fail("services", f"{player.world.name} is not seen, although it serves")
            await asyncio.sleep(0.1)
