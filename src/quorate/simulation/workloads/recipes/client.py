"""One program's life: several tasks that share a client, each with one activity after another."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias, TypeVar, cast

from quorate.client.async_client import AsyncClient
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.simulation.harness.scenario import ClientWorld
from quorate.simulation.workloads.recipes.checker import Holder, Resource

R = TypeVar("R")
TASKS: Final = 2
"""Of each program."""
TTLS_S: Final = (1.0, 2.0, 3.0)
"""Shorter than many faults."""
CALL_LIMIT_S: Final = 3.0
LIVES_S: Final = (5.0, 60.0)
"""After so long a program closes its client and makes another one."""


@dataclass(slots=True)
class Arena:
    """What all programs of a run share outside of the cluster."""

    pause_s: float
    """Between two activities of a task, more or less."""
    players: int
    ended: dict[int, None] = field(default_factory=dict)
    """Programs that have done all they wanted."""
    _records: dict[object, Any] = field(default_factory=dict)
    _resources: dict[str, Resource] = field(default_factory=dict)

    def record(self, kind: Callable[[], R]) -> R:
        """What is known of one kind of things; it is made empty when it is first asked for."""
        if kind not in self._records:
            self._records[kind] = kind()
        return cast(R, self._records[kind])

    def resource(self, name: str, capacity: int = 1) -> Resource:
        if name not in self._resources:
            self._resources[name] = Resource(name, capacity)
        return self._resources[name]


class Player(Holder):
    """What activities have: a client, and the world around it."""

    def __init__(self, arena: Arena, world: ClientWorld, client: AsyncClient) -> None:
        super().__init__(world)
        self.arena = arena
        self.random = world.random
        self.client = client

    def limits(self, timeouts_s: Sequence[float | None]) -> dict[str, float | None]:
        """Of something that is held."""
        return {"ttl": self.random.choice(TTLS_S), "timeout": self.random.choice(timeouts_s)}

    async def play(self, activities: Sequence[Activity]) -> None:
        """Until the run stops, or this client's time is over."""
        until_s = self.world.now_s() + self.random.uniform(*LIVES_S)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(TASKS):
                tasks.create_task(self._play(activities, until_s))

    async def _play(self, activities: Sequence[Activity], until_s: float) -> None:
        while not self.world.stopping and self.world.now_s() < until_s:
            try:
                await self.random.choice(activities)(self)
            except Refused:
                self.world.coverage["refused"] += 1
            except OutcomeUnknown:
                self.world.coverage["unknown outcomes"] += 1
            except LockLost:
                self.world.coverage["holds lost"] += 1
            else:
                self.world.progress()
            await asyncio.sleep(self.arena.pause_s * self.random.uniform(0.5, 1.5))


Activity: TypeAlias = Callable[[Player], Awaitable[None]]
