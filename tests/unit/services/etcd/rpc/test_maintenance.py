"""What operators ask of the etcd service: members, leadership, alarms, hashes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import grpc
import msgspec
import pytest

from quorate.services.api import NotDone, WhyNot
from quorate.services.etcd.rpc.auth_interceptor import ONLY_OPERATORS
from quorate.services.etcd.rpc.cluster import MOVE_IT
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.frontend_cluster import Doors, serving

CLUSTER, MAINTENANCE = "/etcdserverpb.Cluster/Member", "/etcdserverpb.Maintenance/"
PUT, RANGE, DELETE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/DeleteRange"


@pytest.fixture
def doors() -> Iterator[Doors]:
    with serving(3) as doors:
        yield doors


def said(ask: Callable[[], Any]) -> str:
    with pytest.raises(grpc.RpcError) as refusal:
        ask()
    return refusal.value.details() or ""


# --- members --------------------------------------------------------------------------------------


def add(doors: Doors, *urls: str, learner: bool = False) -> pb.MemberAddResponse:
    return doors.ask(f"{CLUSTER}Add", pb.MemberAddRequest(peerURLs=urls, isLearner=learner), pb.MemberAddResponse)


def promote(doors: Doors, number: int) -> pb.MemberPromoteResponse:
    return doors.ask(f"{CLUSTER}Promote", pb.MemberPromoteRequest(ID=number), pb.MemberPromoteResponse)


def remove(doors: Doors, number: int) -> pb.MemberRemoveResponse:
    return doors.ask(f"{CLUSTER}Remove", pb.MemberRemoveRequest(ID=number), pb.MemberRemoveResponse)


def test_a_member_is_added_learns_votes_and_leaves(doors: Doors) -> None:
    added = add(doors, "http://10.0.0.4:3181", learner=True)
    assert added.member.isLearner and not added.member.name and not added.member.clientURLs
    assert len(added.members) == 4 and added.member in added.members
    number = added.member.ID
    assert said(lambda: promote(doors, number)) == EtcdError.LEARNER_NOT_READY.message, "it has not come yet"
    doors.cluster.members[3] = dataclasses.replace(doors.cluster.members[3], name="late")
    assert not any(member.isLearner for member in promote(doors, number).members)
    assert said(lambda: promote(doors, number)) == EtcdError.MEMBER_NOT_LEARNER.message
    assert len(remove(doors, number).members) == 3
    assert said(lambda: remove(doors, number)) == EtcdError.MEMBER_NOT_FOUND.message
    assert not add(doors, "http://10.0.0.4:3181").member.isLearner, "it votes as soon as it may"


@pytest.mark.parametrize(
    "urls", [(), ("",), ("10.0.0.4:3181",), ("http://10.0.0.4",), ("http://h:1/p",), ("http://h:x",)]
)
def test_what_is_no_url_of_a_member(urls: tuple[str, ...], doors: Doors) -> None:
    assert said(lambda: add(doors, *urls)) == EtcdError.MEMBER_BAD_URLS.message


def test_a_member_is_moved_by_its_settings(doors: Doors) -> None:
    [own, other] = doors.ask(f"{CLUSTER}List", b"", pb.MemberListResponse).members[:2]

    def update(url: str) -> pb.MemberUpdateResponse:
        request = pb.MemberUpdateRequest(ID=own.ID, peerURLs=[url])
        return doors.ask(f"{CLUSTER}Update", request, pb.MemberUpdateResponse)

    assert len(update(own.peerURLs[0]).members) == 3
    assert said(lambda: update("http://10.0.0.9:3181")) == MOVE_IT
    assert said(lambda: update(other.peerURLs[0])) == EtcdError.PEER_URL_EXISTS.message
    assert said(lambda: add(doors, other.peerURLs[0])) == EtcdError.PEER_URL_EXISTS.message


@pytest.mark.parametrize(
    ("why", "words"),
    [
        (WhyNot.DANGEROUS, EtcdError.NOT_ENOUGH_STARTED.message),
        (WhyNot.UNKNOWN, EtcdError.TIMEOUT.message),
        (WhyNot.FORBIDDEN, "quorate: another change is under way"),
    ],
)
def test_why_a_member_is_not_removed(why: WhyNot, words: str, doors: Doors) -> None:
    doors.cluster.nodes[0].cluster.forbids = NotDone(why, "another change is under way")
    [member, *_] = doors.ask(f"{CLUSTER}List", b"", pb.MemberListResponse).members
    assert said(lambda: remove(doors, member.ID)) == words


def test_only_operators_change_members_and_leaders(doors: Doors) -> None:
    numbers = {m.name: m.ID for m in doors.ask(f"{CLUSTER}List", b"", pb.MemberListResponse).members}
    doors.cluster.only_operators = True
    refused = [
        said(lambda: add(doors, "http://10.0.0.4:3181")),
        said(lambda: promote(doors, numbers["node-2"])),
        said(lambda: remove(doors, numbers["node-2"])),
        said(lambda: doors.ask(f"{MAINTENANCE}MoveLeader", pb.MoveLeaderRequest(targetID=1), pb.MoveLeaderResponse)),
    ]
    assert refused == [ONLY_OPERATORS] * 4
    assert len(doors.cluster.members) == 3


def test_a_leadership_is_handed_over_by_the_leader_alone(doors: Doors) -> None:
    numbers = {m.name: m.ID for m in doors.ask(f"{CLUSTER}List", b"", pb.MemberListResponse).members}

    def move(target: int, node: int = 0) -> pb.MoveLeaderResponse:
        return doors.ask(f"{MAINTENANCE}MoveLeader", pb.MoveLeaderRequest(targetID=target), pb.MoveLeaderResponse, node)

    assert said(lambda: move(numbers["node-2"], 1)) == EtcdError.NOT_LEADER.message
    assert said(lambda: move(77)) == EtcdError.BAD_TRANSFEREE.message
    move(numbers["node-2"])
    assert doors.cluster.leader == 2


# --- alarms ---------------------------------------------------------------------------------------


def alarm(doors: Doors, action: str, kind: str = "NONE", member: int = 0) -> list[tuple[int, int]]:
    request = pb.AlarmRequest(action=action, alarm=kind, memberID=member)
    answer = doors.ask(f"{MAINTENANCE}Alarm", request, pb.AlarmResponse, 1)
    return [(each.memberID, each.alarm) for each in answer.alarms]


def test_an_alarm_raised_by_hand_stops_writes_until_it_is_disarmed(doors: Doors) -> None:
    assert alarm(doors, "ACTIVATE", "NOSPACE", 7) == alarm(doors, "GET") == [(7, pb.NOSPACE)]
    assert doors.pull(doors.cluster.nodes[0].door.summary)["raised_alarms"] == 1
    assert said(lambda: doors.ask(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)) == EtcdError.NO_SPACE.message
    doors.ask(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse)
    assert alarm(doors, "DEACTIVATE", "NOSPACE", 8) == []
    assert alarm(doors, "DEACTIVATE", "NOSPACE", 7) == [(7, pb.NOSPACE)]
    doors.ask(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    assert alarm(doors, "GET") == alarm(doors, "ACTIVATE") == []


def test_the_alarm_corrupt_stops_all_at_once(doors: Doors) -> None:
    doors.pull(doors.cluster.hold)
    raised = doors.begin(f"{MAINTENANCE}Alarm", pb.AlarmRequest(action="ACTIVATE", alarm="CORRUPT"), pb.AlarmResponse)
    doors.wait_for(lambda cluster: bool(cluster.log), "it is on its way")
    late = doors.begin(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)
    doors.wait_for(lambda cluster: sum(len(each.commands) for each in cluster.log) == 2, "and a put behind it")
    doors.pull(doors.cluster.release)
    raised.result()
    corrupt = EtcdError.CORRUPT.message
    assert said(late.result) == corrupt
    assert said(lambda: doors.ask(RANGE, pb.RangeRequest(key=b"k"), pb.RangeResponse, 1)) == corrupt
    assert said(lambda: doors.ask(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse)) == corrupt
    assert alarm(doors, "DEACTIVATE", "CORRUPT") == [(0, pb.CORRUPT)]
    doors.ask(PUT, pb.PutRequest(key=b"k"), pb.PutResponse)


# --- hashes ---------------------------------------------------------------------------------------


def hashes(doors: Doors, revision: int = 0) -> list[tuple[int, int]]:
    """HashKV and Hash of each node."""
    request = pb.HashKVRequest(revision=revision)
    return [
        (
            doors.ask(f"{MAINTENANCE}HashKV", request, pb.HashKVResponse, node).hash,
            doors.ask(f"{MAINTENANCE}Hash", b"", pb.HashResponse, node).hash,
        )
        for node in range(3)
    ]


def test_hashes_are_equal_on_all_nodes_and_show_one_whose_data_differs(doors: Doors) -> None:
    for value in (b"1", b"2"):
        doors.ask(PUT, pb.PutRequest(key=b"k", value=value), pb.PutResponse)
    doors.ask(DELETE, pb.DeleteRangeRequest(key=b"k"), pb.DeleteRangeResponse)
    assert len(set(hashes(doors))) == 1
    before = hashes(doors, 3)
    assert before[0] != hashes(doors)[0], "a deletion is in the hash"
    doors.ask(PUT, pb.PutRequest(key=b"other"), pb.PutResponse)
    assert [kv for kv, _ in hashes(doors, 3)] == [kv for kv, _ in before], "of a revision they stay"
    [history] = doors.cluster.nodes[2].store._keyspace.history.chunks
    history[0] = msgspec.structs.replace(history[0], value=b"?")
    (one, whole), second, (damaged, damaged_whole) = hashes(doors)
    assert (one, whole) == second and damaged != one and damaged_whole != whole
    assert said(lambda: hashes(doors, 99)) == EtcdError.FUTURE_REVISION.message


def test_defragment_succeeds_and_no_downgrade_is_under_way(doors: Doors) -> None:
    doors.ask(f"{MAINTENANCE}Defragment", b"", pb.DefragmentResponse)

    def downgrade(action: str, version: str = "") -> str:
        request = pb.DowngradeRequest(action=action, version=version)
        return said(lambda: doors.ask(f"{MAINTENANCE}Downgrade", request, pb.DowngradeResponse))

    assert downgrade("CANCEL") == EtcdError.NO_DOWNGRADE.message
    assert downgrade("ENABLE", "3.6") == EtcdError.INVALID_DOWNGRADE.message
    assert downgrade("VALIDATE", "new") == EtcdError.WRONG_VERSION.message
