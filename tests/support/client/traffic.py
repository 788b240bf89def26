"""Counts what the recipes of some clients send and receive."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.watch import Watch
from quorate.net.wire.etcd import etcd_pb2 as pb


def count_traffic(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a counter of the `requests`, the `keys` read and the watch `events` of all clients in this process."""
    traffic = Counter[str]()
    on_response = Watch.on_response

    def count_calls(send: Any) -> Any:
        async def call(etcd: EtcdClient, request: Any) -> Any:
            response = await send(etcd, request)
            is_txn = isinstance(response, pb.TxnResponse)
            reads = [each.response_range for each in response.responses] if is_txn else [response]
            traffic.update(requests=1, keys=sum(len(read.kvs) for read in reads))
            return response

        return call

    def count_events(watch: Watch, response: pb.WatchResponse) -> None:
        traffic.update(requests=int(response.created), events=len(response.events))
        on_response(watch, response)

    monkeypatch.setattr(EtcdClient, "txn", count_calls(EtcdClient.txn))
    monkeypatch.setattr(EtcdClient, "range", count_calls(EtcdClient.range))
    monkeypatch.setattr(Watch, "on_response", count_events)
    return traffic
