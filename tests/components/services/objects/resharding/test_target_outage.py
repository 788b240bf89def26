"""Tests that the source of a slot move keeps its released rows through any outage of the target or the slot map."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.api import RejectReason
from quorate.services.common.quota import StorageQuota
from quorate.services.common.shard_map import SlotMove
from quorate.services.objects.execution.quota import NodeQuota, Quota
from quorate.services.objects.resharding.mover import SlotMover
from quorate.services.objects.routing.messages import CommandOutcome, SubmitCommand
from quorate.services.objects.store.commands import Commit, Release
from quorate.services.objects.store.store import ObjectsStore
from tests.support.objects.store_helpers import APPLES, NOW_MS, PEARS, apply
from tests.support.zookeeper.frontend_cluster import on_simulated_loop

MOVE = SlotMove(1, 0, 1, 0, SLOT_COUNT)


class Source:
    """The leader of the source shard, with the `RouterHost`, `ShardClient` and `ShardLocator` of its mover."""

    shard_id = 0
    group = SimpleNamespace(leadership=SimpleNamespace(term=1))

    def __init__(self, outage: str, first_failure: int) -> None:
        self.store, self.target, self.random = ObjectsStore(0), ObjectsStore(1), Random(0)
        self.store.move_size_divisor = 1 << 30  # Each row is a part of its own.
        self.quota = Quota(self.store, NodeQuota(StorageQuota(1 << 30), lambda shard: ()), self.now_ms)
        # Not even a cancellation of the reshard may abandon released slots.
        self.map = SimpleNamespace(version=0, is_cancelled=True, pending_moves=list, next_move=lambda: None)
        self.outage, self._first_failure = outage, first_failure

    def now_ms(self) -> int:
        return int(asyncio.get_running_loop().time() * 1000)

    def is_leading(self, shard: int) -> bool:
        return True

    async def submit(self, command: bytes, *_: object) -> object:
        return self.store.apply([command], NOW_MS)[0]

    async def request(self, shard: int, request: SubmitCommand) -> CommandOutcome:
        if self.outage in ("", "map") or len(self.target.objects) < self._first_failure:
            return CommandOutcome(self.target.apply([request.command], NOW_MS)[0], None, 0, 0)
        await asyncio.sleep(60 if self.outage == "silent" else 1.9)
        return CommandOutcome(None, RejectReason.DISK_FULL if self.outage == "full" else None, 0, 0)

    async def finish_slot_move(self, move: SlotMove) -> bool:
        await asyncio.sleep(30)
        self.map.version = 0 if self.outage == "map" else move.version
        return self.outage != "map"


@pytest.mark.parametrize("first_failure", [0, 1])
@pytest.mark.parametrize(("outage", "duration_s"), [("silent", 4000), ("map", 4000), ("full", 100), ("unknown", 100)])
def test_move_outlasts_an_outage(outage: str, duration_s: float, first_failure: int) -> None:
    async def scenario() -> None:
        source: Any = Source(outage, first_failure)
        apply(source.store, Commit((), ((APPLES, b"1"), (PEARS, b"2"))), Release(MOVE))
        loop = asyncio.get_running_loop()
        SlotMover(source, source, source, source, Scheduler(loop.time, loop.call_soon)).wake()
        await asyncio.sleep(duration_s)
        assert (len(source.store.objects), source.store.ownership.slot_count, source.map.version) == (2, 0, 0)
        assert source.target.ownership.owns_all == (outage == "map")
        source.outage = ""
        await asyncio.sleep(60)
        assert (len(source.store.objects), len(source.target.objects), source.map.version) == (0, 2, MOVE.version)
        assert source.target.ownership.owns_all

    on_simulated_loop(scenario)
