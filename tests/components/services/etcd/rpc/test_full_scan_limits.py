"""Tests for the limits on calls that scan the whole store, which keep it from releasing memory."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.rpc import maintenance
from quorate.services.etcd.rpc.maintenance import MAX_EXPORTS, MaintenanceServer
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.frontend_fakes import PipelineHarness
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import apply, finish_compaction, put

unused: Any = None


class MaintenanceHarness:
    """Calls the Maintenance service of one node. It needs a running event loop."""

    def __init__(self) -> None:
        self.store = EtcdStore()
        pipeline: Any = PipelineHarness()
        pipeline.describe = lambda: SimpleNamespace(applied_index=1)
        self.server = MaintenanceServer(
            self.store, pipeline, unused, unused, unused, HeaderWriter(1, 2), StorageQuota(1 << 20), Scheduler()
        )

    def start_call(self, method: str, *, reads: bool = True) -> RecordedCall:
        call = RecordedCall()
        call.is_reading = reads
        call.handler = self.server.streaming_methods()[f"/etcdserverpb.Maintenance/{method}"](call)
        call.handler.on_message(b"")
        return call


def test_concurrent_full_scans_are_limited() -> None:
    async def run() -> None:
        harness = MaintenanceHarness()
        put(harness.store, b"k")
        calls = [harness.start_call("HashKV" if number % 2 else "Hash") for number in range(MAX_EXPORTS + 1)]
        while not all(call.is_done for call in calls):  # noqa: ASYNC110 - the calls run on this event loop
            await asyncio.sleep(0)
        assert [call.failure for call in calls] == [None] * MAX_EXPORTS + [EtcdError.TOO_MANY_REQUESTS.value]
        last = harness.start_call("HashKV")
        while not last.is_done:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert last.take(pb.HashKVResponse)[0].hash

    asyncio.run(run())


def test_snapshot_times_out_when_client_reads_too_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "SNAPSHOT_GRACE_S", 0.1)
    monkeypatch.setattr(maintenance, "MIN_SNAPSHOT_BYTES_PER_S", 1 << 40)

    async def run() -> None:
        harness = MaintenanceHarness()
        for number in range(10):
            put(harness.store, b"%d" % number, bytes(1_000_000))
        call = harness.start_call("Snapshot", reads=False)
        while not call.is_done:
            await asyncio.sleep(0.01)
            call.read_all()
        assert call.failure == EtcdError.TIMEOUT.value
        assert sum(map(len, call.sent)) < 5_000_000

    asyncio.run(run())


def test_stalled_snapshot_keeps_at_most_one_quota_of_compacted_history() -> None:
    async def run() -> None:
        harness = MaintenanceHarness()
        put(harness.store, b"key", bytes(400_000))
        call = harness.start_call("Snapshot", reads=False)
        while not call.unsent_bytes():  # noqa: ASYNC110
            await asyncio.sleep(0)
        for _ in range(3):
            assert not call.is_done
            apply(harness.store, pb.CompactionRequest(revision=put(harness.store, b"key", bytes(400_000))))
            for _ in range(10):
                harness.server.abort_outdated_exports()
                await asyncio.sleep(0)
        assert call.failure == EtcdError.TIMEOUT.value
        finish_compaction(harness.store)
        assert harness.store.version_count == 1

    asyncio.run(run())
