"""Repeats the network and script checks for which this node is responsible, and reports their outcomes.

Each check has one task. Its first probe starts at a random point of the interval, so that checks which were registered
together, or resumed after a restart, spread their load. An outcome is compared with the replicated row rather than with
the previous outcome, so the next probe repairs a write that was lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from quorate.common.runtime.random_source import RandomSource
from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.security.outbound_policy import OutboundPolicy
from quorate.services.consul.agent.probes import HttpProbe, Outcome, Probe, TcpProbe, UdpProbe, run_probe
from quorate.services.consul.agent.resolver import Resolver
from quorate.services.consul.agent.scripts import run_script
from quorate.services.consul.store.catalog_rows import CRITICAL, WARNING, CheckDefinition

MIN_INTERVAL_MS: Final = 1_000
DEFAULT_TIMEOUT_S: Final = 10.0
MAX_TIMEOUT_S: Final = 60.0
"""Otherwise the unresponsive targets of a few services could occupy all slots indefinitely."""
MAX_CONCURRENT_PROBES: Final = 512
"""Bounds the file descriptors that unresponsive targets can occupy. A probe's timeout starts when it gets its turn."""
MAX_CONCURRENT_PROBES_PER_SERVICE: Final = 192
"""Otherwise the unresponsive targets of one service could keep the checks of all others from running."""
BATCH_MS: Final = 250
"""Probes start in batches, which share event loop iterations and find the processor's caches warm."""
PROBE_WORK: Final = 300


class Prober:
    """Runs probes periodically, and passes each outcome to `report` together with the key of the check's row."""

    def __init__(
        self,
        report: Callable[[bytes, Outcome], Awaitable[None]],
        policy: Callable[[], OutboundPolicy],
        scheduler: Scheduler,
        random: RandomSource,
        *,
        runs_scripts: bool,
    ) -> None:
        self.probe_count = 0
        self._report = report
        self._runs_scripts = runs_scripts
        self._resolver = Resolver(policy)
        self._scheduler = scheduler
        self._random = random
        self._tasks: dict[bytes, tuple[CheckDefinition, asyncio.Task[None]]] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_PROBES)
        self._service_slots: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def __len__(self) -> int:
        return len(self._tasks)

    def set(self, key: bytes, definition: CheckDefinition | None, service: str = "") -> None:
        """Start, replace or (with None) stop the probes of a check. An unchanged definition keeps its schedule."""
        if (current := self._tasks.get(key)) is not None:
            if current[0] == definition:
                return
            del self._tasks[key]
            current[1].cancel()
        if definition is not None:
            slots = self._service_slots.setdefault(service, asyncio.Semaphore(MAX_CONCURRENT_PROBES_PER_SERVICE))
            task = asyncio.get_running_loop().create_task(self._repeat(key, definition, slots))
            self._tasks[key] = (definition, task)

    def clear(self) -> None:
        for key in [*self._tasks]:
            self.set(key, None)

    async def _repeat(self, key: bytes, definition: CheckDefinition, service_slots: asyncio.Semaphore) -> None:
        probe = _probe_of(definition)
        interval_ms = max(definition.interval_ns // 1_000_000, MIN_INTERVAL_MS)
        timeout_s = min(definition.timeout_ns / 1e9, MAX_TIMEOUT_S) if definition.timeout_ns > 0 else DEFAULT_TIMEOUT_S
        pace = partial(self._scheduler.turn, Priority.BULK, service_slots)  # The services take turns.
        successes = failures = 0
        await _sleep(self._random.randrange(0, interval_ms))
        while True:
            async with service_slots, self._slots:
                if not self._scheduler.has_time(PROBE_WORK):  # After a stall, many probes are due together.
                    await self._scheduler.turn(Priority.BULK, self, PROBE_WORK)
                if not definition.args:
                    outcome = await run_probe(probe, timeout_s, self._resolver, pace)
                elif self._runs_scripts:
                    outcome = await run_script(definition)
                else:  # The API refuses scripts, but a restored snapshot can hold any row.
                    outcome = Outcome(CRITICAL, "Scripts are disabled on this agent")
            self.probe_count += 1
            if outcome is not None:
                successes, failures = (0, failures + 1) if outcome.status == CRITICAL else (successes + 1, 0)
                if (status := _damped_status(definition, outcome.status, successes, failures)) is not None:
                    await self._report(key, Outcome(status, outcome.output))
            await _sleep(interval_ms)


async def _sleep(duration_ms: int) -> None:
    """Sleep until the multiple of `BATCH_MS` that is nearest to the end of the duration."""
    now_ms = asyncio.get_running_loop().time() * 1000
    await asyncio.sleep((round((now_ms + duration_ms) / BATCH_MS) * BATCH_MS - now_ms) / 1000)


def _damped_status(definition: CheckDefinition, status: str, successes: int, failures: int) -> str | None:
    """Return the status to report after so many consecutive successes or failures, or None to keep the current one."""
    if successes:
        return status if successes >= definition.success_before_passing else None
    if failures >= definition.failures_before_critical:
        return CRITICAL
    return WARNING if 0 < definition.failures_before_warning <= failures else None


def _probe_of(definition: CheckDefinition) -> Probe:
    if definition.type == "udp":
        return UdpProbe(definition.udp)
    if not definition.http:
        use_tls = {"grpc": definition.grpc_use_tls, "h2ping": definition.h2ping_use_tls}.get(
            definition.type, definition.tcp_use_tls
        )
        return TcpProbe(
            definition.target, definition.type, use_tls, definition.tls_skip_verify, definition.tls_server_name
        )
    return HttpProbe(
        definition.http,
        definition.method or "GET",
        definition.header or {},
        definition.body.encode(),
        definition.tls_skip_verify,
        definition.tls_server_name,
        not definition.disable_redirects,
    )
