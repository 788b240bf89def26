"""Transactions with few bytes and much work do not get in the way of other writes."""

from __future__ import annotations

from quorate.services.etcd import commands
from quorate.services.etcd import etcd_pb2 as pb
from quorate.services.etcd.costly import COST_PER_MS, MAX_UNDER_WAY, MAX_WAITING_OF_ONE
from quorate.services.etcd.errors import EtcdError
from quorate.services.etcd.kv import KeyCalls
from quorate.services.etcd.store import Store
from quorate.services.etcd.transactions import FREE_COST, MAX_COMPARED
from tests.services.etcd.door_stage import Client, Stage


def propose(stage: Stage, command: bytes, cost: int = MAX_COMPARED, peer: str = "hasty") -> Client:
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
    propose(stage, b"modest", FREE_COST + 1, peer="other")
    propose(stage, b"free", FREE_COST)
    assert submitted(stage) == [b"a", b"free"]
    for expected in ([b"b"], [b"b", b"modest", b"c"]):
        stage.tick(MAX_COMPARED // COST_PER_MS)
        stage.turn()
        assert submitted(stage)[2:] == expected


def test_few_are_under_way_however_low_their_estimate() -> None:
    stage = Stage()
    clients = [propose(stage, b"a", FREE_COST + 1) for _ in range(20)]
    assert len(submitted(stage)) == MAX_UNDER_WAY
    stage.apply(0)
    stage.submissions.lost([clients[1]])
    stage.turn()
    assert len(submitted(stage)) == MAX_UNDER_WAY + 2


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
