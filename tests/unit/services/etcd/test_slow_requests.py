"""Requests that take long, from clients over TCP."""

from __future__ import annotations

from typing import Any, Final

import pytest

from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.frontend_cluster import DoorCluster, Doors, serving
from tests.support.etcd.store_helpers import command_of

RANGE, TXN, DELETE = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/DeleteRange"
KEYS: Final = 4_000
ALL: dict[str, Any] = {"key": b"k", "range_end": b"l"}
LAST_VALUE = pb.RangeRequest(
    **ALL, sort_target=pb.RangeRequest.VALUE, sort_order=pb.RangeRequest.DESCEND, limit=1, keys_only=True
)


def value_of(number: int) -> bytes:
    return b"%0300d" % (number * 7919 % KEYS)


def fill(cluster: DoorCluster) -> None:
    puts = [command_of(pb.PutRequest(key=b"k%04d" % number, value=value_of(number))) for number in range(KEYS)]
    for node in cluster.nodes:
        node.door.applied(node.store.apply(puts, 1), None)


@pytest.fixture
def doors() -> Any:
    with serving() as doors:
        doors.pull(fill, doors.cluster)
        yield doors


def test_a_long_answer_comes_whole(doors: Doors) -> None:
    answer = doors.ask(RANGE, pb.RangeRequest(**ALL), pb.RangeResponse)
    assert [kv.value for kv in answer.kvs] == [value_of(number) for number in range(KEYS)]
    assert (answer.count, answer.more, answer.header.revision) == (KEYS, False, KEYS + 1)


def test_a_transaction_that_reads_and_deletes_everything(doors: Doors) -> None:
    """Both in transactions of their own: else no key may be put and deleted."""
    deletion = pb.DeleteRangeRequest(**ALL, prev_kv=True)
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"k", value=b"z"))
    operations = [
        pb.RequestOp(request_range=LAST_VALUE),
        pb.RequestOp(request_txn=pb.TxnRequest(success=[put])),
        pb.RequestOp(request_range=LAST_VALUE),
        pb.RequestOp(request_txn=pb.TxnRequest(success=[pb.RequestOp(request_delete_range=deletion)])),
        pb.RequestOp(request_range=pb.RangeRequest(**ALL)),
    ]
    answer = doors.ask(TXN, pb.TxnRequest(success=operations), pb.TxnResponse)
    first, _, second, nested, last = answer.responses
    (before,), (after,) = first.response_range.kvs, second.response_range.kvs
    assert (value_of(int(before.key[1:])), after.key) == (b"%0300d" % (KEYS - 1), b"k")
    deleted = nested.response_txn.responses[0].response_delete_range
    assert (deleted.deleted, len(deleted.prev_kvs), deleted.prev_kvs[1].value) == (KEYS + 1, KEYS + 1, value_of(0))
    assert last.response_range.count == 0
    assert answer.header.revision == KEYS + 2


def test_long_reads_whose_clients_give_up_are_given_up(doors: Doors) -> None:
    by_value = pb.RangeRequest(**ALL, sort_target=pb.RangeRequest.VALUE, sort_order=pb.RangeRequest.DESCEND)
    asked = [doors.begin(RANGE, by_value, pb.RangeResponse) for _ in range(300)]
    doors.wait_for(lambda cluster: cluster.nodes[0].door.summary()["in_flight"] > 0, "some wait")
    for call in asked:
        call.cancel()
    doors.wait_for(lambda cluster: cluster.nodes[0].door.summary()["in_flight"] == 0, "none are left")
    assert doors.pull(lambda cluster: cluster.nodes[0].door.summary()["requests"], doors.cluster) < 300
