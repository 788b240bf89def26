"""Workload activities for the dynamic configuration, service discovery and lease recipes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

DEFAULT_CONFIG: Final = MappingProxyType({"left": 0, "right": 0})
"""Both fields are always updated together, so a difference reveals a partial update."""
PROPAGATION_TIMEOUT_S: Final = 10.0
"""Generous, because a change propagates almost immediately when there are no faults."""


@dataclass(slots=True)
class ConfigWriteRecord:
    """The latest values that simulated clients attempted and confirmed writing to one live configuration.

    It has one writer at a time, and its value only increases.
    """

    last_attempted: int = 0
    last_confirmed: int = 0
    has_writer: bool = False
    """Whether a write is in progress. If the writer is killed or the outcome is unknown, this stays true and blocks
    further writes.
    """


@dataclass(slots=True)
class ConfigHistory:
    """The write records of all live configurations that simulated clients update in a run."""

    configs: tuple[ConfigWriteRecord, ...] = field(default_factory=lambda: tuple(ConfigWriteRecord() for _ in range(5)))


async def update_config(actor: RecipeActor) -> None:
    """Increase the value of a random configuration, unless another write to it may be in progress."""
    number = actor.random.randrange(len(actor.shared.history(ConfigHistory).configs))
    state = actor.shared.history(ConfigHistory).configs[number]
    if state.has_writer:
        return
    state.has_writer = True
    state.last_attempted += 1
    value = state.last_attempted
    config = await actor.client.config(f"shop {number}", default=DEFAULT_CONFIG)
    await config.update(left=value, right=value)
    state.last_confirmed = value
    state.has_writer = False
    actor.world.coverage["config updates"] += 1


async def read_config(actor: RecipeActor) -> None:
    """Follow a configuration, and check that it never goes backwards or shows a partial update."""
    number = actor.random.randrange(len(actor.shared.history(ConfigHistory).configs))
    last_seen = 0

    def check(values: Mapping[str, int]) -> None:
        nonlocal last_seen
        if values["left"] != values["right"]:
            actor.world.fail("config", f"shop {number}: {dict(values)} is a partial update")
        if values["left"] < last_seen:
            actor.world.fail("config", f"shop {number} went back from {last_seen} to {values['left']}")
        last_seen = values["left"]

    config = await actor.client.config(f"shop {number}", default=DEFAULT_CONFIG, validate=check)
    await asyncio.sleep(actor.random.uniform(0.0, 2.0))
    check(config.current)


async def race_config_updates(actor: RecipeActor) -> None:
    """Make two concurrent updates that are valid only without each other, and check that at most one is stored."""

    def validate(values: Mapping[str, int]) -> None:
        if values["left"] and values["right"]:
            raise ValueError("only one side may be set")

    name = f"race {actor.random.randrange(1 << 60)}"
    config = await actor.client.config(name, default=DEFAULT_CONFIG, validate=validate)
    results = await asyncio.gather(config.update(left=1), config.update(right=1), return_exceptions=True)
    if len([entry async for entry in actor.client.scan(f"quorate/config/{name}/")]) > 1:
        actor.world.fail("config", f"{name}: two updates combined into invalid settings")
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, ValueError):
            raise result


async def store_invalid_setting(actor: RecipeActor) -> None:
    """Check that an invalid value neither brings a default back nor stops a later change."""

    def validate(values: Mapping[str, int]) -> None:
        if values["left"] < 0:
            raise ValueError("left is negative")

    client, name = actor.client, f"invalid {actor.random.randrange(1 << 60)}"
    running = await client.config(name, default=DEFAULT_CONFIG, validate=validate)
    unchecked = await client.config(name)
    await running.update(left=1, right=1)
    await client.put(f"quorate/config/{name}/left", actor.random.choice(("-1", "one", "NaN")))
    await unchecked.update(right=2)
    if unchecked.get("right") != 2:
        return  # A fault has delayed the watch.
    with suppress(ValueError):
        starting = await client.config(name, default=DEFAULT_CONFIG, validate=validate)
        actor.world.fail("config", f"{name}: a process started with {dict(starting)} beside an invalid value")
    if running != {"left": 1, "right": 2}:
        actor.world.fail("config", f"{name}: a running process has {dict(running)} after an invalid value")
    try:
        await running.update(right=3)
    except ValueError:
        actor.world.fail("config", f"{name}: an invalid value blocks a valid update")


async def register_service(actor: RecipeActor) -> None:
    async with actor.client.register("api", address=actor.world.name, ttl=actor.random.choice(TTL_CHOICES_S)):
        await asyncio.sleep(actor.random.uniform(0.0, 2.0))
    actor.world.coverage["services deregistered"] += 1


async def put_leased_key(actor: RecipeActor) -> None:
    """Write a key under a lease. The final check detects the key if it outlives the lease."""
    async with actor.client.lease(actor.random.choice(TTL_CHOICES_S)) as lease:
        await actor.client.put(f"lent/{actor.world.name}", "here", lease=lease)
        await asyncio.sleep(actor.random.uniform(0.0, 1.0))


async def check_views_converge(actor: RecipeActor) -> None:
    """Check that the cached configurations and service instances become current once the faults have ended."""
    deadline_s = actor.world.now_s() + PROPAGATION_TIMEOUT_S
    async with (
        actor.client.register("api", address=actor.world.name) as registration,
        actor.client.service("api") as api,
    ):
        for number, state in enumerate(actor.shared.history(ConfigHistory).configs):
            config = await actor.client.config(f"shop {number}", default=DEFAULT_CONFIG)
            while config["left"] < state.last_confirmed:
                if actor.world.now_s() > deadline_s:
                    actor.world.fail(
                        "config",
                        f"shop {number} is stuck at {config['left']}, expected at least {state.last_confirmed}",
                    )
                await asyncio.sleep(0.1)
        while registration.id not in [instance.id for instance in await api.instances()]:
            if actor.world.now_s() > deadline_s:
                actor.world.fail(
                    "services", f"{actor.world.name} is registered but missing from the service's instances"
                )
            await asyncio.sleep(0.1)
