"""Tests for the complete etcd frontend, over TCP with grpcio as the client."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from quorate.net.tls.credentials import TlsCredentials
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.api import RejectReason
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.common.response_header import etcd_cluster_id, etcd_member_id
from quorate.services.etcd.frontend import COMPACTION_BATCH_SIZE
from tests.support.deadlines import scaled
from tests.support.etcd.frontend_cluster import CLUSTER_ID, ClusterHarness, running_frontends
from tests.support.etcd.invalid_requests import EXECUTION_CASES, VALIDATION_CASES, Case, nested_deeply, put, read
from tests.support.net.certificates import Certificates

PUT, RANGE, TXN = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
DELETE, COMPACT = "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Compact"
MEMBERS, STATUS = "/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maintenance/Status"
WATCH = "/etcdserverpb.Watch/Watch"


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[ClusterHarness]:
    """A cluster shared by the tests that do not change the state of the consensus group."""
    with running_frontends() as frontends:
        yield frontends


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(options=EtcdConfig(request_timeout_ms=300), lease_margin_ms=100) as frontends:
        yield frontends


def status_of(error: grpc.RpcError) -> tuple[str, str]:
    return error.code().name, error.details() or ""


def expected_status(error: EtcdError) -> tuple[str, str]:
    return error.code.name, error.message


# --- requests -----------------------------------------------------------------------------------


@pytest.mark.parametrize("case", [*VALIDATION_CASES, *EXECUTION_CASES], ids=lambda case: case.description)
def test_request_returns_expected_status(case: Case, shared_cluster: ClusterHarness) -> None:
    if case.error is None:
        shared_cluster.call(case.method, case.request, pb.PutResponse)
    else:
        with pytest.raises(grpc.RpcError) as exc_info:
            shared_cluster.call(case.method, case.request, pb.PutResponse)
        assert status_of(exc_info.value) == expected_status(case.error)


@pytest.mark.parametrize(
    "method", [PUT, RANGE, TXN, DELETE, COMPACT, MEMBERS, STATUS, "/etcdserverpb.Lease/LeaseGrant"]
)
def test_malformed_message_returns_internal_error(method: str, shared_cluster: ClusterHarness) -> None:
    with pytest.raises(grpc.RpcError) as exc_info:
        shared_cluster.call(method, b"\xff\xff\xff", pb.PutResponse)
    assert exc_info.value.code() is grpc.StatusCode.INTERNAL
    assert status_of(exc_info.value)[1].startswith("grpc: error unmarshalling request: ")


@pytest.mark.parametrize("missing", [1, 2, 100])
def test_truncated_range_request_returns_internal_error(missing: int, shared_cluster: ClusterHarness) -> None:
    for size_bytes in (1, 126, 127, 128, 129, 200):
        encoded = pb.RangeRequest(key=b"k" * size_bytes).SerializeToString()
        with pytest.raises(grpc.RpcError) as exc_info:
            shared_cluster.call(RANGE, encoded[:-missing] if missing < size_bytes else encoded[:-1], pb.RangeResponse)
        assert exc_info.value.code() is grpc.StatusCode.INTERNAL


def test_oversized_message_returns_resource_exhausted(shared_cluster: ClusterHarness) -> None:
    """The error text is that of grpc-go, and the size limit is etcd's."""
    request = pb.PutRequest(key=b"k", value=bytes(3 << 20))
    with pytest.raises(grpc.RpcError) as exc_info:
        shared_cluster.call(PUT, request, pb.PutResponse)
    expected = f"grpc: received message larger than max ({request.ByteSize()} vs. 2097152)"
    assert status_of(exc_info.value) == ("RESOURCE_EXHAUSTED", expected)


@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
        ("/etcdserverpb.Auth/Nope", "unknown method Nope for service etcdserverpb.Auth"),
        ("/v3beyond.Lock/Lock", "unknown service v3beyond.Lock"),
    ],
)
def test_unknown_method_or_service_returns_unimplemented(
    method: str, message: str, shared_cluster: ClusterHarness
) -> None:
    with pytest.raises(grpc.RpcError) as exc_info:
        shared_cluster.call(method, b"", pb.PutResponse)
    assert status_of(exc_info.value) == ("UNIMPLEMENTED", message)


