"""Tests for `reconfig` and `/zookeeper/config` on node processes, with kazoo and Curator."""

from __future__ import annotations

import json
import struct
import subprocess
import threading
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import (
    BadArgumentsError,
    BadVersionError,
    ConnectionLoss,
    NewConfigNoQuorumError,
    NoAuthError,
)
from kazoo.security import OPEN_ACL_UNSAFE

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import PING_XID, Op
from quorate.node.config.address import Address
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster, Node, eventually, pause, succeed
from tests.support.e2e.raw_zookeeper_client import RawClient, buffer, frame, get_data_body, request_body
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.zookeeper.curator import JARS, JAVA

pytestmark = pytest.mark.processes

CONFIG = "/zookeeper/config"
SETTINGS: Any = {"zookeeper": {"reconfig_enabled": True, "super_digest": "super:D/InIHSb7yEEbrWz8b9l71RjZJU="}}
EMPTY_RECONFIG = request_body(1, Op.RECONFIG, buffer(b"") * 2 + b"\xff" * 12)


def superuser(cluster: Cluster, node: Node, timeout_s: float = 10.0) -> Any:
    client = cluster.client([node], timeout_s=timeout_s)
    client.add_auth("digest", "super:test")
    eventually(lambda: client.get(CONFIG)[0].count(b";") == len(cluster.nodes), "all members are listed")
    return client


def line_of(node: Node, role: str = "participant") -> str:
    return f"server.{node.node}={node.peer}:0:{role};{node.address}"


def lines_of(data: bytes) -> list[str]:
    return data.decode().splitlines()[:-1]


def version_of(data: bytes) -> int:
    return int(data.rpartition(b"version=")[2], 16)


def test_observer_that_never_starts_is_added_and_removed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1, SETTINGS).start()
    [node] = cluster.nodes
    client, anonymous = superuser(cluster, node), cluster.client()
    changed = threading.Event()
    before = anonymous.get(CONFIG, watch=lambda event: changed.set())[0]
    assert lines_of(before) == [line_of(node)]
    joining = "server.100=0.0.0.0:1:2:observer;0.0.0.0:3"
    client.set_acls(CONFIG, OPEN_ACL_UNSAFE)  # This ACL must not grant the permission to reconfigure.
    for session, arguments, error in [
        (anonymous, (joining, None, None), NoAuthError),
        (anonymous, (joining, None, None, version_of(before) + 1), BadVersionError),
        (anonymous, ("some thing", None, None), BadArgumentsError),
        (client, (None, "0", None), BadArgumentsError),
        (client, (f"{joining},server.5={node.peer}:0:observer;1", None, None), BadArgumentsError),
        (client, (f"{joining},server.5=127.0.0.1:4:5:participant;6", None, None), NewConfigNoQuorumError),
    ]:
        with pytest.raises(error):
            session.reconfig(*arguments)
    assert client.get(CONFIG)[0] == before
    assert not changed.is_set()

    added, read = client.reconfig_async(joining, None, None, version_of(before)), client.get_async(CONFIG)
    assert lines_of(added.get()[0]) == [line_of(node), joining]
    assert read.get() == added.get()
    assert changed.wait(scaled(10))
    assert lines_of(client.reconfig(None, None, line_of(node))[0]) == [line_of(node)]

    def audited_outcomes() -> list[str]:
        entries = map(json.loads, (node.data / "audit.log").read_text().split("\n")[:-1])
        return [entry["outcome"] for entry in entries if entry["operation"] == "reconfig"]

    eventually(lambda: len(audited_outcomes()) == 8, "every request is audited")
    assert "no auth" in audited_outcomes()[0]
    assert audited_outcomes()[-2:] == ["ok", "ok"]


def test_only_one_of_concurrent_requests_succeeds(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS).start()
    clients = [superuser(cluster, node) for node in cluster.nodes]
    for round_number in range(4):
        clients[0].sync(CONFIG)
        version = version_of(clients[0].get(CONFIG)[0])
        # An odd round changes no member.
        requests = [
            client.reconfig_async(None, "99", None, version)
            if round_number % 2
            else client.reconfig_async(f"server.{10 + i}=localhost:{1 + i}:0:observer;9", "10,11,12", None, version)
            for i, client in enumerate(clients)
        ]
        for request in requests:
            request.wait()
        assert sorted(type(request.exception).__name__ for request in requests) == [
            *["BadVersionError"] * 2,
            "NoneType",
        ]


