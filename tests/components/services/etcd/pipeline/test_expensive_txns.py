"""Tests that small but expensive transactions are throttled so that they do not delay other writes."""

from __future__ import annotations

from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.node.replication.admission import OPERATION_COST, SCANNED_PER_MS, WINDOW
from quorate.services.api import Cost, RejectReason
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.rpc.kv import KvServer
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.etcd.store.txn import (
    COMPARE_BATCH_SIZE,
    MAX_COMPARE_COST,
    MAX_UNTHROTTLED_OPERATIONS,
    MAX_UNTHROTTLED_VERSIONS,
    MIN_SCAN_OPERATIONS,
    TxnPlanner,
)
from tests.support.etcd.frontend_fakes import FakeUnaryCall, PipelineHarness

MAX_IN_FLIGHT_OPS = WINDOW // OPERATION_COST
HIGHEST_COST, LOW_COST = Cost(1, MAX_COMPARE_COST), Cost(MIN_SCAN_OPERATIONS, MAX_UNTHROTTLED_VERSIONS + 1)


def propose(
    harness: PipelineHarness, command: bytes, cost: Cost | None = HIGHEST_COST, peer: str = "hasty"
) -> FakeUnaryCall:
    client = FakeUnaryCall()
    client.peer = peer
    harness.writes.propose(command, client, cost)
    harness.run_iteration()
    return client


def submitted(harness: PipelineHarness) -> list[bytes]:
    return [command for batch, _ in harness.submitted for command in batch]


def test_connections_are_served_round_robin_at_limited_rate() -> None:
    harness = PipelineHarness()
    for name in (b"a", b"b", b"c"):
        propose(harness, name, Cost(MIN_SCAN_OPERATIONS, MAX_COMPARE_COST))
    propose(harness, b"modest", LOW_COST, peer="other")
    propose(harness, b"free", None)
    assert submitted(harness) == [b"a", b"free"]
    for expected in ([b"b"], [b"b", b"modest", b"c"]):
        harness.tick(MAX_COMPARE_COST // SCANNED_PER_MS)
        harness.run_iteration()
        assert submitted(harness)[2:] == expected


def test_in_flight_txns_are_limited_even_with_low_estimated_cost() -> None:
    harness = PipelineHarness()
    clients = [propose(harness, b"a", LOW_COST) for _ in range(20)]
    assert len(submitted(harness)) == MAX_IN_FLIGHT_OPS // MIN_SCAN_OPERATIONS
    harness.apply(0)
    harness.release([clients[1]])
    harness.run_iteration()
    assert len(submitted(harness)) == MAX_IN_FLIGHT_OPS // MIN_SCAN_OPERATIONS + 2


@pytest.mark.parametrize("value_bytes", [0, 400], ids=["small", "large"])
def test_txns_with_many_operations_have_in_flight_limit_but_no_rate_limit(value_bytes: int) -> None:
    harness = PipelineHarness(max_command_bytes=1 << 20)
    for name in (b"uses up the rate", b"waits for it"):
        propose(harness, name)
    harness.apply(0)
    kv_server = KvServer(EtcdStore(), harness.writes, harness.reads, 128)
    puts = [pb.PutRequest(key=b"%d" % number, value=bytes(value_bytes)) for number in range(100)]
    message = pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]).SerializeToString()
    for _ in range(100):
        kv_server.txn(FakeUnaryCall(), message)
    harness.run_iteration()
    assert 1 < len(submitted(harness)[1:]) <= MAX_IN_FLIGHT_OPS // len(puts)
    for number in range(1, 101):
        harness.apply(number)
        harness.run_iteration()
    assert submitted(harness)[1:] == [commands.TXN + message] * 100


def test_a_small_transaction_does_not_wait_for_large_ones() -> None:
    harness = PipelineHarness(max_command_bytes=1 << 20)
    for _ in range(3):
        propose(harness, bytes(40_000), Cost(MAX_IN_FLIGHT_OPS, 0))
    propose(harness, b"small", Cost(MAX_UNTHROTTLED_OPERATIONS + 1, 0), peer="other")
    assert submitted(harness) == [bytes(40_000), b"small"]
    harness.apply(0)
    harness.run_iteration()
    assert len(submitted(harness)) == 3, "the operation count fills a batch even though the byte count does not"


