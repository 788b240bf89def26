"""Tests for the text of `/zookeeper/config`, the command that writes it, and the changes that a request asks for."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import ReconfigRequest
from quorate.services.cluster_admin import Member, Membership, MembershipChanges
from quorate.services.zookeeper.reconfig.servers import format_config, parse_config, plan_changes
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.config_znode import CONFIG_PATH
from quorate.services.zookeeper.store.store import ZooKeeperStore

MEMBERSHIP = Membership(
    26,
    [
        Member(1, "[::1]:3181", True, "b", "[::1]:2181"),
        Member(0, "a:3181", True, "a", "a:2181"),
        Member(7, "127.0.0.1:3187", False),
    ],
    [0, 1],
    is_changing=False,
)
TEXT = (
    b"server.0=a:3181:0:participant;a:2181\n"
    b"server.1=[::1]:3181:0:participant;[::1]:2181\n"
    b"server.7=127.0.0.1:3187:0:observer\n"
    b"version=1a"
)


def plan(joining: bytes | None = None, leaving: bytes | None = None, members: bytes | None = None) -> MembershipChanges:
    return plan_changes(ReconfigRequest(joining, leaving, members, -1), MEMBERSHIP)[0]


def test_members_are_listed_in_zookeepers_format() -> None:
    assert format_config(MEMBERSHIP, {}, True) == TEXT
    assert format_config(MEMBERSHIP, parse_config(TEXT), True) == TEXT


def test_declared_client_address_applies_only_until_the_node_reports_one() -> None:
    declared = parse_config(b"server.0=a:3181:5;x:1\nserver.1=old:1:2;3\n\xff\nserver.7=0.0.0.0:3187:9;2187")
    assert format_config(MEMBERSHIP, declared, True).splitlines()[:3] == [
        b"server.0=a:3181:5:participant;a:2181",
        b"server.1=[::1]:3181:0:participant;[::1]:2181",
        b"server.7=0.0.0.0:3187:9:observer;0.0.0.0:2187",
    ]
    assert b";" not in format_config(MEMBERSHIP, declared, False)


def test_requests_become_changes() -> None:
    joining = b"server.7=localhost:3187:1;2187, server.8=d:1:2:observer;3,server.9=e:1:2;e:3"
    assert plan(joining, b"1, 55") == MembershipChanges(26, {8: "d:1", 9: "e:1"}, [7, 9], [1])
    assert plan(members=TEXT) == MembershipChanges(26, {}, [], [])
    assert plan(leaving=b"0", members=b"server.0=a:3181:1,server.2=c:1:2") == MembershipChanges(
        26, {2: "c:1"}, [2], [1, 7]
    )


@pytest.mark.parametrize(
    "arguments",
    [
        {"joining": b"some thing"},
        {"joining": b"server.2=c:1:2"},
        {"joining": b"server.2=c:1:1;3"},
        {"joining": b"server.2=c:1:2;65536"},
        {"joining": b"server.2=c:1:2:leader;3"},
        {"joining": b"server.2=\xff:1:2;3"},
        {"joining": b"server.0=a:3181:0:observer;2181"},
        {"joining": b"server.0=b:3181:0;2181"},
        {"joining": b"server.0=a:3181:0;2182"},
        {"leaving": b"one"},
        {"leaving": b"0_1"},
        {"leaving": b"0,1"},
        {"leaving": b"7," * 10_000},
        {"members": b""},
        {"members": TEXT + b"\ngroup.1=0:1"},
    ],
)
def test_invalid_request_is_rejected(arguments: dict[str, bytes]) -> None:
    with pytest.raises(ValueError, match=r"."):
        plan(**arguments)


def test_publication_is_conditional_and_does_not_survive_a_restore() -> None:
    store = ZooKeeperStore()
    empty_bytes = store.tree.data_bytes
    first, second = store.apply([commands.publish_config(0, TEXT), commands.publish_config(0, b"stale")], 1)
    assert (first[0], first[3][0][:2], second[0]) == (0, (3, CONFIG_PATH), ErrorCode.BAD_VERSION)
    znode = store.tree.get(CONFIG_PATH)
    assert znode is not None
    assert znode.data_buffer[4:] == TEXT
    store.prepare_restore(0)
    assert (znode.data_buffer[4:], store.tree.data_bytes) == (b"", empty_bytes)
