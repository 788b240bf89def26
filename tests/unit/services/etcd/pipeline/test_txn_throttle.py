"""Transactions with few bytes and much work do not get in the way of other writes."""

from __future__ import annotations

import pytest

from quorate.services.etcd.pipeline.txn_throttle import (
    MAX_UNDER_WAY,
    MAX_WAITING_OF_ONE,
    MIN_RATED_SHARE,
    VERSIONS_PER_MS,
)
from quorate.services.etcd.rpc.kv import KeyCalls
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import Store
from quorate.services.etcd.store.txn import FREE_OPERATIONS, FREE_VERSIONS, MAX_COMPARED, Cost
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_fakes import Client, Stage

DEAREST, MODEST = Cost(1, MAX_COMPARED), Cost(1, FREE_VERSIONS + 1)


def propose(stage: Stage, command: bytes, cost: Cost = DEAREST, peer: str = "hasty") -> Client:
    client = Client()
    client.peer = peer
    stage.submissions.propose(command, client, cost)
    stage.turn()
    return client


def submitted(stage: Stage) -> list[bytes]:
    return [command for batch, _ in stage.submitted for command in batch]


def test_connections_take_turns_at_a_limited_rate() -> None:
    stage = Stage()
    for name in (b"a", b"b", b"c"):
        propose(stage, name)
    propose(stage, b"modest", MODEST, peer="other")
    propose(stage, b"free", Cost(FREE_OPERATIONS, FREE_VERSIONS))
    assert submitted(stage) == [b"a", b"free"]
    for expected in ([b"b"], [b"b", b"modest", b"c"]):
        stage.tick(MAX_COMPARED // VERSIONS_PER_MS)
        stage.turn()
        assert submitted(stage)[2:] == expected


def test_few_are_under_way_however_low_their_estimate() -> None:
    stage = Stage()
    clients = [propose(stage, b"a", MODEST) for _ in range(20)]
    assert len(submitted(stage)) == MAX_UNDER_WAY // MIN_RATED_SHARE
    stage.apply(0)
    stage.submissions.lost([clients[1]])
    stage.turn()
    assert len(submitted(stage)) == MAX_UNDER_WAY // MIN_RATED_SHARE + 2


@pytest.mark.parametrize("value_bytes", [0, 400], ids=["small", "large"])
def test_few_operations_are_under_way_and_they_do_not_wait_for_the_rate(value_bytes: int) -> None:
    stage = Stage(max_command_bytes=1 << 20)
    for name in (b"uses up the rate", b"waits for it"):
        propose(stage, name)
    stage.apply(0)
    calls = KeyCalls(Store(), stage.submissions, stage.reads, 128)
    puts = [pb.PutRequest(key=b"%d" % number, value=bytes(value_bytes)) for number in range(100)]
    message = pb.TxnRequest(success=[pb.RequestOp(request_put=put) for put in puts]).SerializeToString()
    for _ in range(100):
        calls.txn(Client(), message)
    stage.turn()
    assert 1 < len(submitted(stage)[1:]) <= MAX_UNDER_WAY // len(puts)
    for number in range(1, 101):
        stage.apply(number)
        stage.turn()
    assert submitted(stage)[1:] == [commands.TXN + message] * 100


def test_a_small_transaction_does_not_wait_for_large_ones() -> None:
    stage = Stage(max_command_bytes=1 << 20)
    for _ in range(3):
        propose(stage, bytes(40_000), Cost(MAX_UNDER_WAY, 0))
    propose(stage, b"small", Cost(FREE_OPERATIONS + 1, 0), peer="other")
    assert submitted(stage) == [bytes(40_000), b"small"]
    stage.apply(0)
    stage.turn()
    assert len(submitted(stage)) == 3, "their operations fill a piece, although their bytes do not"


def test_commands_whose_clients_have_gone_leave_their_room_to_others() -> None:
    stage = Stage()
    many = Cost(MAX_UNDER_WAY, 0)
    _, gone, _ = [propose(stage, name, many) for name in (b"first", b"gone", b"last")]
    gone.is_over = True
    stage.apply(0)
    stage.turn()
    assert submitted(stage) == [b"first", b"last"]


def test_costly_commands_are_refused_time_out_and_end_with_the_node() -> None:
    stage = Stage()
    *_, last, refused = [propose(stage, b"a") for _ in range(MAX_WAITING_OF_ONE + 2)]
    assert refused.told == [EtcdError.TOO_MANY_REQUESTS.message]
    stage.tick(60_000)
    stage.turn()
    assert last.told == [EtcdError.TIMEOUT.message]
    _, waiting = propose(stage, b"b"), propose(stage, b"c")
    stage.submissions.stop()
    assert waiting.told == [EtcdError.STOPPED.message]
    assert submitted(stage) == [b"a", b"b"]


def test_a_nested_compare_costs_as_much_as_its_range_has_keys() -> None:
    stage, store = Stage(), Store()
    for number in range(MAX_COMPARED // 10):
        store.apply([commands.PUT + pb.PutRequest(key=b"k%d" % number).SerializeToString()], 0)
    calls = KeyCalls(store, stage.submissions, stage.reads, 128)
    inner = pb.TxnRequest(compare=[pb.Compare(key=b"k", range_end=b"l")] * 5)
    for _ in range(20):
        calls.txn(Client(), pb.TxnRequest(failure=[pb.RequestOp(request_txn=inner)]).SerializeToString())
    stage.turn()
    assert len(submitted(stage)) == 2
