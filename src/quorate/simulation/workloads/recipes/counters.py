"""A counter that counts exactly, and a limit that holds."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.errors import Conflict, Refused
from quorate.simulation.harness.scenario import ClientWorld
from quorate.simulation.workloads.recipes.client import Player

COUNTER: Final = "pages"
LIMITER: Final = "login"
LIMIT: Final = 4
PER_S: Final = 3.0


@dataclass(slots=True)
class Numbers:
    """What is known of them."""

    totals: dict[int, None] = field(default_factory=dict)
    """Each that an addition of 1 came to."""
    most_known: int = 0
    in_doubt: int = 0
    """Additions that may have been done, or may yet be."""
    hits: list[tuple[float, float]] = field(default_factory=list)
    """When each accepted one was asked for, and when it was answered."""


async def count(player: Player) -> None:
    numbers, world = player.arena.record(Numbers), player.world
    before = numbers.most_known
    # A program that is killed meanwhile leaves it in doubt.
    numbers.in_doubt += 1
    try:
        total = await player.client.counter(COUNTER).add()
    except Refused:
        numbers.in_doubt -= 1
        raise
    numbers.in_doubt -= 1
    if total in numbers.totals:
        world.fail("counter", f"two additions came to {total}")
    if total <= before:
        world.fail("counter", f"an addition came to {total}, which began when it was {before}")
    numbers.totals[total] = None
    numbers.most_known = max(numbers.most_known, total)
    world.coverage["counted"] += 1


async def check_counter(numbers: Numbers, world: ClientWorld, client: AsyncClient) -> None:
    value = await client.counter(COUNTER).value()
    least, most = len(numbers.totals), len(numbers.totals) + numbers.in_doubt
    if not least <= value <= most:
        world.fail("counter", f"it is {value}, and should be from {least} to {most}")


async def hit(player: Player) -> None:
    """Accepted hits that all lie within less than the time are never more than the limit."""
    numbers, world = player.arena.record(Numbers), player.world
    asked_s = world.now_s()
    if not await player.client.limiter(LIMITER, limit=LIMIT, per=PER_S).hit():
        world.coverage["hits refused"] += 1
        return
    answered_s = world.now_s()
    numbers.hits.append((asked_s, answered_s))
    for begin_s, _ in numbers.hits:
        within = [each for each in numbers.hits if begin_s <= each[0] and each[1] < begin_s + PER_S]
        if len(within) > LIMIT:
            world.fail("limiter", f"{len(within)} hits were accepted within {PER_S:g} s: {within}")
            return
    world.coverage["hits accepted"] += 1


async def transfer(player: Player) -> None:
    """Move money between two accounts: all of it, once, or nothing."""
    client, amount = player.client, player.random.randint(1, 10)
    try:
        async with client.transaction() as changes:
            left, right = await changes.get("accounts/left"), await changes.get("accounts/right")
            changes.put("accounts/left", (left.json() if left else 0) - amount)
            changes.put("accounts/right", (right.json() if right else 0) + amount)
    except Conflict:
        player.world.coverage["transactions refused"] += 1
        return
    money = sum([entry.json() async for entry in client.scan("accounts/")])
    if money:
        player.world.fail("transaction", f"there is {money} more on the accounts than was ever put there")
