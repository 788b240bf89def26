"""Tests for etcd's administrative calls: membership, leadership transfer, alarms and hashes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import grpc
import msgspec
import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.cluster_admin import ClusterChangeError, ClusterErrorCode
from quorate.services.etcd.rpc.auth_interceptor import OPERATOR_REQUIRED_MESSAGE
from quorate.services.etcd.rpc.cluster import ADDRESS_CHANGE_MESSAGE
from tests.support.etcd.frontend_cluster import ClusterHarness, running_frontends

CLUSTER, MAINTENANCE = "/etcdserverpb.Cluster/Member", "/etcdserverpb.Maintenance/"
PUT, RANGE, DELETE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/DeleteRange"


@pytest.fixture
def frontends() -> Iterator[ClusterHarness]:
    with running_frontends(3) as frontends:
        yield frontends


def error_message(call: Callable[[], Any]) -> str:
    with pytest.raises(grpc.RpcError) as exc_info:
        call()
    return exc_info.value.details() or ""


# --- members --------------------------------------------------------------------------------------


def add(frontends: ClusterHarness, *urls: str, learner: bool = False) -> pb.MemberAddResponse:
    return frontends.call(f"{CLUSTER}Add", pb.MemberAddRequest(peerURLs=urls, isLearner=learner), pb.MemberAddResponse)


def promote(frontends: ClusterHarness, member_id: int) -> pb.MemberPromoteResponse:
    return frontends.call(f"{CLUSTER}Promote", pb.MemberPromoteRequest(ID=member_id), pb.MemberPromoteResponse)


def remove(frontends: ClusterHarness, member_id: int) -> pb.MemberRemoveResponse:
    return frontends.call(f"{CLUSTER}Remove", pb.MemberRemoveRequest(ID=member_id), pb.MemberRemoveResponse)


def test_learner_is_added_promoted_and_removed(frontends: ClusterHarness) -> None:
    added = add(frontends, "http://10.0.0.4:3181", learner=True)
    assert added.member.isLearner and not added.member.name and not added.member.clientURLs
    assert len(added.members) == 4 and added.member in added.members
    member_id = added.member.ID
    assert error_message(lambda: promote(frontends, member_id)) == EtcdError.LEARNER_NOT_READY.message, (
        "the learner has not joined yet"
    )
    frontends.cluster.members[3] = dataclasses.replace(frontends.cluster.members[3], name="late")
    assert not any(member.isLearner for member in promote(frontends, member_id).members)
    assert error_message(lambda: promote(frontends, member_id)) == EtcdError.MEMBER_NOT_LEARNER.message
    assert len(remove(frontends, member_id).members) == 3
    assert error_message(lambda: remove(frontends, member_id)) == EtcdError.MEMBER_NOT_FOUND.message
    assert not add(frontends, "http://10.0.0.4:3181").member.isLearner, (
        "a member that will become a voter is not reported as a learner"
    )


@pytest.mark.parametrize(
    "urls", [(), ("",), ("10.0.0.4:3181",), ("http://10.0.0.4",), ("http://h:1/p",), ("http://h:x",)]
)
def test_invalid_peer_urls_are_rejected(urls: tuple[str, ...], frontends: ClusterHarness) -> None:
    assert error_message(lambda: add(frontends, *urls)) == EtcdError.MEMBER_BAD_URLS.message


def test_member_update_rejects_changed_or_duplicate_peer_url(frontends: ClusterHarness) -> None:
    [member, other] = frontends.call(f"{CLUSTER}List", b"", pb.MemberListResponse).members[:2]

    def update(url: str) -> pb.MemberUpdateResponse:
        request = pb.MemberUpdateRequest(ID=member.ID, peerURLs=[url])
        return frontends.call(f"{CLUSTER}Update", request, pb.MemberUpdateResponse)

    assert len(update(member.peerURLs[0]).members) == 3
    assert error_message(lambda: update("http://10.0.0.9:3181")) == ADDRESS_CHANGE_MESSAGE
    assert error_message(lambda: add(frontends, other.peerURLs[0])) == EtcdError.PEER_URL_EXISTS.message
    assert error_message(lambda: update(other.peerURLs[0])) == EtcdError.PEER_URL_EXISTS.message


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (ClusterErrorCode.DANGEROUS, EtcdError.NOT_ENOUGH_STARTED.message),
        (ClusterErrorCode.UNKNOWN, EtcdError.TIMEOUT.message),
        (ClusterErrorCode.FORBIDDEN, "quorate: another change is in progress"),
    ],
)
def test_member_removal_failure_maps_to_etcd_error(
    code: ClusterErrorCode, message: str, frontends: ClusterHarness
) -> None:
    frontends.cluster.nodes[0].cluster.change_error = ClusterChangeError(code, "another change is in progress")
    [member, *_] = frontends.call(f"{CLUSTER}List", b"", pb.MemberListResponse).members
    assert error_message(lambda: remove(frontends, member.ID)) == message


def test_loser_of_concurrent_changes_gets_etcds_error(
    frontends: ClusterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    member_id, admin = (
        add(frontends, "http://10.0.0.4:3181", learner=True).member.ID,
        frontends.cluster.nodes[0].cluster,
    )
    frontends.cluster.members[3] = dataclasses.replace(frontends.cluster.members[3], name="late")

    async def lose_race(change: Callable[[int], Any], node: int) -> None:
        await change(node)
        raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, "the membership has changed")

    monkeypatch.setattr(admin, "promote", partial(lose_race, admin.promote))
    monkeypatch.setattr(admin, "remove", partial(lose_race, admin.remove))
    assert error_message(lambda: promote(frontends, member_id)) == "etcdserver: can only promote a learner member"
    assert error_message(lambda: remove(frontends, member_id)) == "etcdserver: member not found"


def test_only_operators_change_members_and_leaders(frontends: ClusterHarness) -> None:
    member_ids = {m.name: m.ID for m in frontends.call(f"{CLUSTER}List", b"", pb.MemberListResponse).members}
    frontends.cluster.only_operators = True
    errors = [
        error_message(lambda: add(frontends, "http://10.0.0.4:3181")),
        error_message(lambda: frontends.call(f"{CLUSTER}Update", b"", pb.MemberUpdateResponse)),
        error_message(lambda: promote(frontends, member_ids["node-2"])),
        error_message(lambda: remove(frontends, member_ids["node-2"])),
        error_message(
            lambda: frontends.call(f"{MAINTENANCE}MoveLeader", pb.MoveLeaderRequest(targetID=1), pb.MoveLeaderResponse)
        ),
    ]
    assert errors == [OPERATOR_REQUIRED_MESSAGE] * 5
    assert len(frontends.cluster.members) == 3


def test_only_leader_accepts_move_leader(frontends: ClusterHarness) -> None:
    member_ids = {m.name: m.ID for m in frontends.call(f"{CLUSTER}List", b"", pb.MemberListResponse).members}

    def move(target: int, node: int = 0) -> pb.MoveLeaderResponse:
        return frontends.call(
            f"{MAINTENANCE}MoveLeader", pb.MoveLeaderRequest(targetID=target), pb.MoveLeaderResponse, node
        )

    assert error_message(lambda: move(member_ids["node-2"], 1)) == EtcdError.NOT_LEADER.message
    assert error_message(lambda: move(77)) == EtcdError.BAD_TRANSFEREE.message
    move(member_ids["node-2"])
    assert frontends.cluster.leader == 2


# --- alarms ---------------------------------------------------------------------------------------


def alarm(frontends: ClusterHarness, action: str, alarm_type: str = "NONE", member: int = 0) -> list[tuple[int, int]]:
    request = pb.AlarmRequest(action=action, alarm=alarm_type, memberID=member)
    response = frontends.call(f"{MAINTENANCE}Alarm", request, pb.AlarmResponse, 1)
    return [(item.memberID, item.alarm) for item in response.alarms]


def test_manual_nospace_alarm_blocks_puts_until_disarmed(frontends: ClusterHarness) -> None:
    assert alarm(frontends, "ACTIVATE", "NOSPACE", 7) == alarm(frontends, "GET") == [(7, pb.NOSPACE)]
    assert frontends.run_on_loop(frontends.cluster.nodes[0].frontend.stats)["raised_alarms"] == 1
    assert (
        error_message(lambda: frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse))
        == EtcdError.NO_SPACE.message
    )
    frontends.call(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse)
    assert alarm(frontends, "DEACTIVATE", "NOSPACE", 8) == []
    assert alarm(frontends, "DEACTIVATE", "NOSPACE", 7) == [(7, pb.NOSPACE)]
    frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert alarm(frontends, "GET") == alarm(frontends, "ACTIVATE") == []


def test_corrupt_alarm_immediately_blocks_reads_and_writes(frontends: ClusterHarness) -> None:
    frontends.run_on_loop(frontends.cluster.hold)
    raised = frontends.start_call(
        f"{MAINTENANCE}Alarm", pb.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"), pb.AlarmResponse
    )
    frontends.wait_for(lambda cluster: bool(cluster.log), "the alarm is in flight")
    late = frontends.start_call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    frontends.wait_for(
        lambda cluster: sum(len(item.commands) for item in cluster.log) == 2, "the put is in flight behind the alarm"
    )
    frontends.run_on_loop(frontends.cluster.release)
    raised.result()
    corrupt = EtcdError.CORRUPT.message
    assert error_message(late.result) == corrupt
    assert error_message(lambda: frontends.call(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse, 1)) == corrupt
    assert (
        error_message(lambda: frontends.call(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse))
        == corrupt
    )
    assert alarm(frontends, "DEACTIVATE", "CORRUPT") == [(0, pb.CORRUPT)]
    frontends.call(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


# --- hashes ---------------------------------------------------------------------------------------


def hashes(frontends: ClusterHarness, revision: int = 0) -> list[tuple[int, int]]:
    """Return the HashKV and Hash results of each node."""
    request = pb.HashKVRequest(revision=revision)
    return [
        (
            frontends.call(f"{MAINTENANCE}HashKV", request, pb.HashKVResponse, node).hash,
            frontends.call(f"{MAINTENANCE}Hash", b"", pb.HashResponse, node).hash,
        )
        for node in range(3)
    ]


def test_hashes_match_across_nodes_and_reveal_corruption(frontends: ClusterHarness) -> None:
    for value in (b"1", b"2"):
        frontends.call(PUT, pb.PutRequest(key=b"k", value=value), pb.PutResponse)
    frontends.call(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse)
    assert len(set(hashes(frontends))) == 1
    before = hashes(frontends, 3)
    assert before[0] != hashes(frontends)[0], "the hash must cover the deletion"
    frontends.call(PUT, pb.PutRequest(key=b"other"), pb.PutResponse)
    assert [kv for kv, _ in hashes(frontends, 3)] == [kv for kv, _ in before], (
        "the hash at a fixed revision must not change"
    )
    [history] = frontends.cluster.nodes[2].store._keyspace.history.chunks
    history[0] = msgspec.structs.replace(history[0], value=b"?")
    (kv_hash, full_hash), second, (corrupt_kv_hash, corrupt_full_hash) = hashes(frontends)
    assert (kv_hash, full_hash) == second and corrupt_kv_hash != kv_hash and corrupt_full_hash != full_hash
    assert error_message(lambda: hashes(frontends, 99)) == EtcdError.FUTURE_REVISION.message


def test_defragment_succeeds_and_downgrade_is_rejected(frontends: ClusterHarness) -> None:
    frontends.call(f"{MAINTENANCE}Defragment", b"", pb.DefragmentResponse)

    def downgrade(action: str, version: str = "") -> str:
        request = pb.DowngradeRequest(action=action, version=version)
        return error_message(lambda: frontends.call(f"{MAINTENANCE}Downgrade", request, pb.DowngradeResponse))

    assert downgrade("CANCEL") == EtcdError.NO_DOWNGRADE.message
    assert downgrade("ENABLE", "3.6") == EtcdError.INVALID_DOWNGRADE.message
    assert downgrade("VALIDATE", "new") == EtcdError.WRONG_DOWNGRADE_VERSION.message
