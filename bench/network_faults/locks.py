"""Counts the locks that holders in a healthy zone lose when the leader's zone goes silent.

Every lock also has a waiter, and a few locks have their holder in the lost zone. Those must pass to their waiters, but
only after the holder was told. All holders run in this process, so it sees whether a lock ever has two.
"""

from __future__ import annotations

import asyncio
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import msgspec

import quorate
from harness.cluster import BenchmarkError
from network_faults.systems import ETCD_PORT, LEADER_ZONE, System

HEALTHY_HOLDERS, CUT_OFF_HOLDERS = 40, 3
RENEWAL_INTERVAL_S = 10 / 3
"""The holders start evenly over this time, so that the fault finds one at each point between two renewals."""
MIN_FAULT_S = 12.0
"""Longer than a lock's default TTL."""
TIMEOUT_S = 60.0


class ZoneLossResult(msgspec.Struct, frozen=True):
    """The fate of the locks during one loss of the leader's zone."""

    held: int
    lost: int
    """The number of locks whose holder in the healthy zone got `LockLost`."""
    overlaps: int
    """The number of times that a client acquired a lock while another was still in its critical section."""


async def _wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline_s:
            raise BenchmarkError(f"timed out after {TIMEOUT_S:g} s waiting until {description}")
        await asyncio.sleep(0.2)


class Holders:
    """Holds locks from any thread until `stop`, and records what happens to them."""

    def __init__(self, urls: str) -> None:
        self._urls = urls
        self._mutex = threading.Lock()
        self._inside: Counter[str] = Counter()
        self._is_stopping = False
        self.acquisitions: Counter[str] = Counter()
        self.lost: set[str] = set()
        self.overlaps = 0

    def stop(self) -> None:
        self._is_stopping = True

    async def hold_all(self, names: Sequence[str]) -> None:
        """Acquire each lock with its own client."""

        async def connect_and_hold(number: int, name: str) -> None:
            await asyncio.sleep(RENEWAL_INTERVAL_S * number / len(names))
            async with quorate.AsyncClient(self._urls) as client:
                await self._hold(client, name)

        await asyncio.gather(*(connect_and_hold(number, name) for number, name in enumerate(names)))

    async def wait_for_all(self, names: Sequence[str]) -> None:
        """Queue for all locks with one client."""
        async with quorate.AsyncClient(self._urls) as client:
            await asyncio.gather(*(self._hold(client, name) for name in names))

    async def _hold(self, client: quorate.AsyncClient, name: str) -> None:
        try:
            async with client.lock(name):
                with self._mutex:
                    self.overlaps += self._inside[name]
                    self._inside[name] += 1
                    self.acquisitions[name] += 1
                try:
                    await _wait_until(lambda: self._is_stopping, "the fault ends")
                finally:
                    with self._mutex:
                        self._inside[name] -= 1
        except quorate.LockLost:
            self.lost.add(name)


async def measure_zone_loss(system: System) -> ZoneLossResult:
    """Acquire the locks, and silence the leader's zone until the locks held in that zone have new holders."""
    await asyncio.to_thread(system.recover)
    names = [uuid.uuid4().hex for _ in range(HEALTHY_HOLDERS + CUT_OFF_HOLDERS)]
    healthy, cut_off = names[:HEALTHY_HOLDERS], names[HEALTHY_HOLDERS:]
    holders = Holders(system.urls(ETCD_PORT))
    with ThreadPoolExecutor(1, initializer=system.leader_zone_client.enter) as leader_zone:
        tasks = [
            asyncio.create_task(holders.hold_all(healthy)),
            asyncio.wrap_future(leader_zone.submit(asyncio.run, holders.hold_all(cut_off))),
        ]
        try:
            await _wait_until(lambda: len(holders.acquisitions) == len(names), "all locks are held")
            tasks.append(asyncio.create_task(holders.wait_for_all(names)))
            await asyncio.to_thread(system.recover)  # The leader may have moved meanwhile.
            system.network.isolate_zone(LEADER_ZONE)
            await asyncio.sleep(MIN_FAULT_S)
            await _wait_until(
                lambda: all(holders.acquisitions[name] > 1 for name in cut_off), "the lost zone's locks have moved"
            )
        finally:
            system.network.heal()
            holders.stop()
        await asyncio.gather(*tasks)
    return ZoneLossResult(held=len(healthy), lost=len(holders.lost.intersection(healthy)), overlaps=holders.overlaps)


def format_zone_losses(name: str, results: Sequence[ZoneLossResult]) -> str:
    lost, held = sum(result.lost for result in results), sum(result.held for result in results)
    overlaps = sum(result.overlaps for result in results)
    return f"{name}: {len(results)} zone losses, {lost} of {held} locks lost, {overlaps} with two holders"
