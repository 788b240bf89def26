"""Tests that requests for `/diagnostics` cannot keep the disk busy."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from quorate.node.monitoring.diagnostics import DiagnosticsReporter


@pytest.mark.parametrize("sync_s", [0.001, 0.02, 0.1])
def test_flood_of_requests_leaves_the_disk_to_the_wal(sync_s: float) -> None:
    idle_s, syncs = 0.0, list[float]()
    environment = Mock(wall_ms=lambda: 0, clock=lambda: idle_s + sum(syncs))
    environment.disk.free_bytes = lambda: 0
    environment.disk.open.return_value.sync = lambda: syncs.append(sync_s)
    diagnostics = DiagnosticsReporter(environment, list)

    async def flood() -> None:
        nonlocal idle_s
        for _ in range(200):
            await asyncio.gather(diagnostics.respond(None), diagnostics.respond(None))
            idle_s += 0.1

    asyncio.run(flood())
    assert len(syncs) > 10 and sum(syncs) < 0.15 * environment.clock()
