"""Calls that read the whole store: they keep it from giving memory back, so they have limits."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.rpc import maintenance
from quorate.services.etcd.rpc.maintenance import MAX_EXPORTS, Maintenance
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_fakes import Stage
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import put

nobody: Any = None


class Operator:
    """Asks one node, within a loop."""

    def __init__(self) -> None:
        self.store = Store()
        stage: Any = Stage()
        stage.describe = lambda: {"applied_index": 1}
        self._maintenance = Maintenance(self.store, stage, nobody, nobody, nobody, HeaderWriter(1, 2), 1 << 20)

    def ask(self, method: str, *, reads: bool = True) -> RecordedCall:
        call = RecordedCall()
        call.reads = reads
        call.handler = self._maintenance.streaming()[f"/etcdserverpb.Maintenance/{method}"](call)
        call.handler.message(b"")
        return call


def test_so_many_read_the_whole_store_at_a_time() -> None:
    async def run() -> None:
        operator = Operator()
        put(operator.store, b"k")
        calls = [operator.ask("HashKV" if number % 2 else "Hash") for number in range(MAX_EXPORTS + 1)]
        while not all(call.is_over for call in calls):  # noqa: ASYNC110 - they are under way in this loop
            await asyncio.sleep(0)
        assert [call.failure for call in calls] == [None] * MAX_EXPORTS + [EtcdError.TOO_MANY_REQUESTS.value]
        last = operator.ask("HashKV")
        while not last.is_over:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert last.take(pb.HashKVResponse)[0].hash

    asyncio.run(run())


def test_a_snapshot_whose_client_reads_a_little_now_and_then_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "PATIENCE_S", 0.1)
    monkeypatch.setattr(maintenance, "SLOWEST_BYTES_PER_S", 1 << 40)

    async def run() -> None:
        operator = Operator()
        for number in range(10):
            put(operator.store, b"%d" % number, bytes(1_000_000))
        call = operator.ask("Snapshot", reads=False)
        while not call.is_over:
            await asyncio.sleep(0.01)
            call.read_all()
        assert call.failure == EtcdError.TIMEOUT.value
        assert sum(map(len, call.sent)) < 5_000_000

    asyncio.run(run())
