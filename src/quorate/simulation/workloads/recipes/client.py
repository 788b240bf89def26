"""Shared and per-client state of the recipes workload, and the loop that runs random activities."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias, cast

from quorate.client.async_client import AsyncClient
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.recipes.checker import FencedResource, Holder

TASKS_PER_CLIENT: Final = 2
TTL_CHOICES_S: Final = (1.0, 2.0, 3.0)
"""These are shorter than many faults, so that sessions expire."""
CALL_TIMEOUT_S: Final = 3.0
LIFETIME_RANGE_S: Final = (5.0, 60.0)
"""How long an `AsyncClient` is used before it is closed and replaced."""


@dataclass(slots=True)
class SharedState:
    """The histories and fenced resources that all simulated clients of the recipes workload share."""

    pause_s: float
    """The average delay between two activities of a task."""
    client_count: int
    finished_clients: dict[int, None] = field(default_factory=dict)
    """The clients that have completed all their work."""
    is_queue_checked: bool = False
    """Whether the final inspection has finished with the queue."""
    _histories: dict[object, Any] = field(default_factory=dict)
    _resources: dict[str, FencedResource] = field(default_factory=dict)

    def history[R](self, factory: Callable[[], R]) -> R:
        """Return the run's single instance of a history class, creating it on first use."""
        if factory not in self._histories:
            self._histories[factory] = factory()
        return cast(R, self._histories[factory])

    def resource(self, name: str, capacity: int = 1) -> FencedResource:
        if name not in self._resources:
            self._resources[name] = FencedResource(name, capacity)
        return self._resources[name]


class RecipeActor(Holder):
    """A simulated application that runs random recipe activities in several tasks on one `AsyncClient`."""

    def __init__(self, shared: SharedState, world: ClientWorld, client: AsyncClient) -> None:
        super().__init__(world)
        self.shared = shared
        self.random = world.random
        self.client = client

    def random_ttl_and_timeout(self, timeouts_s: Sequence[float | None]) -> dict[str, float | None]:
        """Return random `ttl` and `timeout` keyword arguments for a lock or a similar recipe."""
        return {"ttl": self.random.choice(TTL_CHOICES_S), "timeout": self.random.choice(timeouts_s)}

    async def run(self, activities: Sequence[Activity]) -> None:
        """Run random activities until the workload stops or this client's lifetime ends."""
        deadline_s = self.world.now_s() + self.random.uniform(*LIFETIME_RANGE_S)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(TASKS_PER_CLIENT):
                tasks.create_task(self._run_activities(activities, deadline_s))

    async def _run_activities(self, activities: Sequence[Activity], deadline_s: float) -> None:
        while not self.world.stopping and self.world.now_s() < deadline_s:
            try:
                await self.random.choice(activities)(self)
            except Refused:
                self.world.coverage["requests rejected"] += 1
            except OutcomeUnknown:
                self.world.coverage["unknown outcomes"] += 1
            except LockLost:
                self.world.coverage["locks lost"] += 1
            else:
                self.world.progress()
            await asyncio.sleep(self.shared.pause_s * self.random.uniform(0.5, 1.5))


Activity: TypeAlias = Callable[[RecipeActor], Awaitable[None]]
