"""Tests for long-running etcd requests from clients over TCP."""

from __future__ import annotations

from typing import Any, Final

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.frontend_cluster import ClusterHarness, FrontendCluster, running_frontends
from tests.support.etcd.store_helpers import encode_command

RANGE, TXN, DELETE = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/DeleteRange"
KEY_COUNT: Final = 4_000
ALL_KEYS: dict[str, Any] = {"key": b"k", "range_end": b"l"}
LAST_VALUE = pb.RangeRequest(
    **ALL_KEYS, sort_target=pb.RangeRequest.VALUE, sort_order=pb.RangeRequest.DESCEND, limit=1, keys_only=True
)


def value_of(number: int) -> bytes:
    return b"%0300d" % (number * 7919 % KEY_COUNT)


def fill(cluster: FrontendCluster) -> None:
    puts = [encode_command(pb.PutRequest(key=b"k%04d" % number, value=value_of(number))) for number in range(KEY_COUNT)]
    for node in cluster.nodes:
        node.frontend.on_applied(node.store.apply(puts, 1), None)


@pytest.fixture
def frontends() -> Any:
    with running_frontends() as frontends:
        frontends.run_on_loop(fill, frontends.cluster)
        yield frontends


def test_large_range_response_is_complete(frontends: ClusterHarness) -> None:
    response = frontends.call(RANGE, pb.RangeRequest(**ALL_KEYS), pb.RangeResponse)
    assert [kv.value for kv in response.kvs] == [value_of(number) for number in range(KEY_COUNT)]
    assert (response.count, response.more, response.header.revision) == (KEY_COUNT, False, KEY_COUNT + 1)


def test_txn_reads_and_deletes_all_keys(frontends: ClusterHarness) -> None:
    """The put and the deletion are in nested transactions, because otherwise they could not touch the same key."""
    deletion = pb.DeleteRangeRequest(**ALL_KEYS, prev_kv=True)
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"z"))
    operations = [
        pb.RequestOp(request_range=LAST_VALUE),
        pb.RequestOp(request_txn=pb.TxnRequest(success=[put])),
        pb.RequestOp(request_range=LAST_VALUE),
        pb.RequestOp(request_txn=pb.TxnRequest(success=[pb.RequestOp(request_delete_range=deletion)])),
        pb.RequestOp(request_range=pb.RangeRequest(**ALL_KEYS)),
    ]
    response = frontends.call(TXN, pb.TxnRequest(success=operations), pb.TxnResponse)
    first, _, second, nested, last = response.responses
    (before,), (after,) = first.response_range.kvs, second.response_range.kvs
    assert (value_of(int(before.key[1:])), after.key) == (b"%0300d" % (KEY_COUNT - 1), b"k")
    deleted = nested.response_txn.responses[0].response_delete_range
    assert (deleted.deleted, len(deleted.prev_kvs), deleted.prev_kvs[1].value) == (
        KEY_COUNT + 1,
        KEY_COUNT + 1,
        value_of(0),
    )
    assert last.response_range.count == 0
    assert response.header.revision == KEY_COUNT + 2


@pytest.mark.integration
def test_slow_reads_are_abandoned_when_clients_cancel(frontends: ClusterHarness) -> None:
    by_value = pb.RangeRequest(**ALL_KEYS, sort_target=pb.RangeRequest.VALUE, sort_order=pb.RangeRequest.DESCEND)
    calls = [frontends.start_call(RANGE, by_value, pb.RangeResponse) for _ in range(300)]
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["in_flight"] > 0, "some reads are in flight")
    for call in calls:
        call.cancel()
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["in_flight"] == 0, "no reads are in flight")
    assert frontends.run_on_loop(lambda cluster: cluster.nodes[0].frontend.stats()["requests"], frontends.cluster) < 300