def test_cancelled_command_does_not_use_in_flight_budget() -> None:
    harness = PipelineHarness()
    full_budget = Cost(MAX_IN_FLIGHT_OPS, 0)
    _, cancelled, _ = [propose(harness, name, full_budget) for name in (b"first", b"gone", b"last")]
    cancelled.is_done = True
    harness.apply(0)
    harness.run_iteration()
    assert submitted(harness) == [b"first", b"last"]


def test_one_connection_cannot_fill_the_queue_with_cancelled_commands() -> None:
    """A cancelled call no longer counts for the gRPC server's limits, but stays queued behind a live one."""
    harness, large = PipelineHarness(max_command_bytes=1 << 20), bytes(1 << 20)
    harness.followers_lagging = True
    for cost in (HIGHEST_COST, Cost(100), None):
        propose(harness, large, cost)
        for _ in range(harness.admission.budget.limit_bytes >> 20):
            propose(harness, large, cost).is_done = True
        harness.admission.drop_withdrawn()
    assert propose(harness, large, None, peer="other").responses == []


def test_throttled_commands_fail_on_timeout_and_shutdown() -> None:
    harness = PipelineHarness()
    *_, last = [propose(harness, b"a") for _ in range(100)]
    harness.tick(60_000)
    harness.run_iteration()
    assert last.responses == [EtcdError.TIMEOUT.message]
    _, waiting = propose(harness, b"b"), propose(harness, b"c")
    harness.admission.reject_queued(RejectReason.STOPPING)
    assert waiting.responses == [EtcdError.STOPPED.message]
    assert submitted(harness) == [b"a", b"b"]


def test_a_nested_compare_costs_as_much_as_its_range_has_keys() -> None:
    harness, store = PipelineHarness(), EtcdStore()
    for number in range(MAX_COMPARE_COST // 10):
        store.apply([commands.PUT + pb.PutRequest(key=b"k%d" % number).SerializeToString()], 0)
    kv_server = KvServer(store, harness.writes, harness.reads, 128)
    inner = pb.TxnRequest(compare=[pb.Compare(key=b"k", range_end=b"l")] * 5)
    for _ in range(20):
        kv_server.txn(FakeUnaryCall(), pb.TxnRequest(failure=[pb.RequestOp(request_txn=inner)]).SerializeToString())
    harness.run_iteration()
    assert len(submitted(harness)) == 2


def test_few_emptiness_compares_are_not_rate_limited() -> None:
    def cost(count: int, **fields: Any) -> Cost | None:
        compare = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.CREATE, **fields)
        return EtcdStore().estimate_cost(pb.TxnRequest(compare=[compare] * count))

    assert cost(24) is None
    for limited in cost(25), cost(1, create_revision=1), cost(1, result=pb.Compare.GREATER):
        assert limited is not None and limited.scanned


def test_emptiness_compares_skip_deleted_keys_and_read_one_batch() -> None:
    keyspace, keys = Keyspace(), [b"%05d" % number for number in range(10_000)]
    keyspace.put_in_revision([(key, b"") for key in keys], 2)
    keyspace.delete(keys[:5000], 3)
    deleted, live = (pb.Compare(key=b"0", range_end=end, target=pb.Compare.CREATE) for end in (keys[5000], b"1"))
    planner = TxnPlanner(keyspace)
    assert planner.plan(pb.TxnRequest(compare=[deleted])).succeeded and planner.compare_cost == 0
    assert not planner.plan(pb.TxnRequest(compare=[deleted, live, live])).succeeded
    assert planner.compare_cost == COMPARE_BATCH_SIZE


def test_cost_estimate_is_omitted_for_cheap_txns_and_raised_for_range_compares() -> None:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"k"))
    assert EtcdStore().estimate_cost(pb.TxnRequest(success=[put] * MAX_UNTHROTTLED_OPERATIONS)) is None
    assert EtcdStore().estimate_cost(pb.TxnRequest(success=[put] * 100)) == Cost(100)
    cost = EtcdStore().estimate_cost(pb.TxnRequest(compare=[pb.Compare(key=b"k", range_end=b"l")]))
    assert cost is not None and cost.operations == MIN_SCAN_OPERATIONS and cost.scanned
