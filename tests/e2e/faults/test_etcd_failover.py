"""Tests for the responses of the etcd frontend on real nodes during failures and restarts."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeVar

import grpc
import pytest
from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster, Node, eventually
from tests.support.fixtures.process_cluster import MakeCluster

M = TypeVar("M", bound=Message)

pytestmark = pytest.mark.processes

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"
UNKNOWN_OUTCOME_ERRORS = {EtcdError.TIMEOUT_LEADER_FAILED.message, EtcdError.TIMEOUT_CONNECTION_LOST.message}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, 3, {"limits": {"leader_wait_timeout_ms": 500}}, services=("etcd",))
    try:
        yield cluster.start()
    finally:
        cluster.close()


class Client:
    """A gRPC client for one node."""

    def __init__(self, node: Node) -> None:
        # Shorten the backoff that a channel applies after a failed connection attempt.
        fast = [("grpc.initial_reconnect_backoff_ms", 50), ("grpc.max_reconnect_backoff_ms", 100)]
        self.channel = grpc.insecure_channel(str(node.config.listen["etcd"]), options=fast)

    def start_call(self, method: str, request: Message, response_type: type[M]) -> grpc.Future[M]:
        call: grpc.UnaryUnaryMultiCallable[Message, M] = self.channel.unary_unary(
            method, request_serializer=lambda r: r.SerializeToString(), response_deserializer=response_type.FromString
        )
        return call.future(request, timeout=scaled(30), wait_for_ready=True)

    def put(self, key: str) -> grpc.Future[pb.PutResponse]:
        return self.start_call(PUT, pb.PutRequest(key=key.encode()), pb.PutResponse)

    def keys(self) -> set[str]:
        everything = pb.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
        return {kv.key.decode() for kv in self.start_call(RANGE, everything, pb.RangeResponse).result().kvs}

    def members(self) -> dict[str, list[str]]:
        future = self.start_call("/etcdserverpb.Cluster/MemberList", pb.MemberListRequest(), pb.MemberListResponse)
        return {member.name: list(member.clientURLs) for member in future.result().members}

    def status(self) -> pb.StatusResponse:
        return self.start_call("/etcdserverpb.Maintenance/Status", pb.StatusRequest(), pb.StatusResponse).result()


def error_message(future: grpc.Future[Any]) -> str:
    """Wait for a call and return its error message, or "" if it succeeded."""
    error = future.exception(timeout=scaled(60))
    assert error is None or isinstance(error, grpc.RpcError)
    return "" if error is None else error.details() or ""


def test_in_flight_writes_report_unknown_outcome_when_leader_fails(make_cluster: MakeCluster) -> None:
    # The writes must reach the followers before these give up on the suspended leader, even on a busy machine.
    cluster = make_cluster(3, {"timing": {"election_timeout_ms": 1_500}}, services=["etcd"]).start()
    leader = cluster.leader()
    clients = [Client(node) for node in cluster.nodes if node is not leader]
    for client in clients:
        client.put("warm").result()
    leader.suspend()
    in_flight = {
        f"doubtful-{index}-{n}": client.put(f"doubtful-{index}-{n}")
        for index, client in enumerate(clients)
        for n in (1, 2)
    }
    assert {error_message(future) for future in in_flight.values()} <= UNKNOWN_OUTCOME_ERRORS
    leader.kill()
    eventually(
        lambda: all(error_message(client.put("new")) == "" for client in clients),
        "both remaining nodes accept writes again",
    )

    # A node that has not yet noticed the leader's failure queues the command, which is then either applied or
    # definitely rejected.
    after = {f"after-{index}": client.put(f"after-{index}") for index, client in enumerate(clients)}
    errors = {key: error_message(future) for key, future in after.items()}
    written = clients[0].keys()
    assert {key for key, message in errors.items() if message == ""} <= written
    assert clients[1].keys() == written


def test_acknowledged_writes_are_applied_and_rejected_writes_are_not(cluster: Cluster) -> None:
    """The leader is killed repeatedly while clients write through every node."""
    clients = [Client(node) for node in cluster.nodes]
    errors: dict[str, str] = {}
    for round_ in range(3):
        names = [(f"{round_}-{index}-{n}", client) for n in range(100) for index, client in enumerate(clients)]
        futures = {name: client.put(name) for name, client in names[:150]}
        leader = cluster.leader()
        leader.kill()
        futures |= {name: client.put(name) for name, client in names[150:]}
        cluster.start_node(leader)
        errors |= {name: error_message(future) for name, future in futures.items()}
        cluster.wait_ready()
    written = clients[0].keys()
    assert len(errors) == 900
    assert {name for name, message in errors.items() if not message} <= written
    assert not {name for name, message in errors.items() if message == EtcdError.NO_LEADER.message} & written
    assert any(not message for message in errors.values())
    etcd_errors = {message for message in errors.values() if message.startswith("etcdserver")}
    assert etcd_errors <= UNKNOWN_OUTCOME_ERRORS | {
        EtcdError.NO_LEADER.message,
        EtcdError.TIMEOUT.message,
        EtcdError.STOPPED.message,
    }
    assert all(client.keys() == written for client in clients)


def test_node_without_quorum_serves_only_serializable_reads(cluster: Cluster) -> None:
    last, *others = cluster.nodes
    client = Client(last)
    client.put("k").result()
    for node in others:
        node.kill()
    eventually(lambda: client.status().errors == ["etcdserver: no leader"], "the node reports that it has no leader")
    assert error_message(client.put("more")) == EtcdError.NO_LEADER.message
    linearizable = client.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
    serializable = client.start_call(RANGE, pb.RangeRequest(key=b"k", serializable=True), pb.RangeResponse)
    assert serializable.result().count == 1
    assert error_message(linearizable) == EtcdError.TIMEOUT.message
    cluster.start_node(others[0])
    eventually(lambda: error_message(client.put("again")) == "", "the quorum is restored")
    assert client.keys() == {"k", "again"}


def test_member_list_has_client_urls_of_all_members(cluster: Cluster) -> None:
    expected_urls = {f"node-{node.node}": [f"http://{node.config.listen['etcd']}"] for node in cluster.nodes}
    clients = [Client(node) for node in cluster.nodes]
    for client in clients:
        eventually(lambda client=client: client.members() == expected_urls, "the node lists the URLs of all members")  # type: ignore[misc]
    restarted, down = cluster.followers()
    down.suspend()
    restarted.stop()
    cluster.start_node(restarted)
    restarted_client = clients[cluster.nodes.index(restarted)]
    # This list is not linearizable, so it may be stale while the node replays its log.
    eventually(lambda: restarted_client.members() == expected_urls, "the node lists the URL of a member that is down")
    down.resume()
    headers = [client.status().header for client in clients]
    assert len({header.cluster_id for header in headers}) == 1
    assert len({header.member_id for header in headers}) == 3
    cluster.wait_ready()
    leaders = {client.status().leader for client in clients}
    assert len(leaders) == 1 and leaders < {header.member_id for header in headers}
