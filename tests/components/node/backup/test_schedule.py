"""Tests that only the leader works on a scheduled backup."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from quorate.net.http1.messages import StreamingResponse
from quorate.node.backup.schedule import BackupSchedule
from quorate.node.config.config import make_config
from tests.support.deadlines import scaled


@pytest.mark.integration
def test_deposed_leader_abandons_its_backup(tmp_path: Path) -> None:
    settings = {"cluster": "shop", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}}
    config = make_config(settings, {"backup.destination": str(tmp_path)})
    deposed, released = asyncio.Event(), asyncio.Event()

    async def stall() -> AsyncIterator[bytes]:
        yield b"QUORBKUP"
        deposed.set()
        await asyncio.Event().wait()

    async def open_backup() -> StreamingResponse:
        return StreamingResponse("application/octet-stream", stall(), on_close=released.set)

    async def scenario() -> None:
        schedule = BackupSchedule(
            config, lambda: "a" * 32, lambda: not deposed.is_set(), open_backup, lambda: 10**12, Random(0)
        )
        task = asyncio.create_task(schedule.run())
        await asyncio.wait_for(released.wait(), scaled(60))
        await schedule._wait_for_exit()
        state = schedule.describe()
        assert state is not None and (state.last_success_s, state.failures) == (0, 0)
        task.cancel()

    asyncio.run(scenario())
    assert not [*tmp_path.glob("*.quorate")]