def test_txn_nesting_is_limited_by_protobuf_recursion_limit(shared_cluster: ClusterHarness) -> None:
    call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = shared_cluster.channel().unary_unary(TXN)
    # The response stays undecoded because it is nested too deeply for Python clients.
    assert call(nested_deeply(49), timeout=scaled(20))
    with pytest.raises(grpc.RpcError) as exc_info:
        call(nested_deeply(50), timeout=scaled(20))
    assert exc_info.value.code() is grpc.StatusCode.INTERNAL


def test_put_txn_range_delete_and_compact_round_trip() -> None:
    with running_frontends() as frontends:
        assert frontends.call(PUT, pb.PutRequest(key=b"k", value=b"v"), pb.PutResponse).header.revision == 2
        txn_response = frontends.call(TXN, pb.TxnRequest(success=[put(b"k", value=b"w"), read(b"k")]), pb.TxnResponse)
        assert txn_response.responses[1].response_range.kvs[0].value == b"w"
        for request in (
            pb.RangeRequest(key=b"k"),
            pb.RangeRequest(key=b"k", serializable=True),
            pb.RangeRequest(key=b"a", range_end=b"z"),
        ):
            range_response = frontends.call(RANGE, request, pb.RangeResponse)
            assert (range_response.count, range_response.kvs[0].value, range_response.header.revision) == (1, b"w", 3)
        for serializable in (True, False):
            txn = pb.TxnRequest(success=[read(b"k", serializable=serializable)])
            response = frontends.call(TXN, txn, pb.TxnResponse)
            assert response.responses[0].response_range.kvs[0].value == b"w"
        assert frontends.call(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse).deleted == 1
        assert frontends.call(COMPACT, pb.CompactionRequest(revision=4), pb.CompactionResponse).header.revision == 4


def test_range_reads_keys_around_fast_path_length_limit(shared_cluster: ClusterHarness) -> None:
    for size_bytes in (1, 126, 127, 128, 129, 300):
        key = b"l" * size_bytes
        shared_cluster.call(PUT, pb.PutRequest(key=key, value=b"%d" % size_bytes), pb.PutResponse)
        range_response = shared_cluster.call(RANGE, pb.RangeRequest(key=key), pb.RangeResponse)
        assert (range_response.kvs[0].key, range_response.kvs[0].value) == (key, b"%d" % size_bytes)


@pytest.mark.parametrize("serializable", [True, False])
def test_incremental_range_read_returns_all_keys(serializable: bool) -> None:
    with running_frontends() as frontends:
        for start in range(0, 2000, 100):
            txn = pb.TxnRequest(success=[put(b"k%04d" % number) for number in range(start, start + 100)])
            frontends.call(TXN, txn, pb.TxnResponse)
        request = pb.RangeRequest(key=b"k", range_end=b"l", serializable=serializable)
        range_response = frontends.call(RANGE, request, pb.RangeResponse)
        assert [kv.key for kv in range_response.kvs] == [b"k%04d" % number for number in range(2000)]
        assert (range_response.count, range_response.header.revision) == (2000, 21)


def test_only_serializable_reads_skip_read_index(frontends: ClusterHarness) -> None:
    frontends.run_on_loop(frontends.cluster.hold)
    frontends.call(RANGE, pb.RangeRequest(key=b"k", serializable=True), pb.RangeResponse)
    frontends.call(TXN, pb.TxnRequest(success=[read(serializable=True)]), pb.TxnResponse)
    pending: list[grpc.Future[Any]] = [
        frontends.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse),
        frontends.start_call(RANGE, pb.RangeRequest(key=b"k", limit=1), pb.RangeResponse),
        frontends.start_call(TXN, pb.TxnRequest(success=[read()]), pb.TxnResponse),
        frontends.start_call(TXN, pb.TxnRequest(compare=[pb.Compare(key=b"k", version=0)]), pb.TxnResponse),
    ]
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["in_flight"] == 4, "all reads are in flight")
    assert not any(future.done() for future in pending)
    assert frontends.cluster.applied_index == 0, "reads must not be appended to the log"
    frontends.run_on_loop(frontends.cluster.release)
    for future in pending:
        future.result()


