"""Workload activities for the counter, rate limiter and transaction recipes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.errors import Conflict, OutcomeUnknown, Refused
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.recipes.client import RecipeActor

COUNTER_NAME: Final = "pages"
LIMITER_NAME: Final = "login"
HITS_PER_WINDOW: Final = 4
WINDOW_S: Final = 3.0
CONTENDERS: Final = 4
CONTENDED_ADDS: Final = 12
CONTENTION_TIMEOUT_S: Final = 30.0


@dataclass(slots=True)
class CounterHistory:
    """The results of simulated clients' counter increments and rate limiter hits, recorded for checking."""

    totals: dict[int, None] = field(default_factory=dict)
    """The value that each increment returned, as an ordered set."""
    max_total: int = 0
    unknown_outcomes: int = 0
    """The number of increments that may have been applied, or may still be."""
    hits: list[tuple[float, float]] = field(default_factory=list)
    """The (request, response) times of each accepted hit."""


async def increment_counter(actor: RecipeActor) -> None:
    """Add 1 to the counter, and check that the result is unique and greater than all results known before the call."""
    history, world = actor.shared.history(CounterHistory), actor.world
    max_before = history.max_total
    # Count the increment as unknown before sending it, because this client may be killed during the call.
    history.unknown_outcomes += 1
    try:
        total = await actor.client.counter(COUNTER_NAME).add()
    except Refused:
        history.unknown_outcomes -= 1
        raise
    history.unknown_outcomes -= 1
    if total in history.totals:
        world.fail("counter", f"two increments returned the same value {total}")
    if total <= max_before:
        world.fail(
            "counter", f"an increment returned {total}, but the counter was already {max_before} when it started"
        )
    history.totals[total] = None
    history.max_total = max(history.max_total, total)
    world.coverage["counter increments"] += 1


async def check_counter(history: CounterHistory, world: ClientWorld, client: AsyncClient) -> None:
    """Check that the counter's final value includes every confirmed increment, and no more than were attempted."""
    value = await client.counter(COUNTER_NAME).value()
    minimum, maximum = len(history.totals), len(history.totals) + history.unknown_outcomes
    if not minimum <= value <= maximum:
        world.fail("counter", f"the counter is {value}, expected between {minimum} and {maximum}")
    await client.counter("contended").add()  # This finds a node that accepts writes.
    await _check_fairness(world, client._context.etcd.member)


async def _check_fairness(world: ClientWorld, server: str) -> None:
    """Check that clients which add to one counter without a pause take turns."""
    counts = [0] * CONTENDERS

    async def contend(number: int, client: AsyncClient) -> None:
        while max(counts) < CONTENDED_ADDS:
            with suppress(Refused, OutcomeUnknown):
                await client.counter("contended").add()
            counts[number] += 1
            world.progress()

    async with AsyncExitStack() as stack:
        # All use one node, because a client whose node is much slower may miss its turns.
        clients = [
            await stack.enter_async_context(AsyncClient(server, random=world.random, timeout=CONTENTION_TIMEOUT_S))
            for _ in counts
        ]
        for client in clients:
            with suppress(Refused, OutcomeUnknown):
                await client.counter("contended").add()
        await asyncio.gather(*map(contend, range(CONTENDERS), clients, strict=True))
    if min(counts) < CONTENDED_ADDS // 4:
        world.fail("counter", f"the clients of a contended counter completed {counts} calls, expected similar numbers")


async def hit_limiter(actor: RecipeActor) -> None:
    """Hit the rate limiter, and check that the accepted hits entirely within one window never exceed the limit."""
    history, world = actor.shared.history(CounterHistory), actor.world
    sent_s = world.now_s()
    if not await actor.client.limiter(LIMITER_NAME, limit=HITS_PER_WINDOW, per=WINDOW_S).hit():
        world.coverage["hits rejected"] += 1
        return
    returned_s = world.now_s()
    history.hits.append((sent_s, returned_s))
    for start_s, _ in history.hits:
        in_window = [
            interval for interval in history.hits if start_s <= interval[0] and interval[1] < start_s + WINDOW_S
        ]
        if len(in_window) > HITS_PER_WINDOW:
            world.fail("limiter", f"{len(in_window)} hits were accepted within {WINDOW_S:g} s: {in_window}")
            return
    world.coverage["hits accepted"] += 1


async def transfer(actor: RecipeActor) -> None:
    """Move money between two accounts in a transaction, and check that the balances still add up to zero.

    The withdrawal has two steps, so the second step must read the write of the first.
    """
    client, amount = actor.client, actor.random.randint(1, 10)
    try:
        async with client.transaction() as transaction:
            left, right = await transaction.get("accounts/left"), await transaction.get("accounts/right")
            transaction.put("accounts/left", (left.json() if left else 0) - amount)
            left = await transaction.get("accounts/left")
            transaction.put("accounts/left", (left.json() if left else 0) - 1)
            transaction.put("accounts/right", (right.json() if right else 0) + amount + 1)
    except Conflict:
        actor.world.coverage["transaction conflicts"] += 1
        return
    total_balance = sum([entry.json() async for entry in client.scan("accounts/")])
    if total_balance:
        actor.world.fail("transaction", f"the account balances add up to {total_balance}, expected 0")