def test_config_lists_members_without_client_addresses_while_reconfig_is_disabled(cluster: Cluster) -> None:
    """Curator would replace its connection string with the addresses, and Curator 5.4 would lose its chroot."""
    client = cluster.client()
    succeed(cluster.command("member", "add", "5", "127.0.0.1:1"))
    expected = [*(line_of(node).partition(";")[0] for node in cluster.nodes), "server.5=127.0.0.1:1:0:observer"]
    eventually(lambda: lines_of(client.get(CONFIG)[0]) == expected, "the learner is listed")
    with RawClient(cluster.nodes[0].config.listen["zookeeper"]) as raw:
        raw.open_session(10_000)
        assert raw.call(EMPTY_RECONFIG)[0] == ErrorCode.RECONFIG_DISABLED


def test_no_client_address_is_listed_if_remote_clients_would_get_a_loopback_address(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(1, {**SETTINGS, "insecure": ["zookeeper"]})
    [node] = cluster.nodes
    wildcard = Address("0.0.0.0", node.config.listen["zookeeper"].port)
    node.config_path.write_text(node.config_path.read_text().replace(node.address, str(wildcard)))
    client = cluster.start().client()
    client.add_auth("digest", "super:test")
    data, _ = client.reconfig("server.1=127.0.0.1:1:2:observer;3", None, None)
    assert lines_of(data) == [f"server.0={node.peer}:0:participant", "server.1=127.0.0.1:1:2:observer"]


def test_pings_are_answered_while_a_request_waits_for_a_stuck_change(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS).start()
    client = superuser(cluster, cluster.nodes[0])
    cluster.start_node(new := cluster.new_node(3))
    new.require_status()
    data, _ = client.reconfig(line_of(new, "observer"), None, None)
    cluster.wait_until_joined(3)
    new.kill()
    # A leader would still promote a dead learner that responded recently and has every entry up to its last heartbeat.
    client.create("/missed")
    pause(2 * new.config.timing.election_timeout_ms / 1000)
    succeed(cluster.command("member", "promote", "3", "--force", "--no-wait"))
    with RawClient(cluster.nodes[0].config.listen["zookeeper"]) as raw:
        raw.open_session(10_000)
        requests = EMPTY_RECONFIG, get_data_body(2, CONFIG), request_body(PING_XID, Op.PING, b"")
        raw.socket.sendall(b"".join(map(frame, requests)))
        replies = [struct.unpack_from(">i8xi", raw.read_frame()) for _ in range(3)]
    assert replies == [(PING_XID, ErrorCode.OK), (1, ErrorCode.RECONFIG_IN_PROGRESS), (2, ErrorCode.OK)]
    assert client.get(CONFIG)[0] == data


def test_bulk_request_replaces_the_node_that_serves_it(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS).start()
    old = cluster.leader()
    client = superuser(cluster, old)
    cluster.start_node(new := cluster.new_node(3))
    new.require_status()
    expected = [line_of(node) for node in cluster.nodes if node is not old]
    with pytest.raises(ConnectionLoss):
        client.reconfig(None, None, ",".join(expected))
    old.exit_code()
    cluster.mark_removed(old)
    cluster.wait_settled([node.node for node in cluster.nodes])
    reader = cluster.client([new])
    eventually(lambda: lines_of(reader.get(CONFIG)[0]) == expected, "the new members are listed")


@pytest.mark.needs("javac", *JARS)
def test_curator_follows_the_members(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(3, SETTINGS).start()
    leader = cluster.leader()
    client = superuser(cluster, cluster.followers()[0])
    program = Path(__file__).with_name("CuratorEnsemble.java")
    command = [*JAVA, str(program), leader.address]
    curator = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def check_curator(data: bytes) -> None:
        assert curator.stdin is not None
        assert curator.stdout is not None
        addresses = [node.address for node in cluster.nodes]
        print(",".join(addresses), file=curator.stdin, flush=True)
        version, listed = curator.stdout.readline().split()
        assert (int(version, 16), sorted(listed.split(","))) == (version_of(data), sorted(addresses))

    with curator:
        try:
            check_curator(client.get(CONFIG)[0])
            cluster.start_node(new := cluster.new_node(3))
            new.require_status()
            data, _ = client.reconfig(line_of(new, "observer"), None, None)
            assert lines_of(data)[-1] == line_of(new, "observer")
            check_curator(data)
            data, _ = client.reconfig(line_of(new), None, None, version_of(data))
            assert lines_of(data)[-1] == line_of(new)
            data, _ = client.reconfig(None, str(leader.node), None, version_of(data))
            leader.exit_code()
            cluster.mark_removed(leader)
            assert lines_of(data) == [*map(line_of, cluster.nodes)]
            check_curator(data)
        finally:
            curator.kill()