@pytest.mark.integration
def test_compaction_removes_old_versions_on_every_node() -> None:
    with running_frontends(2) as frontends:
        puts = [
            frontends.start_call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
            for _ in range(COMPACTION_BATCH_SIZE + 500)
        ]
        revision = max(future.result().header.revision for future in puts)
        frontends.call(COMPACT, pb.CompactionRequest(revision=revision), pb.CompactionResponse)
        frontends.wait_for(
            lambda cluster: all(node.store.stats()["versions"] == 1 for node in cluster.nodes),
            "only the latest version remains",
        )


# --- header ------------------------------------------------------------------------------------


def test_response_header_identifies_cluster_member_and_term() -> None:
    with running_frontends(2) as frontends:
        frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
        for node in (0, 1):
            header = frontends.call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse, node).header
            expected = pb.ResponseHeader(
                cluster_id=etcd_cluster_id(CLUSTER_ID),
                member_id=etcd_member_id(CLUSTER_ID, node),
                revision=2,
                raft_term=2,
            )
            assert header == expected
        frontends.run_on_loop(frontends.cluster.set_leader, 1)
        assert frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse).header.raft_term == 3


# --- failed and delayed requests -----------------------------------------------------------------


def _start_pending_write(frontends: ClusterHarness) -> grpc.Future[pb.PutResponse]:
    frontends.run_on_loop(frontends.cluster.hold)
    future = frontends.start_call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the write is pending")
    return future


def _failure(future: grpc.Future[Any]) -> tuple[str, str]:
    error = future.exception(timeout=scaled(20))
    assert isinstance(error, grpc.RpcError)
    return status_of(error)


@pytest.mark.parametrize("reason", RejectReason)
def test_rejected_write_maps_to_etcd_error(reason: RejectReason, frontends: ClusterHarness) -> None:
    future = _start_pending_write(frontends)
    frontends.run_on_loop(frontends.cluster.reject_pending, reason)
    errors_by_reason = {
        RejectReason.OVERLOADED: EtcdError.TOO_MANY_REQUESTS,
        RejectReason.NO_LEADER: EtcdError.NO_LEADER,
        RejectReason.DISK_FULL: EtcdError.NO_SPACE,
        RejectReason.OUT_OF_DESCRIPTORS: EtcdError.OUT_OF_DESCRIPTORS,
    }
    assert _failure(future) == expected_status(errors_by_reason.get(reason, EtcdError.STOPPED))


def test_in_flight_write_times_out_on_leader_change() -> None:
    """etcd clients treat this error as an unknown outcome, and not as a definite failure."""
    with running_frontends(2) as frontends:
        future = _start_pending_write(frontends)
        frontends.run_on_loop(frontends.cluster.set_leader, 1)
        assert _failure(future) == expected_status(EtcdError.TIMEOUT_LEADER_FAILED)


def test_timed_out_write_may_still_be_applied(frontends: ClusterHarness) -> None:
    future = _start_pending_write(frontends)
    assert _failure(future) == expected_status(EtcdError.TIMEOUT)
    frontends.run_on_loop(frontends.cluster.release)
    frontends.wait_for(lambda cluster: cluster.nodes[0].store.revision == 2, "the write is applied despite the timeout")


def test_read_is_retried_when_new_leader_is_elected() -> None:
    with running_frontends(2) as frontends:
        frontends.run_on_loop(frontends.cluster.set_leader, None)
        future = frontends.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
        frontends.wait_for(
            lambda cluster: bool(cluster.nodes[0].frontend._read_queue._awaiting_retry),
            "the read index request has failed",
        )

        def lead() -> int:
            frontends.cluster.set_leader(1)
            return len(frontends.cluster.nodes[0].frontend._read_queue._awaiting_index)

        assert frontends.run_on_loop(lead) == 1, (
            "the read must be retried immediately, without waiting for the next tick"
        )
        assert future.result().header.raft_term == 4


