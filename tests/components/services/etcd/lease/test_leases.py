"""Tests for the Lease service on several frontends that share one log, with message loss and leader changes.

The clients use grpcio. The tests run in real time and an etcd lease lasts at least two seconds, so they wait for events
instead of asserting when they happen.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import grpc
import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.lease import keepalive
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.etcd.frontend_cluster import ClusterHarness, FrontendCluster, running_frontends
from tests.support.etcd.lease_helpers import LEASE, KeepAliveStream, leader_isolated, wait_some_ticks


def grant(frontends: ClusterHarness, ttl_s: int, lease: int = 0, node: int = 0) -> pb.LeaseGrantResponse:
    return frontends.call(f"{LEASE}LeaseGrant", pb.LeaseGrantRequest(TTL=ttl_s, ID=lease), pb.LeaseGrantResponse, node)


def revoke(frontends: ClusterHarness, lease: int, node: int = 0) -> pb.LeaseRevokeResponse:
    return frontends.call(f"{LEASE}LeaseRevoke", pb.LeaseRevokeRequest(ID=lease), pb.LeaseRevokeResponse, node)


def time_to_live(
    frontends: ClusterHarness, lease: int, node: int = 0, keys: bool = False
) -> pb.LeaseTimeToLiveResponse:
    request = pb.LeaseTimeToLiveRequest(ID=lease, keys=keys)
    return frontends.call(f"{LEASE}LeaseTimeToLive", request, pb.LeaseTimeToLiveResponse, node)


def leases(frontends: ClusterHarness, node: int = 0) -> list[int]:
    response = frontends.call(f"{LEASE}LeaseLeases", pb.LeaseLeasesRequest(), pb.LeaseLeasesResponse, node)
    return [status.ID for status in response.leases]


def put(frontends: ClusterHarness, key: bytes, lease: int) -> None:
    frontends.call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, lease=lease), pb.PutResponse)


def keys(frontends: ClusterHarness, node: int = 0) -> list[bytes]:
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)
    response = frontends.call("/etcdserverpb.KV/Range", request, pb.RangeResponse, node)
    return [kv.key for kv in response.kvs]


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(3) as harness:
        yield harness


def failure(call: Callable[[], object]) -> tuple[grpc.StatusCode, str | None]:
    with pytest.raises(grpc.RpcError) as exc_info:
        call()
    return exc_info.value.code(), exc_info.value.details()


# --- grant, revoke, list ---------------------------------------------------------------------------


def test_grant_assigns_id_and_validates_ttl(frontends: ClusterHarness) -> None:
    generated = grant(frontends, 60)
    assert 0 < generated.ID < 1 << 63
    assert generated.TTL == 60
    assert (grant(frontends, 10, lease=5, node=1).ID, grant(frontends, 9_000_000_000, lease=-7).ID) == (5, -7)
    for too_short in (1, 0, -5):
        assert grant(frontends, too_short).TTL == 2
    assert failure(lambda: grant(frontends, 10, lease=5)) == (
        grpc.StatusCode.FAILED_PRECONDITION,
        "etcdserver: lease already exists",
    )
    assert failure(lambda: grant(frontends, 9_000_000_001)) == (
        grpc.StatusCode.OUT_OF_RANGE,
        "etcdserver: too large lease TTL",
    )


@pytest.mark.parametrize("node", [0, 1])
def test_revoking_deletes_the_keys_in_one_revision(frontends: ClusterHarness, node: int) -> None:
    grant(frontends, 60, lease=5)
    put(frontends, b"a", 5)
    put(frontends, b"b", 5)
    assert revoke(frontends, 5, node).header.revision == 4
    assert keys(frontends) == []
    for missing in (5, 0):
        assert failure(partial(revoke, frontends, missing, node)) == (
            grpc.StatusCode.NOT_FOUND,
            "etcdserver: requested lease not found",
        )


@pytest.mark.parametrize("node", [0, 1])
def test_lease_list_omits_revoked_leases(frontends: ClusterHarness, node: int) -> None:
    for lease in (9, 5, 7):
        grant(frontends, 60, lease=lease)
    revoke(frontends, 5)
    assert leases(frontends, node) == [9, 7]


# --- time to live ------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", [0, 1])
def test_time_to_live_works_on_leader_and_follower(frontends: ClusterHarness, node: int) -> None:
    grant(frontends, 1_000, lease=5)
    put(frontends, b"b", 5)
    put(frontends, b"a", 5)
    response = time_to_live(frontends, 5, node)
    assert 900 < response.TTL < 1_000
    assert (response.ID, response.grantedTTL, list(response.keys)) == (5, 1_000, [])
    assert list(time_to_live(frontends, 5, node, keys=True).keys) == [b"a", b"b"]
    unknown = time_to_live(frontends, 99, node, keys=True)
    assert (unknown.ID, unknown.TTL, unknown.grantedTTL) == (99, -1, 0)


def test_ttl_query_is_resent_after_message_loss(frontends: ClusterHarness) -> None:
    grant(frontends, 1_000, lease=5)
    frontends.run_on_loop(frontends.cluster.isolated.add, 1)
    call = frontends.start_call(
        f"{LEASE}LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=5), pb.LeaseTimeToLiveResponse, node=1
    )
    with pytest.raises(grpc.FutureTimeoutError):
        call.result(timeout=0.3)
    frontends.run_on_loop(frontends.cluster.isolated.clear)
    assert call.result(timeout=scaled(20)).TTL > 900


# --- keep-alive --------------------------------------------------------------------------------------


@pytest.mark.parametrize("node", [0, 1])
def test_keep_alive_responses_are_in_request_order(frontends: ClusterHarness, node: int) -> None:
    grant(frontends, 60, lease=5)
    grant(frontends, 70, lease=6)
    stream = KeepAliveStream(frontends, node)
    stream.send(5, 99, 6, 0, 5, 5, 6)
    assert stream.next_responses(7) == [(5, 60), (99, 0), (6, 70), (0, 0), (5, 60), (5, 60), (6, 70)]
    stream.send(5)
    stream.half_close()
    assert stream.next_responses(2) == [(5, 60), None]


def test_keep_alive_for_unknown_lease_waits_for_read_index(frontends: ClusterHarness) -> None:
    frontends.run_on_loop(frontends.cluster.hold)
    request = pb.LeaseGrantRequest(TTL=60, ID=5)
    granted = frontends.start_call(f"{LEASE}LeaseGrant", request, pb.LeaseGrantResponse, node=2)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the grant is in flight")
    stream = KeepAliveStream(frontends, 1)
    stream.send(5, 6)
    frontends.wait_for(lambda cluster: bool(cluster.pending_read_indexes), "the frontend requests a read index")
    assert stream.has_no_response()
    frontends.run_on_loop(frontends.cluster.release)
    assert stream.next_responses(2) == [(5, 60), (6, 0)]
    assert granted.result().ID == 5


@pytest.mark.integration
def test_keep_alive_through_follower_renews_only_that_lease(frontends: ClusterHarness) -> None:
    for lease in (5, 6):
        grant(frontends, 2, lease=lease)
        put(frontends, b"%d" % lease, lease)
    stream = KeepAliveStream(frontends, 1)

    def only_renewed_lease_remains() -> bool:
        stream.send(5)
        assert stream.next_response() == (5, 2)
        return leases(frontends, 2) == [5]

    eventually(only_renewed_lease_remains, "the lease without keep-alives expires")
    assert keys(frontends) == [b"5"]
    assert time_to_live(frontends, 6).TTL == -1
    stream.close()
    eventually(lambda: leases(frontends) == [], "the other lease expires after its client disconnects")
    assert keys(frontends) == []


def test_keep_alive_waits_for_leader_confirmation(frontends: ClusterHarness) -> None:
    grant(frontends, 60, lease=5)
    stream = KeepAliveStream(frontends, 1)
    with leader_isolated(frontends):
        stream.send(5, 5)
        wait_some_ticks(frontends)
        assert stream.has_no_response()
    assert stream.next_responses(2) == [(5, 60)] * 2


def test_leader_without_quorum_contact_confirms_no_keep_alives(frontends: ClusterHarness) -> None:
    grant(frontends, 60, lease=5)
    group = frontends.cluster.nodes[0].group
    frontends.run_on_loop(lambda: setattr(group, "quorum_contact_ms", lambda: group.now_ms() - 10_000))
    streams = [KeepAliveStream(frontends, node) for node in (0, 1)]
    for stream in streams:
        stream.send(5)
    start_ms = frontends.run_on_loop(group.now_ms)
    frontends.wait_for(lambda cluster: group.now_ms() > start_ms + 200, "a few ticks have passed")
    assert all(stream.has_no_response() for stream in streams)
    frontends.run_on_loop(lambda: delattr(group, "quorum_contact_ms"))
    assert [stream.next_response() for stream in streams] == [(5, 60)] * 2


@pytest.mark.integration
def test_keep_alive_after_proposed_expiry_waits_and_returns_zero_ttl(frontends: ClusterHarness) -> None:
    grant(frontends, 2, lease=5)
    frontends.run_on_loop(frontends.cluster.hold)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the leader proposes the expiry")
    streams = [KeepAliveStream(frontends, node) for node in (0, 1)]
    for stream in streams:
        stream.send(5)
    start_ms = frontends.run_on_loop(lambda: frontends.cluster.nodes[0].group.now_ms())
    frontends.wait_for(lambda cluster: cluster.nodes[0].group.now_ms() > start_ms + 200, "a few ticks have passed")
    assert all(stream.has_no_response() for stream in streams)
    frontends.run_on_loop(frontends.cluster.release)
    assert [stream.next_response() for stream in streams] == [(5, 0)] * 2


@pytest.mark.integration
def test_lost_expiry_is_proposed_again(frontends: ClusterHarness) -> None:
    grant(frontends, 2, lease=5)
    frontends.run_on_loop(frontends.cluster.hold)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the leader proposes the expiry")
    frontends.run_on_loop(frontends.cluster.drop_pending)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the leader proposes the expiry again")
    frontends.run_on_loop(frontends.cluster.release)
    eventually(lambda: leases(frontends) == [], "the lease expires")


def test_process_pause_does_not_expire_leases(frontends: ClusterHarness) -> None:
    grant(frontends, 2, lease=5)
    frontends.run_on_loop(frontends.cluster.hold)
    leader = frontends.cluster.nodes[0]
    frontends.run_on_loop(lambda: leader.frontend.tick(leader.group.now_ms() + 10_000))
    assert frontends.run_on_loop(lambda: leader.group.submissions[1:]) == []
    frontends.run_on_loop(frontends.cluster.release)
    assert leases(frontends) == [5]


@pytest.mark.integration
def test_new_leader_resets_lease_ttls_and_then_expires_them(frontends: ClusterHarness) -> None:
    grant(frontends, 2, lease=5)
    grant(frontends, 1_000, lease=6)
    stream = KeepAliveStream(frontends, 2)
    frontends.run_on_loop(frontends.cluster.set_leader, None)
    stream.send(6)
    assert stream.has_no_response()
    frontends.run_on_loop(frontends.cluster.set_leader, 1)
    assert stream.next_response() == (6, 1_000)
    assert time_to_live(frontends, 6, node=2).TTL > 990
    eventually(lambda: leases(frontends, 2) == [6], "the new leader expires the lease without keep-alives")
    assert frontends.run_on_loop(
        lambda: [node.frontend.stats()["tracked_leases"] for node in frontends.cluster.nodes]
    ) == [0, 1, 0]


@pytest.mark.integration
def test_expiry_pending_during_leadership_transfer_has_no_effect(frontends: ClusterHarness) -> None:
    grant(frontends, 2, lease=5)
    frontends.run_on_loop(frontends.cluster.hold)
    frontends.wait_for(lambda cluster: bool(cluster.log), "the leader proposes the expiry")
    frontends.run_on_loop(frontends.cluster.transfer_leadership, 1)
    frontends.run_on_loop(frontends.cluster.release)
    stream = KeepAliveStream(frontends, 2)
    stream.send(5)
    assert stream.next_response() == (5, 2)
    assert leases(frontends) == [5]


@pytest.mark.integration
def test_keep_alive_without_leader_eventually_fails() -> None:
    with running_frontends(1, lease_margin_ms=100) as frontends:
        frontends.run_on_loop(frontends.cluster.set_leader, None)
        stream = KeepAliveStream(frontends)
        stream.send(5)
        assert failure(stream.next_response) == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")


def test_malformed_keep_alive_ends_stream(frontends: ClusterHarness) -> None:
    stream = KeepAliveStream(frontends)
    stream.send_raw(b"\xff\xff\xff")
    code, details = failure(stream.next_response)
    assert code == grpc.StatusCode.INTERNAL
    assert details is not None
    assert details.startswith("grpc: failed to unmarshal the received message")


def test_malformed_keep_alive_ends_stream_after_earlier_responses(frontends: ClusterHarness) -> None:
    grant(frontends, 60, lease=5)
    stream = KeepAliveStream(frontends, 1)
    with leader_isolated(frontends):
        stream.send(5)
        stream.send_raw(b"\xff\xff\xff")
        stream.send(5)
        stream.half_close()
        wait_some_ticks(frontends)
    assert stream.next_response() == (5, 60)
    assert failure(stream.next_response)[0] == grpc.StatusCode.INTERNAL


def test_stream_with_too_many_pending_keep_alives_is_closed(
    frontends: ClusterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keepalive, "MAX_PENDING_PER_STREAM", 100)
    frontends.run_on_loop(frontends.cluster.hold)
    stream = KeepAliveStream(frontends, 1)
    stream.send(*range(1, 200))
    assert failure(stream.next_response) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
    frontends.run_on_loop(frontends.cluster.release)


def test_only_leader_tracks_lease_deadlines(frontends: ClusterHarness) -> None:
    grant(frontends, 60, lease=5)

    def tracked_counts(cluster: FrontendCluster) -> list[int]:
        return [node.frontend.stats()["tracked_leases"] for node in cluster.nodes]

    assert frontends.run_on_loop(tracked_counts, frontends.cluster) == [1, 0, 0]
