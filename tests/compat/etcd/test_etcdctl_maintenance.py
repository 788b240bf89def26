"""Tests that the maintenance commands of etcdctl 3.5 print the same output against etcd 3.5 and Quorate."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.etcd.etcdctl_sessions import Session, compare
from tests.support.etcd.servers import Etcd, EtcdApiCluster, Quorate, etcdctl
from tests.support.fixtures.client_servers import etcd_35

ETCD_HEALTH_INTERVAL_S = 5.0
"""etcd rejects the removal of a member until its peers have been connected for this long."""

pytestmark = pytest.mark.processes

SINGLE_NODE_COMMANDS = """
put a 1
put a 2
del a
endpoint status
endpoint status -w json
endpoint status -w table
endpoint status -w fields
endpoint health
endpoint health -w json
endpoint health -w table
endpoint hashkv -w json
endpoint hashkv -w table
endpoint hashkv -w fields
endpoint hashkv --cluster -w json
endpoint hashkv --rev {r2} -w json
endpoint hashkv --rev {r9}
member list
member list -w json
member list -w table
member list -w fields
member add late --learner --peer-urls=http://127.0.0.1:1
member add wrong --peer-urls=127.0.0.1:1
member add none
member list
member promote {member}
member remove {member}
member promote 1234
member remove 1234
member remove nonsense
member update 1234 --peer-urls=http://127.0.0.1:2
member list
alarm list
alarm disarm
defrag
defrag --cluster
move-leader 1234
move-leader
downgrade cancel
downgrade validate 3.1
downgrade validate new
snapshot save {file}
compaction {r2} --physical
endpoint hashkv -w json
member add late --learner --peer-urls=http://127.0.0.1:4
member update {member} --peer-urls=http://127.0.0.1:3
"""
"""The update is last, because etcd 3.5.1 lists an updated learner as a voter.

Each added member has its own URL. etcd derives a member's ID from its URL and the current second, and refuses the ID of
a removed member.
"""


def run_session(server: EtcdApiCluster, program: str, commands: str) -> Session:
    session = Session(server, program)
    session.base_revision = session.revision()
    for command in commands.strip().splitlines():
        session.run(command)
    return session


def test_maintenance_commands_match_etcd_on_one_node(tmp_path: Path) -> None:
    program, etcdctl_path = str(etcd_35()), str(etcd_35().with_name("etcdctl"))
    commands = SINGLE_NODE_COMMANDS.replace("{file}", str(tmp_path / "saved.db"))
    with Etcd(tmp_path / "etcd", program=program) as etcd, Quorate(tmp_path / "quorate") as quorate:
        compare([run_session(server, etcdctl_path, commands) for server in (etcd, quorate)])


def leader_and_follower(server: EtcdApiCluster, program: str) -> tuple[str, str]:
    """Return the IDs of the leader and of one follower, in hexadecimal as etcdctl expects."""
    statuses = json.loads(etcdctl(server.endpoints, "endpoint", "status", "-w", "json", program=program).stdout)
    leader = statuses[0]["Status"]["leader"]
    member_ids = [status["Status"]["header"]["member_id"] for status in statuses]
    return f"{leader:x}", next(f"{member_id:x}" for member_id in member_ids if member_id != leader)


def endpoints_except(server: EtcdApiCluster, member: str, program: str) -> list[str]:
    statuses = json.loads(etcdctl(server.endpoints, "endpoint", "status", "-w", "json", program=program).stdout)
    return [each["Endpoint"] for each in statuses if each["Status"]["header"]["member_id"] != int(member, 16)]


def test_move_leader_and_member_remove_match_etcd(tmp_path: Path) -> None:
    program, etcdctl_path = str(etcd_35()), str(etcd_35().with_name("etcdctl"))
    sessions = []
    with Etcd(tmp_path / "etcd", 3, program=program) as etcd, Quorate(tmp_path / "quorate", 3) as quorate:
        for server in (etcd, quorate):
            leader, follower = leader_and_follower(server, etcdctl_path)
            sessions.append(session := Session(server, etcdctl_path))
            session.member = follower
            session.run("move-leader {member}")
            assert leader_and_follower(server, etcdctl_path)[0] == follower
            session.run("endpoint health --cluster")
            # A member of etcd that removes itself may stop before it has responded.
            session.endpoints = endpoints_except(server, leader, etcdctl_path)
            session.member = leader
            deadline_s = time.monotonic() + 4 * ETCD_HEALTH_INTERVAL_S
            while "unhealthy cluster" in session.run("member remove {member}").stderr and server is etcd:
                assert time.monotonic() < deadline_s, "etcd never allowed the removal"
                session.transcript.pop()
    compare(sessions)


def test_check_datascale(tmp_path: Path) -> None:
    """`etcdctl check datascale` puts 10,000 keys and reads the memory usage from /metrics."""
    etcdctl_path = str(etcd_35().with_name("etcdctl"))
    with Quorate(tmp_path) as quorate:
        result = etcdctl(quorate.endpoints, "check", "datascale", program=etcdctl_path, timeout_s=scaled(120))
    assert "PASS: Approximate system memory used" in result.stdout, result.stdout + result.stderr


def test_added_member_becomes_voter_automatically(tmp_path: Path) -> None:
    with Quorate(tmp_path) as quorate:
        new_node = quorate.cluster.new_node(7)
        quorate.cluster.start_node(new_node)
        new_node.require_status()
        added = etcdctl(quorate.endpoints[:1], "member", "add", "late", f"--peer-urls=http://{new_node.peer}")
        assert added.returncode == 0, added.stderr
        quorate.cluster.wait_settled([0, 7])
        listed = etcdctl(quorate.endpoints[:1], "member", "list").stdout
        assert "started, node-7, " in listed and "true" not in listed


def test_unstarted_member_joins_at_its_updated_address(tmp_path: Path) -> None:
    with Quorate(tmp_path) as quorate:
        endpoints, new_node = quorate.endpoints[:1], quorate.cluster.new_node(1)
        added = etcdctl(endpoints, "member", "add", "late", "--peer-urls=http://127.0.0.1:1", "-w", "json")
        member_id = f"{json.loads(added.stdout)['member']['ID']:x}"

        def update(address: str) -> str:
            result = etcdctl(endpoints, "member", "update", member_id, f"--peer-urls=http://{address}")
            return str(result.stdout + result.stderr)

        assert "Peer URLs already exists" in update(quorate.cluster.node(0).peer)
        assert "not an address that other nodes can connect to" in update("0.0.0.0:1")
        assert "updated in cluster" in update(new_node.peer)
        quorate.cluster.start_node(new_node)
        quorate.cluster.wait_settled([0, 1])
        assert "FailedPrecondition" in update("127.0.0.1:1")