def test_linearizable_read_times_out_without_leader(frontends: ClusterHarness) -> None:
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    future = frontends.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
    assert _failure(future) == expected_status(EtcdError.TIMEOUT)
    frontends.call(RANGE, pb.RangeRequest(key=b"k", serializable=True), pb.RangeResponse)


def test_cancelled_calls_do_not_affect_later_requests(frontends: ClusterHarness) -> None:
    future = _start_pending_write(frontends)
    pending_read = frontends.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
    frontends.wait_for(lambda cluster: bool(cluster.pending_read_indexes), "the read is pending")
    future.cancel()
    pending_read.cancel()
    frontends.run_on_loop(frontends.cluster.release)
    assert frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse).header.revision == 3


def test_writes_wait_while_group_is_overloaded(frontends: ClusterHarness) -> None:
    frontends.run_on_loop(frontends.cluster.set_overloaded, 0, True)
    pending = frontends.start_call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["in_flight"] == 1, "the write is queued")
    assert frontends.run_on_loop(lambda: len(frontends.cluster.nodes[0].group.submissions)) == 0
    frontends.run_on_loop(frontends.cluster.set_overloaded, 0, False)
    pending.result()


# --- clients that require a leader ----------------------------------------------------------------


def test_require_leader_call_fails_without_leader(frontends: ClusterHarness) -> None:
    local_read = pb.RangeRequest(key=b"k", serializable=True)
    frontends.call(RANGE, local_read, pb.RangeResponse, hasleader="true")
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    assert _failure(frontends.start_call(RANGE, local_read, pb.RangeResponse, hasleader="true")) == expected_status(
        EtcdError.NO_LEADER
    )
    frontends.call(RANGE, local_read, pb.RangeResponse)


