"""The parts that the ZooKeeper and etcd workloads share: the recorder, the pacing of clients and their choice of work.

A client of either workload repeatedly picks an *activity*, which is a coroutine function that makes a few requests. It
records them in a history that is specific to the API, and that the API's checker examines after the run.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from random import Random
from typing import Final

from quorate.simulation.harness.workload import WRITE_BURST, ClientWorld, Workload
from quorate.simulation.runtime.violation import Violation

KEY_COUNT: Final = 5
"""The number of registers, and also of the keys that are created and deleted repeatedly."""


class Recorder[HistoryT]:
    """Collects the history, coverage counters and violations of all simulated clients of one service."""

    def __init__(self, workload: Workload, history: HistoryT) -> None:
        self.history = history
        self.coverage = workload.coverage
        self.trace = workload.simulation.trace
        """None unless the run is traced."""
        self.violations: list[Violation] = []
        """Violations that the clients detected themselves during the run, such as a missed deadline."""
        self.connection_count = 0
        """The total for all clients, used to assign connection ids."""
        self._simulation = workload.simulation
        self._highest_tokens: dict[str | bytes, int] = {}

    def now_s(self) -> float:
        """Return the true time."""
        return self._simulation.now_s

    def note(self, client: str, kind: str, text: str) -> None:
        """Add an event to the trace, if there is one. `kind` is "invoke", "return" or "watch"."""
        if self.trace is not None:
            self.trace.note(client, self.now_s(), kind, text)

    def report_violation(self, check: str, text: str, client: str = "") -> None:
        self.violations.append(Violation(check, text, client, self.now_s()))

    def use_fenced_resource(self, lock: str | bytes, token: int) -> bool:
        """Access the resource that `lock` protects, which rejects a fencing token below the highest that it saw."""
        accepted = token >= self._highest_tokens.get(lock, 0)
        if accepted:
            self._highest_tokens[lock] = token
        self.coverage["fenced uses accepted" if accepted else "fenced uses rejected"] += 1
        return accepted


class ActivityClient(ABC):
    """Base class of the simulated client that is passed to each activity, with its random generator and rate limit."""

    call_cost = 1
    """The number of the plan's operations for which one request counts in the rate limit."""

    def __init__(self, workload: Workload, world: ClientWorld) -> None:
        plan = self._plan = workload.plan
        self.number = world.number
        self.name = world.name
        self.random = Random(f"{plan.seed}/{self.name}")
        self._workload = workload
        self._position = world.number // workload.assigned_numbers.step
        """The client's position among the clients of its service."""
        self._write_bursts = [injection for injection in plan.injections if injection.fault == WRITE_BURST]
        self._value_count = 0
        self._next_at_s = 0.0
        self._throttled_calls = 0

    @abstractmethod
    def call_count(self) -> int:
        """Return the number of requests that the client has sent."""

    def should_continue(self) -> bool:
        limit = self._plan.max_operations
        return not self._workload.stopping and (limit is None or self.call_count() < limit)

    async def throttle(self) -> None:
        """Sleep long enough for the calls made since the last invocation to stay within the target rate."""
        now_s = asyncio.get_running_loop().time()
        calls, interval_s = self.call_count(), self.call_cost * self._plan.clients / self._plan.operations_per_s
        delay_s = max(calls - self._throttled_calls, 1) * interval_s * self.random.uniform(0.5, 1.5)
        self._throttled_calls = calls
        # After a stall, catch up on at most one second of missed calls.
        self._next_at_s = max(self._next_at_s + delay_s, now_s - 1.0)
        if self._next_at_s > now_s:
            await asyncio.sleep(min(self._next_at_s - now_s, 2 * delay_s))

    def is_in_write_burst(self) -> bool:
        """Return whether the client should write without waiting for responses. Half of the clients take part."""
        now_s = self._workload.simulation.now_s
        return self._position % 2 == 1 and any(
            burst.at_s <= now_s < burst.at_s + burst.for_s for burst in self._write_bursts
        )

    def activity_weights[ActivityT](
        self, base: Mapping[ActivityT, float], roles: Sequence[Mapping[ActivityT, float]]
    ) -> dict[ActivityT, float]:
        """Add the weights of this client's role to `base`. Roles are assigned round-robin, so that all occur often."""
        role = roles[(self._position + self._plan.seed) % len(roles)]
        return {activity: weight + role.get(activity, 0.0) for activity, weight in base.items()}

    def choose[ActivityT](self, weights: Mapping[ActivityT, float]) -> ActivityT:
        return self.random.choices(list(weights), list(weights.values()))[0]

    def new_text(self) -> str:
        """Return a string that is unique within the run."""
        self._value_count += 1
        return f"{self.name}.{self._value_count}"