def _watch(
    frontends: ClusterHarness, **metadata: str
) -> tuple[queue.Queue[pb.WatchRequest | None], Iterator[pb.WatchResponse]]:
    """Open a stream with one watch, and return its request queue and its response iterator."""
    requests: queue.Queue[pb.WatchRequest | None] = queue.Queue()
    requests.put(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k")))
    open_stream: grpc.StreamStreamMultiCallable[pb.WatchRequest, pb.WatchResponse] = frontends.channel().stream_stream(
        WATCH,
        request_serializer=pb.WatchRequest.SerializeToString,
        response_deserializer=pb.WatchResponse.FromString,
    )
    return requests, iter(open_stream(iter(requests.get, None), timeout=scaled(20), metadata=tuple(metadata.items())))


@pytest.mark.integration
def test_require_leader_stream_ends_without_leader(frontends: ClusterHarness) -> None:
    requests, plain_stream = _watch(frontends)
    leader_requests, leader_stream = _watch(frontends, hasleader="true")
    assert next(plain_stream).created and next(leader_stream).created
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    with pytest.raises(grpc.RpcError) as exc_info:
        next(leader_stream)
    assert status_of(exc_info.value) == expected_status(EtcdError.NO_LEADER)
    # The node has been leaderless for long enough that a reconnecting client is rejected immediately.
    retry_requests, retry_stream = _watch(frontends, hasleader="true")
    with pytest.raises(grpc.RpcError) as exc_info:
        next(retry_stream)
    assert status_of(exc_info.value) == expected_status(EtcdError.NO_LEADER)
    frontends.run_on_loop(frontends.cluster.set_leader, 0)
    frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert next(plain_stream).events[0].kv.key == b"k"
    for stream in (requests, leader_requests, retry_requests):
        stream.put(None)


def test_require_leader_stream_opened_during_election_survives(frontends: ClusterHarness) -> None:
    """`etcdctl watch` exits on "no leader", and the old leader's clients reconnect exactly during the election."""
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    requests, watch = _watch(frontends, hasleader="true")
    assert next(watch).created
    frontends.run_on_loop(frontends.cluster.set_leader, 0)
    frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert next(watch).events[0].kv.key == b"k"
    requests.put(None)


# --- members -------------------------------------------------------------------------------------


def _members(frontends: ClusterHarness, node: int = 0) -> pb.MemberListResponse:
    return frontends.call(MEMBERS, pb.MemberListRequest(linearizable=True), pb.MemberListResponse, node)


def test_member_list_on_every_node_has_all_urls() -> None:
    with running_frontends(3) as frontends:
        expected_members = {
            etcd_member_id(CLUSTER_ID, node): (
                f"node-{node}",
                [f"http://127.0.0.1:{7000 + node}"],
                [f"http://127.0.0.1:{frontends.cluster.nodes[node].frontend.port}"],
            )
            for node in range(3)
        }
        for node in range(3):
            response = _members(frontends, node)
            assert [member.ID for member in response.members] == sorted(expected_members)
            assert {m.ID: (m.name, list(m.peerURLs), list(m.clientURLs)) for m in response.members} == expected_members
            # As in etcd, the header has no revision.
            assert response.header.revision == 0 and response.header.member_id == etcd_member_id(CLUSTER_ID, node)


@pytest.mark.integration
def test_member_list_advertises_https_with_tls(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    with running_frontends(
        credentials=TlsCredentials(certificates.server_context(require_client_cert=False))
    ) as frontends:
        authority = certificates.path("ours.pem").read_bytes()
        target = f"127.0.0.1:{frontends.cluster.nodes[0].frontend.port}"
        with grpc.secure_channel(target, grpc.ssl_channel_credentials(authority)) as channel:
            call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(MEMBERS)
            response = pb.MemberListResponse.FromString(call(b"", timeout=scaled(20)))
        assert list(response.members[0].clientURLs) == [f"https://{target}"]


def test_status_reports_version_leader_indexes_and_size(frontends: ClusterHarness) -> None:
    frontends.call(PUT, pb.PutRequest(key=b"k", value=bytes(1000)), pb.PutResponse)
    status = frontends.call(STATUS, b"", pb.StatusResponse)
    assert (status.version, status.leader) == ("3.5.33", status.header.member_id)
    assert (status.raftIndex, status.raftAppliedIndex, status.raftTerm) == (1, 1, 2)
    assert status.dbSize >= status.dbSizeInUse >= 1000
    assert (status.header.revision, list(status.errors), status.isLearner) == (2, [], False)
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    status = frontends.call(STATUS, b"", pb.StatusResponse)
    assert (status.leader, list(status.errors)) == (0, ["etcdserver: no leader"])


# --- shutdown ------------------------------------------------------------------------------------


def test_shutdown_fails_pending_reads_and_watches() -> None:
    with running_frontends() as frontends:
        frontends.run_on_loop(frontends.cluster.hold)
        pending_read = frontends.start_call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse)
        requests, watch_stream = _watch(frontends)
        assert next(watch_stream).created
        frontends.wait_for(lambda cluster: bool(cluster.pending_read_indexes), "the read is pending")
        frontends.run(frontends.cluster.stop())
        assert _failure(pending_read) == expected_status(EtcdError.STOPPED)
        with pytest.raises(grpc.RpcError) as exc_info:
            next(watch_stream)
        assert status_of(exc_info.value) == expected_status(EtcdError.STOPPED)
        requests.put(None)


def test_shutdown_rejects_writes_queued_by_backpressure() -> None:
    with running_frontends() as frontends:
        frontends.run_on_loop(frontends.cluster.set_overloaded, 0, True)
        pending = frontends.start_call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
        frontends.wait_for(lambda cluster: cluster.nodes[0].frontend.stats()["in_flight"] == 1, "the write is queued")
        frontends.run(frontends.cluster.stop())
        assert _failure(pending) == expected_status(EtcdError.STOPPED)
